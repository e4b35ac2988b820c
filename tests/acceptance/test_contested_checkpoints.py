"""Runs whose disk fills up, and a checkpoint directory that a second aggregator takes over."""

import resource
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
from message_facts import mentions
from real_jobs.threaded_job import ThreadedJob

from backupsync.runtime.exit_codes import Exit
from backupsync.trace import Iteration, Resumed
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_client.local.events import read_events

FULL_FROM, FULL_UNTIL, CONTESTED_AT, END = 15, 25, 35, 45
FILE_LIMIT = 512 * 1024
"""File size limit in bytes that simulates a full disk; the model is larger."""


class Scenario(NamedTuple):
    """The job, and the observations made while it ran."""

    job: ThreadedJob
    full_disk_status: tuple[str, str]
    """Reason and message of the status while the disk was full."""
    files: list[str]
    """Files in the checkpoint directory at that time."""
    usable: int
    """Iteration of the checkpoint that could be loaded at that time."""
    failures: float
    afterwards: tuple[int | None, str]
    """Newest checkpoint and status reason once disk space was available again."""
    lower: int
    """How a second aggregator process with the current epoch exited."""


@pytest.fixture(scope="module")
def scenario(module_jobs: Callable[[str], ThreadedJob]) -> Scenario:
    job = module_jobs("contested")
    gates = {str(number): str(job.gate(str(number))) for number in (FULL_FROM, FULL_UNTIL, CONTESTED_AT)}
    job.write(
        program={"entrypoint": None, "script": "gated.py", "args": {"gates": gates, "size": 40_000}},
        aggregation={"workers": 1},
        training={"iterations": END, "optimizer": {"name": "SGD", "lr": 1e-6}},
        checkpoint={"everyIterations": 10, "path": str(job.directory / "out")},
    ).start()
    job.wait(lambda: job.traced_iterations() >= FULL_FROM)
    full_disk_status, files, usable, failures = fill_disk(job)
    job.wait(lambda: job.traced_iterations() >= CONTESTED_AT)
    job.wait(lambda: checkpoint_state(job)[0] == CONTESTED_AT - 5)  # the status lags behind the trace
    afterwards = checkpoint_state(job)
    lower = contest(job)
    assert job.finish() == 0, job.explain()
    return Scenario(job, full_disk_status, files, usable, failures, (afterwards[0], afterwards[1]), lower)


def fill_disk(job: ThreadedJob) -> tuple[tuple[str, str], list[str], int, float]:
    """Train from one gate to the next with a full disk, then free space."""
    aggregator = psutil.Process(job.aggregator_pid())
    _, hard = aggregator.rlimit(resource.RLIMIT_FSIZE)
    aggregator.rlimit(resource.RLIMIT_FSIZE, (FILE_LIMIT, hard))
    job.gate(str(FULL_FROM)).touch()
    job.wait(lambda: job.traced_iterations() >= FULL_UNTIL)
    job.wait(lambda: checkpoint_state(job)[1] != "")
    _, reason, message = checkpoint_state(job)
    directory = job.directory / "out"
    loaded = CheckpointDirectory(directory, 3).load_newest(job.home.read_job().spec)
    assert loaded is not None
    files = [path.name for path in directory.iterdir()]
    failures = job.metric("backupsync_checkpoint_failures_total")
    aggregator.rlimit(resource.RLIMIT_FSIZE, (hard, hard))
    job.gate(str(FULL_UNTIL)).touch()
    return (reason, message), files, loaded.iteration, failures


def checkpoint_state(job: ThreadedJob) -> tuple[int | None, str, str]:
    """Newest checkpoint, reason and message of the aggregator's status."""
    status = job.asked()
    return (status.checkpoint_iteration, status.reason, status.message) if status else (None, "", "")


def contest(job: ThreadedJob) -> int:
    """Start two more aggregators on the directory: one with the current epoch, one with the next."""
    lower = job.start_process("aggregator", job.aggregator_launch(1), "lower.log")
    code = job.exit_code(lower)
    job.start_process("aggregator", job.aggregator_launch(2), "higher.log")
    job.wait(lambda: (job.directory / "out" / "claims" / "epoch-00000002.json").exists())
    job.gate(str(CONTESTED_AT)).touch()
    return code


def until_fenced(job: ThreadedJob) -> list[Iteration]:
    """Updates in the trace before a new aggregator resumed."""
    trace = job.trace
    end = next(i for i, line in enumerate(trace) if isinstance(line, Resumed))
    return [line for line in trace[:end] if isinstance(line, Iteration)]


def test_training_continues_while_the_disk_is_full(scenario: Scenario) -> None:
    numbers = [update.iteration for update in until_fenced(scenario.job)]
    assert numbers == list(range(CONTESTED_AT))


def test_the_status_says_that_a_checkpoint_could_not_be_written(scenario: Scenario) -> None:
    reason, message = scenario.full_disk_status
    assert reason == "CheckpointFailed"
    assert mentions(message, "iteration 20", "not be written")
    assert "File too large" in message
    assert scenario.failures >= 1


def test_the_previous_checkpoint_stays_loadable_and_no_partial_files_remain(scenario: Scenario) -> None:
    assert scenario.usable == 10
    assert not [name for name in scenario.files if name.startswith(".writing")]


def test_checkpoints_are_written_again_once_there_is_space(scenario: Scenario) -> None:
    assert scenario.afterwards == (30, "")


def test_an_aggregator_with_a_claimed_epoch_does_not_start(scenario: Scenario) -> None:
    assert scenario.lower == Exit.FENCED
    assert "attempt 1 has taken over this directory" in (scenario.job.directory / "lower.log").read_text()


def test_an_aggregator_whose_directory_was_taken_over_publishes_nothing_more(scenario: Scenario) -> None:
    log = scenario.job.home.aggregator_log(1).read_text()
    assert mentions(log, "attempt 2", "taken over", "attempt 1")
    ended = [e.message for e in read_events(scenario.job.home.events_file) if e.reason == "Exited"]
    assert any("aggregator attempt 1 exited with code 76" in message for message in ended)


def test_training_resumes_from_the_newest_checkpoint_with_an_epoch_above_every_claim(
    scenario: Scenario,
) -> None:
    resumed = scenario.job.lines(Resumed)
    assert [(line.epoch, line.iteration) for line in resumed] == [(3, 30)]
    assert scenario.job.report["iterations"] == END
    names = [path.name for path in Path(scenario.job.directory / "out").glob("checkpoint-*")]
    assert names
    assert not [name for name in names if "epoch-00000002" in name]


def test_a_job_that_is_stopped_with_a_full_disk_trains_on_until_it_can_save(jobs):
    job = jobs("full")
    next_checkpoint = 30
    gates = {str(number): str(job.gate(str(number))) for number in (FULL_FROM, FULL_UNTIL, next_checkpoint)}
    job.write(
        program={"entrypoint": None, "script": "gated.py", "args": {"gates": gates, "size": 40_000}},
        aggregation={"workers": 1},
        training={"iterations": END, "optimizer": {"name": "SGD", "lr": 1e-6}},
    ).start()
    job.wait_for_iteration(FULL_FROM)
    aggregator = psutil.Process(job.aggregator_pid())
    aggregator.rlimit(resource.RLIMIT_FSIZE, (FILE_LIMIT, resource.RLIM_INFINITY))
    job.gate(str(FULL_FROM)).touch()
    job.wait(lambda: job.traced_iterations() >= FULL_UNTIL and checkpoint_state(job)[1] != "")
    job.engine.request_stop()
    job.wait(lambda: job.status.suspend_refused)
    assert job.status.phase == "Running"

    aggregator.rlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
    job.gate(str(FULL_UNTIL)).touch()
    job.wait(lambda: job.status.phase == "Suspended")
    job.gate(str(next_checkpoint)).touch()
    assert job.finish() == 130, job.explain()
    assert job.status.progress.checkpoint_iteration == job.status.progress.iteration >= FULL_UNTIL
    (refusal,) = [event for event in read_events(job.home.events_file) if event.reason == "SuspendRefused"]
    assert mentions(refusal.message, "keeps its state", f"iteration {FULL_UNTIL}", "Ctrl-C again")
