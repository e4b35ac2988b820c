"""A job whose key the operator has lost restarts with a new one if that is safe, and trains on otherwise."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_failover import MirroredWorld

from backupsync.planner.lifecycle.types.actions import SendDesired, Start, Stop
from backupsync.planner.lifecycle.types.status import JobKey


class Keys:
    """Gives a world Secrets, which never change, and an aggregator that refuses any key but its own."""

    def __init__(self, *arguments, **policy):
        super().__init__(*arguments, **policy)
        self.pods = True
        self.operator_key = "old"
        self.secrets = {}
        self.keys = {}
        self.answers = {}

    def observe(self):
        observed = super().observe()
        return structs.replace(observed, key_id=self.operator_key, key_accepted=self.answers.get(self.epoch))

    def act(self, action):
        if isinstance(action, Start):
            self.keys[action.replica] = self.secrets.setdefault(self.secret, self.operator_key)
        if isinstance(action, SendDesired):
            self.answers[self.epoch] = self.keys[self.epoch] == self.operator_key
            if not self.answers[self.epoch]:
                return
        super().act(action)

    @property
    def secret(self):
        return self.status.key.id if self.status.key.renewed else "first"

    def restart_operator(self, key):
        self.operator_key = key
        self.term += 1
        self.answers.clear()

    def run(self, rounds=12):
        """Like `settle`, for a job whose desired state may never be applied."""
        for _ in range(rounds):
            self.reconcile()
            self.obey()
            self.boot()
            self.train(1)
            self.now += 2.0

    def live_keys(self):
        return {self.keys[replica] for replica in self.alive()}

    def mismatch(self):
        return next((c for c in self.status.conditions if c.type == "KeyMismatch"), None)


def new_job(kind="plain", *, resumes=True, **policy):
    base = MirroredWorld if kind == "shards" else World
    world = type("KeyedWorld", (Keys, base), {})(**{"backoffLimit": 0} | policy)
    if kind == "ddp":
        world.sections = {"program": {"script": "train.py", "ddp": True, "resumes": resumes}, "training": {}}
    else:
        world.durable = resumes
    return world


def training(kind="plain", *, lacks_key_id=False, **options):
    world = new_job(kind, **options)
    world.run(4)
    assert world.status.begun
    if lacks_key_id:
        world.status = structs.replace(world.status, key=JobKey())
    world.log.clear()
    return world


def started_or_stopped(world):
    return [action.replica for action in world.log if isinstance(action, Start | Stop)]


def assert_repaired(world, key="new"):
    assert (world.status.phase, world.live_keys(), world.mismatch()) == ("Running", {key}, None)
    assert world.condition("Ready").status == "True"
    assert world.aggregator.desired == world.status.desired


KINDS = pytest.mark.parametrize("kind", ["plain", "shards", "ddp"])
KEY_IDS = pytest.mark.parametrize("lacks_key_id", [False, True])


@KINDS
@KEY_IDS
def test_a_job_that_resumes_restarts_once_without_a_failure(kind, lacks_key_id):
    world = training(kind, lacks_key_id=lacks_key_id)
    reached = world.aggregator.iteration
    world.restart_operator("new")
    world.run()
    assert_repaired(world)
    assert world.aggregator.iteration > reached
    assert {replica.attempt for replica in world.alive()} == {2}
    assert len(world.events("RestartingWithNewKey")) == 1
    status = world.status
    histories = (*status.ranks, *status.shard_histories, status.aggregator.history)
    assert not any(history.crashes_total or history.losses_total for history in histories)
    assert status.group.restarts == 0


@pytest.mark.parametrize(
    ("kind", "order"),
    [
        ("shards", [{"aggregator"}, {"worker", "shard"}]),
        ("ddp", [{"worker"}, {"aggregator"}]),
    ],
)
def test_nothing_else_is_stopped_until_the_state_is_saved(kind, order):
    world = training(kind)
    world.restart_operator("new")
    for roles in order:
        world.log.clear()
        world.reconcile()
        world.reconcile()
        assert {replica.role for replica in started_or_stopped(world)} == roles
        world.reap()


@KINDS
@pytest.mark.parametrize("rounds", [1, 2, 3, 4])
@pytest.mark.parametrize("next_key", ["old", "new", "third"])
def test_the_restart_completes_whenever_the_operator_dies_and_whatever_key_it_finds(kind, rounds, next_key):
    world = training(kind)
    world.restart_operator("new")
    world.run(rounds - 1)
    world.reconcile(lose=range(100))
    world.restart_operator(next_key)
    world.run(16)
    assert_repaired(world, next_key)


@pytest.mark.parametrize("kind", ["plain", "shards"])
@KEY_IDS
def test_another_job_trains_on_without_new_pods_until_the_key_is_restored(kind, lacks_key_id):
    world = training(kind, resumes=False, lacks_key_id=lacks_key_id)
    world.restart_operator("new")
    world.run(2)
    world.vanish(world.worker(0))
    world.give_notice(world.worker(1))
    world.aggregation["backupWorkers"] = 2
    reached = world.aggregator.iteration
    world.run(100)
    assert started_or_stopped(world) == []
    assert world.aggregator.iteration == reached + 100
    (event,) = world.events("OperatorLockedOut")
    assert event.message == world.mismatch().message
    assert mentions(event.message, "lost or changed", "restore", "create the job again")

    world.restart_operator("old")
    world.run()
    assert_repaired(world, "old")
    assert len(world.running("worker")) == 4
    assert (world.epoch.attempt, len(world.events("KeyRestored"))) == (1, 1)


def fail_checkpoints(world):
    world.aggregator.reason = "CheckpointFailed"


def test_a_ddp_job_that_does_not_resume_keeps_its_pods_even_if_it_is_suspended():
    world = training("ddp", resumes=False)
    world.restart_operator("new")
    world.run()
    assert mentions(world.mismatch().message, "spec.program.resumes", "get-files", "create the job again")
    world.policy["suspend"] = True
    world.run(6)
    assert (started_or_stopped(world), world.condition("Suspended").reason) == ([], "SuspendRefused")


def test_a_job_that_may_not_resume_is_left_to_the_user_to_suspend():
    world = training("plain", suspendGraceSeconds=3600)
    fail_checkpoints(world)
    world.restart_operator("new")
    world.run()
    assert started_or_stopped(world) == []
    assert mentions(world.mismatch().message, "could not be written", "suspend and resume")

    world.policy["suspend"] = True
    world.run(6)
    assert (world.status.phase, world.alive(), world.mismatch()) == ("Suspended", [], None)
    world.policy["suspend"] = False
    world.run()
    assert_repaired(world)


def test_a_new_aggregator_of_a_job_that_trains_on_gets_the_old_secret():
    world = training("ddp", resumes=False)
    world.restart_operator("new")
    world.run(2)
    world.vanish(world.epoch)
    world.run()
    assert (world.epoch.attempt, world.aggregator.phase, world.live_keys()) == (2, "Training", {"old"})
    assert len(world.events("OperatorLockedOut")) == 1


@KINDS
@KEY_IDS
def test_a_suspended_job_resumes_with_the_new_key(kind, lacks_key_id):
    world = training(kind)
    world.policy["suspend"] = True
    world.run()
    if lacks_key_id:
        world.status = structs.replace(world.status, key=JobKey())
    world.restart_operator("new")
    world.policy["suspend"] = False
    world.run()
    assert_repaired(world)
    assert not world.events("RestartingWithNewKey")


@KINDS
def test_an_upgrade_of_the_operator_changes_no_pod_and_no_secret(kind):
    world = training(kind, lacks_key_id=True)
    world.restart_operator("old")
    world.run()
    assert (world.log[1:], world.status.key) == ([], JobKey(id="old"))


@pytest.mark.parametrize("kind", ["plain", "ddp"])
def test_a_job_that_has_not_trained_restarts_although_it_could_not_resume(kind):
    world = new_job(kind, resumes=False)
    world.reconcile()
    world.restart_operator("new")
    world.reconcile()
    world.run()
    assert_repaired(world)


def test_a_status_from_before_the_operators_restart_does_not_decide():
    world = new_job(resumes=False)
    world.reconcile()
    world.boot()
    world.train()
    world.restart_operator("new")
    world.silent = True
    world.reconcile()
    assert world.mismatch() is None
    world.silent = False
    world.run()
    assert (world.epoch.attempt, world.mismatch().reason) == (1, "OperatorLockedOut")


def test_refusals_restart_a_job_only_once():
    world = training()
    world.secrets["old"] = "foreign"
    world.keys[world.epoch] = "foreign"
    for _ in range(3):
        world.restart_operator("old")
        world.run()
    assert world.epoch.attempt == 2
    assert mentions(world.mismatch().message, "Secret was replaced", "delete")

    world.policy["suspend"] = True
    world.run()
    world.secrets.clear()
    world.policy["suspend"] = False
    world.run()
    assert_repaired(world, "old")


def test_a_locked_out_job_can_succeed():
    world = training(resumes=False)
    world.restart_operator("new")
    world.run(2)
    world.finish()
    world.dismiss()
    world.run(40)
    assert (world.status.phase, world.alive(), world.mismatch()) == ("Succeeded", [], None)
