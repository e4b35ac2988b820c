"""Reads a stream by mini-batch number.

Every worker reads the entire stream in the same order and uses only its assigned mini-batches, so none is
repeated or skipped when workers are late, lost or new. A slow stream should define `shard(rank, total)`.
A stream with `state_dict` continues from a snapshot, and any other is read again from its start.
"""

import copy
import sys
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from backupsync.protocol.wire.messages import StartExtent
from backupsync.protocol.wire.stream_start import DIGEST_BYTES, is_other_start
from backupsync.spec.training import PREFETCH_FACTOR
from backupsync_worker.data.streams import stream_restore
from backupsync_worker.data.streams.hugging_face import epoch_changes_examples
from backupsync_worker.data.streams.stream_cache import BatchCache, StreamExamples
from backupsync_worker.data.streams.stream_cursor import Cursor, StreamBatching
from backupsync_worker.data.streams.stream_sampler import StreamSampler
from backupsync_worker.data.streams.stream_snapshots import (
    Snapshot,
    SnapshotTaker,
    UnusableStateError,
    has_state,
)
from backupsync_worker.data.streams.stream_start import StartRecorder, start_of_copy

ENDLESS: Final = sys.maxsize  # the passes of a job that does not count epochs
PROGRESS_SECONDS: Final = 1.0
"""How long a reader reads towards a mini-batch before it returns, so that the worker can report progress."""
_KEPT_SNAPSHOTS: Final = 8
"""With these, a reader can go back to a mini-batch that the cache has evicted."""
_AWAITED_BATCHES: Final = 1 + PREFETCH_FACTOR
"""The mini-batch that the worker waits for, and those that it prefetches."""


Request = Callable[["StreamReader"], Any]
"""A call of one of a reader's methods, which can be pickled for a loader process."""
StartComparison = Literal["same", "unsure", "other"]
"""It is "unsure" if the examples differ, but a second read does not repeat them."""


class Report(NamedTuple):
    """A stream reader's position (its next mini-batch), and what has happened since its last report."""

    position: int
    snapshot: Snapshot | None  # the newest
    problem: UnusableStateError | None  # why snapshots are no longer used
    was_exact: bool | None
    """Whether the stream continued with its original examples after a restore; None without one."""
    cannot_restart: bool = False
    """Whether the stream had no examples in a pass although an earlier one had, which has ended the data."""
    start: bytes | None = None
    """The hashes of the stream's first examples, as in the message `StreamStart`, if there are news."""
    start_extent: StartExtent = "growing"
    is_recording: bool = False  # a later report may have more of them


class StreamReader:
    """Reads a streamed (iterable) dataset for `passes` epochs, and returns any mini-batch by its number.

    It lives in the worker or in a data loader process, and only one thread calls it. A mini-batch's number
    must give the same examples in every process, whether the reader got there by reading on or from a saved
    state.
    """

    def __init__(
        self,
        dataset: Any,
        seed: int,
        batch_size: int,
        *,
        passes: int = 1,
        drop_last: bool = False,
        rank: int | None = None,
        steps: int = 1,
        data_shards: int = 1,
        saves_state: bool = False,
        micro_batch_size: int | None = None,
        has_own_collate: bool = False,
        cache: BatchCache | None = None,
        shares_order: bool = False,
    ) -> None:
        """Read `dataset` in batches of `batch_size`, which covers all `steps` local optimizer steps.

        If `dataset` is one of `data_shards` parts, `rank` is its index. Their readers may share a `cache`.
        With `saves_state`, the dataset's `state_dict` is saved and restored. With `has_own_collate`, the
        examples are copied, as the user's `collate` may modify them. `shares_order` means that the data
        shards pick their examples from one order, which none may leave.
        """
        self.must_restore_exactly = rank is None or shares_order
        self.micro_batch_size = micro_batch_size or batch_size
        self._has_own_collate = has_own_collate
        unit = batch_size // steps if drop_last else 1
        self.batching = StreamBatching(
            seed, batch_size, unit, rank, data_shards, epoch_changes_examples(dataset)
        )
        self.uses_state = saves_state and has_state(dataset)
        self._dataset = dataset
        self._has_one_position = stream_restore.starts_where_it_stopped(dataset)
        self._is_unread = True
        self._first_state: Any = None
        """The `state_dict` that rewinds a stream whose new iterators continue where the last one stopped."""
        self._passes = passes
        self._epoch_starts = [0]
        """The first mini-batch of each epoch so far. It does not grow while a restored copy is read."""
        self._end: int | None = None
        self._cannot_restart = False
        self._cursor: Cursor | None = None
        """None until the stream is opened or restored. There is one, as iterators may share a position."""
        self._position = 0
        self._cache = cache or BatchCache()
        self._sampler = StreamSampler()
        self._start = StartRecorder(dataset, is_compared=passes < ENDLESS)
        self._awaited: dict[int, StreamExamples | None] = {}
        """The requested mini-batches that the reader did not reach in time, by number, with their examples
        once they are read. A prefetch may read past them, and they may be too large for the cache."""
        self._taker: SnapshotTaker | None = None
        self._snapshots: deque[Snapshot] = deque(maxlen=_KEPT_SNAPSHOTS)
        self._given: Snapshot | None = None
        self._unreported: Snapshot | None = None
        self._problem: UnusableStateError | None = None
        self._was_exact: bool | None = None
        self._no_snapshot_before = 0
        """After a restore has lost a shuffle buffer, the requested mini-batch. A second restore before it
        would lose another buffer."""

    def __call__(self, task: int | Request) -> Any:
        """Answer a task. A mini-batch is [] past the stream's end, and None if it was not reached in time."""
        if callable(task):
            return task(self)
        self._start.before_reading()
        examples = self._find(task)
        self._start.after_reading()
        if examples is None:
            self._awaited = dict([*self._awaited.items(), (task, None)][-_AWAITED_BATCHES:])
        if not examples:
            return examples
        result = examples.copied() if self._has_own_collate else copy.copy(examples)
        result.samples = tuple(self._sampler.samples)
        return result

    def compare_start(self, saved: bytes, *, has_state: bool) -> StartComparison:
        """Compare the first examples with `saved` hashes. `has_state` says that a restore will follow."""
        count = len(saved) // DIGEST_BYTES
        unread = None
        with suppress(Exception):  # copying can raise anything
            unread = stream_restore.copy_of_stream(
                self._dataset
            )  # first, as a read may advance its generator or its epoch
        read_copy = partial(start_of_copy, unread, self.batching, self.micro_batch_size, count)
        start = self._start
        # A restore needs the stream unread. Otherwise a copy is not read, as it may share its epoch.
        if has_state and self.uses_state and unread is not None and not start.digests:
            own = read_copy()
        else:
            self._record_start(count)
            own = start.digests
            saved = saved if start.is_complete else saved[: len(own)]
        if own is None or start.is_fed or not is_other_start(saved, own):
            return "same"
        if unread is None:  # without a second read, a change cannot be told from random examples
            return "unsure"
        time.sleep(1 - time.time() % 1)  # so that `int(time.time())` gives another seed
        # A stream that draws from the clock or the system's entropy differs every time, and a checkpoint may
        # have been written with such an order.
        again = read_copy(keeps_entropy=True)
        return "unsure" if again is None or is_other_start(own[: len(saved)], again) else "other"

    def _record_start(self, count: int) -> None:
        for number in range(self._start.next_number, count):
            if self._start.is_complete or self._start.count >= count or self._position > number:
                return
            while self._find(number) is None:
                pass

    def report(self, snapshot: Snapshot | None = None) -> Report:
        """Return what has happened since the last report, and take any `snapshot` to continue from."""
        if snapshot is not None and snapshot.epoch < self._passes:
            self._given = snapshot
            if self._has_missed(snapshot):
                self._cursor = None
        report = Report(
            self._position,
            self._unreported,
            self._problem,
            self._was_exact,
            self._cannot_restart,
            self._start.take_news(),
            self._start.extent,
            is_recording=not self._start.is_complete and self._position <= self._start.next_number,
        )
        self._unreported = None
        self._problem = None
        self._was_exact = None
        return report

    def _has_missed(self, snapshot: Snapshot) -> bool:
        """Whether `snapshot` is ahead of this reader, as another worker has read its data shard further."""
        is_data_shard = self.batching.rank is not None
        is_behind = self._cursor is not None and self._cursor.number < snapshot.number
        return is_data_shard and self.uses_state and is_behind

    def _find(self, number: int) -> StreamExamples | None:
        if (known := self._awaited.pop(number, None) or self._cache.get((self.batching, number))) is not None:
            return known
        deadline = time.monotonic() + PROGRESS_SECONDS
        while self._end is None or number < self._end:
            cursor = self._cursor_before(number)
            examples = self._next(cursor)
            self._position = cursor.number
            read_number = cursor.number - 1
            if examples:
                self._sampler.add(read_number, examples, begins_epoch=read_number == cursor.epoch_start)
                self._cache.add((self.batching, read_number), examples)
                if read_number == number:
                    return examples
                if read_number in self._awaited:
                    self._awaited[read_number] = examples
            if time.monotonic() > deadline:
                return None
        return StreamExamples()

    def _cursor_before(self, number: int) -> Cursor:
        """Keep the cursor unless it is past `number`. A new one starts at a snapshot or an epoch."""
        if self._cursor is not None and self._cursor.number <= number:
            return self._cursor
        epoch = bisect_right(self._epoch_starts, number) - 1
        start = self._epoch_starts[epoch]
        self._no_snapshot_before = 0
        restored = self._restore_from_snapshot(start, number)
        self._taker = SnapshotTaker() if self.uses_state else None
        if restored is None and self._has_one_position:
            self._rewind()
        self._cursor = restored or Cursor(self._dataset, self.batching, epoch, start, self.micro_batch_size)
        return self._cursor

    def _rewind(self) -> None:
        """Save the first `state_dict`, or load it again, so that a pass does not continue the last."""
        with suppress(Exception):  # a stream without working methods is left to its own `__iter__`
            if self._is_unread:
                self._is_unread = False
                self._first_state = copy.deepcopy(self._dataset.state_dict())
            elif self._first_state is not None:
                self._dataset.load_state_dict(copy.deepcopy(self._first_state))

    def _restore_from_snapshot(self, start: int, number: int) -> Cursor | None:
        snapshots = [snapshot for snapshot in (self._given, *self._snapshots) if snapshot is not None]
        usable = [snapshot for snapshot in snapshots if start < snapshot.number and snapshot.end <= number]
        if not self.uses_state or not usable:
            return None
        latest = max(usable, key=lambda snapshot: snapshot.number)
        try:
            cursor, is_exact = stream_restore.restore(
                self._dataset, latest, self.micro_batch_size, must_be_exact=self.must_restore_exactly
            )
        except UnusableStateError as error:
            self._stop_using_state(error)
            return None
        self._was_exact = is_exact and self._was_exact is not False
        self._no_snapshot_before = 0 if is_exact else number
        if cursor.epoch >= self._passes:  # a shard has lost the last of its examples
            self._end = cursor.number
        return cursor

    def _next(self, cursor: Cursor) -> StreamExamples:
        """Read a mini-batch. It is empty at an epoch's end, or if a restored stream proves unusable."""
        if self._end is not None and cursor.number >= self._end:
            return StreamExamples()
        if cursor.error is not None:  # the worker may have dropped the prefetch that got it
            raise cursor.error
        epoch = cursor.epoch
        is_pass_empty = cursor.number == cursor.epoch_start
        try:
            if cursor.restored_state is not None and not cursor.is_in_pass:
                examples = stream_restore.begin_next_pass(self._dataset, cursor)
            else:
                examples = self._read_with_snapshots(cursor)
        except UnusableStateError as error:
            self._stop_using_state(error)
            self._cursor = None
            return StreamExamples()
        except Exception as error:
            cursor.error = error
            raise
        if epoch == 0 and cursor.dataset is self._dataset:
            self._start.add(cursor.number - bool(examples), examples)
        if examples:
            return examples
        if is_pass_empty and epoch > 0:
            self._cannot_restart = True
        if cursor.epoch >= self._passes or is_pass_empty:
            self._end = cursor.number
        elif cursor.epoch == len(self._epoch_starts) and cursor.dataset is self._dataset:
            self._epoch_starts.append(cursor.number)
        return examples

    def _read_with_snapshots(self, cursor: Cursor) -> StreamExamples:
        try:
            if self._taker is not None and cursor.number >= self._no_snapshot_before:
                self._taker.before(cursor)
        except UnusableStateError as error:
            self._stop_using_state(error)
        examples = cursor.read()
        try:
            if self._taker is not None and (snapshot := self._taker.after(cursor, examples)):
                self._snapshots.append(snapshot)
                self._unreported = snapshot
        except UnusableStateError as error:
            self._stop_using_state(error)
        return examples

    def _stop_using_state(self, problem: UnusableStateError) -> None:
        self.uses_state = False
        self._taker = None
        self._problem = type(problem)(str(problem))  # without the traceback, which holds a copy of the stream
