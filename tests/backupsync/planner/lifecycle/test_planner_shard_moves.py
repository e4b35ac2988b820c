"""Moving shards that are being terminated, on a node that is about to be removed, or slow."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World


@pytest.fixture
def world() -> World:
    made = World(workers=2, backups=1, backoffLimit=0)
    made.aggregation["shards"], made.pods = 2, True
    return made.up()


def candidates(world: World) -> list[tuple[int, int]]:
    return [(shard.index, shard.attempt) for shard in world.status.shards if shard.candidate]


def slow_down(world: World, index: int) -> None:
    id_ = world.shard(index)
    world.replicas[id_] = structs.replace(world.replicas[id_], node="n7")
    world.aggregator.change_shard(index, id_.attempt, slow=True, delay_seconds=0.25)


def take_over(world: World) -> None:
    world.boot()
    world.train(1)
    world.reconcile()
    world.reap()


@pytest.mark.parametrize("cause", ["evict", "terminate", "give_notice"])
def test_a_move_keeps_the_aggregator_and_counts_no_failure(world, cause):
    old = world.shard(1)
    getattr(world, cause)(old)
    world.reconcile()
    assert [(s.index, s.attempt) for s in world.status.desired.shards] == [(0, 1), (1, 1), (1, 2)]
    assert world.status.shards[-1].leaves == ("n2" if cause == "give_notice" else "")
    take_over(world)
    assert (world.shard(1).attempt, world.epoch.attempt) == (2, 1)
    assert old not in world.alive()
    assert world.announced()[-2:] == ["ShardMoving", "ShardMoved"]


def test_the_exit_of_the_old_shard_shows_a_move_that_no_status_has_reported(world):
    world.give_notice(world.shard(1))
    world.reconcile()
    world.boot()
    world.train(1)
    world.silent = True
    world.boot()
    world.reconcile()
    assert world.announced()[-1] == "ShardMoved"


@pytest.mark.parametrize("running", [False, True])
def test_a_withdrawn_notice_cancels_only_a_candidate_that_is_not_running(world, running):
    world.give_notice(world.shard(1))
    world.reconcile()
    if running:
        world.boot()
    world.give_notice(world.shard(1), notice="")
    world.reconcile()
    assert candidates(world) == [(1, 2)] * running


def test_a_candidate_that_cannot_start_or_crashes_is_tried_again_after_a_backoff(world):
    world.give_notice(world.shard(1))
    world.reconcile()
    world.now += 300
    world.reconcile()
    assert (candidates(world), world.announced()[-1]) == ([], "ShardMoveCancelled")
    world.reap()
    world.now += world.reconcile().requeue_after
    world.reconcile()
    world.exit(world.status.shards[-1].id, 78)
    world.reconcile()
    assert world.reconcile().requeue_after == 30
    assert (world.status.phase, world.shard(1).attempt) == ("Running", 1)


def test_the_candidate_replaces_a_shard_that_dies_during_the_move(world):
    world.evict(world.shard(1))
    world.reconcile()
    world.reap()
    world.settle()
    assert (world.shard(1).attempt, world.epoch.attempt, world.status.phase) == (2, 2, "Running")


def test_a_handover_for_a_shard_that_could_not_move_names_it_and_counts_no_crash(world):
    world.evict(world.shard(1))
    world.reconcile()
    world.exit(world.epoch, 75)
    made = world.reconcile()
    assert mentions(str(made.actions), "shard 1", "terminated before", "replacement")
    assert (world.shard(1).attempt, candidates(world), world.status.phase) == (2, [], "Running")


def test_shards_and_workers_share_one_pod_beyond_a_queues_quota(world):
    world.quota = True
    world.give_notice(world.shard(0), world.shard(1), world.worker(0))
    world.reconcile()
    assert (candidates(world), world.status.moves) == ([(0, 2)], ())
    world.settle()
    assert not any(world.replicas[id_].notice for id_ in world.alive())
    assert world.epoch.attempt == 1


@pytest.mark.parametrize(("mode", "paused"), [("Observe", "false"), ("DryRun", "false"), ("Enforce", "true")])
def test_a_slow_shard_is_named_once_and_stays(world, mode, paused):
    world.stragglers, world.annotations = (
        {"mode": mode, "minimumPeers": 2},
        {"backupsync.dev/pause-stragglers": paused},
    )
    slow_down(world, 1)
    assert mentions(str(world.reconcile().actions), "shard 1 (attempt 1)", "node n7", "delays", "0.25 s")
    assert world.reconcile().actions == ()
    assert "shard 1 (attempt 1) on node n7" in world.condition("SlowShards").message
    world.aggregator.change_shard(1, 1, slow=False)
    world.reconcile()
    assert world.condition("SlowShards").status == "False"


def test_enforce_moves_a_slow_shard_to_another_node_within_cooldown_and_budget(world):
    world.stragglers = {"mode": "Enforce", "minimumPeers": 2, "budget": {"perRank": 2}}
    slow_down(world, 1)
    world.reconcile()
    assert world.status.shards[-1].leaves == "n7"
    take_over(world)
    slow_down(world, 1)
    assert (world.reconcile().requeue_after, candidates(world)) == (600, [])
    world.now += 600
    world.reconcile()
    take_over(world)
    slow_down(world, 1)
    world.now += 5000
    world.reconcile()
    assert (world.shard(1).attempt, candidates(world)) == (3, [])
    assert world.announced()[-1] == "ShardBudgetExhausted"


def without_room_for(world, seconds):
    world.stragglers = {"mode": "Enforce", "minimumPeers": 2}
    world.stuck = {("shard", 1): ("Unschedulable", "0/3 nodes are available")}
    slow_down(world, 1)
    until = world.now + seconds
    while world.now < until or candidates(world):
        world.reconcile()
        world.reap()
        world.now += 60
    world.reconcile()


def test_a_slow_shard_without_room_uses_no_budget_and_says_that_it_waits(world):
    without_room_for(world, 7200)
    assert (world.status.slow_shard_moves, world.events("ShardBudgetExhausted")) == ((), [])
    assert mentions(world.condition("SlowShards").message, "shard 1", "waits for room")


def test_the_tries_of_a_slow_shard_do_not_delay_its_move_after_a_notice(world):
    without_room_for(world, 3600)
    world.give_notice(world.shard(1))
    world.reconcile()
    assert [index for index, _ in candidates(world)] == [1]


def test_the_tries_of_a_shard_are_forgotten_once_it_no_longer_has_to_move(world):
    without_room_for(world, 3600)
    world.aggregator.change_shard(1, 1, slow=False)
    world.now += 900
    world.reconcile()
    assert [shard.moves for shard in world.status.shards] == [0, 0]
