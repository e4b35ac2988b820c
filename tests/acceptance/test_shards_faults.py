"""One job whose shards are terminated, killed and frozen, and which then resumes with another S."""

import signal
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from message_facts import mentions
from real_jobs.local_job import TINY
from real_jobs.threaded_job import ThreadedJob
from safetensors.torch import load_file
from typer.testing import CliRunner

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.runtime.exit_codes import Exit
from backupsync.spec import BackupSyncJob
from backupsync.trace import Resumed
from backupsync_client.cli.app import app
from backupsync_client.local.events import read_events
from backupsync_client.local.launch_config import LaunchBuilder

WIDE = """
class Wide(Tiny):
    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(4, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
"""


class Step(NamedTuple):
    """The state of the job once it has recovered from a fault."""

    epoch: int
    shards: list[tuple[int, int]]
    resumes: int
    workers: set[tuple[int, int]]
    old_process_exists: bool


class Scenario(NamedTuple):
    job: ThreadedJob
    reference: ThreadedJob
    steps: dict[str, Step]
    shown: str
    returned_with: int


def write(
    job: ThreadedJob, shards: int, iterations: int = 100_000, step_seconds: float = 0.05, **aggregation
) -> ThreadedJob:
    (job.directory / "wide.py").write_text(TINY + WIDE)
    wire = {"transport": "Tcp", "heartbeatSeconds": 0.5, "timeoutSeconds": 4}
    return job.write(
        program={"entrypoint": "wide:Wide", "args": {"step_seconds": step_seconds}},
        aggregation={"workers": 2, "shards": shards, "wire": wire} | aggregation,
        training={"iterations": iterations, "optimizer": {"name": "SGD", "lr": 0.002, "momentum": 0.9}},
    )


def live_shards(job: ThreadedJob) -> list[tuple[int, int]]:
    status = job.asked()
    return [(s.index, s.attempt) for s in status.shards if s.state == "Live"] if status else []


def recover(job: ThreadedJob, index: int, number: signal.Signals) -> Step:
    """Send a signal to a shard, and wait until the job trains with the next attempt."""
    pid, attempt = job.shard_pid(index), dict(live_shards(job))[index]
    job.kill(pid, number)
    job.wait(lambda: (index, attempt + 1) in live_shards(job))
    job.wait_for_more(3)
    job.wait(lambda: len(job.status.shards) == 2)
    return Step(job.epoch, live_shards(job), len(job.lines(Resumed)), job.live(), pid in job.processes())


def start_replaced_attempt(job: ThreadedJob) -> object:
    """Start the first attempt of shard 1 again, as if it returned from a node that was presumed lost."""
    runtime = Path(job.home.runtime_file.read_text())
    launches = LaunchBuilder(job.home, job.home.read_settings(), runtime, "text")
    launch = launches.shard(job.home.read_job(), ReplicaId("shard", 1, 1)).launch
    return job.start_process("shard", launch, "returning.log")


def command(job: ThreadedJob, name: str, *options: str) -> str:
    return (
        CliRunner().invoke(app, [name, job.name, *options, "--local", "--state-dir", str(job.state)]).output
    )


def said(job: ThreadedJob, reason: str) -> list[str]:
    return [event.message for event in read_events(job.home.events_file) if event.reason == reason]


@pytest.fixture(scope="module")
def scenario(module_jobs) -> Scenario:
    job = write(module_jobs("shard-faults"), 2).start()
    job.wait_for_iteration(12)
    steps = {"moved": recover(job, 0, signal.SIGTERM), "killed": recover(job, 1, signal.SIGKILL)}
    returning = start_replaced_attempt(job)
    steps["frozen"] = recover(job, 0, signal.SIGSTOP)
    returned_with = job.exit_code(returning)
    edited = job.home.read_job().model_dump(mode="json", by_alias=True, exclude_unset=True)
    edited["spec"]["aggregation"]["shards"] = 3
    job.home.write_job(BackupSyncJob.model_validate(edited), exclude_unset=True)  # as an editor would
    job.wait(lambda: bool(said(job, "SpecRefused")))
    shown = command(job, "status")
    assert job.stop() == 130, job.explain()
    total = job.iteration + 5
    assert write(job, 3, total, 0.0).run() == 0, job.explain()
    reference = write(module_jobs("undisturbed"), 1, total, 0.0)
    assert reference.run() == 0, reference.explain()
    return Scenario(job, reference, steps, shown, returned_with)


WORKERS = {(0, 1), (1, 1)}


def test_sigterm_moves_a_shard_without_losing_an_iteration(scenario: Scenario) -> None:
    assert scenario.steps["moved"][:4] == (1, [(0, 2), (1, 1)], 0, WORKERS), scenario.job.explain()
    (line,) = said(scenario.job, "ShardMoved")
    assert mentions(line, "shard 0 (attempt 2)", "attempt 1")


def test_a_killed_shard_is_replaced_and_the_other_shard_and_the_workers_stay(scenario: Scenario) -> None:
    assert scenario.steps["killed"][:4] == (2, [(0, 2), (1, 2)], 1, WORKERS), scenario.job.explain()
    assert "shard 1" in said(scenario.job, "AggregatorReplaced")[0]


def test_a_frozen_shard_is_killed_and_replaced(scenario: Scenario) -> None:
    assert scenario.steps["frozen"] == (3, [(0, 3), (1, 2)], 2, WORKERS, False), scenario.job.explain()


def test_a_replaced_attempt_that_returns_is_fenced(scenario: Scenario) -> None:
    assert scenario.returned_with == Exit.FENCED


def test_only_the_killed_shard_counts_as_a_crash(scenario: Scenario) -> None:
    status = scenario.job.status
    assert [history.crashes_total for history in status.shard_histories] == [0, 1, 0]
    assert (
        status.aggregator.history.crashes_total == sum(history.crashes_total for history in status.ranks) == 0
    )


def test_a_running_job_refuses_another_number_of_shards(scenario: Scenario) -> None:
    (message,) = said(scenario.job, "SpecRefused")
    assert "spec.aggregation.shards: 2 → 3" in message
    assert "stop the job" in message


def test_after_all_faults_and_a_resume_with_three_shards_the_model_is_the_same(scenario: Scenario) -> None:
    assert [shard.index for shard in scenario.job.status.progress.shards] == [0, 1, 2]
    models = [load_file(job.home.checkpoints / "model.safetensors") for job in scenario[:2]]
    torch.testing.assert_close(*models)


def test_status_and_logs_show_the_shards(scenario: Scenario) -> None:
    rows = [line.split()[:3] for line in scenario.shown.splitlines()]
    at = rows.index(["shard", "attempt", "state"])
    assert rows[at + 1 : at + 3] == [["0", "3", "live"], ["1", "2", "live"]]
    assert "to the aggregator (attempt 3)" in command(scenario.job, "logs", "--shard", "0", "--previous")
    assert "shard-2-1 | " in command(scenario.job, "logs", "--all")
    assert "shards with a log: [0, 1, 2]" in command(scenario.job, "logs", "--shard", "3")
