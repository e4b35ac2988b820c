"""Checks that a program's data behaves as a job assumes, such as being the same in every worker.

docs/advanced/data-problems.md#wrong-data explains the checks.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from backupsync import reasons
from backupsync.analysis.data_comparison import MIN_REPEATS, DataComparison
from backupsync.protocol.wire.messages import DataFingerprint, DataShard
from backupsync.reasons import Notice
from backupsync_worker.checks.dataset_checks import differs_in_loader, fingerprints_of_copy
from backupsync_worker.data.batches import DataSource
from backupsync_worker.data.collate import Collated
from backupsync_worker.data.fingerprints import fingerprint, has_different_examples
from backupsync_worker.data.loader_pool import LoaderPool
from backupsync_worker.data.pickling import pickle_digest
from backupsync_worker.data.readers import MapReader, ReadTwice
from backupsync_worker.data.streams.stream_sampler import TIME_PER_HASH, StreamSample
from backupsync_worker.tensors.seeding import fork_rng, seed_everything

FIRST_BATCHES: Final = MIN_REPEATS + 1
"""How many of its first batches a worker hashes: just enough to warn of a dataset that repeats one batch."""
LATER_BATCHES: Final = 2
BATCH_INTERVAL_SECONDS: Final = 10.0
"""The shortest time between two later checks, each of which hashes `LATER_BATCHES` consecutive batches."""
_STREAM_READS: Final = 100
"""After this many mini-batches or an epoch, a program that changes its stream has usually done so."""
_STREAM_CHANGED: Final = (
    reasons.DATA_SET_UNSEEN,
    "the program has changed its stream during training, but the loader process reads a copy from the start",
    "if the change matters, as for a replay buffer, set spec.training.loader.workers to 0",
)
_NUMBER_LIMIT: Final = 2**62
"""Larger numbers wrap around in a message. With `minBatchSize`, a ticket may be nearly this large."""


class DataChecks:
    """Checks a process's data for mistakes. `send` passes hashes to the aggregator, which compares them."""

    def __init__(
        self,
        send: Callable[[DataFingerprint], None] = lambda _: None,
        notice: Notice = lambda *_: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._send = send
        self._notice = notice
        self._clock = clock
        self._source: DataSource | None = None
        self._last_serial = 0
        self._own_reads = DataComparison()
        """Compares repeated reads of this worker's data shard, which no other worker reads."""
        self._batches_due = FIRST_BATCHES
        self._hashed_batches = 0
        self._next_batches_at = 0.0
        self._last_batch: bytes | None = None
        self._stream_digest: bytes | None = None
        """The hash of a stream when a loader process copied it, until it is checked for changes."""
        self._reads = 0
        self._first_epoch = 0
        self._warned: set[str] = set()

    def open(self, source: DataSource, *, has_loaders: bool) -> None:
        """Start checking a newly opened dataset or stream."""
        if self._source is not None and source.dataset is not self._source.dataset:
            self._send(DataFingerprint("other-dataset"))
        self._source = source
        self._last_serial = 0
        self._own_reads = DataComparison()
        self._stream_digest = None
        self._reads = 0
        if has_loaders and source.stream is not None:
            with suppress(Exception):
                self._stream_digest = _digest_of(source.stream)

    def after_read(self, number: int, epoch: int, part: Collated, data_shard: DataShard | None) -> None:
        """Run the due checks on the first micro-batch of mini-batch `number`, counted in any `data_shard`."""
        source = self._source
        assert source is not None
        index, data_shards = data_shard or (0, 1)
        number_in_job = (
            number * data_shards + index
        ) * source.local_rank.processes + source.local_rank.process
        if part.examples:  # otherwise it only pads the short mini-batch of several processes
            self.hash_batch(epoch, number_in_job % _NUMBER_LIMIT, part.data)
        if part.samples and data_shard == source.data_shard:  # a number does not say of which data shard
            self._report_samples(source, part.samples)
        self._check_stream_unchanged(source.stream, epoch)

    def _check_stream_unchanged(self, stream: Any, epoch: int) -> None:
        if not self._reads:
            self._first_epoch = epoch
        self._reads += 1
        digest = self._stream_digest
        if digest is not None and (epoch > self._first_epoch or self._reads >= _STREAM_READS):
            self._stream_digest = None
            with suppress(Exception):
                if _digest_of(stream) != digest:
                    self._warn_once(*_STREAM_CHANGED)

    def hash_batch(self, epoch: int, number: int, batch: Any) -> None:
        """Hash the first few batches and then a few at intervals. `number` must be unique in the job."""
        began = self._clock()
        if not self._batches_due and began < self._next_batches_at:
            return
        self._batches_due = (self._batches_due or LATER_BATCHES) - 1
        self._hashed_batches += 1
        digest = fingerprint(batch, whole=True)
        is_first = self._hashed_batches <= FIRST_BATCHES
        # Data that has only one example, as for a benchmark, repeats on purpose. So does a stream that starts
        # over by itself, which is why a later batch counts only if it equals the one before.
        with suppress(Exception):
            is_new = self._last_batch not in (None, digest)
            if (is_first and is_new) or ((is_first or not is_new) and has_different_examples(batch)):
                self._send(DataFingerprint("batch", digest, number, epoch))
        self._last_batch = digest
        now = self._clock()
        self._next_batches_at = now + max(BATCH_INTERVAL_SECONDS, TIME_PER_HASH * (now - began))

    def _report_samples(self, source: DataSource, samples: tuple[StreamSample, ...]) -> None:
        for serial, number, digest in samples:
            if serial <= self._last_serial:
                continue
            self._last_serial = serial
            message = DataFingerprint("stream" if source.data_shard is None else "shard", digest, number)
            self._send(message)
            # A shard with a state need not be restored exactly, so it may differ when it is read again.
            must_repeat = source.data_shard is not None and not source.uses_state
            if must_repeat and (remark := self._own_reads.add("a worker", message)):
                self._warn_once(remark.reason, remark.fact, remark.remedy)

    def check_examples(
        self, reader: MapReader, task: ReadTwice, pool: LoaderPool | None, *, compares_workers: bool
    ) -> bool:
        """Read a few examples twice, and return whether a loader process gets other values."""
        if pool is not None:
            send = self._send if compares_workers else None
            return differs_in_loader(pool, reader, task, send, self._warn_once)
        if compares_workers:
            with suppress(Exception):  # the mini-batch that has an unreadable example reports it
                for message in fingerprints_of_copy(reader, task.indices):
                    self._send(message)
        return False

    def _warn_once(self, reason: reasons.Reason, fact: str, remedy: str) -> None:
        if reason not in self._warned:
            self._warned.add(reason)
            self._notice(reason, fact, remedy)


def _digest_of(stream: Any) -> bytes:
    with fork_rng():
        seed_everything(0, "digest")  # the generators that the job seeds change in every step
        return pickle_digest(stream)
