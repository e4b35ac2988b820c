"""What the totals, the report, the windows and the screens say about a DDP job."""

import io
from pathlib import Path

import pytest
from msgspec import structs
from rich.console import Console
from sample_runs.ddp_traces import ddp_iteration, ddp_job, ddp_trace
from sample_runs.explanations import local_lines

from backupsync import reasons
from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.ddp.totals import SkipTotals, describe_saving
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus, MemberStatus
from backupsync.protocol.status_fields import Hang
from backupsync.report import from_trace, read_report
from backupsync.report.advisor_inputs import read_trace_stats
from backupsync.report.comparison import Result
from backupsync.report.trace_accumulator import Accumulator
from backupsync.runtime.formatting import percent
from backupsync.spec import SkipPolicy
from backupsync.trace import Delay, Excess, Gradient, Iteration, Resized, Resumed, Waiting
from backupsync_client.local.events import Snapshot
from backupsync_client.local.progress.reporters import progress_line
from backupsync_client.local.progress.status import render, render_status
from backupsync_client.local.progress.summary import RunSummary, render_summary
from backupsync_client.plotting.report import draw


def totals_of(lines):
    totals = SkipTotals()
    for line in lines:
        totals.take(line)
    return totals


def shown(renderable):
    Console(file=(file := io.StringIO()), width=100).print(renderable)
    return " ".join(file.getvalue().split())


def test_the_totals_give_each_workers_share_and_the_saving():
    *_, slow, _, saving = totals_of(ddp_trace()).summary(1)
    assert all(part in slow for part in ("worker 2", "180 of 240", "75%"))
    assert "15 s, 20%" in saving  # plain DDP takes 75 s


def test_without_backup_workers_the_saving_is_a_part_of_the_time_taken():
    saving = totals_of(ddp_trace(backups=0, skipped=0)).summary(0)[-1]
    assert "would have" in saving
    assert "15 s, 25%" in saving


def test_small_values_are_not_overstated():
    assert [percent(ratio) for ratio in (0, 0.001, 0.999, 1)] == ["0%", "<1%", ">99%", "100%"]
    assert all("less than 1%" in describe_saving(*times, 1, 0) for times in ((0, 0), (0.1, 100)))
    assert "left out" not in describe_saving(0.1, 100, 0, 0.01)


def test_the_summary_gives_the_work_that_was_left_out_and_the_time_per_trained_example():
    lines = [
        structs.replace(line, work_seconds=3.0, skipped_work_seconds=1.0)
        if isinstance(line, Iteration)
        else line
        for line in ddp_trace()
    ]
    ddp = from_trace(lines).ddp
    text = describe_saving(ddp.saved_seconds, ddp.seconds, 1, ddp.work_left_out)
    assert all(fact in text for fact in ("15 s, 20%", "left out 33% of the work", "was 1.20 times DDP's"))
    assert from_trace(ddp_trace()).ddp.work_left_out == 0.25  # an older trace has only the passes


@pytest.mark.parametrize(("skipped", "iterations", "warns"), [(4, 60, 1), (3, 60, 1), (2, 60, 0), (4, 5, 0)])
def test_only_iteration_time_warns_of_a_worker_that_skips_most_passes(skipped, iterations, warns):
    header, *lines = ddp_trace(skipped=skipped, iterations=iterations)
    assert totals_of(lines).warnings(SkipPolicy.THROUGHPUT) == from_trace([header, *lines]).remarks == []
    found = totals_of(lines).warnings(SkipPolicy.ITERATION_TIME)
    assert [warning.reason for warning in found] == [reasons.MOST_PASSES_SKIPPED] * warns
    header.manifest["spec"]["aggregation"]["skipPolicy"] = "IterationTime"
    assert from_trace([header, *lines]).remarks == found


def counted(line):
    """Give each pass two examples. A dropped gradient has the examples that it has skipped."""
    if not isinstance(line, Gradient):
        return line
    computed = line.passes - line.skipped
    return structs.replace(line, examples=2 * computed or 8, skipped_examples=2 * line.skipped)


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([*map(counted, ddp_trace(skipped=3, iterations=1))], "examples not trained on: 6 of 24 (25%)"),
        ([*map(counted, ddp_trace(skipped=4, iterations=2))], "examples not trained on: 16 of 48 (33%)"),
        (ddp_trace(skipped=3, iterations=2), "mini-batches not trained on: 6 of 24 (25%)"),
        (
            [*ddp_trace(iterations=1)[:-1], *map(counted, ddp_iteration(1, 1, 3))],
            "mini-batches not trained on: 6 of 24 (25%)",
        ),
        (ddp_trace(skipped=0, iterations=2), "examples not trained on: 0"),
        (ddp_trace(backups=0, skipped=0, iterations=2), "examples not trained on: 0"),
    ],
    ids=["some passes", "all passes", "not counted", "counted in part", "none", "no backup worker"],
)  # fmt: skip
def test_the_summaries_and_explain_say_how_much_was_not_trained_on(lines, expected):
    report = from_trace(lines)
    job = ddp_job(report.final_backups)
    progress = AggregatorStatus(
        job="script", uid="uid", epoch=1, phase="Training", untrained=report.ddp.untrained
    )
    status = JobStatus(phase="Running", progress=progress)
    assert expected in " ".join(totals_of(lines).summary(report.final_backups))
    assert expected in " ".join(local_lines(job, status))
    for sources in (
        {"report": report, "status": JobStatus(phase="Failed")},
        {"report": None, "status": status},
    ):
        ending = RunSummary(
            job=job, checkpoints="", trace="", report_path=Path(), logs="", resume_hint="", **sources
        )
        assert expected in shown(render_summary(ending))


def test_the_report_counts_skipped_passes_of_accepted_gradients(tmp_path):
    from_trace(ddp_trace()).write(tmp_path / "report.json")
    report = read_report(tmp_path / "report.json")
    assert (report.dropped_ratio, report.coverage, Result.of_report(report).skipped_ratio) == (0, 0.75, 0.25)


def test_time_that_could_have_been_saved_does_not_count_once_there_is_a_backup_worker():
    resized = Resized(at=60, iteration=60, required=2, backups=1)
    report = from_trace([*ddp_trace(backups=0, skipped=0)[:-1], resized, *ddp_iteration(60, 1, 4)])
    assert report.ddp.saved_seconds == 0.25


def test_iterations_without_an_aggregator_count():
    assert from_trace([*ddp_trace()[:-1], *ddp_iteration(99, 1, 4)]).iterations == 100


def test_plan_refuses_the_trace():
    with pytest.raises(BackupSyncError, match=r"spec\.program\.ddp"):
        read_trace_stats(ddp_trace(), "script")


@pytest.mark.parametrize(
    ("backups", "skipped", "late"), [(1, 4, [0, 1, 1]), (1, 0, [0, 1, 1]), (0, 0, [0, 0, 1])]
)
def test_the_nth_and_later_workers_are_late_even_if_accepted(backups, skipped, late):
    window = next(filter(None, map(WindowBuilder(10, 1, is_async=False).on, ddp_trace(backups, skipped))))
    workers = list(window.members.values())
    assert [worker.late_ratio for worker in workers] == late
    assert workers[2].times["busy"][0] == 1.25


@pytest.mark.parametrize("phase", ["Succeeded", "Suspended"])
def test_the_summary_shows_skips_and_nothing_of_a_parameter_server(phase):
    ending = RunSummary(
        job=ddp_job(), status=JobStatus(phase=phase), report=from_trace(ddp_trace()), checkpoints="unused",
        trace="trace", report_path=Path("report"), logs="logs", resume_hint="",
    )  # fmt: skip
    text = shown(render_summary(ending))
    assert all(part in text for part in ("2 240 180 75%", "15 s, 20%", "not trained on: 180 of 720"))
    assert not any(word in text for word in ("dropped", "session", "checkpoint"))


@pytest.mark.parametrize(("backups", "expected"), [(1, "skipped 25%"), (0, "would have saved about 0:15")])
def test_the_progress_shows_skips_in_place_of_dropped_gradients(backups, expected):
    members = tuple(
        MemberStatus(rank=rank, attempt=1, start=0, state=state, phase="", skipped_ratio=ratio)
        for rank, (state, ratio) in enumerate([("Live", 0.0), ("Fenced", 0.75)])
    )
    status = AggregatorStatus(
        job="script", uid="uid", epoch=1, phase="Training", required=3 - backups, backups=backups,
        members=members, skipped_ratio=0.25, saved_seconds=15.0, iteration=60,
    )  # fmt: skip
    snapshot = Snapshot(job=ddp_job(backups), status=JobStatus(phase="Running"), aggregator=status)
    for text in (progress_line(snapshot), shown(render(snapshot))):
        assert expected in text
        assert "dropped" not in text
    assert "75%" in text  # of the worker whose script has ended
    assert "fenced" not in text


def test_the_plot_shows_the_skipped_passes():
    panels = {axes.get_title(): axes for axes in draw([from_trace(ddp_trace())]).axes}
    assert [bar.get_height() for bar in panels["Backward passes per worker"].patches[-3:]] == [60, 180, 0]
    assert not any("Evaluation" in title for title in panels)


def waiting(iteration, rank):
    delay = Delay(cause="data", seconds=5, rank=rank, node="a")
    return Waiting(
        at=iteration,
        iteration=iteration,
        seconds=20,
        communication_seconds=2,
        loading_seconds=0,
        delays=(delay,),
    )


def test_a_job_that_cannot_skip_shows_its_waiting_everywhere_and_no_skipping(tmp_path):
    lines = ddp_trace(backups=0, skipped=0)
    lines = [structs.replace(one, saved_seconds=0.0) if isinstance(one, Iteration) else one for one in lines]
    from_trace([*lines, waiting(60, 2)]).write(tmp_path / "report.json")
    report = read_report(tmp_path / "report.json")
    progress = AggregatorStatus(
        job="script", uid="uid", epoch=1, phase="Training", time_breakdown=report.time_breakdown,
        hang=Hang(seconds=61, message="rank 1 is missing"), skipped_ratio=0.0, saved_seconds=0.0,
    )  # fmt: skip
    job, status = ddp_job(0), JobStatus(phase="Running", progress=progress)
    ending = RunSummary(
        job=job,
        status=status,
        report=report,
        checkpoints="",
        trace="",
        report_path=Path(),
        logs="",
        resume_hint="",
    )
    live = shown(render_status(job, status, 1)), " ".join(local_lines(job, status))
    plotted = " ".join(text.get_text() for text in draw([report]).axes[-1].texts)
    for text in (*live, shown(render_summary(ending)), plotted):
        assert all(
            part in text for part in ("25% waiting for rank 2 on node a: data", "num_workers", "10% comm")
        )
        assert not any(word in text for word in ("skipped", "saved"))
    line = progress_line(Snapshot(job=job, status=status, aggregator=progress))
    assert all("still: rank 1 is missing" in text for text in (*live, line))


def test_a_finding_without_a_remedy_is_plotted_whole_and_stored():
    excess = Excess(iterations=5, backward_seconds=10, compilations=3, hooks=1)
    delay = Delay(cause="unknown", seconds=10, rank=2, node="n" * 60, line="a.py, line 7", excess=excess)
    lines = [*ddp_trace(backups=0, skipped=0), structs.replace(waiting(60, 2), delays=(delay,))]
    report = from_trace([lines[0], Accumulator.of(lines).sums().line(61)])
    plotted = " ".join(text.get_text() for text in draw([report]).axes[-1].texts).replace("\n", " ")
    assert all(part in plotted for part in ("50% waiting for rank 2", "(a.py, line 7)", "1 more hook"))
    assert "remedy" not in plotted


def test_waiting_survives_compaction_but_not_a_rollback():
    resumed = Resumed(at=61, epoch=2, iteration=40, next_ticket=0)
    lines = [*ddp_trace()[:-1], waiting(40, 1), waiting(60, 2), resumed]
    for trace in (lines, [lines[0], Accumulator.of(lines).sums().line(61)]):
        assert [one.ranks for one in from_trace(trace).time_breakdown.findings] == [(1,)]
