"""A new worker that is turned away for its program is no crash, and ends only a job that needs it."""

import pytest
from message_facts import mentions
from simulations.simulated_backend import World
from simulations.slow_workers import begin

from backupsync.runtime.exit_codes import OTHER_MODEL, OTHER_PROGRAM, Exit

EDITED = f"{OTHER_PROGRAM}: it has a different version of train.py"
RESHAPED = f"the model of rank 1 differs from the job's; {OTHER_MODEL}"
LONGEST_BACKOFF = 300


def new_job(backups: int, *, pods: bool = True) -> World:
    world = World(2, backups, backoffLimit=0)
    world.pods = pods
    return world


def turn_away_next(world: World, rank: int = 1, message: str = EDITED) -> None:
    world.reconcile()
    world.now += LONGEST_BACKOFF
    world.reconcile()
    world.exit(world.worker(rank), Exit.BAD_INPUT, message)
    world.reconcile()


@pytest.mark.parametrize("pods", [False, True])
@pytest.mark.parametrize("message", [EDITED, RESHAPED], ids=["files", "tensors"])
def test_the_others_train_on_and_the_worker_joins_once_the_edit_is_undone(pods, message):
    world = new_job(backups=1, pods=pods).up()
    world.vanish(world.worker(1))
    for _ in range(6):
        turn_away_next(world, message=message)
        world.train()
    history = world.history(1)
    assert (world.status.phase, history.crashes, history.crashes_total) == ("Running", 0, 0)
    assert history.retry_at > world.now
    assert (world.condition("CrashLooping").status, world.status.crash_nodes) == ("False", ())
    (remark,) = world.status.remarks
    for text in (remark.message, world.events("WorkerCannotStart")[-1].message):
        assert mentions(text, "worker 1 (attempt 7)", message, "a new worker joins")
    world.settle()
    assert (len(world.running("worker")), world.status.remarks, world.status.refused_at) == (3, (), None)


@pytest.mark.parametrize("pods", [False, True])
def test_a_job_that_needs_the_worker_stops_with_a_checkpoint_at_the_third_try(pods):
    world = new_job(backups=0, pods=pods).up()
    world.vanish(world.worker(1))
    for _ in range(2):
        turn_away_next(world)
    assert world.status.phase == "Running"
    turn_away_next(world)
    failed = world.condition("Failed")
    assert (failed.reason, world.history(1).crashes) == ("ProgramDiffers", 0)
    assert mentions(failed.message, "train.py", "undo the change")
    assert world.status.desired.stop, "the aggregator writes a checkpoint before it exits"


def test_a_job_that_needs_the_worker_continues_if_the_edit_is_undone_in_time():
    world = new_job(backups=0).up()
    world.vanish(world.worker(1))
    turn_away_next(world)
    world.settle()
    assert (world.condition("Ready").status, world.status.remarks) == ("True", ())


def test_a_job_whose_checkpoints_would_be_lost_waits_for_its_deadline():
    world = new_job(backups=0)
    world.durable = False
    world.up().vanish(world.worker(1))
    for _ in range(5):
        turn_away_next(world)
    assert world.status.phase == "Running"
    world.finish("Failed", "BelowQuorum", "1 of 2 required workers are live")
    world.reconcile()
    assert mentions(world.condition("Failed").message, "train.py", "Undo the change")


@pytest.mark.parametrize(
    ("message", "phase"), [(EDITED, "Pending"), (RESHAPED, "Failed")], ids=["files", "tensors"]
)
def test_at_a_resume_a_worker_with_other_files_is_tried_again_but_another_model_is_not(message, phase):
    world = new_job(backups=0).up()
    world.policy["suspend"] = True
    world.settle()
    world.policy["suspend"] = False
    turn_away_next(world, message=message)
    assert world.status.phase == phase


def test_only_a_resume_lets_the_program_change():
    world = new_job(backups=1).up()
    world.vanish(world.epoch)
    world.settle()
    world.vanish(world.worker(1))
    turn_away_next(world)
    assert world.status.resumes == 0
    world.policy["suspend"] = True
    world.settle()
    world.policy["suspend"] = False
    world.settle()
    assert (world.status.resumes, world.status.refused_at, world.status.remarks) == (1, None, ())


def test_no_slow_worker_is_replaced_while_new_workers_are_turned_away():
    windows = begin(World, {2: 1}, pods=True)
    world = windows.world
    world.aggregation["backupWorkers"] += 1
    added = sum(world.aggregation.values()) - 1
    world.stuck["worker", added] = ("", "")
    world.reconcile()
    world.exit(world.worker(added), Exit.BAD_INPUT, EDITED)
    windows.until(lambda: "StragglerDetected" in world.announced())
    world.now += 3 * LONGEST_BACKOFF
    for _ in range(10):
        verdict = windows.window().assessment.verdicts[2]
    assert verdict.guard == "NoRestart"
    assert not {"StragglerSurged", "StragglerRestarted"} & set(world.announced())
    del world.stuck["worker", added]
    windows.until(lambda: {"StragglerSurged", "StragglerRestarted"} & set(world.announced()))


def test_after_a_replacement_was_turned_away_the_next_waits_for_ten_minutes():
    windows = begin(World, {2: 1}, pods=True, restartFirst=False)
    world = windows.world

    def candidates():
        return [member.id for member in world.status.members if member.candidate]

    windows.until(candidates)
    world.exit(candidates()[0], Exit.BAD_INPUT, EDITED)
    world.reconcile()
    refused_at = world.now
    assert mentions(world.events("CandidateFailed")[0].message, "train.py")
    windows.until(candidates, windows=70)
    assert 600 <= world.now - refused_at <= 630
    windows.until(lambda: "CandidatePromoted" in world.announced())
    assert world.status.refused_at is None
