"""Connects a stream's reader to the job: its snapshots, its warnings, and how far it has caught up."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Final

from msgspec import UNSET, DecodeError, UnsetType, msgpack

from backupsync import reasons
from backupsync.wire.messages import Assign, CatchingUp, ShardRead, StreamState
from backupsync_worker.data import stream_reader
from backupsync_worker.data.readers import ShardPosition
from backupsync_worker.data.stream_reader import Exchange, Report, StreamReader
from backupsync_worker.data.stream_restore import InexactRestoreError
from backupsync_worker.data.stream_snapshots import Snapshot, UnusableStateError

StreamMessage = CatchingUp | ShardRead | StreamState

_SHARD_STATE_REMEDY: Final = (
    "if every example matters, give the shard state_dict() and load_state_dict(), or remove the dataset's "
    "shard() method"
)
APPROXIMATE_RESUME: Final = (
    reasons.SHARE_TAKEN_OVER,
    "a worker that replaces another can only estimate how far that worker had read its part of the "
    "streaming dataset, so some examples are repeated or skipped",
    _SHARD_STATE_REMEDY,
)
_INEXACT_SHARD: Final = (
    reasons.SHARE_TAKEN_OVER,
    "a worker has restored its part of the streaming dataset from a state that leaves something out, such "
    "as a shuffle buffer, so some examples are repeated or skipped",
    "no action is needed unless every example matters; plain PyTorch loses such a buffer too",
)
_SHARD_NOT_REWOUND: Final = (
    reasons.SHARE_TAKEN_OVER,
    "the job has returned to a checkpoint that does not say how far each part of the streaming dataset was "
    "read, so the examples that were trained on since then are skipped",
    _SHARD_STATE_REMEDY,
)
BEHIND_ITERATIONS: Final = 4
"""A reader catches up if it is this many mini-batches per worker behind. A slow stream is one or two."""
_SEEK_FACTOR: Final = 2.0
"""A restore may read the epoch again without returning. It hangs if it takes this many times as long."""


class StreamProgress:
    """The worker's side of a `StreamReader`, which may run in a loader process."""

    def __init__(
        self,
        reader: StreamReader,
        submit: Callable[[Exchange], "Future[Report]"],
        shard: ShardPosition | None,
        workers: int,
        send: Callable[[StreamMessage], None],
        notice: Callable[[reasons.Reason, str, str], None],
        progress: Callable[[], None],
    ) -> None:
        self._batching = reader.batching
        self._uses_state = reader.uses_state
        self._submit = submit
        self._shard = shard
        self._workers = workers
        self._send = send
        self._notice = notice
        self._progress = progress
        self._given: Snapshot | None = None
        """The snapshot that the reader has been given for its next read."""
        self._report: Future[Report] | None = None
        self._is_catching_up = False
        self._latest_assign: Assign | None = None

    def continue_from(self, assign: Assign) -> None:
        """Give the reader the state that came with a ticket, unless it is of other mini-batches or shards.

        A shard also goes back to where a new aggregator continues, which may be an earlier checkpoint.
        """
        previous = self._latest_assign
        self._latest_assign = assign
        snapshot = self._decode(assign.stream_state) if self._uses_state else None
        if snapshot is not None:
            self._given = snapshot
            self._take(self._submit(Exchange(snapshot)).result())
        shard = self._shard
        has_new_aggregator = previous is not None and previous.epoch != assign.epoch
        if shard is None or (shard.has_begun and not has_new_aggregator):
            return
        if snapshot is not None and assign.shard_position is not UNSET:
            shard.continue_at(assign.shard_position)
        elif has_new_aggregator and assign.iteration == 0:
            shard.continue_at(0)
        elif previous is not None and assign.iteration < previous.iteration:
            self._notice(*_SHARD_NOT_REWOUND)
        elif self._uses_state and shard.is_estimated:
            self._notice(*APPROXIMATE_RESUME)

    def _decode(self, data: bytes | UnsetType) -> Snapshot | None:
        try:
            snapshot = None if data is UNSET else msgpack.decode(data, type=Snapshot)
        except DecodeError:
            return None
        return snapshot if snapshot is not None and snapshot.batching == self._batching else None

    @contextmanager
    def reading(self, number: int) -> Iterator[None]:
        """Surround one try to read a mini-batch. A restore cannot report its progress, so a thread does."""
        snapshot = self._given
        self._given = None
        if snapshot is None:
            yield
            return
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
            self._progress()
            self._send(CatchingUp(min(snapshot.number, number), number))

    def not_reached(self, number: int) -> None:
        """Tell the job how far the reader is, if it is far behind mini-batch `number`."""
        report = self._submit(Exchange()).result()
        self._take(report)
        if self._is_catching_up or number - report.position > BEHIND_ITERATIONS * self._workers:
            self._is_catching_up = True
            self._send(CatchingUp(min(report.position, number), number))

    def reached(self, ticket: int) -> None:
        """Send the job what it needs to continue after the gradient of `ticket`. It never waits."""
        self._is_catching_up = False
        if not self._uses_state:
            return
        if self._shard is not None:
            self._send(ShardRead(ticket, self._shard.next_number))
        if self._report is None:
            self._report = self._submit(Exchange())
        if self._report.done():
            self._take(self._report.result())
            self._report = None

    def _take(self, report: Report) -> None:
        if report.snapshot is not None:
            self._send(StreamState(report.snapshot.end, report.snapshot.encode(), self._shard is not None))
        if report.was_inexact:
            self._notice(*_INEXACT_SHARD)
        if report.problem is not None:
            self._warn(report.problem)

    def _warn(self, problem: UnusableStateError) -> None:
        remedy = "let state_dict() return only the position, as plain values, tensors or arrays"
        if isinstance(problem, InexactRestoreError):
            remedy = "correct state_dict() and load_state_dict()"
        if isinstance(problem, InexactRestoreError) and self._shard is None:
            remedy = (
                "shard the stream with a method shard(rank, total), because a shard need not be restored "
                "exactly"
            )
        fact = (
            f"the stream's state cannot be used, because {str(problem)[:500]}; after a stop or a lost "
            "worker, the stream is read again from its start"
        )
        self._notice(reasons.STREAM_READ_AGAIN, fact, remedy)
