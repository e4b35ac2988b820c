"""A vectorised model of many training jobs, with the aggregator's measurement windows.

A row is one job under one rule. All rows are at the same iteration, but each has its own clock. As in a real
job, a late worker abandons its mini-batch, except for one in four, which runs to completion to measure the
step time and delays the worker's next one. Communication, the update and evaluation take no time.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import compress
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from backupsync.waiting import losses
from backupsync_client.simulate.episodes import Episode, EpisodeFactors
from backupsync_client.simulate.step_times import BLOCK, Flags, Floats, ProcessId, ScheduledKill, StepTimes

Counts = NDArray[np.int64]
ProgressCallback = Callable[[float], None]
"""A function that a simulation calls periodically with the fraction of its work that is done, from 0 to 1."""
NO_PROCESS: Final = ProcessId(attempt=0)
"""The `ProcessId` of a rank that currently has no worker."""


class Window(NamedTuple):
    """The step time statistics of one finished measurement window, on which straggler rules decide.

    A window is a period of a minimum number of iterations and seconds. Arrays are indexed by rank.
    """

    number: int
    """The position of this measurement window among those of its job, counted from 1."""
    closed: float
    """When the measurement window ended, in seconds since the job started."""
    iterations: int
    seconds: float
    iteration_p50: float
    samples: Counts
    """For each rank, the number of mini-batches whose full step time was measured in this measurement window.
    The median step time, `busy`, covers only these."""
    busy: Floats
    """Each rank's median step time in seconds, from receiving the parameters to sending the gradient; NaN if
    none was measured."""
    late: Floats
    """For each rank, the fraction of iterations in which its gradient was the last that the update waited for
    (the N-th), was dropped, or was missing."""
    accepted: Floats
    """For each rank, the fraction of the measurement window's iterations in which its gradient arrived in
    time for the update."""
    whole: Flags
    """For each rank, whether it was neither restarted nor replaced during the measurement window."""


class Block(NamedTuple):
    """The step times of a run of consecutive iterations, which the aggregator analyzes for slow workers.

    Unknown step times are NaN.
    """

    seconds: Floats
    """The duration of each iteration in this run of consecutive iterations."""
    accepted: Floats
    """The step times of the workers whose gradients arrived in time for the update, by iteration and rank;
    NaN for the others."""
    dropped: Floats
    """The step times of the mini-batches that were too late for their update but ran to completion, by the
    iteration in which they ended and by rank."""


class WindowAccumulator:
    """Collects the step times of each simulated job's current measurement window, until it is complete."""

    def __init__(self, rows: int, workers: int, iterations: int, seconds: float) -> None:
        """Open a measurement window for each of `rows` jobs.

        A window closes once it has lasted both `iterations` and `seconds`.
        """
        self._min_length = (iterations, seconds)
        self._length: Counts = np.zeros(rows, dtype=np.int64)
        self._opened: Floats = np.zeros(rows)
        self._number: Counts = np.zeros(rows, dtype=np.int64)
        self._times: Floats = np.full((rows, 2 * iterations), np.nan)
        self._busy: Floats = np.full((rows, 2 * iterations, 2 * workers), np.nan)
        self._accepted: Counts = np.zeros((rows, workers), dtype=np.int64)
        self._late: Counts = np.zeros((rows, workers), dtype=np.int64)
        self._whole: Flags = np.ones((rows, workers), dtype=bool)

    def add(self, seconds: Floats, own: Floats, carried: Floats, accepted: Flags, late: Flags) -> None:
        """Record one iteration of every simulated job in its current measurement window.

        `seconds` has each job's iteration time; the other arrays are by job and rank. `own` and `carried` are
        the step times measured in the iteration, or NaN: `own` of mini-batches that began in it, and
        `carried` of late ones from earlier iterations. `accepted` marks the first N gradients, and `late` all
        but the first N - 1.
        """
        if self._length.max() == self._times.shape[1]:
            self._times = np.concatenate([self._times, np.full_like(self._times, np.nan)], axis=1)
            self._busy = np.concatenate([self._busy, np.full_like(self._busy, np.nan)], axis=1)
        rows = np.arange(len(self._length))
        workers = own.shape[1]
        self._times[rows, self._length] = seconds
        self._busy[rows, self._length, :workers] = own
        self._busy[rows, self._length, workers:] = carried
        self._accepted += accepted
        self._late += late
        self._length += 1

    def forget(self, row: int, rank: int) -> None:
        """Discard a rank's measurements in the current window of the job `row`, as its process is new."""
        workers = self._whole.shape[1]
        self._busy[row, :, [rank, rank + workers]] = np.nan
        self._accepted[row, rank] = 0
        self._whole[row, rank] = False

    def open_number(self, row: int) -> int:
        """Return the number, from 1, of the measurement window that the simulated job `row` is in."""
        return int(self._number[row]) + 1

    def close(self, now: Floats) -> list[tuple[int, Window]]:
        """Close the measurement windows that are long enough at `now`, and open the next ones.

        Returns the row (the simulated job's index) and the statistics of each closed window.
        """
        iterations, seconds = self._min_length
        due = np.flatnonzero((self._length >= iterations) & (now - self._opened >= seconds))
        if not due.size:
            return []
        longest = int(self._length[due].max())
        workers = self._whole.shape[1]
        times = self._times[due, :longest]
        busy = self._busy[due, :longest]
        both = np.concatenate([busy[:, :, :workers], busy[:, :, workers:]], axis=1)
        samples, medians = count_and_median(both)
        _, p50 = count_and_median(times[:, :, None])
        closed = []
        for index, row in enumerate(due.tolist()):
            length = int(self._length[row])
            self._number[row] += 1
            window = Window(
                number=int(self._number[row]),
                closed=float(now[row]),
                iterations=length,
                seconds=float(now[row] - self._opened[row]),
                iteration_p50=float(p50[index, 0]),
                samples=samples[index],
                busy=medians[index],
                late=self._late[row] / length,
                accepted=self._accepted[row] / length,
                whole=self._whole[row].copy(),
            )
            closed.append((row, window))
        self._open(due, now)
        return closed

    def _open(self, rows: NDArray[np.intp], now: Floats) -> None:
        self._opened[rows] = now[rows]
        self._length[rows] = 0
        self._accepted[rows] = 0
        self._late[rows] = 0
        self._whole[rows] = True
        self._times[rows] = np.nan
        self._busy[rows] = np.nan


def count_and_median(values: Floats) -> tuple[Counts, Floats]:
    """Return the count and median of the non-NaN values along axis 1."""
    ordered = np.sort(values, axis=1)
    count: Counts = (~np.isnan(ordered)).sum(axis=1)
    low = np.maximum(count - 1, 0) // 2
    high = count // 2
    high = np.minimum(high, ordered.shape[1] - 1)
    middles = [np.take_along_axis(ordered, index[:, None, :], axis=1)[:, 0] for index in (low, high)]
    median: Floats = (middles[0] + middles[1]) / 2
    return count, median


def ignore_progress(_: float) -> None:
    """Ignore a progress report."""


def partial_progress(progress: ProgressCallback, number: int, of: int) -> ProgressCallback:
    """Return a callback that reports one part of a task to `progress` as a fraction of the whole.

    The task has `of` equal parts, and this is part `number`, counted from 0.
    """
    return lambda share: progress((number + share) / of)


class JobShape(NamedTuple):
    """The size and timing that all simulated jobs share."""

    required: int = 8
    """The number of gradients that each update averages, N."""
    backups: int = 2
    """The number of backup workers, b."""
    iterations: int = 7200
    window_iterations: int = 60
    """The fewest iterations in a measurement window, the period over which workers' step times are
    compared."""
    window_seconds: float = 120.0
    """The shortest duration of a measurement window, the period over which workers' step times are
    compared."""
    restart_seconds: float = 20.0
    """Time from an in-place restart or a crash until the worker is ready."""
    surge_seconds: float = 60.0
    """The time from the creation of a worker's replacement pod until it is ready to train."""
    cold_iterations: int = 20
    """Iterations that a new process needs to warm up (caches, compilation, allocator)."""
    cold_factor: float = 2.0
    """The factor by which a new process's steps are slower during its first `cold_iterations`."""

    @property
    def workers(self) -> int:
        """The number of all workers, including the backup workers: N + b."""
        return self.required + self.backups


class JobRow(NamedTuple):
    """One row of the simulator's arrays: a simulated job under one straggler rule.

    `job` is an index into the simulator's `step_times`, and `rule` into the caller's list of rules.
    """

    job: int
    rule: int
    required: int | None = None
    """The number of gradients per update (N) in this job; None for that of the shared `JobShape`."""
    episodes: tuple[Episode, ...] = ()


class JobSimulator:
    """Simulates many training jobs at once, each as one row of its arrays.

    The simulators in this package create it and iterate over `run` or `iterations`, on one thread. Between
    two yields, they apply a straggler rule's decisions with methods such as `restart` and `surge`. All rows
    are always at the same iteration, but each has its own clock.
    """

    def __init__(self, shape: JobShape, step_times: Sequence[StepTimes], rows: Sequence[JobRow]) -> None:
        """Start each simulated job in `rows` at time 0, with the first worker of every rank ready.

        `step_times` is indexed by `JobRow.job`.
        """
        count = len(rows)
        workers = shape.workers
        self.shape = shape
        self.rows = tuple(rows)
        self.iteration = 0
        self.now: Floats = np.zeros(count)
        self.processes = [[ProcessId()] * workers for _ in rows]
        self._required = np.array([row.required or shape.required for row in rows])
        self._ends = np.arange(count), self._required - 1
        """An index into the sorted arrival times of gradients that selects each job's N-th, which ends its
        iteration."""
        self._step_times = list(step_times)
        self._free_at: Floats = np.zeros((count, workers))
        """By simulated job and rank, the earliest time at which the worker can begin its next mini-batch."""
        self._late_step: Floats = np.full((count, workers), np.nan)
        """By job and rank, the step time of a mini-batch that missed its update, and that the worker is still
        computing; NaN if there is none."""
        self._surge_ready_at: Floats = np.full((count, workers), np.inf)
        self._cold_until: NDArray[np.int64] = np.zeros((count, workers), dtype=np.int64)
        self._seconds: Floats = np.zeros((count, BLOCK, workers))
        self._completes: Flags = np.zeros((count, BLOCK, workers), dtype=bool)
        self._deaths: dict[int, list[ScheduledKill]] = {}
        """The scheduled crashes of workers in each simulated job, by row. They are valid until that job's
        step times are generated again."""
        self.stops = [0] * count
        """For each simulated job, how often replacing a worker has stopped the whole job, as in DDP mode."""
        self._blocks = Block(
            seconds=np.zeros((count, losses.BLOCK)),
            accepted=np.full((count, losses.BLOCK, workers), np.nan),
            dropped=np.full((count, losses.BLOCK, workers), np.nan),
        )
        """Each simulated job's step times that have been collected since its last analysis for slow
        workers."""
        self._block_iterations: Counts = np.zeros(count, dtype=np.int64)
        self._block_seconds: Floats = np.zeros(count)
        self.ended_blocks: dict[int, int] = {}
        """The simulated jobs (rows) that have just completed a block, a run of iterations to analyze for slow
        workers, each with that block's number of iterations."""
        self.node_factors: Floats = np.ones((count, workers))
        """By job and rank, the current slowdown factor of the worker's node. It is 1 unless a simulation of a
        cluster sets it."""
        self._episodes = EpisodeFactors([row.episodes for row in rows], workers)
        self.windows = WindowAccumulator(count, workers, shape.window_iterations, shape.window_seconds)

    def run(self, progress: ProgressCallback = ignore_progress) -> Iterator[list[tuple[int, Window]]]:
        """Run all jobs to the end, and yield (row, statistics) pairs whenever measurement windows close.

        A row is a simulated job's index, and a window a period over which step times are compared. Restarts
        and replacements that are requested between two yields start at the end of those windows.
        """
        return filter(None, self.iterations(progress))

    def iterations(self, progress: ProgressCallback = ignore_progress) -> Iterator[list[tuple[int, Window]]]:
        """Run all jobs to the end, and yield after every iteration.

        Each value lists the measurement windows that have just closed, as (row, statistics) pairs, and may be
        empty.
        """
        while self.iteration < self.shape.iterations:
            if self.iteration % BLOCK == 0:
                progress(self.iteration / self.shape.iterations)
            yield self.advance()

    def advance(self) -> list[tuple[int, Window]]:
        """Run one iteration of every job, and return the row and statistics of each window that closes.

        A window is the period over which the workers' step times are compared.
        """
        if self.iteration % BLOCK == 0:
            self._enter_block()
        self._promote()
        self._kill()
        self._iterate()
        self.iteration += 1
        return self.windows.close(self.now)

    @property
    def ends_block(self) -> bool:
        """Whether any job has just completed a block, a run of iterations to analyze for slow workers."""
        return bool(self.ended_blocks)

    def block(self, row: int) -> Block:
        """Return the step times of the run of iterations that the job `row` has just completed.

        They are for the analysis of slow workers, and are valid until the next iteration.
        """
        return Block(*(values[row, : self.ended_blocks[row]] for values in self._blocks))

    def restart(self, row: int, rank: int) -> None:
        """Restart the process of a rank of the simulated job `row`, on the same machine."""
        process = self.processes[row][rank]
        restarted = process._replace(start=process.start + 1)
        ready_at = self.now[row] + self.shape.restart_seconds
        self._replace(row, rank, restarted, ready_at, self.shape.cold_iterations)

    def surge(self, row: int, rank: int) -> None:
        """Start a replacement pod for a rank of the job `row`, which takes over once it is ready."""
        self._surge_ready_at[row, rank] = min(
            self._surge_ready_at[row, rank], self.now[row] + self.shape.surge_seconds
        )

    def stop_and_replace(self, row: int, ranks: Sequence[int]) -> None:
        """Stop the whole simulated job `row` once while `ranks` move to new machines, as a DDP job does.

        The stop lasts `surge_seconds`. That includes the new workers' warm-up, so their first steps are not
        slower.
        """
        self.stops[row] += 1
        self.now[row] += self.shape.surge_seconds
        self._free_at[row] = self.now[row]
        self._late_step[row] = np.nan
        for rank in ranks:
            self._move(row, rank, cold_iterations=0)

    def continue_with(self, row: int, now: float, processes: Sequence[ProcessId]) -> None:
        """Set the clock and each rank's process for the next iteration of the simulated job `row`.

        `now` is in seconds since the job started. `processes` has `NO_PROCESS` for a rank without a worker;
        at least N ranks must have one.
        """
        self.now[row] = now
        changed = [rank for rank, process in enumerate(self.processes[row]) if process != processes[rank]]
        for rank in changed:
            ready_at = np.inf if processes[rank] == NO_PROCESS else now
            self._replace(row, rank, processes[rank], ready_at, cold_iterations=0)
        if len(changed) == len(processes):
            self._open_block(row)

    def cancel(self, row: int, rank: int) -> None:
        """Cancel the replacement pod that is starting for a rank of the job `row`."""
        self._surge_ready_at[row, rank] = np.inf

    def surging(self, row: int) -> Flags:
        """Return a mask of the ranks of the job `row` for which a replacement pod is starting."""
        pending: Flags = np.isfinite(self._surge_ready_at[row])
        return pending

    def ready(self, row: int) -> Flags:
        """Return a mask of the ranks of the simulated job `row` that are running, and not restarting."""
        ready: Flags = (self._free_at[row] <= self.now[row]) | ~np.isnan(self._late_step[row])
        return ready

    def slowdown(self, row: int) -> Floats:
        """Return the factor by which each rank of the simulated job `row` is now permanently slowed down."""
        return self._step_times[self.rows[row].job].slowdown(self.iteration, self.processes[row])

    def slowdown_with(self, row: int, rank: int, process: ProcessId) -> float:
        """Return the permanent slowdown factor that a rank of the job `row` would have with `process`.

        `process` identifies the worker after a restart or replacement, so this tells whether that would help.
        """
        processes = [*self.processes[row][:rank], process, *self.processes[row][rank + 1 :]]
        return float(self._step_times[self.rows[row].job].slowdown(self.iteration, processes)[rank])

    def _iterate(self) -> None:
        """Simulate one iteration of every job, which ends when its N-th gradient arrives."""
        index = self.iteration % BLOCK
        seconds = self._seconds[:, index] * self._episodes.at(self.now) * self.node_factors
        completes = self._completes[:, index]
        starts = np.maximum(self.now[:, None], self._free_at)
        arrivals = starts + seconds
        end = np.sort(arrivals, axis=1)[self._ends]
        until = end[:, None]
        accepted = arrivals <= until
        early = arrivals < until
        if np.count_nonzero(arrivals == until) != len(end):
            # Break ties by rank.
            places = np.argsort(np.argsort(arrivals, axis=1, kind="stable"), axis=1)
            accepted = places < self._required[:, None]
            early = places < self._required[:, None] - 1
        ended = self._free_at <= until
        carried = np.where(ended, self._late_step, np.nan)
        self._late_step[ended] = np.nan
        runs_on = ~accepted & completes & (starts < until)
        self._late_step[runs_on] = seconds[runs_on]
        self._free_at[runs_on] = arrivals[runs_on]
        own = np.where(accepted & completes, seconds, np.nan)
        self.windows.add(end - self.now, own, carried, accepted, ~early)
        self._add_to_blocks(end - self.now, np.where(accepted, seconds, np.nan), carried)
        self.now = end

    def _add_to_blocks(self, seconds: Floats, accepted: Floats, dropped: Floats) -> None:
        position = np.arange(len(self.rows)), self._block_iterations
        self._blocks.seconds[position] = seconds
        self._blocks.accepted[position] = accepted
        self._blocks.dropped[position] = dropped
        self._block_iterations += 1
        self._block_seconds += seconds
        iterations = self._block_iterations.tolist()
        has_ended = map(losses.ends_block, iterations, self._block_seconds.tolist())
        self.ended_blocks = dict(compress(enumerate(iterations), has_ended))
        for row in self.ended_blocks:
            self._open_block(row)

    def _open_block(self, row: int) -> None:
        self._block_iterations[row] = 0
        self._block_seconds[row] = 0.0

    def _enter_block(self) -> None:
        block = self.iteration // BLOCK
        for row, job_row in enumerate(self.rows):
            self._completes[row] = self._step_times[job_row.job].to_the_end(block)
            self._generate(row)

    def _generate(self, row: int) -> None:
        """Generate the step times and crashes of the job `row` for the current `BLOCK` iterations.

        This is needed every `BLOCK` iterations, and whenever one of the job's processes changes.
        """
        block = self.iteration // BLOCK
        step_times = self._step_times[self.rows[row].job]
        processes = self.processes[row]
        seconds = step_times.seconds(block, processes)
        iterations = np.arange(block * BLOCK, (block + 1) * BLOCK)[:, None]
        cold = (iterations < self._cold_until[row][None, :]) & (iterations >= self.iteration)
        self._seconds[row] = np.where(cold, seconds * self.shape.cold_factor, seconds)
        self._deaths[row] = step_times.deaths(block, processes)

    def _promote(self) -> None:
        due = self._surge_ready_at <= self.now[:, None]
        if due.any():
            for row, rank in np.argwhere(due).tolist():
                self._surge_ready_at[row, rank] = np.inf
                self._move(row, rank, self.shape.cold_iterations)

    def _move(self, row: int, rank: int, cold_iterations: int) -> None:
        """Replace a rank's simulated worker with a new one, which runs on a new machine and is ready now.

        Its steps are slower for `cold_iterations` iterations, while it warms up.
        """
        successor = ProcessId(self.processes[row][rank].attempt + 1)
        self._episodes.leave_machine(row, rank, float(self.now[row]))
        self._replace(row, rank, successor, self.now[row], cold_iterations)

    def _kill(self) -> None:
        for row, deaths in self._deaths.items():
            for death in deaths:
                if death.first <= self.iteration <= death.last and self.ready(row)[death.rank]:
                    self.restart(row, death.rank)

    def _replace(
        self, row: int, rank: int, process: ProcessId, ready_at: float, cold_iterations: int
    ) -> None:
        self.processes[row][rank] = process
        self._free_at[row, rank] = ready_at
        self._late_step[row, rank] = np.nan
        self._cold_until[row, rank] = self.iteration + cold_iterations
        self.windows.forget(row, rank)
        self._blocks.accepted[row, :, rank] = np.nan
        self._blocks.dropped[row, :, rank] = np.nan
        self._generate(row)
