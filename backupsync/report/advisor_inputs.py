"""Collects the step times and arrival times from which the backup advisor chooses N and b."""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct, structs

from backupsync.analysis.gradient_noise import NoiseSample, mean_noise_scale
from backupsync.analysis.run_warnings import RunCounters
from backupsync.analysis.waiting.balancing_advice import Estimate, server_option
from backupsync.errors import BackupSyncError
from backupsync.report.trace_accumulator import Accumulator
from backupsync.report.trace_history import resumes_of
from backupsync.report.trace_totals import Totals
from backupsync.spec import AggregationSpec, BackupSyncJob, Mode
from backupsync.spec.retired import UPGRADE_STEP, is_retired
from backupsync.spec.stragglers import FULL_BATCH_SHARE
from backupsync.trace import Gradient, Header, Iteration, Line, Resized, Resumed, Summary, Traffic

_MIN_ITERATIONS: Final = 30
"""After this many iterations, a worker that has never finished a step is taken to need all their time."""
_KEPT_STEP_TIMES: Final = 1000


class StepStats(Struct, frozen=True, kw_only=True):
    """A run's step and arrival times, from which its numbers of workers and backup workers are advised."""

    times: Mapping[int, Sequence[float]]
    """Each rank's step times in seconds; see `StepStatsCollector.use_censored_times`."""
    iteration_seconds: float
    arrivals: Sequence[float]
    """The mean seconds from the previous update to the first, second, ..., N-th gradient."""
    finishing: float = 0.0
    """The fraction of late mini-batches that their workers compute to the end instead of abandoning them."""
    working_seconds: float = 0.0
    """The mean loading and compute time of the slowest accepted worker; 0 if unknown."""
    update_seconds: float = 0.0
    """The aggregator's mean time for averaging and the optimizer step, not including that of shards."""
    adaptive_wait: bool = False
    """The other fields' times do not include the extra wait of `adaptiveWait`."""


class StepStatsCollector:
    """Collects each rank's last `kept` step times, and the arrival times since N or b last changed."""

    def __init__(self, aggregation: AggregationSpec, kept: int) -> None:
        self.workers = aggregation.workers
        self.machines = aggregation.total
        self.traffic: Traffic | None = None
        self._adaptive_wait = bool(aggregation.adaptive_wait)
        self._abandons = aggregation.abandon_late
        self._kept = kept
        self._times: dict[int, tuple[int, deque[float]]] = {}
        """By rank, the latest attempt and its step times. Earlier ones may have run on other machines."""
        self._censored: dict[int, deque[float]] = {}
        """By rank, the times of steps that would have been abandoned if late."""
        self._open_arrivals: list[float] = []
        self._longest_seconds = 0.0
        self._is_warm = False
        """Whether the first iteration, which includes start-up time, is over."""
        self.reset_arrivals()

    def keep(self, kept: int) -> None:
        """Change the number of step times that are kept for each rank."""
        self._kept = kept
        self._times = {rank: (attempt, deque(times, kept)) for rank, (attempt, times) in self._times.items()}

    def reset_arrivals(self) -> None:
        """Reset the mean iteration and gradient arrival times, but keep each rank's step times."""
        self._iterations = 0
        self._seconds = 0.0
        self._arrivals = [0.0] * self.workers
        self._working_seconds = 0.0
        self._update_seconds = 0.0

    def on(self, line: Line) -> None:
        """Add one line of a job's trace to the statistics of its step and arrival times."""
        if isinstance(line, Gradient):
            self._gradient(line)
        elif isinstance(line, Iteration):
            self._iteration(line)
        elif isinstance(line, Resized):
            self.resize(line.required, line.backups)
        elif isinstance(line, Summary):
            self._summary(Totals.load(line))
        elif isinstance(line, Traffic):
            self._set_traffic(line)
        elif isinstance(line, Resumed):
            self._open_arrivals = []
            self._is_warm = False

    def resize(self, workers: int, backups: int) -> None:
        """Record the job's numbers of workers and backups; a change resets the mean arrival times."""
        if (workers, workers + backups) != (self.workers, self.machines):
            self.workers = workers
            self.machines = workers + backups
            self.reset_arrivals()

    def use_censored_times(self) -> None:
        """In a short run, fall back on steps that could have been abandoned, and understate slowness."""
        if self._iterations < _MIN_ITERATIONS:
            self._times = {rank: (0, times) for rank, times in self._censored.items()} | self._times

    def missing_data(self) -> str:
        """Say which timing is still needed to advise the number of backup workers; "" if none is."""
        if not self._iterations:
            return f"no iteration that averages the gradients of {self.workers} workers has been timed yet"
        if self._iterations >= _MIN_ITERATIONS:
            return ""
        unseen = next((rank for rank in range(self.machines) if rank not in self._times), None)
        return "" if unseen is None else f"worker {unseen} has not completed a mini-batch yet"

    def stats(self) -> StepStats:
        """Return the statistics collected so far."""
        return StepStats(
            times={
                rank: list(self._times[rank][1]) if rank in self._times else [self._seconds]
                for rank in range(self.machines)
            },
            iteration_seconds=self._seconds / self._iterations,
            arrivals=[seconds / self._iterations for seconds in self._arrivals],
            finishing=1 / FULL_BATCH_SHARE if self._abandons else 1.0,
            working_seconds=self._working_seconds / self._iterations,
            update_seconds=self._update_seconds / self._iterations,
            adaptive_wait=self._adaptive_wait,
        )

    def _summary(self, totals: Totals) -> None:
        self.traffic = RunCounters.load(totals.account).timing.traffic
        if totals.sizes:
            self.resize(*totals.sizes[-1][1:])

    def _set_traffic(self, line: Traffic) -> None:
        """Record the job's shard count and transfer size, and drop all earlier times if either changed."""
        previous = self.traffic
        self.traffic = line
        if previous and (previous.shards != line.shards or previous.worker_bytes != line.worker_bytes):
            self._times = {}
            self._censored = {}
            self.reset_arrivals()

    def _gradient(self, line: Gradient) -> None:
        if line.outcome == "accepted":
            self._open_arrivals.append(line.arrival_seconds or 0.0)
            self._longest_seconds = max(
                self._longest_seconds, (line.compute_seconds or 0.0) + (line.data_seconds or 0.0)
            )
        is_uncensored = line.to_the_end or not self._abandons or self.workers == self.machines
        if line.batches or not (self._is_warm and line.busy_seconds and line.reason in (None, "late")):
            return
        if not is_uncensored:
            self._censored.setdefault(line.rank, deque(maxlen=_MIN_ITERATIONS)).append(line.busy_seconds)
            return
        attempt, times = self._times.get(line.rank, (0, None))
        if times is None or line.attempt > attempt:
            self._times[line.rank] = (line.attempt, deque([line.busy_seconds], self._kept))
        elif line.attempt == attempt:
            times.append(line.busy_seconds)

    def _iteration(self, line: Iteration) -> None:
        if self._is_warm and len(self._open_arrivals) >= self.workers and line.live >= self.machines:
            first = sorted(self._open_arrivals)[: self.workers]
            self._iterations += 1
            self._seconds += line.seconds - (max(self._open_arrivals) - first[-1])
            self._working_seconds += self._longest_seconds
            self._update_seconds += line.apply_seconds
            self._arrivals = [sum(pair) for pair in zip(self._arrivals, first, strict=True)]
        self._open_arrivals = []
        self._longest_seconds = 0.0
        self._is_warm = True


class TraceStats(NamedTuple):
    """What a trace provides for advising the numbers of workers (N) and backup workers (b)."""

    job: BackupSyncJob
    stats: StepStats
    noise_scale: float | None
    """The gradient noise scale over the whole run, in mini-batches; None if it was never sampled."""
    traffic: Traffic | None = None
    """As the latest aggregator recorded it; None in the trace of an older version."""
    without_transfers: StepStats | None = None
    """The statistics as if transfers took no time, to predict another network or number of shards."""
    balancing: Estimate | None = None
    """What `minBatchSize` would save; None unless the job's report recommends it."""

    @property
    def is_on_one_host(self) -> bool:
        """Whether the run is known to have used no network."""
        return self.traffic is not None and self.traffic.one_host


def read_trace_stats(lines: Iterable[Line], source: str, newest: BackupSyncJob | None = None) -> TraceStats:
    """Read the timings from a trace. Raises BackupSyncError, which names `source`, if it is unsuitable.

    `newest` is the current manifest, if it differs from the one in the trace's header.
    """
    lines, resumed = resumes_of(lines)
    remaining_lines = iter(lines)
    header = next(remaining_lines, None)
    if not isinstance(header, Header):
        raise BackupSyncError(
            f"{source}: its trace file has no header line; pass the complete trace file of a run that has "
            "started"
        )
    if is_retired(header.manifest):
        raise BackupSyncError(
            f"{source}: backup workers cannot be planned from this run, because {UPGRADE_STEP}"
        )
    job = BackupSyncJob.model_validate(header.manifest)
    require_synchronous(job, source)
    collector = StepStatsCollector(job.spec.aggregation, _KEPT_STEP_TIMES)
    without_transfers = StepStatsCollector(job.spec.aggregation, _KEPT_STEP_TIMES)
    samples: list[tuple[int, NoiseSample]] = []
    accumulator = Accumulator(header, resumed)
    for line in remaining_lines:
        accumulator.take(line)
        collector.on(line)
        without_transfers.on(_without_transfers(line))
        if isinstance(line, Iteration) and isinstance(line.noise, NoiseSample):
            samples.append((line.accepted, line.noise))
    collector.use_censored_times()
    without_transfers.use_censored_times()
    if missing_data := collector.missing_data():
        raise BackupSyncError(f"{source}: {missing_data}; let the job run for longer, with all its workers")
    if newest is not None:  # the learning rate is still tuned for the original N
        tuned_for = newest.spec.training.reference_workers or job.spec.reference_workers
        training = newest.spec.training.model_copy(update={"reference_workers": tuned_for})
        job = newest.model_copy(update={"spec": newest.spec.model_copy(update={"training": training})})
    stats = collector.stats()
    noise = mean_noise_scale(samples)
    counters = accumulator.counters
    option = server_option(job.model_dump(mode="json", by_alias=True), header.batches_per_epoch)
    balancing = counters.steps.estimate(counters.waiting.breakdown(), option)
    if header.virtual is True or not stats.working_seconds:  # virtual time does not measure communication
        return TraceStats(job, structs.replace(stats, working_seconds=0.0), noise, balancing=balancing)
    return TraceStats(job, stats, noise, collector.traffic, without_transfers.stats(), balancing)


def _without_transfers(line: Line) -> Line:
    if not isinstance(line, Gradient) or not line.busy_seconds or not line.compute_seconds:
        return line
    working = line.compute_seconds + (line.data_seconds or 0.0)
    return structs.replace(line, busy_seconds=working, arrival_seconds=working)


def require_synchronous(job: BackupSyncJob, source: str) -> None:
    """Raise BackupSyncError for an Async or a DDP job, for which backup workers cannot be planned."""
    if job.spec.is_ddp:
        raise BackupSyncError(
            f"{source}: backup workers cannot be planned for this job, because spec.program.ddp is true, and "
            "plans assume a parameter server; run it with no backup workers, and its summary and status "
            "estimate what one would save"
        )
    if job.spec.aggregation.mode is Mode.ASYNC:
        raise BackupSyncError(
            f"{source}: backup workers cannot be planned from this run, because spec.aggregation.mode is "
            "Async, which never waits for workers; run the job in another mode"
        )
