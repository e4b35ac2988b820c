"""An image with another version of BackupSync fails every kind of job at once, also one that trains."""

import pytest
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.errors import VERSION_REMEDY
from backupsync.runtime.exit_codes import Exit

CONFLICT = f"the aggregator speaks protocol 18, but a worker speaks protocol 17; {VERSION_REMEDY}"


@pytest.fixture(params=["server", "ddp"])
def world(request) -> World:
    world = World(2, 1)
    world.pods = True
    if request.param == "ddp":
        world.sections = {"program": {"script": "train.py", "ddp": True, "resumes": True}, "training": {}}
    return world.up()


def assert_failed_without_a_retry(world: World) -> None:
    before = set(world.replicas)
    world.reconcile()
    assert set(world.replicas) <= before
    world.settle()
    assert world.condition("Failed").reason == "BadConfiguration"
    assert CONFLICT in world.condition("Failed").message


def test_a_worker_that_only_the_aggregator_reports(world, monkeypatch):
    observe = world.observe

    def with_conflict():
        observed = observe()
        status = observed.aggregator and structs.replace(observed.aggregator, version_conflict=CONFLICT)
        return structs.replace(observed, aggregator=status)

    monkeypatch.setattr(world, "observe", with_conflict)
    assert_failed_without_a_retry(world)


@pytest.mark.parametrize("role", ["worker", "aggregator"])
def test_a_process_that_exits_before_its_first_gradient(world, role):
    world.exit(world.worker(1) if role == "worker" else world.epoch, Exit.CONFIGURATION, CONFLICT)
    assert_failed_without_a_retry(world)
