import pytest
from msgspec.structs import replace
from sample_runs.trace_lines import header, update

from backupsync.report import from_trace
from backupsync.report.comparison import ComparedRun, Result, best, compare
from backupsync.trace import Ended, Evaluation


def run(name, lr, final, **spec):
    training = {"optimizer": {"name": "SGD", "lr": lr}, "iterations": 20}
    manifest = {
        "metadata": {"name": name},
        "spec": {"training": training, "checkpoint": {"path": f"out/{name}"}, **spec},
    }
    return manifest, Result(outcome="Succeeded", iterations=20, wall_seconds=12.0, metrics=final)


def test_only_differing_fields_are_listed_with_the_results():
    one, two = compare([run("lr-1", 0.1, {"loss": 1.5}), run("lr-2", 0.2, {"loss": 0.5})])
    assert one == ComparedRun(
        job="lr-1",
        settings={"training.optimizer.lr": 0.1},
        outcome="Succeeded",
        iterations=20,
        wall_seconds=12.0,
        metrics={"loss": 1.5},
    )
    assert two.settings == {"training.optimizer.lr": 0.2}


def test_a_field_that_one_lacks_differs():
    one, two = compare([run("a", 0.1, {}), run("b", 0.1, {}, program={"args": {"hidden": 8}})])
    assert (one.settings, two.settings) == ({"program.args.hidden": None}, {"program.args.hidden": 8})


@pytest.mark.parametrize(
    ("metric", "expected"), [("loss", 0.5), ("test_loss", 0.5), ("valid/mse", 0.5), ("accuracy", 1.5)]
)
def test_the_best_is_the_lowest_of_losses_and_the_highest_of_all_else(metric, expected):
    runs = compare([run("a", 0.1, {metric: 1.5}), run("b", 0.2, {metric: 0.5}), run("c", 0.3, {})])
    assert best(runs, metric) == expected
    assert best(runs[:1], metric) is None


def report_of(*evaluations, outcome="Succeeded", updates=4):
    """Return the report of a run whose `evaluations` are pairs of an iteration and metrics or an error."""
    lines = [update(i, i + 1.0, loss=4.0 - i, logged={"accuracy": 0.5}) for i in range(updates)]
    for iteration, result in evaluations:
        field = "error" if isinstance(result, str) else "metrics"
        lines.append(Evaluation(at=9, iteration=iteration, rank=0, **{field: result}))
    ended = [Ended(at=9, iteration=updates, outcome=outcome, reason="")] if outcome else []
    return from_trace([header(), *lines, *ended])


GOOD = (2, {"loss": 0.1, "accuracy": 0.9})


@pytest.mark.parametrize(
    ("later", "outcome"),
    [
        ([(4, "not finite: loss, accuracy")], "Succeeded"),
        ([(4, "aborted: the deadline passed")], "Failed"),
        ([(3, "KeyError")], None),
        ([], "Succeeded"),
    ],
)
def test_an_outdated_evaluation_is_no_result_and_no_training_value_takes_its_name(later, outcome):
    report = report_of(GOOD, *later, outcome=outcome)
    assert report.final == {}
    result = Result.of_report(report)
    assert result.metrics == {"loss": 1.0, "accuracy": 0.5}
    assert result.missing == ("evaluation/loss", "evaluation/accuracy")


def test_a_name_that_the_last_evaluation_lacks_has_no_result():
    report = report_of(GOOD, (4, {"accuracy": 0.8}))
    assert (report.final, Result.of_report(report).missing) == ({"accuracy": 0.8}, ("evaluation/loss",))


def test_a_report_of_an_older_version_does_not_show_its_outdated_evaluation():
    stored = replace(report_of(GOOD, (4, "not finite")), final=GOOD[1])
    assert "evaluation/loss" not in Result.of_report(stored).metrics


def test_a_run_that_failed_shows_the_iteration_of_its_evaluation_and_does_not_win_with_it():
    failed = report_of(GOOD, outcome="Failed")
    reports = [failed, *(report_of((4, {"loss": loss})) for loss in (0.3, 0.2))]
    runs = compare([(run("a", 0.1, {})[0], Result.of_report(report)) for report in reports])
    assert runs[0].measured_at == {"evaluation/loss": 2, "evaluation/accuracy": 2}
    assert best(runs, "evaluation/loss") == 0.2


def test_ddp_runs_differ_by_the_options_of_their_script():
    def run(*argv):
        manifest = {"metadata": {"name": "train"}, "spec": {"program": {"ddp": True, "argv": list(argv)}}}
        return manifest, Result(outcome="Succeeded", iterations=1, wall_seconds=1.0, metrics={})

    runs = compare([run("data", "--lr", "3e-4", "--bias", "-1"), run("data", "--bias=-1", "--lr=1", "--amp")])
    assert [each.settings for each in runs] == [{"--lr": "3e-4", "--amp": None}, {"--lr": "1", "--amp": True}]
