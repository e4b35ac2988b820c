"""The operator is killed, failed over and upgraded while jobs start and train, without affecting them."""

import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from support.api import Api, name_of, path_of
from support.fault_injection import FaultInjector
from support.job import Job, alive, uids
from support.manifest import endless
from support.namespace import Namespace
from support.operator import NAMESPACE, Operator
from support.waiting import wait
from support.warning_events import LOST_WORKER

ROUNDS = 4
CRASHING = Path(__file__).parent / "support" / "crashing_operator.py"
STRATEGIC = "application/strategic-merge-patch+json"


@pytest.fixture
def end(operator: Operator, api: Api, own_cluster: FaultInjector | None) -> Callable[[], None]:
    """Kills the leading operator immediately. A new pod starts without a backoff."""

    def ended() -> None:
        pod = operator.active()
        if pod is None:
            return
        if own_cluster is not None:
            own_cluster.kill(pod, "operator")
        api.delete("pod", NAMESPACE, name_of(pod), grace=0)

    return ended


def wait_for_pods(job: Job, count: int) -> None:
    """Wait until the job has this many pods, which is when the operator is killed."""
    job.wait(lambda: len(job.pods()) >= count)


@pytest.mark.full
def test_a_repeatedly_killed_operator_neither_loses_nor_duplicates_pods(
    ns: Namespace, operator: Operator, end: Callable[[], None]
) -> None:
    chance = random.Random(4)  # roughly the same moments in every run
    jobs: list[Job] = []
    for number in range(ROUNDS):
        job = ns.start(f"round-{number}", training={"iterations": 40})
        jobs.append(job)
        wait_for_pods(job, chance.randrange(0, 4))
        end()
    for job in jobs:
        job.wait_until_succeeded(timeout=400)
    for job in jobs:
        names = sorted(name_of(pod) for pod in job.pods())
        assert names == [f"{job.name}-aggregator-1", f"{job.name}-worker-0-1", f"{job.name}-worker-1-1"]
        assert {r["crashesTotal"] for r in job.status["ranks"]} == {0}
    operator.wait_until_ready()


@pytest.fixture
def crashes(operator: Operator, api: Api) -> Iterator[Callable[[], list[str]]]:
    """Crashes the operator at each of its API writes in turn, and reports at which ones it crashed."""
    name, system = name_of(operator.deployment()), ("--namespace", NAMESPACE)
    rollout = f"deployment/{name}"
    code = {"metadata": {"name": "crashing"}, "data": {"sitecustomize.py": CRASHING.read_text()}}
    container = {
        "name": "operator",
        "env": [{"name": "PYTHONPATH", "value": "/crashing"}],
        "volumeMounts": [{"name": "crashing", "mountPath": "/crashing"}],
    }
    pod = {"containers": [container], "volumes": [{"name": "crashing", "configMap": {"name": "crashing"}}]}
    api.create("configmap", NAMESPACE, code)
    try:
        patch = {"spec": {"template": {"spec": pod}}}
        api.raw("PATCH", path_of("deployment", NAMESPACE, name), patch, STRATEGIC)
        api.kubectl(*system, "rollout", "status", rollout, "--timeout=180s")

        def crash_points() -> list[str]:
            log = api.kubectl(*system, "logs", rollout, "--tail=-1")
            return [line for line in log.splitlines() if line.startswith("died")]

        yield crash_points
    finally:
        api.kubectl(*system, "rollout", "undo", rollout)
        api.kubectl(*system, "rollout", "status", rollout, "--timeout=180s")
        api.delete("configmap", NAMESPACE, "crashing")
        operator.wait_until_ready()


@pytest.mark.full
def test_every_job_completes_whichever_api_write_the_operator_crashes_at(
    ns: Namespace, crashes: Callable[[], list[str]]
) -> None:
    for turn in itertools.count(1):
        job = ns.start(f"turn-{turn}", training={"iterations": 20})
        job.wait_until_succeeded(timeout=200)
        names = sorted(name_of(pod) for pod in job.pods())
        assert names == [f"{job.name}-aggregator-1", f"{job.name}-worker-0-1", f"{job.name}-worker-1-1"]
        assert {r["crashesTotal"] for r in job.status["ranks"]} == {0}
        if len(crashes()) < turn:
            break  # the job finished with fewer calls
        job.delete()
    print(crashes())
    asked = Counter(call.partition(": ")[2] for call in crashes())
    # Some calls are concurrent, so the n-th call differs from job to job.
    assert asked["POST pods"] >= 3, "it crashed while creating pods"
    assert asked["POST secrets"] + asked["POST services"], "and before"
    assert asked["PATCH backupsyncjobs"], "and while writing the status"


@pytest.mark.full
def test_a_running_job_continues_without_the_operator(
    ns: Namespace, operator: Operator, end: Callable[[], None]
) -> None:
    job = ns.start("undisturbed", **endless())
    job.wait_until_live(2)
    before = uids(job.pods())
    for _ in range(3):
        end()
        job.wait_for_more(3)
        operator.wait_until_ready()
    assert uids(job.pods()) == before
    job.wait_until_written_again()


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_a_second_operator_takes_over_when_the_first_dies(
    ns: Namespace, operator: Operator, end: Callable[[], None]
) -> None:
    job = ns.start("handed-over", **endless())
    job.wait_until_live(2)
    before = uids(job.pods())
    try:
        operator.install("replicas=2")
        wait(lambda: len(operator.pods()) == 2, explain=operator.explain)
        first = operator.wait_until_ready()
        end()
        wait(lambda: operator.holder() not in ("", name_of(first)), explain=operator.explain)
        second = operator.wait_until_ready()
        assert name_of(second) != name_of(first)
        victim = job.worker(0)
        assert victim is not None
        ns.api.delete("pod", ns.name, name_of(victim))
        job.wait_until_replaced(victim)
        successor = job.worker(0)
        assert successor is not None
        assert uids(p for p in job.pods() if alive(p)) - before == uids([successor])
    finally:
        operator.restore()


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_an_upgraded_operator_restarts_no_pod(ns: Namespace, operator: Operator) -> None:
    job = ns.start("upgraded", **endless())
    job.wait_until_live(2)
    before, images = job.pods(), job.status["images"]
    first = operator.wait_until_ready()
    try:
        # These images do not exist. Only a job that starts now would get them.
        operator.install("podAnnotations.e2e=upgraded", "worker.image.tag=next", "aggregator.image.tag=next")
        second = operator.wait_until_ready()
        assert name_of(second) != name_of(first)
        job.wait_until_written_again()
        job.wait_for_more(3)
        assert uids(job.pods()) == uids(before)
        victim = job.worker(0)
        assert victim is not None
        ns.api.delete("pod", ns.name, name_of(victim))
        job.wait_until_replaced(victim)
        assert job.status["images"] == images
    finally:
        operator.restore()
