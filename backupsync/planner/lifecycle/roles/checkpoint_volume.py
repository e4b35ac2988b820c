"""Explains why a new aggregator does not start, if a lost node still has its volume attached."""

from datetime import UTC, datetime
from typing import Final

from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types import Replica
from backupsync.planner.lifecycle.types.status import VolumeHolder

FAILED_ATTACH: Final = "FailedAttachVolume"
"""The reason of the event that Kubernetes writes for a pod whose volume is attached to another node."""
DETACH_SECONDS: Final = 360.0
"""Kubernetes detaches a volume by force this long after the pod on an unreachable node was deleted."""
_OUT_OF_SERVICE: Final = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


def record_volume_holder(draft: PlanBuilder) -> None:
    """Record the unreachable node of a replaced aggregator, until the new one runs."""
    replaced = (pod for pod in draft.running_replicas("aggregator") if pod.id != draft.aggregator_id)
    node = next((pod.node for pod in replaced if not pod.node_ready), "")
    holder = draft.status.volume_holder
    if node and (holder is None or holder.node != node):
        draft.update(volume_holder=VolumeHolder(node, draft.now))
    elif not node and draft.is_running(draft.aggregator_id):
        draft.update(volume_holder=None)


def describe_held_volume(draft: PlanBuilder, replica: Replica) -> str:
    """Say which unreachable node still has a pending pod's volume, if any, and how it gets released."""
    holder = draft.status.volume_holder
    if holder is None or replica.id.role != "aggregator" or replica.reason != FAILED_ATTACH:
        return ""
    until = holder.since + DETACH_SECONDS
    if draft.wait_until(until):
        clock_time = f"{datetime.fromtimestamp(until, UTC):%H:%M} UTC"
        duration = f"Kubernetes detaches it after six minutes, at about {clock_time}"
    else:
        duration = "Kubernetes began to detach it after six minutes, which some storage drivers never finish"
    return (
        f"its volume is still attached to the lost node {holder.node}; {duration}; if that machine is off "
        f"and its Node still exists, `kubectl taint nodes {holder.node} {_OUT_OF_SERVICE}` ends the wait; "
        "a ReadWriteMany volume or an object store has no such wait"
    )
