"""Reports and comparisons of jobs with a chief."""

import json

import pytest
from sample_runs.trace_lines import gradient, header, update

from backupsync.report import from_trace, read_report
from backupsync.report.comparison import Result, compare
from backupsync.report.trace_accumulator import Accumulator
from backupsync.trace import Ended, Evaluation


def lines(first=0):
    """Ten steps of a script that evaluates for 9 s after the eighth."""
    updates = [
        update(first + i, at=float(i), seconds=1.0 + chief, chief_seconds=chief)
        for i, chief in enumerate([0.0, *[0.125] * 7, 9.0, 0.125])
    ]
    evaluation = Evaluation(at=8.0, iteration=first + 8, rank=0, metrics={"accuracy": 0.9})
    ended = Ended(at=20.0, iteration=first + 10, outcome="Succeeded", reason="Completed")
    return [header(), *updates[:8], evaluation, *updates[8:], ended]


def test_the_chiefs_time_survives_compaction_and_the_file(tmp_path):
    summary = Accumulator.of(lines()[:5]).sums().line(at=4.0)
    from_trace([header(), summary, *lines()[5:]]).write(tmp_path / "report.json")
    report = read_report(tmp_path / "report.json")
    assert report.chief_seconds.p50 == pytest.approx(0.125, rel=0.01)
    assert report.chief_share == pytest.approx(0.5)


def test_a_job_without_a_chief_stores_no_new_field(tmp_path):
    plain = [header(), update(0, at=1.0)]
    from_trace(plain).write(tmp_path / "report.json")
    assert "chief_seconds" not in json.loads((tmp_path / "report.json").read_text())
    assert "chief" not in Accumulator.of(plain).sums().line(at=1.0).sums


@pytest.mark.parametrize("first", [0, 500])
def test_the_scripts_last_evaluation_is_the_result(first):
    result = Result.of_report(from_trace(lines(first)))
    assert (result.iterations, result.missing) == (first + 10, ())
    assert (result.metrics, result.measured_at) == ({"accuracy": 0.9}, {"accuracy": first + 8})


@pytest.mark.parametrize(("examples", "counted"), [(8, True), (1, False)])
def test_the_examples_of_a_script_without_a_loader_are_unknown(examples, counted):
    first, *rest = lines()
    assert from_trace([first, gradient(0, 0, 0, examples=examples), *rest]).counts_examples is counted


def test_runs_differ_by_the_options_of_their_script():
    def run(*argv):
        spec = {"program": {"chief": True, "argv": list(argv)}}
        return {"metadata": {"name": "train"}, "spec": spec}, Result.of_report(from_trace(lines()))

    runs = compare([run("data", "--lr", "3e-4", "--bias", "-1"), run("data", "--bias=-1", "--lr=1", "--amp")])
    assert [each.settings for each in runs] == [{"--lr": "3e-4", "--amp": None}, {"--lr": "1", "--amp": True}]
