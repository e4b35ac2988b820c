"""Explains a local job's state, for `backupsync explain`."""

import time
from collections.abc import Iterable, Iterator, Sequence

from msgspec import structs

from backupsync import reasons
from backupsync.formatting import format_count
from backupsync.lifecycle.job.job_time import job_time
from backupsync.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION
from backupsync.lifecycle.state import descriptions
from backupsync.lifecycle.state.straggler_status import applied_rule
from backupsync.lifecycle.types import JobStatus
from backupsync.spec import BackupSyncJob, StragglerRule, suggestions
from backupsync.spec.stragglers import StragglerMode
from backupsync.status_fields import AppliedRule
from backupsync.stragglers import WorkerHealth
from backupsync_client import straggler_text
from backupsync_client.formatting import chief_wait, explain_hang, job_time_lines, rule_text
from backupsync_client.local.events import Event
from backupsync_client.local.progress.status import members_of
from backupsync_client.local.state_directory import FINISHED, JobDirectory
from backupsync_client.overview import JobFacts, overview
from backupsync_client.relevance import SLOW_VERDICTS, current_breakdown, is_normal


def explain_with_overview(
    directory: JobDirectory, events: Sequence[Event], flags: str, *, everything: bool
) -> list[str]:
    """Return the overview and then the details. `everything` adds what is normal or past."""
    status = directory.read_status()
    job = directory.read_job()
    verdicts = directory.read_verdicts()
    facts = _facts_of(job, status, verdicts, events, flags)
    if status.active and directory.lock.holder() is None:
        resume = f"resume with `backupsync run {directory.read_settings().manifest_source}`"
        facts = structs.replace(facts, unattended=("`backupsync run` was killed", resume))
    if everything:
        lines = [*explain_job(directory, events, dated=True)]
    else:
        lines = [*explain_status(status, applied_rule(status, job.spec.stragglers.mode), everything=False)]
        if status.active and any(verdict.state in SLOW_VERDICTS for verdict in verdicts):
            lines += explain_stragglers(job, status, verdicts)
    return [*overview(facts), "", *lines] if lines else overview(facts)


def _facts_of(
    job: BackupSyncJob,
    status: JobStatus,
    verdicts: Sequence[WorkerHealth],
    events: Sequence[Event],
    flags: str,
) -> JobFacts:
    workers = {member.rank: member for member in members_of(status)}
    for health in verdicts:
        if health.rank in workers:
            workers[health.rank] = structs.replace(
                workers[health.rank],
                verdict=health.state,
                reason=health.reason,
                cause=health.cause,
                lost_seconds=health.lost_seconds,
            )
    progress = status.progress
    remarks = (*(progress.remarks if progress else ()), *status.remarks)
    crashes = [e.message for e in events if (e.kind, e.reason) == ("Warning", reasons.WORKER_REPLACED)]
    rule = applied_rule(status, job.spec.stragglers.mode)
    return JobFacts(
        name=job.metadata.name,
        flags=flags,
        state=status.phase,
        conditions=status.conditions,
        progress=progress,
        iterations=progress.iterations_total if progress else None,
        workers=[*workers.values()],
        warnings=[(remark.reason, remark.message) for remark in remarks],
        last_crash=crashes[-1] if crashes else "",
        script_saves=job.spec.script_owns_state,
        is_enforced=job.spec.stragglers.mode is StragglerMode.ENFORCE,
        is_paused=job.metadata.annotations.get(PAUSE_ANNOTATION) == "true",
        price_seconds=rule.price_seconds if rule else None,
        quorum_advice=suggestions.redistribution(job.spec),
    )


def _dated(line: str, at: float) -> str:
    return f"{time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(at))} {line}"


def explain_job(directory: JobDirectory, events: Iterable[Event], *, dated: bool = False) -> Iterator[str]:
    """Yield the job's conditions, its straggler history and the planner's decisions."""
    status = directory.read_status()
    job = directory.read_job()
    yield from explain_status(status, applied_rule(status, job.spec.stragglers.mode))
    yield from explain_stragglers(job, status, directory.read_verdicts())
    about_stragglers = [event for event in events if event.reason in straggler_text.STRAGGLER_EVENTS]
    lines = []
    for event in about_stragglers[-straggler_text.EVENTS_SHOWN :]:
        line = f"{event.reason}: {event.message}"
        lines.append(_dated(line, event.at) if dated else line)
    yield from lines
    lines += [condition.message for condition in status.conditions]
    for line in directory.read_explanation():
        if not any(shown.endswith(line) for shown in lines):
            decision = f"decision: {line}"
            yield _dated(decision, directory.explanation_file.stat().st_mtime) if dated else decision


def explain_stragglers(
    job: BackupSyncJob, status: JobStatus, verdicts: Sequence[WorkerHealth]
) -> Iterator[str]:
    """Yield the job's straggler detection rule and its findings."""
    if status.progress is not None and status.progress.virtual is not None:
        yield "straggler detection is off in virtual time (the simulated clock of --virtual)"
        return
    if not verdicts:
        return
    rate = status.progress.rate if status.progress is not None else 0.0
    paused = job.metadata.annotations.get(PAUSE_ANNOTATION) == "true"
    aggregation = job.spec.aggregation
    rule = job.spec.stragglers
    if (applied := applied_rule(status, rule.mode)) is not None:
        yield rule_text(applied)
    if status.straggler_rule.rule is StragglerRule.BREAK_EVEN:
        price = status.stragglers.break_even.price
        yield from straggler_text.describe_break_even(rule, aggregation.total, price, paused=paused)
    else:
        yield from straggler_text.describe_detection(
            rule, aggregation.workers, aggregation.backup_workers, rate, paused=paused
        )
    if status.phase not in FINISHED and descriptions.can_detect(
        rule, aggregation.total, status.straggler_rule.rule
    ):
        yield from straggler_text.describe_health(
            straggler_text.RankHealth(v.rank, v.attempt, v.state, v.reason) for v in verdicts
        )


def explain_status(
    status: JobStatus, rule: AppliedRule | None = None, *, everything: bool = True
) -> Iterator[str]:
    """Yield the conditions, the aggregator's state, crashes and rejected peers."""
    if everything:
        yield f"the job's state is {status.phase}"
    yield from explain_hang(status.progress, active=status.active and everything)
    breakdown = status.progress.time_breakdown if status.progress else None
    if not everything:
        breakdown = current_breakdown(breakdown, members_of(status), has_ended=not status.active)
    yield from job_time_lines(job_time(status), breakdown, rule)
    for condition in status.conditions:
        if is_normal(condition, is_local=True) and not everything:
            continue
        message = f": {condition.message}" if condition.message else ""
        yield f"condition {condition.type}={condition.status} ({condition.reason}){message}"
    if (progress := status.progress) is not None:
        where = (
            f"the aggregator (attempt {progress.epoch}) is in phase {progress.phase} at iteration "
            f"{progress.iteration}"
        )
        repeated = any(condition.message == progress.message for condition in status.conditions)
        message = "" if repeated else progress.message
        has_own_reason = progress.reason not in (reasons.NONE, *(c.reason for c in status.conditions))
        if everything or (status.active and has_own_reason):
            yield ": ".join(part for part in (where, progress.reason, message) if part)
        if status.active and (waiting := chief_wait(progress.chief)):
            yield waiting
        yield from (f"{remark.reason}: {remark.message}" for remark in progress.remarks)
        for refusal in progress.refusals:
            yield (
                f"the aggregator refused messages from {refusal.peer} {refusal.count}× ({refusal.code}): "
                f"{refusal.detail}"
            )
    yield from (f"{remark.reason}: {remark.message}" for remark in status.remarks)
    yield from _crashes(status)


def _crashes(status: JobStatus) -> Iterator[str]:
    histories = [(f"shard {h.rank}", h) for h in status.shard_histories]
    histories += [(f"worker {h.rank}", h) for h in status.ranks]
    if status.chief:
        histories.append(("the chief", status.chief.history))
    for who, history in histories:
        if history.crashes_total:
            crashes = format_count(history.crashes_total, "crash")
            counted = f", {history.crashes} counted toward backoffLimit" if history.crashes else ""
            yield f"{who}: {crashes}{counted}; started {format_count(history.attempts, 'time')}"
    if status.group.restarts:
        yield (
            f"{format_count(status.group.restarts, 'restart')} of all workers counted toward backoffLimit; "
            "`backupsync events` gives the causes"
        )
    if status.aggregator.history.crashes:
        yield f"the aggregator has had {format_count(status.aggregator.history.crashes, 'crash')} in a row"
