"""Experiment `compression`: the held-out loss of AdamW at H = 1 with each `wire.compression`."""

from typing import Any, Final

import torch
from matplotlib.axes import Axes
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from backupsync.inject import Profile
from backupsync.report import Report
from backupsync.spec import BackupSyncJob
from backupsync_client.local.job_setup import RunOptions
from backupsync_client.plotting.report import COLOURS
from backupsync_worker import Program
from paper.analysis import ExperimentResult, Mean, new_figure, reached, table
from paper.runner import Runner, Setup

STEPS: Final = 240
"""Losses are compared at this step. The runs are half as long again, so that a slower one can catch up."""
METRIC: Final = "test_loss"
TRAINING: Final = {
    "batchSize": 8,
    "iterations": STEPS * 3 // 2,
    "optimizer": {"name": "AdamW", "lr": 0.005},
    "warmup": {"examples": 512},
    "emaDecay": 0.999,
    "evaluation": {"everyIterations": 20},
}
_TRAIN_EXAMPLES: Final = 1440
_CLASSES: Final = 10
_CLASS_WEIGHT: Final = 1e-4


class TwoLosses(Program):
    """An autoencoder of the digits, whose last layer also predicts the class for a loss with a tiny weight.

    The rows of the two tasks share Int8 blocks.
    """

    def __init__(self) -> None:
        images, labels = load_digits(return_X_y=True)
        order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
        self.images = torch.tensor(images / 16, dtype=torch.float32)[order]
        self.labels = torch.tensor(labels)[order]

    def model(self) -> nn.Module:
        """Return a perceptron with outputs for the classes and the pixels."""
        return nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, _CLASSES + 64))

    def dataset(self) -> TensorDataset:
        """Return the training images and labels."""
        return TensorDataset(self.images[:_TRAIN_EXAMPLES], self.labels[:_TRAIN_EXAMPLES])

    def loss(self, model: nn.Module, batch: list[Tensor]) -> Tensor:
        """Return the weighted sum of both losses."""
        images, labels = batch
        logits, pixels = model(images).tensor_split([_CLASSES], dim=1)
        classes = nn.functional.cross_entropy(logits, labels)
        return nn.functional.mse_loss(pixels, images) + _CLASS_WEIGHT * classes

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the held-out loss of the classes alone."""
        logits = model(self.images[_TRAIN_EXAMPLES:])[:, :_CLASSES]
        return {METRIC: nn.functional.cross_entropy(logits, self.labels[_TRAIN_EXAMPLES:]).item()}


class _TwoLossesSetup(Setup):
    """Runs `TwoLosses` in place of the example's program."""

    def job(self, seed: int) -> tuple[BackupSyncJob, RunOptions]:
        job, options = super().job(seed)
        document = job.model_dump(mode="json", by_alias=True, exclude_unset=True)
        document["spec"]["program"] = {"entrypoint": f"{__name__}:TwoLosses", "args": self.args}
        return BackupSyncJob.model_validate(document), options


def run_experiment(runner: Runner) -> ExperimentResult:
    models = {
        "Language model": _compressions(Setup, "charlm", {"length": 32, "layers": 1, "tested": 256}),
        "Two losses": _compressions(_TwoLossesSetup, "digits", {}),
    }
    figure, panels = new_figure(len(models))
    rows = []
    for (title, setups), axes in zip(models.items(), panels, strict=True):
        runs = {name: runner.runs(setup) for name, setup in setups.items()}
        rows += [
            (title if name == "None" else "", name, *_compare(runs[name], runs["None"])) for name in runs
        ]
        _plot(axes, title, runs)
    panels[-1].legend(frameon=False)
    heading = (
        "",
        "compression",
        f"held-out loss at step {STEPS}",
        "difference",
        "relative steps to that loss",
    )
    return ExperimentResult(table(heading, rows), figure)


def _compressions(kind: type[Setup], example: str, args: dict[str, Any]) -> dict[str, Setup]:
    return {
        name: kind(
            example, {"workers": 4, "wire": {"compression": name}}, TRAINING, Profile(step_seconds=1), args
        )
        for name in ("None", "BFloat16", "Int8")
    }


def _losses(run: Report) -> dict[int, float]:
    return {point.iteration: point.metrics[METRIC] for point in run.evaluations}


def _compare(runs: list[Report], plain: list[Report]) -> tuple[object, ...]:
    """Return the loss, its difference from the `plain` run of the same seed, and the ratio of their steps."""
    losses, targets = ([_losses(run)[STEPS] for run in each] for each in (runs, plain))
    if runs is plain:
        return Mean.of(losses), "", ""
    ratios = [
        reached(run, METRIC, target).iterations / reached(other, METRIC, target).iterations
        for run, other, target in zip(runs, plain, targets, strict=True)
    ]
    return Mean.of(losses), Mean.of(a - b for a, b in zip(losses, targets, strict=True)), Mean.of(ratios)


def _plot(axes: Axes, title: str, runs: dict[str, list[Report]]) -> None:
    """Plot the mean loss of the seeds, with line styles that show curves which lie on each other."""
    for (name, seeds), colour, style in zip(runs.items(), COLOURS, ("-", "--", ":", "-."), strict=False):
        curves = [_losses(run) for run in seeds]
        means = [Mean.of(curve[step] for curve in curves).value for step in curves[0]]
        axes.plot(list(curves[0]), means, style, color=colour, label=name)
    axes.set(title=title, xlabel="steps", ylabel="held-out loss")
