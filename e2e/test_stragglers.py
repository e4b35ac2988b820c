"""Persistent stragglers are detected through Prometheus and restarted or replaced; transient ones are not.

Workers are slowed by a real CFS quota, and the manifest shortens the windows (see `support/stragglers.py`).
"""

from pathlib import Path

import pytest

from support.api import Object, name_of
from support.cli import Cli
from support.cpu_throttling import Throttler
from support.fault_injection import FaultInjector
from support.job import Job, attempt_of, rank_of, uids
from support.manifest import endless, prefer_node, worker_template
from support.namespace import Namespace
from support.operator import Operator
from support.prometheus import Prometheus
from support.stragglers import (
    BACKUPS,
    REQUIRED,
    acceptance,
    detection_spec,
    event_ranks,
    health,
    membership,
    remediations,
    snapshot,
    start_of,
    wait_for_windows,
    wait_until_healthy,
    window,
    worker_names,
)
from support.trace_invariants import accepted_by, check_rounds
from support.traces import read_traces
from support.warning_events import SLOW_WORKER

pytestmark = [pytest.mark.needs_own_cluster, pytest.mark.allow_warnings(*SLOW_WORKER)]

SHARE = 0.8 * REQUIRED / (REQUIRED + BACKUPS)
"""Minimum share of iterations in which a healthy worker's gradient is accepted."""


def on_one_node(ns: Namespace, node: str, name: str, rule: Object | None = None) -> Job:
    """Start a job whose workers prefer one node, and wait until they are healthy."""
    job = ns.start(name, **detection_spec(rule), worker={"template": worker_template(prefer_node(node))})
    wait_until_healthy(job)
    assert {pod["spec"]["nodeName"] for pod in job.pods("worker")} == {node}
    return job


def pod_of(job: Job, rank: int) -> Object:
    """Return the pod of a rank's latest attempt."""
    pod = job.worker(rank)
    assert pod is not None
    return pod


def wait_until_replaced(job: Job, old: Object) -> Object:
    """Wait until a slow pod is gone and its replacement is live on another node. Return the replacement."""
    successor = job.wait_until_replaced(old, timeout=180)
    job.wait(lambda: name_of(old) not in {name_of(pod) for pod in job.pods()})
    assert attempt_of(successor) == attempt_of(old) + 1
    assert successor["spec"]["nodeName"] != old["spec"]["nodeName"]
    return successor


def check_handover(job: Job, rank: int) -> None:
    """Check that attempt 1 of a rank was fenced when attempt 2 was promoted, and not accepted since."""
    lines = read_traces(job)[1]
    promoted, fenced = membership(lines, "promoted"), membership(lines, "fenced")
    assert (rank, 1) in fenced, "the predecessor was not fenced"
    assert promoted[rank, 2] < fenced[rank, 1]
    before, after = accepted_by(lines, rank, 1), accepted_by(lines, rank, 2)
    assert before
    assert after
    assert before[-1] < after[0], "the old worker's gradient was accepted after its replacement took over"


@pytest.mark.full
def test_a_straggler_is_restarted_in_place_then_replaced_on_the_other_node(
    ns: Namespace, faults: FaultInjector, throttler: Throttler
) -> None:
    job = on_one_node(ns, faults.victim, "one-slow")
    slow = pod_of(job, 1)
    others = uids(pod for pod in job.pods("worker") if rank_of(pod) != 1)

    throttler.throttle(slow)

    job.wait(lambda: event_ranks(job, "StragglerRestarted") == [1])
    assert event_ranks(job, "StragglerDetected") == [1]
    throttler.lift()
    job.wait(lambda: start_of(job, 1) == 1)
    assert uids([pod_of(job, 1)]) == uids([slow]), "in place: the pod stays"
    throttler.throttle(slow)  # it did not help

    wait_until_replaced(job, slow)

    job.wait_for_more(100)
    job.wait(lambda: acceptance(read_traces(job)[1], 1, 2, 100) > SHARE)
    assert check_rounds(read_traces(job)[1]) > 0, "no iteration is missing"
    check_handover(job, 1)
    job.wait(lambda: event_ranks(job, "StragglerReplaced") == [1])
    assert event_ranks(job, "StragglerRestarted") == event_ranks(job, "StragglerSurged") == [1], (
        "each remediation happens once"
    )
    assert uids(pod for pod in job.pods("worker") if rank_of(pod) != 1) == others
    rank = next(rank for rank in job.status["ranks"] if rank["rank"] == 1)
    assert rank["crashes"] == rank["crashesTotal"] == 0, "being slow does not count as a crash"
    job.wait(lambda: event_ranks(job, "StragglerRecovered") == [1])
    job.wait(lambda: job.condition("StragglersPresent")["status"] == "False")


@pytest.mark.full
def test_two_simultaneous_stragglers_are_replaced_one_after_the_other(
    ns: Namespace, faults: FaultInjector, throttler: Throttler
) -> None:
    job = on_one_node(ns, faults.victim, "two-slow")
    slow = {rank: pod_of(job, rank) for rank in (0, 2)}
    others = uids(pod for pod in job.pods("worker") if rank_of(pod) not in slow)

    wait_for_windows(job, 1)  # so that the next window finds both slow
    for pod in slow.values():
        throttler.throttle(pod)

    job.wait(lambda: event_ranks(job, "StragglerDetected") == [0, 2])
    job.wait(lambda: event_ranks(job, "StragglerReplaced") == [0, 2], timeout=240)
    for pod in slow.values():
        wait_until_replaced(job, pod)
    job.wait_for_more(20)
    assert event_ranks(job, "StragglerSurged") == [0, 2]
    causes = [event.message for event in job.events() if event.reason == "StragglerDetected"]
    assert all("throttled by its CPU limit" in message for message in causes), causes
    lines = read_traces(job)[1]
    assert check_rounds(lines) > 0, "no iteration is missing"
    for rank in slow:
        check_handover(job, rank)
    joined, promoted = membership(lines, "joined"), membership(lines, "promoted")
    first, second = sorted(slow, key=lambda rank: joined[rank, 2])
    assert promoted[first, 2] < joined[second, 2], "one after the other"
    # A backup is spare again by then, so the other may be restarted first if it is detected only then.
    assert first not in event_ranks(job, "StragglerRestarted"), (
        "with more than b stragglers, restarts are skipped"
    )
    assert uids(pod for pod in job.pods("worker") if rank_of(pod) not in slow) == others


@pytest.mark.full
def test_a_transient_straggler_is_left_alone(ns: Namespace, throttler: Throttler) -> None:
    job = ns.start("burst", **detection_spec({"patience": {"withSlack": 12}}))
    wait_until_healthy(job)
    before, began = snapshot(job), window(job)

    throttler.throttle(pod_of(job, 2))
    job.wait(lambda: health(job)[2] == "Slow")
    throttler.lift()

    wait_until_healthy(job)
    assert window(job) > began
    wait_for_windows(job, 2)
    assert event_ranks(job, "StragglerDetected") == []
    assert remediations(job) == set()
    assert snapshot(job) == before
    assert check_rounds(read_traces(job)[1]) > 0


@pytest.mark.full
def test_a_straggler_is_kept_until_prometheus_is_back(
    ns: Namespace, operator: Operator, throttler: Throttler
) -> None:
    job = ns.start("unseen", **detection_spec({"restartFirst": False}))
    wait_until_healthy(job)
    before, slow = snapshot(job), pod_of(job, 1)
    with Prometheus(operator.api).away():
        job.wait(lambda: job.condition("MetricsAvailable")["status"] == "Unknown")
        throttler.throttle(slow)
        wait_for_windows(job, 6)  # twice as many as detection needs
        assert event_ranks(job, "StragglerDetected") == []
        assert remediations(job) == set()
        assert snapshot(job) == before
        assert job.condition("MetricsAvailable")["status"] == "Unknown"

    job.wait(lambda: job.holds("MetricsAvailable", "MetricsFresh"))
    job.wait(lambda: event_ranks(job, "StragglerDetected") == [1])
    wait_until_replaced(job, slow)
    assert event_ranks(job, "StragglerSurged") == [1]
    assert worker_names(job) == [f"unseen-worker-{rank}-{2 if rank == 1 else 1}" for rank in range(4)]


@pytest.mark.exclusive
@pytest.mark.full
def test_an_edited_window_takes_effect_in_the_running_aggregator(ns: Namespace, tmp_path: Path) -> None:
    job = ns.start("edited", **endless(), stragglers={"rule": "Threshold", "window": {"seconds": 3600}})
    job.wait_for_more()
    before = uids(job.pods())

    job.patch(stragglers={"window": {"seconds": 2, "iterations": 30, "samples": 2}})

    wait_for_windows(job, 2)
    job.wait(lambda: job.status["progress"].get("windowSeconds") == 2)
    assert "at least 30 iterations and 2 s each" in Cli(ns, tmp_path)("explain", "edited", "--all").out
    assert uids(job.pods()) == before
