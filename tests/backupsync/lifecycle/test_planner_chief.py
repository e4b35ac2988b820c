"""The chief's exit decides the job, its loss resumes the script, and other losses cost no step."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_chief import ChiefWorld

from backupsync.lifecycle import with_candidate
from backupsync.lifecycle.types import EmitEvent, ReplicaId, Start, Stop

BACKENDS = pytest.mark.parametrize("pods", [False, True])


def new_job(pods: bool = True, **policy) -> ChiefWorld:
    world = ChiefWorld(2, 1, **{"backoffLimit": 2, **policy})
    world.pods = pods
    return world


def training(pods: bool = True, **policy) -> ChiefWorld:
    """A job at iteration 10 whose script saved at iteration 5."""
    world = new_job(pods, **policy).up()
    world.save(world.chief)
    world.train()
    world.reconcile()
    return world


def wait(world: ChiefWorld, seconds: float) -> None:
    """Let time pass in which no replica changes."""
    for step in (0.0, seconds / 2, seconds / 2):
        world.now += step
        world.reconcile()


def outcome(world: ChiefWorld) -> tuple[str, str]:
    return world.status.phase, world.condition(world.status.phase).reason


def stops(world: ChiefWorld, role: str) -> list[Stop]:
    return [a for a in world.log if isinstance(a, Stop) and a.replica.role == role]


def test_the_chief_starts_with_the_other_replicas():
    world = new_job()
    started = [a.replica.role for a in world.reconcile().actions if isinstance(a, Start)]
    assert started == ["aggregator", "chief", "worker", "worker", "worker"]
    assert (world.status.desired.chief, world.resumes[world.chief]) == (1, False)


def test_a_job_without_a_chief_has_none(world):
    assert (world.status.chief, world.status.desired.chief) == (None, 0)


@BACKENDS
def test_the_job_succeeds_only_once_the_chief_has_exited(pods):
    world = training(pods)
    world.finish_script(exits=False)
    world.aggregator.change_chief(state="Lost")
    world.log.clear()
    wait(world, 3600)
    assert (world.status.phase, world.log) == ("Running", [])
    world.exit(world.chief, 0)
    world.settle()
    assert (outcome(world), world.alive()) == (("Succeeded", "Completed"), [])


@pytest.mark.parametrize("role", ["aggregator", "worker"])
def test_advice_on_memory_names_no_field_that_is_left_to_the_script(role):
    world = training()
    world.status = with_candidate(world.status, 1)
    world.reconcile()
    world.boot()
    world.oom(max((id_ for id_ in world.alive() if id_.role == role), key=lambda id_: id_.attempt))
    events = [action.message for action in world.reconcile().actions if isinstance(action, EmitEvent)]
    (advice,) = [message for message in events if "more memory" in message]
    assert "spec.training" not in advice


def test_the_job_succeeds_without_the_aggregator():
    world = training()
    world.exit(world.epoch, 137)
    world.finish_script()
    world.reconcile()
    assert outcome(world) == ("Succeeded", "Completed")
    assert world.condition("Succeeded").message == "the script finished after 10 iterations"


def test_a_failure_that_the_aggregator_reports_late_outranks_the_exit_code():
    world = training()
    world.exit(world.chief, 0)
    world.reconcile()
    world.finish("Failed", "Diverged")
    world.reconcile()
    assert outcome(world) == ("Failed", "Diverged")


def test_an_evicted_chief_that_exits_with_0_has_not_finished():
    world = training()
    world.evict(world.chief)
    world.exit(world.chief, 0)
    world.settle()
    assert (world.status.phase, world.chief.attempt) == ("Running", 2)
    assert (world.status.chief.history.evictions, world.status.chief.history.crashes) == (1, 0)


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (1, "ScriptFailed"),
        (2, "ScriptFailed"),
        (70, "ScriptFailed"),
        (255, "ScriptFailed"),
        (65, "ProgramRefused"),
    ],
)
def test_an_error_of_the_script_fails_the_job_at_once(code, reason):
    world = training()
    world.exit(world.chief, code, "ValueError: boom")
    world.reconcile()
    assert outcome(world) == ("Failed", reason)
    assert world.condition("Failed").message.endswith("ValueError: boom")


@BACKENDS
@pytest.mark.parametrize("fault", ["oom", "vanish", "freeze", "delete"])
def test_a_lost_chief_resumes_and_the_workers_follow_without_a_crash(pods, fault):
    world = training(pods)
    getattr(world, fault)(world.chief)
    world.reconcile()
    world.settle()
    assert (world.condition("Ready").status, world.resumes[world.chief], world.epoch.attempt) == (
        "True",
        True,
        2,
    )
    assert world.status.chief.history.crashes_total == (fault in ("oom", "freeze"))
    assert [(h.attempts, h.crashes_total) for h in world.status.ranks] == [(1, 0)] * 3
    assert world.history().restarts_total == 1
    assert world.status.aggregator.history.losses_total == 0
    repeated = [] if fault == "delete" else ["TrainingResumed"]  # a deleted chief saves before it stops
    assert world.announced() == ["Running", "ChiefReplaced", *repeated]


def test_a_worker_that_did_not_have_to_follow_has_no_free_restart():
    world = training(pods=False)
    world.save_and_exit(world.chief)
    world.settle()
    world.exit(world.worker(0), 75)
    world.reconcile()
    assert world.history(0).crashes == 1


def test_a_chief_that_is_lost_before_its_first_step_starts_again_with_the_same_aggregator():
    world = new_job()
    world.preparing = True
    world.up().oom(world.chief)
    world.preparing = False
    world.settle()
    assert (world.chief.attempt, world.resumes[world.chief], world.epoch.attempt) == (2, False, 1)


def test_without_a_checkpoint_the_job_fails_even_if_the_second_chief_is_lost_too():
    world = new_job().up()
    world.oom(world.chief)
    wait(world, 10)
    world.reap()
    world.stuck["chief", 0] = ("", "")
    world.reconcile()
    world.boot()
    world.reconcile()
    assert world.observe().aggregator.iteration == 0
    world.vanish(world.chief)
    world.stuck.clear()
    world.settle()
    assert outcome(world) == ("Failed", "NoCheckpoint")
    assert mentions(world.condition("Failed").message, "iteration 5", "chief attempt 3")


@pytest.mark.parametrize("code", [137, 75])
def test_a_chief_that_keeps_exiting_fails_the_job(code):
    world = training()
    for _ in range(30):
        for id_, _replica in world.running("chief"):
            world.exit(id_, code)
        wait(world, 30)
        world.reap()
        world.boot()
    assert outcome(world) == ("Failed", "ChiefBackoffLimitExceeded")


def test_the_next_chief_waits_while_the_old_one_saves():
    world = training()
    world.evict(world.chief)
    world.aggregator.change_chief(state="Lost")
    wait(world, 3600)
    assert world.chief.attempt == 1


def test_a_chief_on_a_lost_node_stays_while_it_trains():
    world = training()
    world.replicas[world.chief] = structs.replace(
        world.replicas[world.chief], node_lost=True, node_ready=False
    )
    wait(world, 3600)
    assert world.chief.attempt == 1
    world.freeze(world.chief)
    world.settle()
    assert (world.chief.attempt, world.status.chief.history.crashes_total) == (2, 0)


@pytest.mark.parametrize("role", ["aggregator", "shard"])
def test_a_lost_aggregator_or_shard_needs_no_checkpoint_and_costs_no_step(role):
    world = new_job()
    world.checkpoint, world.script_saves = {}, False
    world.aggregation["shards"] = 2
    world.up().oom(ReplicaId(role, 0, 1))
    world.settle()
    assert (world.condition("Ready").status, world.epoch.attempt, world.chief.attempt) == ("True", 2, 1)
    assert world.aggregator.iteration > 5


def test_a_long_first_evaluation_counts_against_no_worker_and_no_pending_pod():
    world = training(pendingDeadlineSeconds=60)
    world.preparing = True
    world.stuck["worker", 2] = ("Unschedulable", "no GPU")
    world.vanish(world.worker(2))
    world.exit(world.epoch, 137)
    world.reconcile()
    world.boot()
    wait(world, 36000)
    assert (world.status.phase, [h.attempts for h in world.status.ranks]) == ("Running", [1, 1, 2])
    world.stuck.clear()
    world.boot()
    world.reconcile()
    assert world.condition("Ready").reason == "WaitingForChief"


def test_a_replacement_worker_is_not_cancelled_during_a_long_evaluation():
    world = training()
    world.give_notice(world.worker(0))
    world.reconcile()
    world.boot()
    world.aggregator.change_chief(busy_seconds=30.0)
    wait(world, 36000)
    assert world.announced() == ["Running", "NodeLeaving"]


def test_a_pending_chief_is_explained_and_has_a_deadline():
    world = new_job(pendingDeadlineSeconds=60)
    world.stuck["chief", 0] = ("Unschedulable", "no GPU")
    world.up()
    assert world.condition("Ready").reason == "Unschedulable"
    wait(world, 61)
    assert outcome(world) == ("Failed", "PendingDeadlineExceeded")
    assert mentions(world.condition("Failed").message, "chief attempt 1", "Unschedulable: no GPU")


def test_a_termination_notice_is_reported_once_and_moves_no_chief():
    world = training()
    world.give_notice(world.chief, world.epoch)
    wait(world, 600)
    aggregator, chief = [a.message for a in world.log if isinstance(a, EmitEvent)][1:]
    assert aggregator.endswith("replacing it costs no step")
    assert mentions(chief, "new chief", "checkpoint")
    assert not stops(world, "chief")


@BACKENDS
def test_a_suspension_waits_for_the_chief_and_resuming_loses_no_step(pods):
    world = training(pods)
    world.policy["suspend"] = True
    world.reconcile()
    world.aggregator.phase = "Suspended"
    wait(world, 59)
    assert (world.status.phase, stops(world, "chief")) == ("Running", [])
    world.settle()
    assert (world.status.phase, world.alive(), world.script_checkpoint) == ("Suspended", [], 10)
    world.policy["suspend"] = False
    world.settle()
    assert (world.status.phase, world.resumes[world.chief]) == ("Running", True)
    assert "ChiefReplaced" not in world.announced()


@BACKENDS
def test_a_suspension_warns_if_the_chiefs_save_has_failed(pods):
    world = training(pods)
    world.policy["suspend"] = True
    world.reconcile()
    world.exit(world.chief, 75, "the script may not have saved: it raised OSError(28)")
    world.settle()
    (event,) = world.events("Suspended")
    assert event.kind == "Warning"
    assert mentions(event.message, "iteration 10", "OSError(28)")


def test_without_an_aggregator_the_chief_gets_sigterm_and_the_whole_grace_period():
    world = training(suspendGraceSeconds=300)
    world.exit(world.epoch, 137)
    world.stop_requested = True
    world.reconcile()
    assert [stop.grace_seconds for stop in stops(world, "chief")] == [300]
    assert world.status.phase == "Running"


def test_a_chief_that_does_not_exit_in_time_is_killed_with_a_warning():
    world = training()
    world.stop_requested = True
    wait(world, 61)
    assert [stop.grace_seconds for stop in stops(world, "chief")] == [0]
    world.vanish(world.chief)
    world.reconcile()
    (suspended,) = world.events("Suspended")
    assert (suspended.kind, "suspendGraceSeconds" in suspended.message) == ("Warning", True)


@pytest.mark.parametrize(("code", "phase"), [(0, "Succeeded"), (1, "Failed")])
def test_a_script_that_ends_during_a_suspension_ends_the_job(code, phase):
    world = training()
    world.policy["suspend"] = True
    world.reconcile()
    world.aggregator.phase = "Suspended"
    world.exit(world.chief, code)
    world.reconcile()
    assert world.status.phase == phase


def test_the_chief_may_save_after_the_aggregator_has_failed_the_job():
    world = training()
    world.finish("Failed", "BelowQuorum")
    wait(world, 59)
    assert (outcome(world), stops(world, "chief")) == (("Failed", "BelowQuorum"), [])
    wait(world, 2)
    assert len(stops(world, "chief")) == 1


def test_another_number_of_workers_restarts_every_script_but_more_backups_do_not():
    world = training()
    world.aggregation["backupWorkers"] = 2
    world.settle()
    assert (world.chief.attempt, world.worker(0).attempt) == (1, 1)
    world.aggregation["workers"] = 3
    world.settle()
    assert (world.chief.attempt, world.worker(0).attempt, world.condition("Ready").status) == (2, 2, "True")


def test_an_aggregator_that_is_replaced_with_the_chief_gets_time_to_complete_the_trace():
    world = training()
    world.oom(world.chief)
    wait(world, 10)
    assert [stop.grace_seconds for stop in stops(world, "aggregator")] == [5]
