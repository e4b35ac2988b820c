"""Which rule for stragglers a job gets, what a new pod costs it, and how the planner replaces one."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_supervisors import SupervisedWorld
from simulations.slow_workers import members, message

from backupsync import reasons
from backupsync.analysis.waiting.slow_workers import SlowWorker
from backupsync.planner.stragglers.samples import Samples
from backupsync.spec.defaults import with_defaults

DDP = {"script": "train.py", "ddp": True, "resumes": True}
SAVES = DDP | {"savesOnSigterm": True}


def new_job(program=None, **stragglers):
    world = World(3, 0, backoffLimit=0 if program == SAVES else 1)
    world.pods = True
    world.durable = True
    world.stragglers = {"mode": "Enforce", **stragglers}
    if program is not None:
        world.sections = {"program": program, "training": {}}
    return world


def scrape(world, blocks, *slow):
    world.samples = Samples(at=world.now, epoch=1, blocks=blocks, slow_workers=slow)
    world.reconcile()


def costly(rank):
    return SlowWorker(rank=rank, slowdown=1.4, seconds=450, lost_seconds=130, is_confirmed=True)


@pytest.mark.parametrize(
    ("program", "settings", "rule", "reason"),
    [
        (None, {}, "BreakEven", "default"),
        (
            None,
            {"window": {"seconds": 20}, "minimumPeers": 2, "slow": {"ratio": 1.5}},
            "BreakEven",
            "default",
        ),
        (SAVES, {}, "BreakEven", "default"),
        (DDP, {}, "Threshold", "savesOnSigterm"),
        (DDP, {"rule": "BreakEven"}, "BreakEven", "stragglers.rule"),
        (None, {"rule": "Threshold"}, "Threshold", "stragglers.rule"),
        (None, {"slow": {"ratio": 2}}, "Threshold", "stragglers.slow"),
        (None, {"late": {"factor": 2}}, "Threshold", "stragglers.late"),
        (None, {"patience": {"withSlack": 4}}, "Threshold", "stragglers.patience"),
        (None, {"recovery": {"windows": 1}}, "Threshold", "stragglers.recovery"),
        (None, {"slow": {"ratio": 2}, "rule": "BreakEven"}, "BreakEven", "stragglers.rule"),
    ],
)
def test_the_manifest_decides_the_rule(program, settings, rule, reason):
    world = new_job(program, **settings).up()
    scrape(world, 1)
    assert world.status.straggler_rule.rule == rule
    assert reason in world.status.straggler_rule.reason


def test_an_asynchronous_job_that_asks_for_break_even_is_told_why_it_gets_the_thresholds():
    world = new_job(rule="BreakEven")
    world.aggregation["mode"] = "Async"
    scrape(world.up(), 1)
    warnings = [event.message for event in world.events("SettingHasNoEffect")]
    assert mentions(warnings, "stragglers.rule is BreakEven", "Threshold", "Async")
    assert mentions(warnings, "requires 5 workers", "Async")


def test_a_script_without_a_handler_and_an_asynchronous_job_get_the_thresholds():
    world = new_job(SAVES).up()
    world.status = structs.replace(world.status, remarked=(reasons.NO_SIGTERM_HANDLER,))
    asynchronous = new_job()
    asynchronous.aggregation["mode"] = "Async"
    for job, reason in ((world, "no handler"), (asynchronous.up(), "Async")):
        scrape(job, 1)
        assert job.status.straggler_rule.rule == "Threshold"
        assert reason in job.status.straggler_rule.reason


def schedule(world, **changes):
    for id_, replica in world.replicas.items():
        if replica.phase == "Pending":
            world.replicas[id_] = structs.replace(replica, node=f"n{id_.rank}-{id_.attempt}", **changes)
    world.reconcile()


def start_within(world, seconds):
    schedule(world, reason="")
    world.now += seconds
    world.boot()
    for _ in range(3):
        world.reconcile()
        world.train()


@pytest.mark.parametrize("program", [None, SAVES])
def test_a_start_lasts_from_scheduling_to_training_and_is_the_price_if_the_job_stops(program):
    world = new_job(program)
    world.reconcile()
    world.now += 120
    schedule(world, reason="ImagePullBackOff")
    world.now += 120
    start_within(world, 80)
    scrape(world, 1)
    assert world.status.start_timer.seconds == 80
    assert world.status.stragglers.break_even.price == (80 if program else 30)

    world.evict(world.worker(1))
    for _ in range(3):
        world.now += 20
        world.reconcile()
        world.reap()
    start_within(world, 45)
    scrape(world, 2)
    assert world.status.start_timer.seconds == 45


@pytest.mark.parametrize("reason", ["Pulling", "Initializing"])
def test_a_start_includes_the_image_pull_and_the_price_does_not(reason):
    world = new_job(SAVES)
    world.reconcile()
    schedule(world)
    world.now += 10
    schedule(world, reason=reason)
    world.now += 230
    start_within(world, 40)
    scrape(world, 1)
    timer = world.status.start_timer
    assert (timer.seconds, timer.load_seconds, world.status.stragglers.break_even.price) == (280, 40, 40)


def test_the_planner_looks_out_for_the_first_iteration():
    world = new_job()
    world.reconcile()
    schedule(world)
    world.now += 50
    world.boot()
    assert world.reconcile().requeue_after == 5


def test_a_start_that_the_operator_has_missed_is_not_timed():
    world = new_job()
    world.reconcile()
    schedule(world)
    world.now += 120
    world.boot()
    world.awaits_first_try = True
    world.reconcile()
    world.awaits_first_try = False
    start_within(world, 0)
    assert world.status.start_timer.seconds == 0


def test_a_parameter_server_job_gets_a_surge_replica():
    world = new_job().up()
    scrape(world, 30, costly(2))
    assert (2, 2, True) in members(world)
    assert mentions(message(world, "StragglerSurged"), "worker 2", "1.4 times", "130 s", "costs 30 s")
    assert world.reconcile().requeue_after == 10, "the new pod's speed is checked soon"


@pytest.mark.parametrize(("program", "counted"), [(SAVES, 0), (DDP, 1)])
def test_a_ddp_job_restarts_once_for_all_slow_workers(program, counted):
    world = SupervisedWorld(4, nodes=6, program=program, backoffLimit=counted)
    world.stragglers = {"mode": "Enforce", "rule": "BreakEven"}
    world.up()
    scrape(world, 30, costly(1), costly(2))
    scrape(world, 31, costly(1), costly(2))
    world.run_for(8, step=1)
    assert (world.running_attempts(), world.pod_names()) == ([2] * 4, [1, 2, 2, 1])
    assert world.status.group.restarts == counted
    assert sum("no restarts left" in event.message for event in world.events("SettingHasNoEffect")) == counted
    assert mentions(message(world, "WorkersRestarted"), "worker 1", "130 s", "2 slow workers", "260 s")


class EnforcesByDefault(World):
    position_loss = ""

    @property
    def job(self):
        return with_defaults(super().job, {"stragglers.mode": "Enforce"})

    def observe(self):
        observed = super().observe()
        answer = observed.aggregator
        return structs.replace(
            observed, aggregator=answer and structs.replace(answer, position_loss=self.position_loss)
        )


class DdpEnforcesByDefault(EnforcesByDefault, SupervisedWorld):
    pass


@pytest.mark.parametrize(
    ("settings", "position_loss", "is_replaced"),
    [({}, "", True), ({}, "it has no state", False), ({"mode": "Enforce"}, "it has no state", True)],
)
def test_by_default_a_worker_that_would_lose_its_position_stays(settings, position_loss, is_replaced):
    world = EnforcesByDefault(3, 0)
    world.pods = True
    world.stragglers = settings
    world.position_loss = position_loss
    scrape(world.up(), 30, costly(2))
    assert ((2, 2, True) in members(world)) is is_replaced
    if not is_replaced:
        (verdict,) = (verdict for verdict in world.reconcile().assessment.verdicts if verdict.guard)
        assert mentions(verdict.decision, position_loss, "stragglers.mode", "Enforce")


def test_the_default_mode_causes_no_warning_where_it_cannot_act():
    world = EnforcesByDefault(1, 0)
    world.pods = True
    world.up().reconcile()
    assert not world.events("SettingHasNoEffect")


@pytest.mark.parametrize("remarked", [(), (reasons.NO_SIGTERM_HANDLER,)])
def test_by_default_a_ddp_job_restarts_only_if_its_script_really_saves(remarked):
    world = DdpEnforcesByDefault(4, nodes=6, program=SAVES)
    world.stragglers = {"rule": "BreakEven"}
    world.up()
    world.status = structs.replace(world.status, remarked=remarked)
    scrape(world, 30, costly(1))
    scrape(world, 31, costly(1))
    world.run_for(8, step=1)
    assert world.running_attempts() == [1 if remarked else 2] * 4
