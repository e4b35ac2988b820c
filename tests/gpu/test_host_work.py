"""Jobs whose batches, compression or injected slowness involve the GPU."""

import threading

import pytest
import torch
from real_jobs.local_job import TINY
from safetensors.torch import load_file

from backupsync.spec.training import LoaderSpec
from backupsync.trace import Gradient
from backupsync_worker.data import prefetching
from backupsync_worker.data.batches import Batches
from backupsync_worker.tensors.device import pinned

GPU = torch.device("cuda", 0)
PROGRAMS = (
    TINY
    + """
class OnGpu(Tiny):
    def evaluate(self, model):
        return {}

class Busy(OnGpu):
    def loss(self, model, batch):
        import mock_cuda
        loss = super().loss(model, batch)
        mock_cuda.busy(0.2)
        return loss

class Wide(OnGpu):
    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(4, 70), torch.nn.Linear(70, 70), torch.nn.Linear(70, 1))

    def loss(self, model, batch):
        import backupsync, mock_cuda
        backupsync.log(to_host=mock_cuda.counters()["to_host_bytes"])
        return super().loss(model, batch)
"""
)


def write(job, name: str, aggregation=None, **training):
    (job.directory / "programs.py").write_text(PROGRAMS)
    return job.write(
        program={"entrypoint": f"programs:{name}"},
        aggregation={"workers": 1, **(aggregation or {})},
        training=training,
        checkpoint={"path": str(job.directory / "out")},
    )


def test_an_expanded_tensor_reaches_the_gpu():
    def with_positions(examples):
        return torch.arange(5).expand(len(examples), 5)

    (batch,) = Batches(list(range(8)), 4, 0, with_positions, device=GPU).get(0)
    assert batch.data.tolist() == [[0, 1, 2, 3, 4]] * 4


def test_a_copy_to_the_gpu_that_keeps_failing_is_not_skipped_for_ever():
    class Immovable:
        works = True

        def to(self, device):
            if not self.works:
                raise RuntimeError("cannot be moved")

    batches = Batches(list(range(64)), 2, 0, lambda _: Immovable(), device=GPU)
    batches.get(0)
    Immovable.works, skipped = False, []
    for ticket in range(1, 7):
        with pytest.raises(RuntimeError) as raised:
            batches.get(ticket)
        skipped.append(batches.try_skip(ticket, raised.value))
    assert skipped == [True] * 4 + [False] * 2


def test_the_next_mini_batch_is_collated_and_pinned_in_the_background(monkeypatch):
    data, threads, prefetched = list(torch.arange(96.0).view(32, 3)), [], threading.Event()

    def record(*arguments):
        threads.append(threading.current_thread())
        if len(threads) == 2:
            prefetched.set()
        return pinned(*arguments)

    monkeypatch.setattr(prefetching, "pinned", record)
    with Batches(data, 4, 0, loader=LoaderSpec(workers=1), pin_for=GPU) as batches:
        batches.get(0, [5])
        assert prefetched.wait(120)
        (batch,) = batches.get(5)
    assert batch.data.is_pinned()
    assert torch.equal(batch.data, Batches(data, 4, 0).get(5)[0].data)
    assert len(threads) == 2
    assert threading.current_thread() not in threads


def test_an_injected_factor_applies_to_the_time_on_the_gpu(job, mock_cuda):
    profile = job.directory / "profile.yaml"
    profile.write_text("rules: [{kind: Persistent, factor: 3.0, ranks: [0]}]")
    assert write(job, "Busy", iterations=3).run(profile) == 0, job.explain()
    # A lower bound, which a slow machine cannot break.
    assert min(gradient.compute_seconds for gradient in job.lines(Gradient)) > 0.55


@pytest.mark.parametrize("shards", [1, 2])
def test_int8_is_encoded_on_the_gpu_and_trains_as_on_the_cpu(jobs, mock_cuda, shards):
    aggregation = {"shards": shards, "wire": {"compression": "Int8", "chunkBytes": 8192}}
    runs = [write(jobs(name), "Wide", aggregation, iterations=6, device=name) for name in ("cuda", "cpu")]
    for run in runs:
        assert run.run() == 0, run.explain()
    on_gpu, on_cpu = (load_file(run.directory / "out" / "model.safetensors") for run in runs)
    torch.testing.assert_close(on_gpu, on_cpu, atol=2e-3, rtol=0)
    before, after = (update.logged["to_host"] for update in runs[0].updates()[-2:])
    assert after - before < 1.2 * sum(tensor.numel() for tensor in on_gpu.values())
