"""The defaults that depend on the job and on where it runs.

A backend calls `resolve` when a job starts or resumes, records the result, and gives its processes the job
that `with_defaults` returns.
"""

from collections.abc import Callable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from pydantic import BaseModel, ValidationError
from pydantic.alias_generators import to_snake

from backupsync.spec import features
from backupsync.spec.job import DEFAULT_LABEL_PREFIX, BackupSyncJob, JobSpec, NewJob
from backupsync.spec.short_forms import auto_shard_count
from backupsync.spec.worker_minimum import threshold_cause

Value = str | int | float | bool
Defaults = Mapping[str, Value]
"""Values for unset fields, by their path below `spec`."""
NO_DEFAULTS: Final[Defaults] = MappingProxyType({})
MODE_PATH: Final = "stragglers.mode"
VOLUME_SIZE: Final = "25Gi"
"""The chart's default for `jobs.checkpointStorage`, which holds 350 M parameters with AdamW."""
CHECKPOINT_SECONDS: Final = 300
"""A crash loses little, and a checkpoint that takes ten seconds costs at most 3 % of the time."""


class Backend(NamedTuple):
    """The facts about where a job runs on which its defaults depend."""

    is_cluster: bool = False
    has_prometheus: bool = False
    is_queued: bool = False
    """Whether Kueue admits the job."""
    is_virtual: bool = False
    """Whether the job runs on a simulated clock."""
    suits_shards: bool = False
    """Whether shards would be pods that get what the job's templates give the aggregator."""
    keeps_checkpoints: Callable[[BackupSyncJob], bool] = lambda _: True
    """Returns whether the job's checkpoints outlive the process that writes them."""
    volume_size: str = ""
    """The size of the volume for a job that has no other place for its results; else empty."""
    problems: Callable[[BackupSyncJob], Sequence[str]] = lambda _: ()
    """Returns why the backend refuses a valid manifest."""


class Rule(NamedTuple):
    """How one field gets its default."""

    path: str
    choose: Callable[[BackupSyncJob, Backend], Value | None]
    """Returns None if the default does not apply. The job has the values of the earlier rules."""
    otherwise: Value | None = None
    """The value to record then, if the field cannot be off."""
    yields_to: tuple[str, ...] = ()
    """Other fields that replace the default when they are set, also while the job runs."""
    outlives_resume: bool = False


def _storage(_job: BackupSyncJob, backend: Backend) -> Value | None:
    return backend.volume_size or None


def _every_seconds(_job: BackupSyncJob, _backend: Backend) -> Value | None:
    return CHECKPOINT_SECONDS


def _dropped_batches(_job: BackupSyncJob, _backend: Backend) -> Value | None:
    return "Requeue"


def _shards(job: BackupSyncJob, backend: Backend) -> Value | None:
    # Shards share the workers' nodes, and without checkpoints, losing two of those could fail the job.
    if backend.is_queued or not backend.keeps_checkpoints(job) or not backend.suits_shards:
        return None
    return "Auto" if auto_shard_count(job.spec) > 1 else None


def _overlap_forward(job: BackupSyncJob, backend: Backend) -> Value | None:
    """On where parameters take time to arrive. Only a worker can tell whether a script has its own loader."""
    shares_memory = not backend.is_cluster and job.spec.may_share_memory
    if shares_memory or backend.is_virtual or job.spec.worker.process_count > 1:
        return None
    return True


def _below_quorum_policy(job: BackupSyncJob, backend: Backend) -> Value | None:
    """Redistribute, unless that could change the model, or no worker can be missing.

    `clipNorm` would clip several mini-batches together, and a script's code after `push` would run for each.
    """
    spec = job.spec
    if spec.program.entrypoint is None or spec.training.clip_norm is not None or backend.is_virtual:
        return None
    return "Redistribute"


def _straggler_mode(job: BackupSyncJob, backend: Backend) -> Value | None:
    spec = job.spec
    if not backend.has_prometheus or backend.is_queued:
        return None
    if spec.is_ddp and not (spec.program.saves_on_sigterm and backend.keeps_checkpoints(job)):
        return None  # a replacement restarts all ranks
    return None if threshold_cause(spec.stragglers, spec.program, spec.aggregation) else "Enforce"


RULES: Final = (
    Rule("checkpoint.storage", _storage, outlives_resume=True),
    Rule("checkpoint.everySeconds", _every_seconds, yields_to=("checkpoint.everyIterations",)),
    Rule("aggregation.droppedBatches", _dropped_batches),
    Rule("aggregation.shards", _shards),
    Rule("aggregation.overlapForward", _overlap_forward),
    Rule("aggregation.belowQuorum.policy", _below_quorum_policy, otherwise="Wait"),
    Rule(MODE_PATH, _straggler_mode, otherwise="Observe"),
)


def resolve(job: BackupSyncJob, backend: Backend, earlier: Defaults = NO_DEFAULTS) -> dict[str, Value]:
    """Return the values for the unset fields of a job that starts, or that resumes and had `earlier` ones.

    A value is left out if the manifest's model or the backend would refuse the job for it.
    """
    resolved: dict[str, Value] = {}
    for rule in RULES:
        if not _is_open(job.spec, rule):
            continue
        kept = earlier.get(rule.path) if rule.outlives_resume else None
        for value in (kept, rule.choose(job, backend), rule.otherwise):
            changed = None if value is None else _with_value(job, rule.path, value)
            if value is None or changed is None:
                continue
            if _is_refused(changed, backend) and not _is_refused(job, backend):
                continue
            resolved[rule.path] = value
            job = changed
            break
    return resolved


def with_defaults(job: BackupSyncJob, defaults: Defaults) -> BackupSyncJob:
    """Return the job with those of `defaults` that its own fields leave room for, marked for `is_default`."""
    labels = {
        key: text for key, text in job.metadata.labels.items() if not key.startswith(DEFAULT_LABEL_PREFIX)
    }
    for rule in RULES:
        if rule.path not in defaults or not _is_open(job.spec, rule):
            continue
        if changed := _with_value(job, rule.path, defaults[rule.path]):
            job = changed
            labels[DEFAULT_LABEL_PREFIX + rule.path] = "true"
    return job.model_copy(update={"metadata": job.metadata.model_copy(update={"labels": labels})})


def resolved_job(job: BackupSyncJob, backend: Backend) -> BackupSyncJob:
    """Return the job as it would start on `backend`."""
    return with_defaults(job, resolve(job, backend))


def defaults_of(job: BackupSyncJob) -> dict[str, Any]:
    """Return the values that `with_defaults` has given a job."""
    spec = job.spec.model_dump(mode="json", by_alias=True)
    return {rule.path: features.value_of(spec, rule.path) for rule in RULES if job.is_default(rule.path)}


def fill_in(spec: dict[str, Any], recorded: Defaults) -> dict[str, Value]:
    """Add the `recorded` values that still apply to the plain data of a `spec`, and return them."""
    applied = {}
    for rule in RULES:
        is_open = all(features.value_of(spec, path) is None for path in (rule.path, *rule.yields_to))
        if is_open and rule.path in recorded:
            applied[rule.path] = recorded[rule.path]
            _put(spec, rule.path, recorded[rule.path])
    return applied


def is_set(spec: JobSpec, path: str) -> bool:
    """Whether the manifest has a value for the field, rather than the model filling one in."""
    section_path, _, name = path.rpartition(".")
    section: BaseModel = features.value_of(spec, section_path)
    return to_snake(name) in section.model_fields_set and features.value_of(spec, path) is not None


def _is_open(spec: JobSpec, rule: Rule) -> bool:
    if spec.is_ddp and features.error_with_ddp(rule.path):
        return False
    return not any(is_set(spec, path) for path in (rule.path, *rule.yields_to))


def _with_value(job: BackupSyncJob, path: str, value: Value) -> BackupSyncJob | None:
    """Return the job with one more field, or None if it would be invalid."""
    document = job.model_dump(mode="json", by_alias=True, exclude_unset=True)
    _put(document["spec"], path, value)
    try:
        return BackupSyncJob.model_validate(document)
    except ValidationError:
        return None


def _put(spec: dict[str, Any], path: str, value: Value) -> None:
    *sections, name = path.split(".")
    for key in sections:
        spec = spec.setdefault(key, {})
    spec[name] = value


def _is_refused(job: BackupSyncJob, backend: Backend) -> bool:
    try:
        NewJob.model_validate(job.model_dump(mode="json", by_alias=True, exclude_unset=True))
    except ValidationError:
        return True
    return bool(backend.problems(job))
