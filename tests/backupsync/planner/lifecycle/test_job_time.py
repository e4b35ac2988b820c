"""A job's time is divided into training, waiting for slow workers, and restarts."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.analysis.waiting.totals import TimeBreakdown
from backupsync.planner.kube.job_status import job_time
from backupsync.planner.lifecycle import must_persist, plan
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.status_fields import JobTime

KINDS = pytest.mark.parametrize("kind", ["program", "ddp"])
BACKENDS = pytest.mark.parametrize("pods", [False, True])


def new_job(kind: str = "program", backups: int = 0, *, pods: bool = True) -> World:
    world = World(2, backups)
    world.pods = pods
    if kind == "ddp":
        world.sections = {"program": {"script": "train.py", "ddp": True, "resumes": True}, "training": {}}
    return world


def wait(world: World, seconds: float) -> None:
    world.now += seconds
    world.reconcile()


def start_replicas(world: World, seconds: float) -> None:
    """Let the missing replicas take `seconds` until their first gradients."""
    for _ in range(3):
        world.reconcile()
        world.obey()
    wait(world, seconds - 1)
    for _ in range(3):
        world.boot()
        world.reconcile()
    world.now += 1
    world.train()
    world.reconcile()


def training(kind: str = "program", backups: int = 0, *, pods: bool = True) -> World:
    """A job that took 40 s to start, and has trained for 100 s."""
    world = new_job(kind, backups, pods=pods)
    start_replicas(world, 40)
    wait(world, 100)
    return world


def observe(world: World, **reported: object) -> None:
    """Reconcile with further fields in the aggregator's status."""
    observed = world.observe()
    observed = structs.replace(observed, aggregator=structs.replace(observed.aggregator, **reported))
    world.status = plan(world.job, observed, world.status, world.now).status


def report(world: World, waited: float, hidden: float = 0.0) -> None:
    observe(world, time_breakdown=TimeBreakdown(slow_worker_seconds=waited, hidden_seconds=hidden))


@KINDS
def test_the_first_start_is_not_counted(kind):
    world = new_job(kind)
    start_replicas(world, 40)
    assert job_time(world.status) is None
    assert job_time(world.status, world.now + 7) == JobTime(training_seconds=7)


@KINDS
@BACKENDS
def test_a_lost_worker_costs_the_time_until_the_next_gradients(kind, pods):
    world = training(kind, pods=pods)
    world.vanish(world.worker(1))
    start_replicas(world, 30)
    wait(world, 50)
    assert job_time(world.status) == JobTime(training_seconds=150, restart_seconds=30)


def test_a_replacement_that_a_backup_worker_covers_costs_nothing():
    world = training(backups=1)
    world.vanish(world.worker(1))
    start_replicas(world, 30)
    assert job_time(world.status) == JobTime(training_seconds=130)


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("program", JobTime(training_seconds=100, restart_seconds=30)),
        ("ddp", JobTime(training_seconds=130)),
    ],
)
def test_only_a_ddp_job_trains_without_its_aggregator(kind, expected):
    world = training(kind)
    world.vanish(world.epoch)
    start_replicas(world, 30)
    assert job_time(world.status) == expected


@KINDS
def test_a_suspension_and_the_start_after_it_are_not_counted(kind):
    world = training(kind)
    world.policy["suspend"] = True
    world.settle()
    suspended = world.status.time
    wait(world, 3600)
    assert world.status.time == suspended
    world.policy["suspend"] = False
    start_replicas(world, 30)
    wait(world, 50)
    assert job_time(world.status) == JobTime(training_seconds=150)


def test_the_time_of_a_finished_job_stays_as_it_was():
    world = training()
    world.finish()
    world.settle()
    assert job_time(world.status, world.now + 3600) == JobTime(training_seconds=100)


def test_the_time_while_a_local_backend_was_dead_is_not_counted():
    world = training(pods=False)
    for replica in list(world.replicas):
        world.vanish(replica)
    world.now += 3600
    world.status = structs.replace(world.status, time=world.status.time.interrupted())
    start_replicas(world, 30)
    assert job_time(world.status) == JobTime(training_seconds=100)


@pytest.mark.parametrize("restored", [0.0, 15.0])
def test_the_waiting_survives_an_aggregator_whatever_its_checkpoint_holds(restored):
    world = training()
    report(world, 20, hidden=4)
    world.vanish(world.epoch)
    world.reconcile()
    wait(world, 30)
    world.boot()
    world.reconcile()
    world.train()
    report(world, restored)
    world.now += 50
    report(world, restored + 10, hidden=1)
    assert job_time(world.status) == JobTime(
        training_seconds=120, slow_worker_seconds=30, restart_seconds=30, hidden_seconds=5
    )


def change_operator(world: World, seconds: float) -> None:
    """Let a new operator begin after `seconds`. Its first plan has no answer from the aggregator."""
    world.now += seconds
    world.term += 1
    world.silent = True
    world.reconcile()
    world.silent = False


@KINDS
def test_a_job_that_trains_without_an_operator_has_no_restart(kind):
    world = training(kind)
    change_operator(world, 600)
    world.reconcile()
    assert job_time(world.status) == JobTime(training_seconds=700)


def test_the_iterations_show_when_a_restart_ended_without_an_operator():
    world = training()
    world.vanish(world.worker(1))
    world.reconcile()
    world.boot()
    world.train(1140)
    change_operator(world, 600)
    observe(world, rate=2.0)
    assert job_time(world.status) == JobTime(training_seconds=670, restart_seconds=30)


def test_the_iterations_show_when_a_worker_was_lost_without_an_operator():
    world = training()
    observe(world, rate=2.0)
    world.train(100)
    world.vanish(world.worker(1))
    change_operator(world, 600)
    world.reconcile()
    assert job_time(world.status) == JobTime(training_seconds=150, restart_seconds=550)


def test_passing_time_needs_no_write_and_a_clock_that_is_set_back_loses_none():
    world = training()
    before = world.status
    wait(world, 10)
    assert not must_persist(before, world.status)
    wait(world, -500)
    wait(world, 5)
    assert job_time(world.status) == JobTime(training_seconds=115)


@pytest.mark.parametrize(
    ("phase", "expected"),
    [
        ("Evaluating", JobTime(training_seconds=130)),
        ("Joining", JobTime(training_seconds=100, restart_seconds=30)),
    ],
)
def test_with_all_workers_present_the_aggregators_phase_decides_whether_the_job_trains(phase, expected):
    world = training()
    observe(world, phase=phase)
    assert job_time(world.status, world.now + 30) == expected


def replace_aggregator(
    world: World, reached: int, resumed_at: int, went_back_to: int | None = None
) -> list[str]:
    """Lose the aggregator at one iteration, and return the events of a successor that resumes at another."""
    world.aggregator.iteration = reached
    world.reconcile()
    world.vanish(ReplicaId("aggregator", 0, world.status.aggregator.attempt))
    for _ in range(3):
        world.reconcile()
        world.obey()
    world.boot()
    messages = []
    for iteration in (resumed_at + 2, resumed_at + 9):
        observed = world.observe()
        resumed = structs.replace(
            observed.aggregator,
            phase="Training",
            iteration=iteration,
            checkpoint_iteration=resumed_at or None,
            went_back_to=went_back_to,
        )
        result = plan(world.job, structs.replace(observed, aggregator=resumed), world.status, world.now)
        world.status = result.status
        messages += [a.message for a in result.actions if getattr(a, "reason", "") == "TrainingResumed"]
    return messages


@pytest.mark.parametrize(
    ("resumed_at", "lost_seconds", "words"),
    [
        (0, 100, ("the beginning", "1,000 iterations", "1 min 40 s")),
        (600, 40, ("checkpoint at iteration 600", "400 iterations", "40 s")),
        (1000, 0, ("checkpoint at iteration 1,000", "no iteration is lost")),
    ],
)
def test_iterations_after_the_checkpoint_are_lost_and_reported_once(resumed_at, lost_seconds, words):
    world = training()
    world.sections = {"checkpoint": {"path": "/checkpoints"}}
    (message,) = replace_aggregator(world, 1000, resumed_at)
    assert mentions(message, *words)
    time = job_time(world.status)
    assert time.repeated_seconds == lost_seconds
    assert time.shares(None)["repeated_work"] == pytest.approx(lost_seconds / time.seconds)
    assert sum(time.shares(TimeBreakdown(loading_ratio=0.5)).values()) == pytest.approx(1)


@pytest.mark.parametrize(("went_back_to", "lost_seconds"), [(600, 0), (None, 40)])
def test_a_return_that_the_user_asked_for_is_no_loss_unlike_a_later_crash(went_back_to, lost_seconds):
    world = training()
    world.sections = {"checkpoint": {"path": "/checkpoints", "resumeIteration": 600}}
    resumed_at = 620 if went_back_to else 600  # a fast job has saved again before the first poll
    (message,) = replace_aggregator(world, 1000, resumed_at, went_back_to)
    assert mentions(message, "iteration 600", "400 iterations")
    assert ("must be repeated" in message) == bool(lost_seconds)
    assert job_time(world.status).repeated_seconds == lost_seconds
