"""Dropping against waiting, with 100 workers (the paper's figures 4 to 6)."""

from typing import Final

from matplotlib.figure import Figure

from backupsync.report import Report
from backupsync_client.plotting.sheet import COLOURS
from paper.evidence import Finding, Mean, Reached, bars, reached, sheet, table, verdict
from paper.lab import Lab, Setup, side_by_side

MACHINES: Final = 100
LOSS: Final = 0.4
PAPER: Final = {0: 30, 2: 80}
"""By b: percent of the iterations whose N-th gradient comes within 2 s."""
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


def find(lab: Lab) -> Finding:
    tried = [0, 2, 4, 10] if lab.quick else list(range(11))
    runs = dict(
        zip(tried, side_by_side(lambda b: lab.runs(SETUP.split(MACHINES - b, b)), tried), strict=True)
    )
    there = {b: [reached(run, "test_loss", LOSS) for run in runs[b]] for b in tried}
    seconds = {b: [each.seconds for each in there[b]] for b in tried}
    rows = [
        (
            b,
            Mean.of(run.wall_seconds / run.iterations for run in runs[b]),
            f"{Mean.of(map(_within_two, runs[b]))}" + (f" (paper: {PAPER[b]})" if b in PAPER else ""),
            Mean.of(each.iterations for each in there[b]),
            Mean.of(seconds[b]),
        )
        for b in tried
    ]
    lines = table(("b", "iteration, s", "within 2 s, %", f"iterations to loss {LOSS}", "seconds to it"), rows)
    best = min(tried, key=lambda b: sum(seconds[b]))
    faster = Mean.of(waiting / dropping for waiting, dropping in zip(seconds[0], seconds[4], strict=True))
    longer = sum(seconds[4]) / sum(seconds[best])
    updates = [[each.iterations for each in there[b]] for b in (0, 10)]
    lines += [
        f"- Fewer gradients need more iterations (b = 10 against 0): {verdict(*updates)}.",
        f"- The paper's b = 4 beats b = 0: {verdict(seconds[4], seconds[0])}, {faster} times as fast.",
        f"- The fastest here is b = {best}; b = 4 takes {longer:.2f} times as long.",
    ]
    return Finding(lines, _draw(runs[0], there))


def _within_two(run: Report) -> float:
    return 100 * sum(seconds < 2 for seconds in run.iteration_quantiles) / len(run.iteration_quantiles)


def _draw(waiting: list[Report], there: dict[int, list[Reached]]) -> Figure:
    figure, (kth, updates, time) = sheet(3)
    places = [1, *range(10, 91, 10), *range(94, MACHINES + 1)]
    bars(
        kth, places, [Mean.of(run.arrivals[k - 1].mean for run in waiting) for k in places], color=COLOURS[1]
    )
    kth.set(title="Time to the k-th of 100 gradients", xlabel="k", ylabel="seconds", ylim=(0, None))
    for axes, unit in ((updates, "iterations"), (time, "seconds")):
        means = [Mean.of(getattr(each, unit) for each in seeds) for seeds in there.values()]
        bars(axes, list(there), means, color=COLOURS[0])
        axes.set(
            title=f"{unit.title()} to a test loss of {LOSS}", xlabel="b of 100", ylabel=unit, ylim=(0, None)
        )
    return figure
