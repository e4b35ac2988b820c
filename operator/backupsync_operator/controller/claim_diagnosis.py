"""Explains from events why a pod waits for a claim or a ConfigMap, and gives the remedy.

The operator may not read StorageClasses, CSI drivers or ConfigMaps. Kubernetes retries by itself, so the job
continues once the object exists. `job` and `spec` are always as the user wrote them, with their short forms.
"""

import re
import shlex
from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec import structs

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.lifecycle.roles.pending_pods import SETTLING_SECONDS
from backupsync.planner.lifecycle.types.observed import Replica, Role
from backupsync.spec.pods import value_at
from backupsync_operator.k8s.api import Object
from backupsync_operator.k8s.claim_observer import ABOUT_BINDING, PendingClaim
from backupsync_operator.k8s.nodes import seconds_of

_NO_SUCH_CLASS: Final = re.compile(r'storageclass\S* "(?P<name>[^"]+)" not found')
"""Matches the message of a PVC's ProvisioningFailed event that says that its StorageClass does not exist."""
_NO_CLASS_SET: Final = "no storage class is set"
"""The words in a PVC's FailedBinding event that say that it has no StorageClass."""
_WAITING_FOR_POD: Final = ("WaitForFirstConsumer", "WaitForPodScheduled")
"""The reasons of the PVC events that say that no volume is provisioned until a pod is scheduled."""
_WAITING_FOR_DRIVER: Final = "ExternalProvisioning"
"""The volume controller repeats this event until there is a volume, whatever the CSI driver reports."""
_PROVISIONER: Final = re.compile(r"external provisioner ['\"](?P<name>[^'\"]+)")
_MODE_REFUSED: Final = re.compile(r"multi.?(node|writer)|access.?mode|capabilit|ReadWrite", re.IGNORECASE)
"""Matches the words with which storage drivers refuse an access mode that they do not support."""
_STILL_CREATING: Final = re.compile(r"code = (DeadlineExceeded|Aborted)")
"""CSI warnings that only mean that a volume takes longer than one request, as a file server does."""
_TEMPLATE: Final = "spec.checkpoint.volumeClaimTemplate"
_STORAGE: Final = "spec.checkpoint.storage"
_ANY_CLASS: Final = "a class from `kubectl get storageclass`"
_SHARED_CLASS: Final = (
    "a class for shared files (standard-rwx on GKE, azurefile-csi on AKS, one for EFS on EKS)"
)
_NO_CONFIG_MAP: Final = re.compile(
    r'for volume "(?P<volume>[^"]+)" : .*configmap "(?P<name>[^"]+)" not found'
)
"""Matches the kubelet's message in a pod's FailedMount event if a volume's ConfigMap does not exist."""


class Diagnosis(NamedTuple):
    """Why a PVC has no volume yet."""

    message: str
    is_stuck: bool
    """Whether the PVC cannot be bound; False while a healthy PVC could have the same events."""


def diagnose(claims: Iterable[PendingClaim], job: Object, now: float) -> Diagnosis | None:
    """Return why one of a pod's PVCs has no volume, preferring a stuck one; None if no event says why."""
    diagnoses = filter(None, (_diagnose(claim, events, job, now) for claim, events in claims))
    return max(diagnoses, key=lambda diagnosis: diagnosis.is_stuck, default=None)


def explained(replica: Replica, diagnosis: Diagnosis | None) -> Replica:
    """Return a pending replica with the diagnosis in its reason and message."""
    if diagnosis is None or replica.phase != "Pending":
        return replica
    has_other_cause = bool(replica.reason) and not ABOUT_BINDING.search(replica.message)
    # This reason is neither added nor removed, because the operator stops other pods to make room for it.
    is_unschedulable = replica.reason == reasons.UNSCHEDULABLE
    # The planner recognizes the scheduler's words for an unbound claim, and reports them only if they last.
    if has_other_cause or (is_unschedulable and not diagnosis.is_stuck):
        return structs.replace(replica, message=f"{replica.message.rstrip('.')}; {diagnosis.message}")
    if not diagnosis.is_stuck:
        return structs.replace(replica, reason="", message=f"is waiting for {diagnosis.message}")
    reason = reasons.UNSCHEDULABLE if is_unschedulable else reasons.CLAIM_NOT_BOUND
    return structs.replace(replica, reason=reason, message=diagnosis.message)


def _diagnose(claim: Object, events: list[Object], job: Object, now: float) -> Diagnosis | None:
    not_bound = f"{_describe_claim(claim, job)} is not bound, because"
    if events and (cause := _missing_class(claim, events[-1])):
        return Diagnosis(f"{not_bound} {cause}{_continue_or_change_class(claim, job)}", is_stuck=True)
    provisioning_events = [
        event
        for event in events
        if event.get("reason") not in _WAITING_FOR_POD and not _missing_class(claim, event)
    ]
    if not provisioning_events:
        return None
    event = max(reversed(provisioning_events), key=_significance)
    times = (e.get("firstTimestamp") or e["metadata"].get("creationTimestamp") for e in provisioning_events)
    began = min(seconds_of(time) or 0.0 for time in times)
    is_certain = now >= began + SETTLING_SECONDS or (_has_default(job) and _refuses_sharing(claim, event))
    if is_certain and (cause := _provisioning_failure(claim, event, job)):
        return Diagnosis(f"{not_bound} {cause}", is_stuck=True)
    return Diagnosis(f"PVC {claim['metadata']['name']}: {_message(event)}", is_stuck=False)


def _significance(event: Object) -> tuple[bool, bool]:
    """Return a sort key that is highest for the event that best explains why a PVC is pending."""
    is_result = event.get("type") == "Warning" or event.get("reason") == "ProvisioningSucceeded"
    return is_result, event.get("reason") != _WAITING_FOR_DRIVER


def _message(event: Object) -> str:
    return str(event.get("message") or "").strip().rstrip(".")


def _missing_class(claim: Object, event: Object) -> str:
    """Return the cause and the remedy if the event says that the claim lacks a StorageClass; else empty."""
    if missing := _NO_SUCH_CLASS.search(_message(event)):
        return f'StorageClass "{missing["name"]}" does not exist; create that class'
    if _NO_CLASS_SET not in _message(event):
        return ""
    if claim["spec"].get("storageClassName") == "":  # Kubernetes never gives such a claim the default class
        return (
            "its storageClassName is empty, and no PersistentVolume without a class fits it; create such a "
            "volume"
        )
    return (
        "the cluster has no default StorageClass; make a class the default with `kubectl annotate "
        "storageclass CLASS storageclass.kubernetes.io/is-default-class=true --overwrite`"
    )


def _provisioning_failure(claim: Object, event: Object, job: Object) -> str:
    """Return the cause and the remedy if the event shows that no volume is being created; else empty."""
    message = _message(event)
    storage_class = f'StorageClass "{claim["spec"].get("storageClassName") or ""}"'
    if event.get("reason") == _WAITING_FOR_DRIVER and (provisioner := _PROVISIONER.search(message)):
        return (
            f"the provisioner {provisioner['name']} of {storage_class} has not responded; install or repair "
            f"that CSI driver (on EKS, it is an add-on){_continue_or_change_class(claim, job)}"
        )
    if event.get("type") != "Warning" or _STILL_CREATING.search(message):
        return ""
    if _refuses_sharing(claim, event):
        remedy = _change_class(claim, job, _SHARED_CLASS)
        return (
            f"{storage_class} refuses ReadWriteMany; {remedy}, with accessModes [ReadWriteMany]. The driver "
            f"reports: {message}"
        )
    return f"of an error: {message}; correct that{_continue_or_change_class(claim, job)}"


def _refuses_sharing(claim: Object, event: Object) -> bool:
    is_shared = "ReadWriteMany" in (claim["spec"].get("accessModes") or ())
    return is_shared and event.get("type") == "Warning" and _MODE_REFUSED.search(_message(event)) is not None


def _describe_claim(claim: Object, job: Object) -> str:
    name = claim["metadata"]["name"]
    if name != names.claim_name(job["metadata"]["name"]):
        return f"PVC {name}"
    if _has_default(job):
        return f"PVC {name}, the job's default volume,"
    return f"PVC {name} of {_STORAGE if _has_short_form(job) else _TEMPLATE}"


def _continue_or_change_class(claim: Object, job: Object) -> str:
    return f", and the job continues. Or {_change_class(claim, job, _ANY_CLASS)}"


def _change_class(claim: Object, job: Object, new_class: str) -> str:
    """Return how to give a PVC `new_class`, a phrase. A StorageClass cannot be changed in place."""
    job_name = job["metadata"]["name"]
    owners = claim["metadata"].get("ownerReferences") or ()
    if any(owner.get("kind") == "Pod" for owner in owners):
        return f"create the job again, with the storageClassName of its ephemeral volume set to {new_class}"
    if claim["metadata"]["name"] not in (names.claim_name(job_name), names.upload_name(job_name)):
        return f"delete that PVC, create it again, and set its storageClassName to {new_class}"
    instead = f" instead of {_STORAGE}" if _has_short_form(job) else ""
    return f"delete the job and that PVC, and set {_TEMPLATE}.spec.storageClassName{instead} to {new_class}"


def _has_short_form(job: Object) -> bool:
    return value_at(job, "spec", "checkpoint", "storage") is not None


def _has_default(job: Object) -> bool:
    return value_at(job, "status", "defaults", "checkpoint.storage") is not None and not _has_short_form(job)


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
    if value_at(spec, "program", "configMap") == config_map:
        return "spec.program.configMap"
    sources = ("shard", "aggregator") if role == "shard" else (role,)  # a shard inherits volumes
    for source in sources:
        volumes = value_at(spec, source, "template", "spec", "volumes") or ()
        if any(value_at(entry, "name") == volume for entry in volumes):
            return f"the volume {volume} in spec.{source}.template"
    return ""
