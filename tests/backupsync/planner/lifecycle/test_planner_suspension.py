"""Suspension by the spec or by Ctrl-C: checkpoint, stop everything, and resume with a new epoch."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle import is_idle
from backupsync.planner.lifecycle.types.actions import EmitEvent


def suspend(world, value: bool = True) -> None:
    world.policy = {**world.policy, "suspend": value}


def test_a_job_created_suspended_starts_nothing(make_world):
    world = make_world(suspend=True)
    result = world.reconcile()
    assert [a for a in result.actions if not isinstance(a, EmitEvent)] == []
    assert result.status.phase == "Suspended"
    assert result.status.start_time is None
    assert world.condition("Suspended").status == "True"
    assert world.reconcile().actions == ()


def test_a_job_created_suspended_starts_when_it_is_resumed(make_world, actions_of):
    world = make_world(workers=1, backups=0, suspend=True)
    world.reconcile()
    suspend(world, False)
    result = world.reconcile()
    assert actions_of(result) == ["Start aggregator-1", "Start worker-0-1"]
    assert result.status.start_time == world.now
    assert world.condition("Suspended").status == "False"


def test_suspension_waits_for_the_checkpoint_before_anything_is_stopped(make_world, actions_of):
    world = make_world().up()
    suspend(world)
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired"]
    assert result.status.desired.suspend
    assert result.status.phase == "Running"
    assert world.condition("Suspended").reason == "Suspending"
    assert actions_of(world.reconcile()) == []
    world.obey()
    rest = world.reconcile()
    assert rest.status.phase == "Suspended"
    assert rest.status.members == ()
    assert actions_of(rest) == ["Stop aggregator-1"]
    assert world.condition("Suspended").reason == "Suspending", "it still holds resources"
    world.reap()
    assert world.reconcile().actions == ()
    assert world.condition("Suspended").status == "True"
    assert is_idle(world.status, world.observe())


def test_a_suspension_reports_lost_iterations(make_world):
    world = make_world().up()
    world.train(10)
    suspend(world)
    world.reconcile()
    world.aggregator.saved, world.aggregator.message = 4, "No space left on device"
    world.obey()
    world.reconcile()
    (event,) = world.events("Suspended")
    assert event.kind == "Warning"
    assert mentions(event.message, "iteration 4", "11 iterations", "lost")
    assert "No space left on device" in event.message


@pytest.mark.parametrize("ctrl_c", [False, True])
def test_a_job_whose_checkpoint_fails_trains_on_until_one_succeeds(make_world, ctrl_c):
    world = make_world(suspendGraceSeconds=20).up()
    world.train(10)
    running = world.alive()
    world.stop_requested = ctrl_c
    suspend(world, not ctrl_c)
    assert world.reconcile().status.desired.suspend
    world.aggregator.suspension_problem = "checkpoint at iteration 11 could not be written: no space"
    for _ in range(3):
        world.reconcile()
        world.now += 20
    assert (world.status.phase, world.alive()) == ("Running", running)
    assert not (world.status.desired.suspend or world.status.desired.stop)
    (event,) = world.events("SuspendRefused")
    assert mentions(event.message, "keeps its state", "no space", "Ctrl-C" if ctrl_c else "delete the job")
    assert world.condition("Suspended").reason == "SuspendRefused"
    world.aggregator.suspension_problem = ""
    world.settle()
    assert world.status.phase == "Suspended"


def saving(make_world):
    """A job that is being suspended, and whose checkpoint is still being written after the grace period."""
    world = make_world(suspendGraceSeconds=20).up()
    suspend(world)
    world.reconcile()
    world.aggregator.is_saving = True
    world.now += 20
    assert world.reconcile().requeue_after == 5.0
    return world


def test_suspension_waits_for_a_checkpoint_that_outlasts_its_grace(make_world):
    world = saving(make_world)
    running = world.alive()
    world.now += 3000
    assert (world.reconcile().status.phase, world.alive()) == ("Running", running)
    world.settle()
    assert "it has a checkpoint" in world.events("Suspended")[-1].message


def test_suspension_gives_up_on_a_write_after_an_hour(make_world):
    world = saving(make_world)
    world.now += 3599
    assert world.reconcile().status.phase == "Running"
    world.now += 1
    assert world.reconcile().status.phase == "Suspended"


def test_suspension_outlasts_a_failed_poll_during_the_write_but_not_a_silence(make_world):
    world = saving(make_world)
    world.silent = True
    assert world.reconcile().status.phase == "Running"
    world.now += 600
    assert world.reconcile().status.phase == "Suspended"


def test_suspension_waits_no_longer_than_its_grace(make_world, actions_of):
    world = make_world(suspendGraceSeconds=20).up()
    suspend(world)
    world.reconcile()
    assert world.reconcile().requeue_after == 20.0
    world.now += 20
    result = world.reconcile()
    assert result.status.phase == "Suspended"
    assert actions_of(result) == [
        "Stop worker-0-1",
        "Stop worker-1-1",
        "Stop worker-2-1",
        "Stop aggregator-1",
    ]


def test_an_aggregator_that_died_meanwhile_is_not_waited_for(make_world):
    world = make_world().up()
    suspend(world)
    world.reconcile()
    world.exit(world.epoch, 1)
    assert world.reconcile().status.phase == "Suspended"


def test_an_aggregator_that_never_responded_is_not_waited_for(make_world, actions_of):
    world = make_world(workers=1, backups=0)
    world.reconcile()
    suspend(world)
    result = world.reconcile()
    assert result.status.phase == "Suspended"
    assert actions_of(result) == ["Stop worker-0-1", "Stop aggregator-1"]


def test_workers_that_end_while_the_job_is_being_suspended_are_not_replaced(make_world):
    world = make_world(backoffLimit=0).up()
    suspend(world)
    world.reconcile()
    world.exit(world.worker(0), 0)
    world.exit(world.worker(1), 1)
    result = world.reconcile()
    assert result.actions == ()
    assert result.status.phase == "Running"


def test_resuming_takes_a_new_epoch_and_new_attempts(make_world, actions_of):
    world = make_world(workers=1, backups=1).up()
    suspend(world)
    world.settle()
    suspend(world, False)
    result = world.reconcile()
    assert actions_of(result) == ["Start aggregator-2", "Start worker-0-2", "Start worker-1-2"]
    assert not result.status.desired.suspend
    assert result.status.desired.generation == 3
    assert "Resumed" in world.announced()
    world.settle()
    assert world.status.phase == "Running"


def test_resuming_resets_the_crash_counts(make_world):
    world = make_world(backoffLimit=2).up()
    for _ in range(2):
        world.exit(world.worker(0), 1)
        world.reconcile()
        world.now += 5
        world.reconcile()
        world.boot()
    suspend(world)
    world.settle()
    suspend(world, False)
    world.reconcile()
    world.boot()
    world.exit(world.worker(0), 1)
    assert world.reconcile().status.phase != "Failed"


def test_a_suspension_that_is_withdrawn_midway_completes_and_then_resumes(make_world, actions_of):
    world = make_world(workers=1, backups=0).up()
    suspend(world)
    world.reconcile()
    suspend(world, False)
    result = world.reconcile()
    assert actions_of(result) == []
    assert result.status.halting_since is not None
    world.obey()
    result = world.reconcile()
    assert result.status.phase == "Pending"
    assert actions_of(result) == ["Stop aggregator-1", "Start worker-0-2"]
    world.settle()
    assert world.status.aggregator.attempt == 2
    assert world.status.phase == "Running"


def test_scaling_while_suspended_takes_effect_on_resuming(make_world):
    world = make_world(workers=2, backups=1).up()
    suspend(world)
    world.settle()
    world.aggregation = {"workers": 3, "backupWorkers": 1}
    suspend(world, False)
    world.settle()
    assert [m.rank for m in world.status.members] == [0, 1, 2, 3]


def test_resuming_without_a_checkpoint_fails_and_says_what_would_have_helped(make_world):
    world = make_world(checkpoint=False).up()
    world.stop_requested = True
    world.settle()
    world.stop_requested = False
    world.reconcile()
    assert world.status.phase == "Failed"
    assert world.condition("Failed").reason == "NoCheckpoint"


def test_a_job_suspended_before_its_first_iteration_restarts_if_one_completed_meanwhile(make_world):
    world = make_world(workers=2, backups=0, checkpoint=False)
    world.reconcile()
    world.boot()
    world.reconcile()  # the aggregator has answered, at iteration 0: there is nothing to lose yet
    suspend(world)
    world.reconcile()
    assert world.status.halting_since is not None
    world.aggregator.iteration = 3  # it kept training until the request arrived
    world.settle()
    assert world.status.phase == "Suspended"
    suspend(world, False)
    result = world.reconcile()
    assert (result.status.phase, result.status.begun) == ("Pending", False)
    message = next(a.message for a in result.actions if getattr(a, "kind", "") == "Normal")
    assert mentions(message, "from the beginning", "3 iterations", "suspension")
    world.exit(world.epoch, 1)  # before it has answered: still nothing was lost
    world.settle()
    assert world.status.phase == "Running"


def test_training_that_completes_during_a_suspension_finishes_the_job(make_world):
    world = make_world().up()
    suspend(world)
    world.reconcile()
    world.finish("Succeeded")
    assert world.reconcile().status.phase == "Succeeded"


def test_ctrl_c_requests_a_checkpoint_and_then_stops_everything(make_world, actions_of):
    world = make_world().up()
    world.stop_requested = True
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired"]
    assert result.status.desired.stop
    world.obey()
    world.reconcile()
    assert world.status.phase == "Suspended"
    assert world.condition("Suspended").reason == "Stopped"
    assert world.alive() == []
    assert is_idle(world.status, world.observe())


def test_workers_have_time_to_exit_after_ctrl_c(make_world, actions_of):
    world = make_world(workers=1, backups=0).up()
    world.stop_requested = True
    world.reconcile()
    world.exit(world.epoch, 0)
    result = world.reconcile()
    assert result.status.phase == "Suspended"
    assert actions_of(result) == []
    assert result.requeue_after == 10.0
    world.now += 10
    assert actions_of(world.reconcile()) == ["Stop worker-0-1"]


def test_a_worker_that_had_not_joined_before_the_aggregator_ended_is_not_waited_for(make_world, actions_of):
    world = make_world(workers=1, backups=1).up()
    world.stop_requested = True
    del world.aggregator.members[(1, 1)]
    world.reconcile()
    world.exit(world.epoch, 0)
    assert actions_of(world.reconcile()) == ["Stop worker-1-1"]


def test_ctrl_c_before_anything_was_started_starts_nothing(make_world):
    world = make_world()
    world.stop_requested = True
    world.reconcile()
    assert world.replicas == {}
    assert world.status.phase == "Suspended"


def test_ctrl_c_during_a_suspension_becomes_a_stop(make_world, actions_of):
    world = make_world().up()
    suspend(world)
    world.reconcile()
    world.stop_requested = True
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired"]
    assert result.status.desired.stop
    assert result.status.desired.suspend
    world.settle()
    assert world.condition("Suspended").reason == "Stopped"


def test_the_next_run_after_ctrl_c_resumes_with_a_new_epoch(make_world, actions_of):
    world = make_world(workers=1, backups=0).up()
    world.stop_requested = True
    world.settle()
    world.stop_requested = False
    world.replicas.clear()
    world.now += 86400
    result = world.reconcile()
    assert actions_of(result) == ["Start aggregator-2", "Start worker-0-2"]
    assert not result.status.desired.stop
    world.settle()
    assert world.status.phase == "Running"


def test_a_backend_killed_while_suspending_continues_at_its_next_run(make_world, actions_of):
    world = make_world(workers=1, backups=0).up()
    world.stop_requested = True
    world.reconcile()
    world.stop_requested = False
    for id_ in world.alive():
        world.vanish(id_)
    world.replicas.clear()
    result = world.reconcile()
    assert actions_of(result) == ["Start aggregator-2", "Start worker-0-2"]


def test_a_suspended_job_that_is_then_stopped_says_so(make_world):
    world = make_world(suspend=True)
    world.reconcile()
    world.stop_requested = True
    since = world.condition("Suspended").last_transition_time
    world.now += 5
    world.reconcile()
    assert world.condition("Suspended").reason == "Stopped"
    assert world.condition("Suspended").last_transition_time == since


@pytest.mark.parametrize(
    ("how", "cause"),
    [("Ctrl-C", "the user stopped"), ("spec", "spec.runPolicy.suspend"), ("queue", "queue a evicted")],
)
def test_the_event_says_who_asked_for_the_suspension(make_world, how, cause):
    world = make_world().up()
    world.stop_requested = how == "Ctrl-C"
    suspend(world, how == "spec")
    world.held = "queue a evicted the job" if how == "queue" else ""
    world.reconcile()
    (event,) = world.events("Suspending")
    assert mentions(event.message, cause)


@pytest.mark.parametrize(
    ("phase", "saved", "facts"),
    [
        ("Suspended", 314, ("can be resumed",)),
        ("Suspended", 100, ("from iteration 100", "214 iterations")),
        ("Training", 100, ("latest checkpoint", "iteration 100")),
    ],
)
def test_a_suspended_job_says_where_it_resumes(make_world, phase, saved, facts):
    world = make_world().up()
    suspend(world)
    world.settle()
    progress = structs.replace(world.status.progress, phase=phase, iteration=314, checkpoint_iteration=saved)
    world.status = structs.replace(world.status, progress=progress)
    world.reconcile()
    assert mentions(world.condition("Suspended").message, *facts)
