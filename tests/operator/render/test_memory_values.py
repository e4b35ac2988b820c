"""The values of the warning MemoryTooLow, in real pods."""

from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from kubernetes_fakes.pod_rendering import container, context_of

from backupsync.analysis.memory_needs import ContainerMemory, MemoryNeeds
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_operator.k8s.informer_cache import strip_unused_fields
from backupsync_operator.k8s.kinds import PODS
from backupsync_operator.k8s.pod_observer import replicas
from backupsync_operator.render import pod
from backupsync_operator.render.pod_defaults import PodDefaults

VALUES = Path(__file__).parents[3] / "charts" / "backupsync" / "values.yaml"
NEEDS = MemoryNeeds(aggregator_mebibytes=320, shard_mebibytes=2400, shards=2)
GPU_POOL = {"nodeSelector": {"pool": "gpu"}, "tolerations": [{"key": "gpu", "operator": "Exists"}]}
SPEC = {"aggregation": {"workers": 2, "shards": 2}, "worker": {"template": {"spec": GPU_POOL}}}


def pod_of(role, spec):
    context = context_of(spec)
    chart = PodDefaults.model_validate(yaml.safe_load(VALUES.read_text())[role]["podDefaults"])
    return pod(replace(context, defaults=context.defaults | {role: chart}), ReplicaId(role, 0, 1))


@pytest.mark.parametrize("role", NEEDS.by_role)
def test_pasting_them_changes_only_the_memory(role):
    before = pod_of(role, SPEC)
    after = pod_of(role, SPEC | yaml.safe_load("\n".join(NEEDS.manifest_lines())))

    memory = {"memory": f"{NEEDS.by_role[role]}Mi"}
    cpu = {"cpu": container(before, role)["resources"]["requests"]["cpu"]}
    assert container(after, role)["resources"] == {"requests": cpu | memory, "limits": memory}
    assert ContainerMemory.of(strip_unused_fields(PODS, after), role).covers(NEEDS.by_role[role])
    assert after["spec"] | {"containers": []} == before["spec"] | {"containers": []}


def test_a_killed_aggregator_is_observed_with_its_injected_limit_and_its_estimate():
    made = pod_of("aggregator", SPEC)
    container(made, "aggregator")["resources"]["limits"] = {"memory": "512Mi"}  # as a LimitRange does
    ended = {"exitCode": 137, "reason": "OOMKilled", "message": NEEDS.describe()}
    made["status"] = {"containerStatuses": [{"name": "aggregator", "state": {"terminated": ended}}]}

    (replica,) = replicas([strip_unused_fields(PODS, made)], None, None, 0.0, 60.0)

    assert replica.memory == ContainerMemory("256Mi", "512Mi")
    assert MemoryNeeds.parse(replica.message) == NEEDS


def test_the_limit_of_a_whole_pod_counts():
    spec = {"resources": {"limits": {"memory": "3Gi"}}, "containers": [{"name": "shard"}]}
    cached = strip_unused_fields(PODS, {"metadata": {}, "spec": spec})
    assert ContainerMemory.of(cached, "shard") == ContainerMemory("3Gi", "3Gi")
