"""Finds out whether a script's own DataLoaders train on the wrong data."""

import math
import struct
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.protocol.wire import messages as wire
from backupsync.reasons import Remark

_MAX_FINGERPRINTS: Final = 100_000
_MAX_EXAMPLES: Final = 2 * wire.MAX_OWN_EXAMPLES
"""How many examples are remembered, to bound memory. It leaves room for replacements."""
_MIN_TELLING_MATCHES: Final = 8
"""In how many shared examples a field must be equal, with another value than its most common one. Fewer may
be chance, as with the labels of a dataset that ignores its index and samples at random.
"""
_WARNED_EXAMPLES: Final = 64
"""The shared indices that cause a warning if nothing can be compared. Most labels prove the fault first."""
_MIN_LOSS_FRACTION: Final = 0.05
"""The fraction by which the losses of a late and an accepted mini-batch must differ to count as different."""
_HARMLESS_SHARE: Final = 0.6
"""How often the late loss may be the higher one, or the lower one, without ever failing the job."""
_BIASED_SHARE: Final = 0.75
"""The share that the test for late losses is tuned to find."""
_MIN_LOG_ODDS: Final = math.log(1e15)
"""The evidence at which late losses fail the job. With a harmless share, each iteration adds at most
2 in 10^15 to the chance of that, and so 10^8 iterations add 2 in 10^7."""
_KEPT_ITERATIONS: Final = 64
"""For how many iterations an accepted loss waits for a late one, to bound memory."""
_DIVIDE: Final = (
    "read the data with session.batch(dataset), or give each worker and process its own part by session.rank "
    "and session.process, as a DistributedSampler with one seed and a replica for each of them does"
)
_SHUFFLE: Final = (
    "shuffle without a seeded generator or sampler, add session.rank and session.process to the seed, or "
    "use session.batch(dataset)"
)
_SHUFFLE_FREELY: Final = "with training.iterations, shuffle=True without a seeded generator works too"
_VALIDATION: Final = "if that loader is only for validation, read it under torch.no_grad()"
_LATE_BATCHES_DIFFER: Final = (
    "the mini-batches that are dropped for being late keep having a {} loss than the others, and the "
    "script's own DataLoader cannot repeat them, so slow examples would be underrepresented in training"
)
_LATE_BATCHES_REMEDY: Final = (
    "read the data with session.batch(dataset), set aggregation.backupWorkers: 0 to drop none, or accept the "
    "bias with aggregation.droppedBatches: Discard"
)


class _Sender(NamedTuple):
    rank: int
    process: int


def _both(first: _Sender, second: _Sender) -> str:
    if first.rank == second.rank:
        return f"processes {first.process} and {second.process} of worker {first.rank}"
    return f"workers {first.rank} and {second.rank}"


class SameBatches:
    """Compares the hashes of each process's first mini-batches."""

    def __init__(self) -> None:
        self._senders: dict[tuple[bytes, bool], _Sender] = {}

    def add(self, rank: int, message: wire.OwnBatches) -> Remark | None:
        """Record a hash, and return the problem if another process has sent the same."""
        key = (message.digest, message.is_proof)
        sender = _Sender(rank, message.process)
        first = self._senders.get(key, sender)
        if len(self._senders) < _MAX_FINGERPRINTS:
            self._senders[key] = first
        if first == sender:
            return None
        both = _both(first, sender)
        fact = f"the program's DataLoader gives {both} the same mini-batches in the same order"
        if message.is_proof:
            return Remark(reasons.WRONG_DATA, fact, f"{_DIVIDE}; {_SHUFFLE_FREELY}; {_VALIDATION}")
        return Remark(reasons.SAME_MINI_BATCHES, fact + ", at least in one field", _SHUFFLE)


@dataclass
class _FieldMatches:
    """How one field, such as the labels, compares in the examples that two processes have drawn."""

    has_differed: bool = False
    values: Counter[int] = field(default_factory=Counter)
    most_common: int = 0
    count: int = 0

    def add(self, first: int, second: int) -> None:
        self.has_differed |= first != second
        self.count += 1
        if not self.has_differed:
            self.values[first] += 1
            self.most_common = max(self.most_common, self.values[first])

    @property
    def is_telling(self) -> bool:
        return not self.has_differed and self.count - self.most_common >= _MIN_TELLING_MATCHES


def _unpacked(hashes: bytes) -> Iterator[tuple[int, ...]]:
    whole_bytes = len(hashes) - len(hashes) % struct.calcsize(wire.FIELD_HASH_FORMAT)
    return struct.iter_unpack(wire.FIELD_HASH_FORMAT, hashes[:whole_bytes])


@dataclass
class _Overlap:
    """The indices that more than one process has drawn, and how their examples compare."""

    count: int = 0
    fields: dict[int, _FieldMatches] = field(default_factory=dict)
    is_complete: bool = True

    def add(self, first: bytes, second: bytes, *, is_complete: bool) -> None:
        self.count += 1
        self.is_complete &= is_complete and len(first) == len(second)
        pairs = zip(_unpacked(first), _unpacked(second), strict=False)
        for number, ((shape, value), (other_shape, other_value)) in enumerate(pairs):
            matches = self.fields.setdefault(number, _FieldMatches())
            if shape == other_shape:  # otherwise the two mini-batches may only be padded differently
                matches.add(value, other_value)

    def has_same_examples(self, *, is_built_alike: bool) -> bool:
        """Whether equal indices are surely equal examples."""
        fields = self.fields.values()
        are_all_equal = all(
            not matches.has_differed and matches.count >= _MIN_TELLING_MATCHES for matches in fields
        )
        # Augmentation may leave only one field equal. That suffices only for datasets that are built alike,
        # because each rank's own files may have the same labels.
        is_same_dataset = is_built_alike or (self.is_complete and are_all_equal)
        return is_same_dataset and any(matches.is_telling for matches in fields)


class _Drawn(NamedTuple):
    sender: _Sender
    dataset_digest: bytes
    hashes: bytes
    is_complete: bool


class SharedExamples:
    """Compares the examples that the processes draw in one epoch of the script."""

    def __init__(self) -> None:
        self._drawn: dict[tuple[int, int | None, int], dict[int, _Drawn]] = {}
        self._remembered = 0
        self._overlaps: dict[tuple[object, bool], _Overlap] = {}

    def add(self, rank: int, message: wire.OwnExamples) -> Remark | None:
        """Record a mini-batch's examples, and return the problem if too many were drawn elsewhere too."""
        epoch = (message.began_at, message.sampler_epoch, message.dataset_length)
        drawn = self._drawn.setdefault(epoch, {})
        sender = _Sender(rank, message.process)
        remark = None
        for index, hashes in zip(message.indices, message.hashes, strict=False):
            own = _Drawn(sender, message.dataset_digest, hashes, message.is_complete)
            first = drawn.get(index)
            if first is None and self._remembered < _MAX_EXAMPLES:
                drawn[index] = own
                self._remembered += 1
            elif first is not None and first.sender != sender:
                is_built_alike = bool(own.dataset_digest) and own.dataset_digest == first.dataset_digest
                overlap = self._overlaps.setdefault((epoch, is_built_alike), _Overlap())
                overlap.add(first.hashes, own.hashes, is_complete=first.is_complete and own.is_complete)
                if overlap.count < message.padding:
                    continue
                if overlap.has_same_examples(is_built_alike=is_built_alike):
                    return _surely_shared(_both(first.sender, sender), overlap.count)
                if is_built_alike and overlap.count >= message.padding + _WARNED_EXAMPLES:
                    remark = _perhaps_shared(_both(first.sender, sender))
        return remark


def _surely_shared(both: str, count: int) -> Remark:
    fact = (
        f"the program's DataLoaders draw from the same examples in {both}, and {count} have already been "
        "drawn twice, so an epoch would repeat some examples and leave out others"
    )
    remedy = f"{_DIVIDE}; or set training.iterations to sample at random; {_VALIDATION}"
    return Remark(reasons.WRONG_DATA, fact, remedy)


def _perhaps_shared(both: str) -> Remark:
    fact = (
        f"the program's DataLoaders draw the same indices in {both}, so an epoch may repeat some examples "
        "and leave out others"
    )
    remedy = f"unless the dataset samples at random, {_DIVIDE}; {_VALIDATION}"
    return Remark(reasons.SAME_MINI_BATCHES, fact, remedy)


class LateLosses:
    """Tests whether late mini-batches keep having a higher or a lower loss than accepted ones.

    Each iteration compares its first late gradient with its first one. If lateness does not depend on the
    data, that is a fair coin however the losses are distributed, so a CUSUM test has a known rate of false
    alarms.
    """

    def __init__(self) -> None:
        self._first_losses: dict[int, float] = {}
        self._log_odds = {"higher": 0.0, "lower": 0.0}

    def add(self, iteration: int, loss: float, *, is_late: bool) -> Remark | None:
        """Record the loss of a gradient for `iteration`, and return the problem once it is sure."""
        if not is_late:
            self._first_losses.setdefault(iteration, loss)
            if len(self._first_losses) > _KEPT_ITERATIONS:
                del self._first_losses[next(iter(self._first_losses))]
            return None
        first = self._first_losses.pop(iteration, None)
        if first is None or math.isclose(loss, first, rel_tol=_MIN_LOSS_FRACTION):
            return None
        direction, opposite = ("higher", "lower") if loss > first else ("lower", "higher")
        self._log_odds[direction] += math.log(_BIASED_SHARE / _HARMLESS_SHARE)
        against = math.log((1 - _BIASED_SHARE) / (1 - _HARMLESS_SHARE))
        self._log_odds[opposite] = max(0.0, self._log_odds[opposite] + against)
        if self._log_odds[direction] < _MIN_LOG_ODDS:
            return None
        return Remark(reasons.WRONG_DATA, _LATE_BATCHES_DIFFER.format(direction), _LATE_BATCHES_REMEDY)
