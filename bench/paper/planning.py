"""Whether `backupsync plan` chooses well: every split of 8 machines, with seeds that it has not seen."""

import math
from functools import partial
from operator import truediv
from typing import Any, Final, NamedTuple

from matplotlib.axes import Axes

from backupsync.dividing import Advice
from backupsync.inject import Profile
from backupsync.report.model import lower_is_better
from backupsync_client.plotting.sheet import COLOURS
from paper import steps
from paper.evidence import Finding, Mean, bars, quality_at, reached, sheet, table
from paper.lab import Lab, Setup, side_by_side
from paper.models import MODELS, Model

MACHINES: Final = 8
UPDATES: Final = 40
"""Of b = 0. The target of a seed is where that run stands after three quarters of them."""


class Case(NamedTuple):
    """A model on a cluster."""

    model: Model
    cluster: str
    rules: list[dict[str, Any]]
    training: dict[str, Any] = {}
    args: dict[str, Any] | None = None


_GUMBEL: Final = {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115}
_STEADY: Final = {"iterations": 80, "warmup": {"examples": 160}, "clipNorm": 1.0}
"""Without warm-up and clipping the language model stalls, for a time that is luck."""
CASES: Final = (
    Case(MODELS[1], "a heavy tail", [{"kind": "Pareto", "alpha": 2.5}]),
    Case(
        MODELS[2],
        "two slow machines",
        [_GUMBEL, {"kind": "Persistent", "factor": 1.7, "ranks": [2, 5]}],
        _STEADY,
    ),
    Case(MODELS[0], "rare slow steps", [_GUMBEL, {"kind": "Sometimes", "probability": 0.04, "factor": 4}]),
)


def _longer(
    case: Case, title: str, example: str, args: dict[str, Any] | None, rate: float, batch: int
) -> Case:
    model = Model(title, example, steps.METRIC, batch, {"name": "AdamW", "lr": rate}, {})
    training = steps.TRAINING | {
        "iterations": steps.STEPS,
        "batchSize": batch,
        "optimizer": model.optimizer,
        "warmup": {"examples": 24 * MACHINES * batch},
        "evaluation": {"everyIterations": 20},
    }
    return case._replace(model=model, training=training, args=args)


LONGER: Final = (
    _longer(CASES[0], "Digits", "digits", None, 0.005, batch=1),
    _longer(CASES[1], "Language model", *steps.MODELS["Language model"], batch=4),
    _longer(CASES[2], "CNN", *steps.MODELS["CNN"], batch=8),
)
"""The same clusters, and runs in which luck counts less."""


def find(lab: Lab, cases: tuple[Case, ...] = CASES) -> Finding:
    cases = cases[:1] if lab.quick else cases
    figure, panels = sheet(len(cases))
    rows = []
    tried = side_by_side(lambda case: _try(lab, case), cases)
    for case, (advice, times), axes in zip(cases, tried, panels, strict=True):
        chosen, best = advice.best.backup_workers, min(times, key=lambda b: sum(times[b]))
        speeds = {b: Mean.of(map(truediv, times[0], times[b])) for b in times}
        over = Mean.of(map(truediv, times[chosen], times[best])) if chosen != best else "1"
        title = f"{case.model.title}, {case.cluster}"
        rows.append((title, chosen, best, over, f"{advice.best.speed:.2f}", speeds[chosen]))
        _draw(axes, title, advice, speeds)
    panels[0].legend(frameon=False, loc="lower right")
    heading = ("", "b by `plan`", "best b", "time over the best", "speed over b = 0: said", "found")
    return Finding(table(heading, rows), figure)


def _try(lab: Lab, case: Case) -> tuple[Advice, dict[int, list[float]]]:
    """Return the advice, and by b the seconds that each seed took to the target."""
    model = case.model
    training = {
        "iterations": UPDATES,
        "batchSize": model.batch,
        "optimizer": model.optimizer,
        "emaDecay": 0.9,
        "evaluation": {"everyIterations": 5},
    } | case.training
    profile = Profile.model_validate({"stepSeconds": 1, "rules": case.rules})
    setup = lab.tuned(model.metric, Setup(model.example, {"workers": MACHINES}, training, profile, case.args))
    advice = lab.plan(setup)
    targets = {
        seed: quality_at(run, model.metric, 0.75)
        for seed, run in zip(lab.seeds, lab.runs(setup), strict=True)
    }
    times = {}
    for each in advice.divisions:
        longer = math.ceil(4 * training["iterations"] * MACHINES / each.workers)
        split = setup.split(each.workers, each.backup_workers).stepped(lr=each.learning_rate)
        tried = split.trained(iterations=longer) if each.backup_workers else setup
        seconds = partial(_seconds, lab, tried, model.metric, targets)
        times[each.backup_workers] = side_by_side(seconds, lab.seeds)
    return advice, times


def _seconds(lab: Lab, setup: Setup, metric: str, targets: dict[int, float], seed: int) -> float:
    if setup.aggregation.get("backupWorkers"):  # it need not go beyond the target
        setup = setup.trained(
            stopWhen={"metric": metric, "below" if lower_is_better(metric) else "above": targets[seed]}
        )
    return reached(lab.run(setup, seed), metric, targets[seed]).seconds


def _draw(axes: Axes, title: str, advice: Advice, speeds: dict[int, Mean]) -> None:
    best = advice.best
    axes.plot(list(speeds), [each.speed for each in advice.divisions], "--", color=COLOURS[1], label="plan")
    axes.plot(best.backup_workers, best.speed, "*", color=COLOURS[1], markersize=14, label="its choice")
    bars(axes, list(speeds), list(speeds.values()), color=COLOURS[0], label="found")
    axes.set(title=title, xlabel="b of 8", ylabel="speed over b = 0", xticks=list(speeds), ylim=(0, None))
