"""Checks what a job still has to assume about a program's data. docs/advanced/data-checks.md explains it."""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from backupsync import reasons
from backupsync.reasons import Notice
from backupsync.wire.data_comparison import MIN_REPEATS, SAME_BATCHES_REMEDY, DataComparison
from backupsync.wire.messages import DataFingerprint
from backupsync_worker.data.example_copies import copy_example
from backupsync_worker.data.fingerprints import fingerprint, has_different_examples
from backupsync_worker.data.seeded_generators import GeneratorWatch
from backupsync_worker.data.stream_sampler import TIME_PER_HASH, StreamSample
from backupsync_worker.data.trial_reads import left_unchanged
from backupsync_worker.tensors.generator_search import find_generators
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import fork_rng

FIRST_BATCHES: Final = MIN_REPEATS + 1
"""The batches that a worker hashes at its start, which is enough for a warning."""
LATER_BATCHES: Final = 2
BATCH_INTERVAL_SECONDS: Final = 10.0
"""Later it hashes this many in a row this often, which shows a dataset that has got stuck."""
_AUGMENTATION_NAMES: Final = ("transform", "augment")
"""A shard's other generators may shuffle, for which the same seed in every worker is right."""


class DataChecks:
    """The checks of one worker process. `send` passes a fingerprint on to be compared with others."""

    def __init__(
        self,
        send: Callable[[DataFingerprint], None] = lambda _: None,
        notice: Notice = lambda *_: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._send = send
        self._notice = notice
        self._clock = clock
        self._dataset: Any = None
        self._last_serial = 0
        self._own_reads = DataComparison()
        """For a shard, which nobody else reads."""
        self._batches_due = FIRST_BATCHES
        self._next_batches_at = 0.0
        self._last_batch: bytes | None = None
        self._watch: GeneratorWatch | None = None
        self._watched_number: int | None = None
        self._warned: set[str] = set()

    def open(self, dataset: Any) -> None:
        """Note that a new reader begins on this dataset."""
        if self._dataset is not None and dataset is not self._dataset:
            self._send(DataFingerprint("other-dataset"))
        self._dataset = dataset
        self._last_serial = 0
        self._own_reads = DataComparison()

    def before_batch(self, number: int, stream: Any, *, is_shard: bool) -> None:
        """Look at the seeded generators between the first steps. `stream` is None for a map-style dataset."""
        if self._watch is None:
            self._watch = GeneratorWatch(_generators_to_watch(stream, is_shard=is_shard))
        elif number != self._watched_number:
            self._send_all(self._watch.look())
        self._watched_number = number

    def after_batch(self, epoch: int, number: int, batch: Any) -> None:
        """Hash a collated batch if that is due. `number` tells it from all others of the job."""
        began = self._clock()
        if not self._batches_due and began < self._next_batches_at:
            return
        self._batches_due = (self._batches_due or LATER_BATCHES) - 1
        digest = fingerprint(batch, whole=True)
        # Data that has only one example, as for a benchmark, repeats on purpose.
        with suppress(Exception):
            if self._last_batch not in (None, digest) or has_different_examples(batch):
                self._send(DataFingerprint("batch", digest, number, epoch))
        self._last_batch = digest
        now = self._clock()
        self._next_batches_at = now + max(BATCH_INTERVAL_SECONDS, TIME_PER_HASH * (now - began))

    def after_stream_read(self, samples: Sequence[StreamSample], *, is_shard: bool, is_exact: bool) -> None:
        """Pass on a reader's new samples. Unless a shard `is_exact`, it may differ when it is read again."""
        for serial, number, digest in samples:
            if serial <= self._last_serial:
                continue
            self._last_serial = serial
            message = DataFingerprint("shard" if is_shard else "stream", digest, number)
            self._send(message)
            if is_shard and is_exact and (remark := self._own_reads.add("a worker", message)):
                self._warn_once(remark.reason, remark.fact, remark.remedy)

    def compare_with_loader(
        self, read: Callable[[], Any], collate: Callable[[Any], Any], of_loader: Any, *objects: Any
    ) -> None:
        """Read some examples in this process, and compare them with those of a loader process.

        `objects` are the dataset and the collate function, which stay as they are.
        """
        with suppress(Exception):  # the examples may be readable only in a loader process
            with fork_rng(), left_unchanged(*objects):
                watch = GeneratorWatch(KEPT_GENERATORS.seeded)
                first, _ = _read_and_look(read, collate, watch)
                second, generators = _read_and_look(read, collate, watch)
            self._send_all(generators)
            if first == second != fingerprint(of_loader, whole=True):
                self._warn_once(*_LOADER_DIFFERS)
            elif first != second and not generators:
                with fork_rng(), left_unchanged(*objects):
                    if fingerprint(read(), whole=True) == first:
                        self._warn_once(*_DEPENDS_ON_EARLIER_READS)

    def warn_of_legacy(self, fault: str) -> None:
        """Warn that a job of an earlier version keeps a fault, so that its tickets keep their examples."""
        fact = f"an earlier version of BackupSync began this job, so it still {fault}"
        self._warn_once(
            reasons.DATA_DIFFERS, fact, "start a new job, which reads the stream as a DataLoader does"
        )

    def _send_all(self, messages: list[DataFingerprint]) -> None:
        for message in messages:
            self._send(message)

    def _warn_once(self, reason: reasons.Reason, fact: str, remedy: str) -> None:
        if reason not in self._warned:
            self._warned.add(reason)
            self._notice(reason, fact, remedy)


_LOADER_DIFFERS: Final = (
    reasons.DATA_SET_UNSEEN,
    "a loader process has read other values than the worker for the same examples, so it lacks a setting of "
    "the program, and the job trains on its values",
    "keep such settings in the dataset's attributes, or make them when its module is imported; or set "
    "spec.training.loader.workers to 0",
)
_DEPENDS_ON_EARLIER_READS: Final = (
    reasons.SAME_MINI_BATCHES,
    "dataset[i] depends on the reads before it, and every loader process starts at the same place, so they "
    "repeat each other's examples",
    SAME_BATCHES_REMEDY,
)


def _read_and_look(
    read: Callable[[], Any], collate: Callable[[Any], Any], watch: GeneratorWatch
) -> tuple[bytes, list[DataFingerprint]]:
    examples = read()
    digest = fingerprint(examples, whole=True)
    with suppress(Exception):  # it may need a full batch
        collate(copy_example(examples))
    return digest, watch.look()


def _generators_to_watch(stream: Any, *, is_shard: bool) -> dict[str, Any]:
    """Leave out those of a stream. If all workers read all of it, each draw is used for only one example."""
    seeded = KEPT_GENERATORS.seeded
    if stream is None or not seeded:
        return seeded
    of_stream = {id(found.generator) for found in find_generators({"": stream})}
    return {
        name: generator
        for name, generator in seeded.items()
        if id(generator) not in of_stream
        or (is_shard and any(word in name.lower() for word in _AUGMENTATION_NAMES))
    }
