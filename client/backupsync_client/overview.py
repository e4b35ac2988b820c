"""The first three lines of `explain`: how a job is doing, why, and what happens next or what to do."""

import re
import textwrap
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import to_builtins

from backupsync import reasons
from backupsync.checkpoints.layout import NOT_WRITTEN
from backupsync.formatting import format_count, format_duration, name_workers
from backupsync.lifecycle.state.descriptions import duration, on_node, truncate_middle
from backupsync.lifecycle.state.rejections import exceeded_quota
from backupsync.lifecycle.types.quota_order import RAISE_QUOTA
from backupsync.reasons import groups
from backupsync.runtime.logs import printable
from backupsync.spec import StragglerMode, suggestions
from backupsync.status_fields import Member
from backupsync.stragglers.break_even import PRICE_MULTIPLE
from backupsync.stragglers.types import DECISION
from backupsync.waiting.causes import CAUSES
from backupsync.waiting.slow_workers import LASTING_SECONDS, SlowWorker
from backupsync.waiting.totals import Finding
from backupsync_client.formatting import count
from backupsync_client.job_details import JobDetails
from backupsync_client.job_types import Condition, Job
from backupsync_client.relevance import current_breakdown, is_about_a_machine

_LONGEST_CAUSE: Final = 234
"""With its label, a cause fills at most three rows of 80 columns. `--all` has the whole message."""
_NOTABLE_SHARE: Final = 0.1
"""A cause that has cost a finished job less of its time is only listed, as runs vary by about that much."""
_LINK: Final = re.compile(r"\[([^]]+)\]\([^)]+\)")
_JOB_NAME: Final = re.compile(r"(backupsync [a-z-]+ )?\bNAME\b")
"""The placeholder in a remedy. In one of our commands, the job's flags follow it."""
_DIFFERENT_REMEDIES: Final[Mapping[str, str]] = {
    reasons.QUEUED: "wait; the job starts when its queue admits it",
    reasons.UNSCHEDULABLE: "it starts once its pods fit; add or free nodes, or correct its requests, "
    "selectors or volumes",
    reasons.PENDING_DEADLINE_EXCEEDED: "remove what kept the pods from starting, and submit the job again",
    reasons.CANNOT_WRITE: "give the job a writable checkpoint directory of its own with enough space, and "
    "start it again",
    reasons.PROGRAM_BROKEN: "fix the program or its input, and start the job again",
    reasons.PROGRAM_REFUSED: "fix the program or the manifest, and start the job again",
    reasons.SCRIPT_FAILED: "fix the script, and start the job again; --resume continues from its checkpoint",
    reasons.JOINING: "wait; if this lasts, read `backupsync logs NAME --all`",
    reasons.AGGREGATOR_NOT_READY: "wait; if this lasts, read `backupsync logs NAME --aggregator`",
    reasons.BELOW_QUORUM: "`backupsync events NAME` says why workers are missing; a running job replaces "
    "them",
    reasons.REDISTRIBUTED: "nothing to do; it speeds up when they return, and `backupsync events NAME` says "
    "why they are missing",
    reasons.SHRUNK: "the missing workers are replaced; if they stay away, read `backupsync events NAME`",
    reasons.STOPPED: "repeat `backupsync run` to continue",
}
"""For the reasons whose remedy in the reference is too long here, or assumes a cluster."""
_REMEDIES: Final[Mapping[str, str]] = {
    **{entry.reason: entry.remedy for group in groups.ALL for entry in group.entries},
    **_DIFFERENT_REMEDIES,
}


class _Answer(NamedTuple):
    how: str
    """Continues a sentence that begins with the job's name."""
    why: str
    next_step: str


def overview(details: JobDetails) -> list[str]:
    """Return three lines about the job's most urgent matter."""
    job = details.job
    answer = (
        _ended(job)
        or _inactive(details)
        or _blocked(details)
        or _at_risk(details)
        or _slow(job)
        or _healthy(job)
    )
    next_step = _JOB_NAME.sub(
        lambda match: f"{match[1]}{job.name} {details.flags}" if match[1] else job.name, answer.next_step
    )
    lines = (
        f"{job.name} {answer.how}{_position(job)}",
        f"why:  {truncate_middle(_one_line(answer.why), _LONGEST_CAUSE)}",
        f"next: {_one_line(next_step)}",
    )
    return [printable(line) for line in lines]


def _condition(job: Job, kind: str, status: str) -> Condition | None:
    condition = job.condition(kind)
    return condition if condition is not None and condition.status == status else None


def _script_saves(job: Job) -> bool:
    """Whether the script writes its own files, so that `get-model` has nothing to fetch."""
    return job.ddp or job.has_chief


def _position(job: Job) -> str:
    if job.progress is None or not job.progress.iteration:
        return ""
    total = f" of {count(job.progress.iterations)}" if job.progress.iterations else ""
    return f" (iteration {count(job.progress.iteration)}{total})"


def _one_line(message: str) -> str:
    """Keep the first line, which says who failed, and the last, which ends a traceback with the error."""
    first, *rest = message.strip().splitlines() or [""]
    if not rest:
        return first
    return f"{first.removesuffix('Traceback (most recent call last):').rstrip()} … {rest[-1].strip()}"


def _remedy(reason: str) -> str:
    remedy = _LINK.sub(r"\1", _REMEDIES.get(reason, "")).removesuffix(".")
    return remedy[:1].lower() + remedy[1:] or "read `backupsync events NAME`"


def _from_condition(how: str, condition: Condition) -> _Answer:
    return _Answer(how, condition.message or condition.reason, _remedy(condition.reason))


def _from_warnings(how: str, job: Job) -> _Answer:
    """Describe the first warning. Its message begins with the fact, and is repeated in full further down."""
    warning = job.remarks[0]
    why = textwrap.shorten(warning.message, _LONGEST_CAUSE, placeholder=" …")
    return _Answer(f"{how}, with {format_count(len(job.remarks), 'warning')}", why, _remedy(warning.reason))


def _ended(job: Job) -> _Answer | None:
    if succeeded := _condition(job, "Succeeded", "True"):
        return _succeeded(job, succeeded)
    failed = _condition(job, "Failed", "True")
    if failed is None:
        return None
    answer = _from_condition("has failed", failed)
    if failed.reason == reasons.BACKOFF_LIMIT_EXCEEDED:
        return answer._replace(next_step=f"{_fix_crash(job)}, then start the job with --resume")
    return _with_quorum_advice(answer, job, failed)


def _with_quorum_advice(answer: _Answer, job: Job, condition: Condition) -> _Answer:
    """Recommend the policy Redistribute if missing workers have interrupted the training."""
    has_trained = job.progress is not None and job.progress.iteration > 0
    lacks_pods = any(worker.phase != "Running" for worker in job.ranks)
    lacks_room = condition.reason in (reasons.UNSCHEDULABLE, reasons.PENDING_DEADLINE_EXCEEDED)
    lacks_workers = condition.reason == reasons.BELOW_QUORUM or (lacks_room and lacks_pods)
    kind_of_job = {
        "program": {"ddp": job.ddp, "chief": job.has_chief},
        "aggregation": to_builtins(job.aggregation),
    }
    changes = suggestions.redistribution(kind_of_job)
    if not (has_trained and lacks_workers and changes):
        return answer
    advice = f"for the next job to keep training with fewer workers, {suggestions.instruction(changes)}"
    return answer._replace(next_step=f"{answer.next_step}; {advice}")


def _succeeded(job: Job, succeeded: Condition) -> _Answer:
    results = "fetch the model with `backupsync get-model NAME`"
    if _script_saves(job):
        results = "the results are the files that its script has saved"
    if job.remarks:
        next_step = f"{results}; check below whether a warning affects the model"
        return _from_warnings("has succeeded", job)._replace(next_step=next_step)
    if finding := _costliest_finding(job):
        advice = f"; for the next run, {finding.remedy}" if finding.remedy else ""
        return _Answer("has succeeded, but more slowly than it could", finding.message, results + advice)
    next_step = f"nothing to do; {results}" if _script_saves(job) else results
    return _Answer("has succeeded", succeeded.message or "training is complete", next_step)


def _costliest_finding(job: Job) -> Finding | None:
    """Return the largest cause of lost time in a job that has ended, if it deserves the first lines."""
    measured = job.progress.time_breakdown if job.progress else None
    breakdown = current_breakdown(measured, job.ranks, has_ended=True)
    findings = breakdown.findings if breakdown else ()
    return next((f for f in findings if f.ratio + f.hidden_ratio >= _NOTABLE_SHARE), None)


def _fix_crash(job: Job) -> str:
    worst = max(job.ranks, key=lambda worker: (worker.crashes, worker.crashes_total), default=None)
    logs = f"--rank {worst.rank}" if worst is not None and worst.crashes_total else "--all"
    if job.state != "Failed" and logs != "--all":
        logs += " -p"
    hint = f"see `backupsync logs NAME {logs}`"
    crashed = sum(worker.crashes > 0 for worker in job.ranks)
    if crashed > 1:  # the latest crash may be another worker's
        hint = f"{crashed} workers have crashed; for one of them, {hint}"
    return f"fix the error ({hint})"


def _inactive(details: JobDetails) -> _Answer | None:
    job = details.job
    if details.unattended is not None:
        return _Answer("is unattended, so its status may be out of date", *details.unattended)
    if refused := _condition(job, "Accepted", "False"):
        return _from_condition("cannot start its pods", refused)
    suspended = job.condition("Suspended")
    if suspended is not None and suspended.status == "True":
        is_queued = suspended.reason == reasons.QUEUED
        return _from_condition("is waiting in its queue" if is_queued else "is suspended", suspended)
    if suspended is not None and suspended.reason == reasons.SUSPENDING:
        return _Answer("is being suspended", suspended.message, "wait until its workers have stopped")
    if mismatch := _condition(job, "KeyMismatch", "True"):
        return _from_condition("has another key than its operator", mismatch)
    return None


def _blocked(details: JobDetails) -> _Answer | None:
    job = details.job
    ready = job.condition("Ready")
    if ready is None:
        return _Answer(f"is {job.state.lower()}", "it has not reported any details yet", "wait")
    if job.progress is not None and (hang := job.progress.hang):
        stacks = "`backupsync logs NAME --aggregator` has the stacks"
        next_step = hang.remedy or stacks
        if hang.cause == "Stuck" and hang.remedy:
            next_step = f"unless it is a long evaluation or save, stop the job and fix it; {stacks}"
        return _Answer(f"has stood still for {format_duration(hang.seconds)}", hang.message, next_step)
    if job.progress is not None and job.progress.standstill_note:
        next_step = "wait if that code is expected to take long; otherwise, read `backupsync logs NAME --all`"
        return _Answer("is not advancing", job.progress.standstill_note, next_step)
    if ready.status == "True":
        return None
    if quota := exceeded_quota(ready.message):
        next_step = "wait for other pods to end, or raise the quota; the job then starts by itself"
        if RAISE_QUOTA in ready.message:
            next_step = f"{RAISE_QUOTA}; no other job will free it"
        return _Answer("is waiting for room", quota, next_step)
    if ready.reason == reasons.UNSCHEDULABLE:
        return _with_quorum_advice(_from_condition("is waiting for room", ready), job, ready)
    if ready.status == "Unknown":
        return _from_condition("cannot be reached", ready)
    how = "has not begun to train" if job.state == "Pending" else "is not training"
    return _crashing(details) or _with_quorum_advice(_from_condition(how, ready), job, ready)


def _crashing(details: JobDetails) -> _Answer | None:
    job = details.job
    looping = _condition(job, "CrashLooping", "True")
    if looping is None:
        return None
    how = "has crashed repeatedly"
    if looping.reason != reasons.WORKERS_CRASH:
        return _from_condition(how, looping)
    next_step = f"{_fix_crash(job)}; workers are restarted until backoffLimit is reached"
    crashes = [
        e.message for e in details.events if (e.kind, e.reason) == ("Warning", reasons.WORKER_REPLACED)
    ]
    return _Answer(how, crashes[-1] if crashes else looping.message, next_step)


def _at_risk(details: JobDetails) -> _Answer | None:
    job = details.job
    for condition in job.conditions:
        if condition.reason == reasons.CHECKPOINT_FAILED:
            error = condition.message.partition(NOT_WRITTEN)[2] or condition.message
            next_step = "free, enlarge or repair the checkpoint storage; the job retries by itself"
            return _Answer("is training, but cannot save checkpoints", error, next_step)
        if condition.reason == reasons.CHECKPOINTS_DOOMED:
            return _from_condition("is training, but will lose its checkpoints", condition)
        if condition.reason == reasons.SUSPEND_REFUSED:
            return _from_condition("is training, and cannot be suspended", condition)
        if condition.reason == reasons.SHRUNK:
            return _from_condition("is training with too few workers", condition)
    crashing = _crashing(details)
    redistributing = _redistributing(job)
    if crashing and redistributing:
        return crashing._replace(why=f"{redistributing.why}; {crashing.why}")
    return crashing or _catching_up(job) or redistributing


def _catching_up(job: Job) -> _Answer | None:
    if job.progress is None or not job.progress.catching_up:
        return None
    next_step = (
        "wait; until then, the job trains only if it has enough other workers. docs/advanced/streams.md says "
        "how a stream can continue near its place"
    )
    return _Answer("has workers that cannot train yet", job.progress.catching_up, next_step)


def _redistributing(job: Job) -> _Answer | None:
    ready = job.condition("Ready")
    if ready is None or ready.reason != reasons.REDISTRIBUTED:
        return None
    return _from_condition("is training more slowly, because workers are missing", ready)


def _slow(job: Job) -> _Answer | None:
    ready = job.condition("Ready")
    if ready is not None and ready.reason in (reasons.EVALUATING, reasons.SCRIPT_RUNNING):
        why = "the final evaluation is running" if ready.reason == reasons.EVALUATING else ready.message
        return _Answer("has finished training", why, "wait for the job to end")
    how = "is training more slowly than it could"
    if server := _condition(job, "SlowAggregator", "True") or _condition(job, "SlowShards", "True"):
        return _from_condition(how, server)
    breakdown = current_breakdown(job.progress.time_breakdown if job.progress else None, job.ranks)
    workers = {worker.rank: worker for worker in job.ranks}
    attempts = {(worker.rank, worker.attempt) for worker in job.ranks}
    measured = breakdown.slow_workers if breakdown else ()
    if slow := [worker for worker in measured if (worker.rank, worker.attempt) in attempts]:
        member = workers[slow[0].rank]
        return _Answer(how, _describe_slow(slow, member.node), _replacement(job, member, slow[0]))
    for member in job.ranks:  # only the thresholds have found it
        if member.verdict == "Straggler" and member.lost_seconds is None:
            why = f"worker {member.rank}{on_node(member.node)}: {member.reason}"
            return _Answer(how, why, _replacement(job, member, None))
    for finding in breakdown.findings if breakdown else ():
        if finding.remedy and not is_about_a_machine(finding):
            return _Answer(how, finding.message, finding.remedy)
    return None


def _describe_slow(slow: Sequence[SlowWorker], node: str) -> str:
    worst, *others = slow
    cause = CAUSES.get(worst.cause, CAUSES["unknown"]).title
    text = f"worker {worst.rank}{on_node(node)} is {worst.slowdown:.3g} times slower ({cause})"
    if 0 < worst.lost_seconds < worst.seconds:
        gain = worst.lost_seconds / (worst.seconds - worst.lost_seconds)
        text += f"; replacing it would raise the throughput by about {gain:.0%}"
    if others:
        text += f"; also slow: {name_workers([worker.rank for worker in others])}"
    return text


def _replacement(job: Job, member: Member, slow: SlowWorker | None) -> str:
    """Say when a slow worker is replaced, or why it is not."""
    remedy = CAUSES.get(slow.cause if slow else member.cause, CAUSES["unknown"]).remedy
    remedy = remedy or "check its machine"
    if job.stragglers.get("mode") != StragglerMode.ENFORCE:
        return f"set stragglers.mode to Enforce to have it replaced, or {remedy}"
    if refusal := member.reason.partition(DECISION)[2]:
        return refusal
    if job.stragglers_paused:
        return f"remove the annotation that pauses replacements, or {remedy}"
    if metrics := _condition(job, "MetricsAvailable", "Unknown"):
        return f"it is not replaced without metrics ({metrics.reason}); {remedy}"
    if any(condition.reason == reasons.SETTING_HAS_NO_EFFECT for condition in job.conditions):
        return f"it may not be replaced (see {reasons.SETTING_HAS_NO_EFFECT} below); {remedy}"
    missing = []
    price_seconds = job.straggler_rule.price_seconds if job.straggler_rule else None
    if slow is not None and price_seconds is not None:
        due_seconds = PRICE_MULTIPLE * price_seconds
        if slow.lost_seconds < due_seconds:
            missing.append(f"cost {due_seconds:,.0f} s ({slow.lost_seconds:,.0f} s so far)")
        if slow.seconds < LASTING_SECONDS:
            missing.append(f"been slow for {duration(LASTING_SECONDS)}")
    when = f"once it has {' and '.join(missing)}" if missing else "if it stays slow"
    return f"nothing to do; it is replaced automatically {when}"


def _unconfirmed_slowdown(job: Job) -> Finding | None:
    """Return a finding about a current worker whose slowdown has either just begun or ended by itself."""
    breakdown = current_breakdown(job.progress.time_breakdown if job.progress else None, job.ranks)
    if breakdown is None or breakdown.slow_workers:
        return None
    return next((f for f in breakdown.findings if f.remedy and is_about_a_machine(f)), None)


def _healthy(job: Job) -> _Answer:
    ready = job.condition("Ready")
    why = ready.message if ready is not None else ""
    if job.remarks:
        return _from_warnings("is training", job)
    if absent := [worker.rank for worker in job.ranks if worker.phase not in ("", "Running")]:
        next_step = "missing workers start by themselves; if they do not, read `backupsync events NAME`"
        return _Answer(f"is training without {name_workers(absent)}", why, next_step)
    if job.progress is None or not job.progress.iteration:
        return _Answer("has not completed an iteration yet", why, _REMEDIES[reasons.JOINING])
    if finding := _unconfirmed_slowdown(job):
        next_step = (
            "nothing to do yet; if the slowdown lasts, this command says what a replacement would gain"
        )
        return _Answer("is training, but has lost time to a slow worker", finding.message, next_step)
    if _condition(job, "StragglersPresent", "False"):
        why += "; no slow worker was found"
    next_step = "nothing to do"
    if job.progress.eta_seconds is not None:
        next_step += f"; training ends in about {duration(round(job.progress.eta_seconds))}"
    return _Answer("is training normally", why, next_step)
