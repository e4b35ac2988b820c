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
"""Called periodically with the completed fraction."""
NO_PROCESS: Final = ProcessId(attempt=0)
"""Stands for a rank that has no worker."""


class Window(NamedTuple):
    """The statistics of a closed window. Arrays are indexed by rank."""

    number: int
    """Counted from 1."""
    closed: float
    """Seconds since the job started."""
    iterations: int
    seconds: float
    iteration_p50: float
    samples: Counts
    """Number of mini-batches that ran to completion in the window; `busy` covers only these."""
    busy: Floats
    """Median seconds from parameters to COMMIT; NaN without a sample."""
    late: Floats
    """Fraction of iterations in which the rank's gradient was the N-th, dropped or missing."""
    accepted: Floats
    """Fraction of iterations in which the rank's gradient was accepted."""
    whole: Flags
    """Whether the rank kept the same process throughout the window."""


class Block(NamedTuple):
    """The iterations that the attribution of waiting analyzes together. Unknown step times are NaN."""

    seconds: Floats
    """The duration of each iteration."""
    accepted: Floats
    """The step times of accepted gradients, by iteration and rank."""
    dropped: Floats
    """The same for the late mini-batches that ran to completion, in the iteration in which they ended."""


class WindowAccumulator:
    """Accumulates the current window of every row."""

    def __init__(self, rows: int, workers: int, iterations: int, seconds: float) -> None:
        """A window closes once it has lasted both `iterations` and `seconds`."""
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
        """Record one iteration of every row.

        `own` and `carried` are the step times of completed mini-batches from this and from earlier
        iterations.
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
        """Discard the rank's data after its process was replaced."""
        workers = self._whole.shape[1]
        self._busy[row, :, [rank, rank + workers]] = np.nan
        self._accepted[row, rank] = 0
        self._whole[row, rank] = False

    def open_number(self, row: int) -> int:
        """Return the number of the row's window that is open."""
        return int(self._number[row]) + 1

    def close(self, now: Floats) -> list[tuple[int, Window]]:
        """Return the complete windows with their rows, and open the next ones."""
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
    """Return the progress callback for part `number` (from 0) of `of` equal parts."""
    return lambda share: progress((number + share) / of)


class JobShape(NamedTuple):
    """The size and timing that all simulated jobs share."""

    required: int = 8
    """N."""
    backups: int = 2
    """b."""
    iterations: int = 7200
    window_iterations: int = 60
    """Minimum iterations per window."""
    window_seconds: float = 120.0
    """Minimum duration of a window."""
    restart_seconds: float = 20.0
    """Time from an in-place restart or a crash until the worker is ready."""
    surge_seconds: float = 60.0
    """Time from the creation of a new pod until it is ready."""
    cold_iterations: int = 20
    """Iterations that a new process needs to warm up (caches, compilation, allocator)."""
    cold_factor: float = 2.0
    """Slowdown during the warm-up."""

    @property
    def workers(self) -> int:
        """N + b."""
        return self.required + self.backups


class JobRow(NamedTuple):
    """One job under one rule."""

    job: int
    rule: int
    required: int | None = None
    """Overrides the shape's N."""
    episodes: tuple[Episode, ...] = ()


class JobSimulator:
    """Advances all rows in lockstep."""

    def __init__(self, shape: JobShape, step_times: Sequence[StepTimes], rows: Sequence[JobRow]) -> None:
        """`step_times` is indexed by job. Every row starts at time 0 with attempt 1 of every rank ready."""
        count = len(rows)
        workers = shape.workers
        self.shape = shape
        self.rows = tuple(rows)
        self.iteration = 0
        self.now: Floats = np.zeros(count)
        self.processes = [[ProcessId()] * workers for _ in rows]
        self._required = np.array([row.required or shape.required for row in rows])
        self._ends = np.arange(count), self._required - 1
        """Index of each row's N-th arrival in the sorted arrivals."""
        self._step_times = list(step_times)
        self._free_at: Floats = np.zeros((count, workers))
        """When each worker can begin its next mini-batch."""
        self._late_step: Floats = np.full((count, workers), np.nan)
        """The duration of the late mini-batch that a worker is completing; NaN without one."""
        self._surge_ready_at: Floats = np.full((count, workers), np.inf)
        self._cold_until: NDArray[np.int64] = np.zeros((count, workers), dtype=np.int64)
        self._seconds: Floats = np.zeros((count, BLOCK, workers))
        self._completes: Flags = np.zeros((count, BLOCK, workers), dtype=bool)
        self._deaths: dict[int, list[ScheduledKill]] = {}
        """Pending kills by row, valid until the row's block is generated again."""
        self.stops = [0] * count
        """How often a replacement has stopped each row's whole job."""
        self._blocks = Block(
            seconds=np.zeros((count, losses.BLOCK)),
            accepted=np.full((count, losses.BLOCK, workers), np.nan),
            dropped=np.full((count, losses.BLOCK, workers), np.nan),
        )
        """The current block of every row."""
        self._block_iterations: Counts = np.zeros(count, dtype=np.int64)
        self._block_seconds: Floats = np.zeros(count)
        self.ended_blocks: dict[int, int] = {}
        """By row, the iterations of the blocks that the last iteration has completed."""
        self.node_factors: Floats = np.ones((count, workers))
        """On a finite cluster, the current slowdown of each rank's node."""
        self._episodes = EpisodeFactors([row.episodes for row in rows], workers)
        self.windows = WindowAccumulator(count, workers, shape.window_iterations, shape.window_seconds)

    def run(self, progress: ProgressCallback = ignore_progress) -> Iterator[list[tuple[int, Window]]]:
        """Run to the end, yielding (row, window) pairs whenever windows close.

        Restarts and surges requested between two yields start at the end of those windows.
        """
        return filter(None, self.iterations(progress))

    def iterations(self, progress: ProgressCallback = ignore_progress) -> Iterator[list[tuple[int, Window]]]:
        """Like `run`, but yield after every iteration, even if it has closed no window."""
        while self.iteration < self.shape.iterations:
            if self.iteration % BLOCK == 0:
                progress(self.iteration / self.shape.iterations)
            yield self.advance()

    def advance(self) -> list[tuple[int, Window]]:
        """Run one iteration of every row, and return the windows that it closes."""
        if self.iteration % BLOCK == 0:
            self._enter_block()
        self._promote()
        self._kill()
        self._iterate()
        self.iteration += 1
        return self.windows.close(self.now)

    @property
    def ends_block(self) -> bool:
        """Whether the last iteration has completed the block of any row."""
        return bool(self.ended_blocks)

    def block(self, row: int) -> Block:
        """Return the row's block that has just ended. It is valid until the next iteration."""
        return Block(*(values[row, : self.ended_blocks[row]] for values in self._blocks))

    def restart(self, row: int, rank: int) -> None:
        """Restart the rank's process in place."""
        process = self.processes[row][rank]
        restarted = process._replace(start=process.start + 1)
        ready_at = self.now[row] + self.shape.restart_seconds
        self._replace(row, rank, restarted, ready_at, self.shape.cold_iterations)

    def surge(self, row: int, rank: int) -> None:
        """Create a surge replica, which replaces the rank's process once it is ready."""
        self._surge_ready_at[row, rank] = min(
            self._surge_ready_at[row, rank], self.now[row] + self.shape.surge_seconds
        )

    def stop_and_replace(self, row: int, ranks: Sequence[int]) -> None:
        """Stop the whole job once while these ranks move to new machines, as a DDP job does.

        The stop is all that this costs: it includes the warm-up.
        """
        self.stops[row] += 1
        self.now[row] += self.shape.surge_seconds
        self._free_at[row] = self.now[row]
        self._late_step[row] = np.nan
        for rank in ranks:
            self._move(row, rank, cold_iterations=0)

    def continue_with(self, row: int, now: float, processes: Sequence[ProcessId]) -> None:
        """Begin the row's next iteration at `now` with these processes, of which at least N must exist."""
        self.now[row] = now
        changed = [rank for rank, process in enumerate(self.processes[row]) if process != processes[rank]]
        for rank in changed:
            ready_at = np.inf if processes[rank] == NO_PROCESS else now
            self._replace(row, rank, processes[rank], ready_at, cold_iterations=0)
        if len(changed) == len(processes):
            self._open_block(row)

    def cancel(self, row: int, rank: int) -> None:
        """Cancel the rank's surge replica."""
        self._surge_ready_at[row, rank] = np.inf

    def surging(self, row: int) -> Flags:
        """Return a mask of the ranks with a pending surge replica."""
        pending: Flags = np.isfinite(self._surge_ready_at[row])
        return pending

    def ready(self, row: int) -> Flags:
        """Return a mask of the ranks that are not restarting."""
        ready: Flags = (self._free_at[row] <= self.now[row]) | ~np.isnan(self._late_step[row])
        return ready

    def slowdown(self, row: int) -> Floats:
        """Return the current permanent slowdown of each rank."""
        return self._step_times[self.rows[row].job].slowdown(self.iteration, self.processes[row])

    def slowdown_with(self, row: int, rank: int, process: ProcessId) -> float:
        """Return the permanent slowdown that the rank would have with the given `process`."""
        processes = [*self.processes[row][:rank], process, *self.processes[row][rank + 1 :]]
        return float(self._step_times[self.rows[row].job].slowdown(self.iteration, processes)[rank])

    def _iterate(self) -> None:
        """Advance every row by one iteration."""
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
        """Generate the row's step times for a new block or after a process changed."""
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
        """Let the rank's next attempt take over, on a new machine."""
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
