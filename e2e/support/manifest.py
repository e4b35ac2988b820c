"""Job manifests for tests, with defaults that train within seconds."""

import copy
from typing import Any

from backupsync.planner.kube import names
from backupsync.spec.pods import list_at, value_at
from support.api import Object

PROGRAMS = "programs"
"""ConfigMap with e2e/programs/, in every test's namespace."""
LONG = 1_000_000
"""Enough iterations that the job outlasts any test."""


def merged(base: Object, changes: Object) -> Object:
    """Merge dicts into one another, as a JSON merge patch: None removes, lists are replaced."""
    result = dict(base)
    for key, value in changes.items():
        if value is None:
            result.pop(key, None)
        elif isinstance(value, dict) and isinstance(result.get(key), dict):
            result[key] = merged(result[key], value)
        else:
            result[key] = value
    return result


def job_manifest(name: str, **changes: Any) -> Object:
    """Return a manifest; `changes` are sections of the spec, merged into the defaults.

    The test cluster has few volumes, so a job whose `changes` name no place for its checkpoints gets none.
    """
    spec = {
        "program": {"entrypoint": "linear:Linear", "args": {}},
        "aggregation": {
            "workers": 2,
            "backupWorkers": 0,
            "shards": 1,
            "belowQuorum": {"policy": "Wait"},
            "wire": {"heartbeatSeconds": 0.5, "timeoutSeconds": 5},
        },
        "training": {
            "iterations": 20,
            "batchSize": 8,
            "threads": 1,
            "optimizer": {"name": "SGD", "lr": 0.05},
        },
        "checkpoint": {"everyIterations": 10},
        "stragglers": {"mode": "Observe"},
        "worker": {"template": worker_template()},
        "aggregator": {"template": pod_template("aggregator")},
    }
    return {
        "apiVersion": f"{names.GROUP}/{names.VERSION}",
        "kind": "BackupSyncJob",
        "metadata": {"name": name},
        "spec": without_default_volume(merged(spec, changes)),
    }


def without_default_volume(spec: Object) -> Object:
    """Mount an emptyDir where the checkpoints would be, unless they have a place or there is no template."""
    checkpoint = spec.get("checkpoint") or {}
    path = str(checkpoint.get("path") or "")
    if checkpoint.get("storage") or checkpoint.get("volumeClaimTemplate") or path[:1] == "/" or "://" in path:
        return spec
    role = "worker" if spec.get("program", {}).get("ddp") else "aggregator"
    spec = copy.deepcopy(spec)
    pod = value_at(spec, role, "template", "spec")
    for container in list_at(pod, "containers"):
        mounts = list_at(container, "volumeMounts")
        is_mounted = any(mount.get("mountPath") == names.CHECKPOINT_DIRECTORY for mount in mounts)
        if container.get("name") == role and not is_mounted:
            container["volumeMounts"] = [*mounts, {"name": "unkept", "mountPath": names.CHECKPOINT_DIRECTORY}]
            pod["volumes"] = [*list_at(pod, "volumes"), {"name": "unkept", "emptyDir": {}}]
    return spec


def endless(step_seconds: float = 0.05) -> Object:
    """Return spec sections for a job that trains until it is deleted, slowly enough to spare the CPU."""
    return {
        "program": {"entrypoint": "linear:Linear", "args": {"step_seconds": step_seconds}},
        "training": {"iterations": LONG},
    }


def pod_template(role: str, pod: Object | None = None, container: Object | None = None) -> Object:
    """Return a pod template with the container `role`; `pod` and `container` are merged in."""
    small = {"resources": {"requests": {"cpu": "10m", "memory": "64Mi"}}}
    spec = {"containers": [merged({"name": role, **small}, container or {})]}
    return {"spec": merged(spec, pod or {})}


def worker_template(pod: Object | None = None, container: Object | None = None) -> Object:
    """Return a worker template with e2e/programs/ mounted as the program directory."""
    mounted = {
        "name": "worker",
        "volumeMounts": [{"name": PROGRAMS, "mountPath": names.PROGRAM_DIRECTORY}],
        **(container or {}),
    }
    volumes = {"volumes": [{"name": PROGRAMS, "configMap": {"name": PROGRAMS}}]}
    return pod_template("worker", merged(volumes, pod or {}), mounted)


def spread(job: str, role: str = "worker") -> Object:
    """Pod fields that spread the workers of a job evenly over the nodes."""
    chosen = {"matchLabels": {names.JOB_LABEL: job, names.ROLE_LABEL: role}}
    constraint = {
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": chosen,
    }
    return {"topologySpreadConstraints": [constraint]}


def on_node(node: str) -> Object:
    """Pod fields that require one node."""
    return {"nodeSelector": {"kubernetes.io/hostname": node}}


def prefer_node(node: str) -> Object:
    """Pod fields that prefer one node."""
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    wish = [{"weight": 100, "preference": term}]
    return {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": wish}}}
