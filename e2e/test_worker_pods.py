"""Worker pods that are deleted, killed, evicted, out of memory or never started."""

import re

import pytest

from backupsync.planner.kube import names
from support.api import ApiError, Object, name_of, path_of
from support.cli import Cli
from support.fault_injection import FaultInjector
from support.job import Job, alive, attempt_of, rank_of, uids
from support.manifest import endless, on_node, worker_template
from support.namespace import Namespace, NodeLabel
from support.trace_invariants import accepted_by, check_rounds
from support.traces import read_traces
from support.waiting import wait
from support.warning_events import CRASHED_WORKER, LOST_WORKER


@pytest.mark.allow_warnings(*LOST_WORKER)
@pytest.mark.acceptance
def test_a_deleted_worker_is_replaced_while_training_continues(ns: Namespace) -> None:
    job = ns.start("deleted", **endless(), aggregation={"workers": 2, "backupWorkers": 1})
    job.wait_until_live(3)
    others, victim = job.pods("worker"), job.worker(1)
    assert victim is not None

    ns.api.delete("pod", ns.name, name_of(victim))

    job.wait_for_more(3)
    successor = job.wait_until_replaced(victim)
    assert attempt_of(successor) == 2
    assert uids(others) - uids([victim]) <= uids(job.pods("worker")), "the others were left alone"
    rank = next(r for r in job.status["ranks"] if r["rank"] == 1)
    assert rank["crashes"] == 0, "a deletion does not count as a crash"
    job.wait(lambda: accepted_by(read_traces(job)[1], 1, 2))
    assert check_rounds(read_traces(job)[1]) > 0


@pytest.mark.full
@pytest.mark.allow_warnings(*CRASHED_WORKER, "BackoffLimitExceeded")
def test_an_out_of_memory_worker_is_reported_as_such(ns: Namespace) -> None:
    limits = {"resources": {"requests": {"cpu": "10m"}, "limits": {"memory": "700Mi"}}}
    job = ns.start(
        "hungry",
        program={"entrypoint": "linear:Hungry", "args": {"at": 0}},
        runPolicy={"backoffLimit": 1},
        worker={"template": worker_template(container=limits)},
    )
    condition = job.wait_until_failed()
    assert condition["reason"] == "BackoffLimitExceeded"
    assert "worker 0 failed 2 times" in condition["message"]
    assert "memory" in condition["message"]
    killed = [pod for pod in job.pods("worker") if rank_of(pod) == 0]
    reasons = {state["reason"] for pod in killed for state in _terminated(pod)}
    assert reasons == {"OOMKilled"}


@pytest.mark.allow_warnings(*CRASHED_WORKER, "BackoffLimitExceeded")
def test_a_crash_looping_worker_fails_the_job_with_its_traceback(ns: Namespace) -> None:
    job = ns.start(
        "crashing",
        program={"entrypoint": "linear:Crashing", "args": {"at": 0}},
        runPolicy={"backoffLimit": 1},
    )
    condition = job.wait_until_failed()
    assert condition["reason"] == "BackoffLimitExceeded"
    assert "ValueError: the cat sat on rank 0" in condition["message"]
    assert "linear.py" in condition["message"], "the user's own line is shown"
    assert job.state == "Failed"
    job.wait(lambda: job.has_event("BackoffLimitExceeded") or job.has_event("Failed"), failure=lambda: None)
    wait(lambda: not any(alive(pod) for pod in job.pods()), explain=job.explain)
    logs = ns.api.kubectl("--namespace", ns.name, "logs", "crashing-worker-0-1")
    assert "the cat sat on rank 0" in logs, "the pod of the first crash is still there to be read"


@pytest.mark.full
@pytest.mark.allow_warnings(*CRASHED_WORKER)
def test_training_continues_after_a_single_crash(ns: Namespace) -> None:
    job = ns.start(
        "forgiven",
        program={"entrypoint": "linear:Crashing", "args": {"at": 5, "attempts": 1, "step_seconds": 0.02}},
        training={"iterations": 60},
    )
    job.wait_until_succeeded()
    rank = next(r for r in job.status["ranks"] if r["rank"] == 0)
    assert (rank["attempt"], rank["crashesTotal"]) == (2, 1)


@pytest.mark.full
@pytest.mark.allow_warnings(*CRASHED_WORKER, "Unschedulable")
def test_explain_names_the_oom_kill_and_the_missing_node(
    ns: Namespace, node_label: NodeLabel, cli: Cli
) -> None:
    node_label.set("yes")
    limits = {"resources": {"requests": {"cpu": "10m"}, "limits": {"memory": "700Mi"}}}
    job = ns.start(
        "no-node",
        program={"entrypoint": "linear:Hungry", "args": {"at": 100, "step_seconds": 0.1}},
        training=endless()["training"],
        worker={"template": worker_template({"nodeSelector": {node_label.key: "yes"}}, limits)},
    )
    job.wait(lambda: len([pod for pod in job.pods("worker") if pod["spec"].get("nodeName")]) == 2)
    node_label.set(None)  # the replacement cannot be scheduled
    job.wait(lambda: job.condition("Ready")["reason"] == "Unschedulable")

    explained = cli("explain", job.name).out

    how, why, next_step, *_ = explained.splitlines()
    assert "waiting for room" in how
    assert "selector" in why
    assert "700Mi" in why
    assert "add or free a node" in next_step
    assert set(re.findall(r"no-node-worker-\d+-\d+", explained)) <= set(map(name_of, job.pods("worker")))


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER, "Unschedulable")
def test_evictions_respect_the_disruption_budget(ns: Namespace, node_label: NodeLabel) -> None:
    node_label.set("yes")
    job = ns.start(
        "evicted",
        **endless(),
        aggregation={"workers": 2, "backupWorkers": 1},
        worker={"template": worker_template({"nodeSelector": {node_label.key: "yes"}})},
    )
    job.wait_until_live(3)
    job.wait(lambda: _allowed(ns, job) == 1)
    first, second = job.worker(0), job.worker(1)
    assert first is not None
    assert second is not None
    node_label.set(None)  # replacements cannot be scheduled for now

    assert _evict(ns, name_of(first)) == "evicted"
    assert _evict(ns, name_of(second)) == "refused"
    job.wait(lambda: (w := job.worker(0)) is not None and attempt_of(w) == 2)
    assert _evict(ns, name_of(second)) == "refused"
    job.wait_for_more(5)

    node_label.set("yes")
    job.wait_until_replaced(first)
    job.wait(lambda: _allowed(ns, job) == 1)
    assert _evict(ns, name_of(second)) == "evicted"
    job.wait_until_replaced(second)
    assert {rank["crashes"] for rank in job.status["ranks"]} == {0}, "an eviction does not count as a crash"


@pytest.mark.full
@pytest.mark.allow_warnings("Unschedulable")
def test_unschedulable_pods_show_the_schedulers_message_and_recover(ns: Namespace) -> None:
    nowhere = worker_template(on_node("atlantis"))
    job = ns.start("nowhere", worker={"template": nowhere})
    job.wait(lambda: "affinity" in _condition_text(job) or "selector" in _condition_text(job))
    assert job.state == "Pending"
    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.state == "Suspended" and not job.pods())
    job.patch(worker={"template": {"spec": {"nodeSelector": None}}})
    job.patch(runPolicy={"suspend": False})
    job.wait_until_succeeded()


@pytest.mark.full
@pytest.mark.allow_warnings("Unschedulable", "PendingDeadlineExceeded")
def test_pods_that_stay_pending_beyond_the_deadline_end_the_job(ns: Namespace) -> None:
    job = ns.start(
        "overdue",
        worker={"template": worker_template(on_node("atlantis"))},
        runPolicy={"pendingDeadlineSeconds": 5},
    )
    condition = job.wait_until_failed()
    assert "pendingDeadlineSeconds" in condition["message"]
    assert "atlantis" in condition["message"] or "node" in condition["message"]
    wait(lambda: not any(alive(pod) for pod in job.pods()), explain=job.explain)


@pytest.mark.full
@pytest.mark.allow_warnings("Unschedulable")
def test_with_a_backup_worker_one_pending_pod_stops_nothing(ns: Namespace) -> None:
    nodes = len(ns.api.list("node"))
    one_a_node = {
        "labelSelector": {"matchLabels": {names.JOB_LABEL: "crowded", names.ROLE_LABEL: "worker"}},
        "topologyKey": "kubernetes.io/hostname",
    }
    apart = {
        "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [one_a_node]}}
    }
    job = ns.start(
        "crowded",
        aggregation={"workers": nodes, "backupWorkers": 1},
        worker={"template": worker_template(apart)},
        **endless(),
    )
    job.wait_for_iteration(5)
    job.wait(lambda: job.status["workers"]["live"] == nodes)
    assert job.status["workers"]["pending"] == 1
    assert job.state == "Running"
    job.wait_for_more(5)


@pytest.mark.full
@pytest.mark.allow_warnings("ErrImageNeverPull")
def test_a_missing_image_is_reported(ns: Namespace) -> None:
    container = {"image": "localhost/nobody-built-this:1", "imagePullPolicy": "Never"}
    job = ns.start("imageless", worker={"template": worker_template(container=container)})
    job.wait(
        lambda: "nobody-built-this" in _condition_text(job) or "ErrImageNeverPull" in _condition_text(job)
    )
    assert job.state == "Pending"


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings("ErrImageNeverPull")
def test_the_job_recovers_when_a_missing_image_appears(ns: Namespace, faults: FaultInjector) -> None:
    image = f"localhost/late-{ns.name}:1"
    container = {"image": image, "imagePullPolicy": "Never"}
    job = ns.start("late-image", worker={"template": worker_template(container=container)})
    job.wait(lambda: "ErrImageNeverPull" in _condition_text(job) or image in _condition_text(job))
    faults.tag_image(job.status["images"]["aggregator"].replace("aggregator", "worker"), image)
    job.wait_until_succeeded()


def _condition_text(job: Job) -> str:
    """Return the text of all conditions."""
    return " ".join(f"{c['reason']} {c['message']}" for c in job.status.get("conditions", []))


def _terminated(pod: Object) -> list[Object]:
    states = [status["state"] for status in pod["status"].get("containerStatuses", [])]
    return [state["terminated"] for state in states if "terminated" in state]


def _allowed(ns: Namespace, job: Job) -> int:
    budget = ns.api.find("budget", ns.name, names.budget_name(job.name)) or {}
    return int(budget.get("status", {}).get("disruptionsAllowed", 0))


def _evict(ns: Namespace, pod: str) -> str:
    body = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": pod, "namespace": ns.name},
    }
    try:
        ns.api.raw("POST", path_of("pod", ns.name, pod, "eviction"), body)
    except ApiError as error:
        assert error.code == 429, error
        return "refused"
    return "evicted"
