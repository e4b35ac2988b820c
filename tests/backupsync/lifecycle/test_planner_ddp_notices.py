"""A DDP job leaves a node with a notice only if its script saves on SIGTERM and there is room elsewhere."""

import random

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World

from backupsync import reasons
from backupsync.lifecycle import plan
from backupsync.lifecycle.types import Stop
from backupsync.reasons import Remark
from backupsync.status_fields import Hang

SAVES = {"resumes": True, "savesOnSigterm": True}
NO_HANDLER = Remark(reasons.NO_SIGTERM_HANDLER, "rank 1 has no handler", "install one")


def new_job(program: dict = SAVES, limit: int = 0) -> World:
    world = World(2, 1, backoffLimit=limit)
    world.pods = True
    world.sections = {"program": {"script": "train.py", "ddp": True, **program}, "training": {}}
    return world.up()


def attempts(world: World) -> list[int]:
    return [id_.attempt for id_ in world.alive() if id_.role == "worker"]


def stopped_workers(world: World) -> list[Stop]:
    return [action for action in world.log if isinstance(action, Stop) and action.replica.role == "worker"]


def run_for(world: World, seconds: int) -> None:
    for _ in range(seconds // 10):
        world.reconcile()
        world.obey()
        world.boot()
        world.train()
        world.now += 10


def test_all_workers_restart_once_each_noticed_one_has_a_place():
    world = new_job()
    world.room = 1
    world.give_notice(world.worker(0), world.worker(2))
    run_for(world, 60)
    assert (len(world.placeholders), stopped_workers(world)) == (2, [])
    world.room = 2
    world.boot()
    world.reconcile()
    world.reconcile()
    assert (len(stopped_workers(world)), len(world.placeholders)) == (3, 2), (
        "the room is held while they save"
    )
    world.reap()
    world.reconcile()
    assert (attempts(world), world.placeholders) == ([2, 2, 2], {})
    assert "workers 0, 2" in world.events("NodeLeaving")[0].message
    assert "node n2 is about to be removed (spot)" in world.events("WorkersRestarted")[0].message


def test_a_placeholder_need_not_have_pulled_its_image():
    world = new_job()
    world.give_notice(world.worker(1))
    world.reconcile()
    world.placeholders[1] = structs.replace(world.placeholders[1], node="n3")
    world.reconcile()
    assert len(stopped_workers(world)) == 3


def test_moves_do_not_count_against_the_backoff_limit():
    world = new_job(limit=0)
    for _ in range(10):
        world.give_notice(world.worker(1))
        world.settle()
    assert (world.status.phase, attempts(world)) == ("Running", [11, 11, 11])


def test_a_cordon_without_room_never_stops_the_job():
    world = new_job()
    world.room = 0
    world.give_notice(world.worker(1))
    run_for(world, 2000)
    assert (stopped_workers(world), len(world.events("NodeLeaving"))) == ([], 1)


def test_the_placeholders_follow_the_notices():
    world = new_job()
    counts = []
    for rank, notice in [(0, "spot"), (1, "spot"), (0, ""), (1, "")]:
        world.give_notice(world.worker(rank), notice=notice)
        world.reconcile()
        counts.append(len(world.placeholders))
    assert (counts, stopped_workers(world)) == ([1, 2, 1, 0], [])


@pytest.mark.parametrize(("program", "kind"), [({}, "Warning"), ({"resumes": True}, "Normal")])
def test_any_other_job_gets_one_event_for_each_notice(program, kind):
    world = new_job(program)
    for notice in ("spot", "", "cordon"):
        world.give_notice(world.worker(0), world.worker(1), notice=notice)
        run_for(world, 30)
    assert [event.kind for event in world.events("NodeLeaving")] == [kind, kind]
    assert mentions(world.events("NodeLeaving")[0].message, "n2", "spot", "spec.program.savesOnSigterm")
    assert (stopped_workers(world), world.status.last_placeholder) == ([], 0)


def test_a_missing_handler_is_remembered_after_the_aggregator_is_replaced():
    world = new_job()
    world.aggregator.remarks = (NO_HANDLER,)
    world.reconcile()
    world.vanish(world.epoch)
    world.settle()
    world.give_notice(world.worker(1))
    world.settle()
    assert mentions(world.events("NodeLeaving")[0].message, "no handler", "savesOnSigterm")
    assert stopped_workers(world) == []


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
def test_a_queued_job_runs_one_placeholder_beyond_its_quota_at_most(noticed, attempt):
    world = new_job()
    world.quota = True
    world.give_notice(*map(world.worker, range(noticed)))
    world.settle()
    assert attempts(world) == [attempt] * 3
    assert ("quota" in world.events("NodeLeaving")[0].message) == (attempt == 1)


def _waits_for_a_rank(world: World) -> None:
    world.aggregator.standstill = Hang(
        cause="Stuck", seconds=9, ranks=(0,), workers=(0,), message="evaluating"
    )


def _finishes(world: World) -> None:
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
    assert stopped_workers(world) == []


def test_the_aggregator_moves_only_after_the_workers_have_stopped():
    world = new_job()
    world.shared_storage = True
    world.give_notice(world.worker(1), world.epoch)
    world.reconcile()
    world.boot()
    for _ in range(3):
        world.reconcile()
    assert (len(stopped_workers(world)), world.status.desired.hand_over) == (3, False)
    world.settle()
    assert (attempts(world), world.epoch.attempt, world.placeholders) == ([2, 2, 2], 2, {})


def test_under_random_faults_workers_are_stopped_for_a_notice_only_if_there_is_room():
    moves = 0
    for seed in range(40):
        choose = random.Random(seed)
        world = new_job(limit=1000)
        world.shared_storage = True
        for _ in range(60):
            observed = world.observe()
            world.log.clear()
            result = world.reconcile(lose=[choose.randrange(8)])
            assert plan(world.job, observed, result.status, world.now).status == result.status, seed
            if any("about to be removed" in event.message for event in world.events("WorkersRestarted")):
                noticed = [r for r in observed.replicas if r.notice and r.id.role == "worker"]
                assert sum(bool(p.node) for p in observed.placeholders) >= len(noticed), seed
                moves += 1
            assert len(set(attempts(world))) <= 1, seed
            assert world.status.active or not world.placeholders, seed
            for step in choose.sample([world.boot, world.obey, world.train], 2):
                step()
            world.now += choose.choice([0.1, 5, 60])
            world.room = choose.choice([0, 1, 4])
            world.policy["suspend"] = choose.random() < 0.03
            if world.alive() and choose.random() < 0.3:
                fault = choose.choice([World.give_notice] * 4 + [World.evict, World.vanish])
                fault(world, choose.choice(world.alive()))
        world.policy["suspend"] = False
        world.room = 4
        world.settle(rounds=200)
        assert not any(world.replicas[id_].notice for id_ in world.alive()), seed
        assert (world.status.phase, len(world.alive()), world.placeholders) == ("Running", 4, {}), seed
    assert moves > 20
