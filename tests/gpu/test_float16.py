"""Loss scaling costs one wait per micro-batch, and neither a second backward nor a second graph."""

from typing import NamedTuple

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from backupsync_worker.tensors.accumulation import Accumulation, autocast_context
from backupsync_worker.tensors.flat_model import FlatModel


class Step(NamedTuple):
    backward_passes: int
    waits: int
    peak_bytes: int


def train(mock_cuda, autocast: str, factors: list[float]) -> list[Step]:
    """Like a script, it holds the model's output until the next forward pass has finished."""
    torch.manual_seed(0)
    layers = (layer for _ in range(8) for layer in (nn.Linear(16, 16), nn.LayerNorm(16), nn.GELU()))
    model = nn.Sequential(*layers).cuda()
    flat, inputs, passes, steps = FlatModel(model, "float32", 1 << 20), torch.randn(256, 16).cuda(), [], []
    model[0].weight.register_hook(lambda _: passes.append(1))
    base = torch.cuda.memory_allocated()
    for ticket, factor in enumerate(factors):
        passes.clear()
        torch.cuda.reset_peak_memory_stats()
        with mock_cuda.counting() as counted:
            gradient = Accumulation(
                flat, 0, ticket, lambda *_: None, lambda: None, float16=autocast == "float16"
            )
            with autocast_context(autocast, flat.device):
                output = model(inputs)
                loss = output.float().square().mean() * factor
            gradient.add(loss, 256, 1.0, last=True)
            assert gradient.finish().finite == (factor < float("inf"))
        steps.append(Step(len(passes), counted["waits"], torch.cuda.max_memory_allocated() - base))
    return steps


def test_float16_costs_about_what_bfloat16_does(mock_cuda, monkeypatch):
    # Otherwise the host's speed would decide whether it has to wait for the gradient's copy.
    monkeypatch.setenv("MOCK_CUDA_COPY_SECONDS", "0")
    unscaled, scaled = (train(mock_cuda, dtype, [1.0] * 3)[-1] for dtype in ("bfloat16", "float16"))
    assert scaled.backward_passes == 1
    assert scaled.waits <= unscaled.waits + 1
    assert scaled.peak_bytes <= 1.15 * unscaled.peak_bytes


def test_only_the_first_overflow_repeats_backward(mock_cuda):
    assert [step.backward_passes for step in train(mock_cuda, "float16", [100.0] * 3)] == [2, 1, 1]


def test_an_infinite_loss_leaves_the_scale_as_it_was(mock_cuda):
    steps = train(mock_cuda, "float16", [float("inf"), 100.0])
    assert [step.backward_passes for step in steps] == [4, 2]


def test_a_larger_scale_is_tried_again(mock_cuda, monkeypatch):
    monkeypatch.setattr("backupsync_worker.tensors.loss_scaling._GROWTH_INTERVAL", 1)
    assert [step.backward_passes for step in train(mock_cuda, "float16", [100.0] * 3)] == [2, 1, 2]


@pytest.fixture
def deterministic():
    torch.use_deterministic_algorithms(True)
    yield
    torch.use_deterministic_algorithms(False)


def test_with_deterministic_algorithms_the_scale_does_not_depend_on_earlier_steps(mock_cuda, deterministic):
    assert [step.backward_passes for step in train(mock_cuda, "float16", [100.0] * 2)] == [2, 2]


OVERFLOWING = """
import torch
from torch import nn

from backupsync import Program


class Numbers(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(48))

    def shard(self, rank, total):
        return self


class Overflows(Program):
    \"\"\"Each example has its own weight. The gradients of some overflow, but all are exact in float16.\"\"\"

    def model(self):
        model = nn.Linear(48, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def dataset(self):
        return Numbers()

    def loss(self, model, batch):
        factors = 1 + 63 * (batch == 13) + 2047 * (batch == 30)
        return (model(torch.eye(48, device=batch.device)[batch]).float()[:, 0] * factors).mean()


class Compiled(Overflows):
    def model(self):
        layers = nn.Linear(8, 16), nn.LayerNorm(16), nn.ReLU(), nn.Linear(16, 1)
        return torch.compile(nn.Sequential(*layers), backend="aot_eager")

    def dataset(self):
        return list(torch.randn(10, 8))

    def loss(self, model, batch):
        return 100 * model(batch).float().square().mean()
"""


def run(job, program, autocast, aggregation=(), processes=1):
    (job.directory / "overflowing.py").write_text(OVERFLOWING)
    optimizer = {"name": "SGD", "lr": 2.0**-10, "momentum": 0.5}
    job.write(
        program={"entrypoint": f"overflowing:{program}"},
        aggregation={"workers": 1, **dict(aggregation)},
        training={
            "device": "cuda",
            "autocast": autocast,
            "iterations": None,
            "epochs": 2,
            "batchSize": 4,
            "optimizer": optimizer,
        },
        worker={"processes": processes},
        runPolicy={"backoffLimit": 0},
    )
    assert job.run() == 0, job.explain()
    return load_file(job.home.checkpoints / "model.safetensors")


@pytest.mark.parametrize(
    ("aggregation", "processes"),
    [({"droppedBatches": "Discard"}, 1), ({"localSteps": 3, "outerOptimizer": {"lr": 1}}, 1), ({}, 2)],
    ids=["discard", "local steps", "two processes"],
)
def test_a_program_trains_the_same_model_although_mini_batches_overflow(jobs, aggregation, processes):
    scaled = jobs("scaled")
    weights = run(scaled, "Overflows", "float16", aggregation, processes)
    assert scaled.report["gradients"]["abandoned"] >= 2
    torch.testing.assert_close(weights, run(jobs("plain"), "Overflows", "None", aggregation, processes))


def test_a_compiled_program_survives_an_overflow_and_its_second_batch_shape(jobs):
    job = jobs("compiled")
    run(job, "Compiled", "float16")
    assert job.report["gradients"]["abandoned"] >= 1
    assert job.report["examples"] == 20
