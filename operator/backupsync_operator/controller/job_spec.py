"""Parses a BackupSyncJob, and fixes its images and defaults when it starts, so that all its pods match."""

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.planner.kube.cluster_backend import cluster_backend, storage_problems
from backupsync.planner.kube.names import HTTP_PORT, SHARD_CONTROL_PORT, WIRE_PORT
from backupsync.planner.kube.template_validation import container_of, template_problems
from backupsync.planner.lifecycle.roles.sharding.default_shards import has_given_up_shards
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.launch_config import AggregatorLaunch, from_environment
from backupsync.spec import BackupSyncJob, Transport, defaults, features
from backupsync.spec.defaults import NO_DEFAULTS, Defaults, with_defaults
from backupsync.spec.manifest import ManifestError, check_manifest
from backupsync.spec.pods import list_at
from backupsync.spec.short_forms import auto_shard_count, with_shards
from backupsync_operator.controller import retired_jobs
from backupsync_operator.k8s.api import Api
from backupsync_operator.k8s.informer_cache import Object
from backupsync_operator.k8s.kinds import PODS
from backupsync_operator.kueue.workload import queue_of
from backupsync_operator.render import Images, JobContext
from backupsync_operator.settings import Settings
from backupsync_operator.status.builder import StartRecord
from backupsync_operator.status.writer import JobRecord

MAX_ARGS_BYTES: Final = 96 * 1024
"""Maximum JSON size of a program's args, which are copied into every pod and therefore into etcd."""
_METADATA = ("name", "namespace", "labels", "annotations")
_FIXED_AT_LAUNCH: Final = (
    "aggregation.droppedBatches",
    "aggregation.overlapForward",
    "aggregation.belowQuorum.policy",
)
"""The fields with defaults for which an aggregator's pod is still right. The intervals and the mode may have
been edited since, and the status has the shards."""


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
    if record.memory.start_time is not None and record.memory.phase != "Suspended":
        # The status lists the shards before any pod is created.
        return with_shards(job, len(record.status.get("shards") or ()))
    is_port_taken = aggregation.wire.port == SHARD_CONTROL_PORT
    return with_shards(job, 1 if is_port_taken else auto_shard_count(job.spec))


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


async def start_record(
    settings: Settings, api: Api, record: JobRecord, resource: Object, job: BackupSyncJob
) -> StartRecord:
    """Return the images and defaults that the status must hold before a pod starts; `job` is as written."""
    memory = record.memory
    stored = StartRecord.of(record.status)
    is_new = memory.start_time is None
    resumes = memory.phase == "Suspended" and not job.spec.run_policy.suspend
    if is_new or (resumes and not _keeps_own_image(job, stored.images)):
        backend = cluster_backend(
            job,
            has_prometheus=bool(settings.prometheus_url),
            volume_size=settings.checkpoint_storage,
            is_queued=settings.kueue and bool(queue_of(resource)),
        )
        earlier = {} if is_new else stored.defaults or {}
        images = pinned_images(job, Images(worker="", aggregator=""), settings)
        return StartRecord(images, defaults.resolve(job, backend, earlier))
    images = pinned_images(job, stored.images, settings)
    if not resumes:  # an edit of a template counts only once the job resumes
        images = replace(images, **{role: image for role, image in vars(stored.images).items() if image})
    if stored.defaults is None and (memory.active or resumes):
        return StartRecord(images, await _migrated_defaults(api, record, job))
    return StartRecord(images, stored.defaults)


def without_given_up_default(start: StartRecord, memory: JobStatus) -> StartRecord:
    """Return the record without the default for shards, if the job has given those up."""
    if start.defaults is None or not has_given_up_shards(memory):
        return start
    kept = {path: value for path, value in start.defaults.items() if path != features.SHARDS.path}
    return start._replace(defaults=kept)


def _keeps_own_image(job: BackupSyncJob, recorded: Images) -> bool:
    """Whether a template still names a BackupSync image of the last run, which new defaults might not fit."""
    roles: list[Role] = ["aggregator", "shard"]
    if not job.spec.installs_packages:
        roles.append("worker")
    return any(container_of(job, role).get("image", "") == getattr(recorded, role) != "" for role in roles)


async def _migrated_defaults(api: Api, record: JobRecord, job: BackupSyncJob) -> defaults.Defaults:
    """Return the values of the unset fields of a job that was started without a record."""
    aggregator = ReplicaId("aggregator", 0, record.memory.aggregator.attempt)
    pod = await api.find(PODS, record.key.namespace, names.pod_name(record.key.name, aggregator))
    launched = _launched_spec(pod)
    # They are those of its aggregator's pod. If that is gone, they are what an unset field meant then.
    values = {rule.path: rule.otherwise for rule in defaults.RULES}
    values |= {path: value for path in _FIXED_AT_LAUNCH if (value := features.value_of(launched, path))}
    present = {path: value for path, value in values.items() if value is not None}
    applied = defaults.with_defaults(job, present)
    return {path: value for path, value in present.items() if applied.is_default(path)}


def _launched_spec(pod: Object) -> Mapping[str, Any]:
    containers = list_at(pod, "spec", "containers")
    variables = (
        entry for main in containers if main["name"] == "aggregator" for entry in list_at(main, "env")
    )
    environment = {entry["name"]: entry.get("value", "").replace("$$", "$") for entry in variables}
    try:
        spec: Mapping[str, Any] = from_environment(AggregatorLaunch, environment).manifest["spec"]
    except BackupSyncError:
        return {}
    return spec
