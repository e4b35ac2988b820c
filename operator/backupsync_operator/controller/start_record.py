"""Fixes a job's images and defaults when it starts or resumes, so that its later pods match the first."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.planner.kube.cluster_backend import cluster_backend
from backupsync.planner.kube.template_validation import container_of
from backupsync.planner.lifecycle.roles.sharding.default_shards import has_given_up_shards
from backupsync.planner.lifecycle.types import JobStatus, ReplicaId, Role
from backupsync.protocol.launch_config import AggregatorLaunch, from_environment
from backupsync.spec import BackupSyncJob, defaults, features
from backupsync.spec.pods import list_at
from backupsync_operator.controller.job_spec import pinned_images
from backupsync_operator.k8s.api import Api
from backupsync_operator.k8s.informer_cache import Object
from backupsync_operator.k8s.kinds import PODS
from backupsync_operator.kueue.workload import queue_of
from backupsync_operator.render import Images
from backupsync_operator.settings import Settings
from backupsync_operator.status.builder import StartRecord
from backupsync_operator.status.writer import JobRecord

_FIXED_AT_LAUNCH: Final = (
    "aggregation.droppedBatches",
    "aggregation.overlapForward",
    "aggregation.belowQuorum.policy",
)
"""The fields with defaults for which an aggregator's pod is still right. The intervals and the mode may have
been edited since, and the status has the shards."""


async def start_record(
    settings: Settings, api: Api, record: JobRecord, resource: Object, job: BackupSyncJob
) -> StartRecord:
    """Return the images and defaults that the status must hold before a pod starts; `job` is as written."""
    memory = record.memory
    stored = StartRecord.of(record.base)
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
    """Return the `spec` in the launch configuration of an aggregator's pod; empty if it has none."""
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
