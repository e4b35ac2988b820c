"""The report plot: its content and its errors."""

import msgspec
import pytest
from matplotlib.colors import to_hex
from message_facts import mentions

from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.report import Report
from backupsync.report.model import (
    Arrival,
    CurvePoint,
    EvaluationPoint,
    LoggedPoint,
    Quantiles,
    RedistributionReport,
    WorkerReport,
)
from backupsync_client.cli.commands.compare import disambiguate_names
from backupsync_client.plotting.colours import CAUSE_COLOURS, PART_COLOURS
from backupsync_client.plotting.report import COLOURS, PlotError, draw, plot


def report(name: str = "digits", mode: str = "BackupSync", workers: int = 6, evaluations: int = 5) -> Report:
    scale = 0.1 if mode == "BackupSync" else 0.2
    arrivals = [
        Arrival(k=k, count=9, mean=k * 0.02, p10=k * 0.01, p50=k * 0.02, p90=k * 0.03, ideal_mean=k * 0.018)
        for k in range(1, workers + 1)
    ]
    return Report(
        name=name, mode=mode, required=4, backup_workers=2, iterations=100,
        iteration_seconds=Quantiles(0.1, 0.1, 0.1, 0.1), ideal_seconds=None,
        iteration_quantiles=[scale + i / 1000 for i in range(101)],
        ideal_quantiles=[scale + i / 2000 for i in range(101)] if mode != "Async" else [],
        examples=100, examples_per_second=1.0, wall_seconds=10.0, final={},
        workers=[WorkerReport(rank=r, accepted=90, dropped=r, refused=r % 2) for r in range(workers)],
        dropped_ratio=0.1, coverage=0.9, passes=None, staleness=None,
        arrivals=[] if mode == "Async" else arrivals,
        curve=[CurvePoint(i * 1.0, i * 10, 2.0 / (i + 1)) for i in range(10)],
        evaluations=[
            EvaluationPoint(wall_seconds=i, iteration=i, examples=i, metrics={"accuracy": 0.2 * i})
            for i in range(evaluations)
        ],
        batches={}, loss_difference=None, outcome="Succeeded", reason="Completed",
    )  # fmt: skip


def empty() -> Report:
    never = {"iterations": 0, "iteration_quantiles": [], "ideal_quantiles": [], "workers": [], "arrivals": []}
    return msgspec.structs.replace(report("never-began"), **never, curve=[], evaluations=[])


@pytest.mark.parametrize("suffix", ["png", "svg", "pdf"])
def test_a_plot_is_written_in_every_format(suffix, tmp_path):
    out = tmp_path / "new" / f"sheet.{suffix}"
    plot([report(), report("all", "Sync"), report("async", "Async")], out)
    assert out.stat().st_size > 5000


def test_two_runs_of_one_manifest_are_labelled_by_their_files():
    named = disambiguate_names([report(), report(), report("cnn")], ["fast", "slow", "c"])
    assert [r.name for r in named] == ["digits: fast", "digits: slow", "cnn"]


def test_a_run_keeps_its_colour_in_every_panel_and_is_named_in_the_legend():
    figure = draw([report("one"), report("two", "Sync")])
    assert len(figure.axes) == 6
    (legend,) = figure.legends
    assert [text.get_text() for text in legend.get_texts()] == [
        "one  (BackupSync, N=4, b=2)",
        "two  (Sync, N=4, b=2)",
    ]
    times, arrivals, outcomes, losses, evaluations, _ = figure.axes
    for axes in (times, arrivals, losses, evaluations):
        assert {COLOURS[0], COLOURS[1]} <= {line.get_color() for line in axes.lines}
    assert len(outcomes.patches) == 2 * 6 * 3


def test_the_ideal_is_dashed_next_to_the_measurement():
    times = draw([report()]).axes[0]
    assert [line.get_linestyle() for line in times.lines] == ["-", "--"]


def test_iterations_beyond_the_axis_are_marked_at_its_end():
    slow = msgspec.structs.replace(report(), iteration_quantiles=[0.1] * 98 + [5.0, 5.5, 6.0])
    times = draw([slow]).axes[0]
    (mark,) = [line for line in times.lines if line.get_marker() == ">"]
    assert mark.get_xdata()[0] == times.get_xlim()[1]
    assert mark.get_ydata()[0] == 0.98
    assert any("slowest 3%, up to 6" in text.get_text() for text in times.get_legend().get_texts())


def test_the_legend_of_several_runs_with_outliers_is_no_wider_than_its_axes():
    quantiles = [0.1] * 98 + [5.0, 5.5, 6.0]
    figure = draw([msgspec.structs.replace(report(name), iteration_quantiles=quantiles) for name in "abc"])
    figure.draw_without_rendering()
    times = figure.axes[0]
    assert times.get_legend().get_window_extent().width <= times.get_window_extent().width


def test_the_training_loss_is_always_drawn_and_an_evaluation_where_a_run_has_one():
    losses, evaluations = draw([report()]).axes[3:5]
    assert losses.get_ylabel() == "training loss"
    assert evaluations.get_ylabel() == "evaluated accuracy"
    assert len(draw([report(), empty()]).axes[4].lines) == 1
    none = draw([empty()]).axes[4]
    (line,) = [t.get_text() for t in none.texts]
    assert "no evaluation metric" in line


def test_logged_metrics_are_drawn_if_nothing_was_evaluated():
    points = [LoggedPoint(wall_seconds=i, iteration=i, examples=i, metrics={"error": 1 / i}) for i in (1, 2)]
    axes = draw([msgspec.structs.replace(report(evaluations=0), logged=points)]).axes[4]
    assert axes.get_ylabel() == "logged error"
    assert axes.lines[0].get_ydata().tolist() == [1.0, 0.5]


def test_a_loss_below_zero_is_not_cut_off():
    curve = [CurvePoint(float(i), i, -float(i)) for i in range(9)]
    losses = draw([msgspec.structs.replace(report(), curve=curve)]).axes[3]
    assert losses.get_ylim()[0] <= -8
    assert draw([report()]).axes[3].get_ylim()[0] == 0


def test_the_main_statistics_are_shown_in_a_table():
    (table,) = draw([report("one"), report("two")]).axes[5].tables
    texts = [cell.get_text().get_text() for cell in table.get_celld().values()]
    assert {"one", "two", "iteration p50", "dropped"} <= set(texts)


def test_the_table_gives_the_share_of_redistributed_iterations():
    redistribution = RedistributionReport(iterations=30, mean_seconds=0.2, usual_mean_seconds=0.1)
    run = msgspec.structs.replace(report(), iterations=40, redistribution=redistribution)
    (table,) = draw([run]).axes[5].tables
    texts = {place: cell.get_text().get_text() for place, cell in table.get_celld().items()}
    (row,) = (row for (row, _), text in texts.items() if text == "iterations redistributed")
    assert texts[row, 0] == "75%"


def test_asynchronous_runs_alone_have_no_kth_arrival_and_say_so():
    assert [t.get_text() for t in draw([report(mode="Async")]).axes[1].texts] == ["no synchronous runs"]


def test_a_run_that_never_started_does_not_affect_the_others(tmp_path):
    plot([empty()], tmp_path / "alone.png")
    plot([report(), empty()], tmp_path / "both.png")

    def curves(*reports):
        lines = [line for axes in draw(reports).axes for line in axes.lines]
        return [(line.get_color(), line.get_xydata().tolist()) for line in lines if len(line.get_xdata())]

    assert curves(report(), empty()) == curves(report()) != []
    (legend,) = draw([report(), empty()]).legends
    assert [text.get_text().split()[0] for text in legend.get_texts()] == ["digits", "never-began"]


def test_a_hundred_workers_still_fit():
    axes = draw([report(workers=100)]).axes
    assert all(len(a.get_xticks()) <= 25 for a in (axes[1], axes[2]))


@pytest.mark.parametrize(
    ("reports", "name", "message"),
    [
        ([], "a.png", "no reports"),
        ([report()] * 8, "a.png", "name at most 7"),
        ([report()], "a.jpg", ".png, .svg, .pdf"),
        ([report()], "file/a.png", "cannot be written"),
    ],
)
def test_invalid_input_raises_a_clear_error(reports, name, message, tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(PlotError, match=message):
        plot(reports, tmp_path / name)


def with_an_outlier() -> Report:
    """Iterations of 0.7 s, but for one of 16 s, which also pulls the mean arrivals out of their span."""
    quantiles = [0.6 + i / 500 for i in range(99)] + [5.7, 16.0]
    arrivals = [Arrival(k=1, count=71, mean=0.9, p10=0.58, p50=0.67, p90=0.77, ideal_mean=None)]
    return msgspec.structs.replace(
        report("slow-once"), iteration_quantiles=quantiles, ideal_quantiles=[], arrivals=arrivals,
        iteration_seconds=Quantiles(0.742, 0.86, 5.69, 0.95),
    )  # fmt: skip


def test_outliers_do_not_stretch_the_axis_and_are_noted_in_the_legend():
    times = draw([report(), with_an_outlier()]).axes[0]
    assert times.get_xlabel() == "milliseconds"
    assert 796 < times.get_xlim()[1] < 1000
    result = [text.get_text() for text in times.get_legend().get_texts()]
    assert mentions(result[-1], "slowest 2%", "16 s")
    assert not any("beyond" in text.get_text() for text in draw([report()]).axes[0].get_legend().get_texts())


def test_times_of_seconds_are_drawn_in_seconds():
    slow = msgspec.structs.replace(report(), iteration_quantiles=[2 + i / 100 for i in range(101)])
    times = draw([slow]).axes[0]
    assert times.get_xlabel() == "seconds"
    assert 3 < times.get_xlim()[1] < 4


def test_the_mark_of_an_arrival_lies_within_its_span():
    arrivals = draw([with_an_outlier()]).axes[1]
    assert [line.get_ydata()[0] for line in arrivals.lines] == [670]
    assert arrivals.get_legend().get_texts()[0].get_text() == "median (bar: 10th to 90th percentile)"


def test_the_table_shows_seconds_and_full_names_if_they_fit():
    names = ["demo-backupsync", "demo-sync", "demo-async"]
    runs = [msgspec.structs.replace(with_an_outlier(), name=name) for name in names]
    (table,) = draw(runs).axes[5].tables
    texts = [cell.get_text().get_text() for cell in table.get_celld().values()]
    assert {*names, "742 ms", "5.69 s"} <= set(texts)


def test_the_pause_before_a_resume_is_left_out_of_the_time():
    whole = report()

    def later(points):
        night = [8 * 3600 * (point.wall_seconds > 2) for point in points]
        return [
            msgspec.structs.replace(point, wall_seconds=point.wall_seconds + pause)
            for point, pause in zip(points, night, strict=True)
        ]

    changes = {"curve": later(whole.curve), "evaluations": later(whole.evaluations), "resumes": 2}
    *_, losses, evaluations, _ = draw([msgspec.structs.replace(whole, **changes)]).axes
    assert list(losses.lines[0].get_xdata()) == list(range(10))
    assert list(evaluations.lines[0].get_xdata()) == list(range(5))
    assert "without pauses" in losses.get_title()


def test_a_diverged_run_is_labelled_and_does_not_flatten_the_others():
    curve = [CurvePoint(i * 1.0, i * 10, 2.0 * 1e5**i) for i in range(7)]
    ending = {"outcome": "Failed", "reason": "Diverged"}
    figure = draw([report(), msgspec.structs.replace(report("boom", evaluations=0), curve=curve, **ending)])
    *_, losses, evaluations, _ = figure.axes
    assert figure.legends[0].get_texts()[1].get_text().endswith("failed: Diverged")
    assert losses.get_ylim() == pytest.approx((0.1, 40))
    assert evaluations.get_ylabel() == "evaluated accuracy"


def test_the_panels_of_metrics_have_readable_titles_and_fill_their_row():
    figure = draw([report()], ["train/learning_rate", "evaluation/test_loss"])
    left, right = figure.axes[6:]
    assert (left.get_title(), right.get_title()) == ("Learning rate", "Evaluation: test_loss")
    assert right.get_subplotspec().is_last_col()


def test_only_a_balanced_run_has_its_batch_sizes_plotted() -> None:
    equal = report(workers=3)
    workers = [msgspec.structs.replace(one, batch_size=32 >> one.rank) for one in equal.workers]
    figure = draw([equal, msgspec.structs.replace(equal, workers=workers)])
    (sizes,) = (axes for axes in figure.axes if "batch size" in axes.get_title())
    assert [bar.get_height() for bar in sizes.patches] == [32, 16, 8]
    assert len(draw([equal]).axes) == len(figure.axes) - 1


def test_the_bars_of_the_time_have_the_colours_of_their_parts_and_causes_and_name_their_run():
    findings = (
        Finding(cause="compute", ratio=0.3, ranks=(1,)),
        Finding(cause="of a later version", ratio=0.1),
    )
    breakdown = TimeBreakdown(waiting_ratio=0.3, findings=findings)
    runs = [msgspec.structs.replace(report(name), time_breakdown=breakdown) for name in ("first", "second")]
    axes = draw(runs).axes[-1]
    parts = [PART_COLOURS["computing"], PART_COLOURS["slow_workers"]]
    causes = [CAUSE_COLOURS["compute"], CAUSE_COLOURS["unknown"]]
    assert [to_hex(bar.get_facecolor()).upper() for bar in axes.patches] == 2 * [*parts, *causes]
    assert ["second" in text.get_text() for text in axes.texts] == 4 * [False] + 4 * [True]
