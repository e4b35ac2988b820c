"""The text of `backupsync explain`, for a local job and for one on a cluster."""

from collections.abc import Iterator, Sequence
from typing import Final

from backupsync.formatting import format_count
from backupsync.lifecycle.state.descriptions import can_detect
from backupsync.reasons import groups
from backupsync.spec.stragglers import StragglerRule, StragglerSpec
from backupsync.status_fields import Chief, Member, Progress, Shard
from backupsync_client import straggler_text
from backupsync_client.formatting import explain_hang, job_time_lines, rule_text
from backupsync_client.job_details import JobDetails
from backupsync_client.job_types import Decision, Event, Job
from backupsync_client.overview import overview
from backupsync_client.relevance import SLOW_VERDICTS, is_normal

_WARNINGS: Final = 8
"""How many of the latest warning events are shown."""
_DECISIONS: Final = 8
"""How many of the operator's latest decisions are shown."""
_START_PROBLEMS: Final = frozenset(entry.reason for entry in groups.PODS.entries)
_BACK_OFF: Final = "Back-off pulling image"


def explain(details: JobDetails, *, everything: bool) -> list[str]:
    """Return the overview and then the details. `everything` adds what is normal or past."""
    lines = detail_lines(details, everything=everything)
    return [*overview(details), "", *lines] if lines else overview(details)


def detail_lines(details: JobDetails, *, everything: bool = True) -> list[str]:
    """Return what follows the overview, the most informative lines first."""
    job = details.job
    lines = [*explain_status(details, everything=everything)]
    lines += [f"{remark.reason}: {remark.message}" for remark in job.remarks]
    if details.metrics is not None and details.metrics.virtual is not None:
        if everything:
            lines.append("straggler detection is off in virtual time (the simulated clock of --virtual)")
    elif everything or any(member.verdict in SLOW_VERDICTS for member in job.ranks):
        lines += explain_stragglers(job)
    lines += details.notes
    events = details.events if everything else _current_events(job, details.events)
    lines += explain_events([event for event in events if not _is_duplicate(event, lines)])
    if everything:
        for decision in _decisions(job, lines, details.events):
            at = f"{decision.time:%Y-%m-%d %H:%M:%S} UTC " if decision.time else ""
            lines.append(f"{at}{'decision' if details.local else 'operator decision'}: {decision.text}")
    return lines


def explain_status(details: JobDetails, *, everything: bool = True) -> Iterator[str]:
    """Yield the lines derived from the job's status."""
    job = details.job
    is_stale = details.unattended is not None or bool(details.age_warning)
    qualifier = "last recorded " if is_stale and job.observed_generation > 0 else ""
    if everything or job.deleting:
        yield f"the job's {qualifier}state is {job.state}" + ("; it is being deleted" if job.deleting else "")
    if details.unattended is not None and everything:
        yield "; ".join(details.unattended)
    elif details.age_warning:
        yield details.age_warning
    elif 0 < job.observed_generation < job.generation:
        yield f"the operator has not reconciled the latest change yet (generation {job.generation})"
    yield from explain_hang(job.progress, active=job.state == "Running" and everything)
    measured = job.progress.time_breakdown if job.progress else None
    yield from job_time_lines(job.job_time, measured if everything else details.breakdown, job.straggler_rule)
    for condition in job.conditions:
        if everything or not is_normal(condition, is_local=details.local is not None):
            message = f": {condition.message}" if condition.message else ""
            yield f"{qualifier}condition {condition.type}={condition.status} ({condition.reason}){message}"
    if job.suspend:
        yield f"spec.runPolicy.suspend is true: resume with `backupsync resume {job.name} {details.flags}`"
    yield from _histories(job)


def explain_stragglers(job: Job) -> Iterator[str]:
    """Yield the straggler detection rule of an unfinished job, and its findings."""
    assessed = [member for member in job.ranks if member.verdict]
    applied = job.straggler_rule
    if applied is not None and not job.finished:
        yield rule_text(applied)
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
    yield from straggler_text.describe_health(
        straggler_text.RankHealth(m.rank, m.attempt, m.verdict, m.reason) for m in assessed
    )


def _with_window_in_use(rule: StragglerSpec, progress: Progress | None) -> tuple[StragglerSpec, list[str]]:
    """Return the rule with the aggregator's window, and a line if that may not be the spec's."""
    if progress is None:
        return rule, []
    if progress.window_seconds is None:
        return rule, [
            "stragglers: the aggregator or the operator is of an older version, so an edit of "
            "stragglers.window takes effect only when the job is suspended and resumed"
        ]
    used = {"iterations": progress.window_iterations, "seconds": progress.window_seconds}
    window = rule.window.model_copy(update=used)
    pending = (window.iterations, window.seconds) != (rule.window.iterations, rule.window.seconds)
    notes = ["stragglers: the aggregator has not confirmed the edit of stragglers.window yet"]
    return rule.model_copy(update={"window": window}), notes if pending else []


def _current_events(job: Job, events: Sequence[Event]) -> list[Event]:
    """Leave out the history of stragglers, and the problems that pods had before the job became ready."""
    ready = job.condition("Ready")
    ready_at = ready.last_transition_time if ready is not None and ready.status == "True" else None
    current = []
    for event in events:
        is_earlier = ready_at is not None and event.time is not None and event.time < ready_at
        is_resolved = is_earlier and (event.object.startswith("Pod/") or event.reason in _START_PROBLEMS)
        repeats_ready = ready is not None and event.reason == ready.reason
        if not is_resolved and not repeats_ready and event.reason not in straggler_text.STRAGGLER_EVENTS:
            current.append(event)
    return current


def _decisions(job: Job, lines: Sequence[str], events: Sequence[Event]) -> list[Decision]:
    """Return the latest decisions that `lines` do not already give."""
    shown = "\n".join(lines)
    messages = tuple(event.message for event in events if event.message and event.message in shown)
    decisions = [
        decision
        for decision in job.decisions
        if not decision.text.endswith(messages) and not any(line.endswith(decision.text) for line in lines)
    ]
    return decisions[-_DECISIONS:]


def _is_duplicate(event: Event, lines: Sequence[str]) -> bool:
    """Whether an event repeats a line. The kubelet reports a missing image in four different events."""
    if any(event.message in line for line in lines):
        return True
    if event.message.startswith("Failed to pull image"):  # on old kubelets only this one has the cause
        return any("ErrImagePull: " in line for line in lines)
    about_image = event.message.startswith(("Error: ErrImagePull", "Error: ImagePullBackOff", _BACK_OFF))
    return about_image and any("ImagePull" in line for line in lines)


def explain_events(events: Sequence[Event]) -> Iterator[str]:
    """Yield the straggler events, then the latest warnings, grouping identical ones."""
    about_stragglers = [e for e in events if e.reason in straggler_text.STRAGGLER_EVENTS]
    for event in about_stragglers[-straggler_text.EVENTS_SHOWN :]:
        at = f"{event.time:%H:%M:%S} " if event.time else ""
        yield f"{at}{event.reason}: {event.message}"
    others = (e for e in events if e not in about_stragglers)
    warnings = [e for e in others if e.kind == "Warning" and not e.message.startswith("Startup probe")]
    by_message: dict[tuple[str, str], list[Event]] = {}
    for event in warnings:
        by_message.setdefault((event.reason, event.message), []).append(event)
    for (reason, message), repeats in list(by_message.items())[-_WARNINGS:]:
        count = sum(event.count for event in repeats)
        count_text = f" ({count}×)" if count > 1 else ""
        about = first_and_count(list(dict.fromkeys(event.object for event in repeats)))
        yield f"event {about}: {reason}: {message}{count_text}"


def first_and_count(objects: Sequence[str]) -> str:
    """Name the first object, and count the others."""
    first, *others = objects
    return f"{first} and {len(others)} more" if others else first


def _histories(job: Job) -> Iterator[str]:
    for member in job.ranks:
        yield from _history(f"worker {member.rank}", member, member.crashes)
    for shard in job.shards:
        yield from _history(f"shard {shard.index}", shard)
    if job.chief is not None:
        yield from _history("the chief", job.chief)
    crashes = job.aggregator.crashes
    losses = job.aggregator.losses
    if crashes or losses:
        yield (
            f"the aggregator has had {format_count(crashes, 'crash')} and "
            f"{format_count(losses, 'disruption')}"
        )


def _history(who: str, replica: Member | Shard | Chief, counted: int = 0) -> Iterator[str]:
    """Yield the failures of a worker, shard or chief, if any; `counted` crashes count toward the limit."""
    counts = {
        format_count(replica.crashes_total, "crash"): replica.crashes_total,
        f"{counted} counted toward backoffLimit": counted,
        format_count(replica.losses, "disruption"): replica.losses,
        format_count(replica.evictions, "eviction"): replica.evictions,
    }
    if summary := ", ".join(text for text, count in counts.items() if count):
        pod = f" (now pod {replica.pod})" if replica.pod else ""
        yield f"{who}{pod}: {summary}"
