"""The defaults that a shard's pod takes from the job's other pods: image, priority and credentials."""

import copy
from collections.abc import Mapping
from typing import Any, Final

from backupsync.planner.kube.template_validation import container_of, pod_spec_of
from backupsync_operator.render.context import JobContext

_EVICTION_ANNOTATIONS: Final = {
    "cluster-autoscaler.kubernetes.io/safe-to-evict": "false",
    "karpenter.sh/do-not-disrupt": "true",
}
_CREDENTIAL_VOLUMES: Final = ("secret", "configMap", "projected")


def inherit(context: JobContext, spec: dict[str, Any], container: dict[str, Any]) -> None:
    """Fill in a shard's pod `spec` and main `container` from the aggregator's and the workers' templates."""
    aggregator = pod_spec_of(context.job, "aggregator")
    worker = pod_spec_of(context.job, "worker")
    given = container_of(context.job, "aggregator")
    if not container.get("image"):
        _copy_unset(aggregator, spec, "imagePullSecrets")
        _copy_unset(given, container, "imagePullPolicy")
        if given.get("image"):
            container["image"] = given["image"]
    # With a lower priority, a shard could be preempted by a worker of its own job.
    if priority := aggregator.get("priorityClassName") or worker.get("priorityClassName"):
        spec.setdefault("priorityClassName", priority)
    if not context.writes_checkpoints("shard"):
        return
    _copy_unset(aggregator, spec, "securityContext")  # both must write as the same user
    _copy_unset(given, container, "securityContext")
    if context.place.kind == "Store":
        _copy_unset(aggregator, spec, "serviceAccountName", "automountServiceAccountToken")
        _copy_environment(given, container)
        _copy_credential_files(context, spec, container)


def _copy_unset(source: Mapping[str, Any], target: dict[str, Any], *fields: str) -> None:
    target |= {name: copy.deepcopy(source[name]) for name in fields if name in source and name not in target}


def _copy_environment(aggregator: Mapping[str, Any], container: dict[str, Any]) -> None:
    _copy_unset(aggregator, container, "envFrom")
    own = container.get("env") or []
    taken = [variable.get("name") for variable in own]
    added = (
        variable
        for variable in aggregator.get("env") or ()
        if variable.get("name") not in taken and "resourceFieldRef" not in (variable.get("valueFrom") or ())
    )
    container["env"] = [*map(copy.deepcopy, added), *own]


def _copy_credential_files(context: JobContext, spec: dict[str, Any], container: dict[str, Any]) -> None:
    """Mount the aggregator's Secrets, ConfigMaps and tokens, unless the shard uses their name or path."""
    volumes = spec.get("volumes") or []
    mounts = container.get("volumeMounts") or []
    taken_names = [volume.get("name") for volume in volumes]
    taken_paths = [mount.get("mountPath") for mount in mounts]
    offered = container_of(context.job, "aggregator").get("volumeMounts") or ()
    for volume in pod_spec_of(context.job, "aggregator").get("volumes") or ():
        name = volume.get("name")
        added = [
            mount
            for mount in offered
            if mount.get("name") == name and mount.get("mountPath") not in taken_paths
        ]
        holds_credentials = any(kind in volume for kind in _CREDENTIAL_VOLUMES)
        if added and holds_credentials and name not in taken_names:
            volumes = [*volumes, copy.deepcopy(volume)]
            mounts = [*mounts, *copy.deepcopy(added)]
    spec["volumes"] = volumes
    container["volumeMounts"] = mounts


def default_annotations(context: JobContext) -> dict[str, str]:
    """Return the default annotations of a shard's pod."""
    annotations = context.defaults["shard"].annotations
    if not context.job.spec.has_mirrors:
        return annotations
    # A mirrored shard moves without losing state, and its budget lets only one go at a time. So it blocks an
    # autoscaler's evictions only if the workers do too.
    omitted = _EVICTION_ANNOTATIONS.items() - context.defaults["worker"].annotations.items()
    return {key: value for key, value in annotations.items() if (key, value) not in omitted}
