"""Human-readable descriptions of replicas, plans and straggler detection, for events and `explain`."""

import math
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.control_api import Desired
from backupsync.formatting import format_count, format_ranks
from backupsync.lifecycle.types import Action, Delete, EmitEvent, Replica, ReplicaId, SendDesired, Start, Stop
from backupsync.runtime.crash_output import HANG_PREFIXES
from backupsync.runtime.exit_codes import ExitKind, killed_by
from backupsync.runtime.termination_message import PROGRAM_EXITED, out_of_memory_line
from backupsync.spec.stragglers import FULL_BATCH_SHARE, StragglerRule, StragglerSpec
from backupsync.stragglers.break_even import PRICE_MULTIPLE
from backupsync.stragglers.detection import detection_latency, window_length, windows_needed
from backupsync.waiting.slow_workers import LASTING_SECONDS

MESSAGE_LIMIT = 2000
"""Number of characters kept from the end of a termination message."""
_SAMPLES_MARGIN: Final = 2
"""A window should hold this many times `window.samples` on average, so that few windows fall short of it."""
SMALLER_BATCH: Final = "lower spec.training.batchSize, raise spec.training.accumulate"
SMALLER_SCRIPT_BATCH: Final = "lower the script's batch size"
_MEMORY_ADVICE: Final = {
    "aggregator": "",
    "chief": SMALLER_SCRIPT_BATCH,
    "shard": "raise spec.aggregation.shards",
}
"""What lowers the memory use of each role but workers. The batch size does not affect the aggregator."""
SAVE_AND_EXIT: Final = "write a checkpoint and tell the workers to exit"
STRAGGLER_EVENTS: Final = (
    reasons.SPLIT_CHANGED,
    reasons.STRAGGLER_DETECTED,
    reasons.STRAGGLER_RECOVERED,
    reasons.STRAGGLER_RESTARTED,
    reasons.STRAGGLER_SURGED,
    reasons.REPLACEMENT_PENDING,
    reasons.STRAGGLER_DELETED,
    reasons.STRAGGLER_DRY_RUN,
    reasons.STRAGGLER_REPLACED,
    reasons.SURGE_CANCELLED,
    reasons.CANDIDATE_FAILED,
    reasons.STRAGGLER_FOLLOWS_RANK,
    reasons.STRAGGLER_BUDGET_EXHAUSTED,
    reasons.STRAGGLERS_JOB_WIDE,
    reasons.TOO_SHORT_TO_JUDGE,
    reasons.CPU_OVERSUBSCRIBED,
    reasons.SHARD_SLOW,
    reasons.SHARD_BUDGET_EXHAUSTED,
)
"""Reasons of the events that concern stragglers."""
EVENTS_SHOWN: Final = 12
"""Number of those events that `explain` shows."""


def name_of(replica: ReplicaId) -> str:
    """Return a replica's display name."""
    if replica.role in ("aggregator", "chief"):
        return f"{replica.role} attempt {replica.attempt}"
    return f"{replica.role} {replica.rank} (attempt {replica.attempt})"


def truncate_middle(text: str, longest: int) -> str:
    """Cut the middle out of `text` to fit `longest` characters. The start says who, and the end says why."""
    if len(text) <= longest:
        return text
    first_line, _, rest = text.partition("\n")
    room = longest - len(first_line) - len("\n…")
    if room > 0:  # a traceback keeps its first line, and as many whole last lines as fit
        _, _, last_lines = rest[-room:].partition("\n")
        if last_lines.strip():
            return f"{first_line}\n…\n{last_lines}"
    # The start gets a quarter of the room, or up to three quarters for the first of several lines.
    head = longest // 4
    if rest:
        head = max(head, min(len(first_line), longest * 3 // 4))
    tail = longest - head - len("…")
    return f"{text[:head]}…{text[len(text) - tail :]}"


def describe_size(workers: int, backups: int) -> str:
    """Describe N and b: `2 workers and 1 backup worker`."""
    return f"{format_count(workers, 'worker')} and {format_count(backups, 'backup worker')}"


def on_node(node: str) -> str:
    """Return " on node NODE", or nothing for a replica without a node."""
    return f" on node {node}" if node else ""


def describe_exit(replica: Replica, memory_advice: str = SMALLER_BATCH) -> str:
    """Return the end of a replica's termination message, prefixed with the signal or OOM kill, if any."""
    text = replica.message.strip()[-MESSAGE_LIMIT:]
    if replica.container:  # an init container failed, so advice about the program would mislead
        return text if text.startswith(replica.container) else f"{replica.container}: {text}"
    if replica.exit is ExitKind.OUT_OF_MEMORY and out_of_memory_line(text):
        return f"{text}; {memory_remedy(replica, memory_advice)}"
    if replica.exit is ExitKind.OUT_OF_MEMORY:
        remedy = f"exit code 137, which usually means out of memory; {memory_remedy(replica, memory_advice)}"
        return f"{remedy}; {text}" if text else remedy
    signal = killed_by(replica.exit_code)
    if signal and not text.startswith(PROGRAM_EXITED):
        return f"{signal}; {text}" if text else signal
    if text:
        return text
    if replica.exit_code is None:
        return "it left no termination message"
    return f"exit code {replica.exit_code}"


def memory_remedy(replica: Replica, worker_advice: str) -> str:
    """Say what helps a replica that has run out of memory, with its pod's limit if it has one."""
    role = replica.id.role
    more_memory = "give it more memory"
    if limit := replica.memory.limit:
        more_memory += f" than its limit of {limit}, with resources.limits.memory in spec.{role}.template"
    return ", or ".join(filter(None, (_MEMORY_ADVICE.get(role, worker_advice), more_memory)))


def location_first(stack: str) -> str:
    """Repeat the last line of a hung program's stack at the top, as event lists show only the first line."""
    *before, last = stack.splitlines() or [""]
    return f"{last}\n{stack}" if before and last.startswith(HANG_PREFIXES) else stack


def explain(lines: Iterable[str | Action], shutdown_request: str = SAVE_AND_EXIT) -> tuple[str, ...]:
    """Return a plan's notes and actions as lines, in order and without duplicates."""
    merged: list[str | Action] = []
    for _, group in groupby(lines, _merge_key):
        merged.extend(_merge_lines(list(group)))
    return tuple(dict.fromkeys(_describe_action(line, shutdown_request) for line in merged))


def _merge_key(line: str | Action) -> object:
    """Return the key by which consecutive lines are merged."""
    if isinstance(line, Start | Stop) and line.replica.role in ("shard", "worker"):
        return type(line), line.replica.role, line.replica.attempt, line.reason
    return line


def _merge_lines(group: list[str | Action]) -> Iterator[str | Action]:
    first = group[0]
    if len(group) == 1 or not isinstance(first, Start | Stop):
        yield from group
        return
    verb = "start" if isinstance(first, Start) else "stop"
    ranks = format_ranks(line.replica.rank for line in group if isinstance(line, Start | Stop))
    yield f"{verb} {first.replica.role}s {ranks} (attempt {first.replica.attempt}): {first.reason}"


def _describe_desired(desired: Desired, shutdown_request: str) -> str:
    if desired.outcome is not None:
        return f"complete the trace, because the job has {desired.outcome.phase.lower()}"
    if desired.stop or desired.suspend:
        return f"{shutdown_request}, because the job will {'end' if desired.stop else 'be suspended'}"
    ranks = format_ranks(member.rank for member in desired.members)
    parts = [f"train with {describe_size(desired.workers, desired.backup_workers)} (ranks {ranks})"]
    if taking_over := format_ranks(member.rank for member in desired.members if member.candidate):
        parts.append(f"a replacement for worker {taking_over} has been requested")
    if desired.chief:
        parts.append(f"send the mean gradient to chief attempt {desired.chief}")
    if desired.shards:
        indexes = [shard.index for shard in desired.shards]
        parts.append(f"use shards {format_ranks(indexes)}")
        if moving := format_ranks(index for index in indexes if indexes.count(index) > 1):
            parts.append(f"hand shard {moving} over to its replacement")
    if desired.restart:
        parts.append(f"restart worker {format_ranks(rank for rank, _ in desired.restart)} in place")
    if desired.group is not None and desired.group.stop_request:
        parts.append("stop the ranks once their step has ended")
    if desired.waiting:
        parts.append("keep waiting, because the missing workers cannot start yet")
    if desired.notice and not desired.chief:
        parts.append(
            f"write checkpoints now, because the aggregator's node is about to be removed ({desired.notice})"
        )
    return "; ".join(parts)


def _describe_action(line: str | Action, shutdown_request: str) -> str:
    match line:
        case str():
            return line
        case Start(replica=replica, reason=reason):
            return f"start {name_of(replica)}: {reason}"
        case Stop(replica=replica, reason=reason):
            return f"stop {name_of(replica)}: {reason}"
        case SendDesired(desired=desired):
            return f"tell the aggregator: {_describe_desired(desired, shutdown_request)}"
        case EmitEvent(message=message):
            return message
        case Delete(reason=reason):
            return f"delete the job: {reason}"


class RankHealth(NamedTuple):
    """The health of one rank."""

    rank: int
    attempt: int
    state: str
    reason: str


def can_detect(settings: StragglerSpec, total: int, applied: StragglerRule = StragglerRule.THRESHOLD) -> bool:
    """Return whether `total` workers are enough to compare each with its peers, under the `applied` rule."""
    peers_needed = 1 if applied is StragglerRule.BREAK_EVEN else settings.minimum_peers
    return total > peers_needed


def describe_break_even(settings: StragglerSpec, total: int, price: float, *, paused: bool) -> Iterator[str]:
    """Describe the remediation mode, and when a replacement pays. A price of 0 means that it is unknown."""
    mode = _describe_mode(settings, paused=paused)
    if not can_detect(settings, total, StragglerRule.BREAK_EVEN):
        yield f"stragglers: {mode}; detection is off, because the job has only one worker"
        return
    cost = "twice as much time as a new pod costs"
    if price:
        cost = f"{PRICE_MULTIPLE * price:,.0f} s, which is twice the {price:,.0f} s that a new pod costs"
    yield (
        f"stragglers: {mode}; a replacement pays once a worker has been slow for "
        f"{duration(LASTING_SECONDS)} and has cost the job {cost}"
    )


def _describe_mode(settings: StragglerSpec, *, paused: bool) -> str:
    return f"mode {settings.mode}" + (", paused by an annotation on the job" if paused else "")


def describe_detection(
    settings: StragglerSpec, workers: int, backups: int, iterations_per_second: float, *, paused: bool
) -> Iterator[str]:
    """Describe the mode and the detection time of the rule Threshold. A rate of 0 means unknown."""
    limits = _describe_limits(settings, backups, iterations_per_second, paused=paused)
    yield next(limits)  # the mode and the windows, which are shown even if detection is off
    if not can_detect(settings, workers + backups):
        yield (
            f"stragglers: detection is off, because the job has {workers + backups} workers and "
            f"stragglers.minimumPeers requires {settings.minimum_peers} others to compare each worker with"
        )
        return
    yield from limits
    yield from _describe_peers(settings, workers + backups)
    yield from _describe_samples(settings, iterations_per_second)


def _describe_limits(
    settings: StragglerSpec, backups: int, iterations_per_second: float, *, paused: bool
) -> Iterator[str]:
    mode = _describe_mode(settings, paused=paused)
    windows = f"at least {settings.window.iterations} iterations and {duration(settings.window.seconds)} each"
    if not (math.isfinite(iterations_per_second) and iterations_per_second > 0):
        yield f"stragglers: {mode}; workers are compared over metrics windows of {windows}"
        return
    seconds = 1.0 / iterations_per_second
    length = duration(window_length(settings, seconds))
    yield (
        f"stragglers: {mode}; workers are compared over metrics windows of {length} at the current "
        f"{seconds:.3g} s per iteration ({windows})"
    )
    slack = f"at most {backups} of the workers are" if backups else "no worker is"
    patience = settings.patience
    with_slack = duration(detection_latency(settings, seconds, slack=True))
    without_slack = duration(detection_latency(settings, seconds, slack=False))
    from_start = duration(windows_needed(settings, backups) * window_length(settings, seconds))
    yield (
        f"stragglers: a worker that becomes slow is detected within {with_slack} (the current metrics window "
        f"and {patience.with_slack} more) if {slack} slow, and otherwise within {without_slack} (the current "
        f"window and {patience.without_slack} more); a new worker first warms up for "
        f"{settings.warm_up_windows} windows, so one that is slow from its start is detected after "
        f"{from_start}"
    )


def _describe_peers(settings: StragglerSpec, total: int) -> Iterator[str]:
    """Warn if the job has exactly as many workers as detection needs."""
    if total == settings.minimum_peers + 1:
        yield (
            f"stragglers: with only {total} workers and minimumPeers {settings.minimum_peers}, detection "
            f"needs metrics from every worker; it pauses for {settings.warm_up_windows} metrics windows "
            "after any worker starts, restarts or is replaced, and whenever a worker's metrics are missing"
        )


def _describe_samples(settings: StragglerSpec, iterations_per_second: float) -> Iterator[str]:
    """Warn if a window will often contain fewer completed mini-batches per worker than required."""
    iterations = float(settings.window.iterations)
    if math.isfinite(iterations_per_second) and iterations_per_second > 0:
        iterations = max(iterations, settings.window.seconds * iterations_per_second)
    completed = iterations / FULL_BATCH_SHARE
    advised_iterations = _SAMPLES_MARGIN * FULL_BATCH_SHARE * settings.window.samples
    if _SAMPLES_MARGIN * settings.window.samples > completed:
        yield (
            f"stragglers: each worker completes about {completed:.3g} mini-batches per metrics window, but "
            f"window.samples requires {settings.window.samples}, so many windows are skipped and detection "
            f"takes longer; set window.iterations to {advised_iterations} to avoid this"
        )


def describe_health(ranks: Iterable[RankHealth]) -> Iterator[str]:
    """Describe the health of every rank, grouping ranks with the same result."""
    by_result: dict[tuple[str, str], list[RankHealth]] = {}
    for health in ranks:
        reason = "" if health.state == "Healthy" else health.reason
        by_result.setdefault((health.state, reason), []).append(health)
    for (state, reason), group in by_result.items():
        who = f"worker {group[0].rank} (attempt {group[0].attempt})"
        if len(group) > 1:
            who = f"workers {format_ranks(health.rank for health in group)}"
        yield f"{who}: {state}" + (f": {reason}" if reason else "")


def duration(seconds: float) -> str:
    """Format a duration in a suitable unit: `8.5 s`, `14 min`, `2.0 h`."""
    if seconds < 120:
        return f"{seconds:.3g} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"
