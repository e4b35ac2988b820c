"""Reports which shards have the parts of the model, and that training waits for a silent one.

No event about a takeover is a warning, because a busy machine can cause one, and training continues.
"""

from collections.abc import Sequence
from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.recovery.failures import lost_timeout, node_of
from backupsync.planner.lifecycle.roles.sharding.shard_nodes import workers_per_node
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.protocol.control_api import PartStatus, ShardSilence
from backupsync.runtime.formatting import format_duration, format_ranks, list_names

_CONDITION: Final = "ShardsRedundant"
_MAX_LISTED: Final = 4
"""The most parts that a message lists one by one. For more, it gives ranges."""


def report_takeovers(draft: PlanBuilder, before: Sequence[PartStatus]) -> None:
    """Emit events for the parts that another shard has taken over, or that their own has regained."""
    pairs = list(zip(before, draft.status.parts, strict=False))
    if moved := [new for old, new in pairs if new.primary not in (old.primary, new.index)]:
        message = f"a shard is lost, slow or terminating, so {_servers(moved)}; no iteration was lost"
        draft.emit_event("Normal", reasons.SHARD_TAKEN_OVER, message)
    restored = [new for old, new in pairs if _is_in_place(new) and not _is_in_place(old)]
    if restored and draft.status.begun:
        message = f"restored {_names(restored)}, with a second copy on another shard"
        draft.emit_event("Normal", reasons.SHARD_RESTORED, message)


def _is_in_place(part: PartStatus) -> bool:
    return part.primary == part.index and part.mirror is not None


def set_shards_redundant(draft: PlanBuilder) -> None:
    """Set the condition that says whether training would continue after the loss of a shard."""
    old = draft.find_condition(_CONDITION)
    parts = draft.status.parts
    if not parts:
        draft.remove_condition(_CONDITION)
        return
    reason, message = _assess_mirrors(draft)
    is_news = old is None or (old.reason != reason and draft.observed.uses_pods)
    if reason == reasons.COPIES_ON_ONE_NODE and is_news:
        draft.emit_event("Normal", reason, message)
    if displaced := [part for part in parts if not _is_in_place(part)]:
        message = f"{message}; {_servers(displaced)}"
    draft.condition(_CONDITION, "True" if reason == reasons.REDUNDANT else "False", reason, message)


def _assess_mirrors(draft: PlanBuilder) -> tuple[reasons.Reason, str]:
    parts = draft.status.parts
    if single := [part for part in parts if part.mirror is None]:
        return reasons.SINGLE_COPY, f"there is only one copy of {_names(single)}"
    if not draft.observed.uses_pods:
        return reasons.COPIES_ON_ONE_NODE, "every part of the model has two copies, both on this machine"
    if together := [part for part in parts if part.same_node]:
        if draft.observed.shards_follow_workers and len(workers_per_node(draft)) == 1:
            return reasons.COPIES_ON_ONE_NODE, (
                f"both copies of {_names(together)} are on one node, and all workers share a node too; to "
                "spread the shards anyway, set topologySpreadConstraints in spec.shard.template"
            )
        return reasons.COPIES_ON_ONE_NODE, (
            f"both copies of {_names(together)} are on one node; once another node has room, delete a "
            "shard's pod to move it there"
        )
    return reasons.REDUNDANT, "every part of the model has two copies, on different nodes"


def _names(parts: Sequence[PartStatus]) -> str:
    noun = "parts" if len(parts) > 1 else "part"
    return f"{noun} {format_ranks(part.index for part in parts)} of the model"


def _servers(parts: Sequence[PartStatus]) -> str:
    if len(parts) > _MAX_LISTED:
        indexes = format_ranks(part.index for part in parts)
        return f"shards {format_ranks(part.primary for part in parts)} serve parts {indexes}"
    return ", ".join(f"shard {part.primary} serves part {part.index}" for part in parts)


def is_aggregator_cut_off(draft: PlanBuilder, silence: ShardSilence) -> bool:
    """Whether the aggregator seems cut off, because all shards on two or more other nodes are silent."""
    own_node = node_of(draft, draft.aggregator_id)
    silent = _silent_pods(draft, silence)
    connected = (pod for pod in draft.running_replicas("shard") if pod.id in draft.shard_states)
    elsewhere = [pod for pod in connected if pod.node != own_node and draft.shard_states[pod.id] != "Lost"]
    return len({pod.node for pod in elsewhere}) > 1 and all(pod in silent for pod in elsewhere)


def describe_silence(draft: PlanBuilder) -> str:
    """Say for which unresponsive shards training waits, and up to how long; empty if there are none."""
    agg = draft.aggregator
    if agg is None or agg.shard_silence is None or not draft.silent_shards:
        return ""
    longer = ", or on an unreachable node until that counts as lost" if draft.observed.uses_pods else ""
    return (
        f"{_describe_cause(draft, agg.shard_silence)}; training waits up to "
        f"{format_duration(lost_timeout(draft))} for the last copy of the model's weights{longer}"
    )


def report_silence(draft: PlanBuilder, before: ShardSilence | None) -> None:
    """Emit an event when training begins to wait for silent shards, and when they have returned.

    The operator cannot reach an aggregator that is cut off, so it may learn of a wait only after its end.
    """
    agg = draft.aggregator
    if agg is None or (silence := agg.shard_silence) is None:
        return
    is_new = before is None or before.number != silence.number
    if is_new:  # no plan may have seen the end of the previous one
        draft.update(shards=tuple(structs.replace(shard, silent_since=None) for shard in draft.status.shards))
    if is_new and draft.silent_shards:
        draft.emit_event("Warning", reasons.WAITING_FOR_SHARDS, describe_silence(draft))
    was_reported = before is not None and not is_new and before.has_ended
    if silence.has_ended and draft.aggregator_has_all_parts and not was_reported:
        message = (
            f"{_describe_cause(draft, silence)}; the silence ended after {format_duration(silence.seconds)}, "
            "and no iteration was lost"
        )
        draft.emit_event("Normal", reasons.SHARD_RESTORED, message)


def _describe_cause(draft: PlanBuilder, silence: ShardSilence) -> str:
    own_node = node_of(draft, draft.aggregator_id)
    if is_aggregator_cut_off(draft, silence):
        return f"the aggregator's node {own_node} was cut off, as all shards elsewhere fell silent at once"
    indexes = sorted({index for index, _ in silence.shards})
    who = f"shard{'s' if len(indexes) > 1 else ''} {format_ranks(indexes)}"
    nodes = sorted({pod.node for pod in _silent_pods(draft, silence) if pod.node})
    if not nodes:
        return f"{who} fell silent"
    return f"{who} on {list_names('node', nodes)} fell silent, as seen from the aggregator's node {own_node}"


def _silent_pods(draft: PlanBuilder, silence: ShardSilence) -> list[Replica]:
    pods = (draft.replicas.get(ReplicaId("shard", *pair)) for pair in silence.shards)
    return [pod for pod in pods if pod is not None]
