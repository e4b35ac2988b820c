"""Times the phases from `kubectl apply` to the first iteration.

kubectl watches the pods and the job, and the aggregator's status is polled 20 times a second through the API
server. Everything runs on one machine, so there is a single clock.
"""

import json
import subprocess
import threading
import time
from collections.abc import Callable
from typing import Any, Final

from cluster_setup import BenchCluster

from backupsync.planner.kube import names
from support.api import name_of
from support.job import Job

PHASES: Final = ("accepted", "created", "scheduled", "started", "joined", "first iteration")
TEXT: Final = {
    "accepted": "apply → accepted",
    "created": "→ all pods created",
    "scheduled": "→ all pods scheduled",
    "started": "→ aggregator and N workers started",
    "joined": "→ N workers joined",
    "first iteration": "→ first iteration",
}

Object = dict[str, Any]


class Watch:
    """Collects timestamped object versions from `kubectl get --watch`."""

    def __init__(self, env: BenchCluster, namespace: str, resource: str) -> None:
        command = env.kubectl("get", resource, "-n", namespace, "--watch", "-o", "json")
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.seen: list[tuple[float, Object]] = []
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        lines: list[str] = []
        for line in self._process.stdout:
            lines.append(line)
            if line == "}\n":  # nested braces are indented
                self.seen.append((time.time(), json.loads("".join(lines))))
                lines.clear()

    def close(self) -> None:
        """Stop watching."""
        self._process.terminate()
        self._process.wait()
        self._thread.join(5)

    def nth(self, count: int, fits: Callable[[Object], object]) -> float | None:
        """Return when `count` distinct objects had matched, or None if they have not yet."""
        found_names: set[str] = set()
        for at, found in list(self.seen):
            if fits(found):
                found_names.add(name_of(found))
                if len(found_names) >= count:
                    return at
        return None


def measure(
    env: BenchCluster, job: Job, manifest: dict[str, Any], deadline: float = 180.0
) -> dict[str, float]:
    """Create the job; return each phase's duration, and as `running` the time until it was Running."""
    aggregation = manifest["spec"]["aggregation"]
    needed, total = aggregation["workers"], aggregation["workers"] + aggregation.get("backupWorkers", 0)
    pods = Watch(env, job.namespace, "pods")
    jobs = Watch(env, job.namespace, "backupsyncjobs")
    time.sleep(1.0)  # let both watches start
    try:
        started_at = time.time()
        job.create(manifest)
        joined, first = _poll_aggregator(job, needed, started_at + deadline)
        running = _until(lambda: jobs.nth(1, _runs), started_at + deadline)
        ends = [
            jobs.nth(1, _holds("Accepted")),
            pods.nth(total + 1, bool),
            pods.nth(total + 1, _holds("PodScheduled")),
            _started(pods, needed),
            joined,
            first,
        ]
    finally:
        pods.close()
        jobs.close()
    assert None not in ends, dict(zip(PHASES, ends, strict=True))
    return {**_split(started_at, [end for end in ends if end is not None]), "running": running - started_at}


def _holds(condition: str) -> Callable[[Object], bool]:
    def holds(found: Object) -> bool:
        data = found.get("status", {}).get("conditions") or ()
        return any(c["type"] == condition and c["status"] == "True" for c in data)

    return holds


def _runs(found: Object) -> bool:
    return bool(found.get("status", {}).get("state") == "Running")


def _started(pods: Watch, needed: int) -> float | None:
    """Return when the aggregator and N workers had started."""

    def up(role: str) -> Callable[[Object], bool]:
        def started(found: Object) -> bool:
            data = found.get("status", {}).get("containerStatuses") or ()
            mine = found["metadata"]["labels"][names.ROLE_LABEL] == role
            return mine and any("running" in (c.get("state") or {}) for c in data)

        return started

    ends = pods.nth(1, up("aggregator")), pods.nth(needed, up("worker"))
    return max((end for end in ends if end is not None), default=None)


def _split(started_at: float, ends: list[float]) -> dict[str, float]:
    """Return each phase's duration; 0 for one that ended before its predecessor."""
    durations, last = {}, started_at
    for phase, end in zip(PHASES, ends, strict=True):
        durations[phase] = max(0.0, end - last)
        last = max(last, end)
    return {**durations, "total": last - started_at}


def _poll_aggregator(job: Job, needed: int, deadline: float) -> tuple[float, float]:
    """Return when N workers had joined and when the first iteration had finished."""
    joined: float | None = None
    while time.time() < deadline:
        answer, now = job.answer(), time.time()
        if answer is not None:
            if joined is None and sum(m.state == "Live" for m in answer.members) >= needed:
                joined = now
            if answer.iteration >= 1:
                return joined or now, now
        time.sleep(0.05)
    raise TimeoutError(job.explain())


def _until(poll: Callable[[], float | None], deadline: float) -> float:
    while time.time() < deadline:
        if (at := poll()) is not None:
            return at
        time.sleep(0.1)
    raise TimeoutError("the job's status never became Running")
