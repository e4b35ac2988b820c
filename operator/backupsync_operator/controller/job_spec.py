"""Parses and validates a BackupSyncJob custom resource, and completes it with images and defaults."""

import json
from collections.abc import Iterator, Mapping
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.planner.kube.cluster_backend import storage_problems
from backupsync.planner.kube.names import HTTP_PORT, SHARD_CONTROL_PORT, WIRE_PORT
from backupsync.planner.kube.template_validation import container_of, template_problems
from backupsync.planner.lifecycle.types import JobStatus
from backupsync.spec import BackupSyncJob, Transport
from backupsync.spec.defaults import NO_DEFAULTS, Defaults, with_defaults
from backupsync.spec.manifest import ManifestError, check_manifest
from backupsync.spec.short_forms import auto_shard_count, with_shards
from backupsync_operator.controller import retired_jobs
from backupsync_operator.render import Images, JobContext
from backupsync_operator.settings import Settings
from backupsync_operator.status.writer import JobRecord

MAX_ARGS_BYTES: Final = 96 * 1024
"""Maximum JSON size of a program's args, which are copied into every pod and therefore into etcd."""
_METADATA = ("name", "namespace", "labels", "annotations")


class InvalidSpec(BackupSyncError):  # noqa: N818 -- the condition's reason
    """The API server accepted the custom resource, but the operator cannot run it."""

    def __init__(self, problems: list[str]) -> None:
        self.problems = problems
        super().__init__("; ".join(problems))


def job_of(resource: Mapping[str, Any], defaults: Defaults = NO_DEFAULTS) -> BackupSyncJob:
    """Return the job that a custom resource runs with these `defaults`. Raises InvalidSpec."""
    job = with_defaults(written_job(resource), defaults)
    if problems := storage_problems(job):
        raise InvalidSpec(problems)
    return job


def written_job(resource: Mapping[str, Any]) -> BackupSyncJob:
    """Parse a custom resource. Raises InvalidSpec with all problems that no default can solve."""
    metadata = resource.get("metadata") or {}
    document = {
        "apiVersion": resource.get("apiVersion"),
        "kind": resource.get("kind"),
        "metadata": {key: metadata[key] for key in _METADATA if metadata.get(key) is not None},
        "spec": retired_jobs.without_unused_fields(resource.get("spec")),
    }
    try:
        job = check_manifest(document, "the custom resource")
    except ManifestError as error:
        raise InvalidSpec([str(problem) for problem in error.problems]) from error
    if problems := list(_cluster_problems(job)):
        raise InvalidSpec(problems)
    return job


def _cluster_problems(job: BackupSyncJob) -> Iterator[str]:
    """Yield the problems of settings that are valid locally but not on a cluster."""
    if not job.metadata.name[0].isalpha():
        yield (
            f"metadata.name = {job.metadata.name}: the name must begin with a letter, because the job's "
            "Service is named after it; delete this job and give it another name"
        )
    size = len(json.dumps(job.spec.program.args))
    if size > MAX_ARGS_BYTES:
        yield (
            f"spec.program.args: {size} bytes of JSON exceed the limit of {MAX_ARGS_BYTES} for pods; put "
            "large data in a file that the program reads from a ConfigMap or another volume of the "
            "worker's template"
        )
    wire = job.spec.aggregation.wire
    if wire.transport is Transport.IPC:
        yield (
            "spec.aggregation.wire.transport = Ipc: pods do not share a file system, which Unix sockets "
            "need; use Tcp or Auto"
        )
    served = {HTTP_PORT: "HTTP"}
    if job.spec.aggregation.shard_replicas:
        served[SHARD_CONTROL_PORT] = "its shards"
    if wire.port in served:
        yield (
            f"spec.aggregation.wire.port = {wire.port}: the aggregator's pod serves {served[wire.port]} on "
            f"this port; use another port, or 0 for {WIRE_PORT}"
        )
    yield from map(str, template_problems(job))


def resolve_shards(job: BackupSyncJob, record: JobRecord) -> BackupSyncJob:
    """Replace `shards: Auto` by a number, which is computed anew when the job starts or resumes."""
    aggregation = job.spec.aggregation
    if aggregation.shards != "Auto":
        return job
    if not _is_starting(record.memory):
        # The status lists the shards before any pod is created.
        return with_shards(job, len(record.base.get("shards") or ()))
    is_port_taken = aggregation.wire.port == SHARD_CONTROL_PORT
    return with_shards(job, 1 if is_port_taken else auto_shard_count(job.spec))


def _is_starting(memory: JobStatus) -> bool:
    return memory.start_time is None or memory.phase == "Suspended"


def job_context(settings: Settings, record: JobRecord, job: BackupSyncJob, memory: JobStatus) -> JobContext:
    """Return the inputs for rendering a job's Kubernetes objects."""
    return JobContext(
        job=job,
        namespace=record.key.namespace,
        uid=record.uid,
        images=pinned_images(job, record.start.images, settings),
        defaults=settings.pod_defaults,
        pull_policy=settings.image_pull_policy,
        openshift=settings.openshift,
        untouched=record.untouched,
        network_policies=settings.network_policies,
        scrapers=settings.scrapers,
        log_format=settings.log_format,
        status=memory,
    )


def pinned_images(job: BackupSyncJob, recorded: Images, settings: Settings) -> Images:
    """Return a job's images: from its templates, else those `recorded`, else the operator's."""
    worker = container_of(job, "worker").get("image") or recorded.worker or settings.worker_image
    aggregator = recorded.aggregator or settings.aggregator_image
    # The aggregator imports the optimizer's class.
    if job.spec.has_program_optimizer:
        aggregator = worker
    installer = recorded.installer or settings.installer_image
    return Images(
        worker=worker,
        aggregator=container_of(job, "aggregator").get("image") or aggregator,
        shard=container_of(job, "shard").get("image") or "",
        installer=installer if job.spec.needs_init_container else "",
    )
