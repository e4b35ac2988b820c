"""The lifetime and reuse of parameter and gradient memory."""

import gc
import weakref

import numpy as np
import pytest
from torch import nn


def layer() -> nn.Module:
    return nn.Linear(6, 16)


def test_each_update_publishes_new_memory_and_leaves_the_old_alone(toys):
    seen = toys.seen(layer())
    state = seen.state(toys.spec())
    before = state.published()
    kept = bytes(before)
    state.apply(toys.gradients(seen.schema, 2, 1), 0)
    assert bytes(before) == kept
    assert bytes(state.published()) != kept
    assert state.published().readonly
    assert state.published() is state.published()


def test_memory_is_reused_only_after_the_last_reference_is_gone(toys):
    seen = toys.seen(layer())
    state = seen.state(toys.spec())

    def step() -> int:
        state.apply(toys.gradients(seen.schema, 1, 1), 0)
        return np.frombuffer(state.published(), np.uint8).ctypes.data

    first = step()
    assert step() == first, "unreferenced memory should be reused for the next version"
    chunk = state.published()[64:128]
    held, kept = step(), bytes(chunk)
    assert first not in {step(), step(), step(), held}
    assert bytes(chunk) == kept
    chunk.release()
    chunk = state.published()[:64]
    assert step() == first


@pytest.mark.parametrize("workers", [1, 2, 3])
def test_gradients_are_freed_with_their_update_without_garbage_collection(toys, workers):
    seen = toys.seen(layer())
    state = seen.state(toys.spec())
    gradients = toys.gradients(seen.schema, workers, 1)
    refs = [weakref.ref(part) for gradient in gradients for part in gradient.flat]
    gc.disable()
    try:
        state.apply(gradients, 0, threads=2)
        del gradients
        assert [ref() for ref in refs] == [None] * len(refs)
    finally:
        gc.enable()
