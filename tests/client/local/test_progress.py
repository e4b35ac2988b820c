"""The live and plain progress displays, with synthetic snapshots."""

import io
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from documents import manifest_text
from message_facts import mentions
from msgspec import structs
from rich.console import Console, Group
from sample_runs.explanations import local_lines

from backupsync.analysis.memory_needs import MemoryNeeds
from backupsync.analysis.waiting.slow_workers import SlowWorker
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.planner.lifecycle.types.status import (
    AggregatorIntent,
    JobCondition,
    JobStatus,
    MemberIntent,
    RankHistory,
)
from backupsync.planner.lifecycle.types.time_account import TimeAccount
from backupsync.planner.stragglers.types import RankRecord, StragglerHistory
from backupsync.protocol.control_api import AggregatorStatus, MemberStatus, ShardStatus
from backupsync.reasons import Remark
from backupsync.report import read_report
from backupsync.report.model import RedistributionReport
from backupsync.spec import parse_manifest
from backupsync_client import display
from backupsync_client.explain import detail_lines
from backupsync_client.formatting import clock, seconds
from backupsync_client.local.events import Event, Snapshot
from backupsync_client.local.progress.details import read_details
from backupsync_client.local.progress.reporters import PlainProgress, progress_line
from backupsync_client.local.progress.status import render, render_live, render_status
from backupsync_client.local.progress.summary import RunSummary, render_summary
from backupsync_client.local.state_directory import JobDirectory

MANIFEST = manifest_text("workers: 2, backupWorkers: 1")


def member(rank, *, attempt=1, state="Live", accepted=100, dropped=10, busy=0.1, refused=0, start=0):
    return MemberStatus(
        rank=rank,
        attempt=attempt,
        start=start,
        state=state,
        phase="compute",
        accepted=accepted,
        dropped=dropped,
        refused=refused,
        busy_p50_seconds=busy,
    )


def snapshot(
    *members,
    mode="BackupSync",
    required=2,
    backups=1,
    phase="Training",
    remarks=(),
    evaluation=None,
    **changes,
):
    """A worker whose step takes longer than the usual 0.1 s is reported as slow."""
    members = members or (member(0), member(1), member(2, busy=0.236, accepted=3, dropped=107))
    slow = tuple(
        SlowWorker(rank=m.rank, attempt=m.attempt, slowdown=m.busy_p50_seconds / 0.1, lost_seconds=130.0)
        for m in members
        if (m.busy_p50_seconds or 0) > 0.1
    )
    status = AggregatorStatus(
        job="digits",
        uid="u",
        epoch=1,
        phase=phase,
        required=required,
        backups=backups,
        iteration=212,
        iterations_total=400,
        examples=13568,
        rate=12.4,
        eta_seconds=75.0,
        loss=0.2314,
        learning_rate=0.1,
        evaluation=evaluation or {"accuracy": 0.941},
        remarks=remarks,
        members=members,
        time_breakdown=TimeBreakdown(slow_workers=slow) if slow else None,
    )
    size = "workers: 2, backupWorkers: 1" if mode != "Async" else "workers: 3, mode: Async"
    job = parse_manifest(MANIFEST.replace("workers: 2, backupWorkers: 1", size))
    defaults = {"job": job, "status": JobStatus(phase="Running"), "aggregator": status}
    return Snapshot(**{**defaults, **changes})


def drawn(shot, width, rows=40):
    console = Console(file=io.StringIO(), width=width, record=True)
    console.print(render(shot, rows, width))
    return console.export_text()


@pytest.mark.parametrize("width", [80, 120])
def test_the_view_shows_progress_rate_and_slow_workers_without_truncation(width):
    text = drawn(snapshot(), width)
    for expected in (
        "digits  Training",
        "212/400",
        "12.4/s",
        "1:15 left",
        "0.2314",
        "0.941",
        "slow 2.4×",
        "236 ms",
    ):
        assert expected in text
    assert "…" not in text
    assert max(map(len, text.splitlines())) <= width


def test_attempts_are_shown_once_there_is_more_than_one():
    assert "attempt" not in drawn(snapshot(), 80)
    text = drawn(snapshot(member(0), member(1, attempt=2)), 80)
    assert "attempt" in text
    assert "…" not in text


def test_a_worker_keeps_its_row_until_its_replacement_has_joined():
    text = drawn(snapshot(member(0), member(1, state="Fenced", accepted=77)), 80)
    assert re.search(r"1 +fenced .* 77 ", text)


def test_a_replacement_shows_the_gradients_of_all_its_attempts():
    replaced = member(1, state="Fenced", accepted=70, dropped=30)
    text = drawn(snapshot(member(0), replaced, member(1, attempt=2, accepted=7, dropped=3)), 100)
    assert re.search(r"1 +2 +live .* 77 .* 33 ", text)


def test_replacements_take_the_rows_of_fenced_attempts():
    text = drawn(snapshot(member(0, state="Fenced"), member(0, attempt=2)), 80)
    assert "fenced" not in text


def test_more_workers_than_fit_are_counted():
    assert "… and 37 more" in drawn(snapshot(*map(member, range(40))), 80, rows=3)


def test_before_the_aggregator_responds_the_view_shows_starting():
    assert "starting" in drawn(snapshot(aggregator=None, status=JobStatus()), 80)


def test_the_view_marks_only_the_workers_that_the_status_names():
    shot = snapshot(member(0), member(1), member(2, busy=0.12))
    assert drawn(shot, 120).splitlines()[-1].split()[-4:] == ["130", "s", "slow", "1.2×"]
    unconfirmed = snapshot(member(0), member(1), member(2, busy=0.9)).aggregator
    shot = structs.replace(shot, aggregator=structs.replace(unconfirmed, time_breakdown=None))
    assert "slow" not in drawn(shot, 120)
    flagged = JobStatus(
        phase="Running",
        members=(MemberIntent(rank=2, attempt=1),),
        ranks=(RankHistory(rank=2, attempts=1),),
        stragglers=StragglerHistory(ranks=(RankRecord(rank=2, attempt=1, straggler=True),)),
    )
    assert drawn(structs.replace(shot, status=flagged), 120).splitlines()[-1].split()[-1] == "slow"


def test_plain_progress_shows_the_same_in_one_line():
    line = progress_line(snapshot())
    assert mentions(line, "digits", "Training", "212/400", "12.4 it/s", "3 of 3", "127", "eta 1:15")
    assert mentions(line, "loss 0.2314", "lr 0.1", "accuracy 0.941") and "\n" not in line


def test_an_asynchronous_job_shows_its_worker_count_although_one_gradient_is_an_update():
    shot = snapshot(mode="Async", required=1, backups=0)
    assert "3 of 3 workers live" in progress_line(shot)
    assert "Async  3 workers  3/3 workers live" in drawn(shot, 80)


@pytest.mark.parametrize("phase", ["Suspended", "Succeeded", "Failed"])
def test_a_job_that_is_over_or_suspended_has_neither_live_workers_nor_time_left(phase):
    text = drawn(snapshot(phase=phase, status=JobStatus(phase=phase)), 80)
    assert "212/400" in text
    assert "left" not in text
    assert "live" not in text
    assert "compute" not in text


def test_the_summary_reports_an_evaluation_without_results():
    shot = snapshot()
    status = JobStatus(phase="Succeeded", evaluation_problem="Traceback\n  x\nKeyError: 'y'\n")
    ending = RunSummary(
        job=shot.job, status=status, report=None, checkpoints="out", trace="t", report_path=Path("r"),
        logs="l", resume_hint="",
    )  # fmt: skip
    console = Console(file=io.StringIO(), width=80, record=True)
    console.print(render_summary(ending))
    assert mentions(console.export_text(), "evaluation", "no result", "KeyError: 'y'")


def test_the_summary_counts_the_iterations_that_a_full_disk_kept_out_of_the_trace():
    report = read_report(Path(__file__).parents[2] / "versions" / "data" / "report-1.json")
    shot = snapshot()
    progress = AggregatorStatus(
        job="j", uid="u", epoch=1, phase="Succeeded", iteration=report.iterations + 89
    )
    ending = RunSummary(
        job=shot.job, status=JobStatus(phase="Succeeded", progress=progress), report=report,
        checkpoints="out", trace="t", report_path=Path("r"), logs="l", resume_hint="",
    )  # fmt: skip
    console = Console(file=io.StringIO(), width=120, record=True)
    console.print(render_summary(ending))
    text = console.export_text()
    assert f"Succeeded  after {progress.iteration} " in text
    assert f"end after {report.iterations} " in text
    assert "recent loss" not in text


@pytest.mark.parametrize(
    ("ranks", "named"), [((0, 1, 2), []), ((0, 2), ["worker 1"]), ((0,), ["workers 1-2"])]
)
def test_the_summary_names_workers_that_sent_no_gradient(ranks, named):
    report = read_report(Path(__file__).parents[2] / "versions" / "data" / "report-1.json")
    report = structs.replace(report, workers=[structs.replace(report.workers[0], rank=r) for r in ranks])
    ending = RunSummary(
        job=snapshot().job, status=JobStatus(phase="Succeeded"), report=report, checkpoints="out", trace="t",
        report_path=Path("r"), logs="l", resume_hint="",
    )  # fmt: skip
    console = Console(file=io.StringIO(), width=80, record=True)
    console.print(render_summary(ending))
    assert re.findall(r"(.*) sent no gradient", console.export_text()) == named


@pytest.mark.parametrize(("usual_seconds", "ending"), [(0.1, "instead of 100 ms"), (None, "on average")])
def test_the_summary_says_what_missing_workers_have_cost(usual_seconds, ending):
    report = read_report(Path(__file__).parents[2] / "versions" / "data" / "report-1.json")
    redistribution = RedistributionReport(iterations=30, mean_seconds=0.2, usual_mean_seconds=usual_seconds)
    summary = RunSummary(
        job=snapshot().job,
        status=JobStatus(phase="Succeeded"),
        report=structs.replace(report, iterations=50, redistribution=redistribution),
        checkpoints="out",
        trace="t",
        report_path=Path("r"),
        logs="l",
        resume_hint="",
    )
    console = Console(file=io.StringIO(), width=120, record=True)
    console.print(render_summary(summary))
    (line,) = (line for line in console.export_text().splitlines() if "missing" in line)
    assert mentions(line, "30 of 50", "200 ms")
    assert line.endswith(ending)


@pytest.mark.parametrize(("fewest_workers", "says_so"), [(1, True), (0, False), (2, False)])
def test_the_progress_line_gives_the_work_of_workers_that_compute_for_others(fewest_workers, says_so):
    shot = snapshot(member(0), member(1, state="Lost"))
    status = structs.replace(shot.aggregator, fewest_workers=fewest_workers)
    line = progress_line(structs.replace(shot, aggregator=status))
    assert "1 of 3 workers live" in line
    assert ("2× the usual work" in line) == says_so


def test_the_live_view_says_what_missing_workers_cost():
    ready = JobCondition(type="Ready", status="True", reason="Redistributed", message="2 are missing")
    console = Console(file=io.StringIO(), width=80, record=True)
    console.print(render_live(snapshot(status=JobStatus(phase="Running", conditions=(ready,))), 10))
    assert ready.message in console.export_text()


def test_the_summary_gives_the_memory_for_a_cluster_until_the_manifest_has_it():
    def summary(manifest, needs):
        ending = RunSummary(
            job=parse_manifest(manifest), status=JobStatus(phase="Succeeded", memory_needs=needs),
            report=None, checkpoints="out", trace="t", report_path=Path("r"), logs="l", resume_hint="",
        )  # fmt: skip
        console = Console(file=io.StringIO(), width=80, record=True)
        console.print(render_summary(ending))
        return console.export_text()

    needs = MemoryNeeds(aggregator_mebibytes=320, shard_mebibytes=2400, shards=3)
    text = " ".join(summary(MANIFEST, needs).split())
    assert mentions(text, "320Mi", "2400Mi", "spec.aggregator.template", "spec.shard.template")
    assert "containers" not in text
    pasted = yaml.safe_load(MANIFEST)
    pasted["spec"] |= yaml.safe_load("\n".join(needs.manifest_lines()))
    assert "memory" not in summary(yaml.safe_dump(pasted), needs)
    assert "memory" not in summary(MANIFEST, structs.replace(needs, is_tiny=True))


def test_the_summary_shows_warnings():
    remark = Remark("GradientsNotFinite", "100 of 400 gradients held NaN", "look for 0/0")
    shot = snapshot(remarks=(remark,))
    ending = RunSummary(
        job=shot.job, status=JobStatus(phase="Succeeded", progress=shot.aggregator), report=None,
        checkpoints="out", trace="t", report_path=Path("r"), logs="l", resume_hint="",
    )  # fmt: skip
    for view in (render_summary(ending), render_status(shot.job, ending.status, None)):
        console = Console(file=io.StringIO(), width=80, record=True)
        console.print(view)
        assert "100 of 400 gradients held NaN. Look for 0/0" in console.export_text()
    assert "GradientsNotFinite: 100 of 400 gradients held NaN. Look for 0/0" in local_lines(
        shot.job, ending.status
    )


def test_explain_shows_the_latest_twelve_events_about_stragglers(tmp_path):
    directory = JobDirectory(tmp_path, "job")
    directory.create()
    directory.write_job(snapshot().job)
    events = [Event(at=number, reason="StragglerDetected", message=str(number)) for number in range(20)]
    lines = detail_lines(read_details(directory, events))
    shown = [line.partition("StragglerDetected: ")[2] for line in lines if "StragglerDetected" in line]
    assert shown == [str(number) for number in range(8, 20)]


def test_the_summary_the_status_and_explain_divide_the_jobs_time_alike():
    shot = snapshot()
    time = TimeAccount(running_seconds=540.0, slow_worker_seconds=120.0, restart_seconds=60.0)
    slow = Finding(cause="compute", ratio=2 / 9, ranks=(2,), message="waiting for rank 2")
    breakdown = TimeBreakdown(waiting_ratio=2 / 9, findings=(slow,))
    progress = structs.replace(shot.aggregator, time_breakdown=breakdown)
    status = JobStatus(phase="Succeeded", progress=progress, time=time)
    ending = RunSummary(
        job=shot.job, status=status, report=None, checkpoints="out", trace="t", report_path=Path("r"),
        logs="l", resume_hint="",
    )  # fmt: skip
    for view in (
        render_summary(ending),
        render_status(shot.job, status, None),
        Group(*local_lines(shot.job, status)),
    ):
        console = Console(file=io.StringIO(), width=120, record=True)
        console.print(view)
        text = console.export_text()
        assert "70% computing, 20% waiting for slow workers, 10% restarting" in text
        assert "20% waiting for rank 2" in text


def test_a_job_whose_engine_was_killed_is_not_shown_as_training():
    shot = snapshot()
    console = Console(file=io.StringIO(), width=80, record=True)
    status = JobStatus(phase="Running", progress=shot.aggregator)
    console.print(render_status(shot.job, status, None, "digits.yaml"))
    text = console.export_text()
    assert "Interrupted" in text and "resume with `backupsync run digits.yaml`" in text
    assert "212/400" in text
    for stale in ("12.4/s", "left", "live", "Training"):
        assert stale not in text
    console.print(render_status(shot.job, JobStatus(), None))
    assert "`backupsync run` was killed" in console.export_text()


@pytest.mark.parametrize("width", [50, 80, 120])
def test_a_value_is_never_wrapped_away_from_its_label(width):
    stats = {f"validation/average precision {n}": n / 8 for n in range(1, 6)} | {"steps": 12345678.0}
    text = drawn(snapshot(evaluation=stats), width)
    assert all(f"validation/average precision {n} {n / 8:.4g}" in text for n in range(1, 6))
    assert "steps 12,345,678" in text
    assert "…" not in text


def test_refused_gradients_are_shown_where_there_are_any():
    assert "refused" not in drawn(snapshot(), 80) + progress_line(snapshot())
    shot = snapshot(member(0, refused=7), member(1))
    assert "refused" in drawn(shot, 80)
    assert "7 refused" in progress_line(shot)


@pytest.mark.parametrize("width", [76, 80, 100])
def test_restarts_in_place_are_shown_and_other_columns_shrink(width):
    workers = member(0), member(1), member(2, attempt=2, refused=3, start=4, busy=0.3)
    lines = drawn(snapshot(*workers), width).splitlines()
    assert lines[-4].split()[-1] == "restarts"
    assert lines[-1].split()[-3:] == ["4", "slow", "3.0×"]
    assert "…" not in "".join(lines)


@pytest.mark.parametrize("width", [50, 60, 80, 120])
def test_status_fits_the_terminal_and_omits_default_values(width):
    shot = snapshot(member(0), member(1), member(2, busy=0.3))
    conditions = (
        JobCondition(type="Accepted", status="True", reason="Accepted"),
        JobCondition(type="Failed", status="False", reason="NotFinished"),
        JobCondition(type="CrashLooping", status="False", reason="Finished"),
        JobCondition(type="Ready", status="True", reason="Training", message="3 are live"),
    )
    resumed = structs.replace(shot.aggregator, epoch=2)
    console = Console(width=width, record=True, file=io.StringIO())
    status = JobStatus(
        phase="Running",
        aggregator=AggregatorIntent(attempt=2),
        members=tuple(MemberIntent(rank=rank, attempt=1) for rank in range(3)),
        progress=resumed,
        conditions=conditions,
    )
    console.print(render_status(shot.job, status, 7))
    text = console.export_text()
    assert "slow 3.0×" in text
    assert "3/3 workers live" in " ".join(text.split())
    assert not [word for word in ("…", "Accepted=", "Failed=", "CrashLooping=", "3 are live") if word in text]


def test_a_line_shows_a_limited_number_of_metrics():
    line = progress_line(snapshot(evaluation={f"m{n:02}": 1.0 for n in range(64)}))
    assert "m07 1  and 56 more" in line
    assert "m08" not in line


def test_plain_progress_prints_on_a_phase_change_but_not_on_every_reconcile():
    out = io.StringIO()
    progress = PlainProgress(out)
    for shot in (snapshot(), snapshot(), snapshot(stopping=True)):
        progress.show(shot)
    assert [line.split("  ")[0] for line in out.getvalue().splitlines()] == [
        "digits: Training",
        "digits: Stopping",
    ]


@pytest.mark.parametrize(("later", "length", "times_shown"), [(60, 60, 1), (61, 60, 2), (60, 59, 2)])
def test_a_long_cause_of_several_crashes_is_shown_once(later, length, times_shown):
    out = io.StringIO()
    progress = PlainProgress(out)
    cause = "cause: out of memory; lower the batch size".ljust(length, "!")
    for rank, at in enumerate((0.0, later)):
        message = f"worker {rank} crashed; {cause}"
        progress.show_event(Event(at=at, kind="Warning", reason="WorkerReplaced", message=message))
    assert "worker 1 crashed; " in out.getvalue()
    assert out.getvalue().count(cause) == times_shown


def test_the_success_is_left_to_the_summary():
    out = io.StringIO()
    PlainProgress(out).show_event(Event(at=0.0, kind="Normal", reason="Completed", message="9 iterations"))
    assert not out.getvalue()


def test_identical_error_output_is_shown_once():
    out = io.StringIO()
    progress = PlainProgress(out)
    for rank in range(2):
        event = Event(
            at=0.0,
            kind="Warning",
            reason="Exited",
            message=f"worker {rank}",
            detail="Traceback\nValueError: x",
        )
        progress.show_event(event)
    assert out.getvalue().count("Traceback") == 1
    assert "worker 1\n    (same as above: ValueError: x)" in out.getvalue()


def test_durations_are_human_readable():
    assert [seconds(t) for t in (None, 0.00084, 0.0821, 0.9997, 1.243, 187.0)] == [
        "–",
        "840 µs",
        "82.1 ms",
        "1 s",
        "1.24 s",
        "3:07",
    ]
    assert clock(3723) == "1:02:03"


def test_an_hour_of_changing_metrics_takes_at_most_a_hundred_lines(monkeypatch):
    out, now = io.StringIO(), 0
    monkeypatch.setattr(display, "time", SimpleNamespace(monotonic=lambda: now))
    progress, shots = PlainProgress(out), [snapshot(evaluation={"m": value}) for value in range(7)]
    for now in range(3600):
        progress.show(shots[now % 7])
    assert 60 <= len(out.getvalue().splitlines()) <= 100


@pytest.mark.parametrize("width", [50, 80])
def test_shards_share_the_lines_with_the_workers_and_a_slow_one_is_never_omitted(width):
    timed = {"attempt": 1, "state": "Live", "parameter_bytes": 12_800_000, "step_seconds": 0.012}
    shards = tuple(ShardStatus(index=i, slow=i == 17, delay_seconds=i / 200, **timed) for i in range(20))
    shot = snapshot()
    shot = structs.replace(shot, aggregator=structs.replace(shot.aggregator, shards=shards))
    text = drawn(shot, width, rows=9)
    lines = [line.split() for line in text.splitlines()]
    heading = next(at for at, line in enumerate(lines) if line[:1] == ["shard"])
    assert [line[0] for line in lines[heading - 4 : heading - 1]] == ["0", "1", "2"], "all workers"
    assert [line[0] for line in lines[heading + 1 :]] == ["17", "0", "1", "2", "…"]
    assert lines[heading + 1][-3:] == ["85", "ms", "slow"]
    assert ("12.8 MB" in text) == (width == 80)


def test_a_retry_with_a_known_error_is_reported_once():
    out = io.StringIO()
    progress = PlainProgress(out)
    for _ in range(2):
        progress.show_event(
            Event(
                at=0,
                kind="Warning",
                reason="Exited",
                message="",
                detail="Traceback\nValueError",
                role="worker",
            )
        )
        progress.show_event(Event(at=0, kind="Warning", reason="WorkerReplaced", message=""))
    assert re.findall(r"warning: (\w+)", out.getvalue()) == ["Exited", "WorkerReplaced", "WorkerReplaced"]


@pytest.mark.parametrize("phase", ["Succeeded", "Suspended", "Failed"])
def test_the_summary_names_no_model_of_an_earlier_run(tmp_path, phase):
    (tmp_path / "model.safetensors").touch()
    ending = RunSummary(
        job=snapshot().job,
        status=JobStatus(phase=phase),
        report=None,
        checkpoints=str(tmp_path),
        trace="t",
        report_path=Path("r"),
        logs="l",
        resume_hint="",
    )
    console = Console(file=io.StringIO(), width=500, record=True)
    console.print(render_summary(ending))
    assert ("model.safetensors" in console.export_text()) == (phase == "Succeeded")


def test_a_worker_without_a_connection_is_named_and_hides_the_partial_total():
    stored = JobStatus(
        phase="Running",
        members=tuple(MemberIntent(rank=rank, attempt=1) for rank in range(3)),
        ranks=tuple(RankHistory(rank=rank) for rank in range(3)),
    )
    complete = snapshot(status=stored)
    assert "dropped" in progress_line(complete)
    assert "not connected" not in drawn(complete, 80)
    partial = snapshot(member(0), status=stored)
    assert "dropped" not in progress_line(partial)
    assert "not connected: workers 1-2" in drawn(partial, 80)


def test_the_summary_counts_the_aggregators_crashes():
    stored = JobStatus(phase="Succeeded")
    history = structs.replace(stored.aggregator.history, crashes=1, crashes_total=1)
    status = structs.replace(
        stored, aggregator=structs.replace(stored.aggregator, attempt=2, history=history)
    )
    ending = RunSummary(
        job=snapshot().job, status=status, report=None, checkpoints="out", trace="t", report_path=Path("r"),
        logs="l", resume_hint="",
    )  # fmt: skip
    console = Console(file=io.StringIO(), width=120, record=True)
    console.print(render_summary(ending))
    assert "1 crash of the aggregator" in console.export_text()


def test_the_summary_counts_the_crashes_of_removed_workers():
    job = snapshot().job
    removed = job.spec.aggregation.total
    ranks = (RankHistory(rank=0, crashes_total=4), RankHistory(rank=removed, crashes_total=2))
    ending = RunSummary(
        job=job, status=JobStatus(phase="Succeeded", ranks=ranks), report=None, checkpoints="out", trace="t",
        report_path=Path("r"), logs="l", resume_hint="",
    )  # fmt: skip
    console = Console(file=io.StringIO(), width=120, record=True)
    console.print(render_summary(ending))
    assert f"6 crashes of workers 0, {removed}" in console.export_text()


def test_the_summary_gives_the_remedy_of_a_failure_once():
    remedy = "take the rank from RANK"
    shot = snapshot(remarks=(Remark("SameRank", "rank 1 gave its sampler the rank 0", remedy),))
    failed = JobCondition(
        type="Failed", status="True", reason="ProgramRefused", message=f"same data; {remedy}"
    )
    ending = RunSummary(
        job=shot.job, status=JobStatus(phase="Failed", progress=shot.aggregator, conditions=(failed,)),
        report=None, checkpoints="out", trace="t", report_path=Path("r"), logs="l", resume_hint="",
    )  # fmt: skip
    console = Console(file=io.StringIO(), width=200, record=True)
    console.print(render_summary(ending))
    text = console.export_text()
    assert "gave its sampler" in text
    assert text.count("the rank from RANK") == 1
