"""The policy for a move, in which a new pod starts beside an old one and then takes over from it. Pure.

`advance` follows the new pods of every role: it decides whether the job waits for them, lets them take over,
or withdraws them. `POLICIES` has one row for each cause of a move. How a pod takes over, and where a move is
stored, is left to the modules in `lifecycle/moves` and to `stragglers/surges.py`.
"""

import math
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final, Literal, NamedTuple

from backupsync.spec.stragglers import CooldownSpec, StragglerSpec

RUNNING_FACTOR: Final = 2.0
"""A pod may take this many times as long as expected, because a new node has none of the old one's caches."""
PULL_SECONDS: Final = 1800.0
"""A scheduled pod has at least this long to start its container. The measured start may have had a cached
image, whereas a new GPU node often needs ten minutes to pull one."""
SCHEDULING_SECONDS: Final = 30.0
"""How long a restart waits for the scheduler's first answer about a pod that it could do without."""
ROOM_SECONDS: Final = 10.0
"""How long an optional move's pod may be refused. A quota counts a pod for a moment after it has gone."""
NOTICE_RETRY_SECONDS: Final = 15.0
"""The first backoff after a notice, which lasts only two minutes on a spot instance."""
RETRY_SECONDS: Final = 60.0
"""The first backoff is short, because an autoscaler may just have added a node for the withdrawn pod."""
MAX_RETRY_SECONDS: Final = 900.0
"""The backoff doubles up to this. A try costs only a pending pod, and a node may become free at any time."""
_MAX_DOUBLINGS: Final = 32
"""Every cap is reached sooner. Without a limit, the power would overflow after about 1,000 tries."""
_SEE_FIELD: Final = " (see spec.stragglers.surge.pendingSeconds)"


class Cause(Enum):
    """Why a pod moves."""

    TERMINATING = auto()
    """It is a shard that is being deleted, and holds state until a successor has received that."""
    NOTICE = auto()
    """Its node is about to be removed."""
    RESTART = auto()
    """The ranks of a DDP job restart anyway, and it crashes repeatedly or its node has a notice."""
    SLOW = auto()
    SLOW_BY_THRESHOLD = auto()
    """It is a slow worker under the threshold rule."""
    FOLLOWS_WORKER = auto()
    """It is a shard whose worker has left the node."""


class Stage(Enum):
    """How far a new pod has got."""

    REQUESTED = auto()
    """Neither the API server nor the scheduler has answered yet."""
    REFUSED = auto()
    """The API server has rejected it."""
    UNSCHEDULED = auto()
    """The scheduler has found no node."""
    STARTING = auto()
    """It has a node, and pulls its image or runs its init containers."""
    LOADING = auto()
    """It prepares to take over."""
    READY = auto()
    BROKEN = auto()
    """It will never take over."""

    @property
    def has_no_node(self) -> bool:
        """Whether the pod is still waiting for room."""
        return self in (Stage.REQUESTED, Stage.REFUSED, Stage.UNSCHEDULED)


class NewPod(NamedTuple):
    """A pod that is to take over, or a placeholder for one."""

    name: str
    """What messages call it."""
    stage: Stage
    detail: str = ""
    """Why it has not started; or, if it is loading or broken, the rest of a sentence after its name."""
    running_since: float | None = None
    """If this is known, the time limit for loading counts from it."""


class Move(NamedTuple):
    """The current try of a move."""

    cause: Cause
    pods: Sequence[NewPod]
    since: float
    obstacle: str = ""
    """Why the move has become pointless."""
    yields_to: str = ""
    """Says which more important pod finds no room, if one does."""
    can_take_over: bool = True
    """Whether the old pods could stop now without losing anything."""
    is_paused: bool = False
    """The pods cannot show their progress at the moment, so they do not time out."""
    waits_if_refused: bool = True
    """Whether the backend keeps trying to create a pod that the API server has rejected."""


class Timing(NamedTuple):
    """What a job's usual time limits are derived from."""

    pending_seconds: float
    start_seconds: float
    """How long its workers took to start; 0 if that is unknown."""

    @property
    def starting_seconds(self) -> float:
        """The time for a pod to find a node, pull its image and run its init containers."""
        return max(PULL_SECONDS, self.pending_seconds + RUNNING_FACTOR * self.start_seconds)

    @property
    def loading_seconds(self) -> float:
        """The time for a running pod to load the program."""
        return RUNNING_FACTOR * max(self.pending_seconds, self.start_seconds)


class Backoff(NamedTuple):
    """The pause between two tries, which doubles."""

    first_seconds: float
    longest_seconds: float = MAX_RETRY_SECONDS
    immediate_retries: int = 0

    def after_tries(self, tries: int) -> float:
        """Return the pause after so many tries have failed."""
        doublings = min(tries - self.immediate_retries - 1, _MAX_DOUBLINGS)
        return 0.0 if doublings < 0 else min(self.longest_seconds, self.first_seconds * 2.0**doublings)

    def after_pause(self, seconds: float) -> float:
        """Return the pause that follows one of this length, or the first one for 0."""
        return min(self.longest_seconds, 2 * seconds or self.first_seconds)


RESTART_BACKOFF: Final = Backoff(0.5, 60.0, immediate_retries=1)
"""For a replica that has failed. It restarts at once after a single failure, which need not repeat."""


class Policy(NamedTuple):
    """How the moves with one cause are treated."""

    backoff: Backoff = Backoff(0.0)
    """Without one, the cause itself decides whether there is another try."""
    yields: bool = True
    """Whether the new pod is withdrawn in favour of a pod that training needs."""
    uses_budget: Literal["never", "if scheduled", "always"] = "never"
    """When a try counts against `stragglers.budget`. One that found no room has cost the job nothing."""
    without_room_seconds: float | None = None
    """How long a pod may be refused or unscheduled, if not for `pending_seconds`."""
    requested_seconds: float | None = None
    """How long it may wait for the first answer, if not for `pending_seconds`."""
    extends_start: bool = True
    """Whether a pod with a node has more than `pending_seconds` to start."""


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
    """The new pods need more time."""

    until: float = math.inf


class TakeOver(NamedTuple):
    """The new pods are ready, and the old ones can stop."""


class Withdraw(NamedTuple):
    """The try has failed, and the old pods stay."""

    why: str
    uses_budget: bool
    pod: NewPod | None = None
    """The pod that has failed or is overdue, if one is the cause."""


def advance(move: Move, timing: Timing, now: float) -> Wait | TakeOver | Withdraw:
    """Decide what happens to the new pods of a move."""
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
    """The setting of `spec.stragglers` that keeps a slow pod from moving."""

    field: Literal["perRank", "perJob", "cooldown"]
    used: int
    """The moves that count against it."""
    until: float = math.inf
    """When the cooldown ends."""


def budget_refusal(
    spec: StragglerSpec, own_moves: Sequence[float], job_moves: int, now: float
) -> BudgetRefusal | None:
    """Return why a slow pod may not move now, if there is a reason.

    `own_moves` has the times of its rank's moves within the budget period, and `job_moves` counts those of
    all ranks.
    """
    if len(own_moves) >= spec.budget.per_rank:
        return BudgetRefusal("perRank", len(own_moves))
    if job_moves >= spec.budget.per_job:
        return BudgetRefusal("perJob", job_moves)
    if own_moves and now < (until := max(own_moves) + cooldown_after(spec.cooldown, len(own_moves))):
        return BudgetRefusal("cooldown", len(own_moves), until)
    return None


def cooldown_after(cooldown: CooldownSpec, steps: int) -> float:
    """Return a rank's cooldown in seconds after `steps` remediations within the budget period."""
    return min(cooldown.maximum_seconds, cooldown.seconds * cooldown.factor ** (steps - 1))
