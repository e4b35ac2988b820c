"""A slow aggregator gets a condition, and Enforce moves it if its node is the cause and a move pays."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.moves import slow_aggregator
from backupsync.planner.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION
from backupsync.planner.lifecycle.types.actions import EmitEvent, Start, Stop
from backupsync.planner.stragglers.break_even import FAILURE_FACTOR, MIN_PRICE_SECONDS, PRICE_MULTIPLE
from backupsync.planner.stragglers.remediation_history import with_suspicion
from backupsync.planner.stragglers.types import StragglerHistory
from backupsync.protocol.control_api import AggregatorTiming

HEALTHY = AggregatorTiming(iteration_seconds=0.3, exchange_seconds=0.1, usual_exchange_seconds=0.1)
SLOW = AggregatorTiming(
    iteration_seconds=2.4,
    exchange_seconds=2.2,
    usual_exchange_seconds=0.1,
    cause="contention",
    slow_seconds=1000,
    lost_seconds=875,
)
ALWAYS_SLOW = AggregatorTiming(iteration_seconds=2.4, exchange_seconds=2.2, usual_exchange_seconds=2.2)


def new_job(**stragglers) -> World:
    world = World(2, 1, backoffLimit=0)
    world.pods = True
    world.shared_storage = True
    world.stragglers = {"mode": "Enforce", **stragglers}
    world.settle()
    world.log.clear()
    return world


@pytest.fixture
def world() -> World:
    return new_job()


def report(world: World, timing: AggregatorTiming | None, node: str = "node-a", **changes) -> None:
    """Let the current aggregator, on `node`, report a timing."""
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], node=node)
    world.aggregator.timing = timing and structs.replace(timing, **changes)
    world.reconcile()


def move(world: World) -> None:
    report(world, SLOW)
    assert world.placeholders
    world.settle()


def message(world: World) -> str:
    return world.condition("SlowAggregator").message


def suspects(world: World) -> list[str]:
    return [suspicion.node for suspicion in world.status.stragglers.nodes]


def test_an_aggregator_that_was_never_slow_has_no_condition(world):
    report(world, HEALTHY)
    assert "SlowAggregator" not in [condition.type for condition in world.status.conditions]


@pytest.mark.parametrize("cause", ["contention", "compute"])
def test_enforce_moves_it_suspects_its_node_and_reports_the_gain(cause):
    world = new_job()
    report(world, SLOW, cause=cause)
    assert mentions(message(world), "node-a", "2.4 s instead of 0.3 s", "CPU")
    assert mentions(world.events("AggregatorMoving")[0].message, "875 s", "30 s")
    assert world.status.relocation.nodes == ("node-a",)
    world.settle()
    report(world, HEALTHY, "node-b")
    assert [action.replica for action in world.log if isinstance(action, Start | Stop)] == [world.epoch]
    events = [(action.kind, action.reason) for action in world.log if isinstance(action, EmitEvent)]
    assert [event for event in events if "SettingHasNoEffect" not in event] == [  # there is no Prometheus
        ("Warning", "AggregatorSlow"),
        ("Normal", "AggregatorMoving"),
        ("Normal", "AggregatorMoved"),
        ("Normal", "TrainingResumed"),
        ("Normal", "AggregatorRecovered"),
    ]
    assert world.condition("SlowAggregator").status == "False"
    assert mentions(message(world), "0.3 s", "node-b", "2.4 s", "node-a")
    assert (suspects(world), world.status.aggregator.history.losses_total) == (["node-a"], 0)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"stragglers": {"mode": "Observe"}}, "spec.stragglers.mode"),
        ({"stragglers": {"mode": "DryRun"}}, "Enforce would"),
        ({"annotations": {PAUSE_ANNOTATION: "true"}}, PAUSE_ANNOTATION),
        ({"shared_storage": False}, "ReadWriteMany"),
        ({"single_node": True}, "only one node"),
    ],
)
def test_an_aggregator_that_stays_is_reported_once_with_the_reason(world, changes, why):
    vars(world).update(changes)
    report(world, SLOW)
    world.settle()
    assert (world.epoch.attempt, world.placeholders, suspects(world)) == (1, {}, [])
    assert mentions(message(world), why)
    assert len(world.events("AggregatorSlow")) == 1
    assert len(world.events("StragglerDryRun")) == (why == "Enforce would")


@pytest.mark.parametrize(
    ("in_template", "in_pod", "facts"),
    [
        ("500m", "500m", ("raise resources.limits.cpu in spec.aggregator.template", "500m")),
        ("2", "10m", ("10m", "spec.aggregator.template is 2", "--subresource resize")),
        (None, "10m", ("10m", "not set", "--subresource resize")),
        (None, "", ("raise or remove the CPU limit",)),
    ],
)
def test_a_throttled_aggregator_stays_and_its_limit_is_named(world, in_template, in_pod, facts):
    if in_template:
        container = {"name": "aggregator", "resources": {"limits": {"cpu": in_template}}}
        world.sections = {"aggregator": {"template": {"spec": {"containers": [container]}}}}
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], cpu_limit=in_pod)
    report(world, SLOW, cause="throttling")
    assert mentions(message(world), "throttled", "not moved", *facts)
    assert (world.placeholders, suspects(world)) == ({}, [])


@pytest.mark.parametrize(
    ("stragglers", "start_seconds", "field", "limit"),
    [
        ({}, 0, "slow_seconds", 60),
        ({}, 0, "lost_seconds", PRICE_MULTIPLE * MIN_PRICE_SECONDS),
        ({}, 100, "lost_seconds", PRICE_MULTIPLE * 100),
        ({"replacementSeconds": 5}, 100, "lost_seconds", PRICE_MULTIPLE * 5),
        ({"replacementSeconds": 5, "rule": "Threshold"}, 100, "lost_seconds", PRICE_MULTIPLE * 100),
    ],
)
def test_it_moves_once_the_slowdown_has_lasted_and_cost_enough(stragglers, start_seconds, field, limit):
    world = new_job(**stragglers)
    timer = structs.replace(world.status.start_timer, seconds=start_seconds)
    world.status = structs.replace(world.status, start_timer=timer)
    report(world, SLOW, **{field: limit - 1})
    assert not world.placeholders
    assert mentions(message(world), "a move is due once")
    report(world, SLOW, **{field: limit})
    assert world.placeholders


def test_a_move_makes_the_node_as_suspect_as_one_slow_worker_does(world):
    move(world)
    (suspicion,) = world.status.stragglers.nodes
    (for_a_worker,) = with_suspicion(StragglerHistory(), "node-a", world.now).nodes
    assert suspicion.weight == for_a_worker.weight


def test_it_stays_if_training_ends_before_a_move_has_paid(world):
    world.aggregator.eta_seconds = MIN_PRICE_SECONDS
    report(world, SLOW)
    assert not world.placeholders
    assert mentions(message(world), "training ends")
    world.aggregator.eta_seconds = 2 * MIN_PRICE_SECONDS
    report(world, SLOW)
    assert world.placeholders


@pytest.mark.parametrize("timing", [HEALTHY, None])
def test_a_move_is_cancelled_if_the_slowdown_ends_first(world, timing):
    report(world, SLOW)
    report(world, timing)
    world.settle()
    assert (world.epoch.attempt, suspects(world), world.status.slow_aggregator.moved_at) == (1, [], ())
    assert [event.kind for event in world.events("MoveCancelled")] == ["Normal"]
    assert world.condition("SlowAggregator").status == "False"


def test_a_missed_poll_does_not_cancel_the_move(world):
    report(world, SLOW)
    world.silent = True
    world.reconcile()
    assert (len(world.placeholders), world.condition("SlowAggregator").status) == (1, "True")


def test_the_condition_changes_only_with_much_different_figures(world):
    world.stragglers = {}
    report(world, SLOW)
    first = message(world)
    limit = slow_aggregator.REPORTED_CHANGE * SLOW.exchange_seconds
    report(world, SLOW, exchange_seconds=0.99 * limit, iteration_seconds=3.5, lost_seconds=900)
    assert message(world) == first
    report(world, SLOW, exchange_seconds=1.01 * limit, iteration_seconds=3.5)
    assert mentions(message(world), "3.5 s")


def test_moves_respect_the_cooldown_and_the_budget():
    world = new_job(budget={"perRank": 2})
    rule = world.job.spec.stragglers
    for wait, why in (
        (rule.cooldown.seconds, "spec.stragglers.cooldown"),
        (rule.budget.period_seconds, "spec.stragglers.budget.perRank"),
    ):
        move(world)
        report(world, HEALTHY)
        report(world, SLOW)
        assert not world.placeholders
        assert mentions(message(world), why)
        world.now += wait
    move(world)
    assert world.epoch.attempt == 4


@pytest.mark.parametrize(("mode", "advised"), [("Sync", True), ("Async", False)])
def test_shards_are_advised_only_to_a_job_that_accepts_them(world, mode, advised):
    world.aggregation = {"workers": 3, "backupWorkers": 0, "mode": mode}
    world.settle()
    move(world)
    report(world, ALWAYS_SLOW, "node-b")
    assert mentions(message(world), "did not help")
    assert ("aggregation.shards" in message(world)) == advised


def test_a_move_that_did_not_help_clears_the_node_and_raises_the_price(world):
    move(world)
    report(world, ALWAYS_SLOW, "node-b")
    world.now += 3600
    world.settle()
    assert (world.epoch.attempt, suspects(world), len(world.events("AggregatorStillSlow"))) == (2, [], 1)
    assert world.condition("SlowAggregator").status == "True"
    assert mentions(message(world), "node-a", "node-b", "did not help")
    due = PRICE_MULTIPLE * MIN_PRICE_SECONDS * FAILURE_FACTOR
    report(world, SLOW, lost_seconds=due - 1)
    assert not world.placeholders
    report(world, SLOW, lost_seconds=due)
    world.settle()
    report(world, HEALTHY, "node-c")
    assert (world.epoch.attempt, world.status.slow_aggregator.useless_moves) == (3, 0)


@pytest.mark.parametrize(("margin", "status"), [(-0.01, "False"), (0.01, "True")])
def test_a_move_has_helped_if_it_removed_enough_of_the_delay(world, margin, status):
    move(world)
    exchange = SLOW.exchange_seconds - slow_aggregator.MIN_GAIN * SLOW.delay_seconds + margin
    report(world, ALWAYS_SLOW, "node-b", usual_exchange_seconds=exchange)
    assert world.condition("SlowAggregator").status == status


def test_a_successor_with_more_workers_is_not_compared_with_its_predecessor(world):
    move(world)
    world.aggregation["workers"] = 8
    report(world, ALWAYS_SLOW, "node-b")
    assert (world.condition("SlowAggregator").status, suspects(world)) == ("False", ["node-a"])


def test_a_deleted_aggregator_ends_the_slowdown_and_is_no_move(world):
    report(world, SLOW, cause="throttling")
    world.delete(world.epoch)
    world.settle()
    assert (world.epoch.attempt, world.condition("SlowAggregator").status) == (2, "False")
    assert (suspects(world), world.status.slow_aggregator.moved_at) == ([], ())


def test_a_suspended_job_has_no_condition(world):
    report(world, SLOW)
    world.policy["suspend"] = True
    world.settle()
    assert world.status.phase == "Suspended"
    assert "SlowAggregator" not in [condition.type for condition in world.status.conditions]


def test_a_clock_that_is_set_back_does_not_lengthen_the_cooldown(world):
    move(world)
    report(world, HEALTHY)
    world.now -= 900
    world.reconcile()
    world.now += world.job.spec.stragglers.cooldown.seconds
    report(world, SLOW)
    assert world.placeholders
