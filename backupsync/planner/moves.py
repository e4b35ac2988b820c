"""The policy for a move, in which a new pod starts beside an old one and then takes over from it. Pure.

`advance` follows the new pods of every role: it decides whether the job waits for them, lets them take over,
or withdraws them. `POLICIES` has one row for each cause of a move. How a pod takes over, and where a move is
stored, is left to `backupsync/planner/lifecycle/moves` and `backupsync/planner/stragglers/surges.py`.
"""

import math
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, Literal, NamedTuple

from backupsync.planner.rejections import QuotaRefusal
from backupsync.spec.stragglers import StragglerSpec

RUNNING_FACTOR: Final = 2.0
"""A new pod may take this many times the workers' start, because its node has none of their caches."""
PULL_SECONDS: Final = 1800.0
"""The least time for a new pod to pull and start. The workers' measured start may have had a cached image,
whereas a new GPU node often needs ten minutes to pull one.
"""
SCHEDULING_SECONDS: Final = 30.0
"""How long a DDP restart waits for the scheduler to place or reject a new pod. Then the old one stays."""
ROOM_SECONDS: Final = 10.0
"""How long a following shard may find no room. A ResourceQuota still counts a pod just after it has gone."""
NOTICE_RETRY_SECONDS: Final = 15.0
"""The first backoff after a termination notice. A spot instance gives only two minutes."""
RETRY_SECONDS: Final = 60.0
"""The first backoff for a slow pod. An autoscaler may just have added a node for the previous try."""
MAX_RETRY_SECONDS: Final = 480.0
"""The longest backoff. Cluster Autoscaler removes a node after ten empty minutes, so one that came too late
for a try is still there for the next.
"""
_MAX_DOUBLINGS: Final = 32
"""Every cap is reached sooner. Without a limit, the power would overflow after about 1,000 tries."""
_SEE_FIELD: Final = " (see spec.stragglers.surge.pendingSeconds)"


class Cause(Enum):
    """Why a pod is replaced by a new one that starts beside it and then takes over."""

    TERMINATING = auto()
    """The pod is a shard that is being deleted, and holds its state until a successor has it."""
    NOTICE = auto()
    """The pod's node is about to be removed."""
    RESTART = auto()
    """A DDP job restarts anyway, and the pod crashes repeatedly or its node has a termination notice."""
    SLOW = auto()
    SLOW_BY_THRESHOLD = auto()
    """The pod is a worker that is replaced under the rule Threshold."""
    FOLLOWS_WORKER = auto()
    """The pod is a shard that follows a worker to its new node."""


class Stage(Enum):
    """How far a replacement pod has got on its way from being requested to taking over."""

    REQUESTED = auto()
    """The pod has been neither rejected, scheduled nor found unschedulable yet."""
    REFUSED = auto()
    UNSCHEDULED = auto()
    STARTING = auto()
    """The replacement pod has a node, and pulls its image or runs its init containers."""
    LOADING = auto()
    """The pod is running, and prepares to take over, for example by loading the program."""
    READY = auto()
    BROKEN = auto()

    @property
    def has_no_node(self) -> bool:
        """Whether the new pod is not scheduled yet: it is only requested, rejected or unschedulable."""
        return self in (Stage.REQUESTED, Stage.REFUSED, Stage.UNSCHEDULED)


class NewPod(NamedTuple):
    """A pod that is to take over from an old one, or a sleeping pod that reserves room on a node for it."""

    name: str
    stage: Stage
    detail: str = ""
    """Why the pod has not started or, once it runs, a phrase such as "did not become ready"."""
    running_since: float | None = None
    """If this is known, the time limit for loading the program counts from it."""
    quota: QuotaRefusal | None = None


class Move(NamedTuple):
    """One try to replace running pods by new ones, which start beside them and then take over."""

    cause: Cause
    pods: Sequence[NewPod]
    since: float
    obstacle: str = ""
    """Why the move has become pointless, so that the new pods are withdrawn."""
    yields_to: str = ""
    """A message that names a more important pod that finds no room, and for which they may be withdrawn."""
    can_take_over: bool = True
    """Whether the old pods could stop now without losing training progress."""
    is_paused: bool = False
    """Whether the new pods cannot show their progress at the moment, and therefore do not time out."""
    waits_if_refused: bool = True
    """Whether to keep waiting for a pod that the API server has rejected, while that is retried."""


class Timing(NamedTuple):
    """A job's timeout for pending pods and its measured start time, which limit a new pod's start."""

    pending_seconds: float
    start_seconds: float
    """How long the job's workers took to start; 0 if that is unknown."""

    @property
    def starting_seconds(self) -> float:
        """The time limit for a replacement pod to find a node, pull its image and run its init containers."""
        return max(PULL_SECONDS, self.pending_seconds + RUNNING_FACTOR * self.start_seconds)

    @property
    def loading_seconds(self) -> float:
        """The time limit for a replacement pod to load the program, once it is running."""
        return RUNNING_FACTOR * max(self.pending_seconds, self.start_seconds)


class Backoff(NamedTuple):
    """An exponential backoff: the pause between two tries doubles, up to `longest_seconds`."""

    first_seconds: float
    longest_seconds: float = MAX_RETRY_SECONDS
    immediate_retries: int = 0

    def after_tries(self, tries: int) -> float:
        """Return the seconds to pause after `tries` consecutive tries have failed."""
        doublings = min(tries - self.immediate_retries - 1, _MAX_DOUBLINGS)
        return 0.0 if doublings < 0 else min(self.longest_seconds, self.first_seconds * 2.0**doublings)

    def after_pause(self, seconds: float) -> float:
        """Return the pause that follows one of `seconds`, which is 0 if there was none yet."""
        return min(self.longest_seconds, 2 * seconds or self.first_seconds)


RESTART_BACKOFF: Final = Backoff(0.5, 60.0, immediate_retries=1)
"""A failed replica restarts at once after a single failure, which need not repeat."""


class Policy(NamedTuple):
    """The retries and time limits for replacing a pod. Each `Cause` of a replacement has its own."""

    backoff: Backoff = Backoff(0.0)
    """The default is no pause, for callers that decide themselves whether to try again."""
    yields: bool = True
    """Whether a replacement pod is withdrawn if a pod that training needs finds no room in the cluster."""
    uses_budget: Literal["never", "if scheduled", "always"] = "never"
    """When a failed try counts against `stragglers.budget`. One without a node has cost nothing."""
    without_room_seconds: float | None = None
    """How long a new pod may stay rejected or unschedulable; None for the job's `pendingSeconds`."""
    requested_seconds: float | None = None
    """How long it may stay in the stage REQUESTED; None for the job's `pendingSeconds`."""
    extends_start: bool = True
    """Whether a pod that has a node gets more than `pendingSeconds` to pull its image and start."""


POLICIES: Final = {
    Cause.TERMINATING: Policy(
        RESTART_BACKOFF, yields=False, without_room_seconds=math.inf, requested_seconds=math.inf
    ),
    Cause.NOTICE: Policy(Backoff(NOTICE_RETRY_SECONDS)),
    Cause.RESTART: Policy(yields=False, without_room_seconds=0.0, requested_seconds=SCHEDULING_SECONDS),
    Cause.SLOW: Policy(Backoff(RETRY_SECONDS), uses_budget="if scheduled"),
    Cause.SLOW_BY_THRESHOLD: Policy(yields=False, uses_budget="always", extends_start=False),
    Cause.FOLLOWS_WORKER: Policy(without_room_seconds=ROOM_SECONDS),
}


class Wait(NamedTuple):
    """The decision to keep waiting for replacement pods, at the latest until the time `until`."""

    until: float = math.inf


class TakeOver(NamedTuple):
    """The decision that the replacement pods are ready to take over, so the old ones can stop."""


class Withdraw(NamedTuple):
    """The decision to give up the replacement pods and keep the old ones."""

    why: str
    uses_budget: bool
    pod: NewPod | None = None
    """The new pod that has failed or timed out, if that is the reason."""


def advance(move: Move, timing: Timing, now: float) -> Wait | TakeOver | Withdraw:
    """Decide whether to wait for the replacement pods of `move`, let them take over, or give them up."""
    policy = POLICIES[move.cause]
    if move.yields_to and policy.yields:
        return _withdraw(policy, move.yields_to)
    for pod in move.pods:
        if pod.stage is Stage.BROKEN:
            return _withdraw(policy, f"{pod.name} {pod.detail}", pod)
        if pod.stage is Stage.REFUSED and not move.waits_if_refused:
            return _withdraw(policy, f"{pod.name} was rejected: {pod.detail}", pod)
    if move.obstacle:
        return _withdraw(policy, move.obstacle)
    if move.is_paused:
        return Wait()
    unready = [pod for pod in move.pods if pod.stage is not Stage.READY]
    if not unready and move.can_take_over:
        return TakeOver()
    first_due = min(unready or move.pods, key=lambda pod: _deadline(pod, move.since, policy, timing))
    deadline = _deadline(first_due, move.since, policy, timing)
    if now < deadline:
        return Wait(deadline)
    return _withdraw(policy, _describe_timeout(move.cause, first_due, now - move.since), first_due)


def _deadline(pod: NewPod, since: float, policy: Policy, timing: Timing) -> float:
    if pod.stage.has_no_node:
        limit = policy.requested_seconds if pod.stage is Stage.REQUESTED else policy.without_room_seconds
        return since + (timing.pending_seconds if limit is None else limit)
    starting_seconds = timing.starting_seconds if policy.extends_start else timing.pending_seconds
    if pod.stage is Stage.STARTING:
        return since + starting_seconds
    if pod.running_since is not None:
        return pod.running_since + timing.loading_seconds
    return since + max(starting_seconds, timing.loading_seconds)


def _describe_timeout(cause: Cause, pod: NewPod, seconds: float) -> str:
    if pod.stage is Stage.READY:
        return f"training could not be interrupted safely within {seconds:.0f} s"
    if pod.stage is Stage.LOADING:
        return f"{pod.name} {pod.detail or 'did not become ready'} within {seconds:.0f} s{_SEE_FIELD}"
    detail = f": {pod.detail}" if pod.detail else ""
    if cause is Cause.FOLLOWS_WORKER and pod.stage in (Stage.REFUSED, Stage.UNSCHEDULED):
        return f"there is no room for {pod.name}{detail}"
    why = ", as no other node had room" if pod.stage is Stage.UNSCHEDULED else ""
    return f"{pod.name} has not started after {seconds:.0f} s{_SEE_FIELD}{why}{detail}"


def _withdraw(policy: Policy, why: str, pod: NewPod | None = None) -> Withdraw:
    was_scheduled = pod is not None and not pod.stage.has_no_node
    uses_budget = policy.uses_budget == "always" or (policy.uses_budget == "if scheduled" and was_scheduled)
    return Withdraw(why, uses_budget, pod)


class BudgetRefusal(NamedTuple):
    """The setting of `spec.stragglers` that forbids replacing a slow pod now."""

    field: Literal["perRank", "perJob", "cooldown"]
    used: int
    until: float = math.inf
    """When the rank's cooldown ends; infinity for a used-up budget."""


def budget_refusal(
    spec: StragglerSpec, own_moves: Sequence[float], job_moves: int, now: float
) -> BudgetRefusal | None:
    """Return what forbids a move now. `own_moves` are the rank's, and `job_moves` counts all ranks'."""
    if len(own_moves) >= spec.budget.per_rank:
        return BudgetRefusal("perRank", len(own_moves))
    if job_moves >= spec.budget.per_job:
        return BudgetRefusal("perJob", job_moves)
    if own_moves:
        cooldown = spec.cooldown
        seconds = min(cooldown.maximum_seconds, cooldown.seconds * cooldown.factor ** (len(own_moves) - 1))
        if now < (until := max(own_moves) + seconds):
            return BudgetRefusal("cooldown", len(own_moves), until)
    return None
