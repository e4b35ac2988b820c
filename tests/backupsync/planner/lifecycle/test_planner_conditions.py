"""The job's conditions and events, and which status changes must be persisted."""

import pytest
from message_facts import mentions
from simulations.slow_workers import begin

from backupsync.planner.lifecycle import must_persist
from backupsync.planner.lifecycle.types.actions import EmitEvent
from backupsync.planner.stragglers.samples import unusable_samples
from backupsync.reasons import Remark

TYPES = [
    "Accepted", "Ready", "Suspended", "Succeeded", "Failed", "StragglersPresent", "MetricsAvailable",
    "CrashLooping",
]  # fmt: skip


def test_the_first_plan_sets_every_condition(make_world):
    status = make_world().reconcile().status
    assert [c.type for c in status.conditions] == TYPES
    assert [c.status for c in status.conditions] == ["True", *["False"] * 4, "Unknown", "Unknown", "False"]
    assert all(c.reason for c in status.conditions)


def test_ready_says_what_it_waits_for(make_world):
    world = make_world(workers=2, backups=1)
    world.reconcile()
    assert world.condition("Ready").reason == "AggregatorNotReady"
    world.boot()
    world.reconcile()
    assert world.condition("Ready").reason == "Joining"
    world.train()
    world.reconcile()
    assert world.condition("Ready").status == "True"
    for rank in (0, 1):
        world.freeze(world.worker(rank))
    world.reconcile()
    assert world.condition("Ready").reason == "BelowQuorum"
    assert world.condition("Ready").message == "1 live worker; an iteration needs 2"


def test_the_transition_time_moves_only_when_the_status_flips(make_world):
    world = make_world()
    world.reconcile()
    first = world.condition("Ready").last_transition_time
    world.now += 10
    world.boot()
    world.reconcile()
    assert world.condition("Ready").reason == "Joining"
    assert world.condition("Ready").last_transition_time == first
    world.now += 10
    world.train()
    world.reconcile()
    assert world.condition("Ready").last_transition_time == world.now


@pytest.mark.parametrize(
    ("reason", "reported", "more"),
    [
        ("CheckpointFailed", "CheckpointFailed", "No space left on device; "),
        ("Shrunk", "Shrunk", ""),
        ("PausedForEvaluation", "Training", ""),
    ],
)
def test_ready_shows_the_aggregators_persistent_reasons(make_world, reason, reported, more):
    world = make_world().up()
    world.aggregator.reason, world.aggregator.message = reason, "No space left on device"
    world.reconcile()
    ready = world.condition("Ready")
    assert (ready.status, ready.reason) == ("True", reported)
    assert ready.message == f"{more}3 live workers; an iteration needs 2"
    world.reconcile()
    assert world.announced().count("CheckpointFailed") == (reason == "CheckpointFailed"), "once"


def test_the_job_runs_once_its_aggregator_trains(make_world):
    world = make_world()
    world.reconcile()
    world.boot()
    assert world.reconcile().status.phase == "Pending"
    world.train()
    assert world.reconcile().status.phase == "Running"
    assert world.announced() == ["Running"]


def test_a_repeated_evaluation_failure_is_reported_once(make_world):
    world = make_world().up()
    before = len(world.announced())
    wrong, raised = "evaluate(): gave a float", "Traceback\n  x\nKeyError: 'y'\n"
    for problem in (wrong, wrong, "", raised):
        world.aggregator.evaluation_problem = problem
        world.reconcile()
    messages = [a.message for a in world.log if isinstance(a, EmitEvent)][before:]
    first, second = messages
    assert first.endswith("evaluate(): gave a float")
    assert mentions(second, "KeyError: 'y'", "traceback", "log")


@pytest.mark.parametrize("pods", [True, False])
def test_each_kind_of_aggregator_warning_is_reported_once(make_world, pods):
    world = make_world()
    world.pods = pods
    world.up()
    before = len(world.announced())
    for count in (3, 4):
        world.aggregator.remarks = (Remark("NotFinite", f"{count} gradients were refused", "lower the rate"),)
        world.reconcile()
    world.finish()
    world.aggregator.remarks = (Remark("NeverSeen", "a third of the data was never seen", "lower b"),)
    world.reconcile()
    messages = [a.message for a in world.log if isinstance(a, EmitEvent)][before:]
    assert messages[0] == "3 gradients were refused. Lower the rate"
    assert [line for line in messages if "gradients" in line or "third" in line] == messages[:1]


def test_timers_and_metrics_alone_need_no_write(make_world):
    world = make_world().up()
    before = world.status
    world.now += 5
    world.train()
    world.reconcile()
    assert world.status.ranks != before.ranks
    assert not must_persist(before, world.status)
    world.aggregation = {"workers": 1, "backupWorkers": 0}
    assert must_persist(before, world.reconcile().status)


@pytest.mark.parametrize("slow", [{}, {2: 1}])
def test_a_new_backend_keeps_the_straggler_conditions_until_the_aggregator_responds(make_world, slow):
    windows = begin(make_world, slow, mode="Observe")
    world = windows.world
    for _ in range(4):
        windows.window()
    reported = [world.condition(kind) for kind in ("MetricsAvailable", "StragglersPresent")]
    assert [c.status for c in reported] == ["True", "True" if slow else "False"]
    world.samples, world.silent = (
        unusable_samples("NotAskedYet", "Prometheus was not asked yet", epoch=1),
        True,
    )
    world.reconcile()  # neither aggregator nor Prometheus has answered
    world.silent = False
    world.reconcile()
    assert [world.condition(c.type) for c in reported] == reported
    world.samples = unusable_samples("PrometheusFailed", "it answers 503", epoch=1)
    world.reconcile()
    assert world.condition("MetricsAvailable").reason == "PrometheusFailed"


@pytest.mark.parametrize("in_pods", [True, False])
def test_a_new_backend_keeps_ready_until_the_aggregator_responds(make_world, in_pods):
    world = make_world()
    world.pods = in_pods
    ready = world.up().condition("Ready")
    assert ready.status == "True"
    world.silent = True
    result = world.reconcile()
    assert world.condition("Ready") == ready
    assert result.requeue_after <= 10
    world.silent = False
    world.reconcile()
    assert world.condition("Ready") == ready


def test_an_aggregator_that_stays_unresponsive_is_not_ready(make_world):
    world = make_world().up()
    world.silent = True
    world.reconcile()
    world.now += 9
    world.reconcile()
    assert world.condition("Ready").status == "True"
    world.now += 1
    world.reconcile()
    ready = world.condition("Ready")
    assert (ready.status, ready.reason) == ("False", "AggregatorNotReady")
    assert ready.last_transition_time == world.now


def test_an_aggregator_that_exited_without_a_status_is_immediately_not_ready(make_world):
    world = make_world().up()
    world.silent = True
    world.reconcile()
    world.vanish(world.epoch)
    world.reconcile()
    assert world.condition("Ready").reason == "AggregatorNotReady"


def test_an_unresponsive_aggregator_makes_metrics_unavailable(make_world):
    windows = begin(make_world, {})
    windows.window()
    world = windows.world
    world.silent = True
    result = world.reconcile()
    assert world.condition("MetricsAvailable").status == "True"
    assert result.requeue_after <= 10
    world.now += 10
    world.reconcile()
    assert world.condition("MetricsAvailable").reason == "AggregatorSilent"


def test_before_any_result_the_conditions_report_the_missing_response(make_world):
    world = make_world()
    world.samples = unusable_samples("NotAskedYet", "Prometheus was not asked yet", epoch=1)
    world.up()
    assert world.condition("MetricsAvailable").reason == "NotAskedYet"
