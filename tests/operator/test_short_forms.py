"""The operator resolves the short forms, so a job gets the same objects as with their long forms."""

import pytest
from pod_rendering import context_of, resource

from backupsync.lifecycle.types import ReplicaId
from backupsync_operator.render import claim, pod

WORKER = ReplicaId("worker", 0, 1)
AGGREGATOR = ReplicaId("aggregator", 0, 1)
CHIEF = ReplicaId("chief", 0, 1)
WITH_CHIEF = {"program": {"script": "train.py", "chief": True}, "training": {}}
WITH_DDP = {"program": {"script": "train.py", "ddp": True}, "training": {}}


@pytest.mark.parametrize("kind", [{}, WITH_CHIEF, WITH_DDP])
def test_storage_gives_the_claim_and_the_pods_of_its_long_form(kind):
    template = {"spec": {"resources": {"requests": {"storage": "10Gi"}}}}
    short = context_of(kind | {"checkpoint": {"storage": "10Gi"}})
    long = context_of(kind | {"checkpoint": {"volumeClaimTemplate": template}})
    assert claim(short) is not None
    assert claim(short) == claim(long)
    for replica in (WORKER, AGGREGATOR):
        assert pod(short, replica) == pod(long, replica)


@pytest.mark.parametrize(
    ("kind", "replica"),
    [({}, WORKER), ({}, AGGREGATOR), (WITH_CHIEF, WORKER), (WITH_CHIEF, CHIEF), (WITH_DDP, WORKER)],
)
def test_a_config_map_gives_the_pods_of_its_long_form(kind, replica):
    mount = {"name": "program", "mountPath": "/program", "readOnly": True}
    pod_spec = {
        "containers": [{"name": "worker", "volumeMounts": [mount]}],
        "volumes": [{"name": "program", "configMap": {"name": "my-code"}}],
    }
    short = context_of(kind | {"program": resource(kind)["spec"]["program"] | {"configMap": "my-code"}})
    long = context_of(kind | {"worker": {"template": {"spec": pod_spec}}})
    assert pod(short, replica) == pod(long, replica)


def test_a_chief_may_replace_the_config_map_by_its_own_volume():
    own = {"name": "program", "configMap": {"name": "chiefs-code"}}
    program = WITH_CHIEF["program"] | {"configMap": "my-code"}
    spec = WITH_CHIEF | {"program": program, "chief": {"template": {"spec": {"volumes": [own]}}}}
    volumes = pod(context_of(spec), CHIEF)["spec"]["volumes"]
    assert [volume for volume in volumes if volume["name"] == "program"] == [own]
