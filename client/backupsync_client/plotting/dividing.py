"""The picture of a division of machines: what waiting costs, and what it brings."""

from pathlib import Path
from typing import TYPE_CHECKING

from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.figure import Figure

from backupsync_client.plotting.sheet import COLOURS, dress, write
from backupsync_client.plotting.times import unit_up_to

if TYPE_CHECKING:
    from backupsync.dividing import Advice, Division


def plot(advice: "Advice", out: Path, marked: "Division | None" = None) -> None:
    """Draw it into `out` (png, svg or pdf). Raises PlotError."""
    write(draw(advice, marked), out)


def draw(advice: "Advice", marked: "Division | None" = None) -> Figure:
    """Return both sides of the trade, and what is left of it, over N; the best is `marked` unless told."""
    figure = Figure(figsize=(12, 4.5), layout="constrained")
    FigureCanvasAgg(figure)
    time, speed = figure.subplots(1, 2)
    required = [division.workers for division in advice.divisions]
    unit = unit_up_to(max(division.iteration_seconds for division in advice.divisions))
    waits = unit.of([division.iteration_seconds for division in advice.divisions])
    updates = [1 + advice.noise_scale / n for n in required]
    time.plot(required, waits, "o-", color=COLOURS[1])
    time.set(title="An iteration takes", xlabel="N: gradients waited for", ylabel=unit.name, ylim=(0, None))
    speed.plot(
        required, [updates[0] / each for each in updates], "o--", color="0.5", label="what an update is worth"
    )
    speed.plot(
        required,
        [division.speed for division in advice.divisions],
        "o-",
        color=COLOURS[0],
        label="speed of training",
    )
    best = marked or advice.best
    speed.plot(best.workers, best.speed, "o", color=COLOURS[0], markersize=13)
    speed.annotate(f"N = {best.workers}, b = {best.backup_workers}", (best.workers, best.speed),
                   xytext=(0, 12), textcoords="offset points", ha="center")  # fmt: skip
    speed.set(
        title="What dropping costs, and what is left of its gain",
        ylabel="relative to b = 0",
        xlabel="N: gradients waited for",
        ylim=(0, 1.2 * best.speed),
    )
    speed.legend(frameon=False, loc="lower right")
    for axes in (time, speed):
        dress(axes)
        axes.xaxis.get_major_locator().set_params(integer=True)
    return figure
