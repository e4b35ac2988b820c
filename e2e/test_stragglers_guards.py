"""Guards against straggler remediation, and its completion exactly once when the operator is killed."""

import json
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from backupsync.planner.kube import names
from support.api import Api, Object, name_of
from support.cpu_throttling import Throttler
from support.fault_injection import FaultInjector
from support.job import Job, alive, attempt_of
from support.manifest import PROGRAMS
from support.namespace import Namespace
from support.operator import NAMESPACE, Operator
from support.prometheus import Prometheus
from support.stragglers import (
    BACKUPS,
    REQUIRED,
    detection_spec,
    event_ranks,
    remediations,
    snapshot,
    start_of,
    wait_for_windows,
    wait_until_healthy,
    worker_names,
)
from support.trace_invariants import check_rounds
from support.traces import read_traces
from support.waiting import wait
from support.warning_events import SLOW_WORKER

pytestmark = [
    pytest.mark.exclusive,
    pytest.mark.needs_own_cluster,
    pytest.mark.full,
    pytest.mark.allow_warnings(*SLOW_WORKER),
]

LEARNED = 4
"""Windows after which a job has a baseline iteration time."""
LONG_ENOUGH = 6
"""Twice the number of windows in which a straggler would be remediated."""


def pod_of(job: Job, rank: int) -> Object:
    """Return the pod of a rank's latest attempt."""
    pod = job.worker(rank)
    assert pod is not None
    return pod


def test_a_job_wide_slowdown_is_not_remediated(ns: Namespace, throttler: Throttler) -> None:
    job = ns.start("all-slow", **detection_spec())
    wait_until_healthy(job)
    wait_for_windows(job, LEARNED)
    before = snapshot(job)

    for pod in job.pods("worker"):
        throttler.throttle(pod)

    job.wait(lambda: event_ranks(job, "StragglersJobWide", "Warning"))
    wait_for_windows(job, LONG_ENOUGH)
    assert remediations(job) == set()
    assert snapshot(job) == before

    throttler.lift()

    job.wait(lambda: event_ranks(job, "StragglersJobWide", "Normal"))
    assert snapshot(job) == before


def test_slowness_that_follows_the_rank_is_reported_and_no_third_node_is_tried(ns: Namespace) -> None:
    job = ns.start("follows", **detection_spec({"restartFirst": False}, {"heavy": 1}))
    job.wait(lambda: event_ranks(job, "StragglerFollowsRank") == [1], timeout=300)
    assert event_ranks(job, "StragglerSurged") == [1]
    before = snapshot(job)
    wait_for_windows(job, LONG_ENOUGH)
    assert snapshot(job) == before
    assert event_ranks(job, "StragglerSurged") == [1], "two nodes are enough"
    assert event_ranks(job, "StragglerFollowsRank") == [1], "reported once"
    assert worker_names(job)[1] == "follows-worker-1-2"


@pytest.mark.parametrize(("mode", "dry"), [("Observe", []), ("DryRun", [1])])
def test_observe_and_dry_run_touch_no_pod(
    ns: Namespace, throttler: Throttler, mode: str, dry: list[int]
) -> None:
    job = ns.start("looked-at", **detection_spec({"mode": mode}))
    wait_until_healthy(job)
    before = snapshot(job)

    throttler.throttle(pod_of(job, 1))

    job.wait(lambda: event_ranks(job, "StragglerDetected") == [1])
    job.wait(lambda: event_ranks(job, "StragglerDryRun") == dry)
    wait_for_windows(job, LONG_ENOUGH)
    assert event_ranks(job, "StragglerDryRun") == dry, "the planned remediation is reported once"
    assert remediations(job) == set()
    assert snapshot(job) == before
    assert job.holds("StragglersPresent")


def test_an_exhausted_budget_is_reported_and_stops_remediation(ns: Namespace, throttler: Throttler) -> None:
    job = ns.start("spent", **detection_spec({"budget": {"perRank": 1, "perJob": 1}}))
    wait_until_healthy(job)
    slow = pod_of(job, 1)
    throttler.throttle(slow)
    job.wait(lambda: event_ranks(job, "StragglerRestarted") == [1])
    throttler.lift()
    job.wait(lambda: start_of(job, 1) == 1)
    throttler.throttle(slow)
    before = snapshot(job)

    job.wait(lambda: event_ranks(job, "StragglerBudgetExhausted") == [1])

    wait_for_windows(job, LONG_ENOUGH)
    assert event_ranks(job, "StragglerBudgetExhausted") == [1], "reported once"
    assert remediations(job) == {"StragglerRestarted"}
    assert snapshot(job) == before
    assert job.holds("StragglersPresent")


def applied(job: Job) -> tuple[int, int]:
    """Return the (term, generation) that the aggregator applied last."""
    answer = job.answer()
    return (0, 0) if answer is None else answer.applied


@contextmanager
def operator_down(operator: Operator, faults: FaultInjector) -> Iterator[None]:
    """Kill the operator and keep it down while the body runs."""
    pod, deployment = operator.wait_until_ready(), name_of(operator.deployment())

    def scale(replicas: int) -> None:
        operator.api.patch("deployment", NAMESPACE, deployment, {"spec": {"replicas": replicas}})

    try:
        faults.kill(pod, "operator")
        scale(0)
        operator.api.delete("pod", NAMESPACE, name_of(pod), grace=0)
        wait(lambda: not operator.pods(), explain=operator.explain)
        yield
    finally:
        scale(1)
        operator.wait_until_ready()
        # Helm refuses to change a field that another manager owns, and a later test sets the replicas.
        managers = operator.deployment()["metadata"]["managedFields"]
        others = [entry for entry in managers if entry["manager"] != "kubectl"]
        operator.api.patch("deployment", NAMESPACE, deployment, {"metadata": {"managedFields": others}})


def test_an_operator_killed_between_surge_and_delete_finishes_once(
    ns: Namespace, operator: Operator, faults: FaultInjector, throttler: Throttler
) -> None:
    job = ns.start("interrupted", **detection_spec({"restartFirst": False}))
    wait_until_healthy(job)
    before = applied(job)
    throttler.throttle(pod_of(job, 1))
    job.wait(lambda: "interrupted-worker-1-2" in worker_names(job) and applied(job) > before)

    with operator_down(operator, faults):
        job.wait(lambda: (1, 2) in job.live(), timeout=180)
        assert "interrupted-worker-1-1" in worker_names(job), "no operator is running to delete it"

    # Even if it has exited in the meantime.
    job.wait(lambda: "interrupted-worker-1-1" not in worker_names(job))
    job.wait(lambda: event_ranks(job, "StragglerReplaced") == [1])
    wait_for_windows(job, LONG_ENOUGH)
    assert worker_names(job) == [f"interrupted-worker-{rank}-{2 if rank == 1 else 1}" for rank in range(4)]
    assert all(map(alive, job.pods("worker")))
    assert attempt_of(pod_of(job, 1)) == 2
    assert event_ranks(job, "StragglerSurged") == [1]
    assert event_ranks(job, "StragglerReplaced") == [1]
    assert len(job.status["memory"]["stragglers"]["steps"]) == 1, "it counts once against the budget"
    assert check_rounds(read_traces(job)[1]) > 0


@pytest.fixture
def elsewhere(ns: Namespace) -> Iterator[Namespace]:
    """Another tenant's namespace."""
    other = Namespace(ns.api, f"{ns.name}-2", None).make()
    yield other
    other.clean()


def fake_aggregator(job: Job, slow: int) -> Object:
    """Start a pod with all the labels of the job's aggregator that reports one rank as slow."""
    real = job.aggregator()
    assert real is not None
    labels = real["metadata"]["labels"]
    victim = {"namespace": job.namespace, "pod": name_of(real), "job_name": job.name, "job_uid": job.uid}
    environment = {
        "VICTIM": json.dumps({**victim, "role": "aggregator"}),
        "RANKS": str(REQUIRED + BACKUPS),
        "SLOW": str(slow),
    }
    container = {
        "name": "aggregator",
        "image": next(c["image"] for c in pod_of(job, 0)["spec"]["containers"] if c["name"] == "worker"),
        "command": ["python3", f"{names.PROGRAM_DIRECTORY}/fake_aggregator.py"],
        "env": [{"name": key, "value": value} for key, value in environment.items()],
        "ports": [{"name": "http", "containerPort": names.HTTP_PORT}],
        "volumeMounts": [{"name": PROGRAMS, "mountPath": names.PROGRAM_DIRECTORY}],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "runAsNonRoot": True,
            "runAsUser": 65532,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name_of(real), "labels": labels},
        "spec": {
            "restartPolicy": "Never",
            "containers": [container],
            "volumes": [{"name": PROGRAMS, "configMap": {"name": PROGRAMS}}],
        },
    }


def test_metrics_spoofed_by_another_tenant_are_ignored(
    ns: Namespace, elsewhere: Namespace, api: Api, operator: Operator
) -> None:
    job = ns.start("slandered", **detection_spec())
    wait_until_healthy(job)
    before, prometheus = snapshot(job), Prometheus(operator.api)

    api.create("pod", elsewhere.name, fake_aggregator(job, slow=1))

    who = f'namespace="{elsewhere.name}",exported_namespace="{ns.name}"'
    lie = f"backupsync_worker_busy_seconds{{{who}}} > 5"
    wait(lambda: prometheus.query(lie), explain=prometheus.explain)
    wait_for_windows(job, LONG_ENOUGH)
    assert prometheus.query(lie), "the spoofed metrics were scraped throughout"
    assert event_ranks(job, "StragglerDetected") == []
    assert remediations(job) == set()
    assert snapshot(job) == before
    assert job.holds("MetricsAvailable", "MetricsFresh"), "and the real metrics are still used"
