"""A plain script with a chief: its outcome is the job's, and only the loss of the chief costs steps."""

import signal

import pytest
from real_jobs.local_job import LocalJob, WatchedJob
from real_jobs.threaded_job import failed_with

from backupsync.trace import Gradient
from backupsync_client.local.events import read_events


def write(job, *argv: str, relative: bool = False, **aggregation):
    out = () if relative else ("--out", str(job.directory))
    return job.write_with_chief("chief_script.py", *out, *argv, aggregation=aggregation)


def steps(job: WatchedJob) -> dict[int, list[int]]:
    """Return the steps that each chief has taken, by pid."""
    path, found = job.directory / "steps.txt", {}
    for line in path.read_text().split("\n")[:-1] if path.exists() else ():
        pid, step = map(int, line.split())
        found.setdefault(pid, []).append(step)
    return found


def train(job: WatchedJob, count: int, chief: int = 1) -> int:
    """Wait until the given chief, counting from 1, has taken `count` more steps. Return its pid."""

    def taken() -> int:
        return sum(map(len, list(steps(job).values())[chief - 1 : chief]))

    goal = taken() + count
    job.wait(lambda: taken() >= goal)
    return list(steps(job))[chief - 1]


def succeed(job: WatchedJob) -> list[list[int]]:
    """Let the script finish, and return the steps of each chief."""
    (job.directory / "finish").touch()
    assert job.finish() == 0, job.explain()
    taken = list(steps(job).values())
    assert (job.iteration, job.report["outcome"]) == (taken[-1][-1], "Succeeded")
    assert all(own == list(range(own[0], own[-1] + 1)) for own in taken)
    assert not any(history.crashes_total for history in job.status.ranks), job.explain()
    return taken


@pytest.mark.parametrize(
    ("end", "cause"), [("raise", "ValueError: the last evaluation failed"), ("exit", "code 3")]
)
def test_an_error_after_the_last_step_fails_the_job(jobs, end, cause):
    job = write(jobs("fails"), "--end", end, workers=1)
    (job.directory / "finish").touch()
    assert job.run() == 1, job.explain()
    reason, message = failed_with(job)
    assert (reason, job.report["outcome"], job.status.chief.attempt) == ("ScriptFailed", "Failed", 1)
    assert cause in message


@pytest.mark.parametrize("shards", [1, 2])
def test_a_killed_aggregator_costs_no_step(jobs, shards):
    job = write(jobs("survives"), shards=shards).start()
    train(job, 5)
    job.kill(job.aggregator_pid())
    job.wait(lambda: job.epoch == 2)
    train(job, 20)
    (taken,) = succeed(job)
    assert (taken[0], job.status.chief.attempt) == (1, 1)
    assert float((job.directory / "loss.txt").read_text()) < 1, "it starts at about 18"
    times = [update.at for update in job.updates()]
    assert times == sorted(times), "the new aggregator continues the job's clock"
    assert "never used for training" not in job.explain()
    assert not list(job.home.checkpoints.rglob("*.safetensors"))


@pytest.mark.smoke
def test_a_killed_chief_resumes_and_a_terminated_one_saves_first(jobs):
    job = write(jobs("resumes"), "--save-at", "5", backupWorkers=1).start()
    job.kill(train(job, 15))
    job.kill(train(job, 3, chief=2), signal.SIGTERM)
    train(job, 3, chief=3)
    job.wait(lambda: len(job.live()) == 3)
    _, second, third = succeed(job)
    assert (second[0], third[0]) == (6, second[-1] + 1)
    history = job.status.chief.history
    assert (history.crashes_total, history.losses_total, job.status.aggregator.history.crashes_total) == (
        1,
        1,
        0,
    )


def test_a_script_that_returns_from_its_own_sigterm_handling_has_not_finished(jobs):
    job = write(jobs("handles"), "--handles-sigterm", workers=1).start()
    job.kill(train(job, 2), signal.SIGTERM)
    train(job, 2, chief=2)
    first, second = succeed(job)
    assert second[0] == first[-1] + 1


def test_a_new_job_that_loads_the_checkpoint_of_another_says_so(jobs):
    first = write(jobs("first"), "--save-at", "2", workers=1).start()
    train(first, 3)
    succeed(first)
    second = jobs("second").write_with_chief("chief_script.py", "--out", str(first.directory))
    assert second.run() == 0, second.explain()
    assert [remark["reason"] for remark in first.report["remarks"]] == []
    [remark] = second.report["remarks"]
    assert (remark["reason"], "began at step 2," in remark["fact"]) == ("StartedFromCheckpoint", True)


def test_a_killed_chief_without_a_checkpoint_fails_the_job(jobs):
    job = write(jobs("unsaved"), workers=1).start()
    job.kill(train(job, 2))
    assert job.finish() == 1, job.explain()
    assert failed_with(job)[0] == "NoCheckpoint"
    assert len(steps(job)) == 1


def test_a_long_evaluation_is_neither_a_hang_nor_a_slow_worker(jobs):
    wire = {"heartbeatSeconds": 0.2, "timeoutSeconds": 2, "stallSeconds": 2}
    job = write(jobs("evaluates"), "--evaluate-at", "0", "3", wire=wire, belowQuorum={"deadlineSeconds": 3})

    def ready_reason():
        return next((c.reason for c in job.status.conditions if c.type == "Ready"), None)

    job.start().wait(lambda: ready_reason() == "WaitingForChief")
    since = job.status.active_seconds
    job.wait(lambda: job.status.active_seconds > since + 7 and ready_reason() == "WaitingForChief")
    (job.directory / "evaluated-0").touch()
    job.wait(lambda: (status := job.asked()) and status.chief and status.chief.busy_seconds > 7)
    (job.directory / "evaluated-3").touch()
    train(job, 5)
    succeed(job)
    assert [e.message for e in read_events(job.home.events_file) if e.kind == "Warning"] == []
    paused = job.updates()[3]
    assert (
        max(g.arrival_seconds for g in job.lines(Gradient) if g.outcome == "accepted")
        < 7
        < paused.chief_seconds
    )


@pytest.mark.integration
def test_ctrl_c_saves_and_the_same_command_resumes_in_the_same_directory(tmp_path, fork_server, programs):
    with LocalJob(tmp_path, "interrupted") as job:
        programs(job.directory)
        write(job, relative=True, workers=1).start()
        train(job, 3)
        job.interrupt()
        assert job.finish() == 130, job.explain()
        job.wait_until_nothing_is_left()
        assert job.status.phase == "Suspended"
        train(job.start(), 3, chief=2)
        first, second = succeed(job)
        assert second[0] == first[-1] + 1
        printed = [line for line in job.output.splitlines() if line.startswith("starting at step")]
        assert printed == ["starting at step 0", f"starting at step {first[-1]}"], "only the chief is shown"
