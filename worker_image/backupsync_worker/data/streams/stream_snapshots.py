"""Takes a stream's `state_dict` now and then, with a hash of what follows, by which a restore is checked."""

import hashlib
import time
from typing import Any, Final

from msgspec import Struct, structs

from backupsync.protocol.wire.messages import MAX_STREAM_STATE_BYTES
from backupsync_worker.data.streams.state_encoding import encode_state, example_bytes
from backupsync_worker.data.streams.stream_cursor import Cursor, StreamBatching

FIRST_INTERVAL_SECONDS: Final = 0.25
"""It is short, so that a job that has just started has a snapshot too, and doubles after each one."""
MAX_INTERVAL_SECONDS: Final = 15.0
"""A snapshot is usable one interval after it was taken, so a restore repeats at most two intervals."""
MIN_CHECKED_EXAMPLES: Final = 32
"""The fewest examples that are hashed after a snapshot. Fewer could be equal by chance in another order."""
MAX_CHECKED_EXAMPLES: Final = 1024
MAX_HASH_SECONDS: Final = 0.1
"""After this time, no more than the fewest examples are hashed, so that hashing takes under 1 % of the
time."""
_ALL_DATA_SHARDS_BYTES: Final = 16 << 20
"""The limit for the states of all data shards together, since every checkpoint holds them all."""
_HEADER_BYTES: Final = 1024  # for a snapshot's other fields
_RANDOM_STATE_BYTES: Final = 6 << 10  # torch's is the largest, with 5,056 bytes


class UnusableStateError(Exception):
    """The stream's state cannot be saved or restored. The message says why."""


class Snapshot(Struct, frozen=True, kw_only=True):
    """A stream's state before mini-batch `number`. Checkpoints hold it, so a new field needs a default."""

    batching: StreamBatching
    epoch: int
    epoch_start: int
    number: int
    state: bytes
    read_seconds: float  # from the start of the epoch
    end: int = 0
    """The first mini-batch that a restored stream can deliver. Those before it only check the restore."""
    digest: bytes = b""
    """The hash of those, except the first, which a restore may read with other random numbers."""
    seeds_before: bytes = b""
    """The encoded states of the global generators that the stream has seeded, before `number` is read."""
    seeds_after: bytes = b""
    """Their states after mini-batch `number` was read; empty if the stream has seeded none."""
    draws: bytes = b""
    """The `hash_of_draws` after mini-batch `number` was read; empty in an older checkpoint."""


def has_state(dataset: Any) -> bool:
    """Whether an iterable dataset has `state_dict` and `load_state_dict`, to save and load its position."""
    return all(callable(getattr(dataset, name, None)) for name in ("state_dict", "load_state_dict"))


class SnapshotTaker:
    """Takes periodic snapshots of one `Cursor`. Its methods may raise UnusableStateError."""

    def __init__(self) -> None:
        self._interval_seconds = FIRST_INTERVAL_SECONDS
        self._due_at = 0.0
        self._pending: Snapshot | None = None
        self._hash = hashlib.sha256()
        self._hashed_examples = 0
        self._hash_seconds = 0.0

    def before(self, cursor: Cursor) -> None:
        """Before each read, begin a snapshot if one is due."""
        if self._pending is not None or not cursor.is_in_pass or time.monotonic() < self._due_at:
            return
        self._pending = Snapshot(
            batching=cursor.batching,
            epoch=cursor.epoch,
            epoch_start=cursor.epoch_start,
            number=cursor.number,
            state=_state_of(cursor),
            read_seconds=cursor.read_seconds,
            seeds_before=_seeds_of(cursor),
        )
        self._hash = hashlib.sha256()
        self._hashed_examples = 0
        self._hash_seconds = 0.0
        self._due_at = time.monotonic() + self._interval_seconds

    def after(self, cursor: Cursor, examples: list[Any]) -> Snapshot | None:
        """After each read, hash its `examples`, and return the snapshot in progress once it is complete."""
        pending = self._pending
        if pending is None:
            return None
        if examples and cursor.number == pending.number + 1:
            draws = cursor.seeds.hash_of_draws()
            self._pending = structs.replace(pending, seeds_after=_seeds_of(cursor), draws=draws)
        elif examples:
            self._add(examples)
        if examples and not self._has_hashed_enough():
            return None
        self._pending = None
        if not self._hashed_examples:  # the epoch has ended too soon
            self._due_at = 0.0
            return None
        self._interval_seconds = min(2 * self._interval_seconds, MAX_INTERVAL_SECONDS)
        return structs.replace(pending, end=cursor.number, digest=self._hash.digest())

    def _add(self, examples: list[Any]) -> None:
        began = time.monotonic()
        try:
            self._hash.update(example_bytes(examples))
        except Exception as error:  # pickling can raise anything
            raise UnusableStateError(f"its examples cannot be compared to check it ({error})") from error
        self._hashed_examples += len(examples)
        self._hash_seconds += time.monotonic() - began

    def _has_hashed_enough(self) -> bool:
        return self._hashed_examples >= MIN_CHECKED_EXAMPLES and (
            self._hashed_examples >= MAX_CHECKED_EXAMPLES
            or self._hash_seconds >= MAX_HASH_SECONDS
            or time.monotonic() >= self._due_at
        )


def _seeds_of(cursor: Cursor) -> bytes:
    return encode_state(cursor.seeds.states) if cursor.seeds.states else b""


def _state_of(cursor: Cursor) -> bytes:
    try:
        state = cursor.state_dict()
    except Exception as error:
        raise UnusableStateError(f"state_dict() raised {type(error).__name__}: {error}") from error
    try:
        data = encode_state(state)
    except Exception as error:  # also from a tensor that has no plain bytes
        raise UnusableStateError(f"it cannot be encoded: {error}") from error
    limit = min(MAX_STREAM_STATE_BYTES, _ALL_DATA_SHARDS_BYTES // cursor.batching.shards) - _HEADER_BYTES
    limit -= 2 * len(cursor.seeds.states) * _RANDOM_STATE_BYTES
    if len(data) > limit:
        raise UnusableStateError(f"it has {len(data):,} bytes, and the limit is {limit:,}")
    return data
