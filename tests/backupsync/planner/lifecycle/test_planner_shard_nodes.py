"""Shards wait for their workers' nodes, follow replaced workers, and get a backup's room if they need it."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations import simulated_namespace
from simulations.simulated_node_pool import NO_ROOM, PooledWorld, WithNodes

from backupsync import reasons
from backupsync.analysis.mirrors import choose_mirrors
from backupsync.planner.lifecycle.types.actions import EmitEvent
from backupsync.planner.lifecycle.types.observed import Rejection, ReplicaId

FIRST_NODES = ["gpu0-1", "gpu1-1", "gpu2-1"]


@pytest.fixture
def world() -> PooledWorld:
    return PooledWorld(workers=2, backups=1)


def shard_nodes(world: WithNodes) -> list[str]:
    return [replica.node for _, replica in world.running("shard")]


def run(world: WithNodes, plans: int = 15, seconds: float = 5.0) -> None:
    for _ in range(plans):
        world.now += seconds
        world.reconcile()
        world.obey()
        world.boot()
        world.train(1)


def replace_worker(world: WithNodes, rank: int) -> None:
    world.vanish(world.worker(rank))
    run(world)


def begin_to_follow(world: WithNodes) -> ReplicaId:
    """Replace worker 1, and return the pod with which its shard tries to follow it to a full node."""
    world.up()
    world.stuck["shard", 1] = NO_ROOM
    world.vanish(world.worker(1))
    for _ in range(10):
        run(world, plans=1)
        if world.events("ShardMoving"):
            return ReplicaId("shard", 1, 2)
    raise AssertionError("the shard does not move")


def test_shards_wait_for_n_workers_while_the_pending_deadline_runs(world):
    world.stuck = {("worker", 0): NO_ROOM, ("worker", 1): NO_ROOM}
    world.up()
    assert not shard_nodes(world)
    ready = world.condition("Ready")
    assert ready.reason == "Unschedulable"
    assert mentions(ready.message, "once 2 workers have nodes", "Insufficient memory")
    run(world, plans=1, seconds=3600)
    assert world.condition("Failed").reason == "PendingDeadlineExceeded"


def test_shards_wait_only_for_the_minimum_of_a_job_that_may_shrink(world):
    world.aggregation["belowQuorum"] = {"policy": "Shrink", "minimum": 1}
    world.stuck = {("worker", 0): NO_ROOM, ("worker", 1): NO_ROOM}
    assert shard_nodes(world.up()) == ["gpu2-1"] * 3


@pytest.mark.parametrize(
    ("nodes", "expected"), [("a", "aa"), ("aa", "aaa"), ("ab", "aabb"), ("abcd", "aabcd"), ("aaaa", "aaaaa")]
)
def test_the_first_nodes_get_only_their_share_of_shards_that_cannot_move(nodes, expected):
    world = WithNodes(4, 1)
    world.aggregation |= {"shards": 5, "belowQuorum": {"policy": "Shrink", "minimum": 1}}
    world.worker_nodes = dict(enumerate(nodes))
    world.stuck = {("worker", rank): NO_ROOM for rank in range(len(nodes), 5)}
    placed = shard_nodes(world.up())
    assert len(placed) == 5
    assert sorted(node for node in placed if node != "cpu") == list(expected)


def test_shards_do_not_wait_for_gated_workers(world):
    world.stuck = {("worker", rank): ("SchedulingGated", "") for rank in range(3)}
    assert len(shard_nodes(world.up())) == 3


def test_shards_wait_five_seconds_for_the_schedulers_answer_about_a_backup_worker(world):
    world.stuck["worker", 2] = ("", "")
    world.up()
    run(world, plans=1, seconds=4)
    assert not shard_nodes(world)
    run(world, plans=1, seconds=1)
    assert len(shard_nodes(world)) == 3


def test_a_pending_backup_worker_holds_up_nothing_and_gets_a_shard_later(world):
    world.stuck["worker", 2] = NO_ROOM
    world.up()
    assert (world.status.phase, set(shard_nodes(world))) == ("Running", {"gpu0-1", "gpu1-1"})
    world.stuck.clear()
    run(world)
    assert sorted(shard_nodes(world)) == FIRST_NODES
    assert len(world.events("ShardMoving")) == 1


@pytest.mark.parametrize("nodes", ["aab", "aaab", "aaaaaaab", "aaaabbbb", "aaaabc"])
def test_every_mirror_is_on_another_node_however_the_workers_are_divided(nodes):
    world = PooledWorld(workers=len(nodes) - 1, backups=1)
    world.aggregation["shards"] = len(nodes)
    world.worker_nodes = dict(enumerate(nodes))
    placed = shard_nodes(world.up())
    assert set(placed) == set(nodes)
    assert all(placed[mirror] != placed[index] for index, mirror in enumerate(choose_mirrors(tuple(placed))))
    run(world, plans=2)
    assert not world.events("ShardMoving")


def test_a_mirrored_shard_follows_each_replacement_of_its_worker(world):
    assert shard_nodes(world.up()) == FIRST_NODES
    for node in ("gpu1-2", "gpu1-3"):
        replace_worker(world, 1)
        assert shard_nodes(world) == ["gpu0-1", node, "gpu2-1"]
    assert (len(world.events("ShardMoving")), world.epoch.attempt) == (2, 1)


def test_a_shard_stays_while_its_workers_replacement_is_pending(world):
    world.up().stuck["worker", 1] = NO_ROOM
    replace_worker(world, 1)
    assert shard_nodes(world) == FIRST_NODES


def test_a_shard_without_a_mirror_stays():
    world = WithNodes()
    world.aggregation["shards"] = 3
    replace_worker(world.up(), 1)
    assert shard_nodes(world) == FIRST_NODES


def test_an_upgrade_moves_no_shard(world):
    world.shards_follow_workers = False
    world.up().shards_follow_workers = True
    run(world)
    assert shard_nodes(world) == ["cpu"] * 3


def test_the_last_shard_on_another_node_stays_for_the_mirrors(world):
    world.worker_nodes = dict(enumerate("aab"))
    world.up().worker_nodes[2] = "a"
    replace_worker(world, 2)
    assert set(shard_nodes(world)) == {"a", "b"}


def test_a_slow_shard_does_not_return_to_its_worker(world):
    world.stragglers["mode"] = "Enforce"
    world.up().aggregator.change_shard(1, 1, slow=True, delay_seconds=0.25)
    run(world)
    assert "gpu1-1" not in shard_nodes(world)
    assert len(world.events("ShardMoving")) == 1


def test_a_shard_returns_with_its_worker_to_a_node_that_was_drained(world):
    world.up().give_notice(world.worker(1), world.shard(1))
    run(world)
    world.worker_nodes[1] = "n2"
    replace_worker(world, 1)
    assert "n2" in shard_nodes(world)


@pytest.mark.parametrize("obstacle", ["node", "quota"])
def test_a_shard_that_cannot_follow_tries_once_and_without_a_warning(world, obstacle):
    candidate = begin_to_follow(world)
    if obstacle == "quota":
        del world.replicas[candidate]
        world.rejections = (Rejection(replica=candidate, reason=reasons.FORBIDDEN, message="exceeded quota"),)
    for seconds, cancelled in ((9, 0), (1, 1)):
        world.now += seconds
        made = world.reconcile(lose=() if cancelled else range(9))
        assert [a.reason for a in made.actions if isinstance(a, EmitEvent)] == [
            "ShardMoveCancelled"
        ] * cancelled
    world.rejections = ()
    run(world, seconds=3600)
    assert (shard_nodes(world), len(world.events("ShardMoving"))) == (FIRST_NODES, 1)
    assert len(world.alive()) == 7


@pytest.mark.parametrize("fault", ["vanish", "evict", "give_notice"])
def test_a_shard_that_must_be_replaced_does_not_wait_for_its_workers_full_node(world, fault):
    begin_to_follow(world)
    getattr(world, fault)(world.shard(1))
    world.reconcile()
    newest = max(world.status.shards, key=lambda shard: shard.attempt)
    assert (newest.attempt, newest.requires_target) == (3, False)


@pytest.mark.parametrize("obstacle", [NO_ROOM, ("SchedulingGated", "")])
def test_backup_workers_give_way_one_by_one_and_return_after_the_shard(obstacle):
    world = PooledWorld(workers=2, backups=2)
    world.stuck["shard", 2] = obstacle
    world.up()
    for seconds, workers in ((9, 4), (1, 3), (9, 3), (1, 2), (60, 2)):
        run(world, plans=1, seconds=seconds)
        assert len(world.running("worker")) == workers
    world.stuck.clear()
    run(world, plans=3)
    assert (world.status.phase, len(world.running("worker"))) == ("Running", 4)


@pytest.mark.parametrize(
    ("nodes", "placed", "remaining"),
    [("aab", "b", "ab"), ("baa", "b", "ba"), ("baa", "cpu", "aa"), ("abab", "cpu", "aa")],
)
def test_workers_give_way_where_that_leaves_the_most_room(nodes, placed, remaining):
    world = WithNodes(2, len(nodes) - 2)
    world.aggregation["shards"] = 2
    world.worker_nodes = dict(enumerate(nodes))
    world.stuck["shard", 1] = NO_ROOM
    world.up()
    shard = ReplicaId("shard", 0, 1)
    world.replicas[shard] = structs.replace(world.replicas[shard], node=placed)
    run(world)
    assert [pod.node for _, pod in world.running("worker")] == list(remaining)


def test_a_job_shrinks_to_its_minimum_for_a_shard_and_grows_again():
    world = PooledWorld(workers=5, backups=1)
    world.aggregation["belowQuorum"] = {"policy": "Shrink", "minimum": 2}
    world.stuck = {("shard", 2): NO_ROOM, ("worker", 0): NO_ROOM, ("worker", 1): NO_ROOM}
    world.up()
    for workers in (3, 2, 2):
        run(world, plans=2)
        assert sum(pod.role == "worker" for pod in world.alive()) == workers
    world.stuck.clear()
    run(world, plans=3)
    assert (world.status.phase, len(world.running("worker"))) == ("Running", 6)


def test_no_worker_gives_way_to_a_shard_that_lacks_something_else(world):
    world.stuck["shard", 2] = ("Unschedulable", "pod has unbound immediate PersistentVolumeClaims")
    run(world)
    assert not world.events("WorkerGaveWay")


@pytest.mark.parametrize("silent", [False, True])
def test_no_worker_gives_way_while_a_mirror_serves(world, silent):
    world.up().stuck["shard", 2] = NO_ROOM
    world.vanish(world.shard(2))
    run(world, plans=2)
    world.silent = silent
    run(world, plans=3)
    assert not world.events("WorkerGaveWay")


class JobWithNodes(WithNodes, simulated_namespace.Job):
    """A job under a quota whose shards wait for its workers."""


@pytest.fixture
def namespace(monkeypatch) -> simulated_namespace.Namespace:
    """A quota for an aggregator, two workers and two shards."""
    monkeypatch.setattr(simulated_namespace, "Job", JobWithNodes)
    return simulated_namespace.Namespace(limit=5)


@pytest.mark.parametrize("lag", [0, 3])
@pytest.mark.parametrize("backups", [1, 3])
def test_a_quota_for_n_workers_and_the_shards_is_enough(namespace, backups, lag):
    namespace.lag = lag
    job = namespace.add("a", 2, backups, "shards")
    namespace.run(10)
    assert (job.status.phase, job.epoch.attempt) == ("Running", 1)
    assert sorted(shard_nodes(job)) == FIRST_NODES[:2]


@pytest.mark.parametrize("lag", [0, 3])
@pytest.mark.parametrize("resumed", [False, True])
@pytest.mark.parametrize(("limit", "workers", "stopped"), [(5, 2, 2), (6, 3, 2), (7, 4, 1)])
def test_a_job_shrinks_to_fit_its_shards_into_a_quota(namespace, limit, workers, stopped, resumed, lag):
    namespace.lag = lag
    job = namespace.add("a", 4, 1, "shards")
    job.aggregation["belowQuorum"] = {"policy": "Shrink", "minimum": 2}
    if resumed:
        namespace.limit = 8
        namespace.run(5)
        job.policy["suspend"] = True
        namespace.run(10)
        job.policy["suspend"] = False
    namespace.limit = limit
    namespace.run(9)
    assert (len(job.running("shard")), len(job.running("worker"))) == (2, workers)
    assert len(job.events("WorkerGaveWay")) == stopped


def test_a_job_shrinks_for_a_shard_even_if_its_workers_have_joined(namespace):
    namespace.limit = 7
    job = namespace.add("a", 4, 0, "shards", seconds=1000)
    job.aggregation["belowQuorum"] = {"policy": "Shrink", "minimum": 2}
    namespace.run(5)
    namespace.limit = 6
    job.vanish(ReplicaId("shard", 0, 1))
    namespace.run(90)
    assert (len(job.running("shard")), len(job.running("worker"))) == (2, 3)


@pytest.mark.parametrize("limit", [5, 6, 8])
def test_jobs_whose_workers_fit_together_still_take_turns(namespace, limit):
    namespace.limit = limit
    jobs = [namespace.add(name, 2, 1, "shards", seconds=3) for name in "ab"]
    namespace.run_until_finished()
    assert [job.status.phase for job in jobs] == ["Succeeded"] * 2


def test_a_job_whose_shards_never_fit_fails_at_its_deadline(namespace):
    job = namespace.add("a", 3, 1, "shards", pendingDeadlineSeconds=60)
    namespace.run(70)
    assert mentions(job.condition("Failed").message, "pendingDeadlineSeconds", "quota")
