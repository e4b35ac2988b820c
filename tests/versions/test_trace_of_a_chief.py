"""The trace and the report of a job with a chief, which an earlier version wrote, give the same figures.

The script began at step 100, left each epoch after four steps, and ended at step 112.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from message_facts import mentions
from msgspec import UNSET, structs
from typer.testing import CliRunner

from backupsync.report import from_trace, read_report
from backupsync.report.comparison import Result, compare
from backupsync.spec import BackupSyncJob
from backupsync.spec.retired import UPGRADE_STEP
from backupsync.trace import (
    Evaluation,
    Gradient,
    Iteration,
    Summary,
    TraceError,
    TraceWriter,
    Traffic,
    read_trace,
)
from backupsync_client.cli.app import app
from backupsync_client.local.replay import ReplayError, replay
from backupsync_client.simulate.scenarios import trace_scenario

DATA = Path(__file__).parent / "data" / "chief"
TRACE = DATA / "trace.jsonl"
REPORT = DATA / "report.json"


def test_every_line_of_the_trace_is_read():
    lines = list(read_trace(TRACE))
    stored = [json.loads(text) for text in TRACE.read_text().splitlines()]
    assert len(lines) == len(stored)
    assert [line.chief_seconds for line in lines if isinstance(line, Iteration)] == [
        line.get("chief_seconds", UNSET) for line in stored if line["kind"] == "iteration"
    ]


def test_the_report_is_read_whole(tmp_path):
    read_report(REPORT).write(tmp_path / "report.json")
    assert json.loads((tmp_path / "report.json").read_text()) == json.loads(REPORT.read_text())


@pytest.mark.parametrize("prefix", ["", "compacted-"])
def test_the_trace_gives_the_same_report_as_then(prefix):
    report = from_trace(read_trace(DATA / f"{prefix}trace.jsonl"))
    assert report == read_report(DATA / f"{prefix}report.json")
    assert report.iterations == 112 and report.chief_seconds.mean > 0


def test_a_damaged_summary_is_an_error_of_the_trace():
    lines = [
        structs.replace(line, sums=line.sums | {"chief": 1}) if isinstance(line, Summary) else line
        for line in read_trace(DATA / "compacted-trace.jsonl")
    ]
    with pytest.raises(TraceError, match="summary"):
        from_trace(lines)


def test_the_scripts_last_evaluation_is_the_result():
    *lines, ended = read_trace(TRACE)
    evaluation = Evaluation(at=ended.at, iteration=8, rank=0, metrics={"score": 0.9})
    result = Result.of_report(from_trace([*lines, evaluation, ended]))
    assert (result.metrics["score"], result.measured_at["score"], result.missing) == (0.9, 8, ())


def test_the_examples_of_a_script_without_a_loader_are_unknown():
    lines = [
        structs.replace(line, examples=1) if isinstance(line, Gradient) else line
        for line in read_trace(TRACE)
    ]
    assert read_report(REPORT).counts_examples and not from_trace(lines).counts_examples


def test_the_chiefs_time_is_not_blamed_on_the_aggregator():
    def over_a_network(line):
        if isinstance(line, Iteration):
            return structs.replace(line, seconds=line.seconds + 5, chief_seconds=5.0)
        return structs.replace(line, one_host=False) if isinstance(line, Traffic) else line

    lines = [over_a_network(line) for line in read_trace(TRACE)]
    steps = [line for line in lines if isinstance(line, Gradient | Iteration)]
    report = from_trace([*lines[:-1], *steps, lines[-1]])  # enough iterations for a warning
    assert report.remarks == read_report(REPORT).remarks


def test_runs_differ_by_the_options_of_their_script():
    header, *_ = read_trace(TRACE)
    manifest = header.manifest
    other = json.loads(json.dumps(manifest))
    other["spec"]["program"]["argv"] += ["--lr", "1"]
    result = Result.of_report(read_report(REPORT))
    assert [run.settings for run in compare([(manifest, result), (other, result)])] == [
        {"--lr": None},
        {"--lr": "1"},
    ]


def test_the_trace_and_the_report_are_plotted(tmp_path):
    result = CliRunner().invoke(app, ["plot", str(TRACE), str(REPORT), "-o", str(tmp_path / "plot.svg")])
    assert result.exit_code == 0, result.output
    assert (tmp_path / "plot.svg").stat().st_size


def test_the_step_times_can_be_simulated(tmp_path):
    header, *lines = read_trace(TRACE)
    with TraceWriter(tmp_path / "trace.jsonl") as writer:
        for line in [header, *lines * 8]:  # the run is too short otherwise
            writer.write(line)
    assert trace_scenario(tmp_path / "trace.jsonl", range(1)).sizes == (2, 1)


def test_plan_refuses_the_trace_with_the_upgrade_step():
    command = [sys.executable, "-m", "backupsync", "plan", "--trace", str(TRACE)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert mentions(" ".join(result.stderr.split()), "trace.jsonl", UPGRADE_STEP)


def test_replay_refuses_the_trace_with_the_upgrade_step(tmp_path):
    spec = {
        "program": {"entrypoint": "train:Spirals"},
        "aggregation": {"workers": 2, "backupWorkers": 1},
        "training": {"iterations": 12, "batchSize": 32, "optimizer": {"name": "AdamW", "lr": 0.01}},
    }
    header, *_ = read_trace(TRACE)
    job = BackupSyncJob.model_validate(header.manifest | {"spec": spec})
    with pytest.raises(ReplayError) as refusal:
        replay(job, tmp_path / "job.yaml", TRACE, tmp_path)
    assert mentions(str(refusal.value), "trace.jsonl", UPGRADE_STEP)
