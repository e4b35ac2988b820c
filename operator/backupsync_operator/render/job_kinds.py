"""How the pods, Services and disruption budgets differ between the three kinds of job."""

from typing import Any, ClassVar

from msgspec import structs

from backupsync.kube import names
from backupsync.kube.checkpoint_storage import CheckpointLocation, can_share
from backupsync.launch_config import WorkerLaunch
from backupsync.lifecycle.roles.ddp.saving import saves_on_sigterm
from backupsync.lifecycle.roles.ddp.supervisors import with_supervision
from backupsync.lifecycle.types import JobStatus, ReplicaId, Role
from backupsync.spec import BackupSyncJob


class JobKind:
    """A job whose aggregator holds the training state. The other kinds override what differs."""

    chiefs = 0
    script_role: Role | None = None
    """The role whose script saves when it is terminated."""
    partners: ClassVar[dict[Role, Role]] = {}
    """For each role, the role whose node it prefers."""
    extra_services: tuple[Role, ...] = ()
    worker_ports: ClassVar[dict[str, int]] = {"metrics": names.METRICS_PORT}

    def __init__(self, job: BackupSyncJob, namespace: str, place: CheckpointLocation) -> None:
        self._job = job
        self._namespace = namespace
        self._place = place

    def worker_annotations(self, status: JobStatus) -> dict[str, str]:  # noqa: ARG002
        """Return defaults, which the chart's values, the job and its template override."""
        return {}

    def complete_launch(self, launch: WorkerLaunch, status: JobStatus) -> WorkerLaunch:  # noqa: ARG002
        """Return a worker's launch configuration with this kind's settings."""
        return launch

    def complete_worker(self, replica: ReplicaId, spec: dict[str, Any]) -> None:
        """Add this kind's settings to a worker's pod `spec`."""

    def min_available(self, role: Role, *, training: bool) -> int:
        """Return how many pods of `role` a drain must leave running.

        b workers may be drained at a time. An aggregator or a chief without durable checkpoints blocks a
        drain, which would end the job. An evicted shard passes on its state during its grace period.
        """
        aggregation = self._job.spec.aggregation
        if role == "worker":
            return aggregation.workers if aggregation.backup_workers else 0
        return int(training and role == self._place.role and not self._place.durable)


class _ChiefJob(JobKind):
    chiefs = 1
    script_role = "chief"
    # These exchange the whole model twice in each iteration.
    partners: ClassVar[dict[Role, Role]] = {"aggregator": "chief", "chief": "aggregator"}

    def complete_launch(self, launch: WorkerLaunch, status: JobStatus) -> WorkerLaunch:  # noqa: ARG002
        return structs.replace(launch, working_directory=names.WORKING_DIRECTORY)


class _DdpJob(JobKind):
    script_role = "worker"
    extra_services = ("worker",)  # gives the pods their DNS names
    worker_ports = JobKind.worker_ports | {"rendezvous": names.RENDEZVOUS_PORT}

    def worker_annotations(self, status: JobStatus) -> dict[str, str]:
        """Keep Karpenter from restarting all workers, unless that loses nothing."""
        return {} if saves_on_sigterm(self._job.spec, status) else {"karpenter.sh/do-not-disrupt": "true"}

    def complete_launch(self, launch: WorkerLaunch, status: JobStatus) -> WorkerLaunch:
        name = self._job.metadata.name
        launch = structs.replace(
            launch,
            rendezvous=names.rendezvous(self._namespace, name, launch.attempt),
            rendezvous_host=names.rendezvous_host(self._namespace, name),
            working_directory=self._place.directory,
        )
        return with_supervision(launch, self._job.spec, status)

    def complete_worker(self, replica: ReplicaId, spec: dict[str, Any]) -> None:
        """Publish the pod under the workers' Service, and leave a claim that cannot be shared to worker 0."""
        spec["hostname"] = names.pod_name(self._job.metadata.name, replica)
        spec["subdomain"] = names.service_name(self._job.metadata.name, "worker")
        if replica.rank and not can_share(self._job, self._place, "worker"):
            own = {"name": names.CHECKPOINT_VOLUME, "emptyDir": {}}
            spec["volumes"] = [own if v.get("name") == own["name"] else v for v in spec["volumes"]]

    def min_available(self, role: Role, *, training: bool) -> int:  # noqa: ARG002
        """Block a drain of any worker, unless the script resumes."""
        spec = self._job.spec
        return spec.aggregation.total if role == "worker" and not spec.program.resumes else 0


def job_kind(job: BackupSyncJob, namespace: str, place: CheckpointLocation) -> JobKind:
    """Return the kind of `job`, whose checkpoints are stored at `place`."""
    if job.spec.is_ddp:
        return _DdpJob(job, namespace, place)
    if job.spec.has_chief:
        return _ChiefJob(job, namespace, place)
    return JobKind(job, namespace, place)
