"""Keeps a job on one version of its program's optimizer, by comparing its workers' descriptions."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from backupsync.protocol.wire.frames import Rejected
from backupsync.protocol.wire.messages import RefusalCode
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.runtime.exit_codes import OTHER_PROGRAM
from backupsync_aggregator.tensors.job_optimizer import class_path


class OptimizerVersions:
    """Takes the optimizer of the first worker that describes one, and refuses workers that have another."""

    def __init__(self, *, is_expected: bool, on_first: Callable[[OptimizerDescription], None]) -> None:
        """`is_expected` says whether the manifest leaves the optimizer to the program."""
        self.description: OptimizerDescription | None = None
        self._is_expected = is_expected
        self._on_first = on_first

    def compare(self, description: OptimizerDescription) -> None:
        """Record a worker's optimizer. Raises Rejected if the worker must not train in this job."""
        if not self._is_expected:  # nothing that a worker names is imported then
            raise Rejected(
                RefusalCode.MALFORMED, "the worker describes an optimizer, but the job has its own"
            )
        if problem := _malformation(description):
            raise Rejected(RefusalCode.MALFORMED, f"the description of the worker's optimizer {problem}")
        if self.description is None:
            self._on_first(description)
            self.description = description
        elif difference := next(_differences(self.description, description), ""):
            raise Rejected(
                RefusalCode.PROGRAM,
                f"{OTHER_PROGRAM}: {difference}; let Program.optimizer return the same in every worker, "
                "whatever its rank or environment; a job takes up edited values only when it is suspended "
                "and resumed",
            )


def _malformation(description: OptimizerDescription) -> str:
    groups = description.groups
    names = [name for group in groups for name in group.parameters]
    if not names:
        return "has no parameters"
    if len(set(names)) < len(names):
        return "has a parameter twice"
    if not all(0 <= group.optimizer < len(description.optimizers) for group in groups):
        return "has a group without an optimizer"
    if not all(isinstance(group.settings.get("lr"), int | float) for group in groups):
        return "has a group without a learning rate"
    return ""


def _differences(job: OptimizerDescription, worker: OptimizerDescription) -> Iterator[str]:
    """Yield what differs, apart from the order within a group, which may be that of a set."""
    yield from _different_values("its optimizer", _outline(job), _outline(worker))
    for index, (ours, theirs) in enumerate(zip(job.groups, worker.groups, strict=True)):
        for name in sorted(set(ours.parameters) ^ set(theirs.parameters)):
            verb = "has" if name in theirs.parameters else "lacks"
            yield f"its optimizer's group {index} {verb} the parameter {name}, unlike the job's"
        yield from _different_values(f"its optimizer's group {index}", ours.settings, theirs.settings)
    for first, other in zip(job.optimizers, worker.optimizers, strict=True):
        yield from _different_values(f"its {other.name}", first.arguments, other.arguments)


def _outline(description: OptimizerDescription) -> dict[str, Any]:
    return {
        "classes": [class_path(optimizer) for optimizer in description.optimizers],
        "groups": [description.optimizers[group.optimizer].name for group in description.groups],
        "has_schedule": description.has_schedule,
        "couples_tensors": description.couples_tensors,
    }


def _different_values(owner: str, job: Mapping[str, Any], worker: Mapping[str, Any]) -> Iterator[str]:
    for key in {**job, **worker}:
        if job.get(key) != worker.get(key):
            yield f"{owner} has {key}={worker.get(key)}, but the job's has {job.get(key)}"
