"""`backupsync run --virtual PROFILE`: what a job in virtual time needs, and which processes run for it.

The aggregator plays the N + b workers (`backupsync_aggregator.round.virtual`). To the engine it is a job of a
few workers, all of which it needs.
"""

import os
from pathlib import Path
from typing import Any

from backupsync.errors import BackupSyncError
from backupsync.inject import Profile, load_profile
from backupsync.inject.slowness import Kill
from backupsync.spec import BackupSyncJob, JobSpec


def virtual_profile(path: Path, spec: JobSpec) -> dict[str, Any]:
    """Return the profile that a job's virtual clock is to go by. Raises BackupSyncError."""
    profile = load_profile(path)
    require_times(profile, str(path), spec)
    return profile.dump()


def require_times(profile: Profile, source: str, spec: JobSpec) -> None:
    """Raise BackupSyncError unless the profile says how long each step of each worker takes."""
    if profile.recorded is None and profile.step_seconds is None:
        raise BackupSyncError(
            f"{source}: stepSeconds: is missing, and a virtual clock has nothing else to go by: say how long "
            "the step of a healthy worker takes, or give recorded times"
        )
    total = spec.aggregation.total
    if missing := [rank for rank in range(total) if profile.base_seconds(rank, 0) is None]:
        raise BackupSyncError(
            f"{source}: recorded: has no times of rank {missing[0]}, and the job has {total} workers: record "
            "all of them, or run fewer"
        )
    for place, rule in enumerate(profile.rules):
        if isinstance(rule, Kill):
            raise BackupSyncError(
                f"{source}: rules[{place}].kind = 'Kill': a virtual worker has no process that could die: "
                "leave the rule out, or run the profile with --inject"
            )


def processes_for(spec: JobSpec, asked: int | None) -> int:
    """Return how many processes compute: as asked, else one for each core, or for each that `remembers`."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    usual = spec.aggregation.total if remembers(spec) else max(1, cores // (spec.training.threads or 1))
    return min(asked or usual, spec.aggregation.total)


def remembers(spec: JobSpec) -> bool:
    """Whether a worker takes something from ticket to ticket: a script's episode or loader, an optimizer."""
    return spec.program.script is not None or spec.aggregation.keeps_state


def of_processes(job: BackupSyncJob, processes: int) -> BackupSyncJob:
    """Return the job as the planner sees it where so many processes compute; 0: in real time."""
    if not processes:
        return job
    size = job.spec.aggregation
    quorum = size.below_quorum.model_copy(update={"minimum": 1})
    size = size.model_copy(update={"workers": processes, "backup_workers": 0, "below_quorum": quorum})
    return job.model_copy(update={"spec": job.spec.model_copy(update={"aggregation": size})})
