"""Restores a stream from a snapshot, and checks that it continues in the order that other workers read.

A state is only ever loaded into a copy of the stream. After a failed check, the original is still unread.
"""

import copy
import gc
import hashlib
import io
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch.utils.data import IterableDataset

from backupsync_worker.data.streams.hugging_face import has_shuffle_buffer
from backupsync_worker.data.streams.state_encoding import decode_state, encode_state, example_bytes, values_in
from backupsync_worker.data.streams.stream_cache import StreamExamples
from backupsync_worker.data.streams.stream_cursor import Cursor
from backupsync_worker.data.streams.stream_snapshots import Snapshot, UnusableStateError, has_state
from backupsync_worker.tensors.generator_states import global_generators
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS

_SHARED_BYTES: Final = 16 << 20
"""So large an array is taken for data that the stream only reads, and is shared with its copies."""
_SHARED_TYPES: Final = (
    type,
    ModuleType,
    FunctionType,
    BuiltinFunctionType,
    torch.nn.Module,
    np.memmap,
    type(threading.Lock()),
    type(threading.RLock()),
)
_never_deleted: Final[list[Any]] = []
"""The copies of streams that have a `__del__`, which may release what the original still uses. That of
mosaicml-streaming would let the next worker on this machine take its shared memory."""


class InexactRestoreError(UnusableStateError):
    """After `load_state_dict`, a stream does not continue with the examples that followed the saved state."""


class _Attempt(NamedTuple):
    """One of the ways to seed the first mini-batch after a restore, which are tried until one is exact."""

    seeded_as: int
    ignores_seeds: bool = False


def restore(
    dataset: Any, snapshot: Snapshot, micro_batch_size: int, *, must_be_exact: bool
) -> tuple[Cursor, bool]:
    """Load a snapshot into a copy of the stream, and check that it continues as it did before.

    Returns the copy's cursor after the checked mini-batches, and whether they were the original ones. Raises
    UnusableStateError if it fails, or if it is inexact but must not be.
    """
    drops_buffer = has_shuffle_buffer(dataset)
    if drops_buffer and must_be_exact:  # a rare source's buffer may not show in the checked examples
        raise InexactRestoreError("it leaves out the shuffle buffer, so the order would differ")
    # A stream may draw random numbers for each example, or draw its whole order when a pass begins.
    attempts = [_Attempt(snapshot.number)]
    if not drops_buffer:
        attempts.append(_Attempt(snapshot.epoch_start))
    if snapshot.seeds_before and not drops_buffer:
        attempts.append(_Attempt(snapshot.number, ignores_seeds=True))
    checked_state = None
    for attempt in attempts:
        with _errors_of_stream():
            stream = copy_of_stream(dataset)
            cursor = Cursor(stream, snapshot.batching, snapshot.epoch, snapshot.epoch_start, micro_batch_size)
            draws = _restore(cursor, snapshot, attempt)
            if not _continues_as_before(cursor, snapshot):
                continue
        if attempt.seeded_as == snapshot.number:
            # With more draws it may have shuffled its files, and have the checked one in its place by chance.
            is_exact = snapshot.draws in (draws, b"")
        else:
            # With other draws for its examples it may have filled a buffer with others.
            is_exact = checked_state in (cursor.restored_state, None)
        if is_exact:
            return cursor, not drops_buffer
        checked_state = cursor.restored_state
    # The numbers after a stream's own seed may decide which examples it holds out.
    if must_be_exact or (snapshot.seeds_before and not drops_buffer):
        raise InexactRestoreError("the stream continues with other examples after load_state_dict()")
    return cursor, False


def begin_next_pass(dataset: Any, cursor: Cursor) -> StreamExamples:
    """Return the first mini-batch of the epoch after the one in which a streaming dataset was restored.

    `cursor` reads the restored copy, and `dataset` is the unread original. Raises UnusableStateError if that
    mini-batch may be wrong, because some streams keep the loaded position and begin every epoch there.

    It is right if an unread copy of the stream yields it too. A stream that counts its own epochs differs
    from an unread copy. For such a stream, its state between the epochs must reproduce the mini-batch, and
    its new state must hold nothing of the loaded position.
    """
    epoch = cursor.epoch
    number = cursor.number
    restored = cursor.restored_state
    assert restored is not None
    cursor.restored_state = None
    with _errors_of_stream():
        between_passes = encode_state(cursor.state_dict())
        examples = cursor.read()
        content = example_bytes(examples)
        unread = Cursor(copy_of_stream(dataset), cursor.batching, epoch, number, cursor.micro_batch_size)
        if example_bytes(unread.read()) == content:
            return examples
        loaded = Cursor(copy_of_stream(dataset), cursor.batching, epoch, number, cursor.micro_batch_size)
        is_explained = (
            example_bytes(loaded.read_from(decode_state(between_passes), number, number)) == content
        )
        as_restored = values_in(encode_state(cursor.state_dict())) & values_in(restored)
        if examples and is_explained and as_restored <= values_in(encode_state(unread.state_dict())):
            return examples
    raise InexactRestoreError("load_state_dict() also changes where the next epoch begins")


def starts_where_it_stopped(dataset: Any) -> bool:
    """Assume so of every stream with a `state_dict`, except those of Hugging Face, which start over."""
    return has_state(dataset) and not hasattr(dataset, "_ex_iterable")


def _restore(cursor: Cursor, snapshot: Snapshot, attempt: _Attempt) -> bytes:
    """Load the snapshot and read one mini-batch. Returns the `hash_of_draws` after it."""
    if snapshot.seeds_before:
        cursor.seeds.states = decode_state(snapshot.seeds_before)
    state = decode_state(snapshot.state)
    examples = cursor.read_from(
        state, snapshot.number, attempt.seeded_as, ignores_seeds=attempt.ignores_seeds
    )
    draws = cursor.seeds.hash_of_draws()
    if snapshot.seeds_after and examples:
        cursor.seeds.states = decode_state(snapshot.seeds_after)
    cursor.restored_state = encode_state(cursor.state_dict())
    cursor.read_seconds = snapshot.read_seconds
    return draws


def _continues_as_before(cursor: Cursor, snapshot: Snapshot) -> bool:
    digest = hashlib.sha256()
    while cursor.is_in_pass and cursor.number < snapshot.end:
        digest.update(example_bytes(cursor.read()))
    return digest.digest() == snapshot.digest


@contextmanager
def _errors_of_stream() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise UnusableStateError(f"restoring it raised {type(error).__name__}: {error}") from error


def copy_of_stream(dataset: Any, *, shares_kept_generators: bool = True) -> Any:
    """Deep-copy a stream, but share its large arrays, any model, and global or all reseeded generators."""
    generators = KEPT_GENERATORS.reseeded() if shares_kept_generators else global_generators()
    shared = {id(generator): generator for generator in generators}
    seen = set(shared)
    pending = [dataset]
    while pending:
        value = pending.pop()
        if isinstance(value, str | bytes | int | float) or id(value) in seen:
            continue
        seen.add(id(value))
        if value is not dataset and _is_shared(value):
            shared[id(value)] = value
        else:
            pending += gc.get_referents(value)
    copied = copy.deepcopy(dataset, shared)
    streams = (value for value in shared.values() if issubclass(type(value), IterableDataset))
    _never_deleted.extend(stream for stream in streams if hasattr(stream, "__del__"))
    return copied


def _is_shared(value: Any) -> bool:
    if isinstance(value, io.IOBase):  # a file that is read has a position of its own, and cannot be copied
        return value.closed or not value.readable()
    if isinstance(value, np.ndarray | torch.Tensor):
        with suppress(RuntimeError):  # a sparse tensor has no `nbytes`
            if value.nbytes >= _SHARED_BYTES:
                return True
    return isinstance(value, _SHARED_TYPES)
