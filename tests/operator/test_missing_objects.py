"""A missing ConfigMap or StorageClass is named with its field and a remedy, from the events of Kubernetes."""

import asyncio

import pytest
from message_facts import mentions
from operator_cluster import forever, job

from backupsync.lifecycle.types import Replica, ReplicaId
from backupsync_operator.controller.missing_objects import (
    describe_missing_class,
    explain_claim,
    explain_config_map,
)
from backupsync_operator.k8s.pod_observer import EVENT_READ_SECONDS, PodEvents

NO_CONFIG_MAP = 'MountVolume.SetUp failed for volume "code" : configmap "my-code" not found'
NO_SUCH_CLASS = 'storageclass.storage.k8s.io "fast" not found'
NO_CLASS_SET = "no persistent volumes available for this claim and no storage class is set"
UNBOUND = "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims."
MOUNTING = {"template": {"spec": {"volumes": [{"name": "code", "configMap": {"name": "my-code"}}]}}}
CLAIM = {"metadata": {"name": "digits-checkpoint", "namespace": "team", "uid": "claim"}}
SHORT = {"checkpoint": {"storage": "10Gi"}}


def long_form(**spec):
    size = {"resources": {"requests": {"storage": "1Gi"}}}
    return {"checkpoint": {"volumeClaimTemplate": {"spec": size | spec}}}


def unmounted(role, message=NO_CONFIG_MAP):
    return Replica(id=ReplicaId(role, 0, 1), phase="Pending", reason="FailedMount", message=message)


@pytest.mark.parametrize(
    ("role", "spec", "field"),
    [
        ("worker", {"program": {"configMap": "my-code"}}, "spec.program.configMap"),
        ("worker", {"program": {"configMap": "other"}, "worker": MOUNTING}, "spec.worker.template"),
        ("aggregator", {"worker": MOUNTING, "aggregator": MOUNTING}, "spec.aggregator.template"),
        ("chief", {"worker": MOUNTING}, "spec.worker.template"),
        ("chief", {"worker": MOUNTING, "chief": MOUNTING}, "spec.chief.template"),
        ("shard", {"aggregator": MOUNTING}, "spec.aggregator.template"),
    ],
)
def test_a_missing_config_map_is_named_with_the_field_that_the_user_wrote(role, spec, field):
    message = explain_config_map(unmounted(role), spec, "team").message
    assert mentions(message, field, "kubectl create configmap my-code -n team --from-file=")


@pytest.mark.parametrize(
    ("message", "spec"),
    [
        (NO_CONFIG_MAP, {}),
        ('MountVolume.SetUp failed for volume "code" : failed to sync configmap cache', {"worker": MOUNTING}),
        ('MountVolume.SetUp failed for volume "code" : secret "my-code" not found', {"worker": MOUNTING}),
    ],
)
def test_other_failed_mounts_keep_the_kubelets_message(message, spec):
    assert explain_config_map(unmounted("worker", message), spec, "team").message == message


@pytest.mark.parametrize(
    ("event", "spec", "facts"),
    [
        (NO_CLASS_SET, SHORT, ["spec.checkpoint.storage", "no default StorageClass", "kubectl annotate"]),
        (NO_CLASS_SET, long_form(), ["no default StorageClass", "kubectl annotate"]),
        (NO_CLASS_SET, long_form(storageClassName=""), ["is empty", "PersistentVolume"]),
        (NO_SUCH_CLASS, long_form(storageClassName="fast"), ['StorageClass "fast" does not exist']),
    ],
)
def test_a_missing_class_is_named_with_the_field_that_the_user_wrote(event, spec, facts):
    message = describe_missing_class(CLAIM, event, spec)
    assert mentions(message, "digits-checkpoint", *facts, "storageClassName", "kubectl get storageclass")
    assert ("spec.checkpoint.storage" in message) == (spec is SHORT)


@pytest.mark.parametrize(
    ("scheduler", "event", "facts"),
    [
        (
            UNBOUND,
            "ReadWriteMany is not supported",
            ["unbound immediate", "digits-checkpoint", "ReadWriteMany"],
        ),
        (UNBOUND, "", []),
        ("0/2 nodes are available: 2 Insufficient cpu.", NO_CLASS_SET, []),
    ],
)
def test_another_cause_of_an_unbound_claim_follows_the_schedulers_message(scheduler, event, facts):
    replica = Replica(
        id=ReplicaId("worker", 0, 1), phase="Pending", reason="Unschedulable", message=scheduler
    )
    message = explain_claim(replica, CLAIM, event, SHORT).message
    assert mentions(message, *facts) if facts else message == scheduler


class GivenEvents:
    """An API server that lists the same events for every object, and records whose were requested."""

    def __init__(self, *messages):
        self.messages = list(messages)
        self.requested = []

    async def select(self, _kind, _namespace, fields):
        self.requested.append(fields.removeprefix("involvedObject.uid="))
        return [
            {"metadata": {"resourceVersion": version}, "message": message}
            for version, message in enumerate(self.messages)
        ]


def test_the_newest_event_of_a_claim_is_read_once_in_each_interval():
    api = GivenEvents(NO_CLASS_SET)
    events = PodEvents()
    claim = {"metadata": CLAIM["metadata"] | {"creationTimestamp": "1970-01-01T00:01:40Z"}}

    def message_after(intervals):
        return asyncio.run(events.claim_message(api, claim, 100 + intervals * EVENT_READ_SECONDS))

    assert message_after(0.9) == ""
    assert message_after(1) == NO_CLASS_SET
    api.messages.append("provisioning")
    assert message_after(1.9) == NO_CLASS_SET
    assert message_after(2) == "provisioning"
    assert api.requested == ["claim", "claim"]


def test_many_starting_shards_do_not_delay_the_events_of_the_first_worker():
    ids = [ReplicaId(role, rank, 1) for role in ("shard", "worker") for rank in range(128)]
    ids = [ReplicaId("aggregator", 0, 1), ReplicaId("chief", 0, 1), *ids]
    replicas = [Replica(id=id_, phase="Pending", node="a", pod=f"{id_.role}-{id_.rank}") for id_ in ids]
    pods = {replica.pod: {"metadata": {"namespace": "team", "uid": replica.pod}} for replica in replicas}
    api = GivenEvents()
    asyncio.run(PodEvents().refresh(api, replicas, pods, EVENT_READ_SECONDS))
    assert api.requested == ["aggregator-0", "chief-0", "shard-0", "worker-0"]


async def lose_class(cluster, pod):
    """Do what Kubernetes does for the job's claim and its pod if the claim's class does not exist."""
    await cluster.until("the pod", lambda: cluster.api.get("pods", pod))
    pending = {"status": {"phase": "Pending"}}
    claim = await cluster.api.change("persistentvolumeclaims", "digits-checkpoint", pending)
    scheduled = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": UNBOUND}
    await cluster.api.change("pods", pod, {"status": {"phase": "Pending", "conditions": [scheduled]}})
    await cluster.until("a condition", lambda: cluster.condition("Accepted"))
    about = {"kind": "PersistentVolumeClaim", "name": "digits-checkpoint", "uid": claim["metadata"]["uid"]}
    event = {"involvedObject": about, "type": "Warning", "reason": "ProvisioningFailed"}
    await cluster.api.put("events", {"metadata": {"name": "failed"}, "message": NO_SUCH_CLASS, **event})


def test_a_job_names_its_missing_class_and_trains_once_its_claim_is_bound(run, monkeypatch):
    monkeypatch.setattr("backupsync_operator.k8s.pod_observer.EVENT_READ_SECONDS", 0.05)

    async def body(cluster):
        cluster.kubelet.runs = lambda pod: "worker" in pod["metadata"]["name"]
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(), **long_form(storageClassName="fast")))
            await lose_class(cluster, "digits-aggregator-1")
            await cluster.until("the class", lambda: '"fast"' in cluster.condition("Ready")["message"])
            assert cluster.condition("Ready")["reason"] == "Unschedulable"
            cluster.kubelet.runs = lambda _: True
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)


def test_a_job_that_waits_for_its_upload_names_its_missing_class(run, monkeypatch):
    monkeypatch.setattr("backupsync_operator.k8s.pod_observer.EVENT_READ_SECONDS", 0.05)

    async def body(cluster):
        program = {"entrypoint": "digits:Digits", "archive": {"sha256": "a" * 64}}
        async with cluster.operator():
            await cluster.api.put(
                "backupsyncjobs", job(program=program, **long_form(storageClassName="fast"))
            )
            await lose_class(cluster, "digits-upload")
            await cluster.until("the class", lambda: '"fast"' in cluster.condition("Accepted")["message"])
            assert cluster.condition("Accepted")["reason"] == "UploadPending"

    run(body)
