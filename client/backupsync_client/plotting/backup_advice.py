"""The plot of `plan`: iteration time and training speed for each split into N and b."""

from pathlib import Path

from matplotlib.figure import Figure

from backupsync.analysis.backup_advisor import Advice, Split
from backupsync_client.plotting.report import COLOURS, apply_style, save_figure
from backupsync_client.plotting.report_panels import time_unit


def plot(advice: Advice, out: Path, best: Split) -> None:
    """Plot the iteration time and speed of each split, and highlight `best`. Raises PlotError."""
    figure = Figure(figsize=(12, 4.5), layout="constrained")
    time, speed = figure.subplots(1, 2)
    required = [split.workers for split in advice.divisions]
    unit = time_unit(max(split.iteration_seconds for split in advice.divisions))
    waits = unit.of([split.iteration_seconds for split in advice.divisions])
    updates = [1 + advice.noise_scale / n for n in required]
    time.plot(required, waits, "o-", color=COLOURS[1])
    time.set(title="Iteration time", xlabel="N (gradients per update)", ylabel=unit.name)
    time.set_ylim(0, 1.1 * max(waits))
    progress = [updates[0] / count for count in updates]
    speeds = [split.speed for split in advice.divisions]
    speed.plot(required, progress, "o--", color="0.5", label="progress per update")
    speed.plot(required, speeds, "o-", color=COLOURS[0], label="training speed")
    speed.plot(best.workers, best.speed, "o", color=COLOURS[0], markersize=13)
    speed.annotate(f"N = {best.workers}, b = {best.backup_workers}", (best.workers, best.speed),
                   xytext=(0, 12), textcoords="offset points", ha="center")  # fmt: skip
    speed.set(
        title="Training speed and progress per update",
        ylabel="relative to no backup workers",
        xlabel="N (gradients per update)",
        ylim=(0, 1.2 * max(*speeds, *progress)),
    )
    speed.legend(frameon=False, loc="lower right")
    margin = max(0.25, 0.08 * (max(required) - min(required)))  # leaves room for the label at either end
    for axes in (time, speed):
        apply_style(axes)
        axes.set_xlim(min(required) - margin, max(required) + margin)
        axes.xaxis.get_major_locator().set_params(integer=True)
    save_figure(figure, out)
