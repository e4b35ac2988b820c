"""Compares the fingerprints of the data that workers read, and says what is wrong with it.

The aggregator compares its workers, and a worker with several processes also compares those.
"""

from collections import deque
from typing import Final, TypeVar

from backupsync import reasons
from backupsync.protocol.wire.messages import DataFingerprint
from backupsync.reasons import Remark

REMEMBERED: Final = 4096
"""How many hashes of each kind are kept. For a stream, that reaches back an hour or more."""
MIN_REPEATS: Final = 3
RECENT_BATCHES: Final = 16
"""A few duplicate examples would not cause `MIN_REPEATS` among this many hashed mini-batches."""

MIN_DIFFERENT_EXAMPLES: Final = 2
"""The differing examples that fail the job. A single one may have a float that was rounded otherwise."""

_Key = TypeVar("_Key")
_Value = TypeVar("_Value")

_SAME_BATCHES_REMEDY: Final = (
    "make dataset[i] depend only on i, and return data that must be read in order as an IterableDataset; let "
    "shard(rank, total) give each rank other examples; no action is needed if the data repeats on purpose"
)
READS_CHANGE_DATASET: Final = (
    "dataset[i] depends on the reads before it, in the same way in every worker; if it changes its stored "
    "data in place, an example is wrong whenever a process reads it again, as in a later epoch, and "
    "otherwise the workers repeat each other's examples or their augmentation",
    "copy stored arrays and lists before __getitem__ changes them, make dataset[i] depend only on i, and "
    "return data that must be read in order as an IterableDataset",
)
"""The fact and the remedy."""
_STREAM_REMEDY: Final = (
    "give every shuffle a fixed seed; sort lists of files; retry a "
    "failed read instead of skipping it; or give each worker its own part with a method shard(rank, total). "
    "No action is needed if only the augmentation differs, or if the stream samples at random on purpose"
)
_DATASET_REMEDY: Final = (
    "build the same dataset in every worker: sort lists of files, and give a random split its own seed, "
    "since a worker that fills a cache draws more random numbers than one that loads it"
)


class DataComparison:
    """Compares hashes of the data that workers read, to find datasets that differ and data that repeats."""

    def __init__(self) -> None:
        self._stream: dict[int, tuple[bytes, str]] = {}
        self._stream_start: dict[int, tuple[bytes, str]] = {}
        """The first hash and sender of mini-batches 0, 1, 2, 4 and so on, which a later worker reads too."""
        self._has_one_dataset = True
        self._batches: dict[tuple[int, bytes], int] = {}
        self._were_repeats: deque[bool] = deque(maxlen=RECENT_BATCHES)
        self._examples: dict[int, tuple[bytes, str]] = {}
        self._different_examples: dict[str, set[int]] = {}
        self._changing: dict[bytes, str] = {}

    def add(self, sender: str, message: DataFingerprint) -> Remark | None:
        """Record a hash from a `sender` such as `worker 2`, and return the problem that it reveals."""
        match message.kind:
            case "stream" | "shard":
                return self._add_of_stream(sender, message) if self._has_one_dataset else None
            case "batch":
                return self._add_of_batch(message)
            case "example":
                return self._add_of_example(sender, message) if self._has_one_dataset else None
            case "changing":
                return self._add_of_changing(sender, message)
            case "other-dataset":
                self._has_one_dataset = False
                return None

    def _add_of_stream(self, sender: str, message: DataFingerprint) -> Remark | None:
        known = self._stream_start if message.number.bit_count() <= 1 else self._stream
        digest, first_sender = _first(known, message.number, (message.digest, sender))
        if digest == message.digest:
            return None
        difference = (
            f"{first_sender} and {sender} have read different examples as mini-batch {message.number}"
        )
        if sender == first_sender:
            difference = f"{sender} has read mini-batch {message.number} again, and got different examples"
        consequence = "if the stream's order differs, some examples are repeated and others never used"
        fact = f"{difference}; {consequence}"
        return Remark(reasons.DATA_DIFFERS, fact, _STREAM_REMEDY)

    def _add_of_batch(self, message: DataFingerprint) -> Remark | None:
        first_number = _first(self._batches, (message.epoch, message.digest), message.number)
        self._were_repeats.append(first_number != message.number)
        if sum(self._were_repeats) < MIN_REPEATS:
            return None
        fact = (
            "different mini-batches of one epoch keep having identical examples, so others may never be used"
        )
        return Remark(reasons.SAME_MINI_BATCHES, fact, _SAME_BATCHES_REMEDY)

    def _add_of_example(self, sender: str, message: DataFingerprint) -> Remark | None:
        digest, first_sender = _first(self._examples, message.number, (message.digest, sender))
        if digest == message.digest:
            return None
        different = self._different_examples.setdefault(sender, set())
        if len(different) < MIN_DIFFERENT_EXAMPLES:
            different.add(message.number)
        if len(different) < MIN_DIFFERENT_EXAMPLES:
            return None
        fact = (
            f"{first_sender} and {sender} have different examples at the same indices of their datasets, "
            "so some would be repeated, others never used, and held-out ones may be trained on"
        )
        return Remark(reasons.WRONG_DATA, fact, _DATASET_REMEDY)

    def _add_of_changing(self, sender: str, message: DataFingerprint) -> Remark | None:
        if _first(self._changing, message.digest, sender) == sender:
            return None
        return Remark(reasons.WRONG_DATA, *READS_CHANGE_DATASET)


def _first(known: dict[_Key, _Value], key: _Key, value: _Value) -> _Value:
    """Return the first value that `known` has had for `key`, among the last `REMEMBERED` keys."""
    first = known.setdefault(key, value)
    if len(known) > REMEMBERED:
        del known[next(iter(known))]
    return first
