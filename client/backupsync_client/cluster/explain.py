"""Explains a job's state from its conditions, pods and events, and detects a missing operator.

When the operator is down, a job's status stops changing and still looks healthy.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

import msgspec

from backupsync import reasons
from backupsync.formatting import format_count
from backupsync.kube import names
from backupsync.lifecycle.state import descriptions
from backupsync.lifecycle.types import ReplicaId
from backupsync.reasons import groups
from backupsync.runtime.logs import as_text, printable
from backupsync.spec import suggestions
from backupsync.spec.stragglers import StragglerMode, StragglerRule, StragglerSpec
from backupsync.status_fields import Chief, Member, Progress, Shard
from backupsync_client import straggler_text
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection
from backupsync_client.cluster.errors import ClusterError, Forbidden
from backupsync_client.cluster.events import list_events
from backupsync_client.cluster.logs import last_line
from backupsync_client.cluster.pods import Pod, list_pods, state_of
from backupsync_client.cluster.types import Decision, Event, Job
from backupsync_client.formatting import explain_hang, job_time_lines, rule_text
from backupsync_client.overview import JobFacts, overview
from backupsync_client.relevance import SLOW_VERDICTS, current_breakdown, is_normal

LEASE_LABEL: Final = "app.kubernetes.io/name=backupsync"
_FIRST_RECONCILE_SECONDS: Final = 15.0
"""How long a new job may wait for its first reconcile."""
_DEFAULT_LEASE_SECONDS: Final = 15.0
"""The chart's `operator.leaseSeconds`."""
_OLD_STATUS_SECONDS: Final = 30.0
"""A status is this old after a Lease's duration and a missed progress update, by the chart's defaults."""
_STALE_STATUS_SECONDS: Final = 300.0
"""The operator writes a job's progress every ten seconds, or less often if there are many jobs."""
_HINT: Final = f"kubectl get pods -A -l {names.OPERATOR_SELECTOR}"
_WARNINGS: Final = 8
"""How many of the latest warning events are shown."""
_DECISIONS: Final = 8
"""How many of the operator's latest decisions are shown."""
_START_PROBLEMS: Final = frozenset(entry.reason for entry in groups.PODS.entries)
_BACK_OFF: Final = "Back-off pulling image"


class Lease(NamedTuple):
    """The leader-election Lease of one operator installation."""

    name: str
    """NAMESPACE/NAME."""
    holder: str
    renewed: datetime | None
    seconds: float = _DEFAULT_LEASE_SECONDS
    """For how long a renewal is valid."""

    def active(self, now: datetime) -> bool:
        """Whether the Lease is held and has not expired at `now`, which should be the cluster's time."""
        fresh = self.renewed is not None and now < self.renewed + timedelta(seconds=self.seconds)
        return fresh and bool(self.holder)


def list_leases(connection: Connection, namespace: str = "") -> list[Lease] | None:
    """Return the Leases of all operators, or None if there are none or they cannot be read.

    A user who may not list all Leases may still see that of an operator in the job's `namespace`.
    """
    for path in (paths.leases(), paths.leases(namespace or connection.namespace)):
        try:
            listing = connection.request("GET", path, "leases", query=(("labelSelector", LEASE_LABEL),))
        except ClusterError:  # usually Forbidden: users need no access to the operator's namespace
            continue
        return [_parse_lease(document) for document in listing.get("items") or []] or None
    return None


def operator_warning(job: Job, leases: Sequence[Lease] | None, now: datetime) -> str:
    """Return a warning if no operator is managing this unfinished job, otherwise an empty string."""
    if job.finished:
        return ""
    active = any(lease.active(now) for lease in leases or ())
    if job.observed_generation <= 0:
        age = (now - job.created).total_seconds() if job.created else 0.0
        if age <= _FIRST_RECONCILE_SECONDS:
            return ""
        check = "the active operator watches" if active else "an operator is installed and watches"
        return (
            f"no operator has reconciled the job in {age:.0f} s: check that {check} namespace "
            f"{job.namespace} ({_HINT})"
        )
    if active:
        return ""
    if leases:
        newest = max(leases, key=lambda lease: lease.renewed.timestamp() if lease.renewed else 0.0)
        if not _was_updated_after(job, newest):
            since = f" since {newest.renewed:%Y-%m-%d %H:%M:%S} UTC" if newest.renewed else ""
            return _stale_warning(f"no operator has been active{since} (Lease {newest.name})")
    updated_at = _last_update_while_training(job)
    if updated_at is not None and (now - updated_at).total_seconds() > _STALE_STATUS_SECONDS:
        return _stale_warning(f"no operator has updated the job since {updated_at:%Y-%m-%d %H:%M:%S} UTC")
    return ""


def _was_updated_after(job: Job, lease: Lease) -> bool:
    """Whether another operator, whose Lease the user cannot see, has updated the job since this expired."""
    updated_at = job.progress.last_update_time if job.progress is not None else None
    if updated_at is None or lease.renewed is None:
        return False
    return updated_at > lease.renewed + timedelta(seconds=lease.seconds)


def _last_update_while_training(job: Job) -> datetime | None:
    """Return when the status was written, if it says that the job trains and so should keep changing."""
    ready = job.condition("Ready")
    trains = job.state == "Running" and ready is not None and ready.status == "True"
    return job.progress.last_update_time if trains and job.progress is not None else None


def _age_warning(job: Job, leases: Sequence[Lease] | None, now: datetime) -> str:
    """Return the age of an old status, unless the Leases show that every operator is running."""
    updated_at = _last_update_while_training(job)
    if updated_at is None or (leases and all(lease.active(now) for lease in leases)):
        return ""
    age = (now - updated_at).total_seconds()
    if age <= _OLD_STATUS_SECONDS:
        return ""
    return f"this status is {age:.0f} s old, so the job's operator may not be running ({_HINT})"


def _stale_warning(what: str) -> str:
    return (
        f"{what}, so this status is stale; training may continue, but failed pods are not replaced ({_HINT})"
    )


def _parse_lease(document: dict[str, Any]) -> Lease:
    meta = document.get("metadata") or {}
    spec = document.get("spec") or {}
    return Lease(
        name=f"{meta.get('namespace')}/{meta.get('name')}",
        holder=str(spec.get("holderIdentity") or ""),
        renewed=msgspec.convert(spec.get("renewTime"), datetime | None),
        seconds=float(spec.get("leaseDurationSeconds") or _DEFAULT_LEASE_SECONDS),
    )


def explain_job(connection: Connection, job: Job) -> list[str]:
    """Return all details as lines, the most informative first."""
    lines, events = _details(connection, job, list_leases(connection, job.namespace), everything=True)
    return lines + [f"operator decision: {decision.text}" for decision in _decisions(job, lines, events)]


def explain_with_overview(connection: Connection, job: Job, flags: str, *, everything: bool) -> list[str]:
    """Return the overview and then the details. `everything` adds what is normal or past."""
    leases = list_leases(connection, job.namespace)
    lines, events = _details(connection, job, leases, everything=everything)
    if everything:
        for decision in _decisions(job, lines, events):
            at = f"{decision.time:%Y-%m-%d %H:%M:%S} UTC " if decision.time else ""
            lines.append(f"{at}operator decision: {decision.text}")
    answer = overview(facts_of(job, flags, events, operator_warning(job, leases, connection.now())))
    return [*answer, "", *lines] if lines else answer


def facts_of(job: Job, flags: str, events: Sequence[Event] = (), warning: str = "") -> JobFacts:
    """Collect what the overview needs. `warning` is that of `operator_warning`."""
    crashes = [e.message for e in events if (e.kind, e.reason) == ("Warning", reasons.WORKER_REPLACED)]
    return JobFacts(
        name=job.name,
        flags=flags,
        state=job.state,
        conditions=job.conditions,
        progress=job.progress,
        iterations=job.progress.iterations if job.progress else None,
        workers=job.ranks,
        warnings=[(remark.reason, remark.message) for remark in job.remarks],
        last_crash=crashes[-1] if crashes else "",
        script_saves=job.ddp or job.chief is not None,
        is_enforced=job.stragglers.get("mode") == StragglerMode.ENFORCE,
        is_paused=job.stragglers_paused,
        price_seconds=job.straggler_rule.price_seconds if job.straggler_rule else None,
        quorum_advice=suggestions.redistribution(_known_spec(job)),
        unattended=(warning.removesuffix(f" ({_HINT})"), f"start or repair the operator ({_HINT})")
        if warning
        else None,
    )


def _known_spec(job: Job) -> dict[str, Any]:
    """Return the fields of the spec that decide which kind of job it is."""
    return {
        "program": {"ddp": job.ddp, "chief": job.chief is not None},
        "aggregation": msgspec.to_builtins(job.aggregation),
    }


def _details(
    connection: Connection, job: Job, leases: Sequence[Lease] | None, *, everything: bool
) -> tuple[list[str], list[Event]]:
    """Return the lines about the status, the pods and the events; and those events."""
    lines = [
        *explain_status(job, connection.now(), leases, everything=everything),
        *(f"{r.reason}: {r.message}" for r in job.remarks),
    ]
    if everything or any(member.verdict in SLOW_VERDICTS for member in job.ranks):
        lines += explain_stragglers(job)
    try:
        pods = list_pods(connection, job.namespace, job.name, job.uid)
        lines += [*explain_pods(pods), *_init_log(connection, pods)]
    except Forbidden as error:
        lines.append(f"cannot read pods: {error}")
    try:
        events = list_events(connection, job)
    except Forbidden as error:
        return [*lines, f"cannot read events: {error}"], []
    shown = events if everything else _current_events(job, events)
    lines += explain_events([event for event in shown if not _is_duplicate(event, lines)])
    return lines, events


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


def explain_status(
    job: Job, now: datetime, leases: Sequence[Lease] | None = None, *, everything: bool = True
) -> Iterator[str]:
    """Yield the lines derived from the job's status."""
    warning = operator_warning(job, leases, now) or _age_warning(job, leases, now)
    stale = bool(warning) and job.observed_generation > 0
    qualifier = "last recorded " if stale else ""
    if everything or job.deleting:
        yield f"the job's {qualifier}state is {job.state}" + ("; it is being deleted" if job.deleting else "")
    if warning:
        yield warning
    elif 0 < job.observed_generation < job.generation:
        yield f"the operator has not reconciled the latest change yet (generation {job.generation})"
    yield from explain_hang(job.progress, active=job.state == "Running" and everything)
    breakdown = job.progress.time_breakdown if job.progress else None
    if not everything:
        breakdown = current_breakdown(breakdown, job.ranks, has_ended=job.finished)
    yield from job_time_lines(job.job_time, breakdown, job.straggler_rule)
    for condition in job.conditions:
        if is_normal(condition) and not everything:
            continue
        message = f": {condition.message}" if condition.message else ""
        yield f"{qualifier}condition {condition.type}={condition.status} ({condition.reason}){message}"
    if job.suspend:
        yield f"spec.runPolicy.suspend is true: resume with `backupsync resume {job.name} --cluster`"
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
        if not descriptions.can_detect(rule, workers + backups, StragglerRule.BREAK_EVEN):
            return
    elif rule is not None:
        rate = job.progress.iterations_per_second if job.progress is not None else 0.0
        rule, notes = _with_window_in_use(rule, job.progress)
        yield from straggler_text.describe_detection(
            rule, workers, backups, rate, paused=job.stragglers_paused
        )
        yield from notes
        if not descriptions.can_detect(rule, workers + backups):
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


def explain_pods(pods: Sequence[tuple[ReplicaId, Pod]]) -> Iterator[str]:
    """Yield the problems of each rank's latest pod, grouping pods with the same problem."""
    newest = {(replica.role, replica.rank): (replica, pod) for replica, pod in pods}
    problems: dict[str, list[str]] = {}
    for replica, pod in newest.values():
        state = state_of(replica, pod)
        if state.problem:
            problems.setdefault(f"{state.phase}: {state.problem}", []).append(pod["metadata"]["name"])
    for problem, pod_names in problems.items():
        yield f"pod {_first_and_count(pod_names)}: {problem}"


def _init_log(connection: Connection, pods: Sequence[tuple[ReplicaId, Pod]]) -> Iterator[str]:
    """Yield the last log line of one init container that a pod is waiting for."""
    for replica, pod in pods:
        state = state_of(replica, pod)
        if f"init container {state.init}:" in state.problem and not state.ended:
            if line := last_line(connection, replica, pod):
                name = pod["metadata"]["name"]
                yield f"pod {name}: last log line of init container {state.init}: {printable(as_text(line))}"
            return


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
        about = _first_and_count(list(dict.fromkeys(event.object for event in repeats)))
        yield f"event {about}: {reason}: {message}{count_text}"


def _first_and_count(objects: Sequence[str]) -> str:
    first, *others = objects
    return f"{first} and {len(others)} more" if others else first


def _histories(job: Job) -> Iterator[str]:
    for member in job.ranks:
        yield from _history(job, ReplicaId("worker", member.rank, member.attempt), member, member.crashes)
    for shard in job.shards:
        yield from _history(job, ReplicaId("shard", shard.index, shard.attempt), shard)
    if job.chief is not None:
        yield from _history(job, ReplicaId("chief", 0, job.chief.attempt), job.chief)
    crashes = job.aggregator.crashes
    losses = job.aggregator.losses
    if crashes or losses:
        yield (
            f"the aggregator has had {format_count(crashes, 'crash')} and "
            f"{format_count(losses, 'disruption')}"
        )


def _history(job: Job, replica: ReplicaId, totals: Member | Shard | Chief, counted: int = 0) -> Iterator[str]:
    """Yield the failures of a rank, shard or chief, if any; `counted` crashes count toward the limit."""
    counts = {
        format_count(totals.crashes_total, "crash"): totals.crashes_total,
        f"{counted} counted toward backoffLimit": counted,
        format_count(totals.losses, "disruption"): totals.losses,
        format_count(totals.evictions, "eviction"): totals.evictions,
    }
    if summary := ", ".join(text for text, count in counts.items() if count):
        who = "the chief" if replica.role == "chief" else f"{replica.role} {replica.rank}"
        yield f"{who} (now pod {names.pod_name(job.name, replica)}): {summary}"
