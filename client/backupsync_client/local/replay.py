"""`backupsync run --replay TRACE`: recompute a traced run bit for bit.

A real aggregator and real workers run again, but the aggregator assigns only the mini-batches that the trace
records as accepted. Resizes and crashes need no special handling, because lost iterations are not part of the
final history. If the start of the trace was compacted, or the job is a branch, the replay starts from a
checkpoint.
"""

import json
import shutil
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from backupsync import reasons
from backupsync.checkpoints.layout import DOCUMENT, INITIAL, CheckpointKey
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.report.trace_history import History, applied_in
from backupsync.runtime.file_status import exists, is_dir, names_in
from backupsync.runtime.library_versions import versions
from backupsync.spec import BackupSyncJob, JobSpec, stored_job
from backupsync.spec.retired import UPGRADE_STEP, is_retired
from backupsync.spec.short_forms import with_shards
from backupsync.trace import Ended, Gradient, Header, Membership, Resumed, Summary, read_trace
from backupsync.trace.migration import changed_computation
from backupsync_client.console import LiteralConsole
from backupsync_client.local.events import Observer
from backupsync_client.local.job_setup import RunOptions, prepare, start
from backupsync_client.local.state_directory import JobDirectory, failure_of
from backupsync_client.local.validation import differences

_SECTIONS_WITHOUT_EFFECT = (
    "aggregator",
    "shard",
    "checkpoint",
    "runPolicy",
    "stragglers",
    "security",
    "trace",
)
"""Sections of `spec` that do not affect the trained weights, and so may differ in a `--replay`."""
_RESIZED = ("workers", "backupWorkers", "choose")
_SCHEDULING = ("droppedBatches", "maxRequeues", "abandonLate", "belowQuorum")
"""These only affect which mini-batches are used. The trace records that, so they may differ."""
_END = ("iterations", "examples", "epochs", "stopWhen")


class ReplayError(BackupSyncError):
    """A trace cannot be replayed bit for bit here."""


class ReplayOrigin(Struct, frozen=True):
    """The checkpoint from which `--replay` starts if the trace does not begin at iteration 0."""

    iteration: int
    checkpoint: Path
    cause: str


def find_origin(trace: Path, history: History, checkpoints: Path) -> ReplayOrigin:
    """Find the earliest checkpoint from which to replay a branch or a compacted trace.

    The iterations before it are removed from `history`. Raises ReplayError if there is none.
    """
    first = history.iterations[0].iteration
    last = history.iterations[-1].iteration
    candidates = []
    if history.summary is not None:
        cause = f"the trace has only a summary of the first {first} iterations"
        limits = "spec.trace.limitMebibytes or spec.checkpoint.keep"
    else:
        cause = f"the job is a branch that began at iteration {first}"
        limits = "spec.checkpoint.keep"
        if (source := _source_checkpoint(history.header, first)) is not None:
            candidates.append((first, 0, source))
    folders = checkpoints.iterdir() if is_dir(checkpoints) else ()
    for folder in folders:
        key = CheckpointKey.of(folder.name)
        if key and first <= key.iteration <= last:
            candidates.append((key.iteration, -key.claim, folder))
    for iteration, _, folder in sorted(candidates):
        if _digest_of(folder) == history.header.initial_digest and _uses_no_earlier_gradient(
            history, iteration
        ):
            history.iterations = [line for line in history.iterations if line.iteration >= iteration]
            history.gradients = [line for line in history.gradients if applied_in(line) >= iteration]
            return ReplayOrigin(iteration, folder, cause)
    raise ReplayError(
        f"{trace}: cannot be replayed: {cause}, and {checkpoints} has no checkpoint of this run between "
        f"iterations {first} and {last} to start from; for the next run, increase {limits}"
    )


def _source_checkpoint(header: Header, iteration: int) -> Path | None:
    """Return the checkpoint that a traced branch has continued, if its source still has it locally."""
    source = stored_job(header.manifest).spec.checkpoint.from_
    if source is None or source.path is None:
        return None
    place = Path(source.path)
    if exists(place / DOCUMENT):
        return place
    folders = (
        name for name in names_in(place) if (key := CheckpointKey.of(name)) and key.iteration == iteration
    )
    newest = max(folders, default=None)
    return None if newest is None else place / newest


def _digest_of(checkpoint: Path) -> str | None:
    """Return a checkpoint's hash of the initial weights, which tells runs apart; None if unreadable."""
    try:
        document: dict[str, Any] = json.loads((checkpoint / DOCUMENT).read_bytes())
        return str(document["progress"]["initial_digest"])
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _uses_no_earlier_gradient(history: History, iteration: int) -> bool:
    """Whether no update from `iteration` on uses an earlier gradient, as it can in Async mode."""
    return all(line.iteration >= iteration for line in history.gradients if applied_in(line) >= iteration)


def replay(job: BackupSyncJob, manifest: Path, trace: Path, checkpoints: Path) -> int:
    """Recompute a traced run, print whether the weights match, and return the exit code.

    That is 1 if the replay fails or differs, and 0 also if an unfinished run left no weights to compare with.
    """
    if job.spec.is_ddp:
        raise ReplayError(
            f"--replay {trace}: cannot be used in a DDP job, because the script would run "
            "again and overwrite its own checkpoints and logs; omit the option"
        )
    history = History.read(read_trace(trace))
    if is_retired(history.header.manifest):
        raise ReplayError(f"{trace}: cannot be replayed, because {UPGRADE_STEP}")
    _require_one_batch_size(trace, history)
    job = _with_traced_shards(job, history.header)
    _require_same(job, history.header)
    if not history.iterations:
        raise ReplayError(f"{trace}: contains no iterations to replay")
    is_whole = history.summary is None and not stored_job(history.header.manifest).spec.checkpoint.is_branch
    origin = None if is_whole else find_origin(trace, history, checkpoints)
    _require_complete(trace, history, 0 if origin is None else origin.iteration)
    with tempfile.TemporaryDirectory(prefix="backupsync-replay-") as scratch:
        status, replayed = _recompute(
            _replay_job(job, history, origin), manifest, trace, Path(scratch), origin
        )
    if replayed is not None:
        _refuse_if_computed_differently(trace, history, replayed.ended)
    if replayed is not None and job.spec.aggregation.keeps_state:
        _explain_divergence(trace, replayed.ended)
    return _print_result(history, status, replayed, origin)


def _refuse_if_computed_differently(trace: Path, history: History, ended: Ended | None) -> None:
    """Raise ReplayError if a replay has diverged, and the version that wrote the trace can explain that."""
    cause = changed_computation(history.header, history.gradients, history.noted)
    if cause is None or ended is None:
        return
    recorded_digest = history.ended.parameter_digest if history.ended else None
    if ended.reason in (reasons.REPLAY_DIVERGED, reasons.REPLAY_DATA_DIFFERS):
        difference = ended.message
    elif ended.outcome == "Succeeded" and recorded_digest not in (None, ended.parameter_digest):
        difference = "the final weights differ"
    else:
        return
    raise ReplayError(
        f"{trace}: cannot be replayed bit for bit ({difference}), because the version that wrote it {cause}; "
        "replay it with that version, or record a new run"
    )


def _explain_divergence(trace: Path, ended: Ended | None) -> None:
    """Raise ReplayError if a replay has diverged, and the workers' own optimizer state can explain that."""
    if not ended or ended.reason != reasons.REPLAY_DIVERGED:
        return
    if cause := _state_untraced(trace, ended.iteration):
        raise ReplayError(
            f"spec.aggregation.localState = Keep: the run cannot be replayed: {ended.message}. Before that, "
            f"{cause}. A worker's optimizer state depends on its dropped mini-batches and is lost when it "
            "restarts, and the trace does not record that state; to get a run that can be replayed, train "
            "with localState: Reset"
        )


def _state_untraced(trace: Path, iteration: int) -> str | None:
    """Describe the last event before `iteration` that made a worker's optimizer state irreproducible."""
    if not iteration:
        return None
    cause = None
    for line in read_trace(trace):
        match line:
            case Gradient() if line.outcome != "accepted" and line.iteration < iteration:
                cause = f"a mini-batch of worker {line.rank} was {line.outcome} in iteration {line.iteration}"
            case Membership() if (line.attempt, line.start) != (1, 0) and line.iteration <= iteration:
                cause = f"worker {line.rank} restarted in iteration {line.iteration}"
            case Resumed() if line.iteration <= iteration:
                cause = f"the job resumed from the checkpoint of iteration {line.iteration}"
            case Summary():
                cause = f"the first {line.iteration} iterations of the trace were reduced to a summary"
    return cause


def _recompute(
    job: BackupSyncJob, manifest: Path, trace: Path, scratch: Path, origin: ReplayOrigin | None
) -> tuple[JobStatus, History | None]:
    directory = JobDirectory(scratch, job.metadata.name)
    options = RunOptions(resolves_defaults=False)
    with directory.lock.held(job.metadata.name):
        prepared = prepare(job, manifest, directory, options)
        settings = msgspec.structs.replace(prepared.settings, replay_trace=str(trace.absolute()))
        prepared = msgspec.structs.replace(prepared, settings=settings)
        if origin is not None:
            shutil.copytree(
                origin.checkpoint, directory.checkpoints / CheckpointKey(1, origin.iteration).name
            )
            if exists(initial := origin.checkpoint.with_name(INITIAL)):
                shutil.copy(initial, directory.checkpoints)
        status = start(prepared, Observer(), options).run()
    written = directory.trace_file
    replayed = History.read(read_trace(written)) if exists(written) else None
    return status, replayed


def _print_result(
    history: History, status: JobStatus, replayed: History | None, origin: ReplayOrigin | None
) -> int:
    console = LiteralConsole(stderr=True, soft_wrap=True)
    ended = replayed.ended if replayed is not None else None
    if replayed is None or ended is None or not status.trained:
        console.print(f"replay failed: {_failure_message(status, ended)}")
        return 1
    # The initial digest also depends on which frozen parameters a version synchronizes.
    recorded_digest = history.ended.parameter_digest if history.ended else None
    ends_alike = recorded_digest is not None and recorded_digest == ended.parameter_digest
    if replayed.header.initial_digest != history.header.initial_digest and not ends_alike:
        console.print("replay differs: the model's initial weights do not match those of the recorded run")
        return 1
    count = len(history.iterations)
    digest = ended.parameter_digest or ""
    if origin is not None:
        console.print(
            f"{origin.cause}, so the replay started at iteration {origin.iteration}, from {origin.checkpoint}"
        )
    if history.ended is None or history.ended.parameter_digest is None:
        console.print(
            f"recomputed {count} iterations; the recorded run did not finish, so there is nothing to "
            f"compare with; the weights have sha256 {digest}"
        )
        return 0
    if digest != history.ended.parameter_digest:
        console.print(
            f"replay differs after {count} iterations: the weights have sha256 {digest}, but the recorded "
            f"run had {history.ended.parameter_digest}"
        )
        return 1
    console.print(
        f"recomputed {count} iterations to the same parameters as the recorded run, bit for bit: sha256 "
        f"{digest}"
    )
    return 0


def _failure_message(status: JobStatus, ended: Ended | None) -> str:
    if ended is not None and ended.outcome == "Failed":
        return ended.message
    progress = status.progress
    if progress is not None and progress.phase == "Failed" and progress.message:
        return progress.message
    failure = failure_of(status)
    return f"{failure.reason}: {failure.message}" if failure else f"the replay ended in phase {status.phase}"


def _require_one_batch_size(trace: Path, history: History) -> None:
    """Raise ReplayError if the run resumed with another batch size; a replay has only one manifest."""
    for line in history.regrouped:
        if line.batch_size != line.batch_size_before:
            raise ReplayError(
                f"{trace}: cannot be replayed, because spec.training.batchSize changed from "
                f"{line.batch_size_before} to {line.batch_size} at iteration {line.iteration}; to get a run "
                "that can be replayed, start a new job with training.initFrom instead of changing the size"
            )


def _with_traced_shards(job: BackupSyncJob, header: Header) -> BackupSyncJob:
    """Replace `shards: Auto`, which depends on where the job ran, by the recorded run's number."""
    if job.spec.aggregation.shards != "Auto":
        return job
    return with_shards(job, stored_job(header.manifest).spec.aggregation.shard_replicas)


def _require_same(job: BackupSyncJob, header: Header) -> None:
    current = _fields_affecting_weights(job.spec)
    recorded = _fields_affecting_weights(stored_job(header.manifest).spec)
    changed = [
        f"{name} is {now}, was {before}" for name, now, before in differences("spec", current, recorded)
    ]
    if changed:
        raise ReplayError(f"{'; '.join(changed)} in the recorded run; --replay needs the same manifest")
    for name, version in versions().items():
        if header.versions.get(name) != version:
            raise ReplayError(
                f"cannot replay: {name} is version {version} here, but the trace was recorded with "
                f"{header.versions.get(name)}, so the results might not be bit-identical"
            )


def _fields_affecting_weights(given: JobSpec) -> dict[str, Any]:
    """Return the fields that must match. The workers and the stop condition come from the trace."""
    spec = given.model_dump(mode="json", by_alias=True)
    relevant = {name: value for name, value in spec.items() if name not in _SECTIONS_WITHOUT_EFFECT}
    del relevant["program"]["configMap"]
    relevant["aggregation"] = {
        k: v for k, v in spec["aggregation"].items() if k not in _RESIZED + _SCHEDULING
    }
    relevant["aggregation"]["shards"] = given.aggregation.shard_replicas or 1
    for name in ("mirrorShards", "adaptiveWait", "overlapForward"):
        relevant["aggregation"].pop(name, None)
    irrelevant = (*_END, "initFrom", "minBatchSize", "maxLeftOut")
    relevant["training"] = {k: v for k, v in spec["training"].items() if k not in irrelevant}
    del relevant["training"]["evaluation"]["deadlineSeconds"]
    relevant["worker"] = {"processes": given.worker.process_count}
    return relevant


def _require_complete(trace: Path, history: History, first: int) -> None:
    applied = Counter(map(applied_in, _accepted(history)))
    for number, iteration in enumerate(history.iterations, first):
        if iteration.iteration != number or applied[number] != iteration.accepted:
            raise ReplayError(
                f"{trace}: cannot be replayed, because the file is truncated: iteration {number} is "
                f"incomplete ({applied[number]} of {iteration.accepted} gradients)"
            )


def _accepted(history: History) -> list[Gradient]:
    return [gradient for gradient in history.gradients if gradient.outcome == "accepted"]


def _is_balanced(gradient: Gradient) -> bool:
    """Whether a gradient's size comes from `minBatchSize`, rather than from a missing worker."""
    return bool(gradient.batch_size or (gradient.share and not gradient.batches))


def _warm_start(
    job: BackupSyncJob, traced: BackupSyncJob, origin: ReplayOrigin | None
) -> dict[str, Any] | None:
    given = job.spec.checkpoint.from_
    recorded = traced.spec.checkpoint.from_
    if recorded is None:
        return None
    if recorded.continue_ and origin is not None:  # the source may be gone
        return {"path": str(origin.checkpoint), "continue": True}
    # A path in the current manifest is preferred, because the weights may have moved.
    source = given if given is not None and given.path is not None else recorded
    return source.model_dump(mode="json", by_alias=True)


def _replay_job(job: BackupSyncJob, history: History, origin: ReplayOrigin | None) -> BackupSyncJob:
    """Return the manifest that recomputes a recorded run: a worker per recorded rank, and no backups."""
    ranks = 1 + max(gradient.rank for gradient in _accepted(history))
    document = job.model_dump(mode="json", by_alias=True)
    spec = document["spec"]
    traced = stored_job(history.header.manifest)
    spec["training"]["referenceWorkers"] = traced.spec.reference_workers
    weights = traced.spec.training.init_from
    if weights and job.spec.training.init_from:
        weights = job.spec.training.init_from  # the manifest may give their new location
    spec["training"]["initFrom"] = weights
    spec["training"]["threads"] = history.header.threads
    if any(map(_is_balanced, history.gradients)):  # a resume may have removed the field
        spec["training"]["minBatchSize"] = job.spec.batch_sizes.step
    spec["training"] |= {"evaluation": {}, "stopWhen": None}
    if spec["aggregation"]["mode"] == "BackupSync":
        spec["aggregation"]["mode"] = "Sync"
    spec["aggregation"].update(workers=ranks, backupWorkers=0, choose=None)
    spec["aggregation"]["belowQuorum"]["minimum"] = 1
    spec["runPolicy"] = {"backoffLimit": 0, "afterLoopSeconds": job.spec.run_policy.after_loop_seconds}
    spec["checkpoint"] = {"everyIterations": 2**31, "from": _warm_start(job, traced, origin)}
    spec["security"] = {}
    spec["stragglers"] = {}  # no replacements during a replay
    return BackupSyncJob.model_validate(document)
