"""Many jobs at once, iteration by iteration: the N-th arrival ends an iteration, the late are given up.

A row is one job under one rule. All rows stand at the same iteration, each at its own time. As in the real
aggregator a worker that is late abandons its batch when the iteration has its N, except one ticket in four,
which runs to its end and alone tells how long a batch takes; and whoever was still at such a batch joins the
iteration then current late. Communication, the update and evaluation take no time here.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from backupsync_client.simulate.pace import BLOCK, Death, Flags, Floats, StepTimes, Who
from backupsync_client.simulate.windows import OpenWindow, SimulatedWindow

Tell = Callable[[float], None]
"""Is told now and then which share is done."""


def silent(_: float) -> None:
    """Tell nobody."""


def part(tell: Tell, number: int, of: int) -> Tell:
    """Return what tells how far the whole is, for one of its parts, from 0."""
    return lambda share: tell((number + share) / of)


class Shape(NamedTuple):
    """What all rows have in common."""

    required: int = 8
    """N."""
    backups: int = 2
    """b."""
    iterations: int = 7200
    window_iterations: int = 60
    """A window closes when it has as many iterations ..."""
    window_seconds: float = 120.0
    """... and has lasted as long."""
    restart_seconds: float = 20.0
    """From a restart in place, or a death, until the worker asks for its next batch."""
    surge_seconds: float = 60.0
    """From the creation of a candidate until it asks for its first batch."""
    cold_iterations: int = 20
    """Iterations in which a new process is slower ..."""
    cold_factor: float = 2.0
    """... by this factor: caches, compilation, the allocator."""

    @property
    def workers(self) -> int:
        """N + b."""
        return self.required + self.backups


class JobRow(NamedTuple):
    """A job, and whose steps are applied to it."""

    job: int
    rule: int
    required: int | None = None
    """N, where it is another than that of all."""


class World:
    """Rows of jobs in lockstep."""

    def __init__(self, shape: Shape, paces: Sequence[StepTimes], rows: Sequence[JobRow]) -> None:
        """`paces` by job. Every row begins at time 0 with attempt 1 of every rank at the gate."""
        count, workers = len(rows), shape.workers
        self.shape = shape
        self.rows = tuple(rows)
        self.iteration = 0
        self.now: Floats = np.zeros(count)
        self.crews = [[Who()] * workers for _ in rows]
        self._required = np.array([row.required or shape.required for row in rows])
        self._ends = np.arange(count), self._required - 1
        """Where in ordered arrivals the iteration's end stands."""
        self._paces = list(paces)
        self._free: Floats = np.zeros((count, workers))
        self._running_on: Floats = np.full((count, workers), np.nan)
        self._candidate: Floats = np.full((count, workers), np.inf)
        self._cold_until: NDArray[np.int64] = np.zeros((count, workers), dtype=np.int64)
        self._seconds: Floats = np.zeros((count, BLOCK, workers))
        self._whole: Flags = np.zeros((count, BLOCK, workers), dtype=bool)
        self._deaths: dict[int, list[Death]] = {}
        """Of each row, until its block is drawn again."""
        self.tally = OpenWindow(count, workers, shape.window_iterations, shape.window_seconds)

    def run(self, tell: Tell = silent) -> Iterator[list[tuple[int, SimulatedWindow]]]:
        """Go on to the end; yield the windows that close, by row, each time some do.

        Restarts and surges asked for between two yields begin at the windows' end.
        """
        while self.iteration < self.shape.iterations:
            if self.iteration % BLOCK == 0:
                tell(self.iteration / self.shape.iterations)
                self._enter_block()
            self._promote()
            self._kill()
            self._iterate()
            self.iteration += 1
            closed = self.tally.close(self.now)
            if closed:
                yield closed

    def restart(self, row: int, rank: int) -> None:
        """Restart the rank's process where it stands."""
        who = self.crews[row][rank]
        self._replace(
            row, rank, who._replace(start=who.start + 1), self.now[row] + self.shape.restart_seconds
        )

    def surge(self, row: int, rank: int) -> None:
        """Create the rank's next attempt beside the present one, which it relieves once it is ready."""
        self._candidate[row, rank] = min(self._candidate[row, rank], self.now[row] + self.shape.surge_seconds)

    def cancel(self, row: int, rank: int) -> None:
        """Give the candidate up."""
        self._candidate[row, rank] = np.inf

    def surging(self, row: int) -> Flags:
        """Ranks with a candidate that is not ready yet."""
        pending: Flags = np.isfinite(self._candidate[row])
        return pending

    def ready(self, row: int) -> Flags:
        """Ranks whose process is there: not between two starts."""
        there: Flags = (self._free[row] <= self.now[row]) | ~np.isnan(self._running_on[row])
        return there

    def lasting(self, row: int) -> Floats:
        """Factor by which each rank of the row is slowed for good, now."""
        return self._paces[self.rows[row].job].lasting(self.iteration, self.crews[row])

    def lasting_were(self, row: int, rank: int, who: Who) -> float:
        """Return that factor of the rank, were `who` to hold it."""
        crew = [*self.crews[row][:rank], who, *self.crews[row][rank + 1 :]]
        return float(self._paces[self.rows[row].job].lasting(self.iteration, crew)[rank])

    def _iterate(self) -> None:
        """One iteration of every row: its N-th arrival is the next one's beginning."""
        at = self.iteration % BLOCK
        seconds, whole = self._seconds[:, at], self._whole[:, at]
        starts = np.maximum(self.now[:, None], self._free)
        arrivals = starts + seconds
        end = np.sort(arrivals, axis=1)[self._ends]
        until = end[:, None]
        accepted, early = arrivals <= until, arrivals < until
        if np.count_nonzero(arrivals == until) != len(end):
            # Arrivals at the same instant have an order too: that of ranks.
            places = np.argsort(np.argsort(arrivals, axis=1, kind="stable"), axis=1)
            accepted, early = places < self._required[:, None], places < self._required[:, None] - 1
        ended = self._free <= until
        carried = np.where(ended, self._running_on, np.nan)
        self._running_on[ended] = np.nan
        runs_on = ~accepted & whole & (starts < until)
        self._running_on[runs_on] = seconds[runs_on]
        self._free[runs_on] = arrivals[runs_on]
        own = np.where(accepted & whole, seconds, np.nan)
        self.tally.add(end - self.now, own, carried, accepted, ~early)
        self.now = end

    def _enter_block(self) -> None:
        block = self.iteration // BLOCK
        for row, which in enumerate(self.rows):
            self._whole[row] = self._paces[which.job].to_the_end(block)
            self._pace(row)

    def _pace(self, row: int) -> None:
        """Draw the row's block again: who holds a rank has changed, or the block is new."""
        block, pace, crew = self.iteration // BLOCK, self._paces[self.rows[row].job], self.crews[row]
        seconds = pace.seconds(block, crew)
        at = np.arange(block * BLOCK, (block + 1) * BLOCK)[:, None]
        cold = (at < self._cold_until[row][None, :]) & (at >= self.iteration)
        self._seconds[row] = np.where(cold, seconds * self.shape.cold_factor, seconds)
        self._deaths[row] = pace.deaths(block, crew)

    def _promote(self) -> None:
        due = self._candidate <= self.now[:, None]
        if due.any():
            for row, rank in np.argwhere(due).tolist():
                who = self.crews[row][rank]
                self._candidate[row, rank] = np.inf
                self._replace(row, rank, Who(who.attempt + 1), self.now[row])

    def _kill(self) -> None:
        for row, deaths in self._deaths.items():
            for death in deaths:
                if death.first <= self.iteration <= death.last and self.ready(row)[death.rank]:
                    self.restart(row, death.rank)

    def _replace(self, row: int, rank: int, who: Who, ready_at: float) -> None:
        self.crews[row][rank] = who
        self._free[row, rank] = ready_at
        self._running_on[row, rank] = np.nan
        self._cold_until[row, rank] = self.iteration + self.shape.cold_iterations
        self.tally.forget(row, rank)
        self._pace(row)
