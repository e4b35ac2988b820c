"""The aggregator leaves a node with a notice only if it has room elsewhere, and loses no iteration."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_failover import MirroredWorld

from backupsync.planner.lifecycle.types.actions import EmitEvent, Start, Stop
from backupsync.planner.moves import NOTICE_RETRY_SECONDS


def new_job(kind: str = "plain") -> World:
    world = (MirroredWorld if kind == "mirrors" else World)(2, 1, backoffLimit=0)
    world.pods = True
    world.shared_storage = True
    if kind == "shards":
        world.aggregation["shards"] = 2
    if kind == "ddp":
        world.sections = {"program": {"script": "train.py", "ddp": True}, "training": {}}
    world.settle()
    world.log.clear()
    return world


@pytest.fixture
def world() -> World:
    """A job whose aggregator has a placeholder that is not scheduled yet."""
    world = new_job()
    world.give_notice(world.epoch)
    world.reconcile()
    assert len(world.placeholders) == 1
    return world


def change_placeholder(world: World, **changes) -> None:
    (placeholder,) = world.placeholders.values()
    world.placeholders[placeholder.number] = structs.replace(placeholder, **changes)


def trains_in_place(world: World) -> bool:
    before = world.aggregator.iteration
    world.train()
    return world.epoch.attempt == 1 and world.aggregator.iteration > before


@pytest.mark.parametrize("kind", ["plain", "shards", "mirrors", "ddp"])
def test_only_the_aggregator_is_replaced_and_no_failure_is_counted(kind):
    world = new_job(kind)
    world.give_notice(world.epoch)
    world.settle()
    assert [action.replica for action in world.log if isinstance(action, Start | Stop)] == [world.epoch]
    events = [(action.kind, action.reason) for action in world.log if isinstance(action, EmitEvent)]
    assert events[:2] == [("Normal", "NodeLeaving"), ("Normal", "AggregatorMoved")]
    assert events[2:] in ([], [("Normal", "TrainingResumed")]), "if it has resumed from a checkpoint"
    history = world.status.aggregator.history
    assert (world.epoch.attempt, history.losses_total, history.crashes_total) == (2, 0, 0)
    assert (world.status.relocation, world.condition("Ready").status) == (None, "True")


def test_the_placeholder_holds_the_room_until_the_successor_starts(world):
    world.boot()
    for _ in range(3):  # a checkpoint may take longer than any grace period
        world.reconcile()
        world.now += 1000
        assert (world.aggregator.desired.hand_over, len(world.placeholders)) == (True, 1)
    world.obey()
    assert Start in map(type, world.reconcile().actions)
    assert (world.placeholders, world.status.desired.hand_over) == ({}, False)


@pytest.mark.parametrize("state", [{}, {"node": "n3"}, {"node": "n2", "running": True}])
def test_it_stays_until_the_placeholder_runs_on_another_node(world, state):
    change_placeholder(world, **state)
    world.reconcile()
    assert trains_in_place(world)


def test_without_room_it_stays_and_tries_again_less_and_less_often(world):
    change_placeholder(world, message="0/2 nodes are available")
    pauses = []
    for _ in range(3):
        world.now += world.reconcile().requeue_after
        pauses.append(world.reconcile().requeue_after)
        assert (trains_in_place(world), world.placeholders) == (True, {})
        world.now += pauses[-1]
    assert pauses == [NOTICE_RETRY_SECONDS, 2 * NOTICE_RETRY_SECONDS, 4 * NOTICE_RETRY_SECONDS]
    assert mentions(world.events("MoveCancelled")[0].message, "pendingSeconds", "0/2 nodes")
    world.settle()
    assert world.epoch.attempt == 2


def test_a_rejected_placeholder_cancels_the_move(world):
    change_placeholder(world, problem="was rejected: exceeded quota")
    world.reconcile()
    (event,) = world.events("MoveCancelled")
    assert (event.kind, "exceeded quota" in event.message, world.placeholders) == ("Warning", True, {})
    assert trains_in_place(world)


def test_a_withdrawn_notice_cancels_the_move(world):
    world.boot()
    world.give_notice(world.epoch, notice="")
    world.settle()
    assert [event.kind for event in world.events("MoveCancelled")] == ["Normal"]
    assert (trains_in_place(world), world.status.relocation) == (True, None)


def test_it_keeps_training_if_the_final_checkpoint_fails(world):
    world.boot()
    (request,) = world.reconcile(lose=[0]).actions
    world.aggregator.reason = "CheckpointFailed"
    world.aggregator.message = "No space left"
    world.act(request)
    world.reconcile()
    assert "No space left" in world.events("MoveCancelled")[0].message
    world.now += NOTICE_RETRY_SECONDS
    world.reconcile()
    assert (trains_in_place(world), world.placeholders, world.aggregator.desired.hand_over) == (
        True,
        {},
        False,
    )
    world.aggregator.reason = ""
    world.settle()
    assert world.epoch.attempt == 2


def test_a_request_that_has_not_arrived_is_withdrawn_if_the_room_is_lost(world):
    world.boot()
    world.reconcile(lose=[0])
    change_placeholder(world, problem="was deleted")
    world.reconcile()
    assert trains_in_place(world)


def test_an_exit_that_left_iterations_unsaved_is_not_called_a_move(world):
    world.boot()
    world.reconcile()
    world.aggregator.saved = 0
    world.obey()
    world.reconcile()
    assert (len(world.events("AggregatorReplaced")), world.events("AggregatorMoved")) == (1, [])


def test_an_evicted_aggregators_successor_gets_the_room(world):
    world.boot()
    world.evict(world.epoch)
    world.reconcile()
    assert (len(world.placeholders), world.status.desired.hand_over) == (1, False)
    world.reap()
    world.reconcile()
    assert (world.epoch in world.replicas, world.placeholders) == (True, {})


def test_a_pod_that_training_waits_for_gets_the_room(world):
    world.stuck = {("worker", rank): ("Unschedulable", "0/2 nodes") for rank in (0, 1)}
    for rank in (0, 1):
        world.vanish(world.worker(rank))
    world.reconcile()
    world.reconcile()
    assert world.placeholders == {}
    assert "training is waiting for worker 0" in world.events("MoveCancelled")[0].message


@pytest.mark.parametrize("end", [World.finish, lambda world: world.policy.update(suspend=True)])
def test_a_job_that_stops_training_keeps_no_placeholder(world, end):
    world.boot()
    end(world)
    world.reconcile()
    assert (world.placeholders, world.status.desired.hand_over) == ({}, False)


@pytest.mark.parametrize(("kind", "why"), [("plain", "ReadWriteMany"), ("ddp", "its trace")])
def test_the_event_says_why_it_stays(kind, why):
    world = new_job(kind)
    world.shared_storage = False
    world.give_notice(world.epoch)
    world.settle()
    (event,) = world.events("NodeLeaving")
    assert why in event.message
    assert (trains_in_place(world), world.status.last_placeholder) == (True, 0)


def test_the_aggregator_of_a_ddp_job_that_stays_is_reported_once_and_costs_no_step():
    world = new_job("ddp")
    world.shared_storage = False
    world.give_notice(world.epoch)
    world.settle()
    (event,) = world.events("NodeLeaving")
    assert (event.kind, "costs no step" in event.message) == ("Normal", True)


def test_it_waits_for_a_shard_that_is_terminating():
    world = new_job("mirrors")
    world.give_notice(world.epoch)
    world.reconcile()
    world.boot()
    world.evict(world.shard(0))
    world.reconcile()
    assert not world.status.desired.hand_over
