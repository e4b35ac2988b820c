"""An aggregator's /metrics page for a closed window, produced by its real telemetry."""

from collections.abc import Mapping

from backupsync.analysis.metrics.window_stats import PARTS, MemberWindow, Window
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.telemetry.metrics import Metrics

BUSY = {(0, 1): 0.1, (1, 1): 0.1, (2, 1): 0.4}
"""Median busy seconds by rank and attempt: rank 2 is slow."""


def page(number: int = 1, busy: Mapping[tuple[int, int], float] = BUSY) -> str:
    """Return the page once window `number` has closed; 0: none has."""
    metrics = Metrics()
    metrics.iteration.set(60 * number)
    if number:
        metrics.windows.publish(window(number, busy))
    return metrics.render().decode()


def window(number: int, busy: Mapping[tuple[int, int], float]) -> Window:
    """A window in which every member took part."""
    return Window(
        number=number,
        iterations=60,
        seconds=12.0,
        iteration_seconds=(0.2, 0.3, 0.4),
        arrivals=((1, 0.1), (2, 0.15)),
        members={
            MemberId(rank, attempt): MemberWindow(
                window=number,
                start=0,
                samples=15,
                times=dict.fromkeys(PARTS, (seconds, 2 * seconds)),
                late_ratio=0.9 if seconds > 0.2 else 0.1,
                accepted_ratio=0.1 if seconds > 0.2 else 0.9,
                cpu_ratio=0.8,
            )
            for (rank, attempt), seconds in busy.items()
        },
    )
