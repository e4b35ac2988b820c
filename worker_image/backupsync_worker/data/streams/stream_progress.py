"""Connects a stream's reader to the job: its snapshots, its warnings, and how far it has caught up."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import UNSET, DecodeError, UnsetType, msgpack

from backupsync import reasons
from backupsync.protocol.wire import messages
from backupsync_worker.data.streams import stream_reader
from backupsync_worker.data.streams.stream_cursor import StreamBatching
from backupsync_worker.data.streams.stream_reader import Report, Request, StartComparison, StreamReader
from backupsync_worker.data.streams.stream_restore import InexactRestoreError
from backupsync_worker.data.streams.stream_snapshots import Snapshot, UnusableStateError

StreamMessage = (
    messages.CatchingUp
    | messages.DataShardBatchRead
    | messages.DataShardRestored
    | messages.StreamStart
    | messages.StreamState
)

_INEXACT_DATA_SHARD: Final = (
    reasons.SHARE_TAKEN_OVER,
    "a worker has restored a data shard of the stream from a state that leaves something out, such as a "
    "shuffle buffer, so some examples are repeated or skipped",
    "no action is needed unless every example matters; plain PyTorch loses such a buffer too",
)
BEHIND_BATCHES_PER_WORKER: Final = 4
"""A reader this far behind counts as catching up. A stream that is merely slow is one or two behind."""
_SEEK_FACTOR: Final = 2.0
"""For how long a restore counts as progress, as a multiple of the time that reading the epoch up to that
state took. A restore may read all of that again in one call."""


class JobLink(NamedTuple):
    """The callbacks through which reading a stream sends messages, warnings and progress to the job."""

    send: Callable[[StreamMessage], None]
    notice: reasons.Notice
    progress: Callable[[], None]  # shows during a long read that the worker does not hang
    workers: int


class StreamProgress:
    """Passes snapshots, progress and warnings between the aggregator and a stream's reader, in the worker."""

    def __init__(
        self,
        batching: StreamBatching,
        submit: Callable[[Request], "Future[Any]"],
        link: JobLink,
        *,
        uses_state: bool,
    ) -> None:
        self._batching = batching
        self._uses_state = uses_state
        self._submit = submit
        self._link = link
        self._given: Snapshot | None = None  # to be restored at the next read
        self._report: Future[Report] | None = None
        self._is_catching_up = False
        self._awaits_start = True
        self.has_unusable_state = False

    def compare_start(self, saved: messages.StreamStart) -> StartComparison | None:
        """Compare the stream's first examples with those before; None if that was a data shard."""
        if (saved.shard is None) != (self._batching.rank is None):
            return None
        compare = partial(StreamReader.compare_start, saved=saved.digests, has_state=saved.has_state)
        result: StartComparison = self._submit(compare).result()
        return result

    def continue_from(self, assign: messages.Assign) -> None:
        """Give the stream's reader the saved state that came with the aggregator's assignment, if any."""
        self.give(assign.stream_state)

    def give(self, state: bytes | UnsetType) -> None:
        """Give the reader a saved state to continue from, unless it is unset or unusable."""
        snapshot = self.decode(state)
        if snapshot is not None:
            self._given = snapshot
            self._take(self._submit(partial(StreamReader.report, snapshot=snapshot)).result())

    def decode(self, state: bytes | UnsetType) -> Snapshot | None:
        """Return None if the state is unset, invalid, unused, or of another seed, batch size or shard."""
        if state is UNSET or not self._uses_state:
            return None
        try:
            snapshot = msgpack.decode(state, type=Snapshot)
        except DecodeError:
            return None
        return snapshot if snapshot.batching == self._batching else None

    def reading(self, number: int) -> AbstractContextManager[None]:
        """The context of one attempt to read, which reports progress if it begins with a restore."""
        snapshot = self._given
        self._given = None
        return nullcontext() if snapshot is None else self.restoring(snapshot, number)

    @contextmanager
    def restoring(self, snapshot: Snapshot, number: int) -> Iterator[None]:
        """Report progress from a thread during a restore, so that the worker does not seem to hang."""
        has_returned = threading.Event()
        thread = threading.Thread(
            target=self._report_restore, args=(snapshot, number, has_returned), name="backupsync-restore"
        )
        thread.start()
        try:
            yield
        finally:
            has_returned.set()
            thread.join()

    def _report_restore(self, snapshot: Snapshot, number: int, has_returned: threading.Event) -> None:
        deadline = time.monotonic() + _SEEK_FACTOR * snapshot.read_seconds
        while not has_returned.wait(stream_reader.PROGRESS_SECONDS) and time.monotonic() < deadline:
            self._link.progress()
            self._link.send(messages.CatchingUp(min(snapshot.number, number), number))

    def not_reached(self, number: int) -> None:
        """Report the position, from when the stream is far behind `number` until it has caught up."""
        report = self._submit(StreamReader.report).result()
        self._take(report)
        if self._is_catching_up or number - report.position > BEHIND_BATCHES_PER_WORKER * self._link.workers:
            self._is_catching_up = True
            self._link.send(messages.CatchingUp(min(report.position, number), number))

    def reached(self, ticket: int) -> None:  # noqa: ARG002 -- a sharded stream needs it
        """Send the aggregator any new snapshot or hashes of the stream. It never blocks."""
        self._is_catching_up = False
        if not self._uses_state and not self._awaits_start:
            return
        if self._report is None:
            self._report = self._submit(StreamReader.report)
        if self._report.done():
            self._take(self._report.result())
            self._report = None

    def ended(self) -> messages.Ending:
        """Return why the stream has no further mini-batch, and pass on what its reader has yet to report."""
        report = self._submit(StreamReader.report).result()
        self._take(report)
        return "no-restart" if report.cannot_restart else "data"

    def _take(self, report: Report) -> None:
        index = self._batching.rank
        data_shard = None if index is None else messages.DataShard(index, self._batching.shards)
        self._awaits_start = report.is_recording
        if report.start is not None:
            self._link.send(messages.StreamStart(report.start, data_shard, report.start_extent))
        if report.snapshot is not None:
            self._link.send(
                messages.StreamState(report.snapshot.end, msgpack.encode(report.snapshot), index is not None)
            )
        if report.was_exact is not None and data_shard is not None:
            self._link.send(messages.DataShardRestored(data_shard, report.was_exact))
        if report.was_exact is False:
            self._link.notice(*_INEXACT_DATA_SHARD)
        if report.problem is not None:
            self.has_unusable_state = True
            self._warn(report.problem)

    def _warn(self, problem: UnusableStateError) -> None:
        remedy = "let state_dict() return only the position, as plain values, tensors or arrays"
        if isinstance(problem, InexactRestoreError):
            remedy = (
                "correct state_dict() and load_state_dict(), or give each data shard its own files, as "
                'split_dataset_by_node does with strategy="shards"'
            )
        if isinstance(problem, InexactRestoreError) and self._batching.rank is None:
            remedy = (
                "shard the stream with a method shard(rank, total), because a data shard need not be "
                "restored exactly"
            )
        remedy += "; if the stream is a library's class, wrap it, as docs/advanced/streams.md#libraries shows"
        fact = (
            f"the stream's state cannot be used, because {str(problem)[:500]}; after a stop or a lost "
            "worker, the stream is read again from its start"
        )
        if self._batching.rank is not None:
            fact += ", which repeats or skips examples of a data shard whose order differs each time"
        self._link.notice(reasons.STREAM_READ_AGAIN, fact, remedy)
