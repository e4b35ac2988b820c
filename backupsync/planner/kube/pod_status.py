"""Interpretation of a pod's container statuses, shared by the operator and the CLI."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

from backupsync import reasons
from backupsync.errors import VERSION_REMEDY
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.runtime.crash_output import strip_native_details
from backupsync.runtime.logs import as_text, without_routine_lines

Status = Mapping[str, Any]

STARTING: Final = ("", "ContainerCreating", "PodInitializing")
"""Waiting reasons that are part of every normal start."""
_INVALID_MANIFEST: Final = re.compile(r"validation errors? for BackupSyncJob$", re.MULTILINE)
_UNKNOWN_FIELD: Final = re.compile(r"^(spec\.\S+)\n +Extra inputs are not permitted", re.MULTILINE)
_NO_WORKER: Final = {
    r"\A\S*python[\d.]*: No module named backupsync_worker\Z": (
        "does not contain BackupSync; set spec.worker.installBackupSync to true"
    ),
    r"\AUnknown option: -P\b|future feature annotations is not defined\Z": (
        "has a Python older than 3.11; use an image with Python 3.11 to 3.15"
    ),
    r'exec: "python3": executable file not found|executable file `python3` not found': (
        "has no python3 on its PATH that the pod's user can run; use an image with Python 3.11 to 3.15, or "
        "set PATH or securityContext.runAsUser in the container"
    ),
}
"""The cause and remedy for each error of Python or a runtime about an image that cannot run a worker."""
_NO_AGGREGATOR: Final = re.compile(r"\A\S*python[\d.]*: .*No module named '?backupsync_aggregator('\))?\Z")


class WaitingReason(NamedTuple):
    """Why a container is not running."""

    reason: str
    message: str
    container: str = ""
    """The container at fault, such as `init container fetch`; empty for the main container."""

    def __str__(self) -> str:
        return ": ".join(filter(None, (self.container, self.reason, self.message)))


def condition(status: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    """Return the condition of type `kind`, or an empty mapping."""
    return next((c for c in status.get("conditions") or () if c.get("type") == kind), {})


def container_status(status: Status, name: str) -> Status:
    """Return the status of the container `name`; empty if the kubelet has not reported it."""
    return next((c for c in status.get("containerStatuses") or () if c.get("name") == name), {})


def state(container: Status, name: str) -> Status:
    """Return the details of a container's state `name`, such as waiting; empty if it is in another state."""
    details: Status = (container.get("state") or {}).get(name) or {}
    return details


def runs(status: Status, name: str) -> bool:
    """Whether the container `name` is running. The pod's phase is not enough, as sidecars affect it."""
    current = container_status(status, name).get("state") or {}
    return "running" in current or (not current and status.get("phase") == "Running")


def has_started(container: Status) -> bool:
    """Whether a container has started at least once, and so has a log."""
    current = container.get("state") or {}
    return "running" in current or "terminated" in current or _last_exit(container) != {}


def termination_message(terminated: Status) -> str:
    """Return a container's termination message as text. It may be the end of its log, as text or JSON."""
    message = without_routine_lines(str(terminated.get("message") or ""))
    return strip_native_details(as_text(message)).strip()


def node_restarted(pod: Mapping[str, Any], name: str) -> bool:
    """Whether the container `name`, or an init container before it, ended because its node restarted.

    containerd then reports the reason Unknown. Other runtimes discard the container, which the kubelet
    reports as ContainerStatusUnknown, as it may for a pod that it has ended itself.
    """
    status = pod.get("status") or {}
    ended = state(container_status(status, name), "terminated")
    if not ended and status.get("phase") == "Failed":
        ended = state(newest_init_container(status), "terminated")
    disrupted = condition(status, "DisruptionTarget").get("status") == "True"
    if disrupted or status.get("reason") or pod["metadata"].get("deletionTimestamp"):
        return ended.get("reason") == "Unknown"
    return ended.get("reason") in ("Unknown", "ContainerStatusUnknown")


def unsuitable_image(role: Role, container: Status) -> str:
    """Return the cause and the remedy if a container exited because its image cannot run the job."""
    text = termination_message(state(container, "terminated"))
    image = container.get("image") or "of this container"
    if role == "worker":
        for pattern, cause in _NO_WORKER.items():
            if re.search(pattern, text):
                return f"the image {image} {cause}"
    elif _NO_AGGREGATOR.search(text):
        return (
            f"the image {image} does not contain BackupSync's aggregator; if it is the workers' image, set "
            "spec.worker.installBackupSync to true"
        )
    # The process has exited before it could compare protocol versions with its aggregator.
    if _INVALID_MANIFEST.search(text) and (fields := _UNKNOWN_FIELD.findall(text)):
        return f"the BackupSync in the image {image} does not know {' and '.join(fields)}; {VERSION_REMEDY}"
    return ""


def newest_init_container(status: Status) -> Status:
    """Return the init container that started last, and so blocks or failed the pod; empty if none has."""
    started = [c for c in status.get("initContainerStatuses") or () if has_started(c)]
    return started[-1] if started else {}


def waiting_reason(status: Status, name: str) -> WaitingReason | None:
    """Return what keeps the container `name` of a scheduled pod from starting."""
    if (main_waiting := _waiting(container_status(status, name))) is not None:
        return main_waiting
    for container in status.get("initContainerStatuses") or ():
        if (waiting := _waiting(container)) is not None:
            return waiting._replace(container=f"init container {container.get('name')}")
    newest = newest_init_container(status)
    label = f"init container {newest.get('name')}"
    if (failed := _failed(newest)) is not None:
        restarts = newest.get("restartCount") and status.get("phase") != "Failed"  # a native sidecar
        reason = reasons.CRASH_LOOP_BACK_OFF if restarts else failed.reason
        return WaitingReason(reason, failed.message, label)
    # A running, ready init container is a native sidecar, so the pod is waiting for something else.
    initialized = condition(status, "Initialized").get("status") == "True"
    if "running" in (newest.get("state") or {}) and not newest.get("ready") and not initialized:
        if last := _last_exit(newest):  # running briefly between two crashes
            return WaitingReason(reasons.CRASH_LOOP_BACK_OFF, _describe_exit(last), label)
        probed = newest.get("started") is False
        message = "its startup probe has not passed" if probed else "it is still running"
        return WaitingReason(reasons.INITIALIZING, message, label)
    return None


def broken_sidecars(status: Status, name: str) -> Iterator[WaitingReason]:
    """Yield the sidecars, plain or native, that cannot start or have failed beside the container `name`."""
    for container in (*(status.get("initContainerStatuses") or ()), *(status.get("containerStatuses") or ())):
        waiting = _waiting(container) or _failed(container)
        if waiting is not None and container.get("name") != name:
            yield waiting._replace(container=f"sidecar {container.get('name')}")


def _waiting(container: Status) -> WaitingReason | None:
    waiting = state(container, "waiting")
    reason = str(waiting.get("reason") or "")
    if reason in STARTING:
        return None
    last = _last_exit(container)  # more useful than "back-off 10s restarting failed container"
    crashed = reason == reasons.CRASH_LOOP_BACK_OFF and last
    return WaitingReason(reason, _describe_exit(last) if crashed else str(waiting.get("message") or ""))


def _failed(container: Status) -> WaitingReason | None:
    ended = state(container, "terminated")
    if not ended.get("exitCode"):
        return None
    return WaitingReason(str(ended.get("reason") or "Error"), _describe_exit(ended))


def _describe_exit(terminated: Status) -> str:
    last_line = termination_message(terminated).splitlines()[-1:]
    return ": ".join([f"exit code {terminated.get('exitCode')}", *last_line])


def _last_exit(container: Status) -> Status:
    terminated: Status = (container.get("lastState") or {}).get("terminated") or {}
    return terminated
