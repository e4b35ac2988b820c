"""Reports where the parts of the model are, in a job with mirrored shards.

No event is a warning, because a busy machine can cause a takeover, and training continues.
"""

from collections.abc import Sequence
from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.roles.sharding.shard_nodes import workers_per_node
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.protocol.control_api import PartStatus
from backupsync.runtime.formatting import format_ranks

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
