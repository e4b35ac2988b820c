"""Experiment `planning`: compares the advice of `backupsync plan` with every split of 8 machines."""

import math
from functools import partial
from operator import truediv
from typing import Any, Final, NamedTuple

from matplotlib.axes import Axes

from backupsync.analysis.backup_advisor import Advice
from backupsync.inject import Profile
from backupsync.report.model import lower_is_better
from backupsync_client.plotting.report import COLOURS
from paper import local_step_cost
from paper.analysis import ExperimentResult, Interval, Mean, new_figure, quality_at, reached, table
from paper.runner import Runner, Setup, parallel_map

MACHINES: Final = 8
UPDATES: Final = 40
"""Updates of the b = 0 run. A seed's target is that run's best value after three quarters of them."""


class Model(NamedTuple):
    """An example and the starting point for tuning it."""

    title: str
    example: str
    metric: str
    batch: int
    optimizer: dict[str, Any]


class Case(NamedTuple):
    """A model and a straggler profile."""

    model: Model
    cluster: str
    rules: list[dict[str, Any]]
    training: dict[str, Any] = {}
    args: dict[str, Any] | None = None


_RMSPROP: Final = {"name": "RMSprop", "lr": 0.36, "alpha": 0.9, "momentum": 0.9, "eps": 1.0}
MODELS: Final = (
    Model("Inception", "inception", "accuracy", 8, _RMSPROP),
    Model("PixelCNN", "pixelcnn", "bits_per_dimension", 4, {"name": "Adam", "lr": 0.016}),
    Model("Language model", "charlm", "test_loss", 1, {"name": "AdamW", "lr": 0.008}),
)
_GUMBEL: Final = {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115}
_STEADY: Final = {"iterations": 80, "warmup": {"examples": 160}, "clipNorm": 1.0}
"""Without warm-up and clipping, the language model stalls for a random time."""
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
    model = Model(title, example, local_step_cost.METRIC, batch, {"name": "AdamW", "lr": rate})
    training = local_step_cost.TRAINING | {
        "iterations": local_step_cost.STEPS,
        "batchSize": batch,
        "optimizer": model.optimizer,
        "warmup": {"examples": 24 * MACHINES * batch},
        "evaluation": {"everyIterations": 20},
    }
    return case._replace(model=model, training=training, args=args)


LONGER: Final = (
    _longer(CASES[0], "Digits", "digits", None, 0.005, batch=1),
    _longer(CASES[1], "Language model", *local_step_cost.MODELS["Language model"], batch=4),
    _longer(CASES[2], "CNN", *local_step_cost.MODELS["CNN"], batch=8),
)
"""The same profiles with longer runs, which vary less."""


def run_experiment(runner: Runner, cases: tuple[Case, ...] = CASES) -> ExperimentResult:
    cases = cases[:1] if runner.quick else cases
    figure, panels = new_figure(len(cases))
    rows = []
    tried = parallel_map(lambda case: _try(runner, case), cases)
    for case, (advice, times), axes in zip(cases, tried, panels, strict=True):
        chosen, best = advice.best.backup_workers, min(times, key=lambda b: sum(times[b]))
        relative = {b: Mean.of(map(truediv, times[0], times[b])).reciprocal() for b in times}
        over = Mean.of(map(truediv, times[chosen], times[best])) if chosen != best else "1"
        title = f"{case.model.title}, {case.cluster}"
        rows.append((title, chosen, best, over, f"{1 / advice.best.speed:.2f}", f"{relative[chosen]:.2f}"))
        _draw(axes, title, advice, relative)
    panels[0].legend(frameon=False, loc="lower right")
    heading = (
        "",
        "b chosen by `plan`",
        "best b",
        "time relative to the best",
        "predicted time relative to b = 0",
        "measured",
    )
    return ExperimentResult(table(heading, rows), figure)


def _try(runner: Runner, case: Case) -> tuple[Advice, dict[int, list[float]]]:
    """Return the advice and, for each b, the seconds that each seed needed to reach the target."""
    model = case.model
    training = {
        "iterations": UPDATES,
        "batchSize": model.batch,
        "optimizer": model.optimizer,
        "emaDecay": 0.9,
        "evaluation": {"everyIterations": 5},
    } | case.training
    profile = Profile.model_validate({"stepSeconds": 1, "rules": case.rules})
    setup = runner.tuned(
        model.metric, Setup(model.example, {"workers": MACHINES}, training, profile, case.args)
    )
    advice = runner.plan(setup)
    targets = {
        seed: quality_at(run, model.metric, 0.75)
        for seed, run in zip(runner.seeds, runner.runs(setup), strict=True)
    }
    times = {}
    for each in advice.divisions:
        longer = math.ceil(4 * training["iterations"] * MACHINES / each.workers)
        split = setup.split(each.workers, each.backup_workers).with_optimizer(lr=each.learning_rate)
        tried = split.with_training(iterations=longer) if each.backup_workers else setup
        seconds = partial(_seconds, runner, tried, model.metric, targets)
        times[each.backup_workers] = parallel_map(seconds, runner.seeds)
    return advice, times


def _seconds(runner: Runner, setup: Setup, metric: str, targets: dict[int, float], seed: int) -> float:
    if setup.aggregation.get("backupWorkers"):  # stop at the target
        setup = setup.with_training(
            stopWhen={"metric": metric, "below" if lower_is_better(metric) else "above": targets[seed]}
        )
    return reached(runner.run(setup, seed), metric, targets[seed]).seconds


def _draw(axes: Axes, title: str, advice: Advice, times: dict[int, Interval]) -> None:
    best, backups = advice.best, list(times)
    values, lows, highs = zip(*times.values(), strict=True)
    axes.plot(backups, [1 / each.speed for each in advice.divisions], "--", color=COLOURS[1], label="plan")
    axes.plot(best.backup_workers, 1 / best.speed, "*", color=COLOURS[1], ms=14, label="chosen by plan")
    axes.plot(backups, values, "o-", color=COLOURS[0], label="measured")
    axes.vlines(backups, lows, highs, color=COLOURS[0])
    axes.set(title=title, xlabel="backup workers b, of 8", ylabel="time relative to b = 0", xticks=backups)
    axes.set_ylim(bottom=0)
