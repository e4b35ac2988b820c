"""The changes to a manifest that a resumed job refuses, on this machine and on a cluster alike."""

from pathlib import Path
from typing import Final, Self

from msgspec import Struct

from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.errors import BackupSyncError
from backupsync.spec.job import JobSpec

WITH_REPLACE: Final = "start over with --replace"
"""The advice that ends an error about a refused resume: how to start the job from the beginning instead."""
_CONTINUES: Final = "continue: true"


class FixedSettings(Struct, frozen=True, kw_only=True):
    """The manifest settings that must not change when a job resumes. Checkpoints store them."""

    seed: int
    local_steps: int
    init_from: str | None
    group_by_length: bool = False
    checkpoint_from: str | None = None
    """The job's `checkpoint.from`, as `describe_source` gives it. None if that is unknown."""

    @property
    def has_starting_weights(self) -> bool:
        """Whether the job is known to have begun with given weights, other than as a branch."""
        return bool(self.init_from or (self.checkpoint_from and _CONTINUES not in self.checkpoint_from))

    @classmethod
    def of(cls, spec: JobSpec, checkpoint_from: str | None = None) -> Self:
        """The caller supplies `checkpoint_from`, because a backend replaces that field with its own path."""
        training = spec.training
        return cls(
            seed=training.seed,
            local_steps=spec.aggregation.steps,
            init_from=training.init_from,
            group_by_length=bool(training.loader.group_by_length),
            checkpoint_from=checkpoint_from,
        )


def describe_source(spec: JobSpec) -> str:
    """Return the value of `checkpoint.from` in one line, such as "{job: first}"; empty if it is not set."""
    source = spec.checkpoint.from_
    if source is None:
        return ""
    path = source.path and (source.path.rstrip("/") or "/")
    fields = {"job": source.job, "claim": source.claim, "path": path, "iteration": source.iteration}
    entries = [f"{name}: {value}" for name, value in fields.items() if value is not None]
    if source.continue_:
        entries.append(_CONTINUES)
    return "{" + ", ".join(entries) + "}"


def check_same_kind(name: str, spec: JobSpec, before: JobSpec) -> None:
    """Raise BackupSyncError if a resume turns `program.ddp` on or off, as the checkpoints differ."""
    if spec.is_ddp != before.is_ddp:
        raise BackupSyncError(
            f"spec.program.ddp = {str(spec.is_ddp).lower()}: job {name} was started "
            f"{'without' if spec.is_ddp else 'in'} DDP mode; restore that setting to resume, or "
            f"{WITH_REPLACE}"
        )


def check_fixed_settings(
    name: str, spec: JobSpec, before: FixedSettings, best: Best | None, start_over: str = WITH_REPLACE
) -> None:
    """Raise BackupSyncError if `spec` changes a setting of `before`, or the metric of `best`."""
    _check_seed(name, spec, before, start_over)
    _check_local_steps(name, spec, before)
    _check_grouping(name, spec, before)
    _check_best(name, spec, best)
    _check_initial_weights(name, spec, before, start_over)
    _check_source(name, spec, before, start_over)


def _check_seed(name: str, spec: JobSpec, before: FixedSettings, start_over: str) -> None:
    """Refuse another seed, which would repeat some examples of this epoch and skip others."""
    seed = spec.training.seed
    if seed != before.seed:
        raise BackupSyncError(
            f"spec.training.seed = {seed}: job {name} was stopped with seed {before.seed}, which "
            f"determines its data order; set the seed back to {before.seed} to resume, or {start_over}"
        )


def _check_local_steps(name: str, spec: JobSpec, before: FixedSettings) -> None:
    """Refuse other `localSteps`, in whose units the position in the data and the schedule are counted."""
    steps = spec.aggregation.steps
    if steps != before.local_steps:
        raise BackupSyncError(
            f"spec.aggregation.localSteps = {steps}: job {name} was stopped with localSteps "
            f"{before.local_steps}, and the value cannot change; set it back to {before.local_steps} to "
            "resume, or start a new job from its weights with training.initFrom"
        )


def _check_grouping(name: str, spec: JobSpec, before: FixedSettings) -> None:
    """Refuse a change of `groupByLength`, which would repeat some examples and skip others."""
    is_grouped = bool(spec.training.loader.group_by_length)
    if is_grouped != before.group_by_length:
        raise BackupSyncError(
            f"spec.training.loader.groupByLength = {str(is_grouped).lower()}: job {name} was started "
            f"{'without' if is_grouped else 'with'} grouping, which determines its data order; restore that "
            "setting to resume, or start a new job from its weights with training.initFrom"
        )


def _check_best(name: str, spec: JobSpec, best: Best | None) -> None:
    """Refuse another metric or direction, which would overwrite the best model so far."""
    wanted = spec.checkpoint.best
    if wanted and best and (wanted.metric, wanted.direction) != (best.metric, best.direction):
        raise BackupSyncError(
            f"spec.checkpoint.best = {wanted.direction} {wanted.metric}: job {name} chose its best model by "
            f"{best.direction} {best.metric}; restore that setting to resume, or start a new job "
            "with checkpoint.from"
        )


def _check_initial_weights(name: str, spec: JobSpec, before: FixedSettings, start_over: str) -> None:
    """Refuse other weights in `initFrom`, which would be ignored."""
    weights = spec.training.init_from
    if weights is not None and before.init_from not in (weights, str(Path(weights).expanduser().absolute())):
        raise BackupSyncError(
            f"spec.training.initFrom = {weights!r}: job {name} started from {_origin(before)}; remove the "
            f"field to resume, or {start_over}"
        )


def _check_source(name: str, spec: JobSpec, before: FixedSettings, start_over: str) -> None:
    """Refuse another `checkpoint.from`, which would be ignored."""
    source = describe_source(spec)
    if source and before.checkpoint_from not in (None, source):
        raise BackupSyncError(
            f"spec.checkpoint.from = {source}: job {name} started from {_origin(before)}; remove the field "
            f"to resume, or {start_over}"
        )


def _origin(before: FixedSettings) -> str:
    return before.init_from or before.checkpoint_from or "its own initial weights"
