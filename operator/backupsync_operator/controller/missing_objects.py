"""Explains a pod that waits for a ConfigMap: the object, its field, and the remedy.

The operator may not read ConfigMaps, so it learns from events that one is missing. Kubernetes retries by
itself, so the job continues once the object exists. `spec` is always the job's spec as the user wrote it,
with its short forms.
"""

import re
import shlex
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.planner.lifecycle.types import Replica, Role
from backupsync.spec.pods import value_at
from backupsync_operator.k8s.informer_cache import Object

_NO_CONFIG_MAP: Final = re.compile(
    r'for volume "(?P<volume>[^"]+)" : .*configmap "(?P<name>[^"]+)" not found'
)
"""Matches the kubelet's message in a pod's FailedMount event if a volume's ConfigMap does not exist."""


def explain_config_map(replica: Replica, spec: Object, namespace: str) -> Replica:
    """If the pod waits for a missing ConfigMap, add its field and the remedy to the replica's message."""
    missing = _NO_CONFIG_MAP.search(replica.message) if replica.reason == reasons.FAILED_MOUNT else None
    if missing is None:
        return replica
    field = _config_map_field(spec, replica.id.role, missing["volume"], missing["name"])
    if not field:  # the operator has added this volume
        return replica
    command = f"kubectl create configmap {shlex.quote(missing['name'])} -n {namespace} --from-file=PATH"
    message = (
        f'configmap "{missing["name"]}" not found, but {field} needs it; create it with `{command}`, and the '
        "job continues"
    )
    return structs.replace(replica, message=message)


def _config_map_field(spec: Object, role: Role, volume: str, config_map: str) -> str:
    """Return the field that gave a role this ConfigMap volume; empty if the operator added it."""
    if value_at(spec, "program", "configMap") == config_map:
        return "spec.program.configMap"
    sources = ("shard", "aggregator") if role == "shard" else (role,)  # a shard inherits volumes
    for source in sources:
        volumes = value_at(spec, source, "template", "spec", "volumes") or ()
        if any(value_at(entry, "name") == volume for entry in volumes):
            return f"the volume {volume} in spec.{source}.template"
    return ""
