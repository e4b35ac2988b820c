"""Reports that training waits for silent shards which have the last copy of a part, and on which node."""

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.recovery.failures import lost_timeout
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types import Replica, ReplicaId
from backupsync.protocol.control_api import ShardSilence
from backupsync.runtime.formatting import format_duration, format_ranks, list_names


def is_aggregator_cut_off(draft: PlanBuilder, silence: ShardSilence) -> bool:
    """Whether the aggregator seems cut off, because all shards on two or more other nodes are silent."""
    own_node = _aggregator_node(draft)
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
    own_node = _aggregator_node(draft)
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


def _aggregator_node(draft: PlanBuilder) -> str:
    replica = draft.replicas.get(draft.aggregator_id)
    return "" if replica is None else replica.node
