"""Describes replicas, plans and stragglers, for events, the status and `explain`."""

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

from backupsync.planner.lifecycle.types.actions import Action, Delete, EmitEvent, SendDesired, Start, Stop
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import Desired
from backupsync.protocol.status_fields import AppliedRule
from backupsync.runtime.crash_output import HANG_PREFIX
from backupsync.runtime.exit_codes import ExitKind, killed_by
from backupsync.runtime.formatting import first_and_last_line, format_count, format_ranks, shorten
from backupsync.runtime.termination_message import PROGRAM_EXITED, out_of_memory_line
from backupsync.spec.stragglers import StragglerMode, StragglerRule, StragglerSpec
from backupsync.spec.suggestions import MORE_SHARDS

MESSAGE_LIMIT = 2000
"""How many characters from the end of a termination message an event or a failure quotes."""
_CAUSE_LENGTH: Final = 300
"""What the status keeps of a failure's cause. It is enough for the cause and its remedy."""
SMALLER_BATCH: Final = "lower spec.training.batchSize, raise spec.training.accumulate"
SMALLER_SCRIPT_BATCH: Final = "lower the script's batch size"
_MEMORY_ADVICE: Final = {"aggregator": "", "shard": MORE_SHARDS}
"""How other roles can use less memory. The aggregator cannot, as the batch size does not affect it."""
SAVE_AND_EXIT: Final = "write a checkpoint and tell the workers to exit"


def name_of(replica: ReplicaId) -> str:
    """Return a replica's display name."""
    if replica.role == "aggregator":
        return f"aggregator attempt {replica.attempt}"
    return f"{replica.role} {replica.rank} (attempt {replica.attempt})"


def truncate_middle(text: str, longest: int) -> str:
    """Cut the middle out of `text`, because a failure names the replica first and the cause last."""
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
    start = shorten(text, head + len("…"))
    end = text[len(text) - (longest - len(start)) :]
    return start + (end[end.index(" ") :] if " " in end else end)


def summarize_cause(message: str) -> str:
    """Shorten a failure's message to its first and last line, to fit in the job's status."""
    # A traceback gives its cause last, and a single line gives it first.
    cut = truncate_middle if "\n" in message.strip() else shorten
    return cut(first_and_last_line(message), _CAUSE_LENGTH)


def describe_size(workers: int, backups: int) -> str:
    """Describe a job's size, as in `2 workers and 1 backup worker`."""
    return f"{format_count(workers, 'worker')} and {format_count(backups, 'backup worker')}"


def describe_lost_node(replica: Replica) -> str:
    """Say whether a replica's lost node was removed or is unreachable."""
    return f"node {replica.node} {'was removed' if replica.node_deleted else 'is unreachable'}"


def on_node(node: str) -> str:
    """Return " on node NODE", or nothing for a replica without a node."""
    return f" on node {node}" if node else ""


def describe_exit(replica: Replica, memory_advice: str = SMALLER_BATCH) -> str:
    """Say why a replica has exited. `memory_advice` is the remedy for a worker that is out of memory."""
    text = replica.message.strip()[-MESSAGE_LIMIT:]
    if replica.init_container:  # an init container failed, so advice about the program would mislead
        return text if text.startswith(replica.init_container) else f"{replica.init_container}: {text}"
    if replica.exit is ExitKind.OUT_OF_MEMORY and out_of_memory_line(text):
        return f"{text}; {memory_remedy(replica, memory_advice)}"
    if replica.exit is ExitKind.OUT_OF_MEMORY:
        is_certain = replica.reason == "OOMKilled"
        cause = (
            "out of memory (OOMKilled)" if is_certain else "exit code 137, which usually means out of memory"
        )
        remedy = f"{cause}; {memory_remedy(replica, memory_advice)}"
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
    """Return advice for a replica that has run out of memory, naming its memory limit if it has one."""
    role = replica.id.role
    more_memory = "give it more memory"
    if limit := replica.memory.limit:
        more_memory += f" than its limit of {limit}, with resources.limits.memory in spec.{role}.template"
    return ", or ".join(filter(None, (_MEMORY_ADVICE.get(role, worker_advice), more_memory)))


def location_first(stack: str) -> str:
    """Repeat the last line of a hung program's stack at the top, as lists of events show only that."""
    *before, last = stack.splitlines() or [""]
    return f"{last}\n{stack}" if before and last.startswith(HANG_PREFIX) else stack


def explain(lines: Iterable[str | Action], shutdown_request: str = SAVE_AND_EXIT) -> tuple[str, ...]:
    """Return the notes and actions of one reconcile as lines of text, in order and without duplicates.

    `shutdown_request` says what an aggregator does when it is told to suspend or stop.
    """
    merged: list[str | Action] = []
    for _, group in groupby(lines, _merge_key):
        merged.extend(_merge_lines(list(group)))
    return tuple(dict.fromkeys(_describe_action(line, shutdown_request) for line in merged))


def _merge_key(line: str | Action) -> object:
    """Return a key that the starts or stops of workers or shards share if only their ranks differ."""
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
    if desired.notice:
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


def can_detect(settings: StragglerSpec, total: int, applied: StragglerRule = StragglerRule.THRESHOLD) -> bool:
    """Whether `total` workers are enough for the rule `applied` to find a slow one."""
    peers_needed = 1 if applied is StragglerRule.BREAK_EVEN else settings.minimum_peers
    return total > peers_needed


def straggler_ranks(status: JobStatus) -> list[int]:
    """Return the ranks of the job's current workers that are persistently slow."""
    members = {member.rank for member in status.members}
    return [record.rank for record in status.stragglers.ranks if record.straggler and record.rank in members]


def applied_rule(status: JobStatus, mode: StragglerMode) -> AppliedRule | None:
    """Return the straggler rule for display; None until one has been chosen."""
    choice = status.straggler_rule
    if not choice.reason:
        return None
    if choice.rule is StragglerRule.THRESHOLD:
        return AppliedRule(name=choice.rule.value, reason=choice.reason)
    history = status.stragglers.break_even
    return AppliedRule(
        name=choice.rule.value,
        reason=choice.reason,
        price_seconds=round(history.price, 1) or None,
        missed_saving_seconds=None if mode is StragglerMode.ENFORCE else round(history.missed_saving, 1),
    )
