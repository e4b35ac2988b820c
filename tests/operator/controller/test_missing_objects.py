"""A missing ConfigMap is named with its field and a remedy, from the events of Kubernetes."""

import asyncio

import pytest
from message_facts import mentions

from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync_operator.controller.claim_diagnosis import explain_config_map
from backupsync_operator.k8s.pod_observer import EVENT_READ_SECONDS, PodEvents

NO_CONFIG_MAP = 'MountVolume.SetUp failed for volume "code" : configmap "my-code" not found'
MOUNTING = {"template": {"spec": {"volumes": [{"name": "code", "configMap": {"name": "my-code"}}]}}}


def unmounted(role, message=NO_CONFIG_MAP):
    return Replica(id=ReplicaId(role, 0, 1), phase="Pending", reason="FailedMount", message=message)


@pytest.mark.parametrize(
    ("role", "spec", "field"),
    [
        ("worker", {"program": {"configMap": "my-code"}}, "spec.program.configMap"),
        ("worker", {"program": {"configMap": "other"}, "worker": MOUNTING}, "spec.worker.template"),
        ("aggregator", {"worker": MOUNTING, "aggregator": MOUNTING}, "spec.aggregator.template"),
        ("shard", {"aggregator": MOUNTING, "shard": MOUNTING}, "spec.shard.template"),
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


class NoEvents:
    """An API server without events, which records whose were requested."""

    def __init__(self):
        self.requested = []

    async def select(self, _kind, _namespace, fields):
        self.requested.append(fields.removeprefix("involvedObject.uid="))
        return []


def test_many_starting_shards_do_not_delay_the_events_of_the_first_worker():
    ids = [ReplicaId(role, rank, 1) for role in ("shard", "worker") for rank in range(128)]
    ids = [ReplicaId("aggregator", 0, 1), *ids]
    replicas = [Replica(id=id_, phase="Pending", node="a", pod=f"{id_.role}-{id_.rank}") for id_ in ids]
    pods = {replica.pod: {"metadata": {"namespace": "team", "uid": replica.pod}} for replica in replicas}
    api = NoEvents()
    asyncio.run(PodEvents().refresh(api, replicas, pods, EVENT_READ_SECONDS))
    assert api.requested == ["aggregator-0", "shard-0", "worker-0", "shard-1"]
