"""API server load: a running job with an unchanged spec and pods causes only progress writes."""

import copy
import json
from collections import Counter
from typing import NamedTuple

import pytest

from backupsync.planner.kube import names
from support.api import Object, name_of, path_of
from support.job import Job
from support.manifest import endless
from support.namespace import Namespace
from support.operator import Operator
from support.waiting import wait

WINDOW = 45
COMPONENT = "backupsync-operator"
"""The source component of the operator's events."""
OTHERS = ("pod", "service", "secret", "claim", "budget", "configmap", "event")


def kept(ns: Namespace) -> dict[str, Object]:
    """Return the versions of the objects that the operator writes, other than the job.

    Events from Kubernetes itself are excluded, because a pod can miss a probe on a busy machine.
    """
    objects = {f"{kind}/{name_of(o)}": o for kind in OTHERS for o in ns.api.list(kind, ns.name)}
    for obj in objects.values():
        obj.pop("status", None)
        for moving in ("resourceVersion", "managedFields"):
            obj["metadata"].pop(moving, None)
    return {
        name: obj
        for name, obj in objects.items()
        if not name.startswith("event/") or obj["source"].get("component") == COMPONENT
    }


def version_of(obj: Object) -> str:
    """Return an object's resourceVersion."""
    return str(obj["metadata"]["resourceVersion"])


def watched(job: Job, since: str, seconds: int) -> list[Object]:
    """Return the versions of the job after `since` that are written within the given time, oldest first."""
    query = (
        f"?watch=1&resourceVersion={since}&timeoutSeconds={seconds}&fieldSelector=metadata.name={job.name}"
    )
    lines = job.api.raw("GET", path_of("job", job.namespace) + query, timeout=seconds + 30).splitlines()
    return [json.loads(line)["object"] for line in lines]


class WriteCounts(NamedTuple):
    """A snapshot of the write counters between two writes."""

    version: str
    """The job's resourceVersion."""
    writes: Counter[tuple[str, str]]
    """The operator's write requests by (verb, resource)."""


def write_counts(job: Job, operator: Operator) -> WriteCounts:
    """Poll until both counters are stable. A request shows in the version before it shows in the count."""
    seen: list[WriteCounts] = []

    def settled() -> WriteCounts | None:
        seen.append(WriteCounts(version_of(job.get()), operator.writes()))
        return seen[-1] if seen[-3:] == [seen[-1]] * 3 else None

    return wait(settled, explain=lambda: str(seen[-3:]))


def wait_until_alone(job: Job) -> None:
    """Wait until the jobs of earlier tests are gone, since the request metrics have no job label."""

    def others() -> list[str]:
        theirs = job.api.list("job") + job.api.list("pod", None, names.JOB_LABEL)
        places = [(o["metadata"]["namespace"], name_of(o)) for o in theirs]
        return [f"{place}/{name}" for place, name in places if place != job.namespace]

    wait(lambda: not others(), explain=lambda: f"still there: {others()}")


def without_progress(status: Object) -> Object:
    """Return a status without its progress, the time that it has taken, and the planner's copy of both."""
    kept = copy.deepcopy(status)
    for field in ("progress", "jobTime"):
        kept.pop(field, None)
    for field in ("progress", "observed_at", "active_seconds", "ranks", "time"):
        kept["memory"].pop(field, None)
    break_even = kept["memory"].get("stragglers", {}).get("break_even", {})
    break_even.pop("block", None)  # counts the analyzed iterations
    return kept


@pytest.mark.full
def test_a_running_job_is_written_for_its_progress_only(ns: Namespace, operator: Operator) -> None:
    job = ns.start(
        "quiet",
        **endless(),
        # Without the explicit values, a busy machine could cause a warning that recommends them.
        aggregation={"workers": 2, "backupWorkers": 1, "adaptiveWait": False, "overlapForward": False},
        stragglers={"window": {"seconds": 3600}},  # per-window worker results count as progress
    )
    job.wait_until_live(3)
    job.wait(lambda: job.state == "Running")
    for _ in range(2):  # the latest decisions are written with the next progress update
        job.wait_until_written_again()
    job.wait(lambda: job.condition("MetricsAvailable")["reason"] in ("MetricsFresh", "NotConfigured"))
    wait_until_alone(job)
    before, first, start = kept(ns), job.get(), write_counts(job, operator)

    seen = watched(job, start.version, WINDOW)

    assert kept(ns) == before, "nothing else was written, and no Event was repeated"
    assert seen, "progress is written"
    most = WINDOW / float(operator.setting("PROGRESS_SECONDS")) + 1
    assert len(seen) <= most, "progress is written at a bounded rate"

    def caught_up() -> WriteCounts | None:
        stand = write_counts(job, operator)
        if stand.version == version_of(seen[-1]):
            return stand
        seen.extend(watched(job, version_of(seen[-1]), 1))
        return None

    end = job.wait(caught_up)
    asked = {what: count - start.writes[what] for what, count in end.writes.items()}
    assert {what: count for what, count in asked.items() if count} == {("PATCH", names.PLURAL): len(seen)}, (
        "every request of the operator changed the job"
    )
    iterations = [o["status"]["progress"]["iteration"] for o in seen]
    assert iterations == sorted(set(iterations)), "every write contains something new"
    for version in seen:
        assert version["spec"] == first["spec"]
        assert without_progress(version["status"]) == without_progress(first["status"])


@pytest.mark.full
def test_events_are_deduplicated(ns: Namespace) -> None:
    job = ns.start("eventful", training={"iterations": 60})
    job.wait_until_succeeded()
    reported = [(event.reason, event.message) for event in job.events()]
    assert len(reported) == len(set(reported))
    reasons = [reason for reason, _ in reported]
    assert {"Running", "Succeeded"} & set(reasons) or "Completed" in reasons
    assert all(event.times <= 2 for event in job.events())
