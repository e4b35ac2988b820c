"""The guard of `overlapForward` leaves in the middle of a pass, whatever code the program is running."""

import sys

import pytest
import torch
from torch import nn
from torch.overrides import BaseTorchFunctionMode, _get_current_function_mode_stack

from backupsync_worker.tensors.lazy_parameters import CALLS_PER_CHECK, FirstUseGuard, storage_of

STEPS = 10 * CALLS_PER_CHECK
LAYER = nn.Linear(4, 4)


@pytest.fixture
def guard():
    """Guards a tensor that is never used, and finds at its first check that everything has arrived."""
    unused = torch.ones(1)
    guard = FirstUseGuard([storage_of(unused)], lambda _: guard.release(), lambda: guard.release())
    coverage_tracer = sys.gettrace()
    sys.settrace(None)  # the guard would take it for a debugger's, and stay
    yield guard
    sys.settrace(coverage_tracer)
    assert not _get_current_function_mode_stack()


def operators(state):
    for _ in range(STEPS):
        state = state * 0.5
    return state


def modules(state):
    return nn.Sequential(*[LAYER] * STEPS)(state)


def python_functions(state):
    """These reach a mode through `handle_torch_function`, and not from C++."""
    for _ in range(STEPS):
        state = nn.functional.softmax(state, dim=0)
    return state


def comprehension(state):
    return torch.stack([state + index for index in range(STEPS)])


def another_device_context(state):
    with torch.device("cpu"):
        return operators(state)


@pytest.mark.parametrize("run", [operators, modules, python_functions, comprehension, another_device_context])
def test_no_call_is_intercepted_after_the_check_that_finds_all_parameters(guard, run):
    state = torch.randn(4)
    with guard:
        result = run(state)
        assert sys.gettrace() is None
    assert guard.calls == CALLS_PER_CHECK
    assert torch.equal(result, run(state))


def test_the_programs_own_mode_stays_and_sees_every_call(guard):
    seen = []

    class Counting(BaseTorchFunctionMode):
        def __torch_function__(self, function, *arguments):
            seen.append(function)
            return super().__torch_function__(function, *arguments)

    state = torch.randn(4)
    with guard, Counting() as own:
        operators(state)
        assert _get_current_function_mode_stack() == [own]
    assert (guard.calls, len(seen)) == (CALLS_PER_CHECK, STEPS)


def test_backward_inside_the_programs_own_mode_is_not_guarded(guard):
    with guard, BaseTorchFunctionMode() as own:
        guard.release()
        assert _get_current_function_mode_stack() == [own]


def test_a_debugger_keeps_its_trace_function(guard):
    def debugger(*_):
        return None

    sys.settrace(debugger)
    try:
        with guard:
            operators(torch.randn(4))
        assert sys.gettrace() is debugger
    finally:
        sys.settrace(None)


@pytest.mark.parametrize("kind", ["attention", "layer", "encoder"])
@torch.no_grad()
def test_attention_in_eval_mode_keeps_its_fast_path(guard, kind):
    layer = nn.TransformerEncoderLayer(32, 2, 32, batch_first=True).eval()
    encoder = nn.TransformerEncoder(layer, 2).eval()
    inputs = torch.randn(2, 9, 32)
    run = {
        "attention": lambda: layer.self_attn(inputs, inputs, inputs, need_weights=False)[0],
        "layer": lambda: layer(inputs),
        "encoder": lambda: encoder(inputs),
    }[kind]
    with guard:
        result = run()
    assert guard.calls < CALLS_PER_CHECK
    assert not guard.changed_attention
    assert torch.equal(result, run())
