"""A trace stays within its size limit, and warns when detail is lost."""

import itertools

import pytest
from message_facts import mentions
from msgspec.structs import replace
from sample_runs.long_trace import long_trace

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.run_warnings.checks import SUMMED_UP
from backupsync.report import from_trace
from backupsync.trace import Summary, TraceWriter, read_trace
from backupsync_aggregator.telemetry import trace_file
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_aggregator.telemetry.trace_file import TraceFile


@pytest.fixture(autouse=True)
def unthrottled(monkeypatch):
    """Compact everything in one step, however slow this machine is, and never wait for the disk."""
    monkeypatch.setattr(trace_file, "_to_disk", lambda _: iter(()))
    monkeypatch.setattr(trace_file, "_STEP_SECONDS", 60.0)
    monkeypatch.setattr(trace_file, "_URGENT_STEP_SECONDS", 60.0)


def record(trace, lines, seconds=2):
    """Write the lines, advancing `seconds` after each hundred. Return the folder's peak size."""
    most, now = 0, itertools.count(10**6, seconds)
    for number, line in enumerate(lines):
        trace.write(line)
        if number % 100 == 99:
            trace.flush()
            trace.compact(next(now))
            most = max(most, sum(file.stat().st_size for file in trace.path.parent.iterdir()))
    return most


def test_it_stays_within_its_limit(tmp_path):
    lines = long_trace(1, 4000)
    trace = TraceFile(tmp_path / "trace.jsonl", 400_000)
    trace.open(truncate=True)
    assert record(trace, with_limit(lines)) < 400_000
    trace.close()
    report = from_trace(read_trace(trace.path))
    assert report.iterations == 4000
    assert report.gradients == from_trace(lines).gradients


def with_limit(lines):
    """Return the lines as a version with a trace limit writes them."""
    manifest = {"spec": {**lines[0].manifest["spec"], "trace": {"limitMebibytes": 64}}}
    return [replace(lines[0], manifest=manifest), *lines[1:]]


def test_it_takes_a_quarter_of_what_a_pod_may_write(tmp_path):
    assert TraceFile(tmp_path / "t.jsonl", 64 << 20, 10 << 20).allowed == 10 << 18
    assert TraceFile(tmp_path / "t.jsonl", 64 << 20, 1).allowed == 1 << 18
    assert TraceFile(tmp_path / "t.jsonl", 1 << 20, 1 << 40).allowed == 1 << 20


def test_it_takes_a_quarter_of_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(trace_file, "_free", lambda path: 1_600_000 - path.stat().st_size)
    trace = TraceFile(tmp_path / "trace.jsonl", 64 << 20)
    trace.open(truncate=True)
    assert record(trace, with_limit(long_trace(2, 4000))) < 400_000
    assert trace.allowed == 400_000
    trace.close()


def test_it_leaves_the_space_that_checkpoints_are_going_to_take(tmp_path, monkeypatch):
    monkeypatch.setattr(trace_file, "_free", lambda path: 9_600_000 - path.stat().st_size)
    trace = TraceFile(tmp_path / "trace.jsonl", 64 << 20)
    trace.reserved = 8_000_000
    trace.open(truncate=True)
    assert record(trace, with_limit(long_trace(2, 1000))) < 400_000
    assert trace.allowed == 400_000
    trace.close()


def test_earlier_epochs_count_with_it(tmp_path):
    lines = with_limit(long_trace(3, 2000))
    for epoch, part in enumerate((lines[:3000], [lines[0], *lines[3000:]]), 1):
        trace = TraceFile(tmp_path / f"trace-epoch-{epoch:08d}.jsonl", 400_000)
        trace.open(truncate=True)
        assert record(trace, part) < 400_000
        trace.close()
    assert from_trace(read_trace(trace.path)).iterations == 2000


def test_a_trace_of_a_version_without_a_limit_is_kept_as_it_was(tmp_path):
    path, lines = tmp_path / "trace.jsonl", long_trace(4, 2000)
    with TraceWriter(path) as writer:
        for line in lines[:-1]:
            writer.write(line)
    before = path.read_bytes()
    trace = TraceFile(path, 400_000)
    trace.open(truncate=False)
    record(trace, lines[-1:] * 300)
    trace.close()
    assert path.stat().st_size < 400_000
    assert (tmp_path / "whole-trace.jsonl").read_bytes().startswith(before)
    assert sorted(file.name for file in tmp_path.iterdir()) == ["trace.jsonl", "whole-trace.jsonl"]


def test_without_disk_space_for_compaction_the_trace_ends_at_its_limit(tmp_path, monkeypatch):
    trace = TraceFile(tmp_path / "trace.jsonl", 400_000)
    trace.open(truncate=True)
    (tmp_path / ".trace.jsonl.shorter").mkdir()  # simulates any write failure
    record(trace, with_limit(long_trace(5, 4000)), seconds=100)
    assert "is incomplete" in trace.problem
    assert trace.path.stat().st_size < 500_000
    assert not any(isinstance(line, Summary) for line in read_trace(trace.path))


def test_the_warning_about_summarized_gradients_is_recorded_once(tmp_path):
    trace = TraceFile(tmp_path / "trace.jsonl", 400_000)
    recorder = Recorder(trace, Metrics(), WindowBuilder(10, 0.0, is_async=False))
    first, *lines = with_limit(long_trace(6, 4000))
    recorder.open(first)
    for number, line in enumerate(lines):
        recorder.write(line)
        recorder.flush(10.0**6 + 2 * number if number % 100 == 0 else None)
    recorder.close()
    facts = [fact for reason, (fact, _) in recorder.counters.noticed.items() if reason == SUMMED_UP]
    (line,) = facts
    assert mentions(line, "0.381 MiB", "summary")
    assert from_trace(read_trace(trace.path)).iterations == 4000
