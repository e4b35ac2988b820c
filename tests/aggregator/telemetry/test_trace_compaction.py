"""A compacted trace gives the same report as the full one, and compaction survives a kill."""

import os
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sample_runs.long_trace import long_trace

from backupsync.report import Report, from_trace
from backupsync.trace import Header, Line, Resumed, Summary, TraceWriter, read_trace
from backupsync_aggregator.telemetry.trace_file import Compaction

EXACT = (
    "iterations", "examples", "wall_seconds", "final", "coverage", "passes", "coverage_by_pass", "gradients",
    "resumes", "outcome", "reason", "dropped_ratio",
)  # fmt: skip


def write(path, lines):
    with TraceWriter(path) as writer:
        for line in lines:
            writer.write(line)
    return path


def shorten(keep, *files):
    shortening = Compaction(files, keep)
    while not shortening.step(1.0):
        pass
    shortening.finish()
    return shortening


def assert_alike(short: Report, whole: Report) -> None:
    assert {name: getattr(short, name) for name in EXACT} == {name: getattr(whole, name) for name in EXACT}
    assert short.remarks == whole.remarks
    assert [(w.accepted, w.dropped, w.refused, w.attempts) for w in short.workers] == [
        (w.accepted, w.dropped, w.refused, w.attempts) for w in whole.workers
    ]
    assert short.curve[-1].examples == whole.curve[-1].examples
    assert [e.metrics for e in short.evaluations][-1:] == [e.metrics for e in whole.evaluations][-1:]
    # a late gradient may arrive after its iteration was compacted, and is then not counted in it
    one_iteration = 0.3 / whole.iterations
    assert short.loss_difference == pytest.approx(whole.loss_difference, rel=0.05, abs=one_iteration)
    for mine, theirs in zip(short.iteration_quantiles, whole.iteration_quantiles, strict=True):
        assert mine == pytest.approx(theirs, rel=0.1)  # the spacing of neighbours among a few hundred values
    for mine, theirs in zip(short.arrivals, whole.arrivals, strict=True):
        assert mine.mean == pytest.approx(theirs.mean, rel=0.02)


@given(
    seed=st.integers(0, 10**6),
    kills=st.integers(0, 3),
    keep=st.floats(0.05, 0.9),
    mode=st.sampled_from(["BackupSync", "Async"]),
)
def test_its_report_equals_that_of_the_full_trace(tmp_path_factory, seed, kills, keep, mode):
    path = write(
        tmp_path_factory.mktemp("trace") / "trace.jsonl", long_trace(seed, 300, kills=kills, mode=mode)
    )
    whole, size = from_trace(read_trace(path)), path.stat().st_size
    shortening = shorten(int(size * keep), path)
    assert 0 < shortening.iteration <= 300
    assert_alike(from_trace(read_trace(path)), whole)
    assert path.stat().st_size < size * keep + 64_000


def test_recent_lines_are_kept_unchanged(tmp_path):
    lines = long_trace(1, 300)
    path = write(tmp_path / "trace.jsonl", lines)
    shortening = shorten(30_000, path)
    header, summary, *rest = read_trace(path)
    assert isinstance(header, Header) and header.trace_version == 3
    assert isinstance(summary, Summary) and summary.iteration == shortening.iteration
    assert rest == lines[-len(rest) :]


def test_it_can_be_compacted_repeatedly(tmp_path):
    lines = long_trace(2, 1500, kills=2)
    path, whole = tmp_path / "trace.jsonl", from_trace(lines)
    for begin in range(0, len(lines), 900):
        write(path, lines[begin : begin + 900])
        shorten(40_000, path)
    report = from_trace(read_trace(path))
    assert report.iterations == whole.iterations
    assert report.resumes == whole.resumes
    assert report.coverage == pytest.approx(whole.coverage, rel=0.05)


def test_a_successor_may_begin_before_what_is_kept(tmp_path):
    """Lost iterations no longer have their own lines, so their share is subtracted."""
    lines = long_trace(3, 400)
    path = write(tmp_path / "trace.jsonl", lines[:-1])
    assert shorten(20_000, path).iteration > 200
    again = [line for line in lines[1:] if iteration_of(line) >= 200]
    write(path, [Resumed(at=500.0, epoch=2, iteration=200, next_ticket=600), *again])
    report, whole = from_trace(read_trace(path)), from_trace(lines)
    assert (report.iterations, report.examples) == (whole.iterations, whole.examples)
    assert report.passes == pytest.approx(whole.passes, rel=0.02)
    assert report.coverage == pytest.approx(whole.coverage, rel=0.02)


def iteration_of(line: Line) -> int:
    return getattr(line, "iteration", 0)


def test_lines_written_meanwhile_are_kept(tmp_path):
    lines = long_trace(4, 300)
    path = write(tmp_path / "trace.jsonl", lines[:-100])
    shortening = Compaction([path], 20_000)
    for line in lines[-100:]:
        shortening.step(0.0)
        write(path, [line])
    while not shortening.step(1.0):
        pass
    shortening.finish()
    assert_alike(from_trace(read_trace(path)), from_trace(lines))


class KilledError(Exception):
    """Simulates the death of the process."""


def killable(real, left):
    """Wrap `real` so that it raises once no calls are left."""

    def call(*args, **more):
        if next(left, None) is None:
            raise KilledError
        return real(*args, **more)

    return call


@pytest.mark.parametrize("survived", range(6))
def test_a_kill_at_any_moment_leaves_the_old_or_the_compacted_trace(tmp_path, monkeypatch, survived):
    """Only the first few calls that change files succeed."""
    lines, left = long_trace(5, 120), iter(range(survived))
    first = write(tmp_path / "trace-epoch-00000001.jsonl", lines[:200])
    second = write(tmp_path / "trace-epoch-00000002.jsonl", [lines[0], *lines[200:]])
    for name in ("fsync", "link", "replace", "unlink"):
        monkeypatch.setattr(os, name, killable(getattr(os, name), left))
    with suppress(KilledError):
        shorten(10_000, first, second)
    monkeypatch.undo()
    files = sorted(tmp_path.glob("trace-epoch-*.jsonl"))
    assert_alike(from_trace([line for file in files for line in read_trace(file)]), from_trace(lines))
