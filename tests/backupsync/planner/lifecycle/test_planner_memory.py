"""The warning about the memory of the aggregator and the shards, and the message after an OOM kill."""

import re

import pytest
import yaml
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.analysis.memory_needs import ContainerMemory, MemoryNeeds

NEEDS = MemoryNeeds(aggregator_mebibytes=320, shard_mebibytes=2400, shards=2)
LIMIT_RANGE = ContainerMemory("256Mi", "512Mi")


class SizedWorld(World):
    """Its aggregator reports `needs`, and its pods have their template's memory or else `default`."""

    def __init__(self, needs=NEEDS, default=LIMIT_RANGE, **policy):
        super().__init__(**policy)
        self.aggregation["shards"] = 2
        self.pods = True
        self.needs = needs
        self.default = default

    def observe(self):
        observed = super().observe()
        return structs.replace(
            observed,
            replicas=tuple(
                structs.replace(pod, memory=self._memory(pod.id.role)) for pod in observed.replicas
            ),
            aggregator=observed.aggregator and structs.replace(observed.aggregator, memory_needs=self.needs),
        )

    def _memory(self, role):
        return ContainerMemory.in_spec(self.job.spec, role) if role in self.sections else self.default


def test_one_warning_has_both_roles_and_is_not_repeated_when_pods_are_replaced():
    world = SizedWorld().up()
    for lost in (world.shard(0), world.shard(1)):
        world.vanish(lost)
    world.settle()
    world.vanish(world.epoch)
    world.settle()

    (event,) = world.events("MemoryTooLow")
    assert mentions(event.message, "320Mi", "2400Mi", "request of 256Mi", "limit of 512Mi", "Suspend")
    assert [remark.message for remark in world.status.remarks] == [event.message]


def test_following_the_warning_ends_it():
    world = SizedWorld().up()
    (event,) = world.events("MemoryTooLow")
    world.policy["suspend"] = True
    world.settle()
    world.sections = yaml.safe_load("\n".join(re.findall(r"`(.+?)`", event.message)))
    world.policy["suspend"] = False
    world.settle()

    assert (world.status.phase, world.status.remarks) == ("Running", ())
    assert world.events("MemoryTooLow") == [event]


@pytest.mark.parametrize(
    ("memory", "warns"),
    [(("", ""), True), (("2399Mi", "8Gi"), True), (("2400M", ""), True), (("2400Mi", ""), False)],
)
def test_the_request_must_cover_the_need(memory, warns):
    assert bool(SizedWorld(default=ContainerMemory(*memory)).up().events("MemoryTooLow")) is warns


def test_a_need_that_grows_is_reported_again():
    world = SizedWorld().up()
    world.needs = structs.replace(NEEDS, shard_mebibytes=3000)
    world.reconcile()
    _, event = world.events("MemoryTooLow")
    assert "3000Mi" in event.message
    assert len(world.status.remarks) == 1


@pytest.mark.parametrize(
    ("needs", "pods"), [(structs.replace(NEEDS, is_tiny=True), True), (None, True), (NEEDS, False)]
)
def test_a_tiny_model_an_unknown_one_and_a_local_run_get_no_warning(needs, pods):
    world = SizedWorld(needs)
    world.pods = pods
    assert not world.up().events("MemoryTooLow")


def test_a_killed_shard_gets_the_values_even_from_an_earlier_aggregator():
    world = SizedWorld().up()
    world.needs = None
    world.vanish(world.epoch)
    world.settle()
    world.oom(world.shard(1))
    world.reconcile()
    assert mentions(world.events("ShardReplaced")[-1].message, "limit of 512Mi", *NEEDS.manifest_lines())


def test_an_aggregator_that_is_killed_before_any_poll_leaves_the_values():
    world = SizedWorld(None, backoffLimit=0).up()
    world.exit(world.epoch, 137, NEEDS.describe())
    world.reconcile()
    assert mentions(world.condition("Failed").message, "out of memory", *NEEDS.manifest_lines())
    assert world.events("MemoryTooLow")


@pytest.mark.parametrize(("resource", "has_values"), [("memory", True), ("ephemeral-storage", False)])
def test_so_does_an_eviction_for_memory(resource, has_values):
    world = SizedWorld().up()
    shard = world.shard(1)
    world.replicas[shard] = structs.replace(world.replicas[shard], disruption="Evicted")
    world.exit(shard, 137, f"The node was low on resource: {resource}.")
    world.reconcile()
    assert ("2400Mi" in world.events("ShardReplaced")[-1].message) is has_values
    assert world.status.shard_histories[1].crashes == 0


def test_a_pod_that_had_more_than_the_estimate_is_not_told_to_lower_it():
    world = SizedWorld(default=ContainerMemory("4Gi", "4Gi")).up()
    world.oom(world.shard(1))
    world.reconcile()
    message = world.events("ShardReplaced")[-1].message
    assert mentions(message, "limit of 4Gi", "2400Mi", "more memory", "spec.shard.template")
    assert "requests:" not in message


@pytest.mark.parametrize(
    ("large_container", "needs_more"), [("", False), ("sidecar", False), ("aggregator", True)]
)
def test_an_evicted_pod_with_enough_memory_needs_more_only_if_it_exceeded_its_request(
    large_container, needs_more
):
    world = SizedWorld(default=ContainerMemory("4Gi")).up()
    eviction = "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. "
    if large_container:
        eviction += f"Container {large_container} was using 5Gi, request is 4Gi, has larger consumption"
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], disruption="Evicted")
    world.exit(world.epoch, 137, eviction)
    world.reconcile()
    message = world.events("AggregatorReplaced")[-1].message
    assert mentions(message, "request of 4Gi", "320Mi")
    if needs_more:
        assert mentions(message, "more than it requested", "spec.aggregator.template")
    else:
        assert mentions(message, "is enough", "other containers")
        assert "spec." not in message
