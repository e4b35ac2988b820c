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

from backupsync.analysis.waiting import lost_time as losses
from backupsync_client.simulate.step_times import (
    BLOCK,
    Episode,
    EpisodeFactors,
    Flags,
    Floats,
    ProcessId,
    ScheduledKill,
    StepTimes,
)

Counts = NDArray[np.int64]
ProgressCallback = Callable[[float], None]
NO_PROCESS: Final = ProcessId(attempt=0)


class Window(NamedTuple):
    """The statistics of one finished window, on which rules decide. Arrays are indexed by rank."""

    number: int
    """The position of this measurement window among those of its job, counted from 1."""
    iterations: int
    seconds: float
    iteration_p50: float
    samples: Counts
    """The mini-batches whose full step time was measured, which are all that `busy` covers."""
    busy: Floats
    """The median step time in seconds; NaN if none was measured."""
    late_ratio: Floats
    """The fraction of iterations in which the rank's gradient was the N-th, dropped or missing."""
    accepted_ratio: Floats
    same_process: Flags


class Block(NamedTuple):
    """The step times of one block, by iteration and rank. Unknown ones are NaN."""

    seconds: Floats
    accepted: Floats
    """The step times of accepted gradients."""
    dropped: Floats
    """Those of late mini-batches that ran to completion, in the iteration in which they ended."""


class WindowAccumulator:
    """Collects the step times of each simulated job's current measurement window, until it is complete."""

    def __init__(self, rows: int, workers: int, iterations: int, seconds: float) -> None:
        """Open a window for each row. It closes once it has lasted both `iterations` and `seconds`."""
        self._min_length = (iterations, seconds)
        self._length: Counts = np.zeros(rows, dtype=np.int64)
        self._opened: Floats = np.zeros(rows)
        self._number: Counts = np.zeros(rows, dtype=np.int64)
        self._times: Floats = np.full((rows, 2 * iterations), np.nan)
        self._busy: Floats = np.full((rows, 2 * iterations, 2 * workers), np.nan)
        self._accepted: Counts = np.zeros((rows, workers), dtype=np.int64)
        self._late: Counts = np.zeros((rows, workers), dtype=np.int64)
        self._same_process: Flags = np.ones((rows, workers), dtype=bool)

    def add(self, seconds: Floats, own: Floats, carried: Floats, accepted: Flags, late: Flags) -> None:
        """Record one iteration of every row; all arrays but `seconds` are by row and rank.

        `own` has the step times of mini-batches that began in the iteration, and `carried` those of earlier
        ones. `accepted` marks the first N gradients, and `late` all but the first N - 1.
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
        workers = self._same_process.shape[1]
        self._busy[row, :, [rank, rank + workers]] = np.nan
        self._accepted[row, rank] = 0
        self._same_process[row, rank] = False

    def open_number(self, row: int) -> int:
        """Return the number, from 1, of the measurement window that the simulated job `row` is in."""
        return int(self._number[row]) + 1

    def close(self, now: Floats) -> list[tuple[int, Window]]:
        """Close and return by row the windows that are long enough at `now`, and open the next ones."""
        iterations, seconds = self._min_length
        due = np.flatnonzero((self._length >= iterations) & (now - self._opened >= seconds))
        if not due.size:
            return []
        longest = int(self._length[due].max())
        workers = self._same_process.shape[1]
        times = self._times[due, :longest]
        busy = self._busy[due, :longest]
        both = np.concatenate([busy[:, :, :workers], busy[:, :, workers:]], axis=1)
        samples, medians = _count_and_median(both)
        _, p50 = _count_and_median(times[:, :, None])
        closed = []
        for index, row in enumerate(due.tolist()):
            length = int(self._length[row])
            self._number[row] += 1
            window = Window(
                number=int(self._number[row]),
                iterations=length,
                seconds=float(now[row] - self._opened[row]),
                iteration_p50=float(p50[index, 0]),
                samples=samples[index],
                busy=medians[index],
                late_ratio=self._late[row] / length,
                accepted_ratio=self._accepted[row] / length,
                same_process=self._same_process[row].copy(),
            )
            closed.append((row, window))
        self._open(due, now)
        return closed

    def _open(self, rows: NDArray[np.intp], now: Floats) -> None:
        self._opened[rows] = now[rows]
        self._length[rows] = 0
        self._accepted[rows] = 0
        self._late[rows] = 0
        self._same_process[rows] = True
        self._times[rows] = np.nan
        self._busy[rows] = np.nan


def _count_and_median(values: Floats) -> tuple[Counts, Floats]:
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
    """Return a callback that reports part `number` (from 0) of `of` equal parts to `progress`."""
    return lambda share: progress((number + share) / of)


class JobShape(NamedTuple):
    """The size and timing that all simulated jobs share."""

    required: int = 8
    backups: int = 2
    iterations: int = 7200
    window_iterations: int = 60
    window_seconds: float = 120.0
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
    """One row: `job` indexes the simulator's `step_times`, and `rule` the caller's list of rules."""

    job: int
    rule: int
    required: int | None = None
    """The number of gradients per update (N) in this job; None for that of the shared `JobShape`."""
    episodes: tuple[Episode, ...] = ()


class JobSimulator:
    """Simulates many training jobs at once, each as one row of its arrays.

    The simulators in this package create it and iterate over `iterations`, on one thread. Between
    two yields, they apply a straggler rule's decisions with methods such as `restart` and `surge`. All rows
    are always at the same iteration, but each has its own clock.
    """

    def __init__(self, shape: JobShape, step_times: Sequence[StepTimes], rows: Sequence[JobRow]) -> None:
        count = len(rows)
        workers = shape.workers
        self.shape = shape
        self.rows = tuple(rows)
        self.iteration = 0
        self.now: Floats = np.zeros(count)
        self.processes = [[ProcessId()] * workers for _ in rows]
        self._required = np.array([row.required or shape.required for row in rows])
        self._ends = np.arange(count), self._required - 1
        """Selects each row's N-th gradient, which ends its iteration, from the sorted arrival times."""
        self._step_times = list(step_times)
        self._free_at: Floats = np.zeros((count, workers))
        """By simulated job and rank, the earliest time at which the worker can begin its next mini-batch."""
        self._late_step: Floats = np.full((count, workers), np.nan)
        """By row and rank, the step time of a late mini-batch that is still being computed, or NaN."""
        self._surge_ready_at: Floats = np.full((count, workers), np.inf)
        self._cold_until: NDArray[np.int64] = np.zeros((count, workers), dtype=np.int64)
        self._seconds: Floats = np.zeros((count, BLOCK, workers))
        self._completes: Flags = np.zeros((count, BLOCK, workers), dtype=bool)
        self._deaths: dict[int, list[ScheduledKill]] = {}
        """Each row's scheduled crashes, which are valid until its step times are generated again."""
        self.stops = [0] * count
        """For each simulated job, how often replacing a worker has stopped the whole job, as in DDP mode."""
        self._blocks = Block(
            seconds=np.zeros((count, losses.BLOCK)),
            accepted=np.full((count, losses.BLOCK, workers), np.nan),
            dropped=np.full((count, losses.BLOCK, workers), np.nan),
        )
        """Each row's step times since its last complete block."""
        self._block_iterations: Counts = np.zeros(count, dtype=np.int64)
        self._block_seconds: Floats = np.zeros(count)
        self.ended_blocks: dict[int, int] = {}
        """The rows that have just completed a block, each with its number of iterations."""
        self.node_factors: Floats = np.ones((count, workers))
        """By row and rank, the slowdown of the worker's node, which a simulated cluster sets."""
        self._episodes = EpisodeFactors([row.episodes for row in rows], workers)
        self.windows = WindowAccumulator(count, workers, shape.window_iterations, shape.window_seconds)

    def iterations(self, progress: ProgressCallback = ignore_progress) -> Iterator[list[tuple[int, Window]]]:
        """Run all jobs to the end, and yield the (row, window) pairs that each iteration closes."""
        while self.iteration < self.shape.iterations:
            if self.iteration % BLOCK == 0:
                progress(self.iteration / self.shape.iterations)
            yield self.advance()

    def advance(self) -> list[tuple[int, Window]]:
        """Run one iteration of every job, and return the (row, window) pairs that it closes."""
        if self.iteration % BLOCK == 0:
            self._enter_block()
        self._promote()
        self._kill()
        self._iterate()
        self.iteration += 1
        return self.windows.close(self.now)

    def block(self, row: int) -> Block:
        """Return the block that `row` has just completed. It is valid until the next iteration."""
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
        """Stop `row` for `surge_seconds`, including warm-up, while `ranks` move, as a DDP job does."""
        self.stops[row] += 1
        self.now[row] += self.shape.surge_seconds
        self._free_at[row] = self.now[row]
        self._late_step[row] = np.nan
        for rank in ranks:
            self._move(row, rank, cold_iterations=0)

    def continue_with(self, row: int, now: float, processes: Sequence[ProcessId]) -> None:
        """Set the clock and the processes of `row`, of which at least N must not be `NO_PROCESS`."""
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
        """Return the permanent slowdown of a rank with `process`, which tells if a remedy would help."""
        processes = [*self.processes[row][:rank], process, *self.processes[row][rank + 1 :]]
        return float(self._step_times[self.rows[row].job].slowdown(self.iteration, processes)[rank])

    def _iterate(self) -> None:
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
        """Generate the step times and crashes of `row`, for a new block or a changed process."""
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
        """Replace a worker by one on a new machine, which is ready now but slower for a while."""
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
