"""A new worker that cannot load the program is tried again, and does not end a job that trains."""

import pytest
from message_facts import mentions
from simulations.simulated_backend import World
from simulations.slow_workers import begin

from backupsync import reasons
from backupsync.planner.lifecycle import with_candidate, with_restart
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import NO_DEBUGGER, Exit
from backupsync.runtime.termination_message import RankFailure, format_rank_failure

TYPO = "No module named 'tiem'"
PROGRAM = {"entrypoint": "train:Tiny", "configMap": "code"}
CODES = [Exit.BAD_INPUT, Exit.BROKEN, Exit.CRASHED, Exit.CONFIGURATION, Exit.OUT_OF_MEMORY, Exit.SUCCESS]
LONGEST_BACKOFF = 300


def new_job(backups: int = 1, program: dict = PROGRAM, **policy) -> World:
    world = World(2, backups, **policy)
    world.pods = True
    world.sections = world.sections | {"program": program}
    return world


def fail_next_start(world: World, rank: int, code: int = Exit.BAD_INPUT, *, joins: bool = False) -> None:
    """Wait until the rank has a new worker, and end that before it computes anything."""
    world.reconcile()
    world.now += LONGEST_BACKOFF
    world.reconcile()
    if joins:
        world.boot()
        world.reconcile()
    worker = world.worker(rank)
    world.exit(worker, code, TYPO)
    world.reconcile()
    if world.status.phase != "Failed" and world.worker(rank) == worker:  # the job may have ended
        world.now += 10
        world.reconcile()
    world.train()


@pytest.mark.parametrize("code", CODES)
def test_a_replacement_is_tried_until_the_program_is_corrected(code):
    world = new_job(backoffLimit=0).up()
    world.vanish(world.worker(1))
    for _ in range(10):
        fail_next_start(world, 1, code)
    events = world.events("WorkerCannotStart")
    assert (world.status.phase, [event.kind for event in events]) == ("Running", ["Warning"] * 10)
    (remark,) = world.status.remarks
    for message in (events[-1].message, remark.message):
        assert mentions(message, "worker 1 (attempt 11)")
        assert mentions(message, "ConfigMap code may have changed") == (code != Exit.OUT_OF_MEMORY)
        assert TYPO in message
    assert (world.condition("Ready").status, world.condition("CrashLooping").status) == ("True", "True")
    world.settle()
    assert (len(world.running("worker")), world.status.remarks) == (3, ())
    assert world.condition("CrashLooping").status == "False"


def test_the_tries_back_off_like_crashes():
    world = new_job().up()
    world.vanish(world.worker(1))
    delays = []
    for _ in range(8):
        fail_next_start(world, 1)
        delays.append(int(world.history(1).retry_at - world.now))
    assert delays == [0, 10, 20, 40, 80, 160, 300, 300]


@pytest.mark.parametrize("code", [Exit.BROKEN, Exit.BAD_INPUT])
def test_that_holds_for_a_worker_that_joins_and_fails_in_its_first_step(code):
    world = new_job(backoffLimit=0).up()
    world.vanish(world.worker(1))
    fail_next_start(world, 1, code, joins=True)
    assert (world.status.phase, len(world.events("WorkerCannotStart"))) == ("Running", 1)


def test_that_holds_after_a_restart_in_place():
    world = new_job(backoffLimit=0).up()
    world.status = with_restart(world.status, 1, 0)
    fail_next_start(world, 1)
    assert (world.status.phase, world.worker(1).attempt) == ("Running", 2)


def test_that_holds_while_the_aggregator_is_replaced():
    world = new_job(backoffLimit=0).up()
    world.vanish(world.worker(1))
    world.vanish(world.epoch)
    fail_next_start(world, 1)
    assert (world.status.phase, world.history(1).crashes) == ("Running", 0)


def test_that_holds_for_the_workers_of_a_script():
    world = new_job(program={"script": "train.py"}, backoffLimit=0).up()
    world.vanish(world.worker(1))
    for _ in range(3):
        fail_next_start(world, 1, Exit.BROKEN)
    assert (world.status.phase, len(world.events("WorkerCannotStart"))) == ("Running", 3)


def test_added_workers_that_cannot_start_leave_the_others_training():
    world = new_job(backups=0, backoffLimit=0).up()
    world.aggregation["backupWorkers"] = 1
    fail_next_start(world, 2)
    assert (world.status.phase, len(world.status.remarks)) == ("Running", 1)
    world.aggregation["backupWorkers"] = 0
    world.reconcile()
    assert world.status.remarks == ()


def test_a_surge_replica_that_cannot_start_leaves_the_old_worker():
    world = new_job(backups=0, backoffLimit=0).up()
    world.status = with_candidate(world.status, 1)
    world.reconcile()
    world.exit(max(id_ for id_ in world.replicas if id_.role == "worker"), Exit.BAD_INPUT, TYPO)
    world.settle()
    assert (world.status.phase, world.worker(1).attempt) == ("Running", 1)
    assert mentions(world.events("CandidateFailed")[0].message, "ConfigMap code may have changed", TYPO)


def test_no_straggler_is_restarted_in_place_while_new_workers_cannot_start():
    windows = begin(World, {2: 1}, pods=True)
    world = windows.world
    windows.window()
    world.aggregation["backupWorkers"] += 1
    added = sum(world.aggregation.values()) - 1
    world.stuck["worker", added] = ("", "")
    world.reconcile()
    world.exit(world.worker(added), Exit.BAD_INPUT, TYPO)
    windows.until(lambda: {"StragglerSurged", "StragglerRestarted"} & set(world.announced()))
    assert "StragglerRestarted" not in world.announced()


@pytest.mark.parametrize("backups", [0, 1])
@pytest.mark.parametrize("code", [Exit.BAD_INPUT, Exit.BROKEN])
def test_with_too_few_others_the_tries_are_limited_and_the_job_says_why(code, backups):
    world = new_job(backups, backoffLimit=2).up()
    for rank in range(1, 2 + backups):
        world.vanish(world.worker(rank))
    for _ in range(2):
        fail_next_start(world, 1, code)
    assert world.status.phase == "Running"
    fail_next_start(world, 1, code)
    failed = world.condition("Failed")
    assert failed.reason == "BackoffLimitExceeded"
    assert mentions(failed.message, "ConfigMap code may have changed", TYPO)
    assert world.status.desired.stop, "the aggregator writes a checkpoint before it exits"


def test_a_job_without_backups_continues_if_the_program_is_corrected_in_time():
    world = new_job(backups=0).up()
    world.vanish(world.worker(1))
    fail_next_start(world, 1)
    world.settle()
    assert (world.condition("Ready").status, world.status.remarks) == ("True", ())


def test_the_deadline_for_a_quorum_names_the_cause():
    world = new_job(backups=0).up()
    world.vanish(world.worker(1))
    fail_next_start(world, 1)
    world.finish("Failed", "BelowQuorum", "1 of 2 required workers are live")
    world.reconcile()
    assert mentions(world.condition("Failed").message, "1 of 2", TYPO, "ConfigMap code may have changed")


def test_a_crash_that_repeats_in_the_replacement_is_not_blamed_on_an_edit():
    world = new_job(backups=0, backoffLimit=1).up()
    world.exit(world.worker(1), Exit.CRASHED, "ValueError")
    fail_next_start(world, 1, Exit.BROKEN, joins=True)
    assert (world.condition("Failed").reason, world.status.remarks) == ("BackoffLimitExceeded", ())


@pytest.mark.parametrize("resumed", [False, True])
def test_a_program_that_is_broken_when_the_job_starts_fails_it_at_once(resumed):
    world = new_job()
    if resumed:
        world.up().policy["suspend"] = True
        world.settle()
        world.policy["suspend"] = False
    fail_next_start(world, 1)
    assert world.condition("Failed").reason == "ProgramRefused"


@pytest.mark.parametrize(
    ("path", "pods", "source"),
    [
        ("/program", True, "ConfigMap mine"),
        ("/etc/x", True, "the program"),
        ("/program", False, "the program"),
    ],
)
def test_a_config_map_in_the_template_is_named_if_it_holds_the_program(path, pods, source):
    world = new_job(program={"entrypoint": "train:Tiny"})
    world.pods = pods
    container = {"name": "worker", "volumeMounts": [{"name": "files", "mountPath": path}]}
    pod = {"containers": [container], "volumes": [{"name": "files", "configMap": {"name": "mine"}}]}
    world.sections["worker"] = {"template": {"spec": pod}}
    world.up().vanish(world.worker(1))
    fail_next_start(world, 1)
    assert source in world.events("WorkerCannotStart")[0].message


@pytest.mark.parametrize("is_replacement", [False, True])
def test_restarted_ddp_workers_that_cannot_load_the_script_point_to_the_config_map(is_replacement):
    world = new_job(program={"script": "train.py", "ddp": True, "resumes": True, "configMap": "code"})
    world.sections["training"] = {}
    world.up()
    if is_replacement:
        world.vanish(world.worker(1))
        for _ in range(3):
            world.reconcile()
            world.reap()
    for rank in range(3):
        world.exit(world.worker(rank), 1, format_rank_failure(RankFailure(rank, 1.0, f"raised {TYPO}")))
    world.reconcile()
    message = world.events("WorkersRestarted")[-1].message
    assert (TYPO in message, "ConfigMap code may have changed" in message) == (True, is_replacement)


def test_a_ddp_job_with_an_edited_configuration_does_not_restart_for_a_straggler():
    def ddp_job(**sizes) -> World:
        world = World(**sizes)
        world.sections = {"program": {"script": "train.py", "ddp": True, "resumes": True}, "training": {}}
        return world

    windows = begin(ddp_job, {2: 1})
    windows.world.aggregator.remarks = (Remark(reasons.PROGRAM_EDITED, "it has changed", "check it"),)
    windows.until(lambda: "StragglerDetected" in windows.world.announced())
    assert windows.window().assessment.verdicts[2].guard == "NoRestart"
    assert "WorkersRestarted" not in windows.world.announced()


@pytest.mark.parametrize("pods", [False, True])
def test_a_breakpoint_ends_the_job_even_before_its_workers_first_gradient(world, pods):
    world.pods = pods
    world.exit(world.worker(1), Exit.CRASHED)
    world.reconcile()
    world.exit(world.worker(1), Exit.BAD_INPUT, message=f"the program has started pdb, {NO_DEBUGGER}")
    world.reconcile()
    assert world.condition("Failed").reason == "ProgramRefused"
