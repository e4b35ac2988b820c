"""Starting a job, sending the desired state to its aggregator, and scaling N and b while it runs."""

from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import AggregatorIntent, JobStatus
from backupsync.protocol.control_api import DesiredMember


def pairs(status: JobStatus) -> list[tuple[int, int]]:
    return [(m.rank, m.attempt) for m in status.members]


def test_a_new_job_starts_its_aggregator_and_then_ranks_0_to_n_plus_b_minus_1(make_world, actions_of):
    world = make_world(workers=2, backups=1)
    result = world.reconcile()
    assert actions_of(result) == [
        "Start aggregator-1",
        "Start worker-0-1",
        "Start worker-1-1",
        "Start worker-2-1",
    ]
    assert result.status.phase == "Pending"
    assert result.status.start_time == world.now
    assert result.requeue_after is None, "nothing is due before something happens"


def test_members_are_in_the_status_before_they_are_started(make_world):
    result = make_world(workers=2, backups=1).reconcile()
    assert pairs(result.status) == [(0, 1), (1, 1), (2, 1)]
    assert result.status.aggregator.attempt == 1
    assert result.status.desired.members == tuple(DesiredMember(rank, 1) for rank in range(3))
    assert (result.status.desired.workers, result.status.desired.backup_workers) == (2, 1)


def test_a_start_lost_between_status_and_action_is_planned_again_with_the_same_attempt(
    make_world, actions_of
):
    world = make_world()
    first = world.reconcile(lose={0, 1, 2, 3})
    second = world.reconcile(lose={1})
    assert actions_of(second) == actions_of(first)
    assert actions_of(world.reconcile()) == ["Start worker-0-1"]
    assert world.reconcile().actions == ()


def test_a_healthy_job_needs_nothing_and_says_so(make_world):
    result = make_world().up().reconcile()
    assert result.actions == ()
    assert result.requeue_after is None
    assert mentions(result.explanation[-1], "no process", "Running", "3 workers")


def test_growth_tells_the_aggregator_and_starts_only_the_new_ranks(make_world, actions_of):
    world = make_world(workers=2, backups=1).up()
    world.aggregation = {"workers": 3, "backupWorkers": 2}
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired", "Start worker-3-1", "Start worker-4-1"]
    assert result.status.desired.generation == 2
    assert world.announced()[-1] == "Scaled"
    world.settle()
    assert world.condition("Ready").status == "True"


def test_shrinking_tells_the_aggregator_first_and_stops_the_highest_ranks_once_it_acknowledges(
    make_world, actions_of
):
    world = make_world(workers=3, backups=1).up()
    world.aggregation = {"workers": 2, "backupWorkers": 0}
    first_plan = world.reconcile(lose={0, 1})
    assert actions_of(first_plan) == ["SendDesired"]
    assert first_plan.status.desired.workers == 2
    assert mentions(first_plan.explanation, "worker 3 (attempt 1)", "keeps running", "aggregator")
    assert actions_of(world.reconcile()) == ["SendDesired"], "resent until it is acknowledged"
    assert actions_of(world.reconcile()) == ["Stop worker-2-1", "Stop worker-3-1"]
    world.settle()
    assert [id_.rank for id_ in world.alive() if id_.role == "worker"] == [0, 1]


def test_shrinking_without_an_aggregator_stops_the_surplus_at_once(make_world, actions_of):
    world = make_world(workers=2, backups=1)
    world.reconcile()
    world.aggregation = {"workers": 1, "backupWorkers": 1}
    assert actions_of(world.reconcile()) == ["Stop worker-2-1"]


def test_a_rank_that_comes_back_after_shrinking_gets_a_new_attempt(make_world, actions_of):
    world = make_world(workers=2, backups=1).up()
    world.aggregation = {"workers": 2, "backupWorkers": 0}
    world.reconcile()
    world.aggregation = {"workers": 2, "backupWorkers": 1}
    result = world.reconcile()
    assert pairs(result.status) == [(0, 1), (1, 1), (2, 2)]
    assert actions_of(result) == ["SendDesired", "Stop worker-2-1", "Start worker-2-2"]


def test_changing_only_n_restarts_no_worker(make_world, actions_of):
    world = make_world(workers=2, backups=1).up()
    world.aggregation = {"workers": 1, "backupWorkers": 2}
    assert actions_of(world.reconcile()) == ["SendDesired"]
    assert world.reconcile().actions == ()


def test_the_desired_state_is_resent_until_it_is_acknowledged(make_world, actions_of):
    world = make_world().up()
    world.aggregation = {"workers": 1, "backupWorkers": 2}
    for _ in range(3):
        result = world.reconcile(lose={0, 1})
        assert actions_of(result) == ["SendDesired"]
        assert result.status.desired.generation == 2, "resending allocates no new generation"
        assert result.requeue_after == 2.0
    assert "Scaled" not in world.announced(), "the event is emitted once, and it was among the lost actions"


def test_an_aggregator_whose_replica_is_gone_is_told_nothing_more(make_world, actions_of):
    world = make_world(workers=1, backups=0).up()
    last = world.aggregator
    world.exit(world.epoch, 1)
    world.aggregator = last
    world.status = structs.replace(world.status, phase="Failed", completion_time=world.now)
    assert "SendDesired" not in actions_of(world.reconcile())


def test_a_new_lease_term_is_sent_with_a_later_generation(make_world, actions_of):
    world = make_world().up()
    world.term = 4
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired"]
    assert result.status.desired.order == (4, 2)
    assert world.reconcile().actions == ()


def test_a_status_older_than_what_the_aggregator_applied_overtakes_it(make_world, actions_of):
    world = make_world().up()
    world.aggregator.desired = structs.replace(world.aggregator.desired, generation=9)
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired"]
    assert result.status.desired.generation == 10
    assert world.reconcile().actions == ()
    world.aggregation = {"workers": 1, "backupWorkers": 2}
    assert world.reconcile().status.desired.generation == 11


def test_the_status_of_an_earlier_epoch_is_ignored(make_world):
    world = make_world().up()
    world.status = structs.replace(world.status, aggregator=AggregatorIntent(attempt=2))
    world.finish("Succeeded")
    assert world.reconcile().status.phase == "Running"


def test_an_attempt_that_a_replica_already_has_is_never_allocated(make_world):
    world = make_world(workers=1, backups=0)
    for role in ("worker", "aggregator"):
        world.replicas[ReplicaId(role, 0, 7)] = exited(role, 7)
    result = world.reconcile()
    assert pairs(result.status) == [(0, 8)]
    assert result.status.aggregator.attempt == 8


def test_members_stay_in_order_of_rank_and_attempt(make_world):
    world = make_world(workers=2, backups=1).up()
    assert [(r, 1) for r in range(3)] == [(m.rank, m.attempt) for m in world.reconcile().status.members]


def exited(role: str, attempt: int) -> Replica:
    return Replica(id=ReplicaId(role, 0, attempt), phase="Exited", exit_code=1)
