"""Completion of a script job: which workers it waits for, and what fails it."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_aggregator import Aggregator
from simulations.simulated_backend import World

from backupsync.planner.lifecycle import reopen
from backupsync.planner.lifecycle.types.actions import Start, Stop
from backupsync.spec import ProgramSpec


class ScriptWorld(World):
    """Its aggregator reports the ranks in `after_loop`; None stands for a shortened status."""

    after_loop: tuple[int, ...] | None = ()

    @property
    def job(self):
        job = super().job
        spec = job.spec.model_copy(update={"program": ProgramSpec(script="train.py")})
        return job.model_copy(update={"spec": spec})

    def observe(self):
        seen = super().observe()
        if seen.aggregator is None or self.after_loop is None:
            return seen
        pairs = tuple((rank, 1) for rank in self.after_loop)
        return structs.replace(seen, aggregator=structs.replace(seen.aggregator, after_loop=pairs))

    def trained(self, *after_loop, reason="Completed"):
        self.workers = [self.worker(rank) for rank in range(3)]
        self.after_loop = after_loop
        self.finish(reason=reason)
        return self.later(0)

    def later(self, seconds):
        self.now += seconds
        self.reconcile()
        self.reconcile()
        return self

    def end(self, *ranks, code=0, message=""):
        for rank in ranks:
            self.exit(self.workers[rank], code, message)
        return self.later(0)

    @property
    def outcome(self):
        return self.status.phase, self.condition(self.status.phase).reason


@pytest.fixture(params=[False, True], ids=["processes", "pods"])
def running(request):
    def make(**policy):
        world = ScriptWorld(**policy)
        world.pods = request.param
        return world.up()

    return make


def test_the_job_waits_as_long_as_a_script_runs_even_without_its_aggregator(running):
    world = running().trained(0, 1, 2).end(1, 2).later(5)
    assert not world.status.desired.stop
    world.vanish(world.epoch)
    world.later(86400)
    assert (world.status.phase, world.condition("Ready").reason) == ("Running", "ScriptRunning")
    assert world.alive() == [world.workers[0]]
    assert not world.replicas[world.workers[0]].stopping
    assert world.announced().count("ScriptRunning") == 1
    assert world.end(0).outcome == ("Succeeded", "Completed")
    assert world.status.remarks == ()


@pytest.mark.parametrize(
    ("code", "message"), [(1, "disk full"), (3, "disk full"), (139, "SIGSEGV"), (137, "ran out of memory")]
)
def test_a_script_that_fails_fails_the_job_once_the_others_have_ended(running, code, message):
    world = running().trained(0, 1, 2).end(1, code=code, message="disk full").end(2).later(100)
    assert world.status.phase == "Running"
    assert world.end(0).outcome == ("Failed", "ScriptFailed")
    assert message in world.condition("Failed").message
    assert world.status.trained


def test_a_failure_that_is_seen_before_the_end_of_training_is_no_crash(running):
    world = running(backoffLimit=0)
    world.exit(world.worker(0), 1, "disk full")
    world.reconcile()
    assert world.trained(0, 1, 2).end(1, 2).outcome == ("Failed", "ScriptFailed")
    assert sum(isinstance(action, Start) for action in world.log) == 4


def test_a_failure_is_no_crash_while_the_aggregator_writes_a_large_final_checkpoint(running, monkeypatch):
    world = running(backoffLimit=0)
    with monkeypatch.context() as busy:
        busy.setattr(Aggregator, "apply", lambda self, desired: None)
        world.exit(world.worker(0), 1, "disk full")
        world.later(0).later(20)
    assert world.trained(0, 1, 2).end(1, 2).outcome == ("Failed", "ScriptFailed")


def test_a_script_that_crashes_while_training_is_replaced_without_delay(running):
    world = running()
    world.exit(world.worker(0), 1, "boom")
    assert world.later(0).worker(0).attempt == 2


@pytest.mark.parametrize("scenario", ["in a step", "crashed", "frozen after its loop"])
def test_a_worker_that_cannot_end_its_script_does_not_hold_the_job(running, scenario):
    world = running().trained(*([0] if "after" in scenario else []), 1, 2).end(1, 2)
    if scenario == "crashed":
        world.end(0, code=1)
    else:
        assert world.status.phase == "Running"
        first = world.workers[0]
        world.replicas[first] = structs.replace(world.replicas[first], frozen="frozen" in scenario)
    assert world.later(10).outcome == ("Succeeded", "Completed")
    assert [remark.reason for remark in world.status.remarks] == ["ScriptNotAwaited"]
    assert "after the training loop on worker 0" in world.condition("Succeeded").message


def test_a_worker_without_the_final_parameters_gets_no_chance_to_save_its_own(running):
    world = running()
    world.freeze(world.worker(0))
    assert world.trained(1, 2).end(1, 2).status.phase == "Succeeded"
    stops = [
        action for action in world.log if isinstance(action, Stop) and action.replica == world.workers[0]
    ]
    assert stops[0].grace_seconds == 0


def test_a_backup_worker_that_leaves_its_loop_late_is_awaited(running):
    world = running().trained(1, 2).end(1, 2).later(9)
    world.after_loop = (0, 1, 2)
    assert world.later(1000).status.phase == "Running"


@pytest.mark.parametrize(("others", "phase"), [(0, "Succeeded"), (70, "Failed")])
def test_a_failure_after_an_empty_loop_counts_only_if_no_script_succeeds(running, others, phase):
    world = running().trained(0, 1, 2).end(2, code=70, message="NameError: loss").end(0, 1, code=others)
    assert world.status.phase == phase
    assert "NameError: loss" in world.condition(phase).message


@pytest.mark.parametrize(
    ("field", "reason"),
    [("afterLoopSeconds", "ScriptTimedOut"), ("activeDeadlineSeconds", "DeadlineExceeded")],
)
def test_a_limit_stops_the_script_and_fails_the_job(running, field, reason):
    world = running(**{field: 30, "cleanPodPolicy": "None"}).trained(0, 1, 2).end(1, 2).later(29)
    assert world.reconcile().requeue_after == 1
    assert world.later(1).outcome == ("Failed", reason)
    assert world.replicas[world.workers[0]].stopping


def test_a_worker_that_is_deleted_after_its_loop_fails_the_job(running):
    world = running().trained(0, 1, 2).end(1, 2)
    world.vanish(world.workers[0])
    assert world.later(0).outcome == ("Failed", "ScriptInterrupted")


def request_stop(world, how, wanted=True):
    world.stop_requested = wanted and how == "Ctrl-C"
    world.policy["suspend"] = wanted and how == "suspend"
    world.evicted = wanted and how == "queue"
    world.held = "the queue takes its room back" if world.evicted else ""
    return world.later(10)


@pytest.mark.parametrize("how", ["Ctrl-C", "suspend", "queue"])
def test_a_suspended_job_runs_its_scripts_again(running, how):
    world = request_stop(running().trained(0, 1, 2).end(1, 2), how)
    assert world.status.phase == "Suspended"
    world.reap()
    assert world.later(0).alive() == []
    request_stop(world, how, wanted=False)
    assert (world.status.phase, len(world.alive()), world.epoch.attempt) == ("Pending", 4, 2)


@pytest.mark.parametrize(
    ("how", "phase"), [("Ctrl-C", "Failed"), ("queue", "Failed"), ("suspend", "Running")]
)
def test_a_job_that_stopped_early_is_never_resumed_into_more_training(running, how, phase):
    world = request_stop(running().trained(0, 1, 2, reason="StoppedEarly"), how)
    assert world.status.phase == phase
    assert ("SuspendRefused" if phase == "Running" else "ScriptInterrupted") in world.announced()


def test_a_resumed_job_waits_for_no_earlier_script(running):
    assert reopen(running().trained(0).status).scripts is None


def test_a_job_ends_with_its_training_if_the_status_omits_who_has_left_the_loop(running):
    world = running()
    world.after_loop = None
    world.finish()
    assert world.later(0).outcome == ("Succeeded", "Completed")


@pytest.mark.parametrize(("code", "cause"), [(1, "exit code 1"), (139, "SIGSEGV")])
def test_the_remark_says_how_the_first_worker_that_was_not_awaited_had_exited(running, code, cause):
    world = running().trained(2).end(0, code=code).end(2).later(10)
    (remark,) = world.status.remarks
    assert mentions(remark.fact, "workers 0", "worker 0 had exited", cause)


def test_a_backup_worker_has_time_to_finish_a_long_step(running, monkeypatch):
    status = Aggregator.status
    monkeypatch.setattr(Aggregator, "status", lambda self: structs.replace(status(self), rate=1 / 100))
    world = running().trained(1, 2).end(1, 2)
    assert world.later(150).status.phase == "Running"
    assert world.later(150).outcome == ("Succeeded", "Completed")
