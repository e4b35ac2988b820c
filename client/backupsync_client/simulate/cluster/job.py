"""The job that runs on a simulated cluster, and its manifest."""

from typing import Any, NamedTuple

from backupsync.spec import BackupSyncJob, BelowQuorum, QuorumSpec, RunPolicy, StragglerMode, StragglerSpec
from backupsync.spec.job import API_VERSION, KIND


class Job(NamedTuple):
    """The size, timing and settings of a job to run on a simulated cluster."""

    workers: int = 4
    backups: int = 0
    hours: float = 4.0
    """The job's length, as the hours that its steps take on healthy machines."""
    step_seconds: float = 2.0
    start_seconds: float = 50.0
    """The time from the start of a worker's process until it trains at full speed."""
    save_seconds: float = 10.0
    """The time for a DDP script to save when it is stopped, and on spot machines for any write or read."""
    background_save_seconds: float = 1.0
    """The training time that a job on spot machines loses for each checkpoint in the background."""
    checkpoint_seconds: float = 1800.0
    is_ddp: bool = False
    resumes: bool = True
    saves_on_sigterm: bool = True
    below_quorum: BelowQuorum = BelowQuorum.WAIT
    """Only the simulation of spot machines models the step time with fewer than N workers."""
    stragglers: StragglerSpec = StragglerSpec()
    run_policy: RunPolicy = RunPolicy()

    @property
    def iterations(self) -> int:
        """The number of steps that the job trains for."""
        return max(1, round(self.hours * 3600 / self.step_seconds))

    @property
    def pods(self) -> int:
        """The number of worker pods, including the backup workers: N + b."""
        return self.workers + self.backups

    @property
    def quorum_deadline_seconds(self) -> float:
        """The default `belowQuorum.deadlineSeconds` plus a start, which would otherwise fail the job."""
        return QuorumSpec().deadline_seconds + self.start_seconds

    def manifest(self) -> BackupSyncJob:
        """Return the BackupSyncJob that describes this job, with `stragglers.mode: Enforce`."""
        spec: dict[str, Any] = {
            "aggregation": {"workers": self.workers, "backupWorkers": self.backups},
            "checkpoint": {"path": "checkpoints"},
            "runPolicy": {
                "backoffLimit": self.run_policy.backoff_limit,
                "pendingDeadlineSeconds": self.run_policy.pending_deadline_seconds,
                "suspendGraceSeconds": self.run_policy.suspend_grace_seconds,
            },
        }
        if self.is_ddp:
            saving = {"resumes": self.resumes, "savesOnSigterm": self.saves_on_sigterm}
            spec["program"] = {"script": "train.py", "ddp": True, **saving}
        else:
            spec["program"] = {"entrypoint": "train:Model"}
            spec["training"] = {"iterations": self.iterations, "batchSize": 1, "optimizer": {"lr": 0.1}}
            spec["aggregation"]["belowQuorum"] = {
                "policy": self.below_quorum,
                "deadlineSeconds": self.quorum_deadline_seconds,
            }
        document = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "simulated"}, "spec": spec}
        job = BackupSyncJob.model_validate(document)
        stragglers = self.stragglers.model_copy(update={"mode": StragglerMode.ENFORCE})
        return job.model_copy(update={"spec": job.spec.model_copy(update={"stragglers": stragglers})})
