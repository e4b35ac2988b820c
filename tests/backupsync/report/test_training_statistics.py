"""The report's training statistics: coverage, dropped gradients, logged metrics and warnings."""

from message_facts import mentions
from sample_runs.trace_lines import gradient, header, update

from backupsync.report import from_trace
from backupsync.report.trace_accumulator import Accumulator
from backupsync.trace import Evaluation, LeftOut, Resumed


def test_coverage_is_reported_per_epoch():
    lines = [gradient(0, 0, ticket) for ticket in (0, 1, 2, 3, 4, 6)]
    lines += [gradient(0, 1, 5, "dropped", reason="late"), gradient(1, 1, 7, "dropped", reason="ended")]
    assert from_trace([header(batches_per_epoch=4), *lines]).coverage_by_pass == [1.0, 0.5]
    assert from_trace([header(), *lines]).coverage_by_pass == []


def test_a_script_that_reads_its_own_data_has_no_coverage_even_in_a_summarized_trace():
    lines = [header(batches_per_epoch=4), gradient(0, 0, 0, own_data=True)]
    summary = Accumulator.of(lines).sums().line(at=1.0)
    for trace in (lines, [lines[0], summary, gradient(1, 0, 1)]):
        report = from_trace(trace)
        assert (report.coverage, report.coverage_by_pass) == (None, [])


def test_gradients_are_counted_by_outcome():
    lines = [gradient(0, 0, 0), gradient(0, 1, 1, "dropped", reason="late"), gradient(1, 0, 2)]
    lines += [gradient(1, 1, 3, "refused", reason="not-finite")]
    assert from_trace([header(), *lines]).gradients == {"accepted": 2, "late": 1, "not-finite": 1}


def test_logged_metrics_form_a_series():
    lines = [
        update(0, 1.0),
        update(1, 2.0, logged={"error": 0.5}),
        update(2, 4.0, logged={"error": 0.25, "k": 3}),
    ]
    report = from_trace([header(), *lines])
    points = [(p.wall_seconds, p.iteration, p.examples, p.metrics) for p in report.logged]
    assert points == [(2.0, 2, 32, {"error": 0.5}), (4.0, 3, 48, {"error": 0.25, "k": 3})]
    assert report.final == {"error": 0.25, "k": 3}


def test_a_long_series_is_downsampled_to_means():
    lines = [update(i, float(i), logged={"even": 1.0} if i % 2 else {"i": float(i)}) for i in range(5000)]
    report = from_trace([header(), *lines])
    assert len(report.logged) == 500
    assert report.logged[0].metrics == {"i": 4.0, "even": 1.0}
    assert report.final == {"even": 1.0}


def test_an_evaluation_takes_precedence_over_a_logged_metric_of_the_same_name():
    lines = [update(0, 1.0, logged={"accuracy": 0.5}, loss=0.3)]
    lines += [Evaluation(at=2.0, iteration=1, rank=0, metrics={"accuracy": 0.9})]
    assert from_trace([header(), *lines]).final == {"accuracy": 0.9, "loss": 0.3}


def test_repeated_iterations_are_not_counted_twice():
    refused = gradient(1, 0, 3, "refused", reason="not-finite")
    left = LeftOut(at=1.5, iteration=1, ticket=4)
    lines = [
        gradient(0, 0, 0),
        update(0, 1.0),
        refused,
        left,
        Resumed(at=2.0, epoch=2, iteration=1, next_ticket=3),
        refused,
        left,
    ]
    fact = [remark.fact for remark in from_trace([header(), *lines]).remarks]
    not_finite, left_out = fact
    assert mentions(not_finite, "1 of 2", "NaN")
    assert mentions(left_out, "1 mini-batch", "left out", "(mini-batch 4)")
