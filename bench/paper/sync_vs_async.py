"""Experiment `models`: backup workers vs. synchronous and asynchronous training (paper's figures 8, 9).

All modes use the same 100 machines and apply the same number of gradients. README.md has the method.
"""

import math
import statistics
from collections.abc import Sequence
from itertools import product
from typing import Any, Final, NamedTuple

import numpy as np
from matplotlib.axes import Axes

from backupsync.report.model import lower_is_better
from backupsync_client.plotting.report import COLOURS
from paper.analysis import ExperimentResult, Interval, Mean, new_figure, quality_at, reached, table
from paper.batched import Curve
from paper.runner import TUNING_SEED, Runner, Setup, best_variant, parallel_map

WORKERS, BACKUPS = 96, 4
MACHINES: Final = WORKERS + BACKUPS
GRADIENTS: Final = 14_400
"""Gradients of a run: 150 updates with backup workers, and 144 in Sync."""
MODES: Final = (f"N = {WORKERS}, b = {BACKUPS}", "Sync", "Async")
TARGET_AT, EASY_TARGET_AT = 0.75, 0.25
"""The shares of a run within which it reaches its targets."""
TIME_MARGIN: Final = 0.1
"""An interval of a ratio of times is narrow if it lies this close to 1."""


class Model(NamedTuple):
    """An example and the starting point for tuning it."""

    title: str
    example: str
    metric: str
    margin: float
    """An interval of a difference in the metric is narrow if it lies this close to 0."""
    batch: int
    optimizer: dict[str, Any]
    without_momentum: dict[str, Any]
    """Optimizer arguments for Async without momentum, since staleness already acts like momentum."""
    args: dict[str, Any] | None = None


_RMSPROP: Final = {"name": "RMSprop", "lr": 0.36, "alpha": 0.9, "momentum": 0.9, "eps": 1.0}
_NO_BETA: Final = {"betas": [0.0, 0.999], "lr": 0.0005}
_SMALL: Final = {"layers": 1, "length": 32, "tested": 128}
MODELS: Final = (
    Model("Inception", "inception", "accuracy", 0.005, 2, _RMSPROP, {"momentum": 0.0, "lr": 0.0225}),
    Model("PixelCNN", "pixelcnn", "bits_per_dimension", 0.02, 1, {"name": "Adam", "lr": 0.016}, _NO_BETA),
    Model("Language model", "charlm", "test_loss", 0.02, 1, {"name": "AdamW", "lr": 0.016}, _NO_BETA, _SMALL),
    Model("PPO", "ppo", "episode_steps", 25, 32, {"name": "Adam", "lr": 0.016}, _NO_BETA),
)


def run_experiment(runner: Runner) -> ExperimentResult:
    all_setups = parallel_map(lambda model: _setups(runner, model), MODELS)
    # Seed by seed, so that an interrupted experiment has the same seeds for every model and mode.
    order = product(runner.seeds, [setup for setups in all_setups for setup in setups])
    parallel_map(lambda run: runner.batched(run[1], run[0]), order)
    figure, panels = new_figure(len(MODELS))
    claims, easy, details = [], [], []
    for model, setups, axes in zip(MODELS, all_setups, panels, strict=True):
        runs = [[runner.batched(setup, seed) for seed in runner.seeds] for setup in setups]
        claims.append((model.title, *_time_cells(model, runs, TARGET_AT), _quality_cell(model, runs)))
        easy.append((model.title, *_time_cells(model, runs, EASY_TARGET_AT)))
        details += _details(model, setups, runs)
        _draw(axes, model, runs)
    panels[0].legend(frameon=False)
    times = ("reach the target before Sync (ratio of times)", "before Async (ratio of times)")
    heading = ("", "mode", "learning rate", "final value", "total seconds", "runs that diverged")
    return ExperimentResult(
        table(("backup workers …", *times, "finish better than Async (difference)"), claims),
        figure,
        table(heading, details) + table(("with the easy target, backup workers …", *times), easy),
    )


def setup_of(model: Model, gradients: int, aggregation: dict[str, Any]) -> Setup:
    """Return the model's run before tuning."""
    training = {
        "examples": gradients * model.batch,
        "batchSize": model.batch,
        "optimizer": model.optimizer,
        "schedule": {"name": "CosineAnnealingLR"},
        "warmup": {"examples": gradients * model.batch // 10, "startFactor": 0.1},
        "referenceWorkers": MACHINES,
        "emaDecay": 0.8 ** (1 / MACHINES) if aggregation.get("mode") == "Async" else 0.8,
    }
    return Setup(model.example, aggregation, training, args=model.args)


def _setups(runner: Runner, model: Model) -> tuple[Setup, Setup, Setup]:
    def badness(setup: Setup) -> float:
        run = runner.batched(setup, TUNING_SEED)
        late = statistics.fmean(p.metrics[model.metric] for p in run.evaluations[len(run.evaluations) // 2 :])
        return math.inf if run.diverged else late if lower_is_better(model.metric) else -late

    gradients = GRADIENTS // 3 if runner.quick else GRADIENTS
    sync = setup_of(model, gradients, {"mode": "Sync", "workers": MACHINES})
    stale = setup_of(model, gradients, {"mode": "Async", "workers": MACHINES, "maxStaleness": 2 * MACHINES})
    best = stale.with_optimizer(**model.without_momentum)
    if not runner.quick:
        sync = best_variant(badness, [sync])
        best = best_variant(badness, [best, stale.with_optimizer(lr=sync.rate / 128)])
        if badness(clipped := best.with_training(clipNorm=1.0)) < badness(best):
            best = best_variant(badness, [clipped])
    return sync.split(WORKERS, BACKUPS), sync, best


def seconds_to_common_target(metric: str, share: float, pair: Sequence[Curve]) -> list[float]:
    """Return when each run reached the best quality that all of them reach within this share of their run."""
    target = (max if lower_is_better(metric) else min)(quality_at(run, metric, share) for run in pair)
    return [reached(run, metric, target).seconds for run in pair]


def _time_cells(model: Model, runs: list[list[Curve]], share: float) -> list[str]:
    cells = []
    for others in runs[1:]:
        times = [
            seconds_to_common_target(model.metric, share, pair) for pair in zip(runs[0], others, strict=True)
        ]
        ratio = Interval.of_ratios(*zip(*times, strict=True))
        cells.append(f"{ratio.verdict(1, TIME_MARGIN)}: {ratio:.2f}")
    return cells


def _finals(model: Model, seeds: list[Curve]) -> list[float]:
    return [run.evaluations[-1].metrics[model.metric] for run in seeds]


def _quality_cell(model: Model, runs: list[list[Curve]]) -> str:
    gap = Interval.of_differences(_finals(model, runs[0]), _finals(model, runs[2]))
    verdict = gap.verdict(0, model.margin, lower=lower_is_better(model.metric))
    return f"{verdict}: {model.metric.replace('_', ' ')} {gap:{'+.3f' if model.margin < 1 else '+.0f'}}"


def _details(model: Model, setups: Sequence[Setup], runs: list[list[Curve]]) -> list[tuple[object, ...]]:
    return [
        (
            f"{model.title}: {model.metric.replace('_', ' ')}" if mode == MODES[0] else "",
            mode,
            _tuning(setup),
            Mean.of(_finals(model, seeds)),
            Mean.of(run.evaluations[-1].wall_seconds for run in seeds),
            f"{sum(run.diverged for run in seeds)} of {len(seeds)}",
        )
        for mode, setup, seeds in zip(MODES, setups, runs, strict=True)
    ]


def _tuning(setup: Setup) -> str:
    optimizer = setup.training["optimizer"]
    momentum = ", no momentum" if optimizer.get("momentum") == 0 or "betas" in optimizer else ""
    return f"{setup.rate:g}{momentum}" + (", clipped" if "clipNorm" in setup.training else "")


def _draw(axes: Axes, model: Model, runs: list[list[Curve]]) -> None:
    for mode, colour, seeds in zip(MODES, COLOURS, runs, strict=False):
        curves = [
            np.array([(p.wall_seconds, p.metrics[model.metric]) for p in run.evaluations]) for run in seeds
        ]
        times = np.linspace(*np.mean([curve[[0, -1], 0] for curve in curves], axis=0), 40)
        mean, half = np.array([Mean.of(np.interp(at, *curve.T) for curve in curves) for at in times]).T
        axes.plot(times, mean, color=colour, label=mode)
        axes.fill_between(times, mean - half, mean + half, color=colour, alpha=0.15, linewidth=0)
    axes.set(title=model.title, xlabel="seconds", ylabel=model.metric.replace("_", " "), xlim=(0, None))
