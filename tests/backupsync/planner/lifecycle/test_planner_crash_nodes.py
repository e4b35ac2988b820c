"""Workers leave a node on which they crash, and it is suspected only if the program is not at fault."""

import pytest
from kubernetes_fakes.pod_rendering import context_of
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_supervisors import SupervisedWorld

from backupsync.planner.lifecycle.roles.membership import with_candidate
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.status_fields import Hang
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import RankFailure, format_rank_failure
from backupsync_operator import render

HOUR = 3600


def place(world, replica, node):
    world.replicas[replica] = structs.replace(world.replicas[replica], node=node)


def job(nodes=("n0", "n1", "n2"), **policy):
    world = World(2, 1, **policy)
    world.pods = True
    world.up()
    for rank, node in enumerate(nodes):
        place(world, world.worker(rank), node)
    return world


def train(world, steps=200, seconds=60):
    world.train(1)
    world.reconcile()
    world.now += seconds
    world.train(steps - 1)
    world.reconcile()


def restart_on(world, node, rank=1):
    """Start the replacement on `node`, and return the nodes that it was to avoid."""
    world.reconcile()
    world.now = max(world.now, world.history(rank).retry_at)
    world.reconcile()
    world.reap()
    place(world, world.worker(rank), node)
    avoided = world.status.members[rank].avoid
    world.boot()
    world.reconcile()
    return avoided


def crash(world, then_on, rank=1, code=Exit.CRASHED):
    world.exit(world.worker(rank), code)
    return restart_on(world, then_on, rank)


def crash_twice_and_move(world, code=Exit.CRASHED):
    assert "n1" in crash(world, "n1", code=code)
    assert "n1" in crash(world, "spare", code=code)
    return world


def avoided_by_new_pod(world):
    world.vanish(world.worker(0))
    return restart_on(world, "n0", rank=0)


def suspected(world):
    return [suspicion.node for suspicion in world.status.stragglers.nodes]


def test_after_one_crash_all_ranks_avoid_the_node_for_two_hours_but_it_is_not_suspected():
    world = job()
    assert crash(world, "spare") == ("n1",)
    train(world, seconds=2 * HOUR - 1)
    assert (avoided_by_new_pod(world), suspected(world)) == (("n1",), [])
    world.now += 1
    assert avoided_by_new_pod(world) == ()


def test_the_pod_only_prefers_other_nodes_so_that_it_can_return():
    world = job()
    place(world, world.worker(1), "n1")
    world.exit(world.worker(1), Exit.CRASHED)
    world.reconcile()
    affinity = render.pod(context_of(status=world.status), world.worker(1))["spec"]["affinity"]
    assert mentions(str(affinity["nodeAffinity"]), "NotIn", "n1")
    assert "required" not in str(affinity)


def test_a_rank_without_a_worker_is_not_recovering():
    world = job()
    crash(world, "spare", rank=2)
    train(world, seconds=1)
    assert world.status.crash_nodes[0].trained_since is not None
    world.aggregation["workers"] -= 1
    world.reconcile()
    assert world.status.crash_nodes[0].trained_since is None


def test_an_added_worker_avoids_the_node():
    world = job()
    crash(world, "spare")
    world.aggregation["workers"] += 1
    world.reconcile()
    assert world.status.members[3].avoid == ("n1",)


def test_nothing_is_avoided_in_a_cluster_of_one_node():
    world = job()
    world.single_node = True
    assert crash(world, "n1") == ()


def test_a_node_with_one_earlier_crash_is_preferred_to_one_on_which_they_repeat():
    world = job()
    crash(world, "bad")
    assert crash(world, "bad") == ("bad", "n1")
    assert crash(world, "n1") == ("bad",)
    assert crash(world, "n1", rank=2) == ("n2", "bad")


@pytest.mark.parametrize("code", [Exit.CRASHED, Exit.HUNG, Exit.BROKEN, 139])
def test_the_node_is_suspected_once_the_rank_trains_elsewhere(code):
    world = crash_twice_and_move(job(), code)
    assert suspected(world) == []
    train(world)
    train(world)
    assert suspected(world) == ["n1"]
    assert mentions(world.status.stragglers.nodes[0].evidence, "2 crashes", "worker 1", "spare")
    assert len(world.events("NodeSuspected")) == 1


@pytest.mark.parametrize(("steps", "seconds", "nodes"), [(100, 60, ["n1"]), (99, 60, []), (100, 59, [])])
def test_the_rank_must_get_ten_times_as_far_and_train_for_a_minute(steps, seconds, nodes):
    world = job()
    crash(world, "n1")
    train(world, steps=9)
    crash(world, "spare")
    train(world, steps, seconds)
    assert suspected(world) == nodes


def test_a_clock_that_is_set_back_delays_nothing():
    world = crash_twice_and_move(job())
    train(world, seconds=0)
    world.now -= 900
    train(world)
    assert suspected(world) == ["n1"]


@pytest.mark.parametrize("node_goes_down", [False, True])
def test_a_freeze_counts_unless_the_node_was_unreachable(node_goes_down):
    world = job()
    crash(world, "n1")
    frozen = world.worker(1)
    world.freeze(frozen)
    world.reconcile()
    world.now += 600
    world.reconcile()
    if node_goes_down:
        world.silence_node(frozen)
    restart_on(world, "spare")
    train(world)
    assert suspected(world) == ([] if node_goes_down else ["n1"])


@pytest.mark.parametrize("code", [Exit.OUT_OF_MEMORY, Exit.BAD_INPUT])
def test_a_lack_of_memory_or_an_invalid_program_is_not_held_against_the_node(code):
    world = job()
    crash(world, "n1")
    crash_twice_and_move(world, code)
    train(world)
    assert suspected(world) == []


@pytest.mark.parametrize("is_skip_seen_first", [False, True])
def test_a_mini_batch_that_is_skipped_is_not_held_against_the_node(is_skip_seen_first):
    world = job()
    world.aggregator.left_out = int(is_skip_seen_first)
    world.reconcile()
    crash_twice_and_move(world)
    world.aggregator.left_out = 1
    train(world)
    assert suspected(world) == []


@pytest.mark.parametrize(("seconds_before", "nodes"), [(HOUR, []), (2 * HOUR, ["n1"])])
def test_a_recent_crash_on_another_node_points_to_the_program(seconds_before, nodes):
    world = job()
    crash(world, "n0", rank=0)
    train(world, seconds=seconds_before)
    train(crash_twice_and_move(world))
    assert suspected(world) == nodes


def test_a_rank_that_crashes_everywhere_fails_the_job_at_the_limit_and_no_node_is_suspected():
    world = job(backoffLimit=4)
    for node in ("n1", "a", "a", "b"):
        crash(world, node)
        train(world, steps=500, seconds=100)
    world.exit(world.worker(1), Exit.CRASHED)
    world.reconcile()
    assert (world.condition("Failed").reason, world.events("NodeSuspected")) == ("BackoffLimitExceeded", [])


@pytest.mark.parametrize(("third_node", "nodes"), [("n2", ["n1"]), ("n1", [])])
def test_crashes_of_two_ranks_add_up_only_if_workers_on_other_nodes_were_spared(third_node, nodes):
    world = job(("n1", "n1", third_node))
    world.exit(world.worker(0), Exit.CRASHED)
    crash(world, "spare")
    train(world)
    assert suspected(world) == nodes


def test_a_rank_that_recovers_on_the_same_node_clears_it():
    world = job()
    crash(world, "n1")
    crash(world, "n1")
    train(world)
    world.vanish(world.worker(1))
    assert restart_on(world, "spare") == ()
    train(world)
    assert suspected(world) == []


@pytest.mark.parametrize(("rank", "nodes"), [(1, []), (0, ["n1"])])
def test_the_suspicion_is_withdrawn_if_the_same_rank_crashes_elsewhere_after_all(rank, nodes):
    world = crash_twice_and_move(job(backoffLimit=2))
    train(world)
    world.exit(world.worker(rank), Exit.CRASHED)
    world.reconcile()
    assert suspected(world) == nodes


def test_a_cleared_node_is_neither_avoided_nor_suspected_again():
    world = crash_twice_and_move(job())
    train(world)
    assert avoided_by_new_pod(world) == ("n1",)
    cleared = structs.replace(world.status.stragglers, nodes=())
    world.status = structs.replace(world.status, stragglers=cleared)
    train(world)
    assert (avoided_by_new_pod(world), suspected(world)) == ((), [])


def test_the_node_of_crashed_replacements_is_avoided_but_the_old_worker_is_no_evidence_against_it():
    world = job()
    for attempt in (2, 3):
        world.status = with_candidate(world.status, 1, ("n1",))
        world.reconcile()
        place(world, ReplicaId("worker", 1, attempt), "bad")
        world.exit(ReplicaId("worker", 1, attempt), Exit.BROKEN)
        train(world)
    assert suspected(world) == []
    assert with_candidate(world.status, 1, ("n1",)).members[2].avoid == ("n1", "bad")
    assert with_candidate(world.status, 1).members[2].avoid == ()


def test_a_shard_avoids_the_node_after_its_second_crash_there():
    world = World()
    world.pods = True
    world.aggregation["shards"] = 2
    world.settle()
    for node, avoided in (("a", ()), ("b", ()), ("b", ("b",))):
        place(world, world.shard(0), node)
        world.exit(world.shard(0), Exit.CRASHED)
        world.settle()
        assert world.status.shards[0].avoid == avoided


def raise_in(world, rank, error="RuntimeError: uncorrectable ECC error"):
    world.crash(rank)
    failure = RankFailure(rank, world.now, f"raised {error}")
    world.end_ranks(world.worker(rank), 1, format_rank_failure(failure))
    world.settle()


def hang_in(world, rank):
    world.aggregator.standstill = Hang(cause="Stuck", seconds=100, ranks=(rank,), workers=(rank,), message="")
    world.reconcile()
    world.aggregator.standstill = None
    world.settle()


def nodes_of(world):
    return [world.node_of(member.rank) for member in world.status.members]


@pytest.mark.parametrize("fail", [raise_in, hang_in])
@pytest.mark.parametrize(("size", "node", "nodes"), [(4, "n3", ["n1"]), (3, "n1", [])])
def test_a_ddp_job_suspects_the_node_only_if_its_worker_could_leave(fail, size, node, nodes):
    world = SupervisedWorld(nodes=size, hangTimeoutSeconds=60).up()
    fail(world, 1)
    fail(world, 1)
    train(world)
    assert (world.node_of(1), suspected(world), world.status.group.restarts) == (node, nodes, 2)
    assert all("on node n1" in event.message for event in world.events("WorkersRestarted"))


def test_a_ddp_rank_that_runs_out_of_gpu_memory_makes_no_node_suspected():
    world = SupervisedWorld(nodes=4).up()
    for _ in range(2):
        raise_in(world, 1, "torch.OutOfMemoryError")
    train(world)
    assert (world.node_of(1), suspected(world)) == ("n3", [])


def test_a_ddp_script_that_crashes_in_one_rank_after_some_steps_makes_no_node_suspected():
    world = SupervisedWorld(nodes=5).up()
    for _ in range(7):
        train(world)
        raise_in(world, 1)
    assert (world.condition("Failed").reason, world.events("NodeSuspected")) == ("BackoffLimitExceeded", [])


@pytest.mark.parametrize(("size", "nodes"), [(4, {"n0", "n2", "n3"}), (3, {"n0", "n1", "n2"})])
def test_if_all_ddp_pods_are_new_no_rank_takes_the_node_unless_it_must(size, nodes):
    world = SupervisedWorld(nodes=size).up()
    world.crash(1)
    for pod, supervisor in list(world.supervisors.items()):
        world.exit(pod, 1, supervisor.state.message)
    world.settle()
    assert (set(nodes_of(world)), world.running_attempts()) == (nodes, [2, 2, 2])


def test_all_ddp_workers_leave_a_node_on_which_two_of_them_have_crashed():
    world = SupervisedWorld(workers=4, nodes=5).up()
    for rank in (0, 2):
        place(world, world.worker(rank), "n1")
    raise_in(world, 1)
    raise_in(world, 0)
    train(world)
    assert (nodes_of(world), suspected(world)) == (["n0", "n2", "n4", "n3"], ["n1"])


def test_a_new_ddp_pod_that_had_to_return_to_the_node_moves_at_its_first_crash():
    world = SupervisedWorld().up()
    world.exit(world.worker(1), 139)
    world.settle()
    world.nodes.append("spare")
    raise_in(world, 1)
    assert world.node_of(1) == "spare"


def test_a_program_that_was_broken_by_an_edit_and_then_fixed_makes_no_node_suspected():
    world = job()
    world.vanish(world.worker(1))
    restart_on(world, "n1")
    crash_twice_and_move(world, Exit.BROKEN)
    train(world)
    train(world)
    assert suspected(world) == []


def test_a_worker_that_has_joined_no_longer_stores_the_nodes_to_avoid(world):
    pod = world.worker(1)
    world.replicas[pod] = structs.replace(world.replicas[pod], node="bad")
    world.exit(pod, 1)
    world.reconcile()
    assert world.status.members[1].avoid == ("bad",)
    world.settle()
    assert world.status.members[1].avoid == ()
