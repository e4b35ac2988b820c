"""Runs that today's code would compute differently still open and resume. Only their replay is refused."""

import shutil
from pathlib import Path

import pytest
import torch
from message_facts import mentions
from real_jobs.local_job import jobs_of
from real_jobs.threaded_job import ThreadedJob
from safetensors.torch import load_file
from typer.testing import CliRunner

from backupsync.report import from_trace
from backupsync.report.trace_history import History
from backupsync.runtime.library_versions import versions
from backupsync.spec import load_manifest
from backupsync.trace import Noticed, read_trace
from backupsync.trace.migration import changed_computation
from backupsync_client.cli.app import app
from backupsync_client.local.job_setup import RunOptions, prepare
from backupsync_client.local.replay import ReplayError, replay

DATA = Path(__file__).parent / "data"
LINEAR_INT8 = DATA / "linear-int8"
"""Commit 84e6d61f, whose Int8 levels were evenly spaced, wrote these files with the manifest `INT8_JOB`."""
INT8_JOB = DATA / "f588b6e8" / "checkpoints" / "int8" / "job.yaml"
REDISTRIBUTED = DATA / "f588b6e8" / "redistributed"


@pytest.fixture
def job(tmp_path, fork_server):
    with jobs_of(ThreadedJob, tmp_path) as make:
        job = make("int8")
        shutil.copy(DATA / "f588b6e8" / "sample_programs.py", job.directory)
        shutil.copy(REDISTRIBUTED / "missing_worker.py", job.directory)
        yield job


@pytest.fixture
def replay_of(job, monkeypatch):
    def run(manifest, trace):
        recorded = next(read_trace(trace)).versions  # other libraries or another CPU would be refused first
        monkeypatch.setattr("backupsync_client.local.replay.versions", lambda: recorded)
        shutil.copy(manifest, job.manifest)
        return replay(load_manifest(job.manifest), job.manifest, trace, trace.parent)

    return run


@pytest.mark.parametrize(
    ("trace", "iterations", "cause"),
    [
        ("trace-1.jsonl", 8, "read some datasets"),
        ("seeded-stream/trace.jsonl", 10, "read some datasets"),
        ("linear-int8/trace.jsonl", 8, "Int8"),
        ("f588b6e8/redistributed/writes.jsonl", 4, None),
        ("f588b6e8/traces/trace-2.jsonl", 8, "any generator"),
    ],
)
def test_a_trace_gives_its_report_and_says_what_was_computed_differently(trace, iterations, cause):
    report = from_trace(read_trace(DATA / trace))
    assert (report.outcome, report.iterations) == ("Succeeded", iterations)
    history = History.read(read_trace(DATA / trace))
    found = changed_computation(history.header, history.gradients, history.noted)
    assert found is None if cause is None else cause in found


def test_a_trace_of_f588b6e8_blames_a_seeded_generator_only_if_it_may_have_had_one():
    history = History.read(read_trace(REDISTRIBUTED / "plain.jsonl"))
    warning = Noticed(at=0.0, iteration=0, reason="SameAugmentation", fact="", remedy="")
    of_one_worker = [gradient for gradient in history.gradients if gradient.rank == 0]
    assert changed_computation(history.header, history.gradients, []) is None
    assert "generator" in changed_computation(history.header, history.gradients, [warning])
    assert "generator" in changed_computation(history.header, of_one_worker, [])


def test_traces_that_cannot_be_replayed_are_plotted(tmp_path):
    traces = (LINEAR_INT8 / "trace.jsonl", DATA / "seeded-stream" / "trace.jsonl")
    result = CliRunner().invoke(app, ["plot", *map(str, traces), "-o", str(tmp_path / "plot.svg")])
    assert result.exit_code == 0, result.output
    assert (tmp_path / "plot.svg").stat().st_size


@pytest.mark.integration
def test_a_checkpoint_with_linear_int8_resumes_to_its_model_up_to_rounding(job):
    shutil.copy(INT8_JOB, job.manifest)
    with job.home.lock.held("int8"):
        prepare(load_manifest(job.manifest), job.manifest, job.home, RunOptions())
    (checkpoint,) = LINEAR_INT8.glob("checkpoint-*")
    shutil.copytree(checkpoint, job.home.checkpoints / checkpoint.name)

    assert job.run(resume=True) == 0, job.explain()

    assert [line.iteration for line in job.updates()] == [4, 5, 6, 7]
    assert "DataLoadingChanged" not in [line.reason for line in job.lines(Noticed)]
    ours = load_file(job.home.checkpoints / "model.safetensors")
    # Each of the four steps moves a weight by about 0.01.
    torch.testing.assert_close(ours, load_file(LINEAR_INT8 / "model.safetensors"), atol=0.005, rtol=0)


@pytest.mark.integration
def test_the_replay_of_linear_int8_is_refused_with_the_cause_and_a_remedy(replay_of):
    with pytest.raises(ReplayError) as refused:
        replay_of(INT8_JOB, LINEAR_INT8 / "trace.jsonl")
    assert mentions(str(refused.value), "rounded Int8 gradients differently", "replay it with that version")


@pytest.mark.integration
@pytest.mark.parametrize("name", ["plain", "writes"])
def test_redistributed_updates_of_f588b6e8_replay_bit_for_bit(name, replay_of, capsys):
    assert replay_of(REDISTRIBUTED / f"{name}.yaml", REDISTRIBUTED / f"{name}.jsonl") == 0
    assert "bit for bit" in capsys.readouterr().err


@pytest.mark.integration
def test_an_int8_trace_of_f588b6e8_replays_bit_for_bit(replay_of, capsys):
    trace = DATA / "f588b6e8" / "traces" / "trace-2.jsonl"
    recorded = next(read_trace(trace)).versions
    if any(versions()[name] != recorded[name] for name in ("torch", "cpu_capability")):
        pytest.skip("the trace was recorded with another torch or another kind of CPU")
    assert replay_of(INT8_JOB, trace) == 0
    assert "bit for bit" in capsys.readouterr().err


@pytest.mark.integration
def test_a_job_that_did_not_save_its_random_frozen_parameters_replays_bit_for_bit(job, replay_of, capsys):
    sample = DATA / "local-frozen"
    recorded = next(read_trace(sample / "trace.jsonl")).versions
    if any(versions()[name] != recorded[name] for name in ("torch", "cpu_capability")):
        pytest.skip("the trace was recorded with another torch or another kind of CPU")
    shutil.copy(sample / "words.py", job.directory)
    assert replay_of(sample / "job.yaml", sample / "trace.jsonl") == 0
    assert "bit for bit" in capsys.readouterr().err


def test_a_trace_that_warned_of_rounded_gradients_says_so():
    header = next(read_trace(REDISTRIBUTED / "writes.jsonl"))
    warning = Noticed(at=0, iteration=0, reason="GradientsRounded", fact="", remedy="")
    assert "float64" in changed_computation(header, [], [warning])
