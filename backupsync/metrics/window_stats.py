"""The per-window statistics of the job and each worker, which straggler detection is based on.

Windows are disjoint. A window holds the iterations that completed in it and the gradients that arrived in it,
whichever iteration those were computed for.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Generic, Literal, NamedTuple, TypeVar

from msgspec import Struct

from backupsync.busy_threads import Threads
from backupsync.control_api import MemberId
from backupsync.report.stats import quantile
from backupsync.trace import Gradient
from backupsync.wire.messages import Outcome, Reason

T = TypeVar("T")
Part = Literal["busy", "compute", "data", "push", "arrival_lag"]
PARTS: Final[tuple[Part, ...]] = ("busy", "compute", "data", "push", "arrival_lag")
"""The times in each sample, in seconds."""
MEMBER_QUANTILES: Final = (0.5, 0.9)
ITERATION_QUANTILES: Final = (0.5, 0.9, 0.99)
KEPT_LIMIT: Final = 512
"""The maximum number of values kept for one window's quantiles."""
_COMPLETE: Final = frozenset({Reason.LATE.value, Reason.STALE.value, Reason.DUPLICATE_RANK.value})
"""Drop reasons of gradients that were still computed and sent in full."""


class MemberWindow(Struct, frozen=True, kw_only=True):
    """One worker's statistics in one window. A ratio is None if it is unknown."""

    window: int
    """The window's number."""
    start: int
    """The attempt's number of in-place restarts; the statistics cover only its latest process."""
    samples: int
    """Mini-batches that ran to the end, which the times are based on; 0 for a hung worker."""
    times: dict[Part, tuple[float, ...]] = {}
    """Seconds at MEMBER_QUANTILES, for the parts that were measured."""
    late_ratio: float | None = None
    """Share of its complete iterations in which its gradient came N-th, later, or not at all."""
    accepted_ratio: float | None = None
    """Share of the same iterations in which its gradient was accepted."""
    cpu_ratio: float | None = None
    """CPU time as a share of busy time; may exceed 1 with several threads."""
    run_queue_ratio: float | None = None
    """Time its threads were runnable but waited for a CPU, as a share of busy time."""
    throttled_ratio: float | None = None
    """Time throttled by its CFS quota, as a share of busy time."""
    extra_busy_threads: int | None = None
    """The busy threads that its program has and a typical worker's lacks; None if there are none."""


class Window(Struct, frozen=True, kw_only=True):
    """One closed window of a job."""

    number: int
    """Starts at 1 in each aggregator process."""
    iterations: int
    seconds: float
    iteration_seconds: tuple[float, ...]
    """At ITERATION_QUANTILES."""
    arrivals: tuple[tuple[int, float], ...]
    """(k, median seconds from an iteration's start to its k-th gradient), from k = 1; empty in Async."""
    members: dict[MemberId, MemberWindow]
    """The workers that were present for a complete iteration or have a sample."""


class BoundedSample(Generic[T]):
    """A bounded sample of a sequence: every value at first, then every 2nd, 4th, 8th and so on."""

    __slots__ = ("_limit", "_stride", "count", "kept")

    def __init__(self, limit: int = KEPT_LIMIT) -> None:
        self.count = 0
        """The number of values seen."""
        self.kept: list[T] = []
        self._stride = 1
        self._limit = limit

    def add(self, value: T) -> None:
        """Add one value."""
        if self.count % self._stride == 0:
            self.kept.append(value)
            if len(self.kept) >= self._limit:
                self.kept = self.kept[::2]
                self._stride *= 2
        self.count += 1


def quantiles(values: Iterable[float | None], shares: tuple[float, ...]) -> tuple[float, ...]:
    """Return the quantiles of the valid durations among `values`, or () if there is none."""
    ascending = sorted(value for value in values if value is not None and is_duration(value))
    return tuple(quantile(ascending, share) for share in shares) if ascending else ()


def is_duration(value: float) -> bool:
    """Whether a value is a valid duration; workers can report anything."""
    return math.isfinite(value) and value >= 0.0


class Sample(NamedTuple):
    """The times of one mini-batch, in the order of PARTS."""

    busy: float | None
    compute: float | None
    data: float | None
    push: float | None
    arrival_lag: float | None


def sample_of(line: Gradient) -> Sample | None:
    """Return the times of a mini-batch that was chosen to run to the end, and did.

    Other mini-batches may be abandoned when late, which would make a slow worker look fast. So would a
    smaller batch, so loading and computing are scaled to the size without balancing.
    """
    if not line.to_the_end or line.busy_seconds is None:
        return None
    complete = line.outcome == Outcome.ACCEPTED or (
        line.outcome == Outcome.DROPPED and line.reason in _COMPLETE
    )
    if not complete:
        return None
    scale = 1 / (line.share or 1)
    working = min(line.busy_seconds, _or_zero(line.compute_seconds) + _or_zero(line.data_seconds))
    return Sample(
        line.busy_seconds + (scale - 1) * working,
        line.compute_seconds and line.compute_seconds * scale,
        line.data_seconds and line.data_seconds * scale,
        _transfer_seconds(line),
        line.arrival_seconds,
    )


def _transfer_seconds(line: Gradient) -> float | None:
    """Return the transfer time that did not overlap with computing or loading, or None if unknown.

    The worker cannot measure it, because a send returns as soon as ZeroMQ has queued the data.
    """
    busy = line.busy_seconds
    compute = line.compute_seconds
    data = line.data_seconds
    if busy is None or compute is None or data is None or not (is_duration(compute) and is_duration(data)):
        return None
    return max(0.0, busy - (compute + data))


@dataclass(slots=True)
class WorkerTally:
    """One worker's statistics for the open window; `start`, `first` and `evaluating` carry over."""

    start: int = 0
    first: int | None = None
    """Its first complete iteration, counted by this process; None while it is absent."""
    evaluating: bool = False
    present: int = 0
    """Complete iterations of its earlier stays in this window."""
    accepted: int = 0
    early: int = 0
    """Accepted gradients that were not the last one needed, and whose batch was not made smaller."""
    samples: BoundedSample[Sample] = field(default_factory=BoundedSample)
    threads: BoundedSample[Threads] = field(default_factory=BoundedSample)
    busy: float = 0.0
    cpu: float = 0.0
    run_queue: float = 0.0
    throttled: float = 0.0

    def clear(self) -> None:
        """Reset for the next window."""
        self.present = self.accepted = self.early = 0
        self.samples = BoundedSample()
        self.threads = BoundedSample()
        self.busy = self.cpu = self.run_queue = self.throttled = 0.0

    def add(self, sample: Sample, line: Gradient) -> None:
        """Add a mini-batch that ran to the end."""
        self.samples.add(sample)
        self.threads.add(line.threads or ())
        if sample.busy is not None and is_duration(sample.busy):
            self.busy += _or_zero(line.busy_seconds)
            self.cpu += _or_zero(line.cpu_seconds)
            self.run_queue += _or_zero(line.run_queue_seconds)
            self.throttled += _or_zero(line.throttled_seconds)

    def leave(self, done: int, opened: int) -> None:
        """Mark the worker as absent after `done` iterations; the current one does not count."""
        self.present = self.iterations_present(done, opened)
        self.first = None
        self.evaluating = False

    def iterations_present(self, done: int, opened: int) -> int:
        """Return the complete iterations that it was present for since iteration `opened`."""
        return self.present if self.first is None else self.present + max(0, done - max(self.first, opened))

    def statistics(self, number: int, present: int, iterations: int, *, with_order: bool) -> MemberWindow:
        """Return the worker's statistics; ratios need it to be present for half of the `iterations`."""
        has_ratios = 2 * present >= iterations
        busy = self.busy
        return MemberWindow(
            window=number,
            start=self.start,
            samples=self.samples.count,
            times=_times(self.samples.kept),
            late_ratio=(present - self.early) / present if has_ratios and with_order else None,
            accepted_ratio=self.accepted / present if has_ratios else None,
            cpu_ratio=self.cpu / busy if busy else None,
            run_queue_ratio=self.run_queue / busy if busy else None,
            throttled_ratio=self.throttled / busy if busy else None,
        )


def _times(samples: list[Sample]) -> dict[Part, tuple[float, ...]]:
    times = {}
    for index, part in enumerate(PARTS):
        if seconds := quantiles([sample[index] for sample in samples], MEMBER_QUANTILES):
            times[part] = seconds
    return times


def _or_zero(seconds: float | None) -> float:
    return seconds if seconds is not None and is_duration(seconds) else 0.0
