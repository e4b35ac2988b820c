"""Backup workers against plain synchronous and tuned asynchronous training (the paper's figures 8 and 9).

All have the same machines and apply as many gradients. The rate is tuned for Sync, and for Async with and
without momentum. Backup workers take Sync's, by `scaling: Adaptive`.
"""

from typing import Any, Final, NamedTuple

import numpy as np
from matplotlib.axes import Axes

from backupsync.report import Report
from backupsync.report.model import lower_is_better
from backupsync_client.plotting.sheet import COLOURS
from paper.evidence import Finding, Mean, quality_at, reached, sheet, table, verdict
from paper.lab import Lab, Setup, final, side_by_side

MACHINES: Final = 16
"""With one backup, as for the paper's PixelCNN."""
MODES: Final = ("N = 15, b = 1", "Sync", "Async")
_POINTS: Final = 10


class Model(NamedTuple):
    """An example, and where its tuning begins."""

    title: str
    example: str
    metric: str
    batch: int
    optimizer: dict[str, Any]
    calm: dict[str, Any]
    """Keywords that take its momentum away, with a rate for Async: staleness is a momentum of its own."""


_RMSPROP: Final = {"name": "RMSprop", "lr": 0.36, "alpha": 0.9, "momentum": 0.9, "eps": 1.0}
_CALM: Final = {"betas": [0.0, 0.999], "lr": 0.002}
MODELS: Final = (
    Model("Inception", "inception", "accuracy", 8, _RMSPROP, {"momentum": 0.0, "lr": 0.18}),
    Model("PixelCNN", "pixelcnn", "bits_per_dimension", 4, {"name": "Adam", "lr": 0.016}, _CALM),
    Model("Language model", "charlm", "test_loss", 1, {"name": "AdamW", "lr": 0.008}, _CALM),
    Model("PPO", "ppo", "episode_steps", 128, {"name": "Adam", "lr": 0.032}, _CALM),
)


def find(lab: Lab) -> Finding:
    figure, panels = sheet(len(MODELS))
    figures, verdicts = [], []
    all_setups = side_by_side(lambda model: _setups(lab, model), MODELS)
    for model, setups, axes in zip(MODELS, all_setups, panels, strict=True):
        runs, metric = side_by_side(lab.runs, setups), model.metric
        sign = 1 if lower_is_better(metric) else -1
        target = Mean.of(quality_at(run, metric, 0.5) for run in runs[1]).value
        ends = [[sign * final(run, metric) for run in seeds] for seeds in runs]
        times = [[reached(run, metric, target).seconds for run in seeds] for seeds in runs]
        for place, (mode, setup) in enumerate(zip(MODES, setups, strict=True)):
            name = "" if place else f"{model.title}: {metric.replace('_', ' ')}, target {target:.3g}"
            whole = Mean.of(run.wall_seconds for run in runs[place])
            end = Mean.of(sign * value for value in ends[place])
            figures.append((name, mode, _tuning(setup), end, whole, Mean.of(times[place])))
        claims = ((times[0], times[1]), (times[0], times[2]), (ends[0], ends[2]))
        verdicts.append((model.title, *(verdict(*claim) for claim in claims)))
        _draw(axes, model, runs)
    panels[0].legend(frameon=False)
    claimed = ("reach the target before Sync", "before Async", "end better than Async")
    lines = table(("backup workers …", *claimed), verdicts)
    lines += table(("", "mode", "rate", "at the end", "seconds in all", "seconds to the target"), figures)
    return Finding(lines, figure)


def _setups(lab: Lab, model: Model) -> tuple[Setup, Setup, Setup]:
    updates = 20 if lab.quick else 60
    training = {
        "examples": updates * MACHINES * model.batch,
        "batchSize": model.batch,
        "optimizer": model.optimizer,
        "schedule": {"name": "CosineAnnealingLR"},
        "warmup": {"examples": updates * MACHINES * model.batch // 10, "startFactor": 0.1},
        "referenceWorkers": MACHINES,
        "evaluation": {"everyIterations": updates // _POINTS},
    }
    waiting = Setup(model.example, {"mode": "Sync", "workers": MACHINES}, training)
    hurried = waiting._replace(
        aggregation={"mode": "Async", "workers": MACHINES, "maxStaleness": 2 * MACHINES}
    )
    hurried = hurried.trained(evaluation={"everyIterations": MACHINES * updates // _POINTS})
    waiting = lab.tuned(model.metric, waiting)
    hurried = lab.tuned(
        model.metric, hurried.stepped(**model.calm), hurried.stepped(lr=waiting.rate / MACHINES)
    )
    return waiting.split(MACHINES - 1, 1).trained(scaling="Adaptive"), waiting, hurried


def _tuning(setup: Setup) -> str:
    optimizer = setup.training["optimizer"]
    calm = optimizer.get("momentum") == 0 or "betas" in optimizer
    return f"{setup.rate:g}" + (", no momentum" if calm else "")


def _draw(axes: Axes, model: Model, runs: list[list[Report]]) -> None:
    for mode, colour, seeds in zip(MODES, COLOURS, runs, strict=False):
        curves = [
            np.array([(p.wall_seconds, p.metrics[model.metric]) for p in run.evaluations]) for run in seeds
        ]
        times = np.linspace(*np.mean([curve[[0, -1], 0] for curve in curves], axis=0), 40)
        mean, half = np.array([Mean.of(np.interp(at, *curve.T) for curve in curves) for at in times]).T
        axes.plot(times, mean, color=colour, label=mode)
        axes.fill_between(times, mean - half, mean + half, color=colour, alpha=0.15, linewidth=0)
    axes.set(title=model.title, xlabel="seconds", ylabel=model.metric.replace("_", " "), xlim=(0, None))
