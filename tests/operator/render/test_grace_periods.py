"""The aggregator is told the grace periods that the job's pods really have."""

import pytest
from kubernetes_fakes.pod_rendering import environment, render

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import AggregatorLaunch, PodGracePeriods

FIELD = "terminationGracePeriodSeconds"


def template(seconds):
    return {"template": {"spec": {FIELD: seconds}}}


@pytest.mark.parametrize(
    "sections",
    [{}, {"runPolicy": {"suspendGraceSeconds": 200}}, {"aggregator": template(90), "shard": template(0)}],
)
def test_the_launch_has_the_periods_of_the_rendered_pods(sections):
    spec = {"aggregation": {"workers": 2, "shards": 2}} | sections
    aggregator = render(ReplicaId("aggregator", 0, 1), spec)
    shard = render(ReplicaId("shard", 0, 1), spec)
    assert environment(aggregator, AggregatorLaunch).grace_periods == PodGracePeriods(
        aggregator=aggregator["spec"][FIELD], shard=shard["spec"][FIELD], shard_from_template="shard" in spec
    )


def test_null_leaves_the_period_to_kubernetes():
    aggregator = render(ReplicaId("aggregator", 0, 1), {"aggregator": template(None)})
    assert environment(aggregator, AggregatorLaunch).grace_periods == PodGracePeriods(aggregator=30)
