"""Compares the memory that the aggregator and the shards need with what their pods have."""

from typing import Final

from backupsync import reasons
from backupsync.analysis.memory_needs import MemoryNeeds
from backupsync.planner.lifecycle.roles.sharding.default_shards import requests_estimated_memory
from backupsync.planner.lifecycle.state.descriptions import describe_exit
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.replica_messages import Fact, containers_over_request
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import ExitKind
from backupsync.spec.suggestions import MORE_SHARDS

_POD_NAMES: Final = {"aggregator": "the aggregator", "shard": "a shard"}


def check_server_memory(draft: PlanBuilder) -> None:
    """Record the aggregator's estimate of memory, and warn while its pod or a shard's has less."""
    needs = _reported_needs(draft)
    if needs is None:
        return
    draft.update(memory_needs=needs)
    if not draft.observed.uses_pods or not draft.status.active:
        return
    pods = [draft.replicas[id_] for id_ in draft.intended() if id_ in draft.replicas]
    if needs.by_role.keys() <= {pod.id.role for pod in pods}:  # a role may be between two attempts
        if requests_estimated_memory(draft.job):
            pods = [pod for pod in pods if pod.id.role != "shard"]
        _set_warning(draft, _shortage_warning(needs, pods))


def describe_server_exit(draft: PlanBuilder, replica: Replica) -> str:
    """Describe the exit of an aggregator or a shard, and how much memory to give it if it ran out."""
    needs = draft.status.memory_needs
    if needs is None or not draft.observed.uses_pods or not was_killed_for_memory(replica):
        return describe_exit(replica)
    what = "it ran out of memory"
    if replica.exit is ExitKind.DISRUPTED:
        what = "its node ran out of memory and evicted it"
    fact = f"{what}, with {replica.memory.describe()}"
    if _lacks_memory(needs, replica):
        return f"{fact}; {needs.describe()}; {_remedy(needs)}"
    if replica.exit is ExitKind.DISRUPTED:
        if replica.id.role not in containers_over_request(replica.message):
            return (
                f"{fact}; that request is enough, as {needs.describe()}; look for other containers on the "
                "node that use more memory than they request"
            )
        fact += "; it used more than it requested"
    return (
        f"{fact}, although by the job's estimate {needs.describe()}; give it more memory in "
        f"spec.{replica.id.role}.template, or {MORE_SHARDS}"
    )


def was_killed_for_memory(replica: Replica) -> bool:
    """Whether the kernel or the kubelet has ended the replica's own container for lack of memory."""
    if replica.exit is ExitKind.DISRUPTED:
        return Fact.MEMORY_PRESSURE in replica.facts
    return replica.exit is ExitKind.OUT_OF_MEMORY and not replica.init_container


def _reported_needs(draft: PlanBuilder) -> MemoryNeeds | None:
    """Return the aggregator's estimate, from its termination message if it was killed before a poll."""
    status = draft.last_aggregator_status
    if status is not None and status.memory_needs is not None:
        return status.memory_needs
    replica = draft.replicas.get(draft.aggregator_id)
    return None if replica is None else MemoryNeeds.parse(replica.message)


def _lacks_memory(needs: MemoryNeeds, pod: Replica) -> bool:
    return any(pod.id.role == role and not pod.memory.covers(size) for role, size in needs.by_role.items())


def _shortage_warning(needs: MemoryNeeds, pods: list[Replica]) -> Remark | None:
    too_small = {pod.id.role: pod.memory for pod in pods if _lacks_memory(needs, pod)}
    if needs.is_tiny or not too_small:
        return None
    present = ", and ".join(f"{_POD_NAMES[role]} has {size.describe()}" for role, size in too_small.items())
    fact = f"{needs.describe()}, but {present}, so pods may be killed or evicted"
    return Remark(reasons.MEMORY_TOO_LOW, fact, _remedy(needs))


def _remedy(needs: MemoryNeeds) -> str:
    lines = " and ".join(f"`{line}`" for line in needs.manifest_lines())
    return f"suspend the job, add {lines} to its spec, and resume it; or create it again with these values"


def _set_warning(draft: PlanBuilder, warning: Remark | None) -> None:
    """Store or remove the warning. An event is emitted only if the recommended values are new."""
    remarks = draft.status.remarks
    if warning is None:
        draft.remove_remark(reasons.MEMORY_TOO_LOW)
    elif warning not in remarks:
        draft.set_remark(warning)
        if all(remark.remedy != warning.remedy for remark in remarks):
            draft.emit_event("Warning", warning.reason, warning.message)
