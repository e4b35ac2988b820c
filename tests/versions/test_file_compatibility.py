"""Files that an earlier version wrote (in `data/`) are still read correctly."""

import json
from pathlib import Path

import pytest

from backupsync.report import from_trace, read_report
from backupsync.trace import Gradient, Header, Iteration, TraceWriter, read_trace
from backupsync_client.simulate.scenarios import trace_scenario

DATA = Path(__file__).parent / "data"


def test_a_trace_of_version_1_gives_the_same_report_as_then():
    lines = list(read_trace(DATA / "trace-1.jsonl"))
    assert isinstance(lines[0], Header) and lines[0].trace_version == 1
    assert len(lines) == len((DATA / "trace-1.jsonl").read_text().splitlines())
    then, now = read_report(DATA / "report-1.json"), from_trace(lines)
    for field in json.loads((DATA / "report-1.json").read_text()):
        assert getattr(now, field) == getattr(then, field), field


def test_a_report_of_version_1_has_none_of_the_later_fields():
    report = read_report(DATA / "report-1.json")
    assert (report.remarks, report.logged, report.gradients) == ([], [], {})
    assert report.iterations == 8


def test_an_aggregator_appends_to_a_trace_of_version_1(tmp_path):
    path = tmp_path / "trace.jsonl"
    path.write_bytes((DATA / "trace-1.jsonl").read_bytes())
    more = Iteration(
        at=9.0, iteration=8, required=2, accepted=2, live=2, seconds=1.0, examples=36, logged={"error": 0.5}
    )
    with TraceWriter(path) as writer:
        writer.write(more)
    assert list(read_trace(path))[-1] == more
    assert from_trace(read_trace(path)).final["error"] == 0.5


def test_step_times_are_taken_from_a_trace_of_version_1(tmp_path):
    lines = [line for line in read_trace(DATA / "trace-1.jsonl") if not isinstance(line, Gradient)]
    whole = [
        Gradient(
            at=1.0, iteration=i, rank=rank, attempt=1, ticket=i, outcome="accepted", busy_seconds=0.1,
            to_the_end=True,
        )
        for i in range(8)
        for rank in range(2)
    ]  # fmt: skip
    with TraceWriter(tmp_path / "t.jsonl") as writer:
        for line in (*lines, *whole):
            writer.write(line)
    assert trace_scenario(tmp_path / "t.jsonl", range(2)).sizes == (2, 0)


@pytest.mark.parametrize("name", ["trace-1.jsonl", "report-1.json"])
def test_the_stored_files_record_their_version(name):
    assert json.loads((DATA / name).read_text().splitlines()[0] if "trace" in name else
                      (DATA / name).read_text())[f"{name.split('-')[0]}_version"] == 1  # fmt: skip
