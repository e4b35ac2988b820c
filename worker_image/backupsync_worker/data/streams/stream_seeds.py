"""Makes a seed that a stream gives a global generator last for the stream's pass, as under a DataLoader.

The global generators are seeded again for every mini-batch, so that a restore needs no random state. A stream
that calls `random.seed(0)` relies on the numbers that follow, for example to hold out validation examples.
Such a generator therefore continues from one mini-batch to the next.

A stream may have imported `seed` by name, so replacing that function would miss its calls. Instead, the
objects behind the functions of Python and NumPy note a seed while a stream is read.
"""

import _random
import hashlib
import pickle
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import torch

from backupsync.runtime.patches import Patch
from backupsync_worker.tensors.generator_states import state_digest
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS

RandomStates = dict[str, Any]  # by the name of their module

_PYTHON: Final = "random"
_NUMPY: Final = "numpy.random"
_TORCH: Final = "torch"
_PYTHON_GENERATOR: Final = vars(random)["_inst"]
_GET_STATE: Final[dict[str, Callable[[], Any]]] = {
    _PYTHON: random.getstate,
    _NUMPY: np.random.get_state,
    _TORCH: torch.get_rng_state,
}
_SET_STATE: Final[dict[str, Callable[[Any], None]]] = {
    _PYTHON: random.setstate,
    _NUMPY: np.random.set_state,
    _TORCH: torch.set_rng_state,
}


@dataclass
class _SeedCalls:
    seeded: dict[str, bytes] = field(default_factory=dict)
    """A hash of the state of each generator before the stream seeded it, by the name of its module."""
    are_ignored: bool = False

    def before_seed(self, name: str) -> None:
        if name not in self.seeded:
            self.seeded[name] = _hash_of_state(name)

    def after_set_state(self, name: str) -> None:
        """Forget a stream's seed if it has just set the generator back to its state from before."""
        if name in self.seeded and self.seeded[name] == _hash_of_state(name):
            del self.seeded[name]


def _hash_of_state(name: str) -> bytes:
    """Hash the state without the cached normal variate, which is assigned only after the rest."""
    state = _GET_STATE[name]()
    return hashlib.sha256(
        pickle.dumps(state[1] if name == _PYTHON else (state[1].tobytes(), state[2]))
    ).digest()


_calls: Final = _SeedCalls()


class _NotingBase(_random.Random):
    """Follows `random.Random` in the method resolution order, so that its calls of `super()` arrive here."""

    def seed(self, value: Any = None) -> None:
        if self is _PYTHON_GENERATOR and value is not None:
            _calls.before_seed(_PYTHON)
        if not _calls.are_ignored or self is not _PYTHON_GENERATOR:
            super().seed(value)

    def setstate(self, state: Any) -> None:
        super().setstate(state)
        if self is _PYTHON_GENERATOR:
            _calls.after_set_state(_PYTHON)


class _NotingRandom(random.Random, _NotingBase):
    """The class of Python's global generator while a stream is read."""


class MT19937(np.random.MT19937):
    """Records calls of `np.random.seed`. It has its base's name, by which NumPy recognizes a state."""

    def _legacy_seeding(self, seed: Any) -> None:
        if self is _NUMPY_GENERATOR and seed is not None:
            _calls.before_seed(_NUMPY)
        if not _calls.are_ignored or self is not _NUMPY_GENERATOR:
            super()._legacy_seeding(seed)

    @property
    def state(self) -> Any:
        """The state. Assigning the one from before a stream's `np.random.seed` makes that seed forgotten."""
        return super().state

    @state.setter
    def state(self, value: Any) -> None:
        vars(np.random.MT19937)["state"].__set__(self, value)
        if self is _NUMPY_GENERATOR:
            _calls.after_set_state(_NUMPY)


_NUMPY_GENERATOR: Final = MT19937(0)


class StreamSeeds:
    """Carries the global generators that a stream has seeded over to each next mini-batch of its pass."""

    def __init__(self) -> None:
        self.states: RandomStates = {}

    @contextmanager
    def reading(self, seed: Callable[[], None], *, ignores_seeds: bool = False) -> Iterator[None]:
        """Call `seed`, restore the generators that the stream has seeded, and note those that the block
        seeds.

        `ignores_seeds` is for a restored stream that would seed again in the middle of an epoch.
        """
        with _noting_generators():
            _calls.seeded = dict.fromkeys(_GET_STATE, b"")  # so that our own seeds cost no hash
            seed()
            for name, state in self.states.items():
                _SET_STATE[name](state)
            torch_seed = torch.initial_seed()
            _calls.seeded.clear()
            with _ignored_seeds() if ignores_seeds else nullcontext():
                yield
            seeded = set(_calls.seeded)
            if torch.initial_seed() != torch_seed:
                seeded.add(_TORCH)
            self.states = {name: _GET_STATE[name]() for name in sorted(seeded.union(self.states))}

    def hash_of_draws(self) -> bytes:
        """Hash how far the last read has advanced the generators that the job seeds, and any new ones."""
        by_name = {_PYTHON: _PYTHON_GENERATOR, _NUMPY: _NUMPY_GENERATOR, _TORCH: torch.default_generator}
        generators = [generator for name, generator in by_name.items() if name not in self.states]
        digests = sorted(map(state_digest, generators + KEPT_GENERATORS.unseeded()))
        return hashlib.sha256(b"".join(digests) + KEPT_GENERATORS.digest).digest()


@contextmanager
def _noting_generators() -> Iterator[None]:
    numpy_before = np.random.get_bit_generator()
    class_before = type(_PYTHON_GENERATOR)
    np.random.set_bit_generator(_NUMPY_GENERATOR)
    _PYTHON_GENERATOR.__class__ = _NotingRandom
    try:
        yield
    finally:
        _PYTHON_GENERATOR.__class__ = class_before
        np.random.set_bit_generator(numpy_before)


@contextmanager
def _ignored_seeds() -> Iterator[None]:
    _calls.are_ignored = True
    try:
        with Patch.STREAM_SEEDS.replace(torch, "manual_seed", lambda _: torch.default_generator):
            yield
    finally:
        _calls.are_ignored = False
