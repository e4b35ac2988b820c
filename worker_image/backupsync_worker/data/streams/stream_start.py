"""Hashes the first examples of a stream, to compare it between workers and after a resume."""

import os
import threading
import time
from contextlib import ExitStack
from types import ModuleType
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import IterableDataset

from backupsync import reasons
from backupsync.protocol.wire.messages import StartExtent
from backupsync.protocol.wire.stream_start import COMPARED_EXAMPLES, DIGEST_BYTES, SAVED_EXAMPLES
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.module_settings import variables_read_by
from backupsync_worker.data.streams.clock_seeds import program_reduces_clock
from backupsync_worker.data.streams.stream_cache import StreamExamples
from backupsync_worker.data.streams.stream_cursor import Cursor, StreamBatching
from backupsync_worker.data.streams.stream_restore import copy_of_stream
from backupsync_worker.tensors.generator_search import is_generator
from backupsync_worker.tensors.generator_states import state_digest
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS, seed_of
from backupsync_worker.tensors.references import attributes_of, is_library, members_of, reachable

MAX_HASH_SECONDS: Final = 0.5
"""The time that a reader spends on hashing beyond the first `SAVED_EXAMPLES`, once in its life."""
MAX_WATCH_SECONDS: Final = 0.1
"""The time after which a reader stops looking whether training changes its stream. It looks at least once."""
_WATCHED_VALUES: Final = 1000
"""How many values it then hashes of the stream and of each variable, which may hold millions."""
_WRAPPER_DEPTH: Final = 4
"""How deep it looks for a library's stream in the program's own: through two wrappers with a list each."""
MAX_CHOSEN_SEED: Final = 9999
"""A seed up to this, such as 42 or 1337, counts as chosen by a person, so an edit of it changes the data.
None does in a program that reduces the clock to a small number."""
_SEED_TYPES: Final = (int, float, np.number, np.ndarray, torch.Tensor, list, tuple)
OTHER_START_OR_RANDOM: Final = (
    reasons.DATA_CHANGED,
    "the stream begins with other examples than when the job was stopped, but it may be random, as it has "
    "another seed or a second read does not confirm them, so the job continues at its position",
    "no action is needed if the stream samples at random; otherwise stop the job, and restore the previous "
    "data and seed",
)


class StartRecorder:
    """Hashes a stream's first examples as they are read, unless training feeds it and so changes them."""

    def __init__(self, stream: Any, *, is_compared: bool) -> None:
        """`is_compared` asks for the further hashes that a job with `epochs` compares between workers."""
        self.digests = b""
        self.extent: StartExtent = "growing"
        self.is_fed = False
        self._stream = stream
        self._limit = COMPARED_EXAMPLES if is_compared else SAVED_EXAMPLES
        self.next_number = 0
        self._hash_seconds = 0.0
        self._watch_seconds = 0.0
        self._has_news = False
        self._after_read: bytes | None = None
        """The hash of the stream's attributes and variables when the reader last returned."""
        self._threads_before: set[int | None] = set()
        self._has_threads = False
        """Whether a read has started a thread, which may change the stream while training goes on."""

    @property
    def is_complete(self) -> bool:
        """Whether no more examples are hashed."""
        return self.extent != "growing"

    @property
    def count(self) -> int:
        """The number of examples that were hashed."""
        return len(self.digests) // DIGEST_BYTES

    def add(self, number: int, examples: StreamExamples) -> None:
        """Hash mini-batch `number`, if it is the next one. No examples mean that the pass has ended."""
        if self.is_complete or number != self.next_number:
            return
        if not number and _holds_trained_model(self._stream):
            self._give_up()
            return
        is_saved = self.count < SAVED_EXAMPLES
        began = time.monotonic()
        self.digests += b"".join(map(fingerprint, examples[: self._limit - self.count]))
        self._hash_seconds += time.monotonic() - began
        self.next_number += 1
        is_slow = self.count >= SAVED_EXAMPLES and self._hash_seconds > MAX_HASH_SECONDS
        if not examples:
            self.extent = "whole"
        elif is_slow or self.count >= self._limit:
            self.extent = "limit"
        self._has_news = self._has_news or is_saved or self.is_complete

    def before_reading(self) -> None:
        """Check that nothing has changed the stream since `after_reading`."""
        if self._after_read is not None and self._after_read != self._hash_stream():
            self._give_up()
        if self.count < SAVED_EXAMPLES:
            self._threads_before = _threads()

    def after_reading(self) -> None:
        """Note the stream's attributes before the reader returns, and training goes on."""
        is_watched = not self.is_complete and 0 < self.count < SAVED_EXAMPLES
        self._has_threads |= is_watched and not _threads() <= self._threads_before
        has_time = self._watch_seconds <= MAX_WATCH_SECONDS
        self._after_read = self._hash_stream() if is_watched and has_time else None

    def _hash_stream(self) -> bytes:
        began = time.monotonic()
        values = (self._stream, *variables_read_by(self._stream))
        if self._has_threads:
            values = tuple(_without_library_streams(value, _WRAPPER_DEPTH) for value in values)
        digest = b"".join(fingerprint(value, max_parts=_WATCHED_VALUES) for value in values)
        self._watch_seconds += time.monotonic() - began
        return digest

    def _give_up(self) -> None:
        self.digests = b""
        self.extent = "limit"
        self.is_fed = True
        self._has_news = True

    def take_news(self) -> bytes | None:
        """Return all hashes if there are more for a checkpoint, or if they have just become complete."""
        has_news = self._has_news
        self._has_news = False
        return self.digests if has_news else None


def _threads() -> set[int | None]:
    return {thread.native_id for thread in threading.enumerate()}


def _without_library_streams(value: Any, depth: int) -> Any:
    """Return what to watch of a value, without a library's streams, whose threads keep changing them."""
    is_stream = issubclass(type(value), IterableDataset)
    if is_stream and is_library(getattr(type(value).__iter__, "__globals__", {})):
        return None
    if depth and is_stream:
        members = attributes_of(value).items()
        return {name: _without_library_streams(member, depth - 1) for name, member in members}
    if depth and type(value) in (list, tuple) and len(value) <= _WATCHED_VALUES:
        return [_without_library_streams(item, depth - 1) for item in value]
    return value


def start_of_copy(
    stream: Any, batching: StreamBatching, micro_batch_size: int, count: int, *, keeps_entropy: bool = False
) -> bytes | None:
    """Return the hashes of at least `count` first examples of a copy of the stream; None if that fails."""
    digests = b""
    try:
        cursor = Cursor(copy_of_stream(stream), batching, 0, 0, micro_batch_size)
        cursor.seeds_system_shuffles &= not keeps_entropy
        with _at_first_epoch(cursor.dataset):
            while len(digests) < count * DIGEST_BYTES and (examples := cursor.read()):
                digests += b"".join(map(fingerprint, examples))
    except Exception:  # the read that is trained on reports it
        return None
    return digests


def _at_first_epoch(stream: Any) -> ExitStack:
    """Within the block, rewind the streams of mosaicml-streaming, whose copies share their `next_epoch`."""
    undo = ExitStack()
    for _, value, _ in reachable({"stream": stream}, ends=(type, ModuleType, torch.nn.Module)):
        is_stream = issubclass(type(value), IterableDataset)
        if is_stream and getattr(getattr(type(value), "next_epoch", None), "fset", None):
            undo.callback(setattr, value, "next_epoch", value.next_epoch)
            value.next_epoch = 0
    return undo


def hash_changing_seeds(stream: Any) -> bytes:
    """Hash the seeds that its copies share but the next process may not, as from the clock or entropy."""
    reseeded = set(map(id, KEPT_GENERATORS.reseeded()))
    seeds: list[Any] = []
    small_seeds: list[int] = []
    for _, value, _ in reachable({"stream": stream}):
        if not is_generator(value):
            named = (member for name, member in members_of(value) if "seed" in str(name).lower())
            found = [seed for seed in named if issubclass(type(seed), _SEED_TYPES)]
            seeds += (seed for seed in found if not _is_small(seed))
            small_seeds += filter(_is_small, found)
        elif id(value) in reseeded:
            continue
        elif _is_small(seed := seed_of(value)):
            small_seeds.append(seed)
        else:
            seeds.append(state_digest(value))
    if small_seeds and program_reduces_clock():
        seeds += small_seeds
    return fingerprint(seeds, whole=True) if seeds else b""


def _is_small(seed: Any) -> bool:
    return bool(isinstance(seed, int | np.integer) and 0 <= seed <= MAX_CHOSEN_SEED and seed != os.getpid())


def _holds_trained_model(stream: Any) -> bool:
    roots = {"stream": stream, "variables": variables_read_by(stream)}
    values = (part.value for part in reachable(roots, ends=(type, ModuleType, torch.nn.Module)))
    modules = (value for value in values if isinstance(value, torch.nn.Module))
    return any(parameter.requires_grad for module in modules for parameter in module.parameters())
