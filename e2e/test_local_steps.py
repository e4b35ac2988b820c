"""Local SGD on a cluster: the example, and pods that are deleted between exchanges."""

from pathlib import Path

import pytest

from support.api import name_of
from support.manifest import endless, merged
from support.namespace import Namespace
from support.warning_events import LOST_AGGREGATOR

pytestmark = [pytest.mark.exclusive, pytest.mark.full]


@pytest.mark.timeout(900)
def test_the_example_is_applied_and_learns(ns: Namespace) -> None:
    example = Path(__file__).parents[1] / "examples" / "charlm_across.yaml"
    ns.api.kubectl("--namespace", ns.name, "apply", "-f", str(example))
    job = ns.job("charlm-across")
    job.wait_until_succeeded(timeout=600)  # four minutes of training on two cores, and three shards start
    assert job.status["progress"]["iteration"] == 20
    assert job.status["progress"]["evaluation"]["test_loss"] < 2.7


@pytest.mark.allow_warnings(*LOST_AGGREGATOR)
def test_a_worker_is_replaced_and_the_aggregator_lost_between_exchanges(ns: Namespace) -> None:
    steps = {"aggregation": {"backupWorkers": 0, "localSteps": 4, "wire": {"compression": "Int8"}}}
    job = ns.start_durable("local", **merged(endless(), steps))
    job.wait_for_iteration(6)

    for pod in (job.wait(lambda: job.worker(0)), job.wait(job.aggregator)):
        before = job.iteration()
        ns.api.kubectl("--namespace", ns.name, "delete", "pod", name_of(pod), "--force", "--grace-period=0")
        job.wait_until_replaced(pod)
        job.wait_for_iteration(before + 15)  # which takes every worker

    job.wait(lambda: job.status["aggregator"]["epoch"] == 2)
    job.wait(lambda: job.status["progress"].get("loss", 1) < 0.1)
