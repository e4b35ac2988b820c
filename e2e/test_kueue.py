"""A real Kueue gang-schedules, preempts and resumes jobs."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.api import ApiError, name_of
from support.ddp import ddp_manifest, message_of, resumed_at
from support.job import Job, uids
from support.kueue import GROUP, QUEUE, Kueue, labels
from support.manifest import endless, job_manifest, worker_template
from support.namespace import Namespace, NodeLabel
from support.operator import Operator
from support.waiting import wait
from support.warning_events import LOSSY_SUSPENSION

# The timeout allows for building Kueue.
pytestmark = [
    pytest.mark.exclusive,
    pytest.mark.full,
    pytest.mark.needs_own_cluster,
    pytest.mark.timeout(3600),
]
ROOM_FOR_ONE = "45m"
"""An aggregator and two workers request 10m each, so a fourth pod fits but a second job does not."""


@pytest.fixture(scope="module")
def kueue(installed: Operator) -> Iterator[Kueue]:
    """Kueue, and an operator with the Kueue integration enabled."""
    kueue = Kueue(installed.api)
    try:
        kueue.install()
        installed.install("kueue.enabled=true")
        yield kueue
    finally:
        try:  # first, because its webhooks block all pod creation once they stop responding
            kueue.remove()
        finally:
            installed.restore()


def start(ns: Namespace, name: str, priority: str = "low", **sections: Any) -> Job:
    """Queue a job whose checkpoints outlive its pods."""
    checkpoint = {"everyIterations": 5, "volumeClaimTemplate": ns.volumes.template(name)}
    manifest = job_manifest(name, checkpoint=checkpoint, **sections)
    manifest["metadata"]["labels"] = labels(priority)
    return ns.start(name, manifest)


@pytest.mark.allow_warnings(*LOSSY_SUSPENSION)
def test_a_queued_job_is_gang_scheduled_preempted_and_resumed(ns: Namespace, kueue: Kueue) -> None:
    kueue.share(ns.name, ROOM_FOR_ONE)
    first = start(ns, "first", **endless())
    reached = first.wait_for_iteration(20)
    for pod in first.pods():
        assert pod["spec"]["nodeSelector"] == {"kubernetes.io/os": "linux"}, "on the nodes of its flavor"

    second = start(ns, "second")
    second.wait(lambda: second.status.get("state") == "Queued" and "insufficient" in second.status["message"])
    assert not second.pods(), "none of its pods starts, although one would fit"

    urgent = start(ns, "urgent", "high")
    wait(lambda: first.status.get("state") == "Queued", explain=kueue.explain)
    urgent.wait(urgent.pods)
    going = [name_of(pod) for pod in first.pods() if pod["status"]["phase"] not in ("Succeeded", "Failed")]
    assert not going, "the next job is admitted only after the last pod has exited"
    urgent.wait_until_succeeded()

    first.wait(first.iteration)
    assert first.wait_for_more() > reached, "it resumes from its checkpoint"
    assert second.status["state"] == "Queued", "at equal priority the older job comes first"
    first.delete()
    second.wait_until_succeeded()
    wait(lambda: kueue.condition(ns.name, "second", "Finished") == "True", explain=kueue.explain)


@pytest.mark.allow_warnings(*LOSSY_SUSPENSION, "QueueUnchanged", "Unschedulable")
def test_a_running_job_keeps_its_queue_and_is_evicted_when_it_does_not_recover(
    ns: Namespace, kueue: Kueue
) -> None:
    api, name, nodes = ns.api, "backup-worker", NodeLabel(ns.api, "backupsync.dev/e2e-open")
    default = {
        "apiVersion": "scheduling.k8s.io/v1",
        "kind": "PriorityClass",
        "metadata": {"name": ns.name},
    }
    kueue.share(ns.name, ROOM_FOR_ONE)
    manifest = job_manifest(
        name,
        **endless(),
        checkpoint={"volumeClaimTemplate": ns.volumes.template(name)},
        worker={"template": worker_template({"nodeSelector": {nodes.key: "yes"}})},
    )
    manifest["metadata"]["labels"] = {f"{GROUP}/queue-name": QUEUE}
    try:
        nodes.set("yes")
        api.kubectl("apply", "-f", "-", text=json.dumps(default | {"value": 77, "globalDefault": True}))
        job = ns.start(name, manifest)
        job.wait_for_iteration(5)
        assert kueue.field(ns.name, name, ".spec.priority") == "77"
        job.wait(lambda: kueue.condition(ns.name, name, "PodsReady") == "True")

        job.patch(aggregation={"workers": 1})
        job.wait(lambda: kueue.field(ns.name, name, ".status.reclaimablePods[0].count") == "1")

        api.patch("job", ns.name, name, {"metadata": {"labels": {f"{GROUP}/queue-name": None}}})
        job.wait(lambda: job.has_event("QueueUnchanged"))
        assert kueue.condition(ns.name, name, "Admitted") == "True"
        api.patch("job", ns.name, name, {"metadata": {"labels": {f"{GROUP}/queue-name": QUEUE}}})

        nodes.set(None)
        api.delete("pod", ns.name, name_of(job.worker(0) or {}))
        job.wait(lambda: kueue.field(ns.name, name, ".status.requeueState.count"))
        job.wait(lambda: job.state == "Queued")
    finally:
        nodes.set(None)
        api.kubectl("delete", "priorityclass", ns.name, "--ignore-not-found")


@pytest.mark.allow_warnings("SchedulingGated")
def test_the_documented_policy_rejects_a_job_without_a_queue(ns: Namespace, kueue: Kueue) -> None:
    page = (Path(__file__).parents[1] / "docs" / "advanced" / "queues.md").read_text()
    policy = page.partition("## Require a queue")[2].partition("```yaml\n")[2].partition("```")[0]
    api, unlabelled = ns.api, job_manifest("free")

    def refusal() -> str:
        try:
            api.create("job", ns.name, unlabelled, dry_run=True)
        except ApiError as error:
            return str(error)
        return ""

    kueue.share(ns.name, "10m")
    before = ns.start("before")
    before.wait(lambda: any(pod["spec"].get("schedulingGates") for pod in before.pods()))  # pod by pod
    api.patch("namespace", None, ns.name, {"metadata": {"labels": {"queues": "required"}}})
    api.kubectl("apply", "-f", "-", text=policy)
    try:
        assert "name a LocalQueue" in wait(refusal)
        before.patch(runPolicy={"suspend": True})
        start(ns, "queued")
        with pytest.raises(ApiError, match="name a LocalQueue"):
            api.patch("job", ns.name, "queued", {"metadata": {"labels": {f"{GROUP}/queue-name": None}}})
    finally:
        api.kubectl("delete", "-f", "-", text=policy)


@pytest.mark.allow_warnings("CopiesOnOneNode")
def test_shards_that_wait_for_their_workers_are_admitted_with_the_job(ns: Namespace, kueue: Kueue) -> None:
    kueue.share(ns.name, "1")
    job = start(ns, "sharded", aggregation={"shards": "Auto"}, **endless())

    job.wait_for_iteration(5, timeout=300)

    job.wait(lambda: kueue.condition(ns.name, "sharded", "PodsReady") == "True")
    shard_nodes = sorted(pod["spec"]["nodeName"] for pod in job.pods("shard"))
    assert shard_nodes == sorted(pod["spec"]["nodeName"] for pod in job.pods("worker"))


@pytest.mark.allow_warnings(*LOSSY_SUSPENSION)
def test_a_ddp_job_is_admitted_preempted_and_resumed(ns: Namespace, kueue: Kueue) -> None:
    kueue.share(ns.name, ROOM_FOR_ONE)
    manifest = ddp_manifest(ns, "ddp", runPolicy={"backoffLimit": 0})  # a preemption is not a failure
    manifest["metadata"]["labels"] = labels("low")
    job = ns.start("ddp", manifest)
    job.wait_for_iteration(20, timeout=300)
    assert [pod["spec"]["nodeSelector"] for pod in job.pods()] == [{"kubernetes.io/os": "linux"}] * 3
    job.wait(lambda: kueue.condition(ns.name, "ddp", "PodsReady") == "True")

    urgent = start(ns, "urgent", "high", **endless())

    urgent.wait(urgent.pods)
    job.wait(lambda: job.state == "Queued" and not job.pods())
    urgent.delete()
    assert resumed_at(job, attempt=2) >= 15


@pytest.mark.allow_warnings("WorkersRestarted")
def test_a_restart_in_place_keeps_the_admission_and_the_quota(ns: Namespace, kueue: Kueue) -> None:
    kueue.share(ns.name, ROOM_FOR_ONE)
    manifest = ddp_manifest(ns, "ddp", program={"module": "stopped_loop", "argv": None})
    manifest["metadata"]["labels"] = labels()
    job = ns.start("ddp", manifest)
    job.wait_for_iteration(20, timeout=300)
    waiting = start(ns, "waiting")
    waiting.wait(lambda: "insufficient" in waiting.status.get("message", ""))
    admitted_at = ".status.conditions[?(@.type=='Admitted')].lastTransitionTime"
    admission = [kueue.field(ns.name, "ddp", field) for field in (".status.admission", admitted_at)]
    pods = uids(job.pods())

    (log,) = ns.volumes.directory("ddp").glob("**/steps-0")
    log.with_name("crash-1").touch()

    message_of(job, "TrainingResumed")
    job.wait(lambda: kueue.condition(ns.name, "ddp", "PodsReady") == "True")
    assert [kueue.field(ns.name, "ddp", field) for field in (".status.admission", admitted_at)] == admission
    assert uids(job.pods()) == pods
    assert not waiting.pods()
