"""A GPU tests and narrows its gradients itself, and backward does not wait for the result."""

import pytest
import torch
from torch import nn
from training_cases.narrowed_gradients import (
    SPECIAL_VALUES,
    Narrowed,
    bits,
    exact_values,
    loss_with,
    push_gradients,
)

from backupsync_worker.tensors.flat_model import FlatModel


def on_gpu(*gradients):
    return [gradient.cuda() for gradient in gradients]


@pytest.mark.parametrize("chunk_bytes", [4096, 20_032, 1 << 20])
def test_only_the_exact_large_tensors_are_narrowed(chunk_bytes):
    gradients = on_gpu(exact_values(4097), torch.randn(5000), exact_values(7), SPECIAL_VALUES.repeat(512))
    got = push_gradients(gradients, chunk_bytes)
    assert torch.equal(got.bits, bits(gradients))
    assert got.narrowed_elements == 4097 + 4096


@pytest.mark.parametrize("word", [0x00000001, 0x3F808000, 0x7F800001], ids=["denormal", "half way", "NaN"])
def test_one_low_bit_keeps_its_chunk_in_float32(word):
    gradient = exact_values(8192)
    gradient.view(torch.int32)[-1] = word
    got = push_gradients(on_gpu(gradient), chunk_bytes=4 * 4096)
    assert torch.equal(got.bits, bits([gradient]))
    assert got.narrowed_elements == 4096


def test_a_gradient_that_the_program_holds_is_not_overwritten():
    gradients = on_gpu(exact_values(5000))
    model = nn.ParameterList(map(torch.zeros_like, gradients))
    held = []
    model[0].register_post_accumulate_grad_hook(lambda parameter: held.append(parameter.grad))
    got = Narrowed()
    got.push(FlatModel(model, "float32", 4096).gradient, lambda: loss_with(model, gradients))
    assert got.narrowed_elements == 5000
    assert torch.equal(held[0], gradients[0])


def test_a_gradient_that_becomes_exact_again_is_narrowed_from_the_next_one_on():
    model = nn.ParameterList(on_gpu(torch.zeros(5000)))
    push = FlatModel(model, "float32", 1 << 20).gradient
    narrowed = []
    for make in (exact_values, torch.randn, torch.randn, exact_values, exact_values):
        gradients = on_gpu(make(5000))
        got = Narrowed()
        got.push(push, lambda gradients=gradients: loss_with(model, gradients))
        assert torch.equal(got.bits, bits(gradients))
        narrowed.append(got.narrowed_elements)
    assert narrowed == [5000, 0, 0, 0, 5000]


@pytest.mark.filterwarnings("ignore:Synchronization debug mode")
def test_torch_sees_no_synchronization_in_backward():
    gradients = on_gpu(exact_values(5000), torch.randn(5000), exact_values(50_000))
    model = nn.ParameterList(map(torch.zeros_like, gradients))
    push = FlatModel(model, "float32", 1 << 16).gradient
    got = Narrowed()
    push.on_narrowed = got
    push.begin(got)
    torch.cuda.set_sync_debug_mode("error")
    try:
        loss_with(model, gradients).backward()
    finally:
        torch.cuda.set_sync_debug_mode("default")
    push.finish()
    assert got.narrowed_elements == 55_000


def test_backward_does_not_wait_for_a_busy_gpu(mock_cuda):
    gradients = on_gpu(exact_values(5000), torch.randn(5000), exact_values(50_000))
    model = nn.ParameterList(map(torch.zeros_like, gradients))
    push = FlatModel(model, "float32", 1 << 16).gradient
    got = Narrowed()
    push.on_narrowed = got
    push.begin(got)
    mock_cuda.busy(2.0)
    with mock_cuda.counting() as counted:
        loss_with(model, gradients).backward()
    assert counted["waits"] == 0
    mock_cuda.overwrite_freed_memory()
    push.finish()
    assert torch.equal(got.bits, bits(gradients))
    assert got.narrowed_elements == 55_000


def test_after_its_first_gradient_a_job_without_autocast_gives_the_gpu_no_more_work(mock_cuda):
    gradients = on_gpu(torch.randn(5000), torch.randn(5000), torch.randn(50_000))
    model = nn.ParameterList(map(torch.zeros_like, gradients))
    push = FlatModel(model, "float32", 1 << 16).gradient

    def work(on_narrowed):
        push.on_narrowed = on_narrowed
        with mock_cuda.counting() as counted:
            push.begin(Narrowed())
            loss_with(model, gradients).backward()
            push.finish()
        return counted["kernels"], counted["to_host"]

    without, first, second = map(work, (None, Narrowed(), Narrowed()))
    assert first > without
    assert second == without
