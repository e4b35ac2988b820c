"""The same error twice before the first gradient fails the job, unless the error may be transient."""

import pytest

from backupsync.runtime.exit_codes import Exit

TYPO = "Traceback ...\n  File train.py, line 8\nNameError: name 'label' is not defined"


@pytest.fixture
def joined(make_world):
    """Make a world whose workers have joined, and have computed nothing."""

    def make(workers=2, backups=0, **policy):
        world = make_world(workers=workers, backups=backups, **policy)
        for _ in range(2):
            world.reconcile()
            world.boot()
        world.reconcile()
        return world

    return make


def crash(world, rank, message=TYPO, code=Exit.BROKEN):
    world.exit(world.worker(rank), code, message)
    world.reconcile()


def come_back(world):
    world.now += 60
    world.reconcile()
    world.boot()
    world.reconcile()


def test_the_same_error_in_two_workers_fails_the_job_with_the_traceback(joined):
    world = joined()
    crash(world, 0)
    assert world.status.phase != "Failed"
    crash(world, 1)
    failed = world.condition("Failed")
    assert (failed.status, failed.reason) == ("True", "ProgramBroken")
    assert failed.message.endswith(TYPO)


def test_the_same_error_in_two_attempts_of_a_single_worker_fails_the_job(joined):
    world = joined(workers=1)
    crash(world, 0)
    come_back(world)
    crash(world, 0)
    assert world.condition("Failed").reason == "ProgramBroken"
    assert world.history(0).attempts == 2


def test_errors_that_differ_only_in_numbers_are_the_same(joined):
    world = joined()
    for rank in (0, 1):
        crash(world, rank, f"FileNotFoundError: /data/{rank}.pt at 0x7f{rank}a")
    assert world.condition("Failed").reason == "ProgramBroken"


@pytest.mark.parametrize(
    "ends",
    [
        [(Exit.CRASHED, "ConnectionError: away")] * 2,
        [(Exit.OUT_OF_MEMORY, "MemoryError")] * 2,
        [(Exit.BROKEN, "KeyError: 'cat'"), (Exit.BROKEN, "KeyError: 'dog'")],
        [(Exit.BROKEN, "")] * 2,
    ],
)
def test_transient_or_different_errors_are_retried(joined, ends):
    world = joined()
    for rank, (code, message) in enumerate(ends):
        crash(world, rank, message, code)
    assert world.status.phase != "Failed"
    assert [world.history(rank).crashes for rank in (0, 1)] == [1, 1]


def test_after_the_first_gradient_only_the_backoff_limit_applies(joined):
    world = joined(workers=2, backups=0, backoffLimit=2)
    world.train(1)
    world.reconcile()
    for _ in range(2):
        crash(world, 0)
        come_back(world)
    assert world.status.phase == "Running"
    crash(world, 0)
    assert world.condition("Failed").reason == "BackoffLimitExceeded"


def test_while_one_worker_still_fetches_the_data_others_may_miss_it(make_world):
    world = make_world(workers=3, backups=0)
    world.reconcile()
    world.boot()
    fetching = world.worker(0)
    world.freeze(fetching)
    world.aggregator.members.clear()  # no worker has joined yet
    missing = "FileNotFoundError: /data/train.pt"
    for rank in (1, 2):
        crash(world, rank, missing)
    world.reconcile()
    crash_again = world.worker(1)
    world.boot()
    world.exit(crash_again, Exit.BROKEN, missing)
    world.reconcile()
    assert world.status.phase != "Failed"
    world.unfreeze(fetching)
    world.boot()
    world.reconcile()
    crash(world, 2, missing)
    assert world.condition("Failed").reason == "ProgramBroken", (
        "the data has been fetched, and they still cannot find it"
    )
