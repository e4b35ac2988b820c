"""Draws the picture that explains the break-even rule, from a simulated job with one slow machine.

Usage: python bench/break_even_picture.py docs/images/break-even.png
"""

import sys
from pathlib import Path
from typing import Final, NamedTuple

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from backupsync.planner.stragglers.break_even import PRICE_MULTIPLE
from backupsync.spec import StragglerSpec
from backupsync_client.plotting.report import COLOURS, apply_style, save_figure
from backupsync_client.simulate.comparison import FIRST_SEED, Simulation
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scenarios import builtin_scenarios
from backupsync_client.simulate.straggler_rules import BreakEvenDetector, backupsync_rule

SHAPE: Final = JobShape(required=4, backups=0)
STEP_SECONDS: Final = 2.0
SHOWN_MINUTES: Final = 14
BLUE, ORANGE, *_ = COLOURS
GREY: Final = "0.35"


class Point(NamedTuple):
    """A value at one time of the job."""

    minutes: float
    seconds: float


class Recording(NamedTuple):
    """The first minutes of a job."""

    iteration_times: list[Point]
    losses: list[Point]
    """The slow worker's lost time at the end of each block, up to its replacement."""
    price: float


def record() -> Recording:
    """Simulate a job in which one of four machines is 1.4 times slower."""
    [scenario] = builtin_scenarios(["one-1.4"], SHAPE, range(FIRST_SEED, FIRST_SEED + 1), STEP_SECONDS)
    simulation = Simulation(scenario, [backupsync_rule(StragglerSpec(), SHAPE)], SHAPE)
    world = simulation.world
    [detector] = simulation.detectors
    assert isinstance(detector, BreakEvenDetector)
    iteration_times = []
    losses = [Point(0.0, 0.0)]
    began = 0.0
    stops = 0
    for _ in simulation.run():
        ended = float(world.now[0]) - (world.stops[0] - stops) * SHAPE.surge_seconds
        if ended > 60 * SHOWN_MINUTES:
            break
        iteration_times.append(Point(ended / 60, ended - began))
        if 0 in world.ended_blocks:
            slow_workers = detector.metrics.slow_workers.current()
            losses += [Point(ended / 60, worker.lost_seconds) for worker in slow_workers]
        began = float(world.now[0])
        stops = world.stops[0]
    return Recording(iteration_times, losses, detector.history.break_even.price)


def draw(recording: Recording) -> Figure:
    """Return the lost time above the iteration time, with the replacement marked in both."""
    figure = Figure(figsize=(9, 5.4), layout="constrained")
    upper, lower = figure.subplots(2, 1, sharex=True, height_ratios=[3, 2])
    stopped = recording.losses[-1].minutes
    resumed = stopped + SHAPE.surge_seconds / 60
    for axes in (upper, lower):
        apply_style(axes)
        axes.axvspan(stopped, resumed, color="0.88", linewidth=0)
    _draw_loss(upper, recording, resumed)
    _draw_iteration_times(lower, recording, stopped)
    return figure


def _draw_loss(axes: Axes, recording: Recording, resumed: float) -> None:
    limit = PRICE_MULTIPLE * recording.price
    for seconds, label in ((recording.price, "replacement cost"), (limit, "twice the replacement cost")):
        axes.axhline(seconds, color=GREY, linewidth=1, linestyle="--")
        axes.text(0.15, seconds + 3, f"{label}: {seconds:.0f} s", color=GREY)
    axes.plot(*zip(*recording.losses, strict=True), "o-", color=ORANGE, markersize=4)
    axes.plot([resumed, SHOWN_MINUTES], [0, 0], color=BLUE)
    axes.annotate(
        "the slow pod is replaced",
        recording.losses[-1],
        xytext=(resumed + 0.4, 1.2 * limit),
        arrowprops={"arrowstyle": "->", "color": GREY},
    )
    axes.text(resumed + 0.4, 5, "its replacement loses no time", color=BLUE)
    axes.set(
        title="A DDP job in which one of four workers is 1.4 times slower",
        ylabel="time lost to that worker (s)",
        ylim=(-6, 1.35 * limit),
    )


def _draw_iteration_times(axes: Axes, recording: Recording, stopped: float) -> None:
    before = [point for point in recording.iteration_times if point.minutes <= stopped]
    after = recording.iteration_times[len(before) :]
    for points, colour in ((before, ORANGE), (after, BLUE)):
        axes.plot(*zip(*points, strict=True), color=colour, linewidth=1)
        mean = sum(point.seconds for point in points) / len(points)
        axes.text(points[len(points) // 2].minutes, mean + 0.3, f"{mean:.1f} s", color=colour, ha="center")
    axes.text(
        stopped + SHAPE.surge_seconds / 120, 1.0, "DDP\nranks\nrestart", color=GREY, ha="center", fontsize=8
    )
    axes.set(xlabel="minutes", ylabel="iteration time (s)", xlim=(0, SHOWN_MINUTES), ylim=(0, 3.7))


if __name__ == "__main__":
    save_figure(draw(record()), Path(sys.argv[1]))
