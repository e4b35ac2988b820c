"""Random numbers as pure functions of (seed, stream): no worker holds a random state across tickets.

`seed_everything(seed, "compute", ticket)` makes dropout, augmentation and whatever else draws from the global
generators of Python, NumPy and torch (CPU and CUDA) the same on whichever worker computes the ticket. A
`numpy.random.default_rng()` without a seed takes it from there, too: else a data set that is split by one
would be split otherwise on each worker, and each would train on what another holds out.
"""

import functools
import hashlib
import json
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from numpy.random import bit_generator

Stream = str | int

_scratch: list[np.random.MT19937] = []
"""Spare generators of NumPy: making one costs more than everything else here."""


def stream_seed(seed: int, *stream: Stream) -> int:
    """Return the 63-bit seed of one stream: from SHA-256 over the job's seed and the stream's name."""
    return _torch_seed(_digest(seed, stream))


def seed_everything(seed: int, *stream: Stream) -> None:
    """Seed Python's `random`, NumPy's global state and torch (CPU and every CUDA device) for one stream."""
    digest = _digest(seed, stream)
    _seed_python(digest)
    if _cuda_available():
        torch.manual_seed(_torch_seed(digest))
    else:
        # The same state without looking for accelerators: 1 µs for 76, several times in every iteration.
        torch.default_generator.manual_seed(_torch_seed(digest))


def seed_script(seed: int) -> None:
    """Seed what a script draws from before it joins, such as the split of its data; torch has a seed then."""
    _seed_python(_digest(seed, ("script",)))


def _seed_python(digest: bytes) -> None:
    random.seed(digest)
    np.random.seed(int.from_bytes(digest[8:12], "little"))  # more than 32 bits take it five times as long
    bit_generator.randbits = random.getrandbits  # type: ignore[attr-defined]  # for generators without a seed


@contextmanager
def preserved() -> Iterator[None]:
    """Let the body seed and draw as it likes, then put every global generator back as it was."""
    python, numpy, cpu = random.getstate(), _numpy_generator(), torch.get_rng_state()
    cuda = torch.cuda.get_rng_state_all() if _cuda_in_use() else []
    # Swapping NumPy's generator is ten times faster than copying its state there and back.
    scratch = _scratch.pop() if _scratch else np.random.MT19937(0)
    _set_numpy_generator(scratch)
    try:
        yield
    finally:
        random.setstate(python)
        _set_numpy_generator(numpy)
        _scratch.append(scratch)
        torch.set_rng_state(cpu)
        if cuda:
            torch.cuda.set_rng_state_all(cuda)


def remembered() -> Callable[[], None]:
    """Return what puts every global generator back to where it is now."""
    python, numpy, cpu = random.getstate(), np.random.get_state(), torch.get_rng_state()
    cuda = torch.cuda.get_rng_state_all() if _cuda_in_use() else []

    def put_back() -> None:
        random.setstate(python)
        np.random.set_state(numpy)
        torch.set_rng_state(cpu)
        if cuda:
            torch.cuda.set_rng_state_all(cuda)

    return put_back


def _digest(seed: int, stream: tuple[Stream, ...]) -> bytes:
    return hashlib.sha256(json.dumps([seed, *stream]).encode()).digest()


def _torch_seed(digest: bytes) -> int:
    return int.from_bytes(digest[:8], "little") >> 1


@functools.cache
def _cuda_available() -> bool:
    return torch.cuda.is_available()


def _cuda_in_use() -> bool:
    return _cuda_available() and bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]


def _numpy_generator() -> Any:
    return np.random.get_bit_generator()  # type: ignore[attr-defined]


def _set_numpy_generator(generator: Any) -> None:
    np.random.set_bit_generator(generator)  # type: ignore[attr-defined]
