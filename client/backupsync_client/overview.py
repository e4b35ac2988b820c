"""The first three lines of `explain`: how a job is doing, why, and what happens next or what to do."""

import re
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.analysis.waiting.causes import CAUSES, CURABLE
from backupsync.analysis.waiting.common_delays import BEFORE_RESUME, CAUSE_OF_PART
from backupsync.analysis.waiting.slow_workers import LASTING_SECONDS, SlowWorker
from backupsync.analysis.waiting.totals import WAITING_FOR, Finding, TimeBreakdown, finding_percent
from backupsync.planner.lifecycle.state.descriptions import on_node, truncate_middle
from backupsync.planner.stragglers.break_even import PRICE_MULTIPLE
from backupsync.protocol.status_fields import GAP_NOT_CLOSING, Member
from backupsync.reasons import groups
from backupsync.runtime.formatting import (
    first_and_last_line,
    format_count,
    format_duration,
    name_workers,
    shorten,
)
from backupsync.runtime.logs import printable
from backupsync.spec import StragglerMode
from backupsync.spec.retired import UPGRADE_STEP
from backupsync_client.formatting import count
from backupsync_client.job_details import JobDetails, Loss, largest_loss
from backupsync_client.job_types import Condition, Job, Remark
from backupsync_client.relevance import is_about_a_machine

_LONGEST_CAUSE: Final = 234
"""With its label, the "why" line then fills at most three rows of 80 columns. `--all` has the rest."""
_LONGEST_WHY: Final = 2 * _LONGEST_CAUSE + 80
"""Enough for a warning with its remedy, or a waiting job's lack with its backoff and last failure."""
_SLOWER: Final = "is training more slowly than it could"
_NOTABLE_SHARE: Final = 0.1
"""A finished job's `explain` does not lead with a smaller slowdown, as runs vary by about that much."""
_LINK: Final = re.compile(r"\[([^]]+)\]\([^)]+\)")
_JOB_NAME: Final = re.compile(r"(backupsync [a-z-]+ )?\bNAME\b")
"""The placeholder for the job's name in a remedy. Group 1 is a command, which needs options too."""
_DIFFERENT_REMEDIES: Final[Mapping[str, str]] = {
    reasons.QUEUED: "wait; the job starts when its queue admits it",
    reasons.UNSCHEDULABLE: "it starts once its pods fit; add or free nodes, or correct its requests, "
    "selectors or volumes",
    reasons.FORBIDDEN: "if a quota refuses its pods, raise the quota or wait for other pods to end; the job "
    "then starts by itself",
    reasons.PENDING_DEADLINE_EXCEEDED: "remove what kept the pods from starting, and submit the job again",
    reasons.CANNOT_WRITE: "give the job a writable checkpoint directory of its own with enough space, and "
    "start it again",
    reasons.PROGRAM_BROKEN: "fix the program or its input, and start the job again",
    reasons.PROGRAM_REFUSED: "fix the program or the manifest, and start the job again",
    reasons.PROGRAM_DIFFERS: "undo the edit unless it is meant for this job, then start it with --resume",
    reasons.SCRIPT_FAILED: "fix the script, and start the job again: with --resume if the script loads its "
    "own checkpoints, otherwise with --replace",
    reasons.JOINING: "wait; if this lasts, read `backupsync logs NAME --all`",
    reasons.AGGREGATOR_NOT_READY: "wait; if this lasts, read `backupsync logs NAME --aggregator`",
    reasons.BELOW_QUORUM: "`backupsync events NAME` says why workers are missing; a running job replaces "
    "them",
    reasons.REDISTRIBUTED: "it speeds up once they return; `backupsync events NAME` says why they are "
    "missing; if their pods are pending, add or free nodes",
    reasons.SHRUNK: "the missing workers are replaced; if they stay away, read `backupsync events NAME`",
    reasons.STOPPED: "repeat `backupsync run` with the same arguments to continue",
}
"""These replace the reference's remedies, which are too long or assume a cluster."""
_REMEDIES: Final[Mapping[str, str]] = {
    **{entry.reason: entry.remedy for group in groups.ALL for entry in group.entries},
    **_DIFFERENT_REMEDIES,
}


class Answer(NamedTuple):
    """The three opening lines of `backupsync explain`: how a job is doing, why, and what comes next."""

    how: str
    """How the job is doing, as a phrase that follows its name, such as "is training normally"."""
    why: str
    next_step: str
    covers: tuple[Condition | Finding | Member | Remark, ...] = ()
    """What these lines fully describe, so that the details below need not repeat it."""
    longest_why: int = _LONGEST_CAUSE

    @property
    def shown_why(self) -> str:
        """The "why" text as `explain` prints it: one line of at most `longest_why` characters."""
        return _shorten_cause(self.why, self.longest_why)

    def is_repeated_by(self, fact: Condition | Finding | Member | Remark) -> bool:
        """Whether the opening lines cover `fact` without being shortened, so the details can omit it."""
        is_whole = len(self.why) <= self.longest_why and "\n" not in self.why.strip()
        return is_whole and fact in self.covers


def answer_for(details: JobDetails) -> Answer:
    """Describe what is most urgent, from a job that has ended down to one that trains normally."""
    return (
        _retired(details.job)
        or _ended(details)
        or _inactive(details)
        or _blocked(details)
        or _at_risk(details)
        or _slow(details)
        or _healthy(details)
    )


def overview(details: JobDetails) -> list[str]:
    """Return the three opening lines of `backupsync explain`: the job's state, "why:" and "next:"."""
    job = details.job
    answer = answer_for(details)
    next_step = _JOB_NAME.sub(
        lambda match: f"{match[1]}{job.name} {details.flags}" if match[1] else job.name, answer.next_step
    )
    lines = (
        f"{job.name} {answer.how}{_position(job)}",
        f"why:  {answer.shown_why}",
        f"next: {first_and_last_line(next_step)}",
    )
    return [printable(line) for line in lines]


def _shorten_cause(message: str, longest: int) -> str:
    """Fit a message into one line, by leaving out clauses after the first, or else cutting its middle."""
    line = first_and_last_line(message)
    if len(line) <= longest:
        return line
    first, *rest = line.split("; ")
    for omitted in range(1, len(rest) + 1):
        shortened = "; ".join([first, "…", *rest[omitted:]])
        if len(shortened) <= longest:
            return shortened
    return truncate_middle(line, longest)


def _condition(job: Job, kind: str, status: str) -> Condition | None:
    condition = job.condition(kind)
    return condition if condition is not None and condition.status == status else None


def _position(job: Job) -> str:
    if job.progress is None or not job.progress.iteration:
        return ""
    total = f" of {count(job.progress.iterations)}" if job.progress.iterations else ""
    return f" (iteration {count(job.progress.iteration)}{total})"


def _remedy(reason: str) -> str:
    remedy = _LINK.sub(r"\1", _REMEDIES.get(reason, "")).removesuffix(".")
    return remedy[:1].lower() + remedy[1:] or "read `backupsync events NAME`"


def _from_condition(how: str, condition: Condition) -> Answer:
    return Answer(how, condition.message or condition.reason, _remedy(condition.reason), (condition,))


def _from_warnings(how: str, job: Job) -> Answer:
    """Answer with a job's first warning, and with the general remedy if its own has to be cut off."""
    how = f"{how}, with {format_count(len(job.remarks), 'warning')}"
    warning = job.remarks[0]
    message = " ".join(warning.message.split())
    if len(message) > _LONGEST_WHY:
        return Answer(how, shorten(message, _LONGEST_CAUSE), _remedy(warning.reason))
    next_step = "follow the warning's advice; the job keeps training meanwhile"
    return Answer(how, message, next_step, (warning,), _LONGEST_WHY)


def _retired(job: Job) -> Answer | None:
    if not job.retired or job.state == "Succeeded":
        return None
    if failed := _condition(job, "Failed", "True"):
        return _from_condition("has failed", failed)._replace(next_step=UPGRADE_STEP)
    return Answer("cannot be resumed or changed", "this kind of job is no longer supported", UPGRADE_STEP)


def _ended(details: JobDetails) -> Answer | None:
    job = details.job
    if succeeded := _condition(job, "Succeeded", "True"):
        return _succeeded(details, succeeded)
    failed = _condition(job, "Failed", "True")
    if failed is None:
        return None
    answer = _from_condition("has failed", failed)
    if failed.reason == reasons.BACKOFF_LIMIT_EXCEEDED:
        return answer._replace(next_step=f"{_fix_crash(job)}, then start the job with --resume")
    return answer


def _how_to_get_results(job: Job, succeeded: Condition) -> str:
    if job.script_saves:
        return "the results are the files that its script has saved"
    if job.progress is not None and (best := job.progress.best):
        return (
            f"fetch the best model ({best}) with `backupsync get-model NAME --best`, or the last one without "
            "--best"
        )
    if succeeded.reason == reasons.STOPPED_EARLY:
        return (
            "fetch the last model with `backupsync get-model NAME`; to keep the best one too, set "
            "checkpoint.best in the next run"
        )
    return "fetch the model with `backupsync get-model NAME`"


def _succeeded(details: JobDetails, succeeded: Condition) -> Answer:
    job = details.job
    results = _how_to_get_results(job, succeeded)
    if job.remarks:
        next_step = f"{results}; check whether a warning affects the model"
        if [remark.reason for remark in job.remarks] == [reasons.BACKUPS_WASTED]:
            next_step = f"{results}; the warning only concerns the speed of the next run"
        answer = _from_warnings("has succeeded", job)
        return answer._replace(next_step=next_step, covers=(*answer.covers, succeeded))  # it lists them too
    how = "has succeeded, but more slowly than it could"
    loss = largest_loss(details)
    if loss is not None and loss.remedy:
        return Answer(how, loss.description, f"{results}; for the next run, {loss.remedy}", loss.findings)
    findings = details.breakdown.findings if details.breakdown else ()
    if finding := next((f for f in findings if f.ratio + f.hidden_ratio >= _NOTABLE_SHARE), None):
        advice = f"; for the next run, {finding.remedy}" if finding.remedy else ""
        if finding.ratio >= _NOTABLE_SHARE or finding.ratio >= finding.hidden_ratio:
            return Answer(how, finding.message, results + advice, (finding,))
        how = "has succeeded, but has lost work to a slow worker"
        return Answer(how, _describe_hidden(finding), results + advice, (finding,))
    return Answer("has succeeded", succeeded.message or "training is complete", results, (succeeded,))


def _describe_hidden(finding: Finding) -> str:
    waiting = "the job did not wait for that"
    if finding.ratio:
        waiting = f"the job waited for that for only {finding_percent(finding.ratio)} of its time"
    return (
        f"{finding.message.removeprefix(WAITING_FOR)}; {waiting}, but lost "
        f"{finding_percent(finding.hidden_ratio)} of its capacity behind a backup worker, a skip or a "
        "smaller batch"
    )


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


def _inactive(details: JobDetails) -> Answer | None:
    job = details.job
    if details.unattended is not None:
        return Answer("is unattended, so its status may be out of date", *details.unattended)
    if refused := _condition(job, "Accepted", "False"):
        return _from_condition("cannot start its pods", refused)
    suspended = job.condition("Suspended")
    if suspended is not None and suspended.status == "True":
        is_queued = suspended.reason == reasons.QUEUED
        return _from_condition("is waiting in its queue" if is_queued else "is suspended", suspended)
    if suspended is not None and suspended.reason == reasons.SUSPENDING:
        return Answer("is being suspended", suspended.message, "wait until its workers have stopped")
    if mismatch := _condition(job, "KeyMismatch", "True"):
        return _from_condition("has another key than its operator", mismatch)
    return None


def _blocked(details: JobDetails) -> Answer | None:
    job = details.job
    ready = job.condition("Ready")
    if ready is None:
        return Answer(f"is {job.state.lower()}", "it has not reported any details yet", "wait")
    if job.progress is not None and (hang := job.progress.hang):
        stacks = "`backupsync logs NAME --aggregator` has the stacks"
        next_step = hang.remedy or stacks
        if hang.cause == "Stuck" and hang.remedy:
            next_step = f"unless it is a long evaluation or save, stop the job and fix it; {stacks}"
        return Answer(f"has stood still for {format_duration(hang.seconds)}", hang.message, next_step)
    if job.progress is not None and job.progress.standstill_note:
        next_step = "wait if that code is expected to take long; otherwise, read `backupsync logs NAME --all`"
        return Answer("is not advancing", job.progress.standstill_note, next_step)
    if ready.status == "True":
        return None
    if ready.status == "Unknown" and ready.reason == reasons.AGGREGATOR_UNREACHABLE:
        return _from_condition("cannot be reached", ready)
    if ready.reason in (reasons.UNSCHEDULABLE, reasons.FORBIDDEN):
        answer = _waiting_for_room(job, ready)
    elif crashing := _crashing(details):
        return crashing
    else:
        has_trained = job.progress is not None and job.progress.iteration > 0
        starting = "is resuming" if has_trained else "has not begun to train"
        answer = _from_condition(starting if job.state == "Pending" else "is not training", ready)
    if ready.reason == reasons.AGGREGATOR_NOT_READY and details.local is None and not job.aggregator.ready:
        answer = answer._replace(next_step=_check_aggregator_pod(job))
    return answer._replace(longest_why=_LONGEST_WHY)


def _check_aggregator_pod(job: Job) -> str:
    """Advise on an aggregator that is not ready. Its log may be unreadable, so that is not suggested."""
    pod = f"the aggregator's pod{on_node(job.aggregator.node)}"
    return f"wait; if this lasts, read `backupsync events NAME`, and check {pod}"


def _waiting_for_room(job: Job, ready: Condition) -> Answer:
    answer = _from_condition("is waiting for room", ready)
    if ready.reason != reasons.UNSCHEDULABLE or job.progress is None or not job.progress.iteration:
        return answer
    # Its pods have fitted before, so their requests are not at fault.
    next_step = "add or free a node that has what its pods lack; the job then continues by itself"
    if _has_lost_pod_to_crash(job):
        next_step += "; also remove the cause of the crash, or it will happen again"
    return answer._replace(next_step=next_step)


def _has_lost_pod_to_crash(job: Job) -> bool:
    """Whether a crash is the likely reason why one of the job's workers has no running pod."""
    missing = [worker for worker in job.ranks if worker.phase != "Running"]
    if any(worker.losses or worker.evictions for worker in job.ranks):
        return any(worker.crashes for worker in missing)
    return any(worker.crashes_total for worker in missing)  # a DDP job keeps only the totals


def _crashing(details: JobDetails) -> Answer | None:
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
    return Answer(how, crashes[-1] if crashes else looping.message, next_step)


def _at_risk(details: JobDetails) -> Answer | None:
    job = details.job
    for condition in job.conditions:
        if condition.reason == reasons.CHECKPOINT_FAILED:
            next_step = "free, enlarge or repair the checkpoint storage; the job retries by itself"
            return Answer(
                "is training, but cannot save checkpoints", condition.message, next_step, (condition,)
            )
        if condition.reason == reasons.CHECKPOINTS_DOOMED:
            return _from_condition("is training, but will lose its checkpoints", condition)
        if condition.reason == reasons.SUSPEND_REFUSED:
            return _from_condition("is training, and cannot be suspended", condition)
        if condition.reason == reasons.SHRUNK:
            return _from_condition("is training with too few workers", condition)
    crashing = _crashing(details)
    redistributing = _redistributing(details)
    if crashing and redistributing:
        why = f"{redistributing.shown_why}; {crashing.shown_why}"
        return crashing._replace(why=why, longest_why=_LONGEST_WHY)
    return crashing or _catching_up(job) or redistributing


def _catching_up(job: Job) -> Answer | None:
    if job.progress is None or not job.progress.catching_up:
        return None
    if GAP_NOT_CLOSING in job.progress.catching_up:
        next_step = (
            "waiting will not help; give the stream state_dict and load_state_dict, as "
            "docs/advanced/streams.md shows, or make it faster to read, and then stop and resume the job"
        )
        return Answer("has workers that do not catch up", job.progress.catching_up, next_step)
    next_step = (
        "wait; until then, the job trains only if it has enough other workers. To avoid this next time, give "
        "the stream state_dict and load_state_dict, as docs/advanced/streams.md shows"
    )
    return Answer("has workers that cannot train yet", job.progress.catching_up, next_step)


def _redistributing(details: JobDetails) -> Answer | None:
    ready = details.job.condition("Ready")
    if ready is None or ready.reason != reasons.REDISTRIBUTED:
        return None
    answer = _from_condition("is training more slowly, because workers are missing", ready)
    findings = details.breakdown.findings if details.breakdown else ()
    return answer._replace(
        covers=(
            ready,
            *(finding for finding in findings if finding.cause == CAUSE_OF_PART["missing_workers"]),
        )
    )


def _slow(details: JobDetails) -> Answer | None:
    job = details.job
    ready = job.condition("Ready")
    if ready is not None and ready.reason in (reasons.EVALUATING, reasons.SCRIPT_RUNNING):
        why = "the final evaluation is running" if ready.reason == reasons.EVALUATING else ready.message
        return Answer("has finished training", why, "wait for the job to end", (ready,))
    if server := _condition(job, "SlowAggregator", "True") or _condition(job, "SlowShards", "True"):
        return _from_condition(_SLOWER, server)
    loss = largest_loss(details)
    if loss is not None and loss.remedy:
        return _from_loss(loss, job)
    if slow_worker := _slow_worker(details):
        return slow_worker
    for finding in details.breakdown.findings if details.breakdown else ():
        if finding.remedy and not is_about_a_machine(finding):
            return Answer(_SLOWER, finding.message, finding.remedy, (finding,))
    return None


def _from_loss(loss: Loss, job: Job) -> Answer:
    """Answer with the largest lost time. If a warning has the same cause, only one remedy is shown."""
    causes = {finding.cause for finding in loss.findings}
    answer = Answer(_SLOWER, loss.description, loss.remedy, loss.findings)
    for warning in job.remarks:
        covers: tuple[Finding | Remark, ...] = (*loss.findings, warning)
        if warning.reason == reasons.CHECKPOINTS_SLOW and CAUSE_OF_PART["checkpoints"] in causes:
            return answer._replace(covers=covers)
        if warning.reason == reasons.EXCHANGE_BOTTLENECK and CAUSE_OF_PART["communication"] in causes:
            return answer._replace(next_step=warning.message, covers=covers)  # it has measured what helps
    return answer


def _slow_worker(details: JobDetails) -> Answer | None:
    job = details.job
    breakdown = details.breakdown or TimeBreakdown()
    workers = {(worker.rank, worker.attempt): worker for worker in job.ranks}
    if slow := [worker for worker in breakdown.slow_workers if (worker.rank, worker.attempt) in workers]:
        member = workers[slow[0].rank, slow[0].attempt]
        own = (f for f in breakdown.findings if f.cause in CURABLE and f.ranks == (member.rank,))
        findings = tuple(islice(own, 1))
        remedy = findings[0].remedy if findings else CAUSES.get(slow[0].cause, CAUSES["unknown"]).remedy
        next_step = _replacement(job, member, slow[0], remedy or "check its machine")
        return Answer(_SLOWER, _describe_slow(slow, member.node), next_step, (member, *findings))
    for member in job.ranks:  # only the thresholds have found it
        if member.verdict == "Straggler" and member.lost_seconds is None:
            why = f"worker {member.rank}{on_node(member.node)} is slower than its peers"
            if member.busy_ratio:
                why = f"worker {member.rank}{on_node(member.node)} is {member.busy_ratio:.3g} times slower"
            title, remedy = CAUSES.get(member.cause, CAUSES["unknown"])
            next_step = _replacement(job, member, None, remedy or "check its machine")
            return Answer(_SLOWER, f"{why} ({title})", next_step, (member,))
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


def _replacement(job: Job, member: Member, slow: SlowWorker | None, remedy: str) -> str:
    """Say when a slow worker will be replaced, or why it will not be, and end with `remedy`."""
    if job.stragglers.get("mode") != StragglerMode.ENFORCE:
        return f"set stragglers.mode to Enforce to have it replaced, or {remedy}"
    if member.decision:
        return f"{member.decision}; meanwhile, {remedy}"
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
            missing.append(f"been slow for {format_duration(LASTING_SECONDS)}")
    when = f"once it has {' and '.join(missing)}" if missing else "if it stays slow"
    return f"it is replaced automatically {when}; to gain time before that, {remedy}"


def _healthy(details: JobDetails) -> Answer:
    job = details.job
    ready = job.condition("Ready")
    why = ready.message if ready is not None else ""
    if job.remarks:
        return _from_warnings("is training", job)
    if absent := [worker.rank for worker in job.ranks if worker.phase not in ("", "Running")]:
        next_step = "missing workers start by themselves; if they do not, read `backupsync events NAME`"
        return Answer(f"is training without {name_workers(absent)}", why, next_step)
    if job.progress is None or not job.progress.iteration:
        return Answer("has not completed an iteration yet", why, _REMEDIES[reasons.JOINING])
    findings = details.breakdown.findings if details.breakdown else ()
    if finding := next((finding for finding in findings if finding.remedy), None):
        # The slowdown has either just begun, or ended by itself.
        next_step = f"if the slowdown lasts, {finding.remedy}"
        return Answer(
            "is training, but has lost time to a slow worker", finding.message, next_step, (finding,)
        )
    if _condition(job, "StragglersPresent", "False"):
        why += "; no slow worker was found"
    loss = largest_loss(details)
    if loss is not None:
        comment = BEFORE_RESUME if loss.findings else "which no setting would lower for this job"
        why += f"; {loss.description}, {comment}"
    next_step = "nothing to do"
    if job.progress.eta_seconds is not None:
        next_step += f"; training ends in about {format_duration(round(job.progress.eta_seconds))}"
    return Answer("is training normally", why, next_step, loss.findings if loss else ())
