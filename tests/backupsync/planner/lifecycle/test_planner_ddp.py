"""The workers of a DDP job start, restart and end together, whatever happens to the aggregator."""

import random

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_supervisors import SupervisedWorld
from simulations.slow_workers import RULE, SlowWorkers, begin, message

from backupsync.planner.lifecycle import reopen
from backupsync.planner.lifecycle.state.backoff import RESET_SECONDS
from backupsync.planner.lifecycle.types.actions import Start, Stop
from backupsync.protocol.status_fields import Hang
from backupsync.runtime.exit_codes import UNUSABLE_GPU, ExitKind
from backupsync.runtime.termination_message import STOPPED_WITH_OTHERS, RankFailure, format_rank_failure

BACKENDS = pytest.mark.parametrize("pods", [False, True])
LOSSES = {
    "vanished": World.vanish,
    "deleted": World.delete,
    "evicted": World.evict,
    "killed": World.oom,
    "terminated": lambda world, worker: world.exit(worker, 75),
    "node lost": lambda world, worker: world.silence_node(worker, lost=True),
}


def new_job(workers: int = 2, backups: int = 1, *, pods=True, resumes=False, **policy) -> World:
    world = World(workers, backups, **policy)
    world.pods = pods
    world.sections = {"program": {"script": "train.py", "ddp": True, "resumes": resumes}, "training": {}}
    return world


def raises(world: World, rank: int, error: str, time: float) -> None:
    failure = RankFailure(rank, time, f"raised {error}", f"Traceback of {error}")
    world.exit(world.worker(rank), 1, format_rank_failure(failure))


def outcome(world: World) -> tuple[str, str]:
    world.settle()
    assert not world.alive()
    condition = world.condition(world.status.phase)
    return condition.reason, condition.message


def attempts(world: World) -> list[int]:
    return [id_.attempt for id_ in world.alive() if id_.role == "worker"]


@BACKENDS
def test_the_job_succeeds_with_its_last_worker_and_the_aggregators_last_count(pods):
    world = new_job(pods=pods).up()
    for rank in (1, 2):
        world.exit(world.worker(rank), 0)
    world.reconcile()
    world.vanish(world.worker(2))
    world.now += 86400
    assert not world.reconcile().actions
    assert world.condition("Ready").status == "True"
    world.exit(world.worker(0), 0)
    world.reconcile()
    world.aggregator.iteration = 9
    assert (world.status.phase, world.aggregator.phase) == ("Running", "Succeeded")
    reason, text = outcome(world)
    assert (reason, "9 iterations" in text) == ("Completed", True)


@BACKENDS
def test_the_rank_that_failed_first_is_named_although_it_exits_later(pods):
    world = new_job(pods=pods).up()
    raises(world, 0, "ConnectionError", time=2.0)
    world.reconcile()
    raises(world, 2, "ValueError", time=1.0)
    reason, text = outcome(world)
    assert reason == "ScriptFailed"
    assert "rank 2 raised ValueError\nTraceback of ValueError" in text
    assert "ConnectionError" not in text


def test_a_killed_rank_is_named_although_its_peers_noticed_first():
    world = new_job().up()
    raises(world, 0, "gloo: Connection closed by peer", time=5.0)
    for _ in range(2):
        world.reconcile()
        world.now += 30
    world.exit(world.worker(1), 137, format_rank_failure(RankFailure(1, 5.1, "was killed")))
    assert "rank 1 was killed" in outcome(world)[1]


@pytest.mark.parametrize("loss", LOSSES)
def test_a_lost_worker_fails_a_job_that_does_not_resume(loss):
    world = new_job().up()
    raises(world, 0, "ConnectionError", time=1.0)
    LOSSES[loss](world, world.worker(1))
    reason, text = outcome(world)
    assert (reason, "worker 1" in text, "program.resumes" in text) == ("DdpWorkerLost", True, True)


@pytest.mark.parametrize("loss", LOSSES)
def test_all_workers_restart_once_the_old_ones_have_had_time_to_exit(loss):
    world = new_job(resumes=True, suspendGraceSeconds=200).up()
    LOSSES[loss](world, world.worker(1))
    actions = world.reconcile().actions + world.reconcile().actions
    grace = 5 if loss in ("killed", "node lost") else 200  # the others cannot save with a dead peer
    assert [a.grace_seconds for a in actions if isinstance(a, Stop) and a.replica.rank != 1] == [grace] * 2
    assert not any(isinstance(action, Start) for action in actions)
    world.settle()
    assert (attempts(world), world.epoch.attempt) == ([2, 2, 2], 1)
    assert world.announced().count("WorkersRestarted") == 1


def test_an_hour_of_training_does_not_reset_the_count_of_restarts():
    world = new_job(resumes=True, backoffLimit=2).up()
    for restart in (1, 2):
        world.oom(world.worker(restart))
        world.settle()
        assert f"restart {restart} of at most 2" in message(world, "WorkersRestarted")
        world.now += 3600
        world.train(1000)
    raises(world, 0, "ValueError", time=1.0)
    reason, text = outcome(world)
    assert (reason, "Traceback of ValueError" in text) == ("BackoffLimitExceeded", True)


@pytest.mark.parametrize("loss", [name for name in LOSSES if name != "killed"])
def test_a_job_that_trains_in_between_survives_any_number_of_interruptions(loss):
    world = new_job(resumes=True, backoffLimit=0).up()
    for _ in range(10):
        world.train()
        LOSSES[loss](world, world.worker(1))
        world.settle()
    assert (world.status.phase, attempts(world)) == ("Running", [11, 11, 11])
    assert "does not count against backoffLimit" in message(world, "WorkersRestarted")


def interrupt_before_it_trains(world: World) -> None:
    """Remove a worker, and let the next attempt start, but not train."""
    world.vanish(world.worker(1))
    for _ in range(3):
        world.reconcile()
        world.reap()
        world.now += 100
    world.reconcile()


def test_interruptions_without_training_count_until_the_job_trains_again():
    world = new_job(resumes=True, backoffLimit=2).up()
    for _ in range(3):
        for _ in range(3):  # the first follows training
            interrupt_before_it_trains(world)
        assert "restart 2 of at most 2" in message(world, "WorkersRestarted")
        world.settle()
        world.train()
    for _ in range(4):
        interrupt_before_it_trains(world)
    reason, text = outcome(world)
    assert reason == "BackoffLimitExceeded"
    assert mentions(text, "backoffLimit is 2", "no iteration was counted")


@pytest.mark.parametrize(("seconds", "interruptions"), [(RESET_SECONDS, 0), (RESET_SECONDS - 1, 1)])
def test_without_an_aggregator_workers_that_ran_for_long_count_as_training(seconds, interruptions):
    world = new_job(resumes=True).up()
    world.stuck["aggregator", 0] = ("Unschedulable", "no room")
    world.vanish(world.epoch)
    interrupt_before_it_trains(world)
    world.boot()
    world.reconcile()
    for worker, replica in world.running("worker"):
        world.replicas[worker] = structs.replace(replica, created=world.now - seconds)
    world.evict(world.worker(1))
    world.reconcile()
    assert (world.status.members[0].attempt, world.status.group.interruptions) == (3, interruptions)


@pytest.mark.parametrize(
    ("exit_kind", "disruption", "text", "restarts"),
    [
        (ExitKind.RETRYABLE, "", "evicted: Pod ephemeral local storage usage exceeds the total limit", 1),
        (ExitKind.DISRUPTED, "Evicted", "was using 9Gi, request is 1Gi, has larger consumption of memory", 1),
        (ExitKind.DISRUPTED, "Evicted", "was using 9Gi, which exceeds its request of 1Gi", 1),
        (ExitKind.DISRUPTED, "Evicted", "The node was low on resource: memory.", 0),
    ],
)
def test_an_eviction_for_the_pods_own_usage_counts_although_the_others_exit_first(
    exit_kind, disruption, text, restarts
):
    world = new_job(resumes=True).up()
    for rank in (0, 2):
        world.exit(world.worker(rank), 75, STOPPED_WITH_OTHERS)
    world.reconcile()
    evicted = world.worker(1)
    world.exit(evicted, 75, text)
    world.replicas[evicted] = structs.replace(world.replicas[evicted], exit=exit_kind, disruption=disruption)
    world.settle()
    assert mentions(message(world, "WorkersRestarted"), "worker 1", text)
    assert (world.status.group.restarts, attempts(world)) == (restarts, [2, 2, 2])


@pytest.mark.parametrize(("seconds_later", "reported"), [(9, "KeyError"), (11, "ValueError")])
def test_the_first_rank_to_fail_has_ten_seconds_to_exit_after_another(seconds_later, reported):
    world = new_job().up()
    raises(world, 0, "ValueError", time=2.0)
    world.reconcile()
    world.now += seconds_later
    world.reconcile()
    raises(world, 1, "KeyError", time=1.0)
    _, text = outcome(world)
    assert reported in text


def test_a_script_that_fails_before_its_first_iteration_is_not_restarted():
    world = new_job(resumes=True)
    world.reconcile()
    for rank in range(3):
        raises(world, rank, "ImportError", time=1.0)
    assert outcome(world)[0] == "ScriptFailed"


def test_an_unusable_gpu_at_the_start_is_retried_without_resumes():
    world = new_job()
    world.reconcile()
    world.exit(world.worker(1), 72, UNUSABLE_GPU)
    world.settle()
    assert attempts(world) == [2, 2, 2]


@BACKENDS
@pytest.mark.parametrize("code", [0, 1, 78])
def test_no_failure_of_the_aggregator_stops_the_workers(pods, code):
    world = new_job(pods=pods, backoffLimit=0).up()
    for _ in range(3):
        world.reconcile()
        reached = world.status.progress.iteration
        world.exit(world.epoch, code)
        world.reconcile()
        assert (world.condition("Ready").status, world.status.desired.continues_from[0]) == ("True", reached)
        world.settle()
    assert (attempts(world), world.epoch.attempt) == ([1, 1, 1], 4)
    world.vanish(world.epoch)
    world.dismiss()
    assert outcome(world)[0] == "Completed"


def test_a_pending_backup_worker_counts_against_the_deadline():
    world = new_job(pendingDeadlineSeconds=50)
    world.stuck["worker", 2] = ("Unschedulable", "no GPU")
    assert world.up().condition("Ready").reason == "Unschedulable"
    assert outcome(world)[0] == world.status.desired.outcome.reason == "PendingDeadlineExceeded"


@BACKENDS
@pytest.mark.parametrize(("resumes", "loss"), [(False, "all 5 iterations"), (True, "latest checkpoint")])
def test_a_suspension_says_what_it_loses_and_allows_another_size(pods, resumes, loss):
    world = new_job(pods=pods, resumes=resumes).up()
    world.policy["suspend"] = True
    world.evicted = not resumes  # such a job refuses its user, but not its queue
    world.reconcile()
    world.reap()
    assert "tell the aggregator: complete the trace" in " ".join(world.reconcile().explanation)
    world.settle()
    assert loss in message(world, "Suspending")
    assert (world.status.phase, world.alive()) == ("Suspended", [])
    world.evicted = False
    world.policy["suspend"], world.aggregation["workers"] = False, 3
    world.settle()
    assert (attempts(world), world.status.group.restarts) == ([2, 2, 2, 2], 0)
    assert world.announced().count("Resumed") == 1


def refusing_job(*, pods=True) -> World:
    world = new_job(pods=pods).up()
    world.policy["suspend"] = True
    world.settle()
    return world


@BACKENDS
def test_a_suspension_that_would_discard_the_scripts_work_is_refused(pods):
    world = refusing_job(pods=pods)
    assert (world.status.phase, attempts(world)) == ("Running", [1, 1, 1])
    assert world.condition("Suspended").reason == "SuspendRefused"
    remedy = "delete it" if pods else "Ctrl-C"
    assert mentions(message(world, "SuspendRefused"), "spec.program.resumes", remedy, "--script-resumes")
    assert world.announced().count("SuspendRefused") == 1
    world.policy["suspend"] = False
    world.settle()
    assert (world.condition("Suspended").reason, attempts(world)) == ("Active", [1, 1, 1])


@BACKENDS
def test_a_job_that_has_refused_its_suspension_succeeds_or_fails_as_usual(pods):
    world = refusing_job(pods=pods)
    for rank in range(3):
        world.exit(world.worker(rank), 0)
    assert outcome(world)[0] == "Completed"
    world = refusing_job(pods=pods)
    raises(world, 1, "ValueError", 1.0)
    assert outcome(world)[0] == "ScriptFailed"
    assert world.condition("Suspended").reason == "Finished"


def test_a_job_that_has_refused_its_suspension_replaces_a_lost_aggregator():
    world = refusing_job()
    world.vanish(world.epoch)
    world.settle()
    assert (world.epoch.attempt, attempts(world)) == (2, [1, 1, 1])
    assert world.condition("Suspended").reason == "SuspendRefused"


@pytest.mark.parametrize("cause", ["stop_requested", "evicted"])
def test_ctrl_c_and_a_preemption_stop_a_job_that_has_refused_its_suspension(cause):
    world = refusing_job(pods=cause == "evicted")
    setattr(world, cause, True)
    world.settle()
    assert (world.status.phase, world.alive()) == ("Suspended", [])


@pytest.mark.parametrize("was_preempted", [False, True])
def test_a_job_that_has_not_trained_since_its_start_is_suspended(was_preempted):
    world = new_job()
    if was_preempted:
        world.up()
        world.held, world.evicted = "preempted", True
        world.settle()
        world.held, world.evicted = "", False
    world.reconcile()
    assert attempts(world)
    world.policy["suspend"] = True
    world.reconcile()
    world.settle()
    assert (world.status.phase, world.events("SuspendRefused")) == ("Suspended", [])


@pytest.mark.parametrize(("by_user", "by_queue"), [(True, False), (False, True), (True, True)])
def test_only_a_job_that_its_user_has_suspended_takes_up_edited_code(by_user, by_queue):
    world = new_job(resumes=True).up()
    if by_queue:
        world.held, world.evicted = "preempted", True
        world.settle()
    world.policy["suspend"] = by_user
    world.settle()
    world.policy["suspend"] = False
    world.settle()
    world.held, world.evicted = "", False
    world.settle()
    assert (world.status.phase, attempts(world), world.status.resumes) == ("Running", [2, 2, 2], by_user)


def test_a_failed_local_job_can_be_run_again():
    world = new_job(pods=False).up()
    world.oom(world.worker(0))
    world.settle()
    world.status = reopen(world.status)
    world.settle()
    assert (world.status.phase, attempts(world)) == ("Running", [2, 2, 2])


@BACKENDS
def test_a_straggler_is_replaced_by_one_restart_that_avoids_its_node(pods):
    world = SupervisedWorld(4, 1, pods=pods, nodes=6, program={"resumes": True})
    windows = SlowWorkers(world.up(), lambda rank, attempt: 3.0 if (rank, attempt) == (2, 1) else 1.0)
    world.stragglers = RULE
    windows.until(lambda: "WorkersRestarted" in world.announced())
    assert world.node_of(2) == "n5" * pods
    world.run_for(5, step=1)
    windows.until(lambda: "StragglerRecovered" in world.announced())
    expected = ["StragglerDetected", "StragglerSurged", "WorkersRestarted", "TrainingResumed"]
    expected += ["StragglerReplaced", "StragglerRecovered"]
    assert world.announced()[1:] == expected
    assert (world.running_attempts(), world.pod_names()) == ([2] * 5, [1, 1, 2, 1, 1])


def test_a_straggler_is_found_as_without_backup_workers_if_they_cannot_skip():
    def windows_until_detection(workers, backups, remarked=()):
        world = SupervisedWorld(workers, backups, nodes=6, program={"resumes": True}).up()
        world.status = structs.replace(world.status, remarked=remarked)
        world.stragglers = RULE | {"patience": {"withSlack": 6, "withoutSlack": 2}}
        windows = SlowWorkers(world, lambda rank, _: 3.0 if rank == 2 else 1.0)
        count = 0
        while "StragglerDetected" not in world.announced() and count < 20:
            windows.window()
            count += 1
        return count

    unshuffled = windows_until_detection(4, 1, ("DataNotShuffled",))
    assert unshuffled == windows_until_detection(5, 0) < windows_until_detection(4, 1)


@pytest.mark.parametrize(
    ("mode", "settings", "guard"),
    [
        ("Enforce", {}, "NoRestart"),
        ("Enforce", {"resumes": True, "backoffLimit": 0}, "NoRestart"),
        ("Observe", {"resumes": True}, "Observe"),
        ("DryRun", {"resumes": True}, "DryRun"),
    ],
)
def test_otherwise_a_straggler_is_only_reported(mode, settings, guard):
    windows = begin(lambda **sizes: new_job(**sizes, **settings), {2: 1}, mode=mode)
    assert len(windows.world.events("SettingHasNoEffect")) == (guard == "NoRestart"), "before any training"
    windows.until(lambda: "StragglerDetected" in windows.world.announced())
    assert windows.window().assessment.verdicts[2].guard == guard
    assert attempts(windows.world) == [1] * 5


@BACKENDS
def test_random_faults_never_mix_attempts_or_leave_the_job_stuck(pods):
    for seed in range(30):
        choose, world = random.Random(seed), new_job(pods=pods, resumes=True)
        for _ in range(40):
            world.reconcile(lose=[choose.randrange(8)])
            assert len(set(attempts(world))) <= 1, seed
            choose.choice([world.boot, world.reap, world.train])()
            world.now += choose.choice([0.1, 5, 60])
            if world.alive() and choose.random() < 0.15:
                choose.choice([World.vanish, World.evict, LOSSES["terminated"]])(
                    world, choose.choice(world.alive())
                )
            world.policy["suspend"] = choose.random() < 0.05
        world.policy["suspend"] = False
        world.settle()
        assert (world.status.phase, len(world.alive())) in (("Running", 4), ("Failed", 0)), seed


TIMEOUT = RankFailure(0, 1.0, "raised RuntimeError", "Timed out waiting 40000ms for recv operation")
WATCHDOG = RankFailure(0, 1.0, "was killed by SIGABRT", "Fatal Python error: Aborted")


def waits_for(world: World, worker: int, seconds: float, cause: str = "Stuck") -> None:
    hang = Hang(cause=cause, seconds=seconds, ranks=(worker,), workers=(worker,), message="train.py, line 7")
    world.aggregator.standstill = hang
    world.aggregator.hang = hang if seconds >= 60 or cause == "Silent" else None


def reports(world: World, worker: int, **fields) -> None:
    members = world.aggregator.members
    members[worker, 1] = structs.replace(members[worker, 1], **fields)


def failures_by_worker(world: World) -> list[int]:
    return [history.crashes_total + history.losses_total for history in world.status.ranks]


@BACKENDS
def test_a_silent_worker_restarts_the_job_only_if_it_blocks_training(pods):
    world = new_job(pods=pods, resumes=True).up()
    reports(world, 1, state="Lost", silent_seconds=500.0)
    world.reconcile()
    ready = world.condition("Ready")
    assert (ready.status, ready.reason, "worker 1" in ready.message) == ("False", "WorkerSilent", True)
    waits_for(world, 0, 400)  # an evaluation
    assert not world.reconcile().actions
    waits_for(world, 1, 8, "Silent")
    assert world.reconcile().requeue_after == 22
    waits_for(world, 1, 30, "Silent")
    assert [a.grace_seconds for a in world.reconcile().actions if isinstance(a, Stop)] == [5, 0, 5]
    assert [event.kind for event in world.events("WorkerSilent")] == ["Warning"]
    assert failures_by_worker(world) == [0, 1, 0]


@pytest.mark.parametrize("with_aggregator", [False, True])
def test_a_restart_neither_waits_for_a_dead_node_nor_uses_it(with_aggregator):
    world = new_job(resumes=True).up()
    world.silence_node(world.worker(1))
    if with_aggregator:
        world.silence_node(world.epoch)
    else:
        reports(world, 1, silent_seconds=30.0)
        waits_for(world, 1, 30, "Silent")
    for _ in range(5):
        world.reconcile()
        world.reap()
        world.now += 10
    assert sorted(attempts(world)) == [1, 2, 2, 2]
    assert {member.avoid for member in world.status.members} == {("n1",)}


def test_a_silent_worker_does_not_count_against_the_limit():
    world = new_job(resumes=True, backoffLimit=0).up()
    reports(world, 1, silent_seconds=30.0)
    waits_for(world, 1, 30, "Silent")
    world.reconcile()
    assert "does not count against backoffLimit" in message(world, "WorkersRestarted")


def test_a_silent_worker_may_recover_if_the_job_cannot_restart():
    world = new_job().up()
    reports(world, 1, silent_seconds=500.0)
    waits_for(world, 1, 500, "Silent")
    world.settle()
    assert (attempts(world), world.condition("Ready").reason) == ([1, 1, 1], "WorkerSilent")


def test_a_worker_that_has_succeeded_is_not_silent():
    world = new_job(resumes=True).up()
    world.exit(world.worker(1), 0)
    reports(world, 1, silent_seconds=500.0)
    waits_for(world, 1, 500, "Silent")
    assert (world.reconcile().actions, world.condition("Ready").status) == ((), "True")


def test_each_long_evaluation_is_reported_once_and_ends_nothing():
    world = new_job(resumes=True).up()
    for seconds in (60, 70, 8, 60, 86400):
        waits_for(world, 0, seconds)
        explanation = world.reconcile().explanation
    assert [event.kind for event in world.events("RanksWaiting")] == ["Normal"] * 2
    assert explanation == (world.condition("Ready").message,) == ("train.py, line 7",)
    assert world.status.group.restarts == 0


@pytest.mark.parametrize("resumes", [False, True])
def test_the_users_limit_ends_a_hang_once(resumes):
    world = new_job(resumes=resumes, hangTimeoutSeconds=100).up()
    waits_for(world, 2, 60)
    assert world.reconcile().requeue_after == 40
    assert [event.kind for event in world.events("RanksWaiting")] == ["Warning"]
    waits_for(world, 2, 100)
    world.reconcile(lose=[1])  # the aggregator does not learn of the restart yet
    world.reconcile()
    text = message(world, "WorkersRestarted" if resumes else "RankHung")
    assert mentions(text, "worker 2", "hangTimeoutSeconds", "train.py, line 7")
    assert failures_by_worker(world) == [0, 0, 1]


@BACKENDS
@pytest.mark.parametrize("failure", [TIMEOUT, WATCHDOG])
def test_a_timeout_is_counted_for_the_missing_rank_whose_pod_is_kept(pods, failure):
    world = new_job(pods=pods).up()
    waits_for(world, 1, 40)
    world.exit(world.worker(0), 1, format_rank_failure(failure))
    raises(world, 2, "gloo: Connection closed by peer", time=0.5)
    reason, text = outcome(world)
    assert (reason, failures_by_worker(world)) == ("RankHung", [0, 1, 0])
    assert mentions(text.splitlines()[0], "worker 1", "train.py, line 7")
    assert len(world.replicas) == 4


def test_a_timeout_without_a_known_cause_is_counted_for_nobody():
    world = new_job().up()
    world.exit(world.worker(0), 1, format_rank_failure(TIMEOUT))
    assert "rank 0 timed out while it waited for another rank" in outcome(world)[1]
    assert failures_by_worker(world) == [0, 0, 0]


def test_an_error_during_an_evaluation_is_not_counted_for_the_evaluating_rank():
    world = new_job().up()
    waits_for(world, 0, 40)
    raises(world, 2, "ValueError", time=1.0)
    assert (outcome(world)[0], failures_by_worker(world)) == ("ScriptFailed", [0, 0, 1])


@pytest.mark.parametrize("loss", ["vanished", "deleted", "evicted", "node lost"])
def test_losing_a_worker_whose_script_has_finished_changes_nothing(loss):
    world = new_job().up()
    reports(world, 1, finished=True)
    world.reconcile()
    LOSSES[loss](world, world.worker(1))
    world.settle()
    world.dismiss()
    assert outcome(world)[0] == "Completed"


@pytest.mark.parametrize(("finished", "reason"), [(True, "Completed"), (False, "DdpWorkerLost")])
def test_exit_code_0_of_deleted_pods_needs_the_aggregators_confirmation(finished, reason):
    world = new_job().up()
    for rank in range(3):
        reports(world, rank, finished=finished)
    world.reconcile()
    for worker in map(world.worker, range(3)):
        world.exit(worker, 0)
        world.replicas[worker] = structs.replace(world.replicas[worker], stopping=True, pod="a-pod")
    assert outcome(world)[0] == reason


def test_a_script_that_returns_because_it_is_evicted_has_not_finished():
    world = new_job().up()
    world.evict(world.worker(1))
    reports(world, 1, finished=True)
    assert outcome(world)[0] == "DdpWorkerLost"


def test_a_failed_job_keeps_only_the_pods_of_workers_that_can_be_ended():
    world = new_job(activeDeadlineSeconds=10)
    world.stuck = {("worker", 2): ("Unschedulable", "0/2 nodes")}
    world.up()
    world.now += 10
    world.reconcile()
    world.reconcile()
    assert world.status.phase == "Failed"
    stops = [action for action in world.log if isinstance(action, Stop) and action.replica.role == "worker"]
    assert {stop.replica.rank: stop.keep_pod for stop in stops} == {0: True, 1: True, 2: False}


@pytest.mark.parametrize(
    ("pods", "policy", "stopped_ranks"),
    [(True, "None", []), (True, "All", [0, 1, 2]), (False, "None", [0, 1, 2])],
)
def test_a_failed_job_lets_its_workers_save_and_exit_unless_their_pods_are_to_stay(
    pods, policy, stopped_ranks
):
    world = new_job(pods=pods, activeDeadlineSeconds=10, cleanPodPolicy=policy, suspendGraceSeconds=200).up()
    world.now += 10
    world.reconcile()
    world.reconcile()
    assert world.status.phase == "Failed"
    stops = [action for action in world.log if isinstance(action, Stop) and action.replica.role == "worker"]
    assert {stop.replica.rank: stop.grace_seconds for stop in stops} == dict.fromkeys(stopped_ranks, 200)


def test_a_job_is_not_ready_while_its_running_pods_have_yet_to_start_the_script():
    world = new_job()
    world.reconcile()
    for id_, replica in world.replicas.items():
        world.replicas[id_] = structs.replace(replica, phase="Running")
    world.reconcile()
    ready = world.condition("Ready")
    assert (world.status.phase, ready.status) == ("Pending", "Unknown")
    assert mentions(ready.message, "script start", "3 workers")
