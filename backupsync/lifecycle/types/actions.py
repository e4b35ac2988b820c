"""The planner's output: a plan, and the actions that a backend executes."""

from typing import Final, Literal

from msgspec import Struct, field

from backupsync import reasons
from backupsync.control_api import Desired
from backupsync.lifecycle.types.observed import ReplicaId
from backupsync.lifecycle.types.status import JobStatus
from backupsync.stragglers import Assessment

STOP_GRACE_SECONDS: Final = 10.0
"""The time between SIGTERM and SIGKILL for a replica that has no checkpoint to write."""
DRAIN_SECONDS = 10.0
"""How long workers have to exit on their own after the aggregator tells them to."""


class Start(Struct, frozen=True, tag=True):
    """Create the process or pod unless it is running. One that exited with code 75 is restarted in place."""

    replica: ReplicaId
    reason: str


class Stop(Struct, frozen=True, tag=True):
    """Terminate the process or pod, and kill it after the grace period, which counts from the first Stop."""

    replica: ReplicaId
    reason: str
    grace_seconds: float = STOP_GRACE_SECONDS
    force: bool = False
    """Delete a pod on a lost node without waiting for confirmation, even if it is already terminating."""
    keep_pod: bool = False
    """End the pod's containers, within the pod's own grace period, but keep the pod for its log."""


class SendDesired(Struct, frozen=True, tag=True):
    """Send the complete desired state to the aggregator."""

    desired: Desired
    reason: str


class EmitEvent(Struct, frozen=True, tag=True):
    """Emit an event for the job."""

    kind: Literal["Normal", "Warning"]
    reason: reasons.Reason
    message: str


class Delete(Struct, frozen=True, tag=True):
    """Delete the finished job and everything of it that is not retained."""

    reason: str


Action = Start | Stop | SendDesired | EmitEvent | Delete


class Plan(Struct, frozen=True, kw_only=True):
    """The result of a reconcile: persist `status` first, then execute `actions`."""

    actions: tuple[Action, ...]
    status: JobStatus
    requeue_after: float | None = None
    """Seconds until the next reconcile; None to wait for a change."""
    explanation: tuple[str, ...] = field(default_factory=tuple)
    """One line per decision, including decisions not to act."""
    assessment: Assessment | None = None
    """The result of straggler detection; None if it did not run."""
