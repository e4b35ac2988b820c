"""The text of `backupsync explain`, for a local job and for one on a cluster."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.planner.lifecycle.state.descriptions import can_detect
from backupsync.protocol.status_fields import Member, Progress, Shard
from backupsync.reasons import groups
from backupsync.runtime.formatting import first_and_last_line, format_count
from backupsync.spec.job import KIND
from backupsync.spec.stragglers import StragglerRule, StragglerSpec
from backupsync_client import straggler_text
from backupsync_client.formatting import hang_text, job_time_lines, without_repeated_ending
from backupsync_client.job_details import JobDetails
from backupsync_client.job_types import Condition, Decision, Event, Job
from backupsync_client.overview import Answer, answer_for, overview
from backupsync_client.relevance import SLOW_VERDICTS, is_normal

_MAX_WARNINGS_SHOWN: Final = 8
_MAX_DECISIONS_SHOWN: Final = 8
_START_PROBLEMS: Final = frozenset(entry.reason for entry in groups.PODS.entries)
_RECENT: Final = timedelta(minutes=10)
"""The age at which an event from before the last change of Ready is hidden, except with `--all`."""
_READY_REASONS: Final = {"FailedScheduling": reasons.UNSCHEDULABLE}
"""The reason of the Ready condition that reports the same problem as an event, which is shown once."""
_BACK_OFF: Final = "Back-off pulling image"


def explain(details: JobDetails, *, everything: bool) -> list[str]:
    """Return an overview of the job, and then what is unusual now, or else `everything`."""
    lines = detail_lines(details) if everything else _lines_beyond(answer_for(details), details)
    return [*overview(details), "", *lines] if lines else overview(details)


def detail_lines(details: JobDetails) -> list[str]:
    """Return every detail that `backupsync explain` has about a job, as lines, the most informative first."""
    job = details.job
    lines = [*explain_status(details), *(f"{remark.reason}: {remark.message}" for remark in job.remarks)]
    if details.metrics is not None and details.metrics.virtual is not None:
        lines.append("straggler detection is off in virtual time (the simulated clock of --virtual)")
    else:
        lines += explain_stragglers(job)
    lines += details.notes
    lines += explain_events([event for event in details.events if not _is_duplicate(event, lines)])
    for decision in _decisions(job, lines, details.events):
        who = "decision" if details.local else "operator decision"
        lines.append(f"{_dated(decision.time)}{who}: {decision.text}")
    return lines


def _lines_beyond(answer: Answer, details: JobDetails) -> list[str]:
    job = details.job
    breakdown = details.breakdown
    findings = breakdown.findings if breakdown is not None else ()
    stated = [finding for finding in findings if answer.is_repeated_by(finding)]
    conditions = [c for c in job.conditions if not is_normal(c, is_local=details.local is not None)]
    if any(isinstance(fact, Member) for fact in answer.covers):  # this condition only names the slow workers
        conditions = [condition for condition in conditions if condition.type != "StragglersPresent"]
    conditions = [condition for condition in conditions if not answer.is_repeated_by(condition)]
    lines = [*_about_the_status(details), *_about_the_job(details, breakdown, conditions, stated)]
    lines += [f"{r.reason}: {r.message}" for r in job.remarks if not answer.is_repeated_by(r)]
    if not job.finished:
        named = {rank for finding in findings for rank in finding.ranks}
        slow = (w for w in job.ranks if w.verdict in SLOW_VERDICTS and not answer.is_repeated_by(w))
        lines += straggler_text.describe_health(
            worker for worker in slow if job.ddp or worker.rank not in named
        )
    lines += details.notes
    said = [answer.shown_why, *lines]
    events = [event for event in _current_events(details) if not _is_duplicate(event, said)]
    return [*lines, *_without_repeated_endings(explain_events(events), answer.shown_why)]


def _without_repeated_endings(event_lines: Iterable[str], why: str) -> Iterator[str]:
    """Shorten the lines that end like the overview's `why`, or like the last unshortened one."""
    last_whole_line = ""
    for line in event_lines:
        shortened = without_repeated_ending(line, why, 'the rest is as in the line "why"')
        if shortened == line:
            shortened = without_repeated_ending(line, last_whole_line)
        if shortened == line:
            last_whole_line = line
        yield shortened


def explain_status(details: JobDetails) -> Iterator[str]:
    """Yield the lines of `explain --all` that come from a job's status, such as its state and conditions."""
    job = details.job
    yield f"the job's {_qualifier(details)}state is {job.state}"
    if details.unattended is not None:
        yield "; ".join(details.unattended)
    yield from _about_the_status(details)
    if job.progress and job.state == "Running" and (hang := hang_text(job.progress)):
        yield hang
        if job.progress.hang and job.progress.hang.remedy:
            yield f"      remedy: {job.progress.hang.remedy}"
    yield from _about_the_job(details, job.progress.time_breakdown if job.progress else None, job.conditions)


def _qualifier(details: JobDetails) -> str:
    is_stale = details.unattended is not None or bool(details.age_warning)
    return "last recorded " if is_stale and details.job.observed_generation > 0 else ""


def _about_the_status(details: JobDetails) -> Iterator[str]:
    job = details.job
    if job.deleting:
        yield "the job is being deleted"
    if details.age_warning:
        yield details.age_warning
    elif details.unattended is None and 0 < job.observed_generation < job.generation:
        yield f"the operator has not reconciled the latest change yet (generation {job.generation})"


def _about_the_job(
    details: JobDetails,
    breakdown: TimeBreakdown | None,
    conditions: Iterable[Condition],
    stated: Collection[Finding] = (),
) -> Iterator[str]:
    job = details.job
    yield from job_time_lines(job.job_time, breakdown, job.straggler_rule, omit=stated)
    if job.progress and job.progress.untrained:
        yield job.progress.untrained.describe()
    for condition in conditions:
        message = f": {condition.message}" if condition.message else ""
        name = f"{condition.type}={condition.status} ({condition.reason})"
        yield f"{_qualifier(details)}condition {name}{message}"
    if job.suspend:
        yield f"spec.runPolicy.suspend is true: resume with `backupsync resume {job.name} {details.flags}`"
    yield from _histories(job)


def _dated(at: datetime | None) -> str:
    return f"{at.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC " if at else ""


def explain_stragglers(job: Job) -> Iterator[str]:
    """Yield the lines of `explain --all` on straggler detection, and on each worker's health."""
    assessed = [member for member in job.ranks if member.verdict]
    applied = job.straggler_rule
    if applied is not None and applied.name != StragglerRule.BREAK_EVEN and not job.finished:
        # BreakEven is the default, and needs no reason.
        yield f"stragglers: the rule {applied.name} applies, because {applied.reason}"
    if job.finished or not assessed:
        return
    try:
        rule = StragglerSpec.model_validate(job.stragglers)
    except ValueError:  # a newer operator's spec; its findings are still valid
        rule = None
    workers = job.aggregation.workers
    backups = job.aggregation.backup_workers
    if rule is not None and applied is not None and applied.name == StragglerRule.BREAK_EVEN:
        price = applied.price_seconds or 0.0
        yield from straggler_text.describe_break_even(
            rule, workers + backups, price, paused=job.stragglers_paused
        )
        if not can_detect(rule, workers + backups, StragglerRule.BREAK_EVEN):
            return
    elif rule is not None:
        rate = job.progress.iterations_per_second if job.progress is not None else 0.0
        rule, notes = _with_window_in_use(rule, job.progress)
        yield from straggler_text.describe_detection(
            rule, workers, backups, rate, paused=job.stragglers_paused
        )
        yield from notes
        if not can_detect(rule, workers + backups):
            return
    yield from straggler_text.describe_health(assessed)


def _with_window_in_use(rule: StragglerSpec, progress: Progress | None) -> tuple[StragglerSpec, list[str]]:
    """Return the settings with the window that the aggregator really uses, and a note if it differs."""
    if progress is None or progress.window_seconds is None:
        return rule, []
    used = {"iterations": progress.window_iterations, "seconds": progress.window_seconds}
    window = rule.window.model_copy(update=used)
    pending = (window.iterations, window.seconds) != (rule.window.iterations, rule.window.seconds)
    notes = ["stragglers: the aggregator has not confirmed the edit of stragglers.window yet"]
    return rule.model_copy(update={"window": window}), notes if pending else []


def _current_events(details: JobDetails) -> Iterator[Event]:
    """Yield the events that are not old, resolved or reported elsewhere, each shortened to one line."""
    ready = details.job.condition("Ready")
    changed_at = None if ready is None else ready.last_transition_time
    stated = {remark.reason for remark in details.job.remarks}
    stated |= {c.reason for c in details.job.conditions if (c.type, c.status) == ("Failed", "True")}
    for event in details.events:
        is_earlier = changed_at is not None and event.time is not None and event.time < changed_at
        is_resolved = is_earlier and (event.object.startswith("Pod/") or event.reason in _START_PROBLEMS)
        is_old = is_earlier and event.time is not None and details.now - event.time > _RECENT
        repeats_ready = ready is not None and ready.reason in (event.reason, _READY_REASONS.get(event.reason))
        is_shown_elsewhere = event.reason in (*straggler_text.STRAGGLER_EVENTS, reasons.EXITED)
        if not (is_resolved or is_old or repeats_ready or event.reason in stated or is_shown_elsewhere):
            yield structs.replace(event, message=first_and_last_line(event.message))


def _decisions(job: Job, lines: Sequence[str], events: Sequence[Event]) -> list[Decision]:
    """Return the operator's latest decisions, except those that the output `lines` already show."""
    shown = "\n".join(lines)
    messages = tuple(event.message for event in events if event.message and event.message in shown)
    decisions = [
        decision
        for decision in job.decisions
        if not decision.text.endswith(messages) and not any(line.endswith(decision.text) for line in lines)
    ]
    return decisions[-_MAX_DECISIONS_SHOWN:]


def _is_duplicate(event: Event, lines: Sequence[str]) -> bool:
    """Whether `lines` already say what an event says. The four about a missing image count as one."""
    if any(event.message in line for line in lines):
        return True
    if event.message.startswith("Failed to pull image"):  # on old kubelets only this one has the cause
        return any("ErrImagePull: " in line for line in lines)
    about_image = event.message.startswith(("Error: ErrImagePull", "Error: ImagePullBackOff", _BACK_OFF))
    return about_image and any("ImagePull" in line for line in lines)


def explain_events(events: Sequence[Event]) -> Iterator[str]:
    """Yield the latest events about stragglers, then other warnings, of which equal ones share a line."""
    about_stragglers = [e for e in events if e.reason in straggler_text.STRAGGLER_EVENTS]
    for event in about_stragglers[-straggler_text.EVENTS_SHOWN :]:
        yield f"{_dated(event.time)}{event.reason}: {event.message}"
    others = (e for e in events if e not in about_stragglers)
    warnings = [e for e in others if e.kind == "Warning" and not e.message.startswith("Startup probe")]
    by_message: dict[tuple[str, str], list[Event]] = {}
    for event in warnings:
        by_message.setdefault((event.reason, event.message), []).append(event)
    for (reason, message), repeats in list(by_message.items())[-_MAX_WARNINGS_SHOWN:]:
        count = sum(event.count for event in repeats)
        count_text = f" ({count}×)" if count > 1 else ""
        about = first_and_count(list(dict.fromkeys(event.object for event in repeats)))
        where = "" if about.startswith(f"{KIND}/") else f" {about}"
        yield f"{_dated(repeats[-1].time)}event{where}: {reason}: {message}{count_text}"


def first_and_count(objects: Sequence[str]) -> str:
    """Shorten a list of names to a phrase such as "pod-a and 3 more". The list must not be empty."""
    first, *others = objects
    return f"{first} and {len(others)} more" if others else first


def _histories(job: Job) -> Iterator[str]:
    for member in job.ranks:
        yield from _history(f"worker {member.rank}", member, member.crashes)
    for shard in job.shards:
        yield from _history(f"shard {shard.index}", shard)
    crashes = job.aggregator.crashes
    losses = job.aggregator.losses
    if crashes or losses:
        yield (
            f"the aggregator has had {format_count(crashes, 'crash')} and "
            f"{format_count(losses, 'disruption')}"
        )


def _history(who: str, replica: Member | Shard, counted: int = 0) -> Iterator[str]:
    counts = {
        format_count(replica.crashes_total, "crash"): replica.crashes_total,
        f"{counted} counted toward backoffLimit": counted,
        format_count(replica.losses, "disruption"): replica.losses,
        format_count(replica.evictions, "eviction"): replica.evictions,
    }
    if summary := ", ".join(text for text, count in counts.items() if count):
        pod = f" (now pod {replica.pod})" if replica.pod else ""
        yield f"{who}{pod}: {summary}"
