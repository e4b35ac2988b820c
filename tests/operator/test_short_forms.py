"""The operator resolves the short forms, so a job gets the same objects as with their long forms."""

import pytest
from pod_rendering import context_of

from backupsync.lifecycle.types import ReplicaId
from backupsync_operator.render import claim, pod

WORKER = ReplicaId("worker", 0, 1)
AGGREGATOR = ReplicaId("aggregator", 0, 1)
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
