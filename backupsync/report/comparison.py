"""Compares runs by their results and by the manifest fields in which they differ."""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, Self

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import asdict, replace

from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.report.model import Report, lower_is_better
from backupsync.spec.retired import is_retired

_PER_RUN_FIELDS: Final = ("spec.checkpoint.path",)
"""Manifest fields that differ in every run, and are therefore left out when runs are compared."""
_UNUSED_WITH_OWN_OPTIMIZER: Final = ("spec.checkpoint.everyIterations", "spec.checkpoint.keep")
RECENT_LOSS: Final = "recent loss"
"""The label of `Report.recent_loss`. A plain `loss` is that of a single update."""


def disambiguate(evaluation: Mapping[str, float], logged: Mapping[str, float]) -> dict[str, float]:
    """Put `evaluation/` before the names of the evaluation's metrics that training has too."""
    return {
        f"evaluation/{name}" if name == "loss" or name in logged else name: value
        for name, value in evaluation.items()
    }


def _label(name: str, names: Collection[str]) -> str:
    """Return a metric's label: `train accuracy` and `accuracy` if both exist, but `loss` for training's."""
    bare_name = name.removeprefix("evaluation/")
    if bare_name == "loss" or bare_name not in names or f"evaluation/{bare_name}" not in names:
        return name
    return f"train {name}" if name == bare_name else bare_name


def label_metrics(
    logged: Mapping[str, float], evaluation: Mapping[str, float]
) -> tuple[dict[str, float], dict[str, float]]:
    """Return the logged and the evaluation metrics by label, such as `train accuracy` and `accuracy`."""
    evaluated = disambiguate(evaluation, logged)
    names = {*logged, *evaluated}
    return (
        {_label(name, names): value for name, value in logged.items()},
        {_label(name, names): value for name, value in evaluated.items()},
    )


class Result(Struct, frozen=True, kw_only=True, rename="camel"):
    """The outcome, duration and latest metrics of one training run, for comparing it with others."""

    outcome: str | None
    """Succeeded, Failed or Suspended; None while the job is running."""
    iterations: int
    wall_seconds: float
    metrics: dict[str, float]
    """The latest value of each logged or evaluated metric, by name. `loss` is the recent mean training loss.
    An evaluated metric has the prefix `evaluation/` if a training metric has the same name."""
    best: Best | None = None
    reason: str = ""
    """One word for the outcome, such as Diverged."""
    measured_at: dict[str, int] = {}
    """The iteration of each metric that was last measured before the run's last update."""
    missing: tuple[str, ...] = ()
    """The metrics that were evaluated before, but have no current result."""
    skipped_ratio: float | UnsetType = UNSET
    """The fraction of the backward passes that a DDP job skipped; omitted for other jobs."""
    examples: int | UnsetType = UNSET
    """The number of examples that the run has trained on; omitted if that is unknown."""

    def with_labels(self) -> Self:
        """Return this run's result with display labels, such as `train accuracy`, as its metrics' names."""
        return replace(
            self,
            metrics={self._label(name): value for name, value in self.metrics.items()},
            measured_at={self._label(name): at for name, at in self.measured_at.items()},
            missing=tuple(map(self._label, self.missing)),
        )

    def _label(self, name: str) -> str:
        return RECENT_LOSS if name == "loss" else _label(name, {*self.metrics, *self.missing})

    @classmethod
    def of_report(cls, report: Report) -> Self:
        """Extract the result from a report."""
        logged: dict[str, float] = {}
        measured_at: dict[str, int] = {}
        for point in report.logged:
            logged |= point.metrics
            measured_at |= dict.fromkeys(point.metrics, point.iteration)
        ever_evaluated = {
            name: value for point in report.evaluations for name, value in point.metrics.items()
        }
        training = logged | {
            name: value for name, value in report.final.items() if name not in ever_evaluated
        }
        loss = report.recent_loss
        if loss is not None:
            training["loss"] = loss
            measured_at["loss"] = report.iterations
        evaluated = disambiguate(_current_evaluation(report), logged)
        if evaluated:
            measured_at |= dict.fromkeys(evaluated, report.evaluations[-1].iteration)
        return cls(
            outcome=report.outcome,
            iterations=report.iterations,
            wall_seconds=_seconds_without_pauses(report),
            metrics=training | evaluated,
            best=report.best,
            measured_at={name: at for name, at in measured_at.items() if at < report.iterations},
            missing=tuple(name for name in disambiguate(ever_evaluated, logged) if name not in evaluated),
            skipped_ratio=report.ddp.skipped_ratio if report.ddp else UNSET,
            examples=report.examples if report.counts_examples else UNSET,
        )


def _seconds_without_pauses(report: Report) -> float:
    if not report.resumes:
        return report.wall_seconds
    if report.ddp:
        return report.ddp.seconds or report.wall_seconds
    if report.examples and report.examples_per_second:
        inherited = report.inherited.examples if report.inherited else 0
        return (report.examples - inherited) / report.examples_per_second
    return report.wall_seconds


def _current_evaluation(report: Report) -> dict[str, float]:
    """Return the metrics of the latest evaluation, unless the job succeeded after further updates."""
    if not report.evaluations:
        return {}
    newest = report.evaluations[-1]
    # Older versions kept an outdated evaluation in `Report.final`.
    if report.outcome == "Succeeded" and not report.is_retired and newest.iteration < report.iterations:
        return {}
    return {name: report.final[name] for name in newest.metrics if name in report.final}


class ComparedRun(Result, frozen=True, kw_only=True, rename="camel"):
    """One run's result, with its job's name and the settings in which the compared runs differ."""

    job: str
    settings: dict[str, Any]
    """The value of each field that differs between the runs, by path; None if it is unset."""


def compare(runs: Sequence[tuple[Mapping[str, Any], Result]]) -> list[ComparedRun]:
    """Return the result of each (manifest, result) pair with the settings in which the runs differ."""
    settings_by_run = [_settings(manifest["spec"]) for manifest, _ in runs]
    differing = []
    for name in dict.fromkeys(chain.from_iterable(settings_by_run)):
        first_value = settings_by_run[0].get(name)
        differs = any(settings.get(name) != first_value for settings in settings_by_run)
        if differs and name not in _PER_RUN_FIELDS:
            differing.append(name)
    return [
        ComparedRun(
            job=manifest["metadata"]["name"],
            settings={name.removeprefix("spec."): settings.get(name) for name in differing},
            **asdict(result),
        )
        for (manifest, result), settings in zip(runs, settings_by_run, strict=True)
    ]


def best(runs: Sequence[ComparedRun], metric: str) -> float | None:
    """Return the best current value of `metric` among the runs; None unless at least two have one.

    A run that chose its best model by this metric decides the direction, and otherwise the name does.
    """
    current = [run for run in runs if run.outcome is None or metric not in run.measured_at]
    values = [run.metrics[metric] for run in current if metric in run.metrics]
    if len(values) <= 1:
        return None
    minimized = [run.best.direction == "Minimize" for run in runs if run.best and run.best.metric == metric]
    is_minimized = minimized[0] if minimized else lower_is_better(metric)
    return min(values) if is_minimized else max(values)


def _script_options(argv: Sequence[str]) -> dict[str, Any]:
    """Map each option in a script's arguments to the words after it, so that runs differ by option."""
    words: dict[str, list[str]] = {}
    option = "spec.program.argv"
    for word in argv:
        if re.match(r"--?[A-Za-z]", word):
            option, _, value = word.partition("=")
            words.setdefault(option, []).extend([value] if value else [])
        else:
            words.setdefault(option, []).append(word)
    # An option without a value is a flag.
    return {option: " ".join(values) or True for option, values in words.items()}


def _settings(spec: Mapping[str, Any]) -> dict[str, Any]:
    fields = dict(_leaves(spec, "spec"))
    if fields.get("spec.program.ddp") or is_retired({"spec": spec}):
        options = _script_options(fields.pop("spec.program.argv", None) or ())
        used = {name: value for name, value in fields.items() if name not in _UNUSED_WITH_OWN_OPTIMIZER}
        return used | options
    return fields


def _leaves(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _leaves(item, f"{path}.{key}")
    elif isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
        for index, item in enumerate(value):
            yield from _leaves(item, f"{path}[{index}]")
    else:
        yield path, value
