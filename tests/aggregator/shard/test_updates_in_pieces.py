"""A primary sends each piece of its mean and of its new parameters while it computes the next."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from simulations.simulated_sharded_job import job_with

from backupsync.protocol.wire import shard_messages
from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync_aggregator.shard import part
from backupsync_aggregator.tensors import flat_storage
from backupsync_aggregator.tensors.gradient_mean import GradientMean, WeightedGradient
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_aggregator.tensors.optimizer_step import PiecewiseOptimizer
from backupsync_aggregator.tensors.parallel import EarlyRead, run_in_order
from backupsync_aggregator.tensors.update_plan import UpdatePlan
from backupsync_worker.tensors.flat_model import FlatModel

from .checked_training import CheckedTraining


@pytest.fixture
def record(monkeypatch):
    """Makes the pieces small, and returns a function that logs the calls of a function."""
    monkeypatch.setattr(flat_storage, "PIECE_ELEMENTS", 256)
    monkeypatch.setattr(shard_messages, "TRANSFER_BYTES", 4096)
    calls = []

    def record_calls(owner, name, label):
        original = getattr(owner, name)

        def logged(*arguments, **keywords):
            calls.append(label)
            return original(*arguments, **keywords)

        monkeypatch.setattr(owner, name, logged)
        return calls

    return record_calls


class Wide(CheckedTraining):
    """Each of two shards holds three chunks, which are twelve pieces."""

    def model(self, rank):
        model = super().model(rank)
        model.wide = torch.nn.Parameter(torch.zeros(6144))
        model.small.requires_grad_(False)
        return model


def test_pieces_leave_while_later_ones_are_computed_and_no_shard_steps_before_the_means_are_sent(record):
    program = Wide(shards=2, mirrors=True)
    with program.job as job:
        job.start().train(2)
        record(GradientMean, "_lerp_pair", "+")
        record(part, "mean_message", "M")
        record(PiecewiseOptimizer, "apply", "s")
        calls = record(part, "chunk_message", "P")
        job.train(3)
        program.check_shards()
    averaging = "++++M" * 3
    stepping = "ssssP" * 3 + "s" * 12  # a shard steps the part that it mirrors last
    reference_update = "+s" * 24  # which the test makes when the round counts the update
    assert averaging * 2 + reference_update + stepping * 2 in "".join(calls)


def stepped(threads=1, reads=()):
    torch.manual_seed(0)
    dtypes = (torch.float32, torch.bfloat16, torch.float32)
    model = torch.nn.ParameterList(torch.randn(1001, dtype=dtype) for dtype in dtypes)
    flat = FlatModel(model, "float32", 4096)
    spec = job_with({"workers": 1}, {"training": {"optimizer": {"name": "AdamW", "lr": 0.1}}}).spec
    state = ModelState.initial(flat.schema, spec, *flat.initial())
    mean = GradientMean(flat.schema, [WeightedGradient(ChunkedArray([torch.randn(3003)]), 1, 1.0)])
    state.step(mean, UpdatePlan(0.0, (), 1.0), {}, threads, reads=reads)
    return bytes(state.published())


@pytest.mark.parametrize("threads", [1, 4])
def test_early_reads_get_the_final_bytes_in_any_order(record, threads):
    expected = stepped()
    ranges = [(9000, 64), (3900, 300), (0, 1), (5000, 2000), (3900, 300)]
    received = []
    reads = [EarlyRead(offset, size, lambda data: received.append(bytes(data))) for offset, size in ranges]
    assert stepped(threads, reads) == expected
    assert received == [expected[offset : offset + size] for offset, size in ranges]


def test_the_parameters_that_are_read_first_are_stepped_first(record):
    calls = record(PiecewiseOptimizer, "apply", "step")
    stepped(reads=[EarlyRead(10_000, 4, lambda _: calls.append("read"))])
    assert calls[:3] == ["step", "read", "step"]


def test_progress_leaves_out_a_task_that_another_thread_still_runs():
    other_has_begun = threading.Event()
    caller_is_done = threading.Event()
    finished = set()
    progress = []

    def work(task, thread):
        if thread == "other":
            other_has_begun.set()
            caller_is_done.wait()
        other_has_begun.wait()
        finished.add(task)

    def on_progress(count):
        progress.append((count, set(range(count)) <= finished))
        if len(finished) == 4:
            caller_is_done.set()

    with ThreadPoolExecutor(1) as pool:
        run_in_order(work, range(5), pool, ["caller", "other"], on_progress)
    assert all(were_finished for _, were_finished in progress)
    assert progress[-1] == (5, True)


def test_an_error_on_another_thread_reaches_the_caller():
    other_has_begun = threading.Event()
    progress = []

    def work(_, thread):
        if thread == "other":
            other_has_begun.set()
            raise MemoryError
        other_has_begun.wait()

    with ThreadPoolExecutor(1) as pool, pytest.raises(MemoryError):
        run_in_order(work, range(5), pool, ["caller", "other"], progress.append)
    assert max(progress) < 2
