"""Lists a job's pods and diagnoses why they are not running."""

from collections.abc import Iterator
from typing import Any

from msgspec import Struct

from backupsync.planner.kube import names, pod_status
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.runtime.crash_output import FATAL_PREFIX, summarize_crash
from backupsync.runtime.exit_codes import killed_by
from backupsync.runtime.termination_message import OUT_OF_MEMORY, decode_final_status
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection
from backupsync_client.retired_jobs import retired_replica

Pod = dict[str, Any]


class PodState(Struct, frozen=True, kw_only=True):
    """The state of a pod's main container."""

    phase: str
    """Pending, Running, Succeeded, Failed or Unknown; Terminating while it is being deleted."""
    problem: str = ""
    """Why the container is not running, or why it failed. Empty if nothing is wrong."""
    ended: bool = False
    """The container or the pod has terminated, so the log is complete."""
    started: bool = False
    """The container has started at least once, so it has a log."""
    init_container: str = ""
    """The name of the init container that started last. Empty once the main container has started."""


class Endpoint(Struct, frozen=True, kw_only=True):
    """The address at which a pod serves /metrics."""

    address: str
    port: int
    labels: dict[str, str]
    """The Prometheus target labels: namespace, job_name, pod and role, and a worker's rank and attempt."""


def list_pods(connection: Connection, namespace: str, job: str, uid: str = "") -> list[tuple[ReplicaId, Pod]]:
    """Return a job's pods by role, rank and attempt. `uid` excludes older jobs with the same name."""
    uid_selector = f",{names.UID_LABEL}={uid}" if uid else ""
    selector = f"{names.JOB_LABEL}={job},{names.ROLE_LABEL}{uid_selector}"
    pods = []
    for pod in connection.items(paths.core(namespace, "pods"), f"pods of job {job}", selector):
        labels = pod["metadata"].get("labels") or {}
        if replica := names.replica_of(labels) or retired_replica(labels):
            pods.append((replica, pod))
    return sorted(pods, key=lambda item: item[0])


def state_of(replica: ReplicaId, pod: Pod) -> PodState:
    """Derive a pod's state from its main container, which a sidecar may outlive."""
    status = pod.get("status") or {}
    phase = str(status.get("phase") or "Pending")
    container = pod_status.container_status(status, replica.role)
    state = container.get("state") or {}
    ended = "terminated" in state or phase in ("Succeeded", "Failed")
    started = "running" in state or "terminated" in state or bool(container.get("restartCount"))
    problem = "; ".join(_problems(replica, status, started=started))
    if pod_status.node_restarted(pod, replica.role):
        problem = f"node {pod['spec'].get('nodeName')} restarted"
    if pod["metadata"].get("deletionTimestamp") and not ended:
        phase = "Terminating"
    elif phase == "Pending" and "running" in state:  # a sidecar has not started
        phase = "Running"
    init = "" if started else str(pod_status.newest_init_container(status).get("name") or "")
    return PodState(phase=phase, problem=problem, ended=ended, started=started, init_container=init)


def is_running(replica: ReplicaId, pod: Pod) -> bool:
    """Whether the pod's main container is running."""
    container = pod_status.container_status(pod.get("status") or {}, replica.role)
    return "running" in (container.get("state") or {})


def endpoints_of(pods: list[tuple[ReplicaId, Pod]]) -> list[Endpoint]:
    """Return the endpoints of the running workers and aggregator, which also serves the shards' metrics."""
    endpoints = []
    for replica, pod in pods:
        address = (pod.get("status") or {}).get("podIP")
        if not address or replica.role not in ("worker", "aggregator") or not is_running(replica, pod):
            continue
        port = names.METRICS_PORT if replica.role == "worker" else names.HTTP_PORT
        host = f"[{address}]" if ":" in address else address
        metadata = pod["metadata"]
        labels = names.target_labels(metadata["namespace"], metadata["labels"][names.JOB_LABEL], replica)
        endpoints.append(Endpoint(address=host, port=port, labels=labels))
    return endpoints


def _problems(replica: ReplicaId, status: dict[str, Any], *, started: bool) -> Iterator[str]:
    for condition in status.get("conditions") or []:
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            yield f"{condition.get('reason')}: {condition.get('message')}"
    if status.get("reason"):  # such as Evicted or NodeLost
        yield f"{status['reason']}: {status.get('message', '')}".rstrip(": ")
    container = pod_status.container_status(status, replica.role)
    terminated = pod_status.state(container, "terminated")
    if terminated.get("exitCode"):
        yield pod_status.unsuitable_image(replica.role, container) or _describe_exit(terminated)
    elif pod_status.runs(status, replica.role):
        yield from map(str, pod_status.broken_sidecars(status, replica.role))
    elif not started and (obstacle := pod_status.waiting_reason(status, replica.role)) is not None:
        yield str(obstacle)


def _describe_exit(terminated: pod_status.Status) -> str:
    ending = decode_final_status(str(terminated.get("message") or "").strip())
    text = pod_status.termination_message(terminated) if ending is None else ending.message
    code = int(terminated["exitCode"])
    reason = terminated.get("reason")
    if FATAL_PREFIX in text:
        last = [summarize_crash(text[text.index(FATAL_PREFIX) :])]
    else:
        last = text.splitlines()[-1:]
    # 137 is also our own code for a MemoryError, and the kubelet names an OOM kill itself.
    signal = "" if reason == "OOMKilled" or OUT_OF_MEMORY in text.lower() else killed_by(code)
    return ": ".join(filter(None, (f"{reason} (exit code {terminated['exitCode']})", signal, *last)))
