"""Checks that a dataset is the same in every worker and in its loader processes."""

from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from types import ModuleType
from typing import Any, Final

from backupsync import reasons
from backupsync.analysis.data_comparison import MIN_DIFFERENT_EXAMPLES, READS_CHANGE_DATASET
from backupsync.protocol.wire.messages import DataFingerprint
from backupsync.reasons import Notice
from backupsync_worker.data.dataset_copy import chooses_what_to_pickle, read_copy
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.loader_pool import LoaderPool
from backupsync_worker.data.pickling import pickle_digest
from backupsync_worker.data.readers import MapReader, ReadTwice, TwoReads
from backupsync_worker.tensors.references import reachable
from backupsync_worker.tensors.seeding import fork_rng, seed_everything

_LOADER_EXAMPLES: Final = 4
"""How many examples both the worker and a loader process read, to check that they get the same values. They
are few, because the first step waits for the worker's reads."""
_COMMON_TICKET: Final = -1
"""The made-up mini-batch index from which random generators are seeded when workers read a few examples to
check that their datasets agree. All workers thus use the same random numbers for those reads."""
FOLLOWED_EXAMPLES: Final = 2
"""For how many examples that change with every read a worker reports a hash of many reads, to detect a
dataset that modifies them in place. One is too few, as a worker may have trained on it already."""
REPEATED_READS: Final = 16
"""The most times that an example which changes between reads is read, to tell a dataset that modifies it in
place from random augmentation. A random coin flip alternates that long in two workers only once in 2**31
times."""
MIN_SETTLING_VALUES: Final = 4
"""How many distinct values an example must go through in repeated reads, before it stops changing, to count
as modified in place by the dataset. Repeated division in place ends at a fixed value, whereas rare
augmentation hardly gives so many other values first."""
_STREAM_READS: Final = 100
"""The number of mini-batches after which a worker checks whether the program has changed its iterable
dataset, of which a loader process reads a copy. Such a change has usually happened by then. The check comes
sooner if an epoch ends."""
_STREAM_CHANGED: Final = (
    reasons.DATA_SET_UNSEEN,
    "the program has changed its stream during training, but the loader process reads a copy from the start",
    "if the change matters, as for a replay buffer, set spec.training.loader.workers to 0",
)


def fingerprints_of_copy(reader: MapReader, indices: tuple[int, ...]) -> list[DataFingerprint]:
    """Hash the examples for comparison between workers, from a copy, as a read may change the dataset."""
    return read_copy(reader.dataset, lambda copy: _fingerprints_of(MapReader(copy, reader.seed), indices))


def _fingerprints_of(reader: MapReader, indices: tuple[int, ...]) -> list[DataFingerprint]:
    """Read the examples at `indices` twice, and return their hashes for comparison between workers.

    If the two reads differ, the result describes how the examples change instead. Call it after a first read,
    in which a dataset may set itself up.
    """
    first, second = reader(ReadTwice(_COMMON_TICKET, indices))
    if first == second:
        by_index = zip(indices, first, strict=True)
        return [DataFingerprint("example", digest, index) for index, digest in by_index]
    changed = [index for index, before, after in zip(indices, first, second, strict=True) if before != after]
    histories = (_history_of(reader, index) for index in changed)
    messages = list(islice(filter(None, histories), FOLLOWED_EXAMPLES))
    if len(changed) == len(indices):
        messages.append(DataFingerprint("changing", fingerprint([first, second], whole=True)))
    return messages


def _history_of(reader: MapReader, index: int) -> DataFingerprint | None:
    """Read one example many times, and return a hash of all reads if it seems to be modified in place.

    Returns None if two consecutive reads are equal, unless the example has gone through several values and
    then keeps the last. Unseeded random augmentation may keep changing it too, but then no other reader gets
    the same hash.
    """
    ticket = _COMMON_TICKET - index  # or all examples would get the same random augmentation
    reads = (fingerprint(reader.read_aside(ticket, (index,)), whole=True) for _ in range(REPEATED_READS))
    values: list[bytes] = []
    for value in reads:
        if values and value == values[-1]:
            settles = len(set(values)) >= MIN_SETTLING_VALUES and all(later == value for later in reads)
            if not settles:
                return None
            break
        values.append(value)
    return DataFingerprint("changing", fingerprint([index, values], whole=True), name=f"dataset[{index}]")


class LoaderCheck:
    """Checks that a worker's loader processes see the same data as the worker's own copy of the dataset."""

    def __init__(self, send: Callable[[DataFingerprint], None], notice: Notice) -> None:
        self._send = send
        self._notice = notice
        self._stream: tuple[Any, bytes] | None = None
        """The worker's own copy of a stream that a loader process reads, and the hash of its pickle at the
        start. None if no check for changes to it is pending."""
        self._count = 0
        self._first_epoch: int | None = None

    def compare_dataset(
        self, pool: LoaderPool, reader: MapReader, task: ReadTwice, *, compares_workers: bool
    ) -> bool:
        """Return whether a loader process gets other values than this one for a map-style dataset's examples.

        With `compares_workers`, their hashes are also sent for comparison with other workers; without it, a
        second copy of the dataset shows whether reading modifies it. This process reads a copy, because a
        read may open a file, after which the dataset could not be sent to loader processes again. The loader
        process reads the dataset that is trained on, so it takes part only if reading has not changed the
        examples here.
        """
        few = task._replace(indices=task.indices[:_LOADER_EXAMPLES])
        is_stable = False
        with suppress(Exception), pool.copies() as (copy, _):  # it may be readable only there
            assert isinstance(copy, MapReader)
            own = copy(few)
            messages = _fingerprints_of(copy, task.indices)
            for message in messages if compares_workers else ():
                self._send(message)
            if not compares_workers:
                self._compare_with_second_copy(pool, task, messages)
            is_stable = own.first == own.second and any(message.kind == "example" for message in messages)
        if not is_stable:
            return False
        with suppress(Exception):  # the mini-batch that has an unreadable example reports it
            if _has_own_getstate(reader.dataset):  # the copy may lack the same as the loader process
                own = reader(few)
            return _differ(own, pool.submit(few).result())
        return False

    def _compare_with_second_copy(
        self, pool: LoaderPool, task: ReadTwice, messages: list[DataFingerprint]
    ) -> None:
        """Warn if reading an example modifies it in place, in a job that has no other worker to compare with.

        `messages` has hashes of repeated reads of the examples in `task`, from one copy of the dataset. If an
        example has changed between those reads, a fresh copy is read in the same way. The same sequence of
        values then shows a change in place, since random augmentation would give another sequence.
        """
        histories = {message for message in messages if message.name}
        if not histories:
            return
        with pool.copies() as (copy, _):
            assert isinstance(copy, MapReader)
            copy(task._replace(indices=task.indices[:_LOADER_EXAMPLES]))
            if histories.intersection(_fingerprints_of(copy, task.indices)):
                # A DataLoader in a plain loop would read the same values, so this is only a warning.
                self._notice(reasons.SAME_MINI_BATCHES, *READS_CHANGE_DATASET)

    def begin_stream(self, stream: Any) -> None:
        """Hash the stream to notice later changes, which the loader process's copy would not see."""
        with suppress(Exception):
            self._stream = stream, _digest_of(stream)

    def after_read(self, epoch: int) -> None:
        """Check whether the program has changed its stream, if that is due, as it is at each new pass."""
        self._count += 1
        if self._first_epoch is None:
            self._first_epoch = epoch
        if self._stream is not None and (epoch > self._first_epoch or self._count >= _STREAM_READS):
            stream, digest = self._stream
            self._stream = None
            with suppress(Exception):
                if _digest_of(stream) != digest:
                    self._notice(*_STREAM_CHANGED)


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


def _has_own_getstate(dataset: Any) -> bool:
    references = reachable({"dataset": dataset}, ends=(type, ModuleType))
    return any(chooses_what_to_pickle(reference.value) for reference in references)
