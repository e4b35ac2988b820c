"""Pod exits and cleanup: termination messages, kept logs and cleanPodPolicy."""

from typing import Any

import pytest
from msgspec import structs

from backupsync.planner.lifecycle import with_candidate, with_restart
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import AggregatorIntent
from backupsync.runtime.exit_codes import Exit

# ---- exits


def test_an_exited_pod_is_replaced_even_if_it_was_asked_to_restart(world, actions_of):
    world.exit(world.worker(0), 75)
    assert actions_of(world.reconcile()) == ["SendDesired", "Start worker-0-2"]
    assert world.history().crashes_total == 1, "no restart was requested"


def test_an_in_place_restart_keeps_the_pod_and_is_counted_separately(world, actions_of):
    world.status = with_restart(world.status, 0, 0)
    assert actions_of(world.reconcile()) == ["SendDesired"]
    world.replicas[world.worker(0)] = structs.replace(world.replicas[world.worker(0)], starts=1)
    world.reconcile()
    assert world.worker(0).attempt == 1
    assert (world.history().restarts_total, world.history().crashes_total) == (1, 0)
    assert world.status.restarts == ()


def test_an_unobserved_success_is_read_from_the_aggregators_termination_message(world):
    world.finish("Succeeded", "Completed", "400 iterations")
    world.dismiss()
    world.exit(world.epoch, 0)
    world.reconcile()
    assert world.status.phase == "Succeeded"
    assert "400 iterations" in world.condition("Succeeded").message
    assert world.status.aggregator.attempt == 1
    assert len(world.status.progress.members) == 3, "the workers are remembered from the earlier status"


def test_an_unobserved_failure_is_read_from_the_aggregators_termination_message(world):
    world.finish("Failed", "Diverged", "ten gradients in a row were not finite")
    world.exit(world.epoch, 1)
    world.reconcile()
    assert world.condition("Failed").reason == "Diverged"


def test_the_termination_message_of_an_earlier_epoch_is_ignored(world):
    world.finish("Succeeded")
    world.exit(world.epoch, 0)
    old = world.replicas[world.epoch]
    world.status = structs.replace(world.status, aggregator=AggregatorIntent(attempt=2))
    world.replicas[old.id] = old
    world.reconcile()
    assert world.status.phase == "Running"


def test_the_latest_exited_pod_of_each_rank_is_kept_for_its_log(make_world):
    world = make_world(workers=1, backups=0, backoffLimit=9)
    world.pods = True
    world.up()
    for _ in range(5):
        world.exit(world.worker(0), 1)
        world.reconcile()
        world.now += 100
        world.reconcile()
        world.boot()
    world.reconcile()
    ended = [id_.attempt for id_, r in world.replicas.items() if r.phase == "Exited"]
    assert ended == [world.worker(0).attempt - 1]


@pytest.mark.parametrize("crashes", [1, 2], ids=["replaced", "the job fails"])
def test_a_crashed_pod_that_only_its_sidecars_keep_running_is_ended_and_kept_for_its_log(world, crashes):
    for _ in range(crashes):
        world.boot()
        crashed = world.worker(0)
        world.exit(crashed, 1)
        world.replicas[crashed] = structs.replace(world.replicas[crashed], has_running_sidecars=True)
        world.reconcile()
    assert world.status.active is (crashes == 1)
    world.settle()
    assert not world.replicas[crashed].has_running_sidecars


def test_an_old_worker_that_exited_when_it_was_fenced_is_deleted_too(make_world, actions_of):
    world = make_world(workers=2, backups=0)
    world.pods = True
    world.up()
    old = world.worker(1)
    world.status = with_candidate(world.status, 1)
    world.reconcile()
    world.boot()
    world.train()
    world.exit(old, Exit.FENCED)  # before the backend, which may have been down, could stop it
    result = world.reconcile()
    assert "CandidatePromoted" in world.announced()
    assert "Stop worker-1-1" in actions_of(result)
    world.settle()
    assert old not in world.replicas
    assert world.condition("Ready").status == "True"


# ---- cleaning up


def ended(make_world, policy: str, **more: Any) -> Any:
    world = make_world(workers=1, backups=1, cleanPodPolicy=policy, **more)
    world.pods = True
    world.up()
    world.finish("Succeeded")
    world.reconcile()
    return world


def test_clean_pod_policy_running_leaves_ended_pods_and_deletes_the_rest(make_world):
    world = ended(make_world, "Running")
    world.exit(ReplicaId("worker", 0, 1), 0)
    lingering = ReplicaId("worker", 1, 1)
    world.exit(lingering, 0)
    world.replicas[lingering] = structs.replace(world.replicas[lingering], has_running_sidecars=True)
    world.exit(world.epoch, 0)
    world.reconcile()
    assert sorted(id_.role for id_ in world.replicas) == ["aggregator", "worker"]
    assert lingering not in world.replicas


def test_pods_that_take_a_while_to_end_keep_their_logs(make_world, actions_of):
    world = ended(make_world, "Running")
    world.now += 55  # a program that writes its results after the loop
    assert "Stop" not in " ".join(actions_of(world.reconcile()))
    for rank in range(2):
        world.exit(ReplicaId("worker", rank, 1), 0)
    world.silent = True  # the aggregator has closed its port and is about to exit
    assert actions_of(world.reconcile()) == []
    world.exit(world.epoch, 0)
    world.reconcile()
    assert len(world.replicas) == 3


def test_a_pod_that_does_not_exit_is_deleted_anyway(make_world, actions_of):
    world = ended(make_world, "Running")
    world.now += 60
    assert {"Stop worker-0-1", "Stop worker-1-1"} <= set(actions_of(world.reconcile()))


def test_a_pod_that_never_started_is_not_waited_for_at_the_end(make_world, actions_of):
    world = make_world(workers=1, backups=1)
    world.pods = True
    world.stuck = {("worker", 1): ("Unschedulable", "0/2 nodes are available")}
    for _ in range(2):
        world.reconcile()
        world.boot()
        world.train()
    world.finish("Succeeded")
    assert actions_of(world.reconcile()) == ["Stop worker-1-1"]


def test_clean_pod_policy_none_leaves_even_sidecars(make_world):
    world = ended(make_world, "None")
    world.exit(world.epoch, 0)
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], has_running_sidecars=True)
    world.now += 1000
    world.reconcile()
    assert len(world.replicas) == 3


def test_clean_pod_policy_all_deletes_every_pod(make_world):
    world = ended(make_world, "All")
    world.settle()
    world.reconcile()
    assert world.replicas == {}


def test_a_job_that_leaves_pods_alone_is_still_deleted_in_time_with_all_of_them(make_world):
    world = ended(make_world, "None", ttlSecondsAfterFinished=60)
    world.now += 61
    world.reconcile()
    assert world.deleted


def test_a_pod_stuck_on_a_lost_node_does_not_keep_a_finished_job(make_world):
    world = ended(make_world, "Running", ttlSecondsAfterFinished=60)
    world.exit(world.epoch, 0)
    world.silence_node(ReplicaId("worker", 0, 1), lost=True)
    for _ in range(8):
        world.reconcile()
        world.reap()
        world.now += 20
    assert world.deleted
