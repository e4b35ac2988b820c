"""Explains a local job's state, for `backupsync explain`."""

from collections.abc import Iterable, Iterator, Sequence

from backupsync.formatting import format_count
from backupsync.lifecycle import descriptions
from backupsync.lifecycle.job_time import job_time
from backupsync.lifecycle.straggler_remediation import PAUSE_ANNOTATION
from backupsync.lifecycle.straggler_status import applied_rule
from backupsync.lifecycle.types import JobStatus
from backupsync.spec import BackupSyncJob, StragglerRule
from backupsync.status_fields import AppliedRule
from backupsync.stragglers import WorkerHealth
from backupsync_client.formatting import chief_wait, explain_waiting, job_time_lines, rule_text
from backupsync_client.local.events import Event
from backupsync_client.local.state_directory import FINISHED, JobDirectory


def explain_job(directory: JobDirectory, events: Iterable[Event]) -> Iterator[str]:
    """Yield the job's conditions, its straggler history and the planner's decisions."""
    status = directory.read_status()
    job = directory.read_job()
    yield from explain_status(status, applied_rule(status, job.spec.stragglers.mode))
    yield from explain_stragglers(job, status, directory.read_verdicts())
    about_stragglers = [event for event in events if event.reason in descriptions.STRAGGLER_EVENTS]
    lines = [f"{event.reason}: {event.message}" for event in about_stragglers[-descriptions.EVENTS_SHOWN :]]
    yield from lines
    lines += [condition.message for condition in status.conditions]
    for line in directory.read_explanation():
        if not any(shown.endswith(line) for shown in lines):
            yield f"decision: {line}"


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
        yield from descriptions.describe_break_even(rule, aggregation.total, price, paused=paused)
    else:
        yield from descriptions.describe_detection(
            rule, aggregation.workers, aggregation.backup_workers, rate, paused=paused
        )
    if status.phase not in FINISHED and descriptions.can_detect(
        rule, aggregation.total, status.straggler_rule.rule
    ):
        yield from descriptions.describe_health(
            descriptions.RankHealth(v.rank, v.attempt, v.state, v.reason) for v in verdicts
        )


def explain_status(status: JobStatus, rule: AppliedRule | None = None) -> Iterator[str]:
    """Yield the conditions, the aggregator's state, crashes and rejected peers."""
    yield f"the job's state is {status.phase}"
    yield from explain_waiting(status.progress, active=status.active)
    yield from job_time_lines(job_time(status), rule)
    for condition in status.conditions:
        message = f": {condition.message}" if condition.message else ""
        yield f"condition {condition.type}={condition.status} ({condition.reason}){message}"
    if (progress := status.progress) is not None:
        where = (
            f"the aggregator (attempt {progress.epoch}) is in phase {progress.phase} at iteration "
            f"{progress.iteration}"
        )
        repeated = any(condition.message == progress.message for condition in status.conditions)
        message = "" if repeated else progress.message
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
