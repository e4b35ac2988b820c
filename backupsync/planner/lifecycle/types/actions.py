"""The planner's output: a plan, and the actions that a backend executes."""

from typing import Final, Literal

from msgspec import Struct

from backupsync import reasons
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.types import Assessment
from backupsync.protocol.control_api import Desired

STOP_GRACE_SECONDS: Final = 10.0
"""The time between SIGTERM and SIGKILL for a replica that has no checkpoint to write."""
DRAIN_SECONDS = 10.0
"""How long workers have to exit on their own after the aggregator tells them to."""


class Start(Struct, frozen=True, tag=True):
    """Create a replica unless it is running. A local process that exited with code 75 is started again."""

    replica: ReplicaId
    reason: str


class Stop(Struct, frozen=True, tag=True):
    """Terminate a replica, and kill it after a grace period that counts from the first such action."""

    replica: ReplicaId
    reason: str
    grace_seconds: float = STOP_GRACE_SECONDS
    force: bool = False
    """Whether to force-delete the pod, as on a lost node, where no kubelet would confirm the deletion."""
    keep_pod: bool = False
    """Whether to end only the containers, within the pod's own grace period, and keep it for its log."""


class SendDesired(Struct, frozen=True, tag=True):
    """Send the aggregator the job's complete desired state, such as its workers."""

    desired: Desired
    reason: str


class EmitEvent(Struct, frozen=True, tag=True):
    """Emit an event for the job."""

    kind: Literal["Normal", "Warning"]
    reason: reasons.Reason
    message: str


class Delete(Struct, frozen=True, tag=True):
    """Delete the finished job, and those of its resources that are not retained."""

    reason: str


Action = Start | Stop | SendDesired | EmitEvent | Delete


class Plan(Struct, frozen=True, kw_only=True):
    """What one reconcile has decided. The status must be persisted before the actions are executed."""

    actions: tuple[Action, ...]
    status: JobStatus
    requeue_after: float | None = None
    explanation: tuple[str, ...] = ()
    """The decisions of one reconcile in words, one line each, including decisions not to act."""
    assessment: Assessment | None = None
