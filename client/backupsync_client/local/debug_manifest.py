"""Derives the job that `backupsync run --debug` trains from the user's manifest."""

from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob, JobSpec, Transport
from backupsync.spec.training import Scaling

_NEVER_SECONDS: Final = 1e9
"""A timeout that never expires: about 30 years, because JSON has no infinity."""
_WIRE_TIMEOUT_SECONDS: Final = 600.0
"""The most that a manifest allows. It limits only the wait for the aggregator, which no debugger pauses."""


def debug_job(job: BackupSyncJob) -> BackupSyncJob:
    """Return the job with one worker process, no deadlines and no checkpoints. Refuses a DDP job."""
    if job.spec.is_ddp:
        raise BackupSyncError(
            f"--debug: needs a Program, but job {job.metadata.name} runs a script in DDP mode; omit the "
            "option, or debug the script by starting it yourself, with `torchrun --nproc-per-node 1`"
        )
    document = job.model_dump(mode="json", by_alias=True)
    spec = document["spec"]
    _use_one_process(spec, job.spec)
    _remove_deadlines(spec)
    spec["checkpoint"] = {name: spec["checkpoint"].get(name) for name in ("from", "best")}
    if job.spec.aggregation.wire.transport is Transport.TCP:  # the job itself may be using its port
        spec["aggregation"]["wire"] |= {"transport": Transport.IPC, "port": 0}
    return BackupSyncJob.model_validate(document)


def _use_one_process(spec: dict[str, Any], original: JobSpec) -> None:
    spec |= {"worker": {}, "shard": None, "stragglers": {}}
    spec["aggregation"] |= {"workers": 1, "backupWorkers": 0}
    spec["aggregation"]["overlapForward"] = False  # a debugger would show the previous parameters
    for name in ("shards", "mirrorShards", "adaptiveWait", "choose"):
        spec["aggregation"].pop(name, None)
    training = spec["training"]
    training["minBatchSize"] = None
    training["loader"]["workers"] = 0
    training["accumulate"] *= original.worker.process_count  # a micro-batch must still fit on one GPU
    # The schedule keeps its place in the job, and a learning rate that scales is scaled down.
    steps_per_iteration = original.training.iterations and original.training.scaling is Scaling.NONE
    training["referenceWorkers"] = None if steps_per_iteration else original.reference_workers


def _remove_deadlines(spec: dict[str, Any]) -> None:
    spec["runPolicy"] = {}
    spec["training"]["evaluation"]["deadlineSeconds"] = None
    spec["aggregation"]["belowQuorum"] = {"deadlineSeconds": _NEVER_SECONDS}
    spec["aggregation"]["wire"] |= {"timeoutSeconds": _WIRE_TIMEOUT_SECONDS, "stallSeconds": _NEVER_SECONDS}
