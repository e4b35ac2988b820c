"""Reads, saves and replaces the state of each kind of random generator."""

import hashlib
import pickle
import random
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import numpy as np
import torch

_TORCH_SEED_BYTES: Final = 8
"""The state of a `torch.Generator` on the CPU begins with its `initial_seed()`, which has this size."""
_PHILOX_BLOCK: Final = 4
"""The offset of a `torch.Generator` on a GPU must be a multiple of this."""


def global_generators() -> tuple[Any, ...]:
    """Return the generators behind the random functions of torch, NumPy and Python."""
    return torch.default_generator, np.random.mtrand._rand, vars(random)["_inst"]


def generator_state(generator: Any) -> Any:
    """Return a generator's state as plain values, arrays or a tensor."""
    match generator:
        case random.Random():
            return np.array(generator.getstate()[1])
        case torch.Generator():
            return generator.get_state()
        case np.random.Generator():
            return generator.bit_generator.state
        case np.random.RandomState():
            return generator.get_state(legacy=False)
    return generator.state


def save_generator(generator: Any) -> Callable[[], object]:
    """Return a function that restores a generator to its current state."""
    match generator:
        case random.Random():
            return partial(generator.setstate, generator.getstate())
        case torch.Generator():
            return partial(generator.set_state, generator.get_state())
        case np.random.Generator():
            return save_generator(generator.bit_generator)
        case np.random.RandomState():
            return partial(generator.set_state, generator.get_state(legacy=False))
        case np.random.BitGenerator():
            return partial(setattr, generator, "state", generator.state)
    return partial(type(generator).__init__, generator, **generator.state)


def state_digest(generator: Any) -> bytes:
    """Return a hash that is equal for generators of one kind which would draw the same numbers."""
    state = generator_state(generator)
    if isinstance(state, torch.Tensor):
        state = state.numpy()
    return hashlib.sha256(pickle.dumps(state)).digest()


def move_generator(generator: Any, digest: bytes) -> None:
    """Set the state from `digest`, but keep `initial_seed()`, from which a program may start over."""
    number = int.from_bytes(digest[:16])
    match generator:
        case random.Random():
            generator.setstate(random.Random(number).getstate())
        case torch.Generator() if generator.device.type == "cpu":
            own_seed = generator.get_state()[:_TORCH_SEED_BYTES]
            state = generator.manual_seed(number % 2**32).get_state()
            state[:_TORCH_SEED_BYTES] = own_seed
            generator.set_state(state)
        case torch.Generator():
            generator.set_offset(number % 2**60 * _PHILOX_BLOCK)
        case np.random.Generator():
            move_generator(generator.bit_generator, digest)
        case np.random.RandomState():
            generator.set_state(dict(type(generator._bit_generator)(number).state))
        case np.random.BitGenerator():
            generator.state = type(generator)(number).state
        case _:  # a SeedSequence numbers its children with 32 bits
            type(generator).__init__(generator, **generator.state | {"n_children_spawned": number % 2**31})
