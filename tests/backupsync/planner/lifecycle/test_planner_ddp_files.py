"""A DDP job whose workers do not share a volume succeeds only with the files of all of them."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.types.actions import Stop
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import RankFailure, format_rank_failure

LOSSES = {
    "vanished": World.vanish,
    "stopped": lambda world, worker: world.exit(worker, Exit.NOT_COPIED, "was stopped"),
    "node lost": lambda world, worker: world.silence_node(worker, lost=True),
}


def job_with_finished_scripts(*finished: int, **policy) -> World:
    world = World(2, 1, **policy)
    world.pods = True
    world.gathers_files = True
    world.sections = {"program": {"script": "train.py", "ddp": True}, "training": {}}
    world.up()
    for rank in finished:
        report(world, rank, finished=True)
    world.reconcile()
    return world


def report(world: World, rank: int, **fields) -> None:
    members = world.aggregator.members
    members[rank, 1] = structs.replace(members[rank, 1], **fields)


def reconciled_phase(world: World) -> str:
    for _ in range(3):
        world.reconcile()
    return world.status.phase


def stopped_workers(world: World) -> set[int]:
    return {a.replica.rank for a in world.log if isinstance(a, Stop) and a.replica.role == "worker"}


@pytest.mark.parametrize("policy", ["Running", "All"])
def test_a_failed_copy_fails_the_job_at_once_and_its_pods_stay_for_ten_minutes(policy):
    world = job_with_finished_scripts(cleanPodPolicy=policy, ttlSecondsAfterFinished=0)
    world.exit(world.worker(0), Exit.NOT_COPIED, "worker 2: the volume is full")
    assert reconciled_phase(world) == "Failed"
    failed = world.condition("Failed")
    assert failed.reason == "FilesNotCopied"
    assert mentions(failed.message, "backupsync get-files", "10 min", "worker 2: the volume is full")
    world.now += 599
    assert world.reconcile().requeue_after <= 1
    assert (stopped_workers(world), world.deleted) == (set(), False)
    world.now += 1
    world.reconcile()
    assert stopped_workers(world) >= {1, 2}


@pytest.mark.parametrize("loss", LOSSES)
def test_the_loss_of_worker_0_before_the_copy_fails_the_job(loss):
    world = job_with_finished_scripts(0, 1, 2)
    world.exit(world.worker(1), 0)
    LOSSES[loss](world, world.worker(0))
    assert (reconciled_phase(world), world.condition("Failed").reason) == ("Failed", "FilesNotCopied")
    assert not stopped_workers(world)


@pytest.mark.parametrize("loss", LOSSES)
def test_the_loss_of_worker_0_after_the_copy_changes_nothing(loss):
    world = job_with_finished_scripts(0, 1, 2)
    for rank in (1, 2):
        world.exit(world.worker(rank), 0)
    LOSSES[loss](world, world.worker(0))
    assert reconciled_phase(world) == "Succeeded"


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize(("code", "phase"), [(0, "Succeeded"), (Exit.NOT_COPIED, "Failed")])
def test_worker_0_saves_on_after_the_loss_of_a_finished_worker_and_then_decides(loss, code, phase):
    world = job_with_finished_scripts(1, 2)
    world.exit(world.worker(2), 0)
    LOSSES[loss](world, world.worker(1))
    world.now += 86400
    assert (reconciled_phase(world), stopped_workers(world)) == ("Running", set())
    world.exit(world.worker(0), code)
    assert reconciled_phase(world) == phase


def test_the_loss_of_all_workers_before_the_copy_is_no_success():
    world = job_with_finished_scripts(0, 1, 2)
    for rank in range(3):
        world.vanish(world.worker(rank))
    assert (reconciled_phase(world), world.condition("Failed").reason) == ("Failed", "FilesNotCopied")


def test_a_worker_0_that_only_the_aggregator_does_not_hear_may_complete_the_copy():
    world = job_with_finished_scripts(0, 1, 2)
    report(world, 0, silent_seconds=500.0)
    assert reconciled_phase(world) == "Running"
    for rank in range(3):
        world.exit(world.worker(rank), 0)
    assert reconciled_phase(world) == "Succeeded"


def test_a_failed_script_is_reported_instead_of_its_missing_files():
    world = job_with_finished_scripts(0, 2)
    world.exit(world.worker(1), 1, format_rank_failure(RankFailure(1, 1.0, "raised ValueError")))
    world.exit(world.worker(0), Exit.NOT_COPIED, "worker 1: it is lost")
    world.settle()
    assert (world.condition("Failed").reason, world.alive()) == ("ScriptFailed", [])
