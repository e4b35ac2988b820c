"""Finds the generators that have a seed of their own and go on from step to step.

Every worker has its own copy of such a generator. If their seeds are equal, they repeat each other's numbers.
"""

import random
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch

from backupsync.wire.messages import DataFingerprint
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.tensors.kept_generators import generator_state

LOOKS: Final = 2
"""In how many steps in a row a seeded random generator must advance before it is reported. One is not enough:
a generator that gets the same seed before each use changes only once."""
_MAX_DRAWS: Final = 1 << 21
"""How many numbers of a Mersenne Twister are generated to find out whether a later state continues an earlier
one, which takes milliseconds. A generator that has gone further counts as seeded again."""
_MAX_NAME_LENGTH: Final = 512


class GeneratorWatch:
    """Finds out which of the program's seeded random generators advance in each of the next training steps.

    If their seeds are equal in all workers, the workers draw the same numbers.
    """

    def __init__(self, generators: Mapping[str, Any], *, are_in_use: bool = False) -> None:
        """Record the current states of `generators`, which are given by name.

        `are_in_use` means that each worker may already have drawn a different count of numbers from them.
        """
        self._are_in_use = are_in_use
        self._generators = dict(generators)
        self._states = {name: _state_of(generator) for name, generator in generators.items()}
        self._first_digests = {name: fingerprint(state, whole=True) for name, state in self._states.items()}
        self._looks = 0

    def look(self) -> list[DataFingerprint]:
        """Check after a training step which random generators have advanced.

        Call number `LOOKS` returns a fingerprint of each one that has advanced every time. All other calls
        return an empty list.
        """
        before = self._states
        self._states = {name: _state_of(generator) for name, generator in self._generators.items()}
        self._generators = {
            name: generator
            for name, generator in self._generators.items()
            if _has_advanced(before[name], self._states[name])
        }
        self._looks += 1
        if self._looks < LOOKS:
            return []
        advancing = self._generators
        self._generators = {}
        messages = []
        for name, generator in advancing.items():
            digest = _sequence_digest(generator) if self._are_in_use else self._first_digests[name]
            messages.append(DataFingerprint("generator", digest, name=name[:_MAX_NAME_LENGTH]))
        return messages


def _sequence_digest(generator: Any) -> bytes:
    """Return a hash that is equal for generators with the same seed, although one has drawn more numbers."""
    state = _state_of(generator)
    if isinstance(generator, torch.Generator):
        return fingerprint(state["seed"], whole=True)
    if state["bit_generator"] == "MT19937":
        # It does not keep its seed. Two long runs of numbers that mostly overlap have the same minimum.
        numbers = _next_numbers(state, _MAX_DRAWS)
        place = int(numbers[:-1].argmin())
        return fingerprint(numbers[place : place + 2], whole=True)
    bit_generator = getattr(generator, "bit_generator", getattr(generator, "_bit_generator", generator))
    seed = getattr(bit_generator.seed_seq, "state", state)
    increment = state["state"].get("inc")  # PCG's differs if the program has assigned another state
    return fingerprint([seed, increment], whole=True)


def _state_of(generator: Any) -> dict[str, Any]:
    """Return a random generator's state as a dict; that of `random.Random` in NumPy's MT19937 format."""
    state = generator_state(generator)
    if isinstance(generator, random.Random):
        return {"bit_generator": "MT19937", "state": {"key": state[:-1], "pos": int(state[-1])}}
    if isinstance(generator, torch.Generator):
        return {"seed": generator.initial_seed(), "state": state}
    return dict(state)


def _has_advanced(before: dict[str, Any], after: dict[str, Any]) -> bool:
    """Whether a generator got from state `before` to `after` by drawing numbers, not by a new seed."""
    if fingerprint(before, whole=True) == fingerprint(after, whole=True):
        return False
    if before.get("bit_generator") != "MT19937":
        return before.get("seed") == after.get("seed")
    drawn = _next_numbers(before, _MAX_DRAWS)
    first, second = _next_numbers(after, 2)
    return bool(np.any((drawn[:-1] == first) & (drawn[1:] == second)))


def _next_numbers(state: dict[str, Any], count: int) -> np.ndarray[Any, Any]:
    twister = np.random.MT19937(0)
    twister.state = {"bit_generator": "MT19937", "state": state["state"]}
    return twister.random_raw(count)
