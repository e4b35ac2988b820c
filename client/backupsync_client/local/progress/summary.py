"""The summary at the end of a run: outcome, metrics, timing, workers and output files."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from msgspec import UNSET, Struct
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from backupsync import reasons
from backupsync.analysis.memory_needs import ContainerMemory
from backupsync.checkpoints.layout import AVERAGED, BEST, MODEL
from backupsync.ddp.totals import describe_saving
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.reasons import Remark
from backupsync.report import Report
from backupsync.report.comparison import RECENT_LOSS, Result
from backupsync.report.model import WorkerReport
from backupsync.runtime.file_status import exists
from backupsync.runtime.formatting import format_count, name_workers, percent
from backupsync.spec import BackupSyncJob
from backupsync.spec.store_urls import is_store_url
from backupsync_client.formatting import clock, count, format_metric, seconds
from backupsync_client.job_details import recovery_remedy
from backupsync_client.local.progress.details import stored_details
from backupsync_client.local.state_directory import failure_of, has_checkpoint, latest_checkpoint
from backupsync_client.relevance import current_breakdown, without_minor_remedies
from backupsync_client.status_view import WrappedFields, device_line, heading, render_job_time

_MAX_WORKER_ROWS = 40
_STOPPED_SCRIPT = (
    "stopping the job also ends the script's training loop, so the code after the loop runs with an "
    "unfinished model and may be killed; put code that saves a result under `if session.succeeded:`"
)


class RunSummary(Struct, frozen=True, kw_only=True):
    """Everything that the summary of a run shows."""

    job: BackupSyncJob
    status: JobStatus
    report: Report | None
    checkpoints: str
    trace: str
    report_path: Path
    logs: str
    resume_hint: str
    flags: str = "--local"
    """The options with which suggested commands find the job: `--local`, and maybe `--state-dir`."""


def render_summary(summary: RunSummary) -> RenderableType:
    """Render what `backupsync run` prints at its end: the outcome, metrics, workers and output files."""
    parts: list[RenderableType] = [_headline(summary)]
    details = stored_details(summary.job, summary.status, pid=None, manifest="")
    job = details.job
    remedy = recovery_remedy(details)
    rule = job.straggler_rule
    time = job.job_time
    if report := _usable_report(summary):
        parts += [_metrics(report), _workers(report)]
        parts += _idle_workers(report, summary.job.spec.aggregation.total)
        parts += _missing_workers(report)
        parts += _data_shards(report)
        breakdown = current_breakdown(report.time_breakdown or None, job.ranks, time)
        parts += render_job_time(time, breakdown and without_minor_remedies(breakdown), rule, remedy)
        backups = report.final_backups
        balanced = any(worker.batch_size for worker in report.workers)  # such a job skips no passes
        ddp = report.ddp
        if ddp and (backups or ddp.saved_seconds) and not balanced:
            parts.append(Text(describe_saving(ddp.saved_seconds, ddp.seconds, backups, ddp.work_left_out)))
    else:
        measured = summary.status.progress.time_breakdown if summary.status.progress else None
        parts += render_job_time(time, current_breakdown(measured, job.ranks, time), rule, remedy)
    parts += _untrained(summary)
    parts += _crashes(summary.status, has_remedy=bool(remedy))
    parts += device_line(summary.status.progress.members if summary.status.progress else ())
    parts += _notes(summary)
    spec = summary.job.spec
    joins = spec.program.script and not spec.is_ddp
    if joins and summary.status.phase not in ("Succeeded", "Failed"):
        parts.append(_labelled("note", _STOPPED_SCRIPT))
    parts += _cluster_memory(summary)
    parts += [_labelled(name, place) for name, place in _output_paths(summary)]
    return Group(*parts)


def _usable_report(summary: RunSummary) -> Report | None:
    report = summary.report
    return report if report and report.iterations and not _is_trace_cut(summary) else None


def _is_trace_cut(summary: RunSummary) -> bool:
    """Whether the trace could not be written to the end, so that its figures are not those of the run."""
    progress = summary.status.progress
    if summary.report is None or progress is None or progress.iteration <= summary.report.iterations:
        return False
    has_warned = any(remark.reason == reasons.TRACE_INCOMPLETE for remark in progress.remarks)
    return has_warned or summary.status.phase == "Succeeded"


def _untrained(summary: RunSummary) -> list[Text]:
    progress = summary.status.progress
    untrained = progress.untrained if progress else None
    if (report := _usable_report(summary)) and report.ddp:
        untrained = report.ddp.untrained
    return [Text(untrained.describe())] if untrained else []


def _headline(summary: RunSummary) -> Text:
    status = summary.status
    phase = status.phase if status.phase in ("Succeeded", "Failed") else "Stopped"
    text = heading(summary.job.metadata.name, phase)
    # The trace includes the last iterations even if the aggregator stopped responding.
    if summary.report and not _is_trace_cut(summary):
        iterations = summary.report.iterations
    elif status.progress:
        iterations = status.progress.iteration
    else:
        iterations = 0
    text.append(f"  after {format_count(iterations, 'iteration')}")
    if (steps := summary.job.spec.aggregation.steps) > 1:
        text.append(f" of {steps} local steps")
    if summary.report and summary.report.inherited:
        text.append(f", of which {count(summary.report.inherited.iterations)} are its source's")
    if summary.report and _is_trace_cut(summary):
        traced = format_count(summary.report.iterations, "iteration")
        text.append(f"\nthe trace and the report are incomplete: they end after {traced}", "yellow")
    if status.evaluation_problem and not any(
        r.reason == reasons.EVALUATIONS_MISSING for r in _remarks(summary)
    ):
        message = status.evaluation_problem.strip().splitlines()[-1]
        text.append(f"\nthe latest evaluation has no result: {message}", "yellow")
    if phase == "Stopped":
        return text.append(f"; {summary.resume_hint}").append(_resume_point(summary, iterations))
    for condition in status.conditions:
        if condition.type == phase and condition.status == "True" and condition.reason != reasons.COMPLETED:
            text.append(f"\n{condition.reason}: {condition.message}")
    return text


def _resume_point(summary: RunSummary, iterations: int) -> Text:
    progress = summary.status.progress
    if summary.job.spec.is_ddp:
        return Text()
    if is_store_url(summary.checkpoints):
        saved = progress.checkpoint_iteration if progress else None
    else:
        saved = latest_checkpoint(Path(summary.checkpoints))
    where = "start from the beginning" if saved is None else f"resume at iteration {count(saved)}"
    lost = iterations - (saved or 0)
    if lost <= 0:
        return Text()
    why = "it stopped before it wrote another checkpoint"
    if any(remark.reason == reasons.CHECKPOINTS_MISSING for remark in _remarks(summary)):
        why = "its last checkpoint could not be written, as the note below says"
    return Text(f"\nthe job will {where}, and lose {format_count(lost, 'iteration')}: {why}", "yellow")


def _notes(summary: RunSummary) -> Iterator[Text]:
    """Yield a line for each of the run's warnings, without a remedy that its failure has already given."""
    failure = failure_of(summary.status)
    for remark in _remarks(summary):
        is_repeated = failure is not None and remark.remedy in failure.message
        yield _labelled("note", remark.fact if is_repeated else remark.message, "yellow")


def _remarks(summary: RunSummary) -> Sequence[Remark]:
    """Return the run's warnings from its report, and from its status if the report lacks iterations."""
    last = summary.status.progress.remarks if summary.status.progress is not None else ()
    if report := _usable_report(summary):
        remarks = report.remarks
    else:
        traced = summary.report.remarks if summary.report is not None else ()
        remarks = list({r.reason: r for r in (*last, *traced, *summary.status.remarks)}.values())
    if reasons.TORCH_NOT_TESTED in summary.status.remarked:  # an event has already shown this warning
        remarks = [remark for remark in remarks if remark.reason != reasons.TORCH_NOT_TESTED]
    return remarks


def _metrics(report: Report) -> RenderableType:
    final = WrappedFields()
    text = Text()
    result = Result.of_report(report).with_labels()
    for name in sorted(result.metrics, key=lambda name: (name != RECENT_LOSS, name)):
        final.add(name, format_metric(result.metrics[name], result.measured_at.get(name)), "bold")
    for name in result.missing:
        final.add(name, "no result", "yellow")
    if (times := report.iteration_seconds) is not None:
        text.append("iteration ", "dim")
        text.append(f"p50 {seconds(times.p50)}  p90 {seconds(times.p90)}  p99 {seconds(times.p99)}")
        if (ideal := report.ideal_seconds) is not None:
            text.append("   p50 without overhead ", "dim").append(seconds(ideal.p50))
    text.append("   virtual time " if report.virtual else "   wall time ", "dim")
    text.append(clock(report.wall_seconds))
    rate = report.examples_per_second
    if report.resumes and not report.virtual:
        text.append(f" ({clock(result.wall_seconds)} without pauses)")
    if report.counts_examples:
        text.append("   examples/s ", "dim").append(f"{rate:,.0f}" if rate >= 10 else f"{rate:.2g}")
    return Group(final, text) if result.metrics or result.missing else Group(text)


def _workers(report: Report) -> RenderableType:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", show_edge=False)
    refused = any(worker.refused for worker in report.workers)
    skipped = any(worker.skipped for worker in report.workers)
    rows = [
        _worker_cells(worker, refused=refused, skipped=skipped)
        for worker in report.workers[:_MAX_WORKER_ROWS]
    ]
    if any(worker.batch_size for worker in report.workers):
        for row, worker in zip(rows, report.workers, strict=False):
            row["batch size"] = str(worker.batch_size or "–")
    for title in rows[0] if rows else ():
        table.add_column(title, justify="right", no_wrap=True)
    for row in rows:
        table.add_row(*row.values())
    if len(report.workers) <= _MAX_WORKER_ROWS:
        return table
    return Group(
        table, Text(f"… and {len(report.workers) - _MAX_WORKER_ROWS} more; see the report", style="dim")
    )


def _worker_cells(worker: WorkerReport, *, refused: bool, skipped: bool) -> dict[str, str]:
    if worker.passes is UNSET or worker.skipped is UNSET:
        counts = {"accepted": count(worker.accepted), "dropped": count(worker.dropped)}
        if refused:
            counts["refused"] = count(worker.refused)
        compute = "compute p50"
    elif not skipped:
        counts = {"backward passes": count(worker.passes)}
        compute = "compute p50"
    else:
        compute = "estimated compute p50"  # with the passes that were skipped
        share = percent(worker.skipped / max(1, worker.passes))
        counts = {"backward passes": count(worker.passes), "skipped": count(worker.skipped), "share": share}
    return {"worker": str(worker.rank), **counts, compute: seconds(worker.compute_seconds_p50)}


def _idle_workers(report: Report, total: int) -> Iterator[Text]:
    if idle := set(range(total)) - {worker.rank for worker in report.workers}:
        who = name_workers(idle)
        yield Text(f"{who} sent no gradient before the run ended", style="dim")


def _missing_workers(report: Report) -> Iterator[Text]:
    if not (redistribution := report.redistribution):
        return
    usual_seconds = redistribution.usual_mean_seconds
    comparison = "" if usual_seconds is None else f" instead of {seconds(usual_seconds)}"
    yield Text(
        f"workers were missing in {count(redistribution.iterations)} of "
        f"{format_count(report.own_iterations, 'iteration')}, which took "
        f"{seconds(redistribution.mean_seconds)} on average{comparison}",
        style="yellow",
    )


def _data_shards(report: Report) -> Iterator[Text]:
    if not (shards := report.data_shards) or not shards.handovers:
        return
    inexact = f" ({count(shards.inexact_handovers)} inexact)" if shards.inexact_handovers else ""
    extremes = dict.fromkeys(f"{share:.1%}" for share in (min(shards.shares), max(shards.shares)))
    yield Text(
        f"{format_count(len(shards.shares), 'data shard')} had {' to '.join(extremes)} of the examples each, "
        f"after {format_count(shards.handovers, 'handover')}{inexact}",
        style="dim",
    )


def _crashes(status: JobStatus, *, has_remedy: bool) -> Iterator[Text]:
    """Yield a line that counts all crashes, also before the first update and of removed workers."""
    counts = []
    if crashes := {worker.rank: worker.crashes_total for worker in status.ranks if worker.crashes_total}:
        counts.append(f"{format_count(sum(crashes.values()), 'crash')} of {name_workers(crashes)}")
    if aggregator_crashes := status.aggregator.history.crashes_total:
        counts.append(f"{format_count(aggregator_crashes, 'crash')} of the aggregator")
    if shard_crashes := sum(shard.crashes_total for shard in status.shard_histories):
        counts.append(f"{format_count(shard_crashes, 'crash')} of shards")
    if counts:
        hint = "" if has_remedy else "; `backupsync events` has the causes"  # the remedy says so too
        yield _labelled("crashes", f"{', '.join(counts)}{hint}")


def _labelled(name: str, message: str, style: str = "") -> Text:
    return Text.assemble((f"{name:<12}", style or "dim"), (message, style), overflow="fold")


def _cluster_memory(summary: RunSummary) -> list[Text]:
    needs = summary.status.memory_needs
    if needs is None or needs.is_tiny:
        return []
    spec = summary.job.spec
    if all(ContainerMemory.in_spec(spec, role).covers(size) for role, size in needs.by_role.items()):
        return []
    templates = " and ".join(f"spec.{role}.template" for role in needs.by_role)
    return [_labelled("memory", f"on a cluster, {needs.describe()}; request that in {templates}")]


def _output_paths(summary: RunSummary) -> Iterator[tuple[str, str]]:
    if not summary.job.spec.is_ddp:
        yield from _model_paths(summary)
    if summary.report is not None:
        yield "report", str(summary.report_path)
        yield "trace", summary.trace
    yield "logs", summary.logs
    if summary.job.spec.is_ddp:
        command = f"backupsync logs {summary.job.metadata.name} {summary.flags} --all"
        yield "", f"for the output of all ranks: {command}"


def _model_paths(summary: RunSummary) -> Iterator[tuple[str, str]]:
    checkpoints = Path(summary.checkpoints)
    is_trained = summary.status.trained  # otherwise, the model files are those of an earlier run
    note = ""
    if (progress := summary.status.progress) and progress.best:
        yield "best", f"{summary.checkpoints}/{BEST}  ({progress.best})"
        if progress.best.iteration < progress.iteration:
            note = "  (the last model, not the best)"
    if is_trained and exists(checkpoints / MODEL):
        yield "model", f"{checkpoints / MODEL}{note}"
    if is_trained and exists(checkpoints / AVERAGED):
        evaluated = summary.report is not None and summary.report.evaluations
        yield "average", f"{checkpoints / AVERAGED}{'  (used for evaluation)' if evaluated else ''}"
    if is_store_url(summary.checkpoints) and is_trained:
        yield "model", f"{summary.checkpoints}/{MODEL}{note}"
    if is_store_url(summary.checkpoints):
        if summary.status.begun:
            yield "checkpoints", summary.checkpoints
    elif summary.status.phase != "Succeeded" and has_checkpoint(summary.checkpoints):
        yield "checkpoints", summary.checkpoints
