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
from backupsync_worker.data.readers import MapReader, ReadTwice, TwoReads
from backupsync_worker.tensors.references import reachable

_LOADER_EXAMPLES: Final = 4
"""How many examples the worker compares with a loader process. They are few, as the first step waits."""
_COMMON_TICKET: Final = -1
"""The ticket that seeds these reads, so that all workers use the same random numbers."""
FOLLOWED_EXAMPLES: Final = 2
"""How many changing examples are read many times. One is too few, as a worker may have trained on it."""
REPEATED_READS: Final = 16
"""The most reads of such an example. A random coin flip alternates that long in two workers only once in
2**31 times."""
MIN_SETTLING_VALUES: Final = 4
"""An example that stops changing after so many values was modified in place. Repeated division ends at a
fixed value, whereas rare augmentation hardly gives so many others first."""


def fingerprints_of_copy(reader: MapReader, indices: tuple[int, ...]) -> list[DataFingerprint]:
    """Hash the examples for comparison between workers, from a copy, as a read may change the dataset."""
    return read_copy(reader.dataset, lambda copy: _fingerprints_of(MapReader(copy, reader.seed), indices))


def _fingerprints_of(reader: MapReader, indices: tuple[int, ...]) -> list[DataFingerprint]:
    """Hash the examples, or how they change. A dataset may set itself up in a read, so one must precede."""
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
    """Hash many reads of an example that keeps changing. Only a change in place gives others that hash."""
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


def differs_in_loader(
    pool: LoaderPool,
    reader: MapReader,
    task: ReadTwice,
    send: Callable[[DataFingerprint], None] | None,
    notice: Notice,
) -> bool:
    """Whether a loader process gets other values than this one for a map-style dataset's examples.

    `send` gets their hashes, if other workers can compare them. This process reads a copy, because a read may
    open a file, after which the dataset could not be sent to loader processes again. The loader process reads
    the dataset that is trained on, so it takes part only if reading has not changed the examples here.
    """
    few = task._replace(indices=task.indices[:_LOADER_EXAMPLES])
    is_stable = False
    with suppress(Exception), pool.copy() as copy:  # it may be readable only there
        own = copy(few)
        messages = _fingerprints_of(copy, task.indices)
        if send is not None:
            for message in messages:
                send(message)
        elif histories := {message for message in messages if message.name}:
            # A second copy repeats a change in place, whereas random augmentation would give other values.
            with pool.copy() as second_copy:
                second_copy(few)
                if histories.intersection(_fingerprints_of(second_copy, task.indices)):
                    # A DataLoader in a plain loop would read the same values, so this is only a warning.
                    notice(reasons.SAME_MINI_BATCHES, *READS_CHANGE_DATASET)
        is_stable = own.first == own.second and any(message.kind == "example" for message in messages)
    if not is_stable:
        return False
    with suppress(Exception):  # the mini-batch that has an unreadable example reports it
        if _has_own_getstate(reader.dataset):  # the copy may lack the same as the loader process
            own = reader(few)
        return _differ(own, pool.submit(few).result())
    return False


def _differ(own: TwoReads, of_loader: TwoReads) -> bool:
    if own.first != own.second or of_loader.first != of_loader.second:
        return False
    different = sum(
        in_worker != in_loader for in_worker, in_loader in zip(own.first, of_loader.first, strict=True)
    )
    return different >= MIN_DIFFERENT_EXAMPLES


def _has_own_getstate(dataset: Any) -> bool:
    references = reachable({"dataset": dataset}, ends=(type, ModuleType))
    return any(chooses_what_to_pickle(reference.value) for reference in references)
