"""The operator's node dies, or its key is lost, while jobs train."""

import time
from collections.abc import Iterator

import pytest

from backupsync.trace import Resumed
from support.api import Object, name_of
from support.cli import Cli
from support.ddp import resumed_at, training_job
from support.fault_injection import FaultInjector
from support.job import uids
from support.manifest import LONG, endless, pod_template, prefer_node, spread, worker_template
from support.namespace import Namespace
from support.operator import NAMESPACE, Operator
from support.traces import read_traces
from support.waiting import wait
from support.warning_events import LOST_AGGREGATOR, LOST_NODE, LOST_WORKER

pytestmark = pytest.mark.full


@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_NODE, *LOST_AGGREGATOR)
def test_training_continues_after_the_node_of_the_operator_and_the_aggregator_dies(
    ns: Namespace, operator: Operator, faults: FaultInjector, cli: Cli
) -> None:
    node = faults.safe_node
    job = ns.start_durable(
        "survivor",
        **endless(),
        aggregation={"workers": 2, "backupWorkers": 1, "wire": None},
        worker={"template": worker_template(spread("survivor"))},
        aggregator={"template": pod_template("aggregator", prefer_node(node))},
    )
    job.wait_until_live(3)
    reached = job.wait_for_iteration(12)
    aggregator = job.aggregator()
    assert aggregator is not None
    assert aggregator["spec"]["nodeName"] == node

    began = time.monotonic()
    faults.crash(node)

    job.wait(lambda: "no operator has been active" in cli("explain", job.name).out)
    print(f"explain reported the missing operator after {time.monotonic() - began:.0f} s")
    job.wait(lambda: (answer := job.answer()) and answer.epoch == 2 and answer.phase == "Training")
    print(f"training continued after {time.monotonic() - began:.0f} s")
    job.wait_for_iteration(reached + 5)
    assert operator.wait_until_ready()["spec"]["nodeName"] != node
    assert "no operator" not in cli("explain", job.name).out


@pytest.fixture
def key(operator: Operator) -> Iterator[Object]:
    """A backup of the operator's key Secret, which is restored after the test."""
    secret = operator.api.get("secret", NAMESPACE, operator.setting("KEY_SECRET"))
    backup = {"metadata": {"name": name_of(secret), "labels": secret["metadata"]["labels"]}}
    backup["data"] = secret["data"]
    yield backup
    if operator.api.get("secret", NAMESPACE, name_of(secret))["data"] != backup["data"]:
        replace_key(operator, backup)


def replace_key(operator: Operator, backup: Object | None) -> None:
    """Delete the operator's key, restore `backup` if there is one, and restart the operator."""
    leader = name_of(operator.wait_until_ready())
    operator.api.delete("secret", NAMESPACE, operator.setting("KEY_SECRET"))
    if backup is not None:
        operator.api.create("secret", NAMESPACE, backup)
    operator.api.delete("pod", NAMESPACE, leader)
    wait(lambda: operator.holder() not in ("", leader), explain=operator.explain)


@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings("RestartingWithNewKey", "OperatorLockedOut", *LOST_WORKER)
def test_after_a_lost_key_a_durable_job_recovers_and_another_trains_until_the_key_is_restored(
    ns: Namespace, operator: Operator, key: Object, cli: Cli
) -> None:
    sizes = {"workers": 1, "backupWorkers": 1, "wire": None}
    durable = ns.start_durable(
        "durable",
        **endless(0.2),
        aggregation=sizes | {"backupWorkers": 0},
        checkpoint={"everyIterations": LONG},
    )
    other = ns.start("other", **endless(0.2), aggregation=sizes)
    other.wait_until_live(2)
    reached = durable.wait_for_iteration(5)

    replace_key(operator, None)

    other.wait(lambda: other.holds("KeyMismatch", "OperatorLockedOut"))
    ns.api.delete("pod", ns.name, "other-worker-0-1")
    before = uids(other.pods())
    assert "restore the operator's key Secret" in cli("explain", other.name).out
    durable.wait(lambda: durable.live() == {(0, 2)})
    durable.wait_for_more()
    (resumed,) = (line for line in read_traces(durable)[2] if isinstance(line, Resumed))
    assert resumed.iteration >= reached
    assert durable.has_event("RestartingWithNewKey")
    assert (durable.status["aggregator"]["crashes"], durable.status["ranks"][0]["crashesTotal"]) == (0, 0)
    ns.api.delete("pod", ns.name, "durable-worker-0-2")
    durable.wait(lambda: durable.live() == {(0, 3)})
    durable.delete()
    other.wait_for_more()
    assert uids(other.pods()) <= before

    replace_key(operator, key)

    other.wait(lambda: other.live() == {(0, 2), (1, 1)})
    other.wait(lambda: other.has_event("KeyRestored"))


@pytest.mark.needs_own_cluster
@pytest.mark.usefixtures("key")
@pytest.mark.allow_warnings("RestartingWithNewKey")
def test_after_a_lost_key_a_ddp_job_resumes_without_using_up_a_restart(
    ns: Namespace, operator: Operator
) -> None:
    job = training_job(ns, "rekeyed", runPolicy={"backoffLimit": 0})

    replace_key(operator, None)

    assert resumed_at(job, attempt=2) >= 10
    job.delete()


@pytest.mark.needs_own_cluster
@pytest.mark.usefixtures("key")
@pytest.mark.allow_warnings("OperatorLockedOut", "SuspendRefused")
def test_a_job_that_is_not_known_to_resume_trains_on_without_the_key(
    ns: Namespace, operator: Operator
) -> None:
    job = training_job(ns, "undeclared", program={"resumes": None})

    replace_key(operator, None)

    job.wait(lambda: job.holds("KeyMismatch", "OperatorLockedOut"))
    job.wait_for_more()
    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.has_event("SuspendRefused"))
    job.wait_for_more()
    assert job.state == "Running"
    job.delete()
