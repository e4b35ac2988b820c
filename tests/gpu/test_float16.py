"""Loss scaling costs one wait per micro-batch, and neither a second backward nor a second graph."""

from typing import NamedTuple

import pytest
import torch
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
                flat, 0, ticket, lambda *_: None, lambda: None, half=autocast == "float16"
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
