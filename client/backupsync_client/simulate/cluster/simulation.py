"""Runs jobs on a finite cluster, beside the same jobs without replacements and on healthy machines.

`JobSimulator` times the iterations of all three. Before each iteration it is told which workers train on
which nodes, and afterwards the backend catches up with its clock.
"""

from collections.abc import Sequence
from typing import Final

from msgspec import Struct, structs

from backupsync.inject import Profile
from backupsync.planner.stragglers.samples import Samples
from backupsync_client.simulate.cluster.backend import SCRAPE_SECONDS, Backend
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scheduler import Cluster
from backupsync_client.simulate.job_model import (
    NO_PROCESS,
    JobRow,
    JobShape,
    JobSimulator,
    ProgressCallback,
    Window,
    ignore_progress,
)
from backupsync_client.simulate.step_times import BLOCK, StepTimes
from backupsync_client.simulate.straggler_rules import EPOCH, START_TIME, LossMetrics, window_samples

TICK_SECONDS: Final = 5.0
"""The interval at which the cluster and the operator act, which stands for their latency."""
NO_PROGRESS: Final = "NoProgress"
"""The failure of a job that the operator keeps running, but that has reached no new step for a day."""
_NO_PROGRESS_SECONDS: Final = 86_400.0


class Event(Struct, frozen=True):
    """A Kubernetes event that the simulated operator has emitted for a job."""

    seconds: float
    """When the event was emitted, in seconds since the job began to train."""
    reason: str
    message: str


class JobResult(Struct, frozen=True, kw_only=True, rename="camel"):
    """The outcome of one job on a simulated cluster. Its times count from the first iteration."""

    seconds: float
    """The time from the start of training until the job finished or failed."""
    seconds_healthy: float
    seconds_without: float
    """The training time that the same job would take if no worker were ever replaced."""
    replacements: int
    withdrawals: int
    """The number of replacement pods that were deleted before they had trained."""
    repeated_steps: int
    failure: str | None
    events: tuple[Event, ...]


def simulate_jobs(
    job: Job, cluster: Cluster, profiles: Sequence[Profile], progress: ProgressCallback = ignore_progress
) -> list[JobResult]:
    """Simulate the job, which must fit on the cluster, once with the step times of each profile."""
    count = len(profiles)
    window = job.stragglers.window
    shape = JobShape(job.workers, job.backups, job.iterations, window.iterations, window.seconds)
    step_times = [StepTimes(profile, job.pods, job.step_seconds) for profile in profiles]
    rows = [JobRow(index, variant) for variant in range(3) for index in range(count)]
    rows_without = range(count, 2 * count)
    healthy_rows = range(2 * count, 3 * count)
    world = JobSimulator(shape, step_times, rows)
    runs = [_Run(job, cluster, world, row) for row in range(count)]
    first_nodes = [cluster.nodes[rank // cluster.slots] for rank in range(job.pods)]
    while world.iteration < job.iterations:
        if world.iteration % BLOCK == 0:
            progress(world.iteration / job.iterations)
        for row in rows_without:
            now = float(world.now[row])
            world.node_factors[row] = [node.slowdown_at(now) for node in first_nodes]
        _iterate(world, runs)
    seconds = world.now.tolist()
    while any(run.is_running for run in runs):  # these have repeated steps
        _iterate(world, runs)
    return [
        run.result(seconds_healthy=seconds[healthy], seconds_without=seconds[without])
        for run, healthy, without in zip(runs, healthy_rows, rows_without, strict=True)
    ]


def _iterate(world: JobSimulator, runs: Sequence["_Run"]) -> None:
    for run in runs:
        run.begin_iteration()
    windows = dict(world.advance())
    for row, run in enumerate(runs):
        run.end_iteration(windows.get(row))


class _Run:
    """Couples one job's simulated iterations (a row of `JobSimulator`) with its simulated operator."""

    def __init__(self, job: Job, cluster: Cluster, world: JobSimulator, row: int) -> None:
        self._job = job
        self._world = world
        self._row = row
        self._backend = Backend(job, cluster)
        self._training = self._backend.training
        self._metrics = LossMetrics()
        self._latest_window = Samples(at=START_TIME, epoch=EPOCH)
        self._scraped = self._latest_window
        self._now = START_TIME
        self._next_tick = START_TIME
        self._highest_step = 0
        self._progressed_at = START_TIME
        self._replacements = 0
        self._failure: str | None = None
        self._wait_for_workers()
        self._began = self._now
        self._backend.scheduler.training_began = self._now

    @property
    def is_running(self) -> bool:
        return self._failure is None and self._training.steps < self._job.iterations

    def begin_iteration(self) -> None:
        """Run the cluster until the job can train, then give `JobSimulator` the live workers' slowdowns."""
        self._wait_for_workers()
        if not self.is_running:
            return
        seconds = self._now - self._began
        processes = [NO_PROCESS] * self._job.pods
        factors = [1.0] * self._job.pods
        for rank, member in self._training.live().items():
            processes[rank] = member.process
            factors[rank] = self._backend.scheduler.nodes[member.pod.node].slowdown_at(seconds)
            self._replacements += member.pod.id.attempt > 1 and not member.pod.has_trained
            member.pod.has_trained = True
        self._world.continue_with(self._row, seconds, processes)
        self._world.node_factors[self._row] = factors
        self._training.is_in_step = True

    def end_iteration(self, window: Window | None) -> None:
        """Run the cluster up to the end of the iteration, which has closed `window`, if any."""
        end = self._began + float(self._world.now[self._row])
        while self.is_running and self._next_tick < end:
            self._tick()
        if not self.is_running:
            return
        self._now = end
        if self._training.is_in_step:  # its ranks were not killed
            self._training.end_step(end)
        if self._training.steps > self._highest_step:
            self._highest_step = self._training.steps
            self._progressed_at = end
        processes = self._world.processes[self._row]
        if self._row in self._world.ended_blocks:
            self._metrics.take(self._world.block(self._row), tuple(processes))
        if window is not None:
            self._latest_window = window_samples(window, processes, end)

    def result(self, *, seconds_healthy: float, seconds_without: float) -> JobResult:
        events = (Event(at - self._began, event.reason, event.message) for at, event in self._backend.events)
        return JobResult(
            seconds=self._now - self._began,
            seconds_healthy=seconds_healthy,
            seconds_without=seconds_without,
            replacements=self._replacements,
            withdrawals=self._backend.withdrawals,
            repeated_steps=self._training.repeated_steps,
            failure=self._failure,
            events=tuple(events),
        )

    def _wait_for_workers(self) -> None:
        while self.is_running and not self._training.can_train():
            self._tick()

    def _tick(self) -> None:
        self._now = self._next_tick
        self._next_tick += TICK_SECONDS
        if (self._now - START_TIME) % SCRAPE_SECONDS == 0:
            self._scraped = structs.replace(
                self._latest_window,
                at=self._now,
                blocks=self._metrics.slow_workers.blocks,
                slow_workers=self._metrics.slow_workers.current(),
                examples=self._training.iteration * self._job.workers,
            )
        self._backend.advance(self._now, self._scraped)
        if self._backend.failure is not None:
            self._failure = self._backend.failure
        elif self._now - self._progressed_at > _NO_PROGRESS_SECONDS:
            self._failure = NO_PROGRESS
