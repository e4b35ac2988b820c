"""An aggregator that exits on SIGTERM does not dismiss its workers, which continue with the next epoch."""

import pytest
from msgspec import structs

from backupsync.protocol.control_api import TERMINATED


def dismissed(world):
    return [member.dismissed for member in world.status.members]


def terminate(world):
    """The aggregator exits on SIGTERM, and the kubelet passes on its final status."""
    world.finish("Suspended", TERMINATED)
    final = world.aggregator.status()
    id_ = world.epoch
    world.exit(id_, 0)
    world.replicas[id_] = structs.replace(world.replicas[id_], final_status=final)


def test_its_workers_stay_and_none_is_restarted(make_world, actions_of):
    world = make_world(workers=1, backups=1).up()
    terminate(world)
    result = world.reconcile()
    assert actions_of(result) == ["Start aggregator-2"]
    assert dismissed(world) == [False, False]
    world.settle()
    assert world.status.phase == "Running"
    assert [(m.rank, m.attempt) for m in world.status.members] == [(0, 1), (1, 1)]


def test_without_its_final_status_a_worker_that_joins_the_next_epoch_was_not_dismissed(
    make_world, actions_of
):
    world = make_world(workers=1, backups=1).up()
    world.exit(world.epoch, 0)
    world.reconcile()
    assert dismissed(world) == [True, True]
    world.settle()
    assert dismissed(world) == [False, False]
    world.exit(world.worker(0), 0)
    assert actions_of(world.reconcile()) == [], "it may be the job's end: it is waited for"


def test_a_worker_that_has_not_joined_the_next_epoch_may_have_been_dismissed(make_world):
    world = make_world(workers=1, backups=1).up()
    world.exit(world.epoch, 0)
    world.reconcile()
    world.freeze(world.worker(1))
    for _ in range(3):
        world.reconcile()
        world.boot()
    assert dismissed(world) == [False, True]


@pytest.mark.parametrize("pods", [True, False])
def test_a_worker_that_hangs_between_epochs_is_replaced_although_the_new_one_never_saw_it(make_world, pods):
    world = make_world(workers=2, backups=0)
    world.pods = pods
    world.up()
    terminate(world)
    world.freeze(world.worker(1))
    world.settle()
    assert [(m.rank, m.attempt) for m in world.status.members] == [(0, 1), (1, 2)]
    assert world.condition("Ready").status == "True"
