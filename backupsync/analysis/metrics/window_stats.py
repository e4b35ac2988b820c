"""The per-window statistics of the job and each worker, which straggler detection is based on.

Windows are disjoint. A window holds the iterations that completed in it and the gradients that arrived in it,
whichever iteration those were computed for.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Generic, Literal, NamedTuple, TypeVar, get_args

from msgspec import Struct

from backupsync.analysis.busy_threads import Threads
from backupsync.protocol.control_api import MemberId
from backupsync.protocol.wire.messages import Outcome, Reason
from backupsync.report.stats import quantile
from backupsync.trace import Gradient

T = TypeVar("T")
Part = Literal["busy", "compute", "data", "push", "arrival_lag"]
PARTS: Final[tuple[Part, ...]] = get_args(Part)
"""The names of the times that are measured for each mini-batch, in the order of the fields of `Sample`."""
MEMBER_QUANTILES: Final = (0.5, 0.9)
ITERATION_QUANTILES: Final = (0.5, 0.9, 0.99)
KEPT_LIMIT: Final = 512
"""The most values of one measurement that are kept to compute its quantiles over a metrics window."""
_COMPLETE: Final = frozenset({Reason.LATE.value, Reason.STALE.value, Reason.DUPLICATE_RANK.value})
"""Drop reasons of gradients that were still computed and sent in full."""


class MemberWindow(Struct, frozen=True, kw_only=True):
    """One worker's statistics over one window. A ratio is None if it is unknown."""

    window: int
    start: int
    """The worker's restarts in place. The statistics cover only its latest process."""
    samples: int
    """The mini-batches that were timed to their end, on which `times` is based; 0 for a hung worker."""
    times: dict[Part, tuple[float, ...]] = {}
    """The median and the 90th percentile of each part, in seconds."""
    late_ratio: float | None = None
    """How often its gradient was the N-th, later, missing or of a reduced batch. None in mode Async."""
    accepted_ratio: float | None = None
    """Like `late_ratio`, it is None if the worker was present for less than half of the window."""
    cpu_ratio: float | None = None
    """The worker's CPU time divided by its step time. It may exceed 1 with several threads."""
    run_queue_ratio: float | None = None
    throttled_ratio: float | None = None
    extra_busy_threads: int | None = None
    """How many more busy threads it has than a typical worker; None if there are none."""


class Window(Struct, frozen=True, kw_only=True):
    """A job's statistics over one completed window."""

    number: int
    """It starts at 1 in each aggregator process."""
    iterations: int
    seconds: float
    iteration_seconds: tuple[float, ...]
    """The median, 90th and 99th percentile of the iteration times in this metrics window."""
    arrivals: tuple[tuple[int, float], ...]
    """(k, median seconds from an iteration's start to its k-th gradient), from k = 1; empty in Async."""
    members: dict[MemberId, MemberWindow]
    """Each worker that was present for a whole iteration, or completed a mini-batch."""


class BoundedSample(Generic[T]):
    """A bounded sample of a sequence: every value at first, then every 2nd, 4th, 8th and so on."""

    __slots__ = ("_limit", "_stride", "count", "kept")

    def __init__(self, limit: int = KEPT_LIMIT) -> None:
        self.count = 0
        """The number of values that were added, including those that the sample has not kept."""
        self.kept: list[T] = []
        self._stride = 1
        self._limit = limit

    def add(self, value: T) -> None:
        """Count a value, and keep it if it falls on the stride, which doubles whenever the sample is full."""
        if self.count % self._stride == 0:
            self.kept.append(value)
            if len(self.kept) >= self._limit:
                self.kept = self.kept[::2]
                self._stride *= 2
        self.count += 1


def quantiles(values: Iterable[float | None], shares: tuple[float, ...]) -> tuple[float, ...]:
    """Return the quantiles `shares`, from 0 to 1, of the valid durations in `values`, if any."""
    ascending = sorted(value for value in values if value is not None and is_duration(value))
    return tuple(quantile(ascending, share) for share in shares) if ascending else ()


def is_duration(value: float) -> bool:
    """Whether a value is finite and not negative, as a duration must be; workers can report anything."""
    return math.isfinite(value) and value >= 0.0


class Sample(NamedTuple):
    """The seconds that each part of a worker's step took for one mini-batch; None where unknown."""

    busy: float | None
    compute: float | None
    data: float | None
    push: float | None
    arrival_lag: float | None


def sample_of(line: Gradient) -> Sample | None:
    """Return the times of a mini-batch, scaled to the full size, or None if they would be biased."""
    # Other mini-batches may be abandoned when late, which would make a slow worker look fast.
    if not line.to_the_end or line.busy_seconds is None:
        return None
    is_dropped_whole = line.outcome == Outcome.DROPPED and line.reason in _COMPLETE
    if line.outcome != Outcome.ACCEPTED and not is_dropped_whole:
        return None
    scale = 1 / (line.share or 1)
    working = min(
        line.busy_seconds, duration_or_zero(line.compute_seconds) + duration_or_zero(line.data_seconds)
    )
    return Sample(
        line.busy_seconds + (scale - 1) * working,
        line.compute_seconds and line.compute_seconds * scale,
        line.data_seconds and line.data_seconds * scale,
        _transfer_seconds(line),
        line.arrival_seconds,
    )


def _transfer_seconds(line: Gradient) -> float | None:
    """Return the rest of a step. The worker cannot time it, as a send returns once ZeroMQ has queued it."""
    busy = line.busy_seconds
    compute = line.compute_seconds
    data = line.data_seconds
    if busy is None or compute is None or data is None or not (is_duration(compute) and is_duration(data)):
        return None
    return max(0.0, busy - (compute + data))


@dataclass(slots=True)
class WorkerTally:
    """One worker's totals for the current window. `start`, `first` and `evaluating` carry over."""

    start: int = 0
    first: int | None = None
    """The first whole iteration since it last joined, counted from this aggregator's start."""
    evaluating: bool = False
    present: int = 0
    """The window's whole iterations for which it was present before it last left."""
    accepted: int = 0
    early: int = 0
    """Its full-size gradients that came before the N-th. In all other iterations, it counts as late."""
    samples: BoundedSample[Sample] = field(default_factory=BoundedSample)
    threads: BoundedSample[Threads] = field(default_factory=BoundedSample)
    busy: float = 0.0
    cpu: float = 0.0
    run_queue: float = 0.0
    throttled: float = 0.0

    def clear(self) -> None:
        """Reset the worker's totals for the next metrics window."""
        self.present = self.accepted = self.early = 0
        self.samples = BoundedSample()
        self.threads = BoundedSample()
        self.busy = self.cpu = self.run_queue = self.throttled = 0.0

    def add(self, sample: Sample, line: Gradient) -> None:
        """Add a finished mini-batch's step times, `sample`, and the CPU times from its trace `line`."""
        self.samples.add(sample)
        self.threads.add(line.threads or ())
        if sample.busy is not None and is_duration(sample.busy):
            self.busy += duration_or_zero(line.busy_seconds)
            self.cpu += duration_or_zero(line.cpu_seconds)
            self.run_queue += duration_or_zero(line.run_queue_seconds)
            self.throttled += duration_or_zero(line.throttled_seconds)

    def leave(self, done: int, opened: int) -> None:
        """Mark the worker as absent after `done` iterations, in a window that began after `opened`."""
        self.present = self.iterations_present(done, opened)
        self.first = None
        self.evaluating = False

    def iterations_present(self, done: int, opened: int) -> int:
        """Return for how many whole iterations from `opened` to `done` the worker was present."""
        return self.present if self.first is None else self.present + max(0, done - max(self.first, opened))

    def statistics(self, number: int, present: int, iterations: int, *, with_order: bool) -> MemberWindow:
        """Return the statistics of window `number`. `with_order` says that the order of arrival matters."""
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


def duration_or_zero(seconds: float | None) -> float:
    """Return a time that a worker has reported, or 0 if it is missing or invalid."""
    return seconds if seconds is not None and is_duration(seconds) else 0.0
