"""Renders the pod that shows that the aggregator fits on another node, and holds that room for it.

It has the aggregator's requests, constraints, host ports and persistent volumes, but only sleeps. It has no
role label, no named port and never becomes ready, so that nothing takes it for the aggregator.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any, Final

from backupsync.planner.kube import names
from backupsync.planner.kube.security_context import container_security
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.planner.lifecycle.types.status import Relocation
from backupsync_operator.render.context import JobContext, main_container
from backupsync_operator.render.pods import leave_nodes, pod
from backupsync_operator.render.scheduling import REQUIRED, avoid_pods

Object = dict[str, Any]
SPARE_SECONDS: Final = 3600
"""How much longer a placeholder sleeps than the move can take. It then exits, in case nobody deletes it."""
_LOCAL_VOLUMES: Final = ("configMap", "downwardAPI", "emptyDir", "image", "projected", "secret")
"""The volumes that every node can provide. They do not affect scheduling, so a placeholder omits them."""
_REPLICA_LABELS: Final = (names.ROLE_LABEL, names.RANK_LABEL, names.ATTEMPT_LABEL)
_CONTAINER_ANNOTATIONS: Final = ("container.apparmor.", "kubectl.kubernetes.io/", "prometheus.io/")
"""Prefixes of the annotations that refer to the aggregator's containers or ports, and are not copied."""


def placeholder_pod(context: JobContext, relocation: Relocation) -> Object:
    """Return an idle pod that reserves room on another node for the aggregator that is about to move."""
    replica = pod(context, ReplicaId("aggregator", 0, relocation.attempt))
    spec = {key: value for key, value in replica["spec"].items() if key not in ("hostname", "subdomain")}
    _replace_containers(context, spec)
    leave_nodes(context, spec, "aggregator", relocation.nodes)
    if terms := list(_implied_anti_affinity(context, replica)):
        spec["affinity"] = avoid_pods(spec.get("affinity"), terms)
    spec["automountServiceAccountToken"] = False
    spec["terminationGracePeriodSeconds"] = 0
    spec["readinessGates"] = [{"conditionType": f"{names.GROUP}/never-ready"}]
    metadata = _metadata(context, relocation.placeholder, replica["metadata"])
    return replica | {"metadata": metadata, "spec": spec}


def _metadata(context: JobContext, number: int, given: Object) -> Object:
    """Keep the user's labels and annotations, on which admission policies and affinities may depend."""
    labels = {key: value for key, value in given["labels"].items() if key not in _REPLICA_LABELS}
    labels |= {names.COMPONENT_LABEL: "placeholder", names.PLACEHOLDER_LABEL: "aggregator"}
    metadata = context.metadata(names.placeholder_name(context.name, number), labels)
    annotations = given.get("annotations", {}).items()
    kept = {key: value for key, value in annotations if not key.startswith(_CONTAINER_ANNOTATIONS)}
    return metadata | {"annotations": kept}


def _replace_containers(context: JobContext, spec: Object) -> None:
    """Make each container sleep, but keep its resources so that quotas and LimitRanges treat it alike."""
    main = main_container(spec, "aggregator")
    others = [container for container in spec["containers"] if container is not main]
    init_containers = spec.get("initContainers") or []
    mounted = set()
    for container in (main, *others, *init_containers):
        mounted |= {mount.get("name") for mount in container.get("volumeMounts") or ()}
    spec["volumes"] = [v for v in spec["volumes"] if not any(kind in v for kind in _LOCAL_VOLUMES)]
    job = context.job.spec
    seconds = math.ceil(job.stragglers.surge.pending_seconds + job.run_policy.suspend_grace_seconds)
    seconds += SPARE_SECONDS
    user = {key: value for key, value in main["securityContext"].items() if key.startswith("runAs")}

    def idle(name: str, container: Object, sleep: int) -> Object:
        return {
            "name": name,
            **{key: main[key] for key in ("image", "imagePullPolicy") if key in main},
            # -I and -S keep Python from importing anything that the image has added.
            "command": ["python3", "-I", "-S", "-c", f"import time; time.sleep({sleep})"],
            **{key: container[key] for key in ("resources", "restartPolicy") if key in container},
            "ports": _host_ports(container, spec),
            "securityContext": container_security(user, spec["securityContext"], openshift=context.openshift),
        }

    first = idle(names.PLACEHOLDER_CONTAINER, main, seconds)
    first["volumeMounts"] = [  # the kubelet mounts only the volumes that a container uses
        {
            "name": volume["name"],
            "mountPath": f"{names.PLACEHOLDER_MOUNTS}/{volume['name']}",
            "readOnly": True,
        }
        for volume in spec["volumes"]
        if volume["name"] in mounted
    ]
    spec["containers"] = [first, *(idle(f"sidecar-{i}", other, seconds) for i, other in enumerate(others))]
    spec["initContainers"] = [
        idle(f"init-{i}", container, seconds if container.get("restartPolicy") == "Always" else 0)
        for i, container in enumerate(init_containers)
    ]


def _host_ports(container: Object, spec: Object) -> list[Object]:
    """Return the ports that a container takes on its node, unnamed so that Prometheus ignores them."""
    taken = (port for port in container.get("ports") or () if spec.get("hostNetwork") or port.get("hostPort"))
    return [{key: value for key, value in port.items() if key != "name"} for port in taken]


def _implied_anti_affinity(context: JobContext, replica: Object) -> Iterator[Object]:
    """Yield the anti-affinity terms that keep a placeholder off the nodes that `replica` could not use.

    The job's own constraints select `replica` by labels that the placeholder lacks, so they must be restated.
    """
    labels = replica["metadata"]["labels"]
    roles: tuple[Role, ...] = ("shard", "worker") if context.shards else ("worker",)
    for other in roles:
        affinity = pod(context, ReplicaId(other, 0, 1))["spec"].get("affinity") or {}
        for term in (affinity.get("podAntiAffinity") or {}).get(REQUIRED) or ():
            if _selects(term.get("labelSelector"), labels):
                selector = {"matchLabels": context.selector(other)}
                yield {"labelSelector": selector, "topologyKey": term["topologyKey"]}
    # The scheduler would still count the pod that is leaving, so only a topology domain without such pods is
    # certain to admit its replacement.
    for spread in replica["spec"].get("topologySpreadConstraints") or ():
        is_required = spread.get("whenUnsatisfiable") == "DoNotSchedule"
        if is_required and _selects(spread.get("labelSelector"), labels):
            yield {"labelSelector": spread["labelSelector"], "topologyKey": spread["topologyKey"]}


def _selects(selector: Object | None, labels: Mapping[str, str]) -> bool:
    if selector is None:
        return False
    if not (selector.get("matchLabels") or {}).items() <= labels.items():
        return False
    return all(_holds(expression, labels) for expression in selector.get("matchExpressions") or ())


def _holds(expression: Object, labels: Mapping[str, str]) -> bool:
    present = expression["key"] in labels
    listed = present and labels[expression["key"]] in (expression.get("values") or ())
    match expression["operator"]:
        case "In":
            return listed
        case "NotIn":
            return not listed
        case "Exists":
            return present
        case "DoesNotExist":
            return not present
    return False
