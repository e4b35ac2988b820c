"""A job of three workers, N = 2, b = 1, whose lines make windows of four iterations."""

from collections.abc import Iterable

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.metrics.window_stats import Window
from backupsync.trace import Gradient, Iteration, Line, Membership
from backupsync_aggregator.round.events import MemberId

A, B, C = MemberId(0, 0), MemberId(1, 0), MemberId(2, 0)


class Job:
    """Emits the trace lines of a job; an iteration takes one second."""

    def __init__(self, iterations: int = 4, seconds: float = 0.0, *, is_async: bool = False) -> None:
        self.maker = WindowBuilder(iterations, seconds, is_async=is_async)
        self.windows: list[Window] = []
        self.now, self.iteration = 0.0, 0

    def emit(self, line: Line) -> None:
        if (window := self.maker.on(line)) is not None:
            self.windows.append(window)

    def member(self, who: MemberId, event: str = "joined", start: int = 0) -> None:
        rank, attempt = who
        self.emit(
            Membership(
                at=self.now, iteration=self.iteration, rank=rank, attempt=attempt, start=start, event=event
            )
        )

    def gradient(self, who: MemberId, outcome: str = "accepted", busy: float | None = 1.0, **more) -> None:
        rank, attempt = who
        given = {"iteration": self.iteration, "to_the_end": True, "arrival_seconds": 0.5, **more}
        self.emit(
            Gradient(
                at=self.now, rank=rank, attempt=attempt, ticket=0, outcome=outcome, busy_seconds=busy, **given
            )
        )

    def late(self, who: MemberId, behind: int = 1, **more) -> None:
        """A gradient of a finished iteration: the last one, unless it is further `behind`."""
        self.gradient(who, "dropped", reason="late", iteration=self.iteration - behind, **more)

    def update(self, *accepted: MemberId, seconds: float = 1.0, silent: bool = False) -> None:
        """An iteration in which these were accepted, in this order."""
        for place, who in enumerate(accepted if not silent else ()):
            self.gradient(who, place=place, arrival_seconds=float(place + 1))
        self.now += seconds
        self.emit(
            Iteration(
                at=self.now, iteration=self.iteration, required=2, accepted=len(accepted), live=3,
                seconds=seconds, examples=0,
            )
        )  # fmt: skip
        self.iteration += 1

    def updates(self, *of: Iterable[MemberId]) -> Window:
        """Run iterations, each given by its accepted workers; return the window that the last one closed."""
        for accepted in of:
            self.update(*accepted)
        assert self.windows, "no window was closed"
        return self.windows[-1]


def ratios(window: Window, who: MemberId) -> tuple[float | None, float | None]:
    stats = window.members[who]
    return stats.late_ratio, stats.accepted_ratio
