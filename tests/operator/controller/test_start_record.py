"""A job's images and defaults are fixed when it starts or resumes, also if f588b6e8 started it."""

import base64
import json

import msgspec
import pytest
from documents import Object, merged
from kubernetes_fakes.operator_cluster import Cluster, forever, job, settings
from kubernetes_fakes.pod_rendering import container, environment
from tools import ROOT

from backupsync.protocol.launch_config import AggregatorLaunch, WorkerLaunch
from backupsync.spec import defaults
from backupsync_operator.controller.job_secret_keys import FIELD, job_key_id

STORED = ROOT / "tests/versions/data/f588b6e8/cluster"
STORED_IMAGES = {
    "aggregator": "localhost/backupsync-aggregator:0.1.0",
    "worker": "localhost/backupsync-worker:0.1.0",
}
UPGRADED = {"worker_image": "example/worker:2", "aggregator_image": "example/aggregator:2"}
UPGRADED_IMAGES = {"worker": "example/worker:2", "aggregator": "example/aggregator:2"}
DROPPED = "aggregation.droppedBatches"
OPERATOR_KEY = {
    "metadata": {"name": settings().key_secret, "namespace": settings().lease_namespace},
    "data": {FIELD: base64.b64encode(bytes(32).hex().encode()).decode()},
}
LAUNCHES = {"worker": WorkerLaunch, "aggregator": AggregatorLaunch}


@pytest.fixture
def default_to(monkeypatch):
    """Give the operator other defaults, as a later version may have."""

    def change(values: Object) -> None:
        rules = [rule._replace(choose=lambda *_, path=rule.path: values.get(path)) for rule in defaults.RULES]
        monkeypatch.setattr(defaults, "RULES", rules)

    return change


def own_image(role: str, image: str, **fields: object) -> Object:
    return {role: {"template": {"spec": {"containers": [{"name": role, "image": image}]}}, **fields}}


def stored(file: str) -> Object:
    document = json.loads((STORED / file).read_text())
    for resource in document.get("items", [document]):
        resource["metadata"]["namespace"] = "default"
        if resource["kind"] == "Pod":
            del resource["status"]  # the fake kubelet runs it, at an address of its own
    return document


def stored_pod(name: str, role: str) -> Object:
    children = stored(f"{name}.children.json")["items"]
    return next(
        child
        for child in children
        if child["metadata"]["name"].startswith(f"{name}-{role}-") and child["kind"] == "Pod"
    )


async def restore(cluster: Cluster, resource: Object, children: list[Object]) -> None:
    """Put a stored job into the cluster, with its pods running and a key that the operator has."""
    await cluster.api.put("secrets", OPERATOR_KEY, settings().lease_namespace)
    resource["status"]["memory"]["key"]["id"] = job_key_id(bytes(32), resource["metadata"]["uid"])
    await cluster.api.put("backupsyncjobs", resource)
    for child in children:
        await cluster.api.put(f"{child['kind'].lower()}s", child)
    await cluster.until(
        "the pods run", lambda: all(pod.get("status", {}).get("podIP") for pod in cluster.api.all("pods"))
    )


async def edit(cluster: Cluster, spec: Object, name: str = "digits") -> None:
    await cluster.api.change("backupsyncjobs", name, {"spec": spec})


async def pod_named(cluster: Cluster, name: str) -> Object:
    return await cluster.until(name, lambda: cluster.api.get("pods", name))


async def train(cluster: Cluster, manifest: Object) -> None:
    async with cluster.operator():
        await cluster.api.put("backupsyncjobs", manifest)
        await cluster.until("training", lambda: cluster.state() == "Running")


async def suspend(cluster: Cluster) -> None:
    await edit(cluster, {"runPolicy": {"suspend": True}})
    await cluster.until("the suspension", lambda: cluster.state() == "Suspended")


def test_the_record_is_stored_before_the_first_pod(run, default_to):
    async def body(cluster: Cluster) -> None:
        default_to({DROPPED: "Requeue"})
        await train(cluster, job(**forever()))
        changes = list(cluster.api.store.since(0))
        first_pod = next(index for index, change in enumerate(changes) if change.key[0] == "pods")
        before = [change.new for change in changes[:first_pod] if change.key[0] == "backupsyncjobs"]
        assert before[-1]["status"]["defaults"][DROPPED] == "Requeue"
        assert before[-1]["status"]["images"]["worker"] == "example/worker:1"
        for role, name in (("aggregator", "digits-aggregator-1"), ("worker", "digits-worker-0-1")):
            pod = cluster.api.get("pods", name)
            launched = environment(pod, LAUNCHES[role]).parsed_job
            assert launched.spec.aggregation.dropped_batches == "Requeue"
            assert launched.is_default(DROPPED)
            assert not [label for label in pod["metadata"]["labels"] if label.startswith("defaults.")]

    run(body)


def test_an_upgrade_changes_a_job_only_when_it_resumes(run, default_to):
    async def body(cluster: Cluster) -> None:
        default_to({DROPPED: "Requeue", "checkpoint.everySeconds": 300})
        await train(cluster, job(**forever(durable=True)))
        default_to({DROPPED: "Discard", "checkpoint.everySeconds": 77})
        async with cluster.operator(**UPGRADED):
            await edit(cluster, {"checkpoint": {"everyIterations": 9}})
            await cluster.until("the edit", lambda: cluster.status()["observedGeneration"] == 2)
            await cluster.api.gone("pods", "digits-aggregator-1")
            replacement = await pod_named(cluster, "digits-aggregator-2")
            spec = environment(replacement, AggregatorLaunch).parsed_job.spec
            assert container(replacement, "aggregator")["image"] == "example/aggregator:1"
            assert spec.aggregation.dropped_batches == "Requeue"
            assert (spec.checkpoint.every_seconds, spec.checkpoint.every_iterations) == (None, 9)

            await suspend(cluster)
            assert cluster.status()["defaults"][DROPPED] == "Requeue"
            await edit(cluster, {"runPolicy": {"suspend": False}})
            resumed = environment(await pod_named(cluster, "digits-aggregator-3"), AggregatorLaunch)
            assert resumed.parsed_job.spec.aggregation.dropped_batches == "Discard"
            assert cluster.status()["images"] == UPGRADED_IMAGES

    run(body)


@pytest.mark.parametrize(
    ("templates", "change", "images", "dropped"),
    [
        (own_image("worker", "mine:1"), {}, ("mine:1", "example/aggregator:1"), "Requeue"),
        (own_image("aggregator", "mine:1"), {}, ("example/worker:1", "mine:1"), "Requeue"),
        (own_image("shard", "mine:1"), {}, ("example/worker:1", "example/aggregator:1"), "Requeue"),
        (
            own_image("worker", "mine:1"),
            own_image("worker", "mine:2"),
            ("mine:2", "example/aggregator:2"),
            "Discard",
        ),
        (
            own_image("worker", "torch:2", installBackupSync=True),
            {},
            ("torch:2", "example/aggregator:2"),
            "Discard",
        ),
    ],
    ids=["worker", "aggregator", "shard", "changed", "without BackupSync"],
)
def test_an_own_image_with_backupsync_keeps_the_record_until_it_is_changed(
    run, default_to, templates, change, images, dropped
):
    async def body(cluster: Cluster) -> None:
        default_to({DROPPED: "Requeue"})
        await train(cluster, job(**forever(durable=True), **templates))
        default_to({DROPPED: "Discard"})
        async with cluster.operator(**UPGRADED):
            await suspend(cluster)
            await edit(cluster, change)
            await cluster.quiet()
            await edit(cluster, {"runPolicy": {"suspend": False}})
            aggregator = await pod_named(cluster, "digits-aggregator-2")
            recorded = cluster.status()["images"]
            assert (recorded["worker"], recorded["aggregator"]) == images
            assert container(aggregator, "aggregator")["image"] == images[1]
            assert (
                environment(aggregator, AggregatorLaunch).parsed_job.spec.aggregation.dropped_batches
                == dropped
            )

    run(body)


def paths(value: object, at: str = "") -> set[str]:
    """The dotted paths of all keys in nested mappings."""
    if not isinstance(value, dict):
        return set()
    return {path for key, item in value.items() for path in (at + key, *paths(item, f"{at}{key}."))}


@pytest.mark.parametrize("name", ["runs", "ddp"])
def test_a_job_that_f588b6e8_started_keeps_its_pods_and_gets_no_new_default(run, default_to, name):
    async def body(cluster: Cluster) -> None:
        default_to({DROPPED: "Requeue", "aggregation.overlapForward": True, "aggregation.shards": "Auto"})
        await restore(cluster, stored(f"{name}.job.json"), stored(f"{name}.children.json")["items"])
        pods = cluster.pods()
        async with cluster.operator(**UPGRADED):
            await cluster.until("the record", lambda: "defaults" in cluster.status(name))
            await cluster.quiet()
        assert (cluster.status(name)["defaults"], cluster.status(name)["images"]) == ({}, STORED_IMAGES)
        assert cluster.pods() == pods

    run(body)


@pytest.mark.parametrize("name", ["runs", "ddp"])
@pytest.mark.parametrize("lost", ["worker", "aggregator"])
def test_a_job_that_f588b6e8_started_replaces_a_pod_with_one_like_it(run, default_to, name, lost):
    resource = stored(f"{name}.job.json")
    old_pod = stored_pod(name, lost)

    def successor(cluster: Cluster) -> Object | None:
        return next((pod for pod in cluster.api.all("pods") if f"-{lost}-" in pod["metadata"]["name"]), None)

    async def body(cluster: Cluster) -> None:
        default_to({DROPPED: "Requeue", "aggregation.overlapForward": True, "aggregation.shards": "Auto"})
        children = stored(f"{name}.children.json")["items"]
        await restore(cluster, resource, [child for child in children if child != old_pod])
        kept = cluster.pods()
        async with cluster.operator(**UPGRADED):
            new_pod = await cluster.until("a replacement", lambda: successor(cluster))
            assert (cluster.status(name)["defaults"], cluster.status(name)["images"]) == ({}, STORED_IMAGES)
            assert kept <= cluster.pods()
        old_main, new_main = (container(pod, lost) for pod in (old_pod, new_pod))
        assert (new_main["image"], new_main["command"]) == (old_main["image"], old_main["command"])
        old, new = (environment(pod, LAUNCHES[lost]) for pod in (old_pod, new_pod))
        known = paths(resource["spec"]) | paths(old.manifest["spec"])
        assert paths(new.manifest["spec"]) <= known, "the old image refuses any other field"
        added = msgspec.to_builtins(new).keys() - msgspec.to_builtins(old).keys()
        # The old image ignores this field of the launch, and restarts with the current code as it always has.
        assert added == ({"program_copies"} if (name, lost) == ("ddp", "worker") else set())
        for section in ("program", "aggregation", "training", "stragglers", "security", "run_policy"):
            assert getattr(new.parsed_job.spec, section) == getattr(old.parsed_job.spec, section)

    run(body)


def test_a_job_without_a_record_gets_the_values_of_its_aggregators_pod(run, default_to):
    """The CRD of f588b6e8 let the user remove `droppedBatches: Discard` from a running job."""
    aggregator = stored_pod("runs", "aggregator")
    (variable,) = (
        v for v in container(aggregator, "aggregator")["env"] if v["name"] == "BACKUPSYNC_AGGREGATOR"
    )
    launch = merged(
        json.loads(variable["value"]), {"manifest": {"spec": {"aggregation": {"droppedBatches": "Discard"}}}}
    )
    variable["value"] = json.dumps(launch)
    resource = stored("runs.job.json")
    del resource["spec"]["stragglers"]["mode"]

    async def body(cluster: Cluster) -> None:
        default_to({DROPPED: "Requeue", "stragglers.mode": "Enforce"})
        await restore(cluster, resource, [aggregator])
        async with cluster.operator(**UPGRADED):
            recorded = await cluster.until("the record", lambda: cluster.status("runs").get("defaults"))
        assert recorded == {DROPPED: "Discard", "stragglers.mode": "Observe"}

    run(body)


@pytest.mark.parametrize("has_own_image", [False, True])
def test_a_job_that_f588b6e8_suspended_gets_the_new_defaults_unless_it_has_its_own_image(
    run, default_to, has_own_image
):
    resource = stored("suspended.job.json")
    if has_own_image:
        resource["spec"]["worker"]["template"]["spec"]["containers"][0]["image"] = "mine:1"
        resource["status"]["images"]["worker"] = "mine:1"
    images_before = dict(resource["status"]["images"])

    async def body(cluster: Cluster) -> None:
        default_to({"aggregation.overlapForward": True})
        await restore(cluster, resource, [])
        async with cluster.operator(**UPGRADED):
            await cluster.quiet()
            assert cluster.status("suspended")["images"] == images_before
            await edit(cluster, {"runPolicy": {"suspend": False}}, "suspended")
            aggregator = await pod_named(cluster, "suspended-aggregator-2")
            overlaps = environment(aggregator, AggregatorLaunch).parsed_job.spec.aggregation.overlap_forward
            assert bool(overlaps) is not has_own_image
            assert cluster.status("suspended")["images"] == (
                images_before if has_own_image else UPGRADED_IMAGES
            )

    run(body)
