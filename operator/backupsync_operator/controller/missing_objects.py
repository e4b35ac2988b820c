"""Explains a pod that waits for a ConfigMap or a StorageClass: the object, its field, and the remedy.

The operator may read neither kind, so it learns from events that one is missing. Kubernetes retries by
itself, so the job continues once the object exists. `spec` is always the job's spec as the user wrote it,
with its short forms.
"""

import re
import shlex
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.kube import names
from backupsync.lifecycle.types import Replica, Role
from backupsync.spec.pods import value_at
from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import CLAIMS, Key

_NO_CONFIG_MAP: Final = re.compile(
    r'for volume "(?P<volume>[^"]+)" : .*configmap "(?P<name>[^"]+)" not found'
)
"""The kubelet's message in the event FailedMount of a pod."""
_NO_SUCH_CLASS: Final = re.compile(r'storageclass\S* "(?P<name>[^"]+)" not found')
"""The volume controller's message in the event ProvisioningFailed of a claim."""
_NO_CLASS_SET: Final = "no storage class is set"
"""Part of its message in the event FailedBinding."""
_UNBOUND: Final = "unbound immediate"
"""Part of the scheduler's message for a pod whose claim has no volume. It names neither claim nor cause."""
_TEMPLATE: Final = "spec.checkpoint.volumeClaimTemplate"
_CLASS_FIELD: Final = f"{_TEMPLATE}.spec.storageClassName"
_INHERITS_FROM: Final[dict[Role, Role]] = {"chief": "worker", "shard": "aggregator"}


def explain_config_map(replica: Replica, spec: Object, namespace: str) -> Replica:
    """Add the field and the remedy to the message of a replica whose ConfigMap does not exist."""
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
    """Return the field that gives a role's pods this volume of a ConfigMap; empty if there is none."""
    if value_at(spec, "program", "configMap") == config_map:
        return "spec.program.configMap"
    for source in (role, _INHERITS_FROM.get(role, role)):
        volumes = value_at(spec, source, "template", "spec", "volumes") or ()
        if any(value_at(entry, "name") == volume for entry in volumes):
            return f"the volume {volume} in spec.{source}.template"
    return ""


def waits_for_claim(replica: Replica) -> bool:
    """Whether a replica cannot be scheduled because one of its claims is not bound."""
    return replica.reason == reasons.UNSCHEDULABLE and _UNBOUND in replica.message


def unbound_claim(cache: InformerCache, key: Key) -> Object | None:
    """Return a job's checkpoint claim if it has no volume yet."""
    claim = cache.children(CLAIMS, key).get(names.claim_name(key.name))
    return claim if claim is not None and claim["status"].get("phase") == "Pending" else None


def explain_claim(replica: Replica, claim: Object, event_message: str, spec: Object) -> Replica:
    """Add what the newest event of an unbound claim says to the message of a replica that waits for it."""
    if not event_message or not waits_for_claim(replica):
        return replica
    # Other causes may pass. They keep the scheduler's words, which the planner reports only if they last.
    other_cause = f"{replica.message.rstrip('.')}; PVC {claim['metadata']['name']}: {event_message}"
    return structs.replace(replica, message=describe_missing_class(claim, event_message, spec) or other_cause)


def describe_missing_class(claim: Object, event_message: str, spec: Object) -> str:
    """Return the cause and the remedy if a claim's event says that it lacks a StorageClass; else empty."""
    name = claim["metadata"]["name"]
    requested_class = value_at(spec, "checkpoint", "volumeClaimTemplate", "spec", "storageClassName")
    is_short_form = value_at(spec, "checkpoint", "storage") is not None
    field = "spec.checkpoint.storage" if is_short_form else _TEMPLATE
    if missing := _NO_SUCH_CLASS.search(event_message):
        cause = f'StorageClass "{missing["name"]}" does not exist'
        remedy = "create that class"
    elif _NO_CLASS_SET not in event_message:
        return ""
    elif requested_class == "":  # Kubernetes never gives such a claim the default class
        cause = "its storageClassName is empty, and no PersistentVolume without a class fits it"
        remedy = "create such a volume"
    else:
        cause = "the cluster has no default StorageClass"
        remedy = (
            "make a class the default with `kubectl annotate storageclass CLASS "
            "storageclass.kubernetes.io/is-default-class=true --overwrite`"
        )
    instead = f" instead of {field}" if is_short_form else ""
    return (
        f"PVC {name} of {field} is not bound, because {cause}; {remedy}, and the job continues. Or delete "
        f"the job and that PVC, and set {_CLASS_FIELD}{instead} to a class from `kubectl get storageclass`"
    )
