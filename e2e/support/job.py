"""A test's handle on one BackupSyncJob: reading its status and pods, and waiting for changes."""

import json
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

import msgspec

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.protocol.control_api import AggregatorStatus
from support.api import Api, ApiError, Object, Unavailable, name_of, path_of
from support.waiting import TIMEOUT, wait

T = TypeVar("T")


class JobEvent(NamedTuple):
    """An Event, as `kubectl describe` shows it."""

    kind: str
    reason: str
    message: str
    times: int


class Job:
    """A job identified by namespace and name. It need not exist."""

    def __init__(self, api: Api, namespace: str, name: str) -> None:
        self.api, self.namespace, self.name = api, namespace, name

    # ---- user actions

    def create(self, manifest: Object) -> "Job":
        """Create the job."""
        self.api.create("job", self.namespace, manifest)
        return self

    def patch(self, **spec: Any) -> None:
        """Merge into the spec."""
        self.api.patch("job", self.namespace, self.name, {"spec": spec})

    def delete(self) -> None:
        """Delete the job; does not wait."""
        self.api.delete("job", self.namespace, self.name)

    # ---- reading

    def find(self) -> Object | None:
        """Return the object, or None if it does not exist."""
        return self.api.find("job", self.namespace, self.name)

    def get(self) -> Object:
        """Return the object. Raises ApiError if it does not exist."""
        return self.api.get("job", self.namespace, self.name)

    @property
    def uid(self) -> str:
        """The uid of the object."""
        return str(self.get()["metadata"]["uid"])

    @property
    def status(self) -> Object:
        """The status; empty until the operator writes one."""
        status: Object = (self.find() or {}).get("status", {})
        return status

    @property
    def state(self) -> str:
        """Pending, Running, Suspended, Succeeded or Failed; empty until the operator sets it."""
        return str(self.status.get("state", ""))

    def condition(self, kind: str) -> Object:
        """Return a condition by type. A missing one has the status Unknown."""
        conditions: list[Object] = self.status.get("conditions", [])
        none = {"type": kind, "status": "Unknown", "reason": "", "message": ""}
        return next((c for c in conditions if c["type"] == kind), none)

    def holds(self, kind: str, reason: str | None = None) -> bool:
        """Whether a condition is True with this reason."""
        condition = self.condition(kind)
        return condition["status"] == "True" and reason in (None, condition["reason"])

    def events(self) -> list[JobEvent]:
        """Events of the job itself."""
        return [
            JobEvent(e.get("type", ""), e.get("reason", ""), e.get("message", ""), e.get("count") or 1)
            for e in self.api.list("event", self.namespace)
            if e["involvedObject"].get("name") == self.name
            and e["involvedObject"].get("kind") == "BackupSyncJob"
        ]

    def has_event(self, reason: str) -> bool:
        """Whether the job has an event with this reason."""
        return any(event.reason == reason for event in self.events())

    def pods(self, role: Role | None = None) -> list[Object]:
        """Return the job's existing pods, optionally of one role."""
        selector = names.role_selector(self.name, role) if role else f"{names.JOB_LABEL}={self.name}"
        return self.api.list("pod", self.namespace, selector)

    def worker(self, rank: int) -> Object | None:
        """Return the pod of a rank's latest attempt."""
        found = [p for p in self.pods("worker") if rank_of(p) == rank]
        return max(found, key=attempt_of, default=None)

    def aggregator(self) -> Object | None:
        """Return the pod of the latest aggregator."""
        return max(self.pods("aggregator"), key=attempt_of, default=None)

    def answer(self) -> AggregatorStatus | None:
        """Fetch the current aggregator's status; None if it does not respond.

        It has no messages, because the API server's proxy passes no token on. Read those in `status`.
        """
        pod = self.aggregator()
        if pod is None or not alive(pod):
            return None
        try:
            page = self.api.pod_page(self.namespace, pod["metadata"]["name"], names.HTTP_PORT, "status")
        except (ApiError, Unavailable):
            return None
        return msgspec.json.decode(page, type=AggregatorStatus)

    def iteration(self) -> int:
        """Return the number of applied updates; 0 if the aggregator does not respond."""
        answer = self.answer()
        return 0 if answer is None else answer.iteration

    def live(self) -> set[tuple[int, int]]:
        """Return the (rank, attempt) of the workers that the aggregator reports as live."""
        answer = self.answer()
        return {(m.rank, m.attempt) for m in answer.members if m.state == "Live"} if answer else set()

    def metric(self, sample: str) -> float:
        """Return the value in the aggregator's /metrics whose line starts with `sample`, or 0."""
        pod = self.aggregator()
        assert pod is not None
        page = self.api.pod_page(self.namespace, pod["metadata"]["name"], names.HTTP_PORT, "metrics")
        lines = page.decode().splitlines()
        return next((float(line.split()[-1]) for line in lines if line.startswith(f"{sample} ")), 0.0)

    def launch(self, pod: Object) -> Object:
        """Return a pod's launch configuration (backupsync.protocol.launch_config)."""
        role = pod["metadata"]["labels"][names.ROLE_LABEL]
        container = next(c for c in pod["spec"]["containers"] if c["name"] == role)
        variable = next(e for e in container["env"] if e["name"] == f"BACKUPSYNC_{role.upper()}")
        reported: Object = json.loads(variable["value"].replace("$$(", "$("))
        return reported

    # ---- waiting

    def wait(
        self,
        predicate: Callable[[], T | None],
        *,
        failure: Callable[[], object] | None = None,
        timeout: float = TIMEOUT,
    ) -> T:
        """Wait for `predicate`. By default, give up if the job fails."""
        return wait(predicate, failure=failure or self.failed, timeout=timeout, explain=self.explain)

    def failed(self) -> str:
        """Return why the job failed; empty if it has not."""
        condition = self.condition("Failed")
        return f"{condition['reason']}: {condition['message']}" if condition["status"] == "True" else ""

    def wait_until_failed(self, timeout: float = TIMEOUT) -> Object:
        """Wait until the job has failed and return the condition. Give up if it succeeds."""
        self.wait(self.failed, failure=lambda: self.holds("Succeeded"), timeout=timeout)
        return self.condition("Failed")

    def wait_until_succeeded(self, timeout: float = 300.0) -> None:
        """Wait until the job has succeeded."""
        self.wait(lambda: self.holds("Succeeded"), timeout=timeout)

    def wait_for_iteration(self, iteration: int, timeout: float = TIMEOUT) -> int:
        """Wait until this many updates are applied, and return the actual number."""
        self.wait(lambda: self.iteration() >= iteration, timeout=timeout)
        return self.iteration()

    def wait_for_more(self, updates: int = 5, timeout: float = TIMEOUT) -> int:
        """Wait for this many more updates, and return the total."""
        before = self.wait(self.iteration, timeout=timeout)
        return self.wait_for_iteration(before + updates, timeout)

    def wait_until_written_again(self) -> None:
        """Wait until the operator writes newer progress into the status."""
        before = self.status.get("progress")
        self.wait(lambda: self.status.get("progress") not in (None, before))

    def wait_until_live(self, count: int, timeout: float = TIMEOUT) -> set[tuple[int, int]]:
        """Wait until this many workers are live and training is running."""
        self.wait(lambda: len(self.live()) >= count and self.iteration() > 0, timeout=timeout)
        return self.live()

    def wait_until_replaced(self, pod: Object, timeout: float = TIMEOUT) -> Object:
        """Wait until a later attempt of a worker's rank is live; return its pod."""
        rank, attempt = rank_of(pod), attempt_of(pod)
        self.wait(lambda: any(r == rank and a > attempt for r, a in self.live()), timeout=timeout)
        successor = self.worker(rank)
        assert successor is not None
        return successor

    def wait_until_gone(self, timeout: float = TIMEOUT) -> None:
        """Wait until the job and its pods are gone."""
        gone = lambda: self.find() is None and not self.pods()  # noqa: E731 -- a predicate
        wait(gone, timeout=timeout, explain=self.explain)

    def explain(self) -> str:
        """Describe the job's state for a failure message."""
        status = self.status
        conditions = (
            f"  {c['type']} {c['status']} {c['reason']}: {c['message']}" for c in _of(status, "conditions")
        )
        decisions = (f"  {d.get('time')} {d['text']}" for d in _of(status, "decisions"))
        shown = ("state", "workers", "aggregator", "progress")
        answer = self.answer()
        output = "no response" if answer is None else msgspec.json.encode(answer).decode()
        events = (f"  {e.kind} {e.reason} (x{e.times}): {e.message}" for e in self.events())
        lines = [
            f"job {self.namespace}/{self.name}: {json.dumps({k: status.get(k) for k in shown})}",
            *conditions,
            "decisions, oldest first:",
            *decisions,
            f"aggregator: {output}",
            *(f"  {_line(pod)}" for pod in self.pods()),
            "events:",
            *events,
        ]
        return "\n".join(lines)


def rank_of(pod: Object) -> int:
    """Return the rank in a pod's labels."""
    return int(pod["metadata"]["labels"][names.RANK_LABEL])


def attempt_of(pod: Object) -> int:
    """Return a worker pod's attempt, or an aggregator pod's epoch."""
    return int(pod["metadata"]["labels"][names.ATTEMPT_LABEL])


def uids(objects: Iterable[Object]) -> set[str]:
    """The uids of objects."""
    return {o["metadata"]["uid"] for o in objects}


def alive(pod: Object) -> bool:
    """Whether a pod is running and not terminating."""
    return pod["status"].get("phase") == "Running" and "deletionTimestamp" not in pod["metadata"]


def _of(status: Object, key: str) -> list[Object]:
    found: list[Object] = status.get(key, [])
    return found


def _line(pod: Object) -> str:
    status = pod["status"]
    states = {c["name"]: c.get("state") for c in status.get("containerStatuses", [])}
    why = [c for c in status.get("conditions", []) if c["status"] != "True"]
    going = " (deleted)" if "deletionTimestamp" in pod["metadata"] else ""
    return f"{name_of(pod)}{going} on {pod['spec'].get('nodeName')}: {status.get('phase')} {states} {why}"


@contextmanager
def ending_without_error(job: Job) -> Iterator[None]:
    """Check that the job's current pods all end with exit code 0, also if they are gone after the block."""
    pods = {name_of(pod) for pod in job.pods()}
    version = json.loads(job.api.raw("GET", path_of("pod", job.namespace)))["metadata"]["resourceVersion"]
    yield
    job.wait(lambda: pods <= _exit_codes_since(job, version).keys())
    codes = _exit_codes_since(job, version)
    assert not any(codes[name] for name in pods), f"kubectl shows a pod as Error: {codes}"


def _exit_codes_since(job: Job, version: str) -> dict[str, int]:
    watch = f"{path_of('pod', job.namespace)}?watch=true&resourceVersion={version}&timeoutSeconds=1"
    codes = {}
    for line in job.api.kubectl("get", "--raw", watch).splitlines():
        pod = json.loads(line)["object"]
        for container in pod["status"].get("containerStatuses", ()):
            if terminated := container["state"].get("terminated"):
                codes[name_of(pod)] = terminated["exitCode"]
    return codes
