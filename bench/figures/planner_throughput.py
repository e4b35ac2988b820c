"""Benchmark `planner`: how many workers `plan` and `assess` handle per CPU second.

It times the operator's decision logic alone, without API server or network, on 1,000 training jobs of 200
workers. Each reconcile sees a new window, so every worker is assessed. The profile goes to `planner.txt`.
"""

import cProfile
import gc
import io
import pstats
import time
from pathlib import Path
from typing import Any, Final

from harness.local_runs import manifest
from harness.measurement import Config, Row, row, run_trials, write
from msgspec import structs

from backupsync.planner.lifecycle import plan as decide
from backupsync.planner.lifecycle.types.actions import Start
from backupsync.planner.lifecycle.types.observed import Observed, Replica
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.assess import assess
from backupsync.planner.stragglers.samples import Samples, WorkerSample
from backupsync.planner.stragglers.types import JobView, MemberView
from backupsync.protocol.control_api import AggregatorStatus, MemberStatus
from backupsync.spec import BackupSyncJob
from figures import iteration_time

JOBS: Final = 1000
WORKERS: Final = 200
BACKUPS: Final = 8
WINDOWS: Final = 8
"""The window that is assessed; by then all workers have warmed up."""
PERIOD: Final = 30.0
"""Seconds between two reconciles of a job."""
NOW: Final = 1000.0
PROFILED_FUNCTIONS: Final = 25


def job() -> BackupSyncJob:
    """Return the manifest that all jobs share."""
    sizes = {"mode": "BackupSync", "workers": WORKERS - BACKUPS, "backupWorkers": BACKUPS}
    result: dict[str, Any] = manifest("planned", iteration_time.model_program(1), sizes, 1_000_000)
    result["spec"]["stragglers"] = {"mode": "Enforce", "rule": "Threshold"}
    return BackupSyncJob.model_validate(result)


def samples(window: int, now: float) -> Samples:
    """Return a window in which all workers are healthy."""
    workers = tuple(
        WorkerSample(rank=rank, attempt=1, window_id=window, samples=20, busy_p50=1 + rank % 7 / 100)
        for rank in range(WORKERS)
    )
    shape: dict[str, Any] = {"window_iterations": 60, "window_seconds": 120.0, "iteration_p50": 1.0}
    return Samples(at=now, window_id=window, epoch=1, workers=workers, **shape)


def training(planned: BackupSyncJob) -> tuple[Observed, JobStatus]:
    """Return the observed state and the status of a job that has trained for several windows."""
    status, replicas, now = JobStatus(), dict[Any, Replica](), 0.0
    observed = Observed(uses_pods=True)
    for _ in range(5):
        result = decide(planned, observed, status, now)
        status, now = result.status, now + PERIOD
        for action in result.actions:
            if isinstance(action, Start):
                replicas[action.replica] = Replica(id=action.replica, phase="Running")
        observed = structs.replace(
            observed, replicas=tuple(replicas.values()), aggregator=aggregator_status(status)
        )
    for window in range(1, WINDOWS):
        seen = structs.replace(observed, samples=samples(window, now))
        status, now = decide(planned, seen, status, now).status, now + PERIOD
    return observed, status


def aggregator_status(status: JobStatus) -> AggregatorStatus | None:
    """Return the aggregator's status after it has applied the desired state."""
    if status.desired is None:
        return None
    live: dict[str, Any] = {"start": 0, "state": "Live", "phase": "compute", "accepted": 99, "commits": 99}
    members = tuple(MemberStatus(rank=m.rank, attempt=m.attempt, **live) for m in status.desired.members)
    return AggregatorStatus(
        job="planned",
        uid="",
        epoch=1,
        phase="Training",
        applied=status.desired.order,
        iteration=99,
        members=members,
    )


def planned(jobs: int) -> float:
    """Return the CPU seconds needed to plan each job once."""
    same = job()
    observed, status = training(same)
    spent = 0.0
    for _ in range(jobs):
        seen = structs.replace(observed, samples=samples(WINDOWS, NOW))
        started_at = time.process_time()
        decide(same, seen, status, NOW)
        spent += time.process_time() - started_at
    return spent


def assessed(jobs: int) -> float:
    """Return the CPU seconds needed to assess the workers of each job once."""
    same = job()
    spec, history = same.spec.stragglers, training(same)[1].stragglers
    members = tuple(MemberView(rank=rank, attempt=1, node=f"node-{rank}") for rank in range(WORKERS))
    scene = JobView(workers=WORKERS - BACKUPS, backups=BACKUPS, members=members)
    spent = 0.0
    for _ in range(jobs):
        window = samples(WINDOWS, NOW)
        started_at = time.process_time()
        assess(spec, scene, window, history, NOW)
        spent += time.process_time() - started_at
    return spent


def profile(out: Path, jobs: int) -> None:
    """Write a profile of `plan`."""
    profiler, text = cProfile.Profile(), io.StringIO()
    profiler.runcall(planned, jobs)
    pstats.Stats(profiler, stream=text).sort_stats("tottime").print_stats(PROFILED_FUNCTIONS)
    out.write_text(text.getvalue())


def measure(config: Config) -> list[Row]:
    """Time both functions, then profile `plan`."""
    gc.freeze()  # keep objects from earlier benchmarks out of the collections
    trials = run_trials(lambda _: {"plan": planned(JOBS), "assess": assessed(JOBS)}, config)
    size = f"{JOBS:,} jobs × {WORKERS} workers"
    found = [
        row(
            f"{name}, {size}",
            [JOBS * WORKERS / taken[name] for taken in trials],
            "",
            unit="workers per CPU second",
        )
        for name in ("plan", "assess")
    ]
    profile(config.out / "planner.txt", JOBS // 10)
    write(config, "planner", found, trials)
    return found
