"""The Kueue integration: gang admission, eviction and readmission."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from kubernetes_fakes.fake_api import Object, Refusal
from kubernetes_fakes.fake_cluster import StubAggregator
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions
from monitoring.operator_metrics import metric_sum

from backupsync.planner.kube import names
from backupsync_operator.k8s.kinds import LOCAL_QUEUES

from ..fake_kueue import FakeKueue

FLAVOR = {
    "metadata": {"name": "spot"},
    "spec": {
        "nodeLabels": {"pool": "spot"},
        "tolerations": [{"key": "spot", "operator": "Exists", "effect": "NoSchedule"}],
    },
}
DURABLE = forever(durable=True)


QUEUE, PRIORITY = "kueue.x-k8s.io/queue-name", "kueue.x-k8s.io/priority-class"


def queued(labels: Object | None = None, **spec: Any) -> Object:
    manifest = job(**spec)
    manifest["metadata"]["labels"] = {QUEUE: "team-a", **(labels or {})}
    return manifest


async def admitted(cluster: Cluster, **spec: Any) -> FakeKueue:
    """Create a queued job, admit it and wait until it trains."""
    name = spec.get("name", "digits")
    kueue = FakeKueue(cluster.api, name)
    await cluster.api.put("resourceflavors", FLAVOR)
    await cluster.api.put("backupsyncjobs", queued(**spec))
    await cluster.until("a Workload", lambda: kueue.workload)
    await kueue.admit()
    await cluster.until("training", lambda: cluster.state(name) == "Running")
    return kueue


def test_a_queued_job_has_no_pod_and_shows_kueues_reason(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = FakeKueue(cluster.api)
            await cluster.api.put("backupsyncjobs", queued())
            await cluster.until("a Workload", lambda: kueue.workload)
            assert (kueue.count("aggregator"), kueue.count("worker")) == (1, 3)
            assert kueue.workload is not None
            (owner,) = kueue.workload["metadata"]["ownerReferences"]
            assert kueue.workload["metadata"]["labels"]["kueue.x-k8s.io/job-uid"] == owner["uid"]
            await kueue.wait("insufficient unused quota for cpu, 2 more needed")
            await cluster.until("the reason", lambda: "2 more needed" in cluster.status().get("message", ""))
            assert cluster.state() == "Queued"
            for kind in ("Ready", "Suspended"):
                assert cluster.condition(kind)["reason"] == "Queued"
            assert cluster.pods() == set()

    run(body)


def test_auto_shards_get_quota_and_follow_the_admitted_workers(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        kueue = FakeKueue(cluster.api)
        await cluster.api.put("resourceflavors", FLAVOR)
        async with cluster.operator(kueue=True):
            await cluster.api.put("backupsyncjobs", queued(aggregation={"workers": 2, "shards": "Auto"}))
            await cluster.until("the queue", lambda: kueue.workload and cluster.state() == "Queued")
        assert (kueue.count("worker"), kueue.count("shard")) == (2, 2)
        await kueue.admit()
        await cluster.api.change("backupsyncjobs", "digits", {"spec": {"aggregation": {"workers": 4}}})
        async with cluster.operator(kueue=True):
            shards = await cluster.until("shards", lambda: cluster.status().get("shards"))
        assert len(shards) == 2

    run(body)


def test_a_preempted_ddp_job_starts_all_workers_again(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, program={"script": "train.py", "ddp": True}, training={})
            assert (kueue.count("aggregator"), kueue.count("worker")) == (1, 3)
            await cluster.until("ready pods", lambda: kueue.condition("PodsReady") == "True")
            await kueue.preempt()
            await cluster.until("a released quota", lambda: kueue.condition("QuotaReserved") == "False")
            assert not cluster.running_pods()
            await kueue.admit()
            await cluster.until(
                "new pods", lambda: {f"digits-worker-{r}-2" for r in range(3)} <= cluster.pods()
            )

    run(body)


def test_an_admitted_job_runs_where_its_flavor_is(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **forever())
            for pod in cluster.api.all("pods"):
                assert pod["spec"]["nodeSelector"] == {"pool": "spot"}
                assert pod["spec"]["tolerations"] == FLAVOR["spec"]["tolerations"]  # type: ignore[index]
            await cluster.until(
                "Kueue is told that it trains", lambda: kueue.condition("PodsReady") == "True"
            )
            await cluster.finish("digits-aggregator-1")
            await cluster.until("its quota is given back", lambda: kueue.condition("Finished") == "True")
            assert cluster.state() == "Succeeded"
            assert not cluster.running_pods()

    run(body)


@pytest.mark.parametrize("durable", [True, False])
def test_a_preempted_job_releases_its_quota_and_is_readmitted(run: Callable[..., Any], durable: bool) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **forever(durable=durable))
            await kueue.preempt()
            await cluster.until("the quota is released", lambda: kueue.condition("QuotaReserved") == "False")
            assert not cluster.running_pods(), "the quota is held until the last pod is gone"
            assert kueue.status.get("admission") is None
            assert kueue.condition("Requeued") == "True"
            await cluster.until("it is queued", lambda: cluster.state() == "Queued")

            await kueue.admit()
            await cluster.until("it trains again", lambda: cluster.state() == "Running")
            assert "digits-aggregator-2" in cluster.running_pods()
            message = [e["message"] for e in cluster.api.all("events") if e["reason"] == "Resumed"]
            assert len(message) == 1
            assert ("from the beginning" in message[0]) is not durable

    run(body)


def test_scaling_down_releases_quota_and_scaling_up_reports_a_remedy(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **DURABLE)
            patch = {"spec": {"aggregation": {"workers": 1}}}
            await cluster.api.change("backupsyncjobs", "digits", patch)
            given = [{"name": "worker", "count": 1}]
            await cluster.until("the quota is released", lambda: kueue.status.get("reclaimablePods") == given)
            assert "digits-worker-2-1" not in cluster.running_pods()

            patch = {"spec": {"aggregation": {"workers": 4}}}
            await cluster.api.change("backupsyncjobs", "digits", patch)
            events = lambda: [e for e in cluster.api.all("events") if e["reason"] == "BeyondQuota"]  # noqa: E731
            (event,) = await cluster.until("it is reported", events)
            assert mentions(event["message"], "admitted 2", "requests 5")
            assert "digits-worker-2-2" not in cluster.pods()

            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until("its place is given up", lambda: kueue.workload is None)
            await cluster.until("it rests", lambda: cluster.state() == "Suspended")
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": False}}})
            await cluster.until("it is requeued", lambda: kueue.workload)
            assert kueue.count("worker") == 5

    run(body)


def test_a_restarted_operator_leaves_an_admitted_job_alone(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        first = cluster.start(kueue=True)
        await admitted(cluster, **forever())
        await cluster.kill(first)
        before = cluster.pods()
        await cluster.api.gone("leases", "backupsync-operator", "operators")
        async with cluster.operator(kueue=True, identity="operator-b") as operator:
            await cluster.until(
                "a reconcile", lambda: metric_sum(operator.metrics, "backupsync_operator_jobs", RUNNING)
            )
            await cluster.quiet()
        assert cluster.running_pods() == before

    run(body)


RUNNING = {"state": "Running"}


def test_where_kueue_is_not_installed_a_labelled_job_waits_and_others_run(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        cluster.api.absent |= {"workloads", "resourceflavors"}
        async with cluster.operator(kueue=True):
            other = job("other", **forever())
            await cluster.api.put("backupsyncjobs", queued())
            await cluster.api.put("backupsyncjobs", other)
            await cluster.until("the other trains", lambda: cluster.state("other") == "Running")
            await cluster.until("it waits", lambda: cluster.state() == "Queued")
            assert "Kueue is not installed" in cluster.status()["message"]

    run(body)


def test_an_operator_without_kueue_ignores_queue_labels(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", queued(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            asked = {r.target.resource.plural for r in cluster.api.requests if r.target is not None}
            assert "workloads" not in asked

    run(body)


async def relabel(cluster: Cluster, key: str, value: str | None) -> None:
    await cluster.api.change("backupsyncjobs", "digits", {"metadata": {"labels": {key: value}}})


async def successor_of_a_crash(cluster: Cluster) -> Object:
    await cluster.kubelet.exit("digits-worker-0-1", 1)
    made: Object = await cluster.until("a successor", lambda: cluster.api.get("pods", "digits-worker-0-2"))
    return made


def spec_of(kueue: FakeKueue) -> Object:
    spec: Object = (kueue.workload or {}).get("spec", {})
    return spec


def event_messages(cluster: Cluster, reason: str) -> list[str]:
    return [event["message"] for event in cluster.api.all("events") if event["reason"] == reason]


@pytest.mark.parametrize(
    "refusal",
    [
        Refusal(500, "InternalError", 'failed calling webhook "vworkload.kb.io"'),
        Refusal(409, "Conflict", "the object has been modified"),
        Refusal(503, "ServiceUnavailable", "try again"),
    ],
    ids=["webhook", "conflict", "unavailable"],
)
def test_a_replacement_keeps_its_flavor_while_a_workload_update_is_pending(
    run: Callable[..., Any], refusal: Refusal
) -> None:
    async def body(cluster: Cluster) -> None:
        cluster.api.refuse = lambda verb, plural, *_: (
            refusal if (verb, plural) == ("PATCH", "workloads") else None
        )
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **DURABLE)
        async with cluster.operator(kueue=True):
            assert (await successor_of_a_crash(cluster))["spec"]["nodeSelector"] == {"pool": "spot"}
            assert kueue.condition("PodsReady") == ""

    run(body)


def test_no_pod_is_created_while_its_flavor_cannot_be_read(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            await admitted(cluster, **DURABLE)
        await cluster.api.gone("resourceflavors", "spot")
        await cluster.api.gone("pods", "digits-worker-0-1")
        async with cluster.operator(kueue=True):
            await cluster.until("the reason", lambda: event_messages(cluster, "FlavorUnknown"))
            await cluster.until("the next attempt", lambda: cluster.status()["ranks"][0]["attempt"] == 2)
            await cluster.quiet()
            assert cluster.running_pods() == {"digits-aggregator-1", "digits-worker-1-1", "digits-worker-2-1"}
            await cluster.api.put("resourceflavors", FLAVOR)
            await relabel(cluster, "wake", "up")
            made = await cluster.until("a successor", lambda: cluster.api.get("pods", "digits-worker-0-2"))
            assert made["spec"]["nodeSelector"] == {"pool": "spot"}

    run(body)


def test_pods_ready_follows_the_job(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **DURABLE)
            await cluster.until("it has started", lambda: kueue.condition("PodsReady", "reason") == "Started")
            cluster.kubelet.runs = lambda _: False
            await successor_of_a_crash(cluster)
            assert kueue.condition("PodsReady") == "True", "it trains without its backup worker"
            await cluster.kubelet.exit("digits-worker-1-1", 1)
            await cluster.until("it is not ready", lambda: kueue.condition("PodsReady") == "False")
            assert kueue.condition("PodsReady", "reason") == "WaitForRecovery"
            cluster.kubelet.runs = lambda _: True
            await cluster.until("it is ready", lambda: kueue.condition("PodsReady") == "True")
            assert kueue.condition("PodsReady", "reason") == "Recovered"

    run(body)


def test_pods_ready_is_true_while_the_workers_load(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    answer = StubAggregator.answer
    monkeypatch.setattr(StubAggregator, "answer", lambda self, _: answer(self, set()))  # no worker joins

    async def body(cluster: Cluster) -> None:
        kueue = FakeKueue(cluster.api)
        await cluster.api.put("resourceflavors", FLAVOR)
        async with cluster.operator(kueue=True):
            await cluster.api.put("backupsyncjobs", queued(**DURABLE))
            await cluster.until("a Workload", lambda: kueue.workload)
            await kueue.admit()
            await cluster.until("it has started", lambda: kueue.condition("PodsReady", "reason") == "Started")
            cluster.kubelet.runs = lambda _: False
            await cluster.api.gone("pods", "digits-aggregator-1")
            await cluster.until("it lacks a pod", lambda: kueue.condition("PodsReady") == "False")
            cluster.kubelet.runs = lambda _: True
            await cluster.until("its recovery", lambda: kueue.condition("PodsReady", "reason") == "Recovered")
            assert cluster.condition("Ready")["status"] == "False"

    run(body)


async def put_flavors(cluster: Cluster) -> None:
    """Create the flavors `spot` and `racks`, of which `racks` has a topology."""
    await cluster.api.put("resourceflavors", FLAVOR)
    await cluster.api.put(
        "resourceflavors", {"metadata": {"name": "racks"}, "spec": {"topologyName": "rack"}}
    )


def queue_reads(cluster: Cluster) -> int:
    targets = (request.target for request in cluster.api.requests)
    return sum(target is not None and target.resource.plural == "localqueues" for target in targets)


async def put_queue(cluster: Cluster, queue: str, *flavors: str) -> None:
    """Create a LocalQueue and its ClusterQueue."""
    groups = [{"flavors": [{"name": flavor}]} for flavor in flavors]
    cluster_queue = {"metadata": {"name": f"all-{queue}"}, "spec": {"resourceGroups": groups}}
    await cluster.api.put("clusterqueues", cluster_queue)
    local_queue = {"metadata": {"name": queue}, "spec": {"clusterQueue": f"all-{queue}"}}
    await cluster.api.put("localqueues", local_queue)


def test_a_waiting_job_is_warned_about_each_queue_that_uses_topology(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await put_flavors(cluster)
        await put_queue(cluster, "team-a", "spot")
        await put_queue(cluster, "mixed", "spot", "racks")
        await put_queue(cluster, "only", "racks")
        warnings = partial(event_messages, cluster, "TopologyNotSupported")
        async with cluster.operator(kueue=True):
            await cluster.api.put("backupsyncjobs", queued())
            await cluster.until("the queue", lambda: cluster.state() == "Queued")
            await cluster.quiet()
            await relabel(cluster, QUEUE, "mixed")
            await cluster.until("a warning", warnings)
            await relabel(cluster, QUEUE, "only")
            await cluster.until("another warning", lambda: len(warnings()) > 1)
        mixed, only = sorted(warnings())
        assert mentions(mixed, "queue mixed", "racks", "stays queued", "topologyName")
        assert mentions(only, "queue only", "racks", "twice", "topologyName")
        assert queue_reads(cluster) == 3

    run(body)


@pytest.mark.parametrize("obstacle", ["forbidden", "not served"])
def test_without_access_to_queues_a_job_trains_and_its_flavor_reveals_the_topology(
    run: Callable[..., Any], obstacle: str
) -> None:
    async def body(cluster: Cluster) -> None:
        await put_flavors(cluster)
        await put_queue(cluster, "team-a", "racks")
        if obstacle == "forbidden":
            refusal = ("GET", LOCAL_QUEUES.path("default", "team-a"), 403, {"reason": "Forbidden"})
            cluster.api.refusals += [refusal] * 2
        else:
            cluster.api.absent |= {"clusterqueues"}
        kueue = FakeKueue(cluster.api)
        warnings = partial(event_messages, cluster, "TopologyNotSupported")
        async with cluster.operator(kueue=True):
            await cluster.api.put("backupsyncjobs", queued(**forever()))
            await cluster.until("the first check", lambda: queue_reads(cluster))
            await kueue.admit("racks")
            await cluster.until("training", lambda: cluster.state() == "Running")
            (message,) = await cluster.until("the warning", warnings)
        assert mentions(message, "queue team-a", "racks", "twice")
        assert queue_reads(cluster) == 2, "once while it waits, and once when it is admitted"

    run(body)


def test_priority_is_the_labels_then_a_templates_then_the_clusters_default(run: Callable[..., Any]) -> None:
    def of(name: str) -> Object:
        return {"template": {"spec": {"priorityClassName": name}}}

    cases: dict[str, tuple[Object, tuple[str, str, int]]] = {
        "plain": ({}, ("PriorityClass", "usual", 100)),
        "workers": ({"worker": of("low")}, ("PriorityClass", "low", 1)),
        "both": ({"worker": of("low"), "aggregator": of("high")}, ("PriorityClass", "high", 900)),
        "label": ({"labels": {PRIORITY: "high"}, "worker": of("low")}, ("WorkloadPriorityClass", "high", 7)),
    }

    async def body(cluster: Cluster) -> None:
        for name, value in (("second-default", 200), ("usual", 100), ("low", 1), ("high", 900)):
            made = {"metadata": {"name": name}, "value": value, "globalDefault": value in (100, 200)}
            await cluster.api.put("priorityclasses", made)
        await cluster.api.put("workloadpriorityclasses", {"metadata": {"name": "high"}, "value": 7})
        async with cluster.operator(kueue=True):
            for name, (given, wanted) in cases.items():
                await cluster.api.put("backupsyncjobs", queued(name=name, **given))
                spec = await cluster.until("a Workload", partial(spec_of, FakeKueue(cluster.api, name)))
                reference = spec["priorityClassRef"]
                assert (reference["kind"], reference["name"], spec["priority"]) == wanted

    run(body)


def test_a_running_job_changes_its_workload_priority_class(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        for name, value in (("low", 1), ("high", 7)):
            await cluster.api.put("workloadpriorityclasses", {"metadata": {"name": name}, "value": value})
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, labels={PRIORITY: "low"}, **DURABLE)
            await relabel(cluster, PRIORITY, "high")
            await cluster.until("the new priority", lambda: spec_of(kueue)["priority"] == 7)
            assert (kueue.condition("Admitted"), cluster.state()) == ("True", "Running")

    run(body)


@pytest.mark.parametrize("label", [None, "team-b"])
def test_a_running_job_stays_in_its_queue_when_its_label_changes(
    run: Callable[..., Any], label: str | None
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **DURABLE)
        await relabel(cluster, QUEUE, label)
        async with cluster.operator(kueue=True):
            assert (await successor_of_a_crash(cluster))["spec"]["nodeSelector"] == {"pool": "spot"}
            (message,) = await cluster.until("the warning", lambda: event_messages(cluster, "QueueUnchanged"))
            assert "stays in queue team-a" in message
            assert (spec_of(kueue)["queueName"], kueue.condition("Admitted")) == ("team-a", "True")

            await kueue.preempt()
            await cluster.until("the quota is released", lambda: kueue.condition("QuotaReserved") == "False")
            await cluster.quiet()
            assert (cluster.state(), cluster.running_pods()) == ("Queued", set())
            assert spec_of(kueue)["queueName"] == (label or "team-a")

            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until("it leaves its queue", lambda: kueue.workload is None)
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": False}}})
            await cluster.until("the change", lambda: kueue.workload if label else cluster.running_pods())

    run(body)


def test_the_label_of_a_waiting_job_counts_at_once(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = FakeKueue(cluster.api)
            await cluster.api.put("backupsyncjobs", queued(**DURABLE))
            await cluster.until("a Workload", lambda: kueue.workload)
            await kueue.reserve()
            await cluster.until("quota", lambda: "reserved" in cluster.status().get("message", ""))
            await relabel(cluster, QUEUE, "team-b")
            await cluster.until("the other queue", lambda: spec_of(kueue).get("queueName") == "team-b")
            assert kueue.condition("QuotaReserved") == "", "Kueue refuses to move a reservation"
            await relabel(cluster, QUEUE, None)
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert kueue.workload is None

            await relabel(cluster, QUEUE, "team-a")
            await cluster.until("it waits for its turn", lambda: cluster.state() == "Queued")

    run(body)


@pytest.mark.parametrize("name", ["backup-worker", "a-worker-0-1"])
def test_the_aggregator_is_not_counted_as_a_worker_because_of_the_job_name(
    run: Callable[..., Any], name: str
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, name=name, **DURABLE)
            await cluster.api.change("backupsyncjobs", name, {"spec": {"aggregation": {"workers": 1}}})
            given = [{"name": "worker", "count": 1}]
            await cluster.until("the quota is released", lambda: kueue.status.get("reclaimablePods") == given)

    run(body)


def test_a_workload_that_was_restored_without_its_owner_is_replaced(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        meta = {"name": "digits-backupsync", "labels": names.job_labels("digits", "old")}
        await cluster.api.put("workloads", {"metadata": meta, "spec": {"queueName": "earlier"}})
        async with cluster.operator(kueue=True):
            kueue = FakeKueue(cluster.api)
            await cluster.api.put("backupsyncjobs", queued())
            await cluster.until("its own Workload", lambda: spec_of(kueue).get("queueName") == "team-a")

    run(body)
