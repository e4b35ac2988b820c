"""Runs side by side: in what their manifests differ, and what came of it."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Self

from msgspec import Struct
from msgspec.structs import asdict, replace

from backupsync.best import Best
from backupsync.report.model import Report, lower_is_better

_OWN: Final = ("spec.checkpoint.path",)
"""What every run has of its own."""


def told_apart(evaluation: Mapping[str, float], logged: Mapping[str, float]) -> dict[str, float]:
    """Return an evaluation under names that neither the training loss nor anything logged has."""
    return {
        f"evaluation/{name}" if name == "loss" or name in logged else name: value
        for name, value in evaluation.items()
    }


class Result(Struct, frozen=True, kw_only=True, rename="camel"):
    """What came of one run."""

    outcome: str | None
    """Succeeded, Failed or Suspended; None while it goes on."""
    iterations: int
    wall_seconds: float
    metrics: dict[str, float]
    """The newest evaluation, the last of what the program logged, and the recent training loss."""
    best: Best | None = None
    reason: str = ""
    """One word for the outcome, such as Diverged."""

    @classmethod
    def of_report(cls, report: Report) -> Self:
        """Return what a report says of it."""
        logged = {name: value for point in report.logged for name, value in point.metrics.items()}
        evaluated = report.evaluations[-1].metrics if report.evaluations else {}
        own = {name: value for name, value in report.final.items() if name not in evaluated}
        training = replace(report, evaluations=[], final=logged | own).steady
        rate = report.examples_per_second
        return cls(
            outcome=report.outcome,
            iterations=report.iterations,
            wall_seconds=report.examples / rate if report.resumes and rate else report.wall_seconds,
            metrics=training | told_apart(evaluated, logged),
            best=report.best,
        )


class Compared(Result, frozen=True, kw_only=True, rename="camel"):
    """One run of several."""

    job: str
    settings: dict[str, Any]
    """Value of each field that is not the same in all, by its path; None where the field is missing."""


def compare(runs: Sequence[tuple[Mapping[str, Any], Result]]) -> list[Compared]:
    """Return the runs, each a manifest and its result, with the fields in which they differ."""
    fields = [dict(_leaves(manifest["spec"], "spec")) for manifest, _ in runs]
    names = dict.fromkeys(name for each in fields for name in each)
    differing = [
        name
        for name in names
        if name not in _OWN and any(each.get(name) != fields[0].get(name) for each in fields)
    ]
    return [
        Compared(
            job=manifest["metadata"]["name"],
            settings={name.removeprefix("spec."): each.get(name) for name in differing},
            **asdict(result),
        )
        for (manifest, result), each in zip(runs, fields, strict=True)
    ]


def best(runs: Sequence[Compared], metric: str) -> float | None:
    """Return the best value of a metric: the lowest of a loss or an error, the highest of all else."""
    values = [run.metrics[metric] for run in runs if metric in run.metrics]
    said = [run.best.direction == "Minimize" for run in runs if run.best and run.best.metric == metric]
    return (min if [*said, lower_is_better(metric)][0] else max)(values) if len(values) > 1 else None


def _leaves(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _leaves(item, f"{path}.{key}")
    elif isinstance(value, list) and value and all(isinstance(item, dict) for item in value):
        for index, item in enumerate(value):
            yield from _leaves(item, f"{path}[{index}]")
    else:
        yield path, value
