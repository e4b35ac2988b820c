"""A DDP job leaves a node with a notice only if its script saves on SIGTERM and there is room elsewhere."""

import random

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_supervisors import SAVES, SupervisedWorld

from backupsync import reasons
from backupsync.planner.lifecycle import plan
from backupsync.protocol.status_fields import Hang
from backupsync.reasons import Remark

NO_HANDLER = Remark(reasons.NO_SIGTERM_HANDLER, "rank 1 has no handler", "install one")


def new_job(program: dict = SAVES, limit: int = 0, spare_nodes: int = 3) -> SupervisedWorld:
    return SupervisedWorld(2, 1, nodes=3 + spare_nodes, program=program, backoffLimit=limit).up()


def new_pods(world: SupervisedWorld) -> int:
    return len(world.worker_pods()) - len(world.status.members)


def is_undisturbed(world: SupervisedWorld) -> bool:
    return world.running_attempts() == [1, 1, 1] and not world.events("WorkersRestarted")


def test_all_workers_restart_once_each_noticed_one_has_a_place():
    world = new_job(spare_nodes=1)
    world.give_notice(world.worker(0), world.worker(2))
    world.taken.add("n0")
    world.run_for(60)
    assert (new_pods(world), is_undisturbed(world)) == (2, True)
    world.nodes.append("new")
    world.settle()
    assert (world.running_attempts(), world.pod_names()) == ([2, 2, 2], [2, 1, 2])
    assert "workers 0, 2" in world.events("NodeLeaving")[0].message
    assert "node n2 is about to be removed (spot)" in world.events("WorkersRestarted")[0].message


def test_moves_do_not_count_against_the_backoff_limit():
    world = new_job(limit=0)
    for _ in range(10):
        world.give_notice(world.worker(1))
        world.settle()
    assert (world.status.phase, world.running_attempts()) == ("Running", [11, 11, 11])


def test_a_cordon_without_room_never_stops_the_job():
    world = new_job(spare_nodes=0)
    world.give_notice(world.worker(2))
    world.run_for(2000)
    assert (is_undisturbed(world), len(world.events("NodeLeaving"))) == (True, 1)


def test_the_new_pods_follow_the_notices():
    world = new_job()
    counts = []
    for rank, notice in [(0, "spot"), (1, "spot"), (0, ""), (1, "")]:
        world.give_notice(world.worker(rank), notice=notice)
        world.reconcile()
        world.reap()
        counts.append(new_pods(world))
    assert (counts, is_undisturbed(world)) == ([1, 2, 1, 0], True)


@pytest.mark.parametrize(("program", "kind"), [({}, "Warning"), ({"resumes": True}, "Normal")])
def test_any_other_job_gets_one_event_for_each_notice(program, kind):
    world = new_job(program)
    for notice in ("spot", "", "cordon"):
        world.give_notice(world.worker(0), world.worker(1), notice=notice)
        world.run_for(30)
    assert [event.kind for event in world.events("NodeLeaving")] == [kind, kind]
    assert mentions(world.events("NodeLeaving")[0].message, "n2", "spot", "spec.program.savesOnSigterm")
    assert (is_undisturbed(world), new_pods(world)) == (True, 0)


def test_a_missing_handler_is_remembered_after_the_aggregator_is_replaced():
    world = new_job()
    world.aggregator.remarks = (NO_HANDLER,)
    world.reconcile()
    world.vanish(world.epoch)
    world.settle()
    world.give_notice(world.worker(1))
    world.settle()
    assert mentions(world.events("NodeLeaving")[0].message, "no handler", "savesOnSigterm")
    assert is_undisturbed(world)


@pytest.mark.parametrize(("seconds", "kind"), [(59, "Normal"), (60, "Warning")])
def test_a_suspension_warns_if_the_grace_period_ended_before_the_script(seconds, kind):
    world = new_job()
    world.policy["suspend"] = True
    world.reconcile()
    world.now += seconds
    world.reap()
    world.settle()
    (event,) = world.events("Suspended")
    assert event.kind == kind
    assert ("may be lost" in event.message) == (kind == "Warning")
    warnings = [mentions(each.message, "suspendGraceSeconds (60)") for each in world.events("SaveFailed")]
    assert warnings == [True] * (kind == "Warning")


@pytest.mark.parametrize(("has_handler", "says"), [(True, "no step is lost"), (False, "checkpoint are lost")])
def test_a_suspension_says_what_it_loses(has_handler, says):
    world = new_job()
    if not has_handler:
        world.aggregator.remarks = (NO_HANDLER,)
    world.policy["suspend"] = True
    world.settle()
    assert ("must save" if has_handler else says) in world.events("Suspending")[0].message
    assert says in world.events("Suspended")[0].message


@pytest.mark.parametrize(("noticed", "attempt"), [(1, 2), (2, 1)])
def test_a_queued_job_runs_one_pod_beyond_its_quota_at_most(noticed, attempt):
    world = new_job()
    world.quota = True
    world.give_notice(*map(world.worker, range(noticed)))
    world.settle()
    assert world.running_attempts() == [attempt] * 3
    assert ("quota" in world.events("NodeLeaving")[0].message) == (attempt == 1)


def _waits_for_a_rank(world: SupervisedWorld) -> None:
    world.aggregator.standstill = Hang(
        cause="Stuck", seconds=9, ranks=(0,), workers=(0,), message="evaluating"
    )


def _finishes(world: SupervisedWorld) -> None:
    members = world.aggregator.members
    members[0, 1] = structs.replace(members[0, 1], finished=True)


@pytest.mark.parametrize("event", [_waits_for_a_rank, _finishes, lambda world: world.evict(world.epoch)])
def test_workers_that_could_not_stop_after_one_step_are_left_alone(event):
    world = new_job()
    world.give_notice(world.worker(1))
    world.reconcile()
    world.boot()
    event(world)
    world.reconcile()
    assert is_undisturbed(world)


def test_the_aggregator_moves_only_after_the_ranks_have_restarted():
    world = new_job()
    world.shared_storage = True
    world.give_notice(world.worker(1), world.epoch)
    world.reconcile()
    world.boot()
    for _ in range(3):
        world.reconcile()
    assert (world.status.group.awaits_start, world.status.desired.hand_over) == (True, False)
    world.settle()
    assert (world.running_attempts(), world.epoch.attempt, world.placeholders) == ([2, 2, 2], 2, {})


def test_under_random_faults_workers_are_stopped_for_a_notice_only_if_there_is_room():
    moves = 0
    for seed in range(40):
        choose = random.Random(seed)
        world = new_job(limit=1000)
        world.shared_storage = True
        for _ in range(60):
            observed = world.observe()
            before = world.status
            world.log.clear()
            result = world.reconcile(lose=[choose.randrange(8)])
            again = plan(world.job, observed, result.status, world.now).status
            assert [w.id for w in again.workers] == [w.id for w in result.status.workers], seed
            if any("about to be removed" in event.message for event in world.events("WorkersRestarted")):
                nodes = {replica.id: replica.node for replica in observed.replicas}
                assert all(nodes[pod.id] for pod in before.group.replacement.pods), seed
                moves += 1
            assert len(set(world.running_attempts())) <= 1, seed
            for step in choose.sample([world.boot, world.obey, world.train], 2):
                step()
            world.now += choose.choice([0.1, 5, 60])
            world.taken = set(world.nodes[choose.choice([3, 4, 6]) :])
            world.policy["suspend"] = choose.random() < 0.03
            if world.alive() and choose.random() < 0.3:
                fault = choose.choice([world.give_notice] * 4 + [world.evict, world.vanish])
                fault(choose.choice(world.alive()))
        world.policy["suspend"] = False
        world.taken = set()
        world.settle(rounds=200)
        assert not any(world.replicas[id_].notice for id_ in world.alive()), seed
        assert (world.status.phase, len(world.alive()), world.placeholders) == ("Running", 4, {}), seed
    assert moves > 20
