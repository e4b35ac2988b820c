"""Ctrl-C at the command line, while loader processes and the program's children are running."""

import signal

import psutil
import pytest
from real_jobs.local_job import LocalJob

from backupsync.trace import Ended, Resumed


@pytest.fixture
def job(tmp_path, fork_server):
    with LocalJob(tmp_path, "interrupted") as made:
        yield made


def start_job(job: LocalJob, since: int) -> None:
    """Run until there is progress, and a worker whose loader process and child run too."""
    job.start()
    job.wait(lambda: job.traced_iterations() > since)
    names = [process.name() for process in job.processes().values()]
    assert "sleep" in names
    assert len(names) >= 5  # forkserver, aggregator, worker, its loader process and its child


@pytest.mark.integration
def test_ctrl_c_drains_the_next_run_resumes_and_a_second_ctrl_c_exits_at_once(job, programs) -> None:
    programs(job.directory)
    job.write(
        program={"entrypoint": "faulty:WithChildren"},
        aggregation={"workers": 1},
        training={"iterations": 100_000, "loader": {"workers": 1}},
        checkpoint={"everyIterations": 1_000_000},
    )
    start_job(job, 0)
    job.interrupt()
    assert job.finish() == 130, job.explain()
    job.wait_until_nothing_is_left()
    stopped = next(line for line in job.trace if isinstance(line, Ended))
    assert (stopped.outcome, stopped.iteration) == ("Suspended", job.traced_iterations())

    start_job(job, stopped.iteration)
    resumed = next(line for line in job.trace if isinstance(line, Resumed))
    assert resumed.iteration == stopped.iteration
    frozen = job.worker_pid(0)
    job.kill(frozen, signal.SIGSTOP)
    job.interrupt()
    job.wait(lambda: "Suspending" in job.output.rpartition("resuming from")[2])
    job.interrupt()
    assert job.finish() == 130
    job.wait_until_nothing_is_left()
    assert not psutil.pid_exists(frozen)
