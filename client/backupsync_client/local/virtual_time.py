"""`backupsync run --virtual PROFILE`: profile checks and process counts for virtual time.

The aggregator simulates the N + b workers. The engine sees a job with a few workers and no backups.
"""

import os
from pathlib import Path
from typing import Any

from backupsync.errors import BackupSyncError
from backupsync.inject import Profile, load_profile
from backupsync.inject.rules import Kill
from backupsync.spec import BackupSyncJob, JobSpec


def virtual_profile(path: Path, spec: JobSpec) -> dict[str, Any]:
    """Load and check the step times for `--virtual`. Raises BackupSyncError."""
    if spec.is_ddp:
        raise BackupSyncError(
            f"--virtual {path}: cannot be used in a DDP job, where the script runs in real "
            "time; use --inject to slow workers down instead"
        )
    profile = load_profile(path)
    require_times(profile, str(path), spec)
    return profile.dump()


def require_times(profile: Profile, source: str, spec: JobSpec) -> None:
    """Raise BackupSyncError unless the profile has a step time for every worker, and kills none."""
    if profile.recorded is None and profile.step_seconds is None:
        raise BackupSyncError(
            f"{source}: stepSeconds: is missing, but --virtual needs it; set it to the step time of a "
            "healthy worker, or list measured step times under `recorded`"
        )
    total = spec.aggregation.total
    if missing := [rank for rank in range(total) if profile.base_seconds(rank, 0) is None]:
        raise BackupSyncError(
            f"{source}: the field `recorded` has no times for rank {missing[0]}, but the job has {total} "
            "workers; add step times for every rank, or run fewer workers"
        )
    for index, rule in enumerate(profile.rules):
        if isinstance(rule, Kill):
            raise BackupSyncError(
                f"{source}: rules[{index}].kind = 'Kill': a worker simulated by --virtual has no process to "
                "kill; remove the rule, or run the profile with --inject"
            )


def processes_for(spec: JobSpec, requested: int | None) -> int:
    """Return how many real processes compute the gradients of the simulated workers."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else (os.cpu_count() or 1)
    threads = spec.training.threads or 1
    default = spec.aggregation.total if workers_keep_state(spec) else max(1, cores // threads)
    return min(requested or default, spec.aggregation.total)


def workers_keep_state(spec: JobSpec) -> bool:
    """Whether workers keep state between mini-batches, such as a script's loader or an optimizer."""
    return spec.program.script is not None or spec.aggregation.keeps_state


def with_process_count(job: BackupSyncJob, processes: int) -> BackupSyncJob:
    """Resize the job to the `processes` that `--virtual` runs; for 0, return it unchanged."""
    if not processes:
        return job
    size = job.spec.aggregation
    quorum = size.below_quorum.model_copy(update={"minimum": 1})
    size = size.model_copy(update={"workers": processes, "backup_workers": 0, "below_quorum": quorum})
    return job.model_copy(update={"spec": job.spec.model_copy(update={"aggregation": size})})
