"""How a local job handles failures while it runs."""

import signal

import pytest

from backupsync.trace import Iteration, Membership, Resumed

pytestmark = pytest.mark.usefixtures("_commands_in_this_process")


def test_a_program_that_raises_each_time_fails_the_job_soon_with_its_traceback(job):
    job.write(program={"args": {"fail_after": 0, "message": "the data is on fire"}})
    assert job.start().finish() == 1
    progress, summary = job.output.split("tiny  Failed")
    assert progress.count("raise ValueError(self.message)") == 1  # not once per worker and attempt
    assert "ProgramBroken" in summary
    assert "ValueError: the data is on fire" in summary
    assert "left out" not in summary, "no dataset item should be blamed"
    assert {c.reason for c in job.status.conditions if c.type == "Failed"} == {"ProgramBroken"}
    assert max(history.attempts for history in job.status.ranks) <= 2
    job.wait_until_nothing_is_left()


def test_a_transient_failure_is_retried_up_to_the_limit(job):
    (job.directory / "away.py").write_text(
        "from tiny import Tiny\n\n\nclass Away(Tiny):\n    def dataset(self):\n"
        "        raise ConnectionError('the store is away')\n"
    )
    job.write(program={"entrypoint": "away:Away"}, aggregation={"workers": 1}, runPolicy={"backoffLimit": 2})
    assert job.run() == 1
    (failed,) = (c for c in job.status.conditions if c.type == "Failed")
    assert failed.reason == "BackoffLimitExceeded"
    assert job.status.ranks[0].attempts == 3


def test_a_program_that_crashes_after_each_gradient_fails_the_job_too(job):
    job.write(
        program={"args": {"fail_after": 1, "message": "shard 17 is truncated"}},
        aggregation={"workers": 1},
        runPolicy={"backoffLimit": 2},
    )
    assert job.run() == 1
    (failed,) = (c for c in job.status.conditions if c.type == "Failed")
    assert failed.reason == "BackoffLimitExceeded"
    assert failed.message.endswith("ValueError: shard 17 is truncated")
    assert job.status.ranks[0].attempts == 3
    assert job.traced_iterations() == 3


def test_a_signal_is_reported_with_its_name_and_stack(job):
    (job.directory / "segfault.py").write_text(
        "import ctypes\n\nimport sklearn.datasets\nfrom tiny import Tiny\n\n\nclass Segfault(Tiny):\n"
        "    def loss(self, model, batch):\n        ctypes.string_at(0)\n"
    )
    job.write(
        program={"entrypoint": "segfault:Segfault"},
        aggregation={"workers": 1},
        runPolicy={"backoffLimit": 0},
    )
    assert job.start_cold().finish() == 1  # the stack of a fork would also have the test's frames
    (failed,) = (c for c in job.status.conditions if c.type == "Failed")
    assert "killed by signal 11 (SIGSEGV)" in failed.message
    assert "line 9 in loss" in failed.message
    assert "scipy" not in failed.message + job.output
    assert "Fatal Python error: Segmentation fault, in " in job.output


def test_a_program_that_cannot_be_used_is_not_tried_again(job):
    job.write(program={"entrypoint": "tiny:Broken", "args": {}})
    assert job.run() == 1
    assert {history.attempts for history in job.status.ranks} == {1}
    assert "model" in job.output
    assert {c.reason for c in job.status.conditions if c.type == "Failed"} == {"ProgramRefused"}


@pytest.mark.integration
def test_with_a_backup_no_iteration_waits_for_a_killed_worker(threaded_job):
    job = threaded_job
    job.write(
        program={"args": {"step_seconds": 0.02}},
        aggregation={"workers": 2, "backupWorkers": 1},
        training={"iterations": 60},
    ).start()
    job.wait_for_iteration(5)
    job.kill(job.worker_pid(0))
    assert job.finish() == 0, job.explain()
    assert {line.accepted for line in job.trace if isinstance(line, Iteration)} == {2}


@pytest.mark.integration
def test_without_backups_a_killed_worker_is_replaced_and_the_job_continues(threaded_job):
    job = threaded_job
    job.write(program={"args": {"step_seconds": 0.02}}, training={"iterations": 40}).start()
    job.wait_for_iteration(5)
    job.kill(job.worker_pid(1))
    assert job.finish() == 0, job.explain()
    attempts = {h.rank: h.attempts for h in job.status.ranks}
    assert attempts == {0: 1, 1: 2}
    assert any(isinstance(m, Membership) and (m.rank, m.attempt) == (1, 2) for m in job.trace)


@pytest.mark.integration
def test_more_workers_than_backups_may_die(threaded_job):
    job = threaded_job
    job.write(
        program={"args": {"step_seconds": 0.02}},
        aggregation={"workers": 2, "backupWorkers": 1},
        training={"iterations": 60},
    ).start()
    job.wait_for_iteration(5)
    for rank in (0, 1):
        job.kill(job.worker_pid(rank))
    assert job.finish() == 0, job.explain()


@pytest.mark.integration
def test_a_killed_aggregator_resumes_from_its_checkpoint_under_a_new_epoch(threaded_job):
    job = threaded_job
    job.write(program={"args": {"step_seconds": 0.02}}, training={"iterations": 60}).start()
    job.wait_for_iteration(25)
    before = {rank: job.worker_pid(rank) for rank in (0, 1)}
    job.kill(job.aggregator_pid())
    job.wait(lambda: any(isinstance(line, Resumed) for line in job.trace))
    assert {rank: job.worker_pid(rank) for rank in (0, 1)} == before
    assert job.finish() == 0, job.explain()
    resumed = next(line for line in job.trace if isinstance(line, Resumed))
    assert resumed.epoch == 2
    assert resumed.iteration >= 20
    assert job.report["iterations"] == 60


def test_a_killed_engine_leaves_no_process_even_a_frozen_one(job):
    job.write(training={"iterations": 100_000}, aggregation={"workers": 1, "backupWorkers": 1}).start()
    job.wait_for_iteration(1)
    job.wait(lambda: job.worker_pid(1) is not None)
    job.kill(job.worker_pid(1), signal.SIGSTOP)
    job.processes()
    assert job.engine is not None
    job.engine.kill()
    job.engine.wait()
    job.wait_until_nothing_is_left()


def test_a_job_whose_engine_was_killed_resumes_where_it_was(job):
    job.write(program={"args": {"step_seconds": 0.01}}, training={"iterations": 40}).start()
    job.wait_for_iteration(15)
    assert job.engine is not None
    job.engine.kill()
    job.engine.wait()
    assert job.run() == 0, job.explain()
    assert job.report["iterations"] == 40
    assert job.report["resumes"] == 1
