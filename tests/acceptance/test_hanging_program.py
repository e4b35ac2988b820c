"""With b = 0, a hung program that still sends heartbeats would block every iteration forever."""

from message_facts import mentions

from backupsync.trace import Membership
from backupsync_client.local.events import read_events


def test_a_hanging_worker_is_lost_replaced_and_the_job_ends(jobs):
    job = jobs("hanging").write(
        program={"entrypoint": "faulty:HangsOnce"},
        aggregation={
            "mode": "Sync",
            "workers": 2,
            "wire": {"heartbeatSeconds": 0.2, "timeoutSeconds": 1, "stallSeconds": 2},
        },
        training={"iterations": 20},
    )
    assert job.run() == 0, job.explain()
    hung = [line for line in job.lines(Membership) if line.detail.startswith("it hangs")]
    assert [(line.rank, line.attempt) for line in hung] == [(0, 1)]
    assert mentions(hung[0].detail, "hangs", "compute", "2 s")
    assert [update.accepted for update in job.updates()] == [2] * 20
    assert job.accepted(0, 1)
    assert job.accepted(0, 2)
    (replaced,) = (e for e in read_events(job.home.events_file) if e.reason == "WorkerReplaced")
    assert mentions(replaced.message, "worker 0 (attempt 1)", "hung", "attempt 2", "0 s", "in loss")
    assert replaced.message.endswith("): threading.Event().wait()")


def test_a_library_that_holds_the_interpreter_is_found_in_the_log(jobs):
    job = jobs("holding").write(
        program={"entrypoint": "faulty:HoldsTheInterpreterOnce"},
        aggregation={"mode": "Sync", "workers": 2, "wire": {"heartbeatSeconds": 0.2, "timeoutSeconds": 5}},
        training={"iterations": 20},
    )
    assert job.run() == 0, job.explain()
    log = job.home.worker_log(0, 1, 0).read_text()
    assert mentions(log, "GIL", "10 s")
    assert "in match_for_ever" in log


def test_a_worker_that_hangs_before_it_has_joined_is_replaced_too(jobs):
    job = jobs("late").write(
        program={"entrypoint": "faulty:NeverReadsItsDataOnce"},
        aggregation={
            "workers": 1,
            "backupWorkers": 1,
            "wire": {"heartbeatSeconds": 0.2, "timeoutSeconds": 1},
        },
        stragglers={"surge": {"pendingSeconds": 2}},
        training={"iterations": 1_000_000},
    )
    job.start()
    job.wait_for_iteration(1)
    job.wait_until_accepted(0, 2)
    job.wait(lambda: "before joining the job" in job.home.worker_log(0, 1, 0).read_text())
    assert "in dataset" in job.home.worker_log(0, 1, 0).read_text()
    (replaced,) = (e for e in read_events(job.home.events_file) if e.reason == "WorkerReplaced")
    assert mentions(replaced.message, "worker 0 (attempt 1)", "timed out", "attempt 2", "0 s")
