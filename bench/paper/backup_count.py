"""Experiment `dropping`: time to a target loss by number of backups, of 100 workers (paper's figures 4-6)."""

from operator import truediv
from typing import Final

from matplotlib.figure import Figure

from backupsync.report import Report
from backupsync_client.plotting.report import COLOURS
from paper.analysis import ExperimentResult, Mean, Reached, new_figure, plot_means, reached, table, verdict
from paper.runner import Runner, Setup, parallel_map

MACHINES: Final = 100
LOSS: Final = 0.4
PAPER: Final = {0: 30, 2: 80}
"""The paper's percentage of iterations whose N-th gradient arrives within 2 s, by b."""
SETUP: Final = Setup(
    "digits",
    {},
    {
        "iterations": 45,
        "batchSize": 1,
        "optimizer": {"lr": 0.15, "momentum": 0.9},
        "scaling": "Linear",  # as in the paper
        "referenceWorkers": MACHINES,
        "emaDecay": 0.9,
        "evaluation": {"everyIterations": 2},
    },
)


def run_experiment(runner: Runner) -> ExperimentResult:
    tried = [0, 2, 4, 10] if runner.quick else list(range(11))
    runs = dict(
        zip(tried, parallel_map(lambda b: runner.runs(SETUP.split(MACHINES - b, b)), tried), strict=True)
    )
    reached_at = {b: [reached(run, "test_loss", LOSS) for run in runs[b]] for b in tried}
    seconds = {b: [each.seconds for each in reached_at[b]] for b in tried}
    rows = [
        (
            b,
            Mean.of(run.wall_seconds / run.iterations for run in runs[b]),
            f"{Mean.of(map(_within_two, runs[b]))}" + (f" (paper: {PAPER[b]})" if b in PAPER else ""),
            Mean.of(each.iterations for each in reached_at[b]),
            Mean.of(seconds[b]),
        )
        for b in tried
    ]
    details = table(
        (
            "b",
            "iteration time (s)",
            "iterations within 2 s (%)",
            f"iterations to loss {LOSS}",
            "seconds to that loss",
        ),
        rows,
    )
    best = min(tried, key=lambda b: sum(seconds[b]))
    relative = Mean.of(map(truediv, seconds[0], seconds[4])).reciprocal()
    longer = sum(seconds[4]) / sum(seconds[best])
    updates = [[each.iterations for each in reached_at[b]] for b in (0, 10)]
    lines = [
        f"- Fewer gradients need more iterations (b = 10 against 0): {verdict(*updates)}.",
        f"- The paper's b = 4 beats b = 0: {verdict(seconds[4], seconds[0])}, in {relative:.2f} of the time.",
        f"- The fastest here is b = {best}; b = 4 takes {longer:.2f} times as long.",
    ]
    return ExperimentResult(lines, _draw(runs[0], reached_at), details)


def _within_two(run: Report) -> float:
    return 100 * sum(seconds < 2 for seconds in run.iteration_quantiles) / len(run.iteration_quantiles)


def _draw(synchronous: list[Report], reached_at: dict[int, list[Reached]]) -> Figure:
    figure, (kth, updates, time) = new_figure(3)
    places = [1, *range(10, 91, 10), *range(94, MACHINES + 1)]
    plot_means(
        kth,
        places,
        [Mean.of(run.arrivals[k - 1].mean for run in synchronous) for k in places],
        color=COLOURS[1],
    )
    kth.set(title="Time to the k-th of 100 gradients", xlabel="k", ylabel="seconds", ylim=(0, None))
    for axes, unit in ((updates, "iterations"), (time, "seconds")):
        means = [Mean.of(getattr(each, unit) for each in seeds) for seeds in reached_at.values()]
        plot_means(axes, list(reached_at), means, color=COLOURS[0])
        axes.set(
            title=f"{unit.title()} to a test loss of {LOSS}",
            xlabel="backup workers b, of 100",
            ylabel=unit,
            ylim=(0, None),
        )
    return figure
