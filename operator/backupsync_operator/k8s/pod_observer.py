"""Converts pods, and the events of pending pods, into the planner's replicas.

The state of the role's container counts, not the pod's phase, because sidecars keep a finished pod Running.
"""

import logging
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from msgspec import structs

from backupsync import reasons
from backupsync.analysis.memory_needs import ContainerMemory
from backupsync.planner.kube import pod_status
from backupsync.planner.kube.names import replica_named
from backupsync.planner.lifecycle.types.observed import NODE_RESTARTED, Replica
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.runtime.clean_stop import process_exit_code
from backupsync.runtime.exit_codes import Exit, ExitKind, kind_of
from backupsync.runtime.termination_message import OUT_OF_MEMORY, decode_final_status
from backupsync.spec.quantities import cpu_limit_of
from backupsync_operator.k8s.api import Api, ApiError, Object
from backupsync_operator.k8s.kinds import EVENTS
from backupsync_operator.k8s.nodes import Nodes, NodeState, node_state, seconds_of

_ALIASES: Final = {"ErrImagePull": reasons.IMAGE_PULL_BACK_OFF}
"""The kubelet alternates between these reasons for the same image, which would look like a change."""
_OWN_DEADLINE: Final = "DeadlineExceeded"
Pod = Mapping[str, Any]
Part = Mapping[str, Any]
EVENT_READ_SECONDS: Final = 10.0
"""How long a pod may be pending before its events are read, and the interval between reads."""
MAX_PODS_PER_READ: Final = 4
"""Limits the requests for a large job, and is enough for one pod of each role."""
_NOT_BLOCKING: Final = (
    "FailedScheduling",  # the pod has been scheduled since
    "DNSConfigForming",
    "FailedToRetrieveImagePullSecret",  # if the pull needs it, the pod's status says so
    "MissingClusterDNS",
)
"""The reasons of warning events that do not keep a scheduled pod from starting."""
_STARTUP_PROBE: Final = "Startup probe"
_WRITE_CONFLICT: Final = "the object has been modified"
"""A harmless conflict over a shared new PVC. The scheduler retries, but leaves it in the pod's condition."""

_log = logging.getLogger(__name__)


def replicas(
    pods: Iterable[Pod],
    aggregator: AggregatorStatus | None,
    nodes: Nodes | None,
    now: float,
    grace_seconds: float,
    deleted_nodes: Collection[str] = (),
) -> tuple[Replica, ...]:
    """Convert a job's pods into replicas. The last four arguments are those of `node_state`."""
    members = aggregator.members if aggregator is not None else ()
    starts = {(member.rank, member.attempt): member.start for member in members}
    converted = (
        _replica(pod, starts, node_state(pod, nodes, now, grace_seconds, deleted_nodes)) for pod in pods
    )
    return tuple(sorted((r for r in converted if r is not None), key=lambda replica: replica.id))


def _replica(pod: Pod, starts: Mapping[tuple[int, int], int], node: NodeState) -> Replica | None:
    metadata = pod["metadata"]
    status = pod.get("status") or {}
    id_ = replica_named(metadata["name"])  # not from labels, which anyone can edit
    if id_ is None:
        return None
    container = pod_status.container_status(status, id_.role)
    reported = starts.get((id_.rank, id_.attempt), 0) if id_.role == "worker" else 0
    base = Replica(
        id=id_,
        phase="Running",
        starts=max(int(container.get("restartCount") or 0), reported),
        stopping=metadata.get("deletionTimestamp") is not None,
        disruption=_disruption(status)[0],
        ready=bool(container.get("ready")) and node.ready,
        node=node.name,
        node_ready=node.ready,
        node_lost=node.lost,
        node_deleted=node.deleted,
        pod=metadata["name"],
        created=seconds_of(metadata.get("creationTimestamp")),
        cpu_limit=cpu_limit_of(pod, id_.role),
        memory=ContainerMemory.of(pod, id_.role),
    )
    replica = _classify(base, container, status)
    if pod_status.node_restarted(pod, id_.role):
        message = f"node {node.name} restarted"  # the termination message is only the end of the log
        return structs.replace(replica, exit=ExitKind.DISRUPTED, disruption=NODE_RESTARTED, message=message)
    return replica


def _classify(base: Replica, container: Part, status: Part) -> Replica:
    ended = (container.get("state") or {}).get("terminated")
    pod_has_ended = status.get("phase") in ("Failed", "Succeeded")
    if ended is not None:
        has_running_sidecars = not pod_has_ended and _sidecars_running(base, status)
        exited = _exited(structs.replace(base, has_running_sidecars=has_running_sidecars), ended, status)
        if unsuitable := pod_status.unsuitable_image(base.id.role, container):
            code = int(Exit.CONFIGURATION)
            return structs.replace(exited, exit=kind_of(code), exit_code=code, message=unsuitable)
        return exited
    if pod_has_ended:
        return _never_ran(base, status)
    if pod_status.runs(status, base.id.role):
        broken = map(_normalize_reason, pod_status.broken_sidecars(status, base.id.role))
        return structs.replace(base, broken_sidecars=tuple(map(str, broken)))
    reason, message, blocker = _normalize_reason(_why_pending(base, status))
    return structs.replace(
        base, phase="Pending", ready=None, reason=reason, message=message, init_container=blocker
    )


def _exited(base: Replica, ended: Part, status: Part) -> Replica:
    code = int(ended.get("exitCode") or 0)
    reason = str(ended.get("reason") or "")
    text = pod_status.termination_message(ended)
    code = process_exit_code(code, text)
    kind = kind_of(code)
    if reason == "OOMKilled":
        kind = ExitKind.OUT_OF_MEMORY
        code = int(Exit.OUT_OF_MEMORY)
    elif kind is ExitKind.OUT_OF_MEMORY and OUT_OF_MEMORY not in text.lower():
        kind = ExitKind.RETRYABLE  # a SIGKILL that did not come from the OOM killer
    final = None
    if base.id.role == "aggregator":
        final = decode_final_status(str(ended.get("message") or "").strip())
    if final is not None:
        text = final.message
    disruption, detail = _disruption(status)
    if not disruption and reason == "ContainerStatusUnknown":
        disruption = reason
    elif "node shutdown" in detail:  # the kubelet's message does not name the node
        detail = f"node {base.node}: {detail}"
    if disruption and kind is not ExitKind.PERMANENT:
        kind = ExitKind.DISRUPTED
        text = "; ".join(filter(None, (detail, text)))
    elif _exceeded_own_limit(status):
        if kind is ExitKind.ASKED:
            kind = ExitKind.RETRYABLE
        text = "; ".join(filter(None, (_evicted(status), text)))
    if not text and reason not in ("", "Error", "Completed", "OOMKilled"):
        text = f"exit code {code} ({reason})"
    return structs.replace(
        base,
        phase="Exited",
        exit=kind,
        exit_code=code,
        reason=reason,
        message=text,
        disruption=disruption,
        ready=None,
        final_status=final,
    )


def _sidecars_running(base: Replica, status: Part) -> bool:
    """Whether another container keeps the pod alive. The kubelet stops native sidecars itself."""
    others = (c for c in status.get("containerStatuses") or () if c.get("name") != base.id.role)
    return any("terminated" not in (c.get("state") or {}) for c in others)


def _never_ran(base: Replica, status: Part) -> Replica:
    """Return `base` as exited, for a pod that ended before its main container ran."""
    gone = structs.replace(base, phase="Exited", ready=None)
    init = pod_status.newest_init_container(status)
    ended = pod_status.state(init, "terminated")
    if ended.get("exitCode") and not status.get("reason") and not base.disruption:
        return _init_failed(gone, f"init container {init.get('name')}", ended)
    if status.get("phase") == "Succeeded":
        return structs.replace(gone, exit=ExitKind.SUCCEEDED, exit_code=0)
    reason = str(status.get("reason") or "Failed")
    message = str(status.get("message") or "")
    if _exceeded_own_limit(status):
        message = _evicted(status)
    if reason == _OWN_DEADLINE or _exceeded_own_limit(status):
        was_initialized = pod_status.condition(status, "Initialized").get("status") == "True"
        if ended.get("exitCode") and not was_initialized:  # otherwise it is a native sidecar
            message += f"; init container {init.get('name')} had not finished"
        return structs.replace(gone, exit=ExitKind.RETRYABLE, reason=reason, message=message, disruption="")
    disruption, detail = _disruption(status)
    return structs.replace(
        gone,
        exit=ExitKind.DISRUPTED,
        reason=reason,
        message=detail or message or f"the pod failed: {reason}",
        disruption=disruption or reason,
    )


def _init_failed(gone: Replica, container: str, ended: Part) -> Replica:
    reason = str(ended.get("reason") or "")
    kind = ExitKind.DISRUPTED if gone.stopping else ExitKind.RETRYABLE  # deleting the pod also ends it
    detail = pod_status.termination_message(ended) or f"exit code {ended['exitCode']}"
    if reason == "OOMKilled":
        kind = ExitKind.OUT_OF_MEMORY
        detail = f"{reason}: {detail}"
    return structs.replace(
        gone, exit=kind, reason=reason, message=f"{container}: {detail}", init_container=container
    )


def _disruption(status: Part) -> tuple[str, str]:
    target = pod_status.condition(status, "DisruptionTarget")
    if _exceeded_own_limit(status):
        return "", ""
    if status.get("phase") == "Failed" and status.get("reason") not in (None, "", _OWN_DEADLINE):
        return str(status["reason"]), str(status.get("message") or "")
    if target.get("status") == "True":
        return str(target.get("reason") or "Disrupted"), str(target.get("message") or "")
    return "", ""


def _exceeded_own_limit(status: Part) -> bool:
    """Whether the pod was evicted for exceeding its own storage limit, which would recur on any node."""
    message = str(status.get("message") or "")
    return status.get("reason") == "Evicted" and "exceed" in message and "limit" in message


def _evicted(status: Part) -> str:
    return f"evicted: {str(status.get('message') or '').strip()}"


def _why_pending(base: Replica, status: Part) -> pod_status.WaitingReason:
    scheduled = pod_status.condition(status, "PodScheduled")
    message = str(scheduled.get("message") or "")
    if scheduled.get("status") == "False" and _WRITE_CONFLICT not in message:
        reason = str(scheduled.get("reason") or reasons.UNSCHEDULABLE)
        return pod_status.WaitingReason(reason, message)
    if (waiting := pod_status.waiting_reason(status, base.id.role)) is not None:
        return waiting
    if not base.node:
        awaited = "to be scheduled"
    elif pod_status.condition(status, "PodReadyToStartContainers").get("status") == "False":
        awaited = f"for its volumes, network or images on node {base.node}"
    else:
        awaited = f"for the kubelet of node {base.node} to start its containers"
    return pod_status.WaitingReason("", f"is waiting {awaited}")


def _normalize_reason(waiting: pod_status.WaitingReason) -> pod_status.WaitingReason:
    return waiting._replace(reason=_ALIASES.get(waiting.reason, waiting.reason))


class PodEvents:
    """The latest events of one job's pending pods, listed on demand as a cluster has too many to watch."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[str, str]] = {}
        """The `cause` of each pending pod, by name."""
        self._read_at: dict[str, float] = {}
        self._next_read_at = 0.0

    async def refresh(
        self, api: Api, replicas: Iterable[Replica], pods: Mapping[str, Object], now: float
    ) -> None:
        """Read the events of pods that have been pending for a while without a reason, at a limited rate."""
        overdue = [
            r.pod
            for r in sorted(replicas, key=lambda replica: replica.id.rank)  # one of each role comes first
            if is_pending_without_reason(r) and now >= (r.created or 0.0) + EVENT_READ_SECONDS
        ]
        self._newest = {name: newest for name, newest in self._newest.items() if name in overdue}
        self._read_at = {name: self._read_at.get(name, 0.0) for name in overdue}
        if not overdue or now < self._next_read_at:
            return
        self._next_read_at = now + EVENT_READ_SECONDS
        for name in sorted(overdue, key=self._read_at.__getitem__)[:MAX_PODS_PER_READ]:
            events = await list_events(api, pods[name])
            if events is None:
                return
            self._newest[name] = cause(events)
            self._read_at[name] = now

    def explained(self, replica: Replica) -> Replica:
        """Return `replica` with the reason why its pod is pending, if only the pod's events give one."""
        reason, message = self._newest.get(replica.pod, ("", ""))
        if not reason or not is_pending_without_reason(replica):
            return replica
        return structs.replace(replica, reason=reason, message=message)


async def list_events(api: Api, subject: Object) -> list[Object] | None:
    """Return the events of a pod or a claim, or None if they cannot be read."""
    meta = subject["metadata"]
    try:  # by uid: an object of an earlier job may have had the same name
        return await api.select(EVENTS, meta["namespace"], f"involvedObject.uid={meta['uid']}")
    except ApiError as error:  # a Role that the user maintains may not allow listing events
        _log.info("cannot read the events of %s: %s", meta["name"], error)
        return None


def is_pending_without_reason(replica: Replica) -> bool:
    """Whether a pod is scheduled but has not started, and its status gives no reason."""
    return replica.phase == "Pending" and bool(replica.node) and not replica.reason and not replica.stopping


def cause(events: Iterable[Object]) -> tuple[str, str]:
    """Return the reason and message of a pod's newest event if it is a warning or a pull; else empty."""
    # Any later event, such as Pulled, shows that the kubelet got past an earlier warning.
    newest = max((e for e in events if e.get("reason") not in _NOT_BLOCKING), key=event_order, default={})
    if newest.get("type") != "Warning" and newest.get("reason") != reasons.PULLING:
        return "", ""
    reason = str(newest.get("reason") or "")
    message = str(newest.get("message") or "").strip()
    if message.startswith(_STARTUP_PROBE):  # it is meant to fail until the process is up
        return reasons.INITIALIZING, f"a container has not passed its startup probe yet: {message}"
    # The reason is copied into a condition, and anyone can write any text into an event.
    valid = reason.isascii() and reason.isalpha()
    return reason if valid else "Failed", message


def event_order(event: Object) -> tuple[str, int]:
    """Return a key that sorts events by time, and within a second by their resourceVersion."""
    moment = str(event.get("lastTimestamp") or event.get("eventTime") or "")
    version = str(event["metadata"].get("resourceVersion", ""))
    whole_second = moment[: len("2000-01-01T00:00:00")]
    version_number = int(version) if version.isdecimal() else 0
    return whole_second, version_number
