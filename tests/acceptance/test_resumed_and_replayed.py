"""A run that is scaled and whose aggregator is killed, and its replay."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml
from message_facts import mentions
from real_jobs.threaded_job import ThreadedJob
from typer.testing import CliRunner

from backupsync.trace import Membership, Resized, Resumed
from backupsync_client.cli.app import app
from backupsync_client.local.state_directory import JobDirectory

SCALE_AT, KILL_AT, END, EVERY = 12, 33, 50, 10


class Scenario(NamedTuple):
    """The job, and its progress when its aggregator was killed."""

    job: ThreadedJob
    killed_at: int
    before: dict[int, int | None]
    after: dict[int, int | None]


@pytest.fixture(scope="module")
def scenario(module_jobs: Callable[[str], ThreadedJob]) -> Scenario:
    job = module_jobs("scaled-and-killed")
    gates = {str(SCALE_AT): str(job.gate("scale")), str(KILL_AT): str(job.gate("kill"))}
    job.write(
        program={"entrypoint": None, "script": "gated.py", "args": {"gates": gates}},
        aggregation={"workers": 2, "backupWorkers": 1},
        training={"iterations": END, "optimizer": {"name": "Adam", "lr": 0.01}, "emaDecay": 0.9},
        checkpoint={"everyIterations": EVERY, "path": str(job.directory / "out")},
    ).start()
    job.wait(lambda: job.traced_iterations() >= SCALE_AT)
    scaled = CliRunner().invoke(
        app, ["scale", job.name, "--workers", "3", "--local", "--state-dir", str(job.state)]
    )
    assert scaled.exit_code == 0, scaled.output
    job.wait(lambda: len(job.live()) == 4)
    job.gate("scale").touch()
    job.wait(lambda: job.traced_iterations() >= KILL_AT)
    before = {rank: job.worker_pid(rank) for rank in range(4)}
    killed_at = job.traced_iterations()
    job.kill(job.aggregator_pid())
    job.wait(lambda: bool(job.lines(Resumed)))
    job.gate("kill").touch()
    job.wait_for_iteration(killed_at + 5)
    after = {rank: job.worker_pid(rank) for rank in range(4)}
    assert job.finish() == 0, job.explain()
    return Scenario(job, killed_at, before, after)


def replay(scenario: Scenario, trace: Path, manifest: Path | None = None) -> tuple[int, str]:
    """Run `backupsync run --replay TRACE` for the scenario's job."""
    result = CliRunner().invoke(app, ["run", str(manifest or scenario.job.manifest), "--replay", str(trace)])
    return result.exit_code, result.output


def copy_of(scenario: Scenario, change: Callable[[list[dict]], list[dict]]) -> Path:
    """The trace with its lines changed."""
    lines = [json.loads(line) for line in scenario.job.home.trace_file.read_text().splitlines()]
    path = scenario.job.directory / "changed.jsonl"
    path.write_text("".join(json.dumps(line) + "\n" for line in change(lines)))
    return path


def test_n_rises_between_iterations_while_the_job_runs(scenario: Scenario) -> None:
    assert [(r.required, r.backups) for r in scenario.job.lines(Resized)][:1] == [(3, 1)]
    by_number = {u.iteration: u.accepted for u in scenario.job.updates()}
    assert by_number[0] == 2
    assert by_number[END - 1] == 3


def test_a_new_epoch_resumes_from_the_newest_checkpoint(scenario: Scenario) -> None:
    resumed = scenario.job.lines(Resumed)
    assert [line.epoch for line in resumed] == [2]
    assert scenario.killed_at - resumed[0].iteration <= EVERY
    assert resumed[0].iteration == KILL_AT - KILL_AT % EVERY


def test_the_workers_join_the_new_aggregator_without_restarting(scenario: Scenario) -> None:
    assert None not in scenario.before.values()
    assert scenario.after == scenario.before
    trace = scenario.job.trace
    afterwards = trace[next(i for i, line in enumerate(trace) if isinstance(line, Resumed)) :]
    joined = {(m.rank, m.attempt) for m in afterwards if isinstance(m, Membership)}
    assert joined == {(rank, 1) for rank in range(4)}


def test_every_update_took_its_n_gradients(scenario: Scenario) -> None:
    assert all(update.accepted == update.required for update in scenario.job.updates())


def test_the_report_excludes_lost_iterations(scenario: Scenario) -> None:
    assert scenario.job.report["iterations"] == END
    assert scenario.job.report["resumes"] == 1
    assert len(scenario.job.updates()) == END + scenario.killed_at - KILL_AT + KILL_AT % EVERY


def test_replay_recomputes_it_across_the_resize_and_the_kill_bit_for_bit(scenario: Scenario) -> None:
    code, message = replay(scenario, scenario.job.home.trace_file)
    assert code == 0, message
    assert mentions(message, f"{END} iterations", "same parameters")


def test_replay_takes_n_from_the_trace_as_a_resize_may_have_come_before_its_first_line(
    scenario: Scenario,
) -> None:
    manifest = scenario.job.directory / "resized.yaml"
    manifest.write_text(scenario.job.manifest.read_text().replace("workers: 2", "workers: 3"))
    code, message = replay(scenario, scenario.job.home.trace_file, manifest)
    assert code == 0, message
    assert "bit for bit" in message


def test_replay_accepts_a_manifest_that_has_since_got_the_policy_redistribute(scenario: Scenario) -> None:
    document = yaml.safe_load(scenario.job.manifest.read_text())
    document["spec"]["aggregation"]["belowQuorum"] = {"policy": "Redistribute"}
    manifest = scenario.job.directory / "redistributing.yaml"
    manifest.write_text(yaml.safe_dump(document))
    code, message = replay(scenario, scenario.job.home.trace_file, manifest)
    assert code == 0, message
    assert "bit for bit" in message


def test_replay_refuses_another_manifest(scenario: Scenario) -> None:
    manifest = scenario.job.directory / "other.yaml"
    manifest.write_text(scenario.job.manifest.read_text().replace("lr: 0.01", "lr: 0.02"))
    code, message = replay(scenario, scenario.job.home.trace_file, manifest)
    assert code == 2
    assert mentions(message, "spec.training.optimizer.lr", "0.02", "0.01")


def test_replay_refuses_a_trace_with_a_hole(scenario: Scenario) -> None:
    def cut(lines: list[dict]) -> list[dict]:
        gone = next(i for i, x in enumerate(lines) if x["kind"] == "gradient" and x["outcome"] == "accepted")
        return lines[:gone] + lines[gone + 1 :]

    code, message = replay(scenario, copy_of(scenario, cut))
    assert code == 2
    assert mentions(message, "truncated", "iteration 0", "1 of 2")


def test_replay_refuses_another_torch(scenario: Scenario) -> None:
    def older(lines: list[dict]) -> list[dict]:
        lines[0]["versions"]["torch"] = "1.0.0"
        return lines

    code, message = replay(scenario, copy_of(scenario, older))
    assert code == 2
    assert mentions(message, "1.0.0", "bit-identical")


def test_replay_leaves_no_files_behind(scenario: Scenario) -> None:
    assert [p.name for p in (scenario.job.state / "jobs").iterdir()] == [scenario.job.name]
    assert isinstance(
        JobDirectory(scenario.job.state, scenario.job.name).read_status().completion_time, float
    )
