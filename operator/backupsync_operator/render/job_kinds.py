"""How the pods, Services and disruption budgets differ between a parameter server job and a DDP job."""

from typing import Any, ClassVar

from msgspec import UNSET, structs

from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import CheckpointLocation, can_share, gathers_files
from backupsync.planner.lifecycle.roles.ddp.supervisors import with_supervision
from backupsync.planner.lifecycle.roles.ddp.workers import saves_on_sigterm
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.working_directory import OWN_DIRECTORY
from backupsync.spec import BackupSyncJob


class JobKind:
    """The rules for a parameter server job. A subclass overrides what differs for a DDP job."""

    extra_services: tuple[Role, ...] = ()
    worker_ports: ClassVar[dict[str, int]] = {"metrics": names.METRICS_PORT}

    def __init__(self, job: BackupSyncJob, namespace: str, place: CheckpointLocation) -> None:
        self._job = job
        self._namespace = namespace
        self._place = place

    def worker_annotations(self, status: JobStatus) -> dict[str, str]:  # noqa: ARG002
        """Return the workers' default annotations, which the chart, the job and its template override."""
        return {}

    def complete_launch(self, launch: WorkerLaunch, status: JobStatus, uid: str) -> WorkerLaunch:  # noqa: ARG002
        """Add this kind's settings to `launch`. `uid` is the job's own, even if it resumes another."""
        return launch

    def complete_worker(self, replica: ReplicaId, spec: dict[str, Any]) -> None:
        """Add the settings that this kind of job needs to a worker's pod `spec`. The base class adds none."""

    def min_available(self, role: Role, *, training: bool) -> int:
        """Return `minAvailable` for the budget of `role`; 0 if a drain may evict all its pods."""
        aggregation = self._job.spec.aggregation
        if role == "worker":
            return aggregation.workers if aggregation.backup_workers else 0
        # A drain would end a job whose checkpoints are lost with its aggregator. An evicted shard passes on
        # its state during its grace period.
        return int(training and role == "aggregator" and not self._place.durable)


class _DdpJob(JobKind):
    extra_services = ("worker",)  # gives the pods their DNS names
    worker_ports = JobKind.worker_ports | {"rendezvous": names.RENDEZVOUS_PORT}

    def worker_annotations(self, status: JobStatus) -> dict[str, str]:
        """Protect the workers unless the script saves on SIGTERM, since evicting one restarts all."""
        return {} if saves_on_sigterm(self._job.spec, status) else {"karpenter.sh/do-not-disrupt": "true"}

    def complete_launch(self, launch: WorkerLaunch, status: JobStatus, uid: str) -> WorkerLaunch:
        name = self._job.metadata.name
        launch = structs.replace(
            launch,
            rendezvous=names.rendezvous(self._namespace, name, launch.attempt),
            rendezvous_host=names.rendezvous_host(self._namespace, name),
            working_directory=self._place.directory,
            gathers_files=gathers_files(self._job) or UNSET,
        )
        copies = f"{self._place.directory}/{OWN_DIRECTORY}/program/{uid}"
        return with_supervision(launch, self._job.spec, status, copies)

    def complete_worker(self, replica: ReplicaId, spec: dict[str, Any]) -> None:
        """Give the pod a DNS name, and an emptyDir in place of a PVC that only worker 0 can mount."""
        spec["hostname"] = names.pod_name(self._job.metadata.name, replica)
        spec["subdomain"] = names.service_name(self._job.metadata.name, "worker")
        if replica.rank and not can_share(self._job, self._place, "worker"):
            own = {"name": names.CHECKPOINT_VOLUME, "emptyDir": {}}
            spec["volumes"] = [own if v.get("name") == own["name"] else v for v in spec["volumes"]]

    def min_available(self, role: Role, *, training: bool) -> int:  # noqa: ARG002
        """Protect all workers if the script cannot resume from a checkpoint."""
        spec = self._job.spec
        return spec.aggregation.total if role == "worker" and not spec.program.resumes else 0


def job_kind(job: BackupSyncJob, namespace: str, place: CheckpointLocation) -> JobKind:
    """Return the rules for the kind of `job`, whose checkpoints are stored at `place`."""
    if job.spec.is_ddp:
        return _DdpJob(job, namespace, place)
    return JobKind(job, namespace, place)
