"""Checks that a dataset is the same in every worker and in its loader processes."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from types import ModuleType
from typing import Any, Final

from msgspec import structs

from backupsync import reasons
from backupsync.reasons import Notice
from backupsync.wire.data_comparison import MIN_DIFFERENT_EXAMPLES
from backupsync.wire.messages import DataFingerprint
from backupsync_worker.data.example_copies import copy_example
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.loader_pool import LoaderPool
from backupsync_worker.data.pickling import pickle_digest
from backupsync_worker.data.readers import MapReader, ReadTwice, TwoReads
from backupsync_worker.data.seeded_generators import LOOKS, GeneratorWatch
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.references import is_library, reachable
from backupsync_worker.tensors.seeding import fork_rng, seed_everything

COMPARED_EXAMPLES: Final = 8
"""The examples that all workers read twice. Augmentation from entropy rarely leaves so many alike."""
_LOADER_EXAMPLES: Final = 4
"""Those of them that a loader process reads too. The first step waits for the worker's reads."""
_COMMON_TICKET: Final = -1
"""It seeds the reads that workers compare."""
_STREAM_READS: Final = 100
"""A stream that training changes has usually changed after this many steps, if no epoch ends before."""
_LOADER_DIFFERS: Final = (
    reasons.DATA_SET_UNSEEN,
    "a loader process has read other values than the worker for the same examples, so it lacks a setting of "
    "the program, and the job trains on its values",
    "keep such settings in the dataset's attributes, or make them when its module is imported; or set "
    "spec.training.loader.workers to 0",
)
_STREAM_CHANGED: Final = (
    reasons.DATA_SET_UNSEEN,
    "the program has changed its stream during training, but the loader process reads a copy from the start",
    "if the change matters, as for a replay buffer, set spec.training.loader.workers to 0",
)


def fingerprints_of_examples(reader: MapReader, indices: tuple[int, ...]) -> list[DataFingerprint]:
    """Return what workers compare. Call it after a first read, in which a dataset may set itself up."""
    first, second = reader(ReadTwice(_COMMON_TICKET, indices))
    if first == second:
        return [DataFingerprint("example", digest, number) for number, digest in enumerate(first)]
    if all(before != after for before, after in zip(first, second, strict=True)):
        return [DataFingerprint("changing", fingerprint([first, second], whole=True))]
    return []


class LoaderCheck:
    """Checks that a worker's loader processes see the same data as the worker's own copy of the dataset."""

    def __init__(self, send: Callable[[DataFingerprint], None], notice: Notice) -> None:
        self._send = send
        self._notice = notice
        self._reads: tuple[TwoReads, Future[TwoReads]] | None = None
        """The hashes of a few examples as the worker has read them, and a future with those from a loader
        process. None if no comparison is pending."""
        self._stream: tuple[Any, bytes] | None = None
        """The worker's own copy of a stream that a loader process reads, and the hash of its pickle at the
        start. None if no check for changes to it is pending."""
        self._count = 0
        self._first_epoch: int | None = None

    def begin_dataset(
        self, pool: LoaderPool, reader: MapReader, task: ReadTwice, *, compares_workers: bool
    ) -> None:
        """Read examples of a map-style dataset in a loader process, and meanwhile in this one.

        This process reads a copy, because a read may open a file that could then not be sent to them again.
        """
        few = task._replace(indices=task.indices[:_LOADER_EXAMPLES])
        answer = pool.submit(few)
        with suppress(Exception), pool.copies() as (copy, collator):  # it may be readable only there
            assert isinstance(copy, MapReader)
            own = copy(few)
            messages = fingerprints_of_examples(copy, task.indices)
            for message in messages if compares_workers else ():
                self._send(message)
            generators = _advancing_generators(copy, getattr(collator, "collate", None), few)
            for message in generators:
                self._send(message)
            # Such a generator has gone further in the loader process.
            if not generators and any(message.kind == "example" for message in messages):
                self._reads = own, answer
        if self._reads is not None and _chooses_what_to_pickle(reader.dataset):
            self._reads = None
            with suppress(Exception):
                self._reads = reader(few), answer

    def begin_stream(self, stream: Any) -> None:
        """Note the state of a stream, which only the program can change in this process."""
        with suppress(Exception):
            self._stream = stream, _digest_of(stream)

    def after_read(self, epoch: int) -> None:
        """Count a mini-batch, and run any due check that loader processes see the worker's data.

        `epoch` is the current pass over the data. An iterable dataset is checked for changes at the latest
        when a new pass begins.
        """
        self._count += 1
        if self._first_epoch is None:
            self._first_epoch = epoch
        if self._reads is not None and self._count > 1:
            own, answer = self._reads
            self._reads = None
            if answer.exception() is None and _differ(own, answer.result()):
                self._notice(*_LOADER_DIFFERS)
        if self._stream is not None and (epoch > self._first_epoch or self._count >= _STREAM_READS):
            stream, digest = self._stream
            self._stream = None
            with suppress(Exception):
                if _digest_of(stream) != digest:
                    self._notice(*_STREAM_CHANGED)


def _advancing_generators(reader: MapReader, collate: Any, task: ReadTwice) -> list[DataFingerprint]:
    """Return the seeded generators that the dataset and `collate` draw from."""
    if not KEPT_GENERATORS.seeded:
        return []
    watch = GeneratorWatch(KEPT_GENERATORS.seeded)
    found = []
    for _ in range(LOOKS):
        with fork_rng():
            examples = reader.read_together(task.ticket, task.indices)
            with suppress(Exception):  # it may need a full batch
                collate(copy_example(examples))
        found += watch.look()
    # A name begins with the place of the reader or the collator in the pickle.
    return [
        structs.replace(message, name=message.name.removeprefix(".0.").removeprefix(".1."))
        for message in found
    ]


def _differ(own: TwoReads, of_loader: TwoReads) -> bool:
    if own.first != own.second or of_loader.first != of_loader.second:
        return False
    different = sum(
        in_worker != in_loader for in_worker, in_loader in zip(own.first, of_loader.first, strict=True)
    )
    return different >= MIN_DIFFERENT_EXAMPLES


def _digest_of(stream: Any) -> bytes:
    with fork_rng():
        seed_everything(0, "digest")  # the generators that the job seeds change in every step
        return pickle_digest(stream)


def _chooses_what_to_pickle(dataset: Any) -> bool:
    """Whether a class of the program has a `__getstate__`. A copy would lack what that leaves out."""
    for reference in reachable({"dataset": dataset}, ends=(type, ModuleType)):
        method = getattr(type(reference.value), "__getstate__", None)
        if not is_library(getattr(method, "__globals__", {})):
            return True
    return False
