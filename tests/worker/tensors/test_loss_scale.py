"""Gradients that pass through float16 keep their small values, and do not overflow."""

import pytest
import torch
from torch import nn

from backupsync_worker.tensors.accumulation import Accumulation
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.loss_scaling import Overflow


def gradient(factor: float, *, float16: bool, parts: int = 1) -> tuple[list[float], bool]:
    """The gradient of `factor` times the sum of a weight that passes through float16."""
    model = nn.Linear(3, 1, bias=False)
    flat, data = FlatModel(model, "float32", 4096), bytearray()
    accumulation = Accumulation(
        flat, 0, 0, lambda _, chunk: data.extend(chunk), lambda: None, float16=float16
    )
    for part in range(parts):
        loss = (model.weight.half() * torch.tensor(factor, dtype=torch.float16)).float().sum() * 0.001
        accumulation.add(loss, 1, 1 / parts, last=part == parts - 1)
        assert not float16 or loss.grad_fn is None, "the graph should be released"
    done = accumulation.finish()
    return torch.frombuffer(data, dtype=torch.float32).tolist(), done.finite


def test_gradients_that_would_underflow_are_preserved():
    factor = 2.0**-16
    expected = [factor * 0.001] * 3
    assert gradient(factor, float16=False)[0] == [0.0] * 3
    found, finite = gradient(factor, float16=True)
    assert finite
    assert found == pytest.approx(expected, rel=1e-3)
    assert gradient(factor, float16=True, parts=4)[0] == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize("factor", [100.0, 3000.0, 60000.0])
def test_a_scale_that_is_too_large_is_followed_by_the_next(factor):
    found, finite = gradient(factor, float16=True)
    assert finite
    assert found == pytest.approx([factor * 0.001] * 3, rel=1e-3)
    assert found == pytest.approx(gradient(factor, float16=False)[0], rel=1e-3)


def test_a_gradient_that_is_infinite_at_any_scale_is_reported():
    assert not gradient(float("inf"), float16=True)[1]


class OverwritesWhatItSaved(torch.autograd.Function):
    """Like a fused loss, it computes its gradient in the memory of its saved tensor."""

    @staticmethod
    def forward(context, weight, factor):
        context.saved = torch.full_like(weight, factor, dtype=torch.float32).half()
        return (weight.float() * factor).sum()

    @staticmethod
    def backward(context, gradient):
        return context.saved.mul_(gradient), None


class Program:
    """Computes a ticket again after each overflow, as the worker of a Program does."""

    def __init__(self):
        self.model = nn.Linear(3, 1, bias=False)
        self.flat = FlatModel(self.model, "float32", 4096)

    def compute(self, ticket, *factors, iteration=0):
        """Return the number of tries, and the gradient's first element."""
        for tries in range(1, 20):
            data = bytearray()
            accumulation = Accumulation(
                self.flat,
                0,
                ticket,
                lambda _, chunk, data=data: data.extend(chunk),
                lambda: None,
                float16=True,
                repeatable_in=iteration,
            )
            try:
                for part, factor in enumerate(factors, 1):
                    loss = OverwritesWhatItSaved.apply(self.model.weight.half(), factor)
                    accumulation.add(loss, 1, 1.0, last=part == len(factors))
            except Overflow:
                accumulation.abandon()
                continue
            accumulation.finish()
            return tries, torch.frombuffer(data, dtype=torch.float32)[0].item()
        raise AssertionError("the ticket is repeated for ever")


def test_a_program_computes_its_mini_batch_again_and_keeps_the_smaller_scale():
    program = Program()
    assert program.compute(0, 1.0, 100.0) == (3, 101.0)
    assert program.compute(1, 100.0) == (1, 100.0)


def test_a_gradient_that_no_scale_makes_finite_leaves_the_scale_of_a_program_as_it_was():
    program = Program()
    assert program.compute(0, 1e6, 1e6) == (4, float("inf"))
    assert program.compute(1, float("inf"))[0] == 1
    assert program.compute(2, 2.0**-16) == (1, 2.0**-16)
    assert program.compute(3, 10.0) == (2, 10.0)


def test_with_deterministic_algorithms_the_scale_of_a_program_depends_only_on_its_ticket(monkeypatch):
    monkeypatch.setattr(torch, "are_deterministic_algorithms_enabled", lambda: True)
    program = Program()
    assert [program.compute(0, 10.0, iteration=iteration)[0] for iteration in range(2)] == [2, 2]


def test_a_script_turns_off_donated_buffers_and_a_program_does_not(monkeypatch):
    monkeypatch.setattr("torch._functorch.config.donated_buffer", True)
    Program().compute(0, 100.0)
    assert torch._functorch.config.donated_buffer
    gradient(1.0, float16=True)
    assert not torch._functorch.config.donated_buffer
