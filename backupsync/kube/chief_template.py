"""The chief's pod template: the workers' template, adapted to one process, with `spec.chief` merged over it.

The chief runs the same script, so it needs the same image, environment, data and kind of device.
"""

import copy
import math
from collections.abc import Mapping
from typing import Any, Final

from backupsync.spec.job import JobSpec
from backupsync.spec.pods import GPU_RESOURCES
from backupsync.spec.quantities import parse_quantity

Object = dict[str, Any]

_POD_FIELDS_OF_WORKERS: Final = (
    "affinity", "topologySpreadConstraints", "nodeName", "hostname", "terminationGracePeriodSeconds",
)  # fmt: skip
_CONTAINER_FIELDS_OF_WORKERS: Final = ("ports", "livenessProbe", "readinessProbe", "startupProbe")
"""The fields of the workers' container that are not copied to the pod of the chief, which runs the script's
optimizer. The chief serves no metrics, so a probe of the workers' metrics port would kill it."""
_MERGE_KEYS: Final = {"containers": "name", "volumes": "name", "env": "name", "volumeMounts": "mountPath"}
"""The lists of a pod template that are merged item by item, each with the field that identifies an item. They
apply when the template of the chief, the pod that runs the script's optimizer, is merged over the
workers'."""


def chief_template(job: JobSpec) -> Object:
    """Return the pod template of the chief, the process that runs the script's optimizer.

    It is the workers' template, adapted to one process, with `spec.chief.template` merged over it. The job's
    templates must be well-formed.
    """
    inherited = _for_chief(copy.deepcopy(job.worker.template or {}), job.worker.process_count)
    own = {} if job.chief is None else copy.deepcopy(job.chief.template or {})
    metadata = inherited["metadata"]
    own_metadata = own.get("metadata") or {}
    labels_and_annotations = {
        key: (metadata.get(key) or {}) | (own_metadata.get(key) or {}) for key in ("labels", "annotations")
    }
    return {
        "metadata": own_metadata | labels_and_annotations,
        "spec": _merged(inherited["spec"], own.get("spec") or {}),
    }


def _for_chief(template: Object, processes: int) -> Object:
    """Convert the workers' pod template to one for the chief, the process that runs the optimizer.

    The main container is renamed, and what applies only to workers is removed. Its resources are scaled down
    from the number of `processes` in a worker's pod to one.
    """
    metadata = template.get("metadata") or {}
    given = template.get("spec") or {}
    spec = {key: value for key, value in given.items() if key not in _POD_FIELDS_OF_WORKERS}
    affinity = given.get("affinity")
    if isinstance(affinity, Mapping) and affinity.get("nodeAffinity"):
        spec["affinity"] = {"nodeAffinity": affinity["nodeAffinity"]}
    containers = spec.get("containers") or ()
    sidecars = [container for container in containers if container.get("name") not in ("worker", "chief")]
    main: Object = next((container for container in containers if container.get("name") == "worker"), {})
    main = {key: value for key, value in main.items() if key not in _CONTAINER_FIELDS_OF_WORKERS}
    if processes > 1 and main.get("resources"):
        main["resources"] = _share_of_one_process(main["resources"], processes)
    spec["containers"] = [main | {"name": "chief"}, *sidecars]
    _rename_references(spec)
    annotations = {  # such as AppArmor's, whose key must name an existing container
        f"{key.removesuffix('/worker')}/chief" if key.endswith("/worker") else key: value
        for key, value in (metadata.get("annotations") or {}).items()
    }
    return {"metadata": metadata | {"annotations": annotations}, "spec": spec}


def _rename_references(value: Any) -> None:
    """Change each `containerName: worker` in a pod spec to `chief`, in place.

    The pod of the chief, which runs the script's optimizer, is a copy of a worker's with the main container
    renamed. Downward API references must follow that name.
    """
    if isinstance(value, dict):
        if value.get("containerName") == "worker":
            value["containerName"] = "chief"
        for item in value.values():
            _rename_references(item)
    elif isinstance(value, list):
        for item in value:
            _rename_references(item)


def _share_of_one_process(resources: Object, processes: int) -> Object:
    """Return a worker's `resources` scaled down to one of its `processes`, for the chief's container.

    GPUs, CPUs and the memory request are divided. The memory limit is not, because the chief, a single
    process that runs the script's optimizer, also holds the optimizer's state.
    """
    limits = dict(resources.get("limits") or {})
    requests = dict(resources.get("requests") or {})
    if memory := parse_quantity(requests.get("memory", limits.get("memory"))):
        requests["memory"] = f"{math.ceil(memory / processes / 2**20)}Mi"
    for amounts in (limits, requests):
        if cpus := parse_quantity(amounts.get("cpu")):
            amounts["cpu"] = f"{math.ceil(1000 * cpus / processes)}m"
        for name in GPU_RESOURCES:
            if gpus := parse_quantity(amounts.get(name)):
                amounts[name] = max(1, int(gpus / processes))
    return resources | {"limits": limits, "requests": requests}


def _merged(inherited: Object, own: Object) -> Object:
    """Return the PodSpec or container `inherited` from the workers, with `own` merged over it.

    `own` is the user's settings for the chief, the pod that runs the script's optimizer. A field replaces the
    inherited one, except that resources, containers, volumes, mounts and environment variables are merged
    item by item.
    """
    result = inherited | own
    for field in _MERGE_KEYS.keys() & inherited.keys() & own.keys():
        key = _MERGE_KEYS[field]
        items = {str(item.get(key)): item for item in inherited[field] or ()}
        for item in own[field] or ():
            name = str(item.get(key))
            items[name] = _merged(items.get(name, {}), item) if field == "containers" else item
        result[field] = list(items.values())
    if isinstance(inherited.get("resources"), dict) and isinstance(own.get("resources"), dict):
        result["resources"] = merged_resources(inherited["resources"], own["resources"])
    return result


def merged_resources(defaults: Mapping[str, Any], given: Mapping[str, Any]) -> Object:
    """Return a container's `given` resources, with `defaults` for those that it does not name.

    A resource with only a limit or only a request gets no default, which might contradict the given value.
    """
    kinds = ("requests", "limits")
    merged = {key: value for key, value in defaults.items() if key not in kinds} | dict(given)
    given_names = {*(given.get("requests") or ()), *(given.get("limits") or ())}
    for kind in kinds:
        default_amounts = defaults.get(kind) or {}
        added = {name: amount for name, amount in default_amounts.items() if name not in given_names}
        if added:
            merged[kind] = {**added, **(given.get(kind) or {})}
    return merged
