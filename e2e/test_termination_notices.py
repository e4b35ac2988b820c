"""An aggregator, and a DDP job that saves on SIGTERM, leave a cordoned node once another one has room."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from backupsync.planner.kube import names
from backupsync.trace import Iteration, Resumed
from support.api import Object
from support.ddp import message_of, training_job
from support.fault_injection import FaultInjector
from support.job import Job, alive, uids
from support.manifest import LONG, endless, on_node, pod_template, prefer_node, worker_template
from support.namespace import Namespace
from support.traces import read_directory
from support.warning_events import LOST_WORKER

pytestmark = [pytest.mark.full, pytest.mark.needs_own_cluster]

DO_NOT_DISRUPT = "karpenter.sh/do-not-disrupt"


@contextmanager
def cordoned(ns: Namespace, node: str) -> Iterator[None]:
    """Temporarily cordon a node."""
    ns.api.kubectl("cordon", node)
    try:
        yield
    finally:
        ns.api.kubectl("uncordon", node)


def placeholders(job: Job) -> list[Object]:
    """The job's placeholder pods."""
    pods = job.api.list("pod", job.namespace)
    return [pod for pod in pods if names.PLACEHOLDER_LABEL in pod["metadata"].get("labels", {})]


def assert_trains_without_room(job: Job, count: int) -> None:
    """Wait until the scheduler has refused `count` new pods, and check that no replica is disturbed."""

    def refused() -> int:
        conditions = (
            c for pod in job.api.list("pod", job.namespace) for c in pod["status"].get("conditions", ())
        )
        return sum(condition.get("reason") == "Unschedulable" for condition in conditions)

    def running() -> list[Object]:
        pods = filter(alive, [*job.pods("aggregator"), *job.pods("worker")])
        return [pod for pod in pods if pod["spec"].get("nodeName")]

    replicas = running()
    job.wait(lambda: refused() == count)
    job.wait_for_more(20)
    assert uids(running()) == uids(replicas)


@contextmanager
def cordoned_without_room(ns: Namespace, faults: FaultInjector, job: Job, new_pods: int) -> Iterator[None]:
    """Cordon the victim while no other node takes pods, check that the job trains on, and then make room."""
    with ExitStack() as stack:
        with faults.tainted(faults.safe_node, "example.com/full"):
            stack.enter_context(cordoned(ns, faults.victim))
            assert_trains_without_room(job, new_pods)
        yield


@pytest.mark.allow_warnings(*LOST_WORKER)
def test_an_aggregator_whose_node_is_cordoned_and_switched_off_loses_no_iteration(
    ns: Namespace, faults: FaultInjector
) -> None:
    victim = faults.victim
    job = ns.start_durable(
        "cordoned",
        **endless(),
        checkpoint={"everyIterations": LONG},
        aggregation={"workers": 2, "backupWorkers": 0},
        worker={"template": worker_template(on_node(faults.safe_node))},
        aggregator={"template": pod_template("aggregator", prefer_node(victim))},
        runPolicy={"backoffLimit": 0},
    )
    job.wait_for_iteration(12)
    assert job.status["aggregator"]["node"] == victim
    workers = uids(job.pods("worker"))

    with cordoned_without_room(ns, faults, job, new_pods=1):
        job.wait(lambda: (answer := job.answer()) and answer.epoch == 2 and answer.phase == "Training")
        faults.crash(victim, wait=False)
        job.wait_for_more(20)

    traces = read_directory(ns.volumes.directory(job.name))
    before, after = ([line.iteration for line in traces[n] if isinstance(line, Iteration)] for n in (1, 2))
    (resumed,) = (line for line in traces[2] if isinstance(line, Resumed))
    print(f"the first aggregator completed {len(before)} iterations; the next resumed at {resumed.iteration}")
    assert (resumed.iteration, after[0]) == (len(before), before[-1] + 1)
    assert victim in message_of(job, "AggregatorMoved")
    assert (uids(job.pods("worker")), placeholders(job)) == (workers, [])


@pytest.mark.allow_warnings(*LOST_WORKER)
def test_the_shards_stay_while_their_aggregator_moves(ns: Namespace, faults: FaultInjector) -> None:
    safe = on_node(faults.safe_node)
    templates = {"shard": {"template": pod_template("shard", safe)}}
    templates["worker"] = {"template": worker_template(safe)}
    templates["aggregator"] = {"template": pod_template("aggregator", prefer_node(faults.victim))}
    job = ns.start_durable("stays", **endless(), aggregation={"shards": 2}, **templates)
    before = job.wait_for_iteration(30, timeout=300)
    others = uids(job.pods()) - uids(job.pods("aggregator"))

    with cordoned(ns, faults.victim):
        job.wait(lambda: (answer := job.answer()) and answer.epoch == 2 and answer.phase == "Training")

    assert job.iteration() >= before
    job.wait_for_more(20)
    assert uids(job.pods()) - uids(job.pods("aggregator")) == others
    assert faults.victim in message_of(job, "AggregatorMoved")


@pytest.mark.allow_warnings(*LOST_WORKER, "WorkersRestarted", "Unschedulable")
def test_a_script_that_saves_leaves_a_cordoned_node_and_repeats_no_step(
    ns: Namespace, faults: FaultInjector
) -> None:
    victim = faults.victim
    job = training_job(
        ns,
        "saves",
        program={"module": "stopped_loop", "argv": None, "savesOnSigterm": True},
        aggregation={"workers": 2, "backupWorkers": 0},
        worker={"template": worker_template(prefer_node(victim))},
        aggregator={"template": pod_template("aggregator", prefer_node(victim))},
        runPolicy={"backoffLimit": 0},
    )
    leaving = [pod for pod in job.pods("worker") if pod["spec"]["nodeName"] == victim]
    assert leaving
    assert not any(DO_NOT_DISRUPT in pod["metadata"].get("annotations", {}) for pod in leaving)

    with cordoned_without_room(ns, faults, job, new_pods=len(leaving) + 1):
        job.wait(lambda: job.live() == {(0, 2), (1, 2)} and job.has_event("AggregatorMoved"), timeout=300)
        job.wait_for_more(20)

    assert victim not in {pod["spec"]["nodeName"] for pod in job.pods() if alive(pod)}
    logs = list(ns.volumes.directory(job.name).glob("**/steps-*"))
    assert len(logs) == 2
    for log in logs:
        steps = list(map(int, log.read_text().split()))
        assert steps == list(range(1, len(steps) + 1))
    assert f"node {victim} is about to be removed" in message_of(job, "WorkersRestarted")


@pytest.mark.allow_warnings("NoSigtermHandler")
def test_a_script_without_a_handler_stays_and_is_protected(ns: Namespace, faults: FaultInjector) -> None:
    job = training_job(
        ns,
        "unprepared",
        program={"savesOnSigterm": True},
        worker={"template": worker_template(prefer_node(faults.victim))},
        aggregator={"template": pod_template("aggregator", on_node(faults.safe_node))},
    )
    job.wait(lambda: all(DO_NOT_DISRUPT in p["metadata"].get("annotations", {}) for p in job.pods("worker")))

    with cordoned(ns, faults.victim):
        assert "no handler for SIGTERM" in message_of(job, "NodeLeaving")
        assert_trains_without_room(job, 0)
        assert placeholders(job) == []
