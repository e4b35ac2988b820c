"""Rejections by the operator or the API server are reported and retried with backoff."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.fake_api import Object, Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.operator_metrics import metric_sum

from backupsync.planner.kube import names
from backupsync_operator.controller import executor
from backupsync_operator.status.writer import TICK_SECONDS


def posts(cluster: Cluster) -> int:
    """Return the number of pod creation requests, including dry runs."""
    asked = [r.target for r in cluster.api.requests if r.method == "POST"]
    return sum(target is not None and target.resource.plural == "pods" for target in asked)


def refuse_pods(code: int, reason: str, message: str) -> Callable[..., Refusal | None]:
    def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
        return Refusal(code, reason, message) if (verb, plural) == ("POST", "pods") else None

    return refuse


def test_an_invalid_spec_is_rejected_with_every_reason_until_it_is_edited(
    run: Callable[..., Any],
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator() as operator:
            bad = job(**forever())
            bad["spec"]["aggregation"] |= {"wire": {"transport": "Ipc"}}
            bad["spec"]["checkpoint"] = {"path": "/nowhere"}
            await cluster.api.put("backupsyncjobs", bad)
            await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")
            refusal = cluster.condition("Accepted")
            assert refusal["reason"] == "InvalidSpec"
            await cluster.quiet()
            reconciles = metric_sum(operator.metrics, "backupsync_operator_reconcile_seconds_count")
            assert (reconciles, cluster.pods()) == (1, set())
            await cluster.api.change(
                "backupsyncjobs", "digits", {"spec": {"aggregation": {"wire": None}, "checkpoint": None}}
            )
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert cluster.condition("Accepted")["status"] == "True"

    run(body)


def test_an_invalid_edit_of_a_running_job_stays_rejected_until_it_is_fixed(run: Callable[..., Any]) -> None:
    """The API server accepts a template label of any type, and progress keeps being written."""

    def team(value: object) -> Object:
        return {"spec": {"worker": {"template": {"metadata": {"labels": {"team": value}}}}}}

    async def body(cluster: Cluster) -> None:
        async with cluster.operator(progress_seconds=0.1):
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.api.change("backupsyncjobs", "digits", team(7))
            await cluster.until("the refusal", lambda: cluster.condition("Accepted")["status"] == "False")
            refused = cluster.status()
            await asyncio.sleep(3 * TICK_SECONDS)
            assert cluster.status() == refused
            assert refused["observedGeneration"] == 2
            assert "team" in cluster.condition("Accepted")["message"]

            await cluster.api.change("backupsyncjobs", "digits", team("seven"))
            await cluster.until("it is accepted", lambda: cluster.condition("Accepted")["status"] == "True")
            before = cluster.status()["progress"]["iteration"]
            await cluster.until("progress", lambda: cluster.status()["progress"]["iteration"] > before)

    run(body)


def test_a_broken_template_shows_the_servers_message_and_backs_off(
    run: Callable[..., Any],
) -> None:
    async def body(cluster: Cluster) -> None:
        message = (
            'spec.containers[0].resources.requests: Invalid value: "2": must be less than or equal to limit'
        )
        cluster.api.refuse = refuse_pods(422, "Invalid", message)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(workers=20, **forever()))
            await cluster.until("it is reported", lambda: message in str(cluster.condition("Accepted")))
            assert cluster.condition("Accepted")["status"] == "False"
            first = posts(cluster)
            assert first <= 8
            await cluster.until("another try", lambda: posts(cluster) >= first + 2)
            assert posts(cluster) == first + 2  # one pod per role, not all pods
            cluster.api.refuse = lambda *_: None
            await cluster.api.change(  # an edit is tried at once
                "backupsyncjobs",
                "digits",
                {"spec": {"worker": {"template": {"metadata": {"labels": {"a": "b"}}}}}},
            )
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert cluster.condition("Accepted")["status"] == "True"

    run(body)


def test_a_broken_template_stays_refused_for_the_next_operator(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        cluster.api.refuse = refuse_pods(422, "Invalid", "spec.containers[0].image: Required value")
        first = cluster.start()
        await cluster.api.put("backupsyncjobs", job(**forever()))
        await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")
        await cluster.quiet()
        await cluster.stop(first)
        seen: list[str] = []

        def watch(verb: str, plural: str, name: str) -> None:
            if plural == "backupsyncjobs/status":
                seen.append(cluster.condition("Accepted")["status"])

        cluster.api.after = watch
        tried = posts(cluster)
        async with cluster.operator():
            await cluster.until("another try", lambda: posts(cluster) > tried)
            await cluster.quiet()
            assert set(seen) <= {"False"}
            cluster.api.refuse = lambda *_: None
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert cluster.condition("Accepted")["status"] == "True"

    run(body)


@pytest.mark.parametrize("plural", ["secrets", "services", "poddisruptionbudgets", "persistentvolumeclaims"])
@pytest.mark.usefixtures("_short_rejection_backoff")
def test_any_rejected_object_is_reported_and_blocks_pods_until_it_is_accepted(
    run: Callable[..., Any], plural: str
) -> None:
    def refuse(verb: str, kind: str, name: str, body: Object) -> Refusal | None:
        if (verb, kind) != ("POST", plural) or name == "backupsync-operator-key":
            return None
        return Refusal(403, "Forbidden", f"exceeded quota: team, of {plural}")

    async def body(cluster: Cluster) -> None:
        cluster.api.refuse = refuse
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True)))
            await cluster.until("it is reported", lambda: "exceeded quota" in str(cluster.condition("Ready")))
            assert cluster.pods() == set()
            failed = {"outcome": "error"}
            assert metric_sum(operator.metrics, "backupsync_operator_reconcile_seconds_count", failed) == 0
            cluster.api.refuse = lambda *_: None
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)


@pytest.mark.usefixtures("_short_rejection_backoff")
def test_an_unresponsive_webhook_is_named_in_the_condition(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        message = 'Internal error occurred: failed calling webhook "policy.example.com": no endpoints'
        cluster.api.refuse = refuse_pods(500, "InternalError", message + " " + 100_000 * "x")
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("it is reported", lambda: message in str(cluster.condition("Ready")))
            assert cluster.condition("Ready")["reason"] == "InternalError"
            assert cluster.condition("Accepted")["status"] == "True"
            assert len(str(cluster.status())) < 50_000, "what was refused is not repeated in full"
            cluster.api.refuse = lambda *_: None
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)


def test_a_job_starts_once_its_quota_allows_it(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("backupsync.planner.lifecycle.types.quota_order.RETRY_SECONDS", (0.3,))

    async def body(cluster: Cluster) -> None:
        message = (
            'pods "x" is forbidden: exceeded quota: team, requested: pods=1, used: pods=8, limited: pods=8'
        )
        cluster.api.refuse = refuse_pods(403, "Forbidden", message)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("it is reported", lambda: "exceeded quota" in str(cluster.condition("Ready")))
            assert cluster.condition("Accepted")["status"] == "True"
            cluster.api.refuse = lambda *_: None
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)


def test_shards_get_their_share_of_a_quota_before_the_backup_workers(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(executor, "SHORT_BACKOFF_SECONDS", 0.05)

    async def body(cluster: Cluster) -> None:
        def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
            if (verb, plural) == ("POST", "pods") and len(cluster.pods()) >= 5:
                return Refusal(403, "Forbidden", "exceeded quota: team, limited: pods=5")
            return None

        cluster.api.refuse = refuse
        async with cluster.operator():
            aggregation = {"workers": 2, "backupWorkers": 2, "shards": 2}
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True), aggregation=aggregation))
            needed = ("aggregator-1", "worker-0-1", "worker-1-1", "shard-0-1", "shard-1-1")
            pods = {f"digits-{pod}" for pod in needed}
            await cluster.until("the backup workers have given way", lambda: cluster.pods() == pods)

    run(body)


def test_a_job_that_may_redistribute_fits_its_shards_into_a_quota_after_its_deadline(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("backupsync.planner.lifecycle.types.quota_order.RETRY_SECONDS", (0.3,))
    monkeypatch.setattr("backupsync.planner.lifecycle.job.quota_wait.QUOTA_LAG_SECONDS", 0.3)

    async def body(cluster: Cluster) -> None:
        def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
            if (verb, plural) == ("POST", "pods") and len(cluster.pods()) >= 5:
                return Refusal(403, "Forbidden", "exceeded quota: team, limited: pods=5")
            return None

        def roles() -> list[str]:
            return sorted(pod.split("-")[1] for pod in cluster.pods())

        cluster.api.refuse = refuse
        async with cluster.operator():
            below_quorum = {"policy": "Redistribute", "deadlineSeconds": 0.5}
            aggregation = {"workers": 4, "backupWorkers": 0, "shards": 2, "belowQuorum": below_quorum}
            shard = {"template": {"spec": {"nodeSelector": {"pool": "cpu"}}}}
            manifest = job(**forever(durable=True), aggregation=aggregation, shard=shard)
            await cluster.api.put("backupsyncjobs", manifest)
            expected = ["aggregator", "shard", "shard", "worker", "worker"]
            await cluster.until("the shards have pods", lambda: roles() == expected)

    run(body)


def test_a_backup_worker_beyond_the_quota_holds_up_no_aggregator(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(executor, "rejection_backoff", lambda rejected: 3600.0)

    async def body(cluster: Cluster) -> None:
        def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
            beyond = name == "digits-worker-2-1" or len(cluster.pods()) >= 3
            if (verb, plural) == ("POST", "pods") and beyond:
                return Refusal(403, "Forbidden", "exceeded quota: team, limited: pods=3")
            return None

        cluster.api.refuse = refuse
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True)))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.until("it is reported", lambda: "exceeded quota" in str(cluster.condition("Ready")))
            await cluster.quiet()
            tried = posts(cluster)
            await cluster.api.gone("pods", "digits-aggregator-1")
            await cluster.until("the next one", lambda: "digits-aggregator-2" in cluster.pods())
            await cluster.quiet()
            assert posts(cluster) == tried + 2, "the aggregator, and one retry of the rejected worker"
            service = cluster.api.get("services", "digits-aggregator")
            assert service is not None
            assert service["spec"]["selector"][names.ATTEMPT_LABEL] == "2"

    run(body)


@pytest.mark.parametrize(
    ("plural", "kind", "name"),
    [
        ("pods", "Pod", "digits-worker-1-1"),
        ("pods", "Pod", "digits-aggregator-1"),
        ("services", "Service", "digits-aggregator"),
    ],
)
@pytest.mark.usefixtures("_short_rejection_backoff")
def test_a_name_taken_by_a_foreign_object_is_reported_and_left_alone(
    run: Callable[..., Any], plural: str, kind: str, name: str
) -> None:
    async def body(cluster: Cluster) -> None:
        await cluster.api.put("backupsyncjobs", job(**forever()))
        # It may carry our labels, but not the job's uid, which with the owner reference decides ownership.
        labels = names.job_labels("digits", "")
        status = {"phase": "Running", "podIP": "127.0.0.1"}
        meta = {"name": name, "labels": labels}
        await cluster.api.put(plural, {"kind": kind, "metadata": meta, "spec": {}, "status": status})
        async with cluster.operator():
            await cluster.until("the condition", lambda: "NameTaken" in str(cluster.status()))
            assert cluster.api.get(plural, name) is not None
            await cluster.api.gone(plural, name)
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert name in str(cluster.status()) or plural == "services"

    run(body)


def test_a_pod_of_an_earlier_job_with_this_name_is_waited_for(run: Callable[..., Any], caplog) -> None:
    async def body(cluster: Cluster) -> None:
        await cluster.api.put("backupsyncjobs", job(**forever()))
        owner = {"kind": "BackupSyncJob", "name": "digits", "uid": "earlier", "controller": True}
        meta = {"name": "digits-aggregator-1", "ownerReferences": [owner]}
        await cluster.api.put("pods", {"kind": "Pod", "metadata": meta, "spec": {}, "status": {}})
        async with cluster.operator():
            await cluster.until("the reason", lambda: "StillThere: Pod" in caplog.text)
            await cluster.api.gone("pods", "digits-aggregator-1")
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)
