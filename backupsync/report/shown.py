"""What a run shows of its machines, line by line: all that a division into N and b is judged by."""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct, structs

from backupsync.errors import BackupSyncError
from backupsync.noise import NoiseSample, over_training
from backupsync.report.sums import Sums
from backupsync.spec import AggregationSpec, BackupSyncJob, Mode
from backupsync.spec.stragglers import FULL_BATCH_SHARE
from backupsync.trace import Gradient, Header, Iteration, Line, Resized, Resumed, Summary

_PATIENCE: Final = 30
"""Iterations after which a live worker that has finished nothing is taken to need as long as all of them."""
_KEPT: Final = 1000
"""Step times of a rank that are taken from a trace."""


class Shown(Struct, frozen=True, kw_only=True):
    """What a run has shown."""

    times: Mapping[int, Sequence[float]]
    """Seconds that each rank took from the parameters to its gradient, where nobody cut it short."""
    iteration_seconds: float
    """Mean."""
    arrivals: Sequence[float]
    """Mean time to the first gradient of an iteration, the second, ... up to N."""
    finishing: float = 0.0
    """Share of late mini-batches that are computed to their end."""
    working_seconds: float = 0.0
    """Of an iteration, what its slowest accepted worker reads and computes; 0 where nobody says."""


class StepWatch:
    """Keeps the newest step times of each rank, and the mean arrivals since N or b last changed."""

    def __init__(self, aggregation: AggregationSpec, kept: int) -> None:
        """`kept`: step times of one rank."""
        self.workers, self.machines = aggregation.workers, aggregation.total
        self._abandons, self._kept = aggregation.abandon_late, kept
        self._times: dict[int, tuple[int, deque[float]]] = {}
        """Of each rank: its newest attempt, which may stand on another machine, and the times of that."""
        self._won: dict[int, deque[float]] = {}
        """Times of mini-batches that might have been cut short: a worker's slow ones are missing."""
        self._running: list[float] = []
        self._longest = 0.0
        self._warm = False
        """The first iteration is over: it waits for programs that start."""
        self.begin_anew()

    def begin_anew(self) -> None:
        """Forget the arrivals."""
        self._iterations, self._seconds, self._arrivals = 0, 0.0, [0.0] * self.workers
        self._working = 0.0

    def on(self, line: Line) -> None:
        """Take note of a line of the trace."""
        if isinstance(line, Gradient):
            self._gradient(line)
        elif isinstance(line, Iteration):
            self._iteration(line)
        elif isinstance(line, Resized):
            self.resize(line.required, line.backups)
        elif isinstance(line, Summary) and (sizes := Sums.load(line).sizes):
            self.resize(*sizes[-1][1:])
        elif isinstance(line, Resumed):
            self._running, self._warm = [], False

    def resize(self, workers: int, backups: int) -> None:
        """N and b are these from now on."""
        if (workers, workers + backups) != (self.workers, self.machines):
            self.workers, self.machines = workers, workers + backups
            self.begin_anew()

    def make_do(self) -> None:
        """Where a run was too short to time every worker fairly, take the times that there are."""
        if self._iterations < _PATIENCE:
            self._times = {rank: (0, times) for rank, times in self._won.items()} | self._times

    def lack(self) -> str:
        """Say what is still to be seen; nothing once `shown` can be asked."""
        if not self._iterations:
            return f"no iteration with N = {self.workers} has been timed yet"
        if self._iterations >= _PATIENCE:
            return ""
        unseen = next((rank for rank in range(self.machines) if rank not in self._times), None)
        return "" if unseen is None else f"worker {unseen} has computed no mini-batch to its end yet"

    def shown(self) -> Shown:
        """Return what was seen."""
        return Shown(
            times={
                rank: list(self._times[rank][1]) if rank in self._times else [self._seconds]
                for rank in range(self.machines)
            },
            iteration_seconds=self._seconds / self._iterations,
            arrivals=[seconds / self._iterations for seconds in self._arrivals],
            finishing=1 / FULL_BATCH_SHARE if self._abandons else 1.0,
            working_seconds=self._working / self._iterations,
        )

    def _gradient(self, line: Gradient) -> None:
        if line.outcome == "accepted":
            self._running.append(line.arrival_seconds or 0.0)
            self._longest = max(self._longest, (line.compute_seconds or 0.0) + (line.data_seconds or 0.0))
        uncensored = line.to_the_end or not self._abandons or self.workers == self.machines
        if not (self._warm and line.busy_seconds and line.reason in (None, "late")):
            return
        if not uncensored:
            self._won.setdefault(line.rank, deque(maxlen=_PATIENCE)).append(line.busy_seconds)
            return
        attempt, times = self._times.get(line.rank, (0, None))
        if times is None or line.attempt > attempt:
            self._times[line.rank] = (line.attempt, deque([line.busy_seconds], self._kept))
        elif line.attempt == attempt:
            times.append(line.busy_seconds)

    def _iteration(self, line: Iteration) -> None:
        if self._warm and len(self._running) == self.workers and line.live >= self.machines:
            self._iterations += 1
            self._seconds += line.seconds
            self._working += self._longest
            self._arrivals = [so_far + new for so_far, new in zip(self._arrivals, self._running, strict=True)]
        self._running, self._longest, self._warm = [], 0.0, True


class Seen(NamedTuple):
    """All that a trace says about a division."""

    job: BackupSyncJob
    shown: Shown
    noise_scale: float | None
    """Over all its updates; None where none of them was looked at."""


def seen_in(lines: Iterable[Line], source: str, newest: BackupSyncJob | None = None) -> Seen:
    """Read a trace; `source` names it in errors. Raises BackupSyncError.

    `newest`: the manifest, where it is not the one in the header.
    """
    rest = iter(lines)
    header = next(rest, None)
    if not isinstance(header, Header):
        raise BackupSyncError(f"{source}: its trace has no header: name a run that has begun, and all of it")
    job = BackupSyncJob.model_validate(header.manifest)
    require_waiting(job, source)
    watch = StepWatch(job.spec.aggregation, _KEPT)
    samples: list[tuple[int, NoiseSample]] = []
    for line in rest:
        watch.on(line)
        if isinstance(line, Iteration) and isinstance(line.noise, NoiseSample):
            samples.append((line.accepted, line.noise))
    watch.make_do()
    if lack := watch.lack():
        raise BackupSyncError(f"{source}: {lack}: let it run for longer, with all its workers")
    if newest is not None:  # its rate is still that for the N it began with
        tuned_for = newest.spec.training.reference_workers or job.spec.reference_workers
        training = newest.spec.training.model_copy(update={"reference_workers": tuned_for})
        job = newest.model_copy(update={"spec": newest.spec.model_copy(update={"training": training})})
    shown = watch.shown()
    if header.virtual is True:  # it says nothing of what an exchange takes
        shown = structs.replace(shown, working_seconds=0.0)
    return Seen(job, shown, over_training(samples))


def require_waiting(job: BackupSyncJob, source: str) -> None:
    """Raise BackupSyncError for a job whose updates wait for nobody."""
    if job.spec.aggregation.mode is Mode.ASYNC:
        raise BackupSyncError(f"{source}: spec.aggregation.mode Async waits for nobody: run it with another")
