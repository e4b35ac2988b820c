"""A node gets a termination notice: replacements start while its workers train, and nothing is counted."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle import with_candidate
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.moves import NOTICE_RETRY_SECONDS, POLICIES, Cause

FULL = ("Unschedulable", "0/2 nodes are available")
FIRST, SECOND = ReplicaId("worker", 1, 1), ReplicaId("worker", 1, 2)


def candidates(world) -> list[tuple[int, int]]:
    return [(m.rank, m.attempt) for m in world.status.members if m.candidate]


@pytest.fixture
def moving(world):
    """The successor of worker 1 is pending."""
    world.give_notice(FIRST)
    world.reconcile()
    return world


def test_all_replacements_start_before_any_worker_is_stopped_and_nothing_is_counted(world, actions_of):
    world.give_notice(world.worker(0), world.worker(1))
    assert actions_of(world.reconcile()) == ["SendDesired", "Start worker-0-2", "Start worker-1-2"]
    world.boot()
    assert world.reconcile().actions == ()
    world.train()
    assert actions_of(world.reconcile()) == ["SendDesired", "Stop worker-0-1", "Stop worker-1-1"]
    world.settle()
    (event,) = world.events("NodeLeaving")
    assert mentions(event.message, "node n2", "removed", "spot")
    assert world.status.moves == world.status.stragglers.steps == world.status.stragglers.nodes == ()
    assert not any(h.crashes_total or h.losses_total or h.evictions for h in world.status.ranks)


def test_an_early_eviction_finds_the_replacement_already_starting(moving, actions_of):
    moving.evict(FIRST)
    assert actions_of(moving.reconcile()) == ["SendDesired"]
    assert (moving.worker(1), moving.history(1).crashes, moving.status.moves) == (SECOND, 0, ())


def test_a_withdrawn_notice_cancels_a_replacement_that_has_not_started(moving, actions_of):
    moving.give_notice(FIRST, notice="")
    assert actions_of(moving.reconcile()) == ["SendDesired", "Stop worker-1-2"]
    assert [event.kind for event in moving.events("MoveCancelled")] == ["Normal"]
    assert moving.status.moves == ()


def test_a_withdrawn_notice_lets_a_running_replacement_take_over(moving):
    moving.boot()
    moving.give_notice(FIRST, notice="")
    moving.settle()
    assert moving.worker(1) == SECOND


def test_without_capacity_the_worker_stays_and_retries_back_off(moving):
    moving.stuck["worker", 1] = FULL
    for pause in (NOTICE_RETRY_SECONDS, 2 * NOTICE_RETRY_SECONDS, 4 * NOTICE_RETRY_SECONDS):
        moving.now += moving.reconcile().requeue_after
        moving.reconcile()
        assert moving.reconcile().requeue_after == pause
        assert not candidates(moving)
        moving.reap()
        moving.now += pause
        moving.reconcile()
        assert candidates(moving)
    assert (moving.worker(1), moving.condition("Ready").status) == (FIRST, "True")
    moving.stuck.clear()
    moving.settle()
    assert moving.worker(1).attempt == 5


def test_a_replacement_that_never_delivers_a_gradient_is_cancelled(moving):
    moving.freeze(SECOND)
    moving.boot()
    moving.now += moving.reconcile().requeue_after
    moving.reconcile()
    assert "delivered no gradient" in moving.events("MoveCancelled")[0].message


def test_a_node_that_stays_cordoned_for_weeks_gets_one_try_an_hour():
    backoff = POLICIES[Cause.NOTICE].backoff
    assert backoff.after_tries(20) == backoff.after_tries(5000) == 480


def test_a_crashed_replacement_is_retried_after_a_backoff_despite_clock_changes(moving):
    moving.exit(SECOND, 1)
    moving.reconcile()
    moving.now -= 500
    assert moving.reconcile().requeue_after == NOTICE_RETRY_SECONDS
    moving.settle()
    assert (moving.worker(1).attempt, moving.history(1).crashes_total) == (3, 0)


def test_a_replacement_on_another_terminating_node_is_cancelled(moving, actions_of):
    moving.give_notice(SECOND)
    assert actions_of(moving.reconcile()) == ["SendDesired", "Stop worker-1-2"]


def test_replacements_are_cancelled_for_an_unschedulable_aggregator(moving, actions_of):
    moving.stuck["aggregator", 0] = FULL
    moving.vanish(moving.epoch)
    moving.reconcile()
    assert actions_of(moving.reconcile()) == ["Stop worker-1-2"]
    moving.now += 2 * NOTICE_RETRY_SECONDS
    moving.reconcile()
    assert not candidates(moving)


def test_a_queued_job_runs_one_worker_beyond_its_quota_at_most(world):
    world.quota = True
    world.give_notice(*map(world.worker, range(3)))
    for _ in range(6):
        world.reconcile()
        assert sum(id_.role == "worker" for id_ in world.alive()) == 4
        world.reap()
        world.boot()
        world.train()
    assert [m.attempt for m in world.status.members] == [2, 2, 2]


def test_a_stragglers_surge_replica_also_serves_the_migration(world):
    world.status = with_candidate(world.status, 1)
    world.give_notice(FIRST)
    world.reconcile()
    assert (candidates(world), world.status.moves) == ([(1, 2)], ())


@pytest.mark.parametrize(
    ("durable", "kind", "message"), [(True, "Normal", "resumes"), (False, "Warning", "get-model")]
)
def test_the_aggregator_stays_and_one_event_is_emitted(world, actions_of, durable, kind, message):
    aggregator = structs.replace(world.status.aggregator, durable=durable)
    world.status = structs.replace(world.status, aggregator=aggregator)
    world.give_notice(world.epoch)
    assert [actions_of(world.reconcile()), actions_of(world.reconcile())] == [["SendDesired"], []]
    (event,) = world.events("NodeLeaving")
    assert event.kind == kind
    assert message in event.message


def test_the_aggregator_receives_its_nodes_notice(world):
    world.give_notice(world.epoch)
    world.reconcile()
    assert world.aggregator.desired.notice


def test_a_replacement_gets_its_time_to_load_after_a_long_image_pull(moving):
    moving.replicas[SECOND] = structs.replace(moving.replicas[SECOND], node="n3", reason="Pulling")
    moving.now += 1500
    moving.reconcile()
    moving.boot()
    moving.reconcile()
    moving.now += 599
    assert (moving.reconcile().requeue_after, candidates(moving)) == (1, [(1, 2)])
    moving.now += 1
    moving.reconcile()
    assert mentions(moving.events("MoveCancelled")[0].message, "no gradient")
