"""Real processes whose TCP connections to one shard are cut."""

import shutil
from pathlib import Path

import pytest
from real_jobs import tcp_proxy
from real_jobs.local_job import jobs_of
from real_jobs.threaded_job import ThreadedJob

from backupsync.trace import Membership
from backupsync_client.local.events import read_events

pytestmark = pytest.mark.integration


@pytest.fixture
def start(tmp_path, fork_server):
    def start(ranks: list[int], workers: int, backups: int, **wire) -> ThreadedJob:
        job = make("cut-off")
        for file in (Path(__file__).with_name("cut_off_program.py"), tcp_proxy.__file__):
            shutil.copy(file, job.directory)
        wire |= {"transport": "Tcp", "heartbeatSeconds": 0.2}
        job.write(
            program={"entrypoint": None, "script": "cut_off_program.py", "args": {"ranks": ranks}},
            aggregation={"workers": workers, "backupWorkers": backups, "shards": 2, "wire": wire},
            training={"iterations": 100_000},
        ).start()
        job.wait_for_iteration(1)
        job.wait_until_accepted(ranks[0], 1)
        (job.directory / "cut").touch()
        return job

    with jobs_of(ThreadedJob, tmp_path) as make:
        yield start


def test_a_worker_that_is_cut_off_from_one_shard_is_late_and_recovers(start):
    job = start([1], workers=1, backups=1)
    job.wait(lambda: sum((m.rank, m.event) == (1, "joined") for m in job.lines(Membership)) > 2)
    since = job.wait_for_more(3) + 1
    assert job.live() == {(0, 1), (1, 1)}
    assert not job.accepted(1, 1, since)

    (job.directory / "cut").unlink()
    job.wait_until_accepted(1, 1, since)
    assert job.epoch == 1
    assert {line.event for line in job.lines(Membership)} == {"joined"}


def test_a_shard_that_the_workers_cannot_reach_is_replaced(start):
    job = start([0], workers=1, backups=0, timeoutSeconds=3)
    why = "shard 1 (attempt 1) is lost because 1 of 1 workers cannot connect to it"
    job.wait(lambda: any(why in event.message for event in read_events(job.home.events_file)))
    (job.directory / "cut").unlink()
    job.wait(lambda: job.epoch > 1)
    job.wait_for_more(3)
    assert [shard.attempt for shard in job.status.shards] == [1, 2]
