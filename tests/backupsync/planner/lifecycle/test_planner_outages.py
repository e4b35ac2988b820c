"""A job keeps the last copy of its state while that may return, and saves when its loss is foreseeable."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_failover import MirroredWorld

from backupsync.planner.lifecycle.roles.recovery.failures import LOST_POD_SECONDS


def change(world: World, id_, **changes) -> None:
    world.replicas[id_] = structs.replace(world.replicas[id_], **changes)


def on_nodes(world: World) -> World:
    """Start the job with its aggregator on the node `stable`, and each rank and index on `nRANK`."""
    world.pods = True
    world.up().settle()
    for id_ in world.replicas:
        change(world, id_, node="stable" if id_.role == "aggregator" else f"n{id_.rank}")
    world.reconcile()
    return world


@pytest.fixture(params=[True, False], ids=["mirrors", "no mirrors"])
def world(request) -> World:
    made = (
        MirroredWorld(workers=3, backups=0, backoffLimit=0) if request.param else World(3, 0, backoffLimit=0)
    )
    made.aggregation["shards"] = 3
    return on_nodes(made)


def run(world: World, seconds: int) -> None:
    for _ in range(seconds // 5):
        world.reconcile()
        world.obey()
        world.train(1)
        world.now += 5


def attempts(world: World) -> list[int]:
    return [world.epoch.attempt, *(shard.attempt for shard in world.status.shards)]


# ---- Silent shards

LAST_COPIES = [(1, 1), (2, 1)]
"""With mirrors, these two shards have both copies of part 1."""


def test_silent_last_copies_are_awaited_and_nothing_is_replaced_if_they_return(world):
    world.aggregator.await_shards(LAST_COPIES)
    run(world, 55)
    ready = world.condition("Ready")
    assert (ready.status, ready.reason) == ("False", "WaitingForShards")
    assert mentions(ready.message, "n1", "n2", "last copy")
    world.aggregator.end_silence(65)
    run(world, 300)
    assert attempts(world) == [1, 1, 1, 1]
    assert world.condition("Ready").status == "True"
    (began,) = world.events("WaitingForShards")
    (ended,) = world.events("ShardRestored")
    assert mentions(began.message, "n1", "n2")
    assert mentions(ended.message, "1 min 5 s", "no iteration was lost")


def test_a_last_copy_that_stays_silent_on_a_ready_node_is_given_up_without_a_crash(world):
    world.aggregator.await_shards(LAST_COPIES)
    run(world, int(LOST_POD_SECONDS) + 10)
    assert attempts(world) == [2, 1, 2, 2]
    assert [shard.avoid for shard in world.status.shards[1:]] == [("n1",), ("n2",)]
    assert world.status.active
    blame = world.events("ShardReplaced")[0].message
    assert mentions(blame, "aggregator on node stable could not reach it on node n1")


def test_a_second_silence_gets_its_own_wait_although_no_plan_saw_the_first_one_end(world):
    world.aggregator.await_shards(LAST_COPIES)
    world.reconcile()
    world.aggregator.end_silence()
    world.now += 600
    world.aggregator.await_shards(LAST_COPIES)
    run(world, 30)
    assert attempts(world) == [1, 1, 1, 1]


def test_a_last_copy_on_an_unreachable_node_is_kept_until_that_node_is_lost(world):
    world.aggregator.await_shards(LAST_COPIES)
    for index in (1, 2):
        change(world, world.shard(index), node_ready=False)
    run(world, 100)
    assert attempts(world) == [1, 1, 1, 1]
    for index in (1, 2):
        change(world, world.shard(index), node_lost=True)
    run(world, 10)
    assert attempts(world) == [2, 1, 2, 2]


def test_if_all_shards_were_silent_the_event_names_only_the_aggregators_node(world):
    world.silent = True  # the operator cannot reach it either
    world.aggregator.await_shards([(0, 1), *LAST_COPIES])
    run(world, 15)
    world.silent = False
    world.aggregator.end_silence()
    run(world, 120)
    (event,) = world.events("ShardRestored")
    assert mentions(event.message, "node stable", "cut off", "15 s")
    assert "n1" not in event.message
    assert attempts(world) == [1, 1, 1, 1]


def test_shards_that_a_cut_off_aggregator_has_to_give_up_avoid_no_node(world):
    world.aggregator.await_shards([(0, 1), *LAST_COPIES])
    run(world, int(LOST_POD_SECONDS) + 10)
    assert [(shard.attempt, shard.avoid) for shard in world.status.shards] == [(2, ())] * 3
    assert all("node stable" in event.message for event in world.events("ShardReplaced"))


# ---- Foreseeable losses


def asks_for_checkpoints(world: World) -> bool:
    world.reconcile()
    return bool(world.aggregator.desired.notice)


@pytest.mark.parametrize("sign", [{"notice": "spot"}, {"node_ready": False}])
def test_the_job_saves_once_every_copy_of_a_part_is_on_a_node_that_may_go(world, sign):
    world.stuck = {("shard", index): ("Unschedulable", "Insufficient memory") for index in range(3)}
    change(world, world.worker(0), **sign)
    assert not asks_for_checkpoints(world)
    change(world, world.shard(1), **sign)
    assert asks_for_checkpoints(world) is not isinstance(world, MirroredWorld)
    change(world, world.shard(2), **sign)
    assert asks_for_checkpoints(world)
    for index in (1, 2):
        change(world, world.shard(index), notice="", node_ready=True)
    assert not asks_for_checkpoints(world)


def test_the_job_saves_if_the_only_copy_that_a_drain_has_left_has_a_notice():
    world = on_nodes(MirroredWorld(workers=3, backups=0))
    world.stuck = {("shard", 1): ("Unschedulable", "Insufficient memory")}
    world.vanish(world.shard(1))
    assert not asks_for_checkpoints(world)
    change(world, world.shard(0), notice="spot")
    assert asks_for_checkpoints(world)


@pytest.mark.parametrize("later", ["cordon", "spot"])
def test_an_old_notice_does_not_hide_one_for_other_pods(world, later):
    world.stuck = {("shard", index): ("Unschedulable", "Insufficient memory") for index in range(3)}
    change(world, world.epoch, notice="cordon")
    world.reconcile()
    first = world.aggregator.desired.notice
    for index in (1, 2):
        change(world, world.shard(index), notice=later)
    world.reconcile()
    assert world.aggregator.desired.notice not in ("", first)


def silence_kubelet(world: World) -> None:
    change(world, world.epoch, node_ready=False, node_lost=True, ready=False)


def test_an_aggregator_that_trains_without_its_kubelet_saves_and_stays(world):
    silence_kubelet(world)
    assert asks_for_checkpoints(world)
    run(world, 300)
    assert attempts(world) == [1, 1, 1, 1]
    assert world.condition("Ready").status == "True"


def test_when_kubernetes_evicts_it_it_hands_over_although_no_sigterm_arrives(world):
    first = world.aggregator
    silence_kubelet(world)
    world.evict(world.epoch)
    world.reconcile()
    assert (world.epoch.attempt, first.desired.hand_over, first.reason) == (1, True, "Terminated")
    world.reconcile()
    assert world.epoch.attempt == 2
    assert not world.status.desired.hand_over


def test_an_evicted_aggregator_that_cannot_save_is_replaced_all_the_same(world):
    world.aggregator.reason = "CheckpointFailed"
    silence_kubelet(world)
    world.evict(world.epoch)
    run(world, 10)
    assert world.epoch.attempt == 2


def test_an_aggregator_that_still_answers_from_a_deleted_node_saves_before_it_is_replaced(world):
    first = world.aggregator
    silence_kubelet(world)
    change(world, world.epoch, node_deleted=True)
    world.reconcile()
    world.reconcile()
    assert (first.reason, world.epoch.attempt) == ("Terminated", 2)


def test_an_evicted_aggregator_whose_checkpoint_hangs_is_replaced_after_the_grace_period(world):
    world.aggregator.apply = lambda _: None
    silence_kubelet(world)
    world.evict(world.epoch)
    run(world, 60)
    assert world.epoch.attempt == 1
    run(world, 5)
    assert world.epoch.attempt == 2


def test_a_job_that_fails_keeps_its_shards_while_such_an_aggregator_saves(world):
    silence_kubelet(world)
    world.policy["activeDeadlineSeconds"] = 1
    world.now += 5
    world.reconcile()
    assert world.status.phase == "Failed"
    assert not any(pod.stopping for _, pod in world.running("shard"))


def test_it_is_replaced_as_soon_as_it_stops_answering(world):
    silence_kubelet(world)
    run(world, 60)
    world.silent = True
    world.reconcile()
    assert world.epoch.attempt == 2


# ---- Room


@pytest.mark.parametrize("has_begun", [True, False])
def test_shards_leave_a_node_with_a_notice_although_its_workers_find_no_gpu(world, has_begun):
    world.stuck = {("worker", rank): ("Unschedulable", "Insufficient nvidia.com/gpu") for rank in range(3)}
    workers = [world.worker(rank) for rank in range(3)]
    if has_begun:
        world.give_notice(*map(world.shard, range(3)))
        world.reconcile()
    for worker in workers:
        world.vanish(worker)
    run(world, 10)
    world.give_notice(*map(world.shard, range(3)))
    run(world, 10)
    assert [shard.index for shard in world.status.shards if shard.candidate] == [0, 1, 2]
    assert not world.events("ShardMoveCancelled")


class FollowingWorld(MirroredWorld):
    """Each worker has its own node. A shard gets the node that it prefers, or else `stable`."""

    def observe(self):
        return structs.replace(super().observe(), shards_follow_workers=True)

    def nodes_of_shards_after(self, seconds):
        for _ in range(seconds // 5):
            self.reconcile()
            self.reap()
            targets = {shard.id: shard.target for shard in self.status.shards}
            for id_, pod in self.replicas.items():
                if not pod.node and (id_.role, id_.rank) not in self.stuck:
                    change(
                        self,
                        id_,
                        node=f"n{id_.rank}" if id_.role == "worker" else targets.get(id_) or "stable",
                    )
            self.boot()
            self.train(1)
            self.now += 5
        return sorted(pod.node for _, pod in self.running("shard"))


def test_a_shard_returns_to_a_drained_node_although_training_has_waited_meanwhile():
    world = FollowingWorld(workers=3, backups=0)
    world.pods = True
    assert world.nodes_of_shards_after(60) == ["n0", "n1", "n2"]
    world.stuck = {("worker", 2): ("Unschedulable", "Insufficient nvidia.com/gpu")}
    world.give_notice(world.worker(2), world.shard(2))
    world.nodes_of_shards_after(10)
    world.evict(world.worker(2))
    assert "n2" not in world.nodes_of_shards_after(120)
    world.stuck = {}
    assert world.nodes_of_shards_after(120) == ["n0", "n1", "n2"]


def without_room_for_the_aggregator(world: World, reason="1 Insufficient memory") -> World:
    """Shard 0 is on the stable node, and shard 1 is pending."""
    change(world, world.shard(0), node="stable")
    world.stuck = {("aggregator", 0): ("Unschedulable", reason), ("shard", 1): ("Unschedulable", reason)}
    world.vanish(world.epoch)
    world.vanish(world.shard(1))
    return world


def shard_pods(world: World) -> list[tuple[int, int]]:
    return [(id_.rank, id_.attempt) for id_ in world.alive() if id_.role == "shard"]


def test_empty_shards_give_the_aggregator_a_head_start_on_its_node_but_only_once(world):
    run(without_room_for_the_aggregator(world), 10)
    assert shard_pods(world) == [(0, 1), (1, 2), (2, 1)]
    run(world, 20)
    assert shard_pods(world) == [(2, 1)]
    run(world, 5)
    assert shard_pods(world) == [(0, 2), (1, 3), (2, 1)]
    assert world.status.shards[0].avoid == ("stable",)
    change(world, world.shard(0), node="stable")
    run(world, 600)
    assert shard_pods(world) == [(0, 2), (1, 3), (2, 1)]


def test_shards_stay_if_the_aggregator_lacks_something_other_than_room(world):
    run(without_room_for_the_aggregator(world, "3 node(s) had untolerated taint"), 60)
    assert shard_pods(world) == [(0, 1), (1, 2), (2, 1)]
