"""Seeds the global random generators from (seed, stream), so that no state carries over between tickets.

Dropout and augmentation are thus the same on whichever worker computes a ticket. An unseeded
`numpy.random.default_rng()` is covered too; otherwise each worker could split a dataset differently and train
on another's validation data. If the program keeps such a generator, it is seeded with the global ones.
"""

import functools
import hashlib
import itertools
import json
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.random import bit_generator

from backupsync.runtime.patches import Patch
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS, Entropy

Stream = str | int
_Result = TypeVar("_Result")

_to_json = functools.lru_cache(typed=True)(json.dumps)
_scratch: list[np.random.MT19937] = []
"""Spare generators for `fork_rng`. Creating one costs more than all the rest of it."""

# Since Python 3.13, the first seed of bytes imports a module, which a file of the program could later shadow.
random.Random(b"")


def stream_seed(seed: int, *stream: Stream) -> int:
    """Return a 63-bit seed: the SHA-256 of the job's seed and labels such as ("permutation", epoch)."""
    return _torch_seed(_digest(seed, stream))


def seed_everything(seed: int, *stream: Stream) -> None:
    """Seed the global generators and the program's unseeded ones from `seed` and the labels `stream`."""
    digest = _digest(seed, stream)
    _seed_python(digest)
    if _cuda_available():
        torch.manual_seed(_torch_seed(digest))
    else:
        # Same state without probing for accelerators: 1 µs instead of 76, several times per iteration.
        torch.default_generator.manual_seed(_torch_seed(digest))


def seed_step(seed: int, *stream: Stream) -> None:
    """Seed all generators for computing a mini-batch, including those with a seed of their own."""
    seed_everything(seed, *stream)
    KEPT_GENERATORS.move_seeded_for_step(_digest(seed, stream))


def seeded_read(reader: Any, read: Callable[[], _Result], seed: int, *stream: Stream) -> _Result:
    """Return `read()`, which reads examples of `reader.dataset`, with all generators seeded.

    A generator with its own seed is left alone until `reader` first draws from it, because that read may
    split the data. The examples are then read again, as they are after a read that has created a generator.
    """
    seeded = KEPT_GENERATORS.seeded
    use = seeded.use_by(reader)
    is_search_due = use.count_call()
    while True:
        seed_everything(seed, *stream)
        with seeded.moved_if_used(_digest(seed, stream), use):
            result = read()
        has_created = is_search_due and KEPT_GENERATORS.collect_later({"": reader.dataset})
        is_search_due = False
        if not (has_created or use.has_grown):
            return result


def seeded_collate(
    collator: Any, copy: Callable[[Any], Any], seed: int, *stream: Stream
) -> Callable[[Any], Any]:
    """Seed all generators, and return a function that calls `collator.collate` for each micro-batch.

    A call that has created a generator is repeated. It may have changed its examples, so `copy` keeps them.
    """
    seed_everything(seed, *stream)
    seeded = KEPT_GENERATORS.seeded
    numbers = itertools.count()

    def collate_once(examples: Any, digest: bytes) -> Any:
        seeded.move(digest)
        try:
            return collator.collate(examples)
        finally:
            seeded.move_back()

    def collate(examples: Any) -> Any:
        digest = _digest(seed, (*stream, next(numbers)))
        if not seeded.use_by(collator).count_call():
            return collate_once(examples, digest)
        originals = copy(examples)
        restore = save_rng_state()
        batch = collate_once(examples, digest)
        if not KEPT_GENERATORS.collect_later({"": collator.collate}):
            return batch
        restore()
        return collate_once(originals, digest)

    return collate


def seed_kept_generators(seed: int, *stream: Stream) -> None:
    """Like `seed_everything`, but without the global generators."""
    KEPT_GENERATORS.seed_existing(_digest(seed, stream))


def seed_script(seed: int) -> None:
    """Seed Python and NumPy for what a script does before it joins the job, such as splitting its data."""
    _seed_python(_digest(seed, ("script",)))


def _seed_python(digest: bytes) -> None:
    random.seed(digest)
    # seeding with more than 32 bits is five times slower
    np.random.seed(int.from_bytes(digest[8:12], "little"))
    if getattr(bit_generator, "randbits", None) is not _draw_entropy:  # for generators without a seed
        Patch.SEEDING.replace(bit_generator, "randbits", _draw_entropy)
    KEPT_GENERATORS.seed(digest)


def _draw_entropy(bits: int) -> Entropy:
    return Entropy(random.getrandbits(bits))


@contextmanager
def fork_rng() -> Iterator[None]:
    """Restore the global generators and the program's unseeded ones on exit, like torch's `fork_rng`.

    In the block, a generator with a seed of its own continues from that seed, even in the middle of a step.
    """
    python = random.getstate()
    numpy = np.random.get_bit_generator()
    cpu = torch.get_rng_state()
    cuda = torch.cuda.get_rng_state_all() if _cuda_in_use() else []
    restore_kept = KEPT_GENERATORS.save()
    KEPT_GENERATORS.seeded.move_back()
    # Swapping NumPy's generator is ten times faster than saving and restoring its state.
    scratch = _scratch.pop() if _scratch else np.random.MT19937(0)
    np.random.set_bit_generator(scratch)
    try:
        yield
    finally:
        restore_kept()
        random.setstate(python)
        np.random.set_bit_generator(numpy)
        _scratch.append(scratch)
        torch.set_rng_state(cpu)
        if cuda:
            torch.cuda.set_rng_state_all(cuda)


@contextmanager
def seeded_as_at_start(seed: int) -> Iterator[None]:
    """Seed the random generators for the block as a starting worker does, and restore them afterwards."""
    restore = save_rng_state()
    is_cuda_saved = _cuda_in_use()
    try:
        with KEPT_GENERATORS.enabling(), Patch.SEEDING.replace(bit_generator, "randbits", _draw_entropy):
            seed_everything(seed, "init")
            yield
    finally:
        restore()
        if _cuda_available() and not is_cuda_saved:
            # Reading its state would have initialized CUDA. `torch.manual_seed` gives it the CPU's seed.
            torch.cuda.manual_seed_all(torch.initial_seed())


def save_rng_state() -> Callable[[], None]:
    """Save the global generators and the program's unseeded ones; return a function that restores them."""
    python = random.getstate()
    numpy = np.random.get_state()
    cpu = torch.get_rng_state()
    cuda = torch.cuda.get_rng_state_all() if _cuda_in_use() else []
    restore_kept = KEPT_GENERATORS.save()

    def restore() -> None:
        restore_kept()
        random.setstate(python)
        np.random.set_state(numpy)
        torch.set_rng_state(cpu)
        if cuda:
            torch.cuda.set_rng_state_all(cuda)

    return restore


def _digest(seed: int, stream: tuple[Stream, ...]) -> bytes:
    """Return the SHA-256 of `[seed, *stream]` as JSON, which is written by hand as `json.dumps` is slow."""
    parts = [str(part) if type(part) is int else _to_json(part) for part in (seed, *stream)]
    return hashlib.sha256(f"[{', '.join(parts)}]".encode()).digest()


def _torch_seed(digest: bytes) -> int:
    return int.from_bytes(digest[:8], "little") >> 1


@functools.cache
def _cuda_available() -> bool:
    return torch.cuda.is_available()


def _cuda_in_use() -> bool:
    return _cuda_available() and bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]
