"""The plot of `simulate`: false positives, detection delay and time saved for each straggler rule."""

from collections.abc import Sequence
from pathlib import Path
from textwrap import fill
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from backupsync_client.plotting.report import COLOURS, apply_style, save_figure
from backupsync_client.simulate.comparison import Comparison, RuleResult

BASELINES: Final = ("oracle", "none")
"""These rules are not drawn as competitors, and serve only as bounds."""
_LINEAR_UP_TO: Final = 0.1
"""The axis of false positives is linear up to here, so that it can show zero, and logarithmic above."""
_LABEL_COLUMNS: Final = 48
"""The longest description of a scenario then takes two lines."""
MIN_SAVING: Final = 0.005
"""A scenario is in the plot of time saved only if the oracle saves this fraction of its time."""


def plot(result: Comparison, out: Path) -> None:
    """Plot each straggler rule's false positives, detection delay and time saved. Raises PlotError."""
    figure = Figure(figsize=(18, 7), layout="constrained")
    axes = figure.subplots(1, 3, width_ratios=[1.1, 1.1, 1.0])
    rules = [line for line in result.totals if line.rule not in BASELINES]
    colours = {line.rule: COLOURS[index % len(COLOURS)] for index, line in enumerate(rules)}
    for panel in axes:
        apply_style(panel)
    _plot_tradeoff(axes[0], result, rules, colours)
    _plot_false_positives(axes[1], result, colours)
    _plot_time_saved(axes[2], result, colours)
    save_figure(figure, out)


def rule_label(result: Comparison, rule: str) -> str:
    """Return a rule's name. "ours" becomes whichever of BackupSync's two is not among the others."""
    if rule != "ours":
        return rule
    if "threshold" in result.rules:
        return "break-even"
    return "threshold" if "break-even" in result.rules else "BackupSync"


def _plot_tradeoff(
    axes: Axes, result: Comparison, rules: Sequence[RuleResult], colours: dict[str, str]
) -> None:
    for line in rules:
        if line.delay_windows_median is None:
            continue
        x = line.delay_windows_median
        y = line.false_per_10000
        axes.plot(x, y, "o", color=colours[line.rule], markersize=10)
        label = f"{rule_label(result, line.rule)} ({line.found}/{line.stragglers})"
        axes.annotate(label, (x, y), xytext=(8, 5), textcoords="offset points", fontsize=9)
    axes.set_yscale("symlog", linthresh=_LINEAR_UP_TO, linscale=0.5)
    axes.set_ylim(-0.03, 2 * max(_LINEAR_UP_TO, *(line.false_per_10000 for line in rules)))
    delays = [line.delay_windows_median for line in rules if line.delay_windows_median is not None]
    axes.set_xlim(0, 1.4 * max(delays, default=1))
    axes.set(
        title="False positives vs. detection delay\n(labels: stragglers detected / total)",
        xlabel="median detection delay (measurement windows)",
        ylabel="false positives per 10,000 worker-iterations",
    )


def _bars_by_scenario(
    axes: Axes, result: Comparison, colours: dict[str, str], values: dict[str, list[float]], labels: list[str]
) -> None:
    height = 0.8 / len(colours)
    for position, (rule, colour) in enumerate(colours.items()):
        offsets = [index + (position - (len(colours) - 1) / 2) * height for index in range(len(labels))]
        axes.barh(offsets, values[rule], height, color=colour, label=rule_label(result, rule))
    axes.set_yticks(range(len(labels)), [fill(label, _LABEL_COLUMNS) for label in labels], fontsize=8)
    axes.invert_yaxis()


def _plot_false_positives(axes: Axes, result: Comparison, colours: dict[str, str]) -> None:
    names = list(result.scenarios)
    cells = {(line.scenario, line.rule): line.false_per_10000 for line in result.lines}
    values = {rule: [cells[name, rule] for name in names] for rule in colours}
    _bars_by_scenario(axes, result, colours, values, [result.scenarios[name] for name in names])
    axes.set(title="False positives by scenario", xlabel="false positives per 10,000 worker-iterations")
    axes.legend(frameon=False, fontsize=9)


def _plot_time_saved(axes: Axes, result: Comparison, colours: dict[str, str]) -> None:
    cells = {(line.scenario, line.rule): line.saved for line in result.lines}
    names = [name for name in result.scenarios if cells.get((name, "oracle"), 0.0) > MIN_SAVING]
    values = {rule: [100 * cells[name, rule] / cells[name, "oracle"] for name in names] for rule in colours}
    labels = [f"{result.scenarios[name]} ({cells[name, 'oracle']:.1%})" for name in names]
    _bars_by_scenario(axes, result, colours, values, labels)
    axes.axvline(100, color="0.15", linewidth=1.2)
    axes.set(
        title="Time saved\n(in parentheses: the most possible)",
        xlabel="% of what a perfect detector saves",
    )
