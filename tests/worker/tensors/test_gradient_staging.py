"""A large gradient on the CPU is staged in another thread, unless something could still change it."""

import threading

import pytest
import torch
from torch import nn
from training_cases.narrowed_gradients import Narrowed, bits, exact_values, loss_with

from backupsync_worker.tensors import gradient_push
from backupsync_worker.tensors.flat_model import FlatModel

LARGE = 100_000
WAIT_SECONDS = 60

pytestmark = pytest.mark.skipif(torch.__version__ < "2.7", reason="autograd holds the gradient in the hook")


class Stager:
    """Holds the staging thread back until `may_run` is set, and records who measures each gradient."""

    def __init__(self, monkeypatch) -> None:
        self.has_begun = threading.Event()
        self.may_run = threading.Event()
        self.threads = []
        self.error = None
        norm_of = gradient_push.norm_of

        def measure(gradient):
            self.threads.append(threading.current_thread())
            if threading.current_thread() is not threading.main_thread():
                self.has_begun.set()
                assert self.may_run.wait(WAIT_SECONDS)
                if self.error is not None:
                    raise self.error
            return norm_of(gradient)

        monkeypatch.setattr(gradient_push, "norm_of", measure)


@pytest.fixture
def stager(monkeypatch):
    stager = Stager(monkeypatch)
    yield stager
    stager.may_run.set()


@pytest.fixture
def start():
    """Returns a function that begins to collect a model's gradient, and returns the push and its receiver."""
    pushes = {}

    def begin(model, chunk_bytes=1 << 20):
        if model not in pushes:
            pushes[model] = FlatModel(model, "float32", chunk_bytes).gradient
        got = Narrowed()
        pushes[model].on_narrowed = got
        pushes[model].begin(got)
        return pushes[model], got

    yield begin
    for push in pushes.values():
        push.close()


def model_for(gradients) -> nn.ParameterList:
    return nn.ParameterList(map(torch.zeros_like, gradients))


@pytest.mark.parametrize("chunk_bytes", [1 << 16, 1 << 20], ids=["own chunks", "shared chunks"])
@pytest.mark.parametrize("micro_batches", [1, 2])
def test_backward_ends_while_its_gradients_wait_to_be_staged(start, stager, chunk_bytes, micro_batches):
    gradients = [exact_values(LARGE), torch.randn(LARGE), exact_values(LARGE), exact_values(LARGE)]
    model = model_for(gradients)
    for _ in range(micro_batches - 1):
        loss_with(model, gradients).backward()
    push, got = start(model, chunk_bytes)
    loss_with(model, gradients).backward()
    assert not got.chunks
    stager.may_run.set()
    summary = push.finish()
    expected = [gradient * micro_batches for gradient in gradients]
    assert torch.equal(got.bits, bits(expected))
    assert got.narrowed_elements == 3 * LARGE
    assert summary.norm == pytest.approx(torch.cat(expected).double().norm().item(), rel=1e-5)
    assert len(stager.threads) == 4
    assert threading.main_thread() not in stager.threads


def test_a_staged_gradient_is_sent_during_backward(start, stager):
    gradients = [torch.randn(LARGE), torch.randn(LARGE)]
    model = model_for(gradients)
    push, got = start(model, 1 << 16)
    stager.may_run.set()
    model[0].register_hook(lambda _: push._stager.submit(lambda: None).result())
    loss_with(model, gradients).backward()
    assert 0 in got.chunks


def test_a_small_bucket_is_not_handed_over(start, stager):
    gradients = [torch.randn(20_000)]
    model = model_for(gradients)
    stager.may_run.set()
    _, got = start(model)
    loss_with(model, gradients).backward()
    assert stager.threads == [threading.main_thread()]
    assert got.chunks


@pytest.mark.parametrize("keep", [lambda grad: grad, lambda grad: grad[:], torch.Tensor.numpy])
@pytest.mark.parametrize("chunk_bytes", [1 << 16, 1 << 20], ids=["own chunks", "shared chunks"])
def test_a_gradient_that_the_program_keeps_and_changes_is_sent_as_it_was(start, stager, keep, chunk_bytes):
    gradients = [exact_values(LARGE) for _ in range(4)]
    model = model_for(gradients)
    kept = []
    for parameter in model[:2]:
        parameter.register_post_accumulate_grad_hook(lambda parameter: kept.append(keep(parameter.grad)))
    push, got = start(model, chunk_bytes)
    loss_with(model, gradients).backward()
    for gradient in kept:
        gradient[:] = 1
    stager.may_run.set()
    push.finish()
    assert torch.equal(got.bits, bits(gradients))


def test_abandoning_waits_for_the_bucket_in_progress_and_skips_the_others(start, stager, monkeypatch):
    abandoned = [exact_values(LARGE) for _ in range(3)]
    model = model_for(abandoned)
    push, got = start(model, 1 << 16)
    loss_with(model, abandoned).backward()
    assert stager.has_begun.wait(WAIT_SECONDS)
    running = push._buckets[0].staging
    wait = running.exception
    monkeypatch.setattr(running, "exception", lambda: stager.may_run.set() or wait())
    push.abort()
    assert running.done()
    assert (len(stager.threads), got.chunks) == (1, {})

    gradients = [torch.randn(LARGE) for _ in range(3)]
    push, got = start(model, 1 << 16)
    loss_with(model, gradients).backward()
    push.finish()
    assert torch.equal(got.bits, bits(gradients))


def test_an_error_while_staging_reaches_the_training_thread_once(start, stager):
    gradients = [torch.randn(LARGE)]
    model = model_for(gradients)
    push, got = start(model)
    loss_with(model, gradients).backward()
    stager.error = MemoryError()
    stager.may_run.set()
    with pytest.raises(MemoryError):
        push.finish()
    push.abort()
    assert not got.chunks
