"""Inputs, stored history and results of straggler detection.

`StragglerHistory` is stored in the job's status, so it is bounded and changes only when a window or a
block of iterations ends, or a remediation progresses.
"""

from collections.abc import Collection
from typing import Final, Literal, Self

from msgspec import Struct, structs

from backupsync import reasons
from backupsync.spec.stragglers import StragglerRule
from backupsync.timestamps import Timestamp

State = Literal["Healthy", "Slow", "Straggler", "Recovering", "Uncertain", "WarmingUp"]
Cause = Literal["", "data", "compute", "push", "contention", "throttling"]
RemediationKind = Literal["Restart", "Surge", "CancelSurge"]


class MemberView(Struct, frozen=True, kw_only=True):
    """One worker as the planner sees it."""

    rank: int
    attempt: int
    start: int = 0
    """In-place restarts of this attempt."""
    node: str = ""
    """Empty for a process, and for a pod that is not scheduled yet."""
    ready: bool = True
    """The aggregator reports it as live. A surge replica is ready once it runs."""
    is_catching_up: bool = False
    """It is live, but not ready, because it is still reading its stream up to the job's position."""
    candidate: bool = False
    """A surge replica, which runs beside the worker that it replaces and is never assessed."""
    waits_for: str = ""
    """What keeps a surge replica from getting a node, with the remedy; empty if nothing does."""
    yields_to: str = ""
    """For a surge replica, which more important pod finds no room; empty if there is none."""

    @property
    def why_not_ready(self) -> str:
        """Why a worker that is not `ready` cannot be assessed."""
        if self.is_catching_up:
            return "it is catching up with its stream"
        return "it is not connected to the aggregator"


class JobView(Struct, frozen=True, kw_only=True):
    """The state of a job that straggler detection needs."""

    workers: int
    backups: int
    """The effective N and b."""
    members: tuple[MemberView, ...] = ()
    paused: bool = False
    """The job has the annotation backupsync.dev/pause-stragglers: "true"."""
    progress_phase: str = "Training"
    """The aggregator's phase. Detection runs in Training and Evaluating, remediation only in Training."""
    silent: bool = False
    """The aggregator is not responding, so a surge replica may have taken over unnoticed."""
    iterations_left: int | None = None
    starving: bool = False
    """The workers on this machine compete for CPU (local backend only)."""
    nodes_known: bool = True
    """False for processes, and if the operator may not read nodes."""
    suspect_nodes: tuple[str, ...] = ()
    """Nodes from which stragglers of other jobs were recently moved."""
    single_node: bool = False
    """The cluster has only one node for jobs, so a replacement cannot avoid it."""
    is_queued: bool = False
    """A queue has admitted the job, which may therefore run only one surge replica at a time."""
    starts_fail: bool = False
    """New workers fail before they can train, so a worker that restarts in place might never return."""
    restarts_all: bool = False
    """Replacing a worker restarts all of them, so there is no surge replica and no restart in place."""
    no_restart: str = ""
    """Why that restart is not allowed; empty if it is."""
    rule: StragglerRule = StragglerRule.THRESHOLD
    start_seconds: float = 0.0
    """How long the job's pods take to start; 0 if unknown."""
    pull_seconds: float = 0.0
    """The part of that in which training continues even if all workers must restart."""

    def fault_domains(self) -> dict[int, str]:
        """Return by rank what its slowness is blamed on: its node, if a worker can leave that."""
        can_leave = self.nodes_known and not self.single_node
        return {
            member.rank: member.node if can_leave and member.node else f"worker {member.rank}"
            for member in self.members
            if not member.candidate
        }

    @property
    def pause_seconds(self) -> float:
        """How long a replacement stops training."""
        return max(0.0, self.start_seconds - self.pull_seconds) if self.restarts_all else 0.0

    @property
    def overlap_seconds(self) -> float:
        """How long the job trains on with a slow worker while its replacement starts."""
        return self.start_seconds - self.pause_seconds


DECISION: Final = "; decision: "
"""In a worker's `reason`, this precedes why it is not restarted or replaced now."""


class WorkerHealth(Struct, frozen=True, kw_only=True):
    """The health of one worker, with an explanation."""

    rank: int
    attempt: int
    state: State
    ratio: float | None = None
    """Median busy time divided by the median of its peers; None if either is unknown."""
    streak: int = 0
    """Consecutive windows in which it was slow."""
    patience: int = 0
    """Consecutive slow windows that currently make it a straggler."""
    cause: Cause = ""
    """Where a slow worker loses its time."""
    reason: str
    """The explanation, including why no action is taken."""
    guard: str = ""
    """CamelCase name of the guard that blocked a remediation."""
    decision: str = ""
    """The part of `reason` that says why that guard applies."""
    lost_seconds: float | None = None
    """Under the break-even rule, what a slow worker has cost the job since it became slow."""


class Remediation(Struct, frozen=True, kw_only=True):
    """The remediation to apply now."""

    kind: RemediationKind
    rank: int
    attempt: int
    """The slow attempt; for CancelSurge, the attempt of the surge replica."""
    avoid: tuple[str, ...] = ()
    """Nodes that the replacement should avoid: the straggler's first, then the most suspected."""
    reason: str
    dry: bool = False
    """Report the remediation without applying it (DryRun)."""
    others: tuple[int, ...] = ()
    """The other ranks that it applies to: those on the same node, or any if all workers restart."""
    facts: str = ""
    """Under the break-even rule, a sentence with the worker's cost and the price."""


class Event(Struct, frozen=True, kw_only=True):
    """An event to emit for the job."""

    kind: Literal["Normal", "Warning"]
    reason: reasons.Reason
    message: str


class Condition(Struct, frozen=True, kw_only=True):
    """A job condition without its transition time."""

    type: Literal["StragglersPresent", "MetricsAvailable"]
    status: Literal["True", "False", "Unknown"]
    reason: reasons.Reason
    message: str


class RankRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored detection state of one rank."""

    rank: int
    attempt: int
    start: int = 0
    warm: int = 0
    """Windows since this attempt started, capped just above warmUpWindows."""
    missed: int = 0
    """Consecutive windows without data, up to the latest."""
    streak: int = 0
    """Consecutive slow windows, ignoring those without data."""
    calm: int = 0
    """Consecutive windows in which a straggler was as fast as its peers."""
    peers: float = 0.0
    """Median busy seconds of its peers when it was last slow."""
    straggler: bool = False
    """Detected and not yet recovered. Under the rule Threshold, this survives a restart or a replacement."""
    fast_blocks: int = 0
    """Under the break-even rule, the blocks since it was last slow, until it counts as recovered."""
    was_fast: bool = False
    """Under the break-even rule, its current process has been as fast as its peers after warming up."""
    urgent: bool = False
    """Detected while more than b workers were slow. It stays urgent after another straggler is replaced."""
    restarted: bool = False
    """An in-place restart was tried since it was detected."""
    places: tuple[str, ...] = ()
    """The latest nodes (attempts, if nodes are unknown) on which it has been a straggler."""
    useless_moves: int = 0
    """Under the break-even rule, the replacements in a row after which it was slow in the same way."""
    told: tuple[str, ...] = ()
    """Reasons of the one-time events already emitted for this straggler."""


class RemediationRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A past remediation, which counts against the budgets for one budget period."""

    kind: Literal["Restart", "Surge"]
    rank: int
    attempt: int
    start: int = 0
    """The worker's in-place restarts at that time."""
    at: Timestamp
    others: tuple[tuple[int, int], ...] = ()
    """Rank and attempt of the other slow workers that get a surge replica at the same time."""
    fault_domain: str = ""
    """Under the break-even rule, the node that they leave, as `JobView.fault_domains` names it."""
    stages_left: int = 0
    """While it is in progress, 2 for each new pod that has yet to run, and 1 for each that runs."""
    progressed_after: float = 0.0
    """The seconds after `at` at which that number last fell."""

    @property
    def attempts(self) -> dict[int, int]:
        """The slow attempt of each rank that it concerns."""
        return {self.rank: self.attempt, **dict(self.others)}

    def without(self, ranks: Collection[int]) -> Self | None:
        """Return the record for its remaining ranks, or None if there are none."""
        remaining = [(rank, attempt) for rank, attempt in self.attempts.items() if rank not in ranks]
        if not remaining:
            return None
        rank, attempt = remaining[0]
        return structs.replace(self, rank=rank, attempt=attempt, others=tuple(remaining[1:]))


class RoomWait(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a job whose replacements find no room."""

    waits_for: str = ""
    """What is missing, with the remedy."""
    backoff_seconds: float = 0.0
    retry_at: Timestamp | None = None

    def seconds_left(self, now: float) -> float:
        """Return the seconds until the backoff ends."""
        return 0.0 if self.retry_at is None else max(0.0, self.retry_at - now)


class NodeSuspicion(Struct, frozen=True, kw_only=True):
    """How strongly a node is suspected of slowing down workers. The weight decays exponentially."""

    node: str
    weight: float
    at: Timestamp
    """Unix time of the latest evidence, from which `weight` decays."""
    evidence: str = ""
    """A sentence that names the worker, its slowdown and the cause."""
    slowdown: float = 1.0
    """That worker's slowdown; 1 if it is unknown."""


class ProgressMark(Struct, frozen=True, kw_only=True):
    """How far a job had trained at one scrape, from which its later speed is measured."""

    epoch: int
    at: float
    """By the clock of the metrics source."""
    blocks: int
    examples: float


class FollowUp(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A restart or replacement of which it is not yet known whether it has helped."""

    kind: Literal["Restart", "Surge"]
    rank: int
    attempt: int
    start: int = 0
    """With `attempt`, the slow process."""
    node: str = ""
    at: Timestamp = 0.0
    """When it was decided."""
    by_thresholds: bool = False
    """Only the thresholds found it slow, so only they can tell whether the new process is."""
    cause: str = ""
    """Empty if it is unknown."""
    slowdown: float = 1.0
    examples_per_second: float = 0.0
    """The job's speed with the slow process; 0 if unknown."""
    arrived: ProgressMark | None = None
    """When the new process was first seen to be ready."""
    warm: ProgressMark | None = None
    """When it had warmed up."""


class BreakEvenHistory(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored state of the break-even rule. The aggregator keeps the losses themselves."""

    block: tuple[int, int] = (0, 0)
    """The aggregator's epoch and its count of blocks at the last assessment."""
    price: float = 0.0
    """The seconds that the next replacement is taken to cost; 0 before the first assessment."""
    failures: tuple[Timestamp, ...] = ()
    """The Unix times at which replacements turned out not to have helped."""
    follow_ups: tuple[FollowUp, ...] = ()
    slow_since: ProgressMark | None = None
    """When the set of stragglers last changed; None without stragglers."""
    breaker_blocks: int = 0
    """The blocks for which nothing is replaced, because too many workers were slow."""
    missed_saving: float = 0.0
    """In modes Observe and DryRun, the most seconds that Enforce would have saved on one slowdown."""
    room_wait: RoomWait = RoomWait()


class StragglerHistory(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored detection state of one job: N + b ranks, the remediations within its budgets, 16 nodes."""

    epoch: int = 0
    """The aggregator attempt whose windows were counted."""
    window_id: int = 0
    windows: int = 0
    """Total number of assessed windows."""
    workers: int = 0
    backups: int = 0
    """N and b at the last assessment."""
    ranks: tuple[RankRecord, ...] = ()
    steps: tuple[RemediationRecord, ...] = ()
    under_way: RemediationRecord | None = None
    nodes: tuple[NodeSuspicion, ...] = ()
    baseline: float = 0.0
    """The job's usual median iteration time in seconds; 0 while unknown."""
    baseline_windows: int = 0
    """Number of windows in the baseline, up to 8."""
    breaker_open: bool = False
    breaker_calm: int = 0
    """Consecutive normal windows while the circuit breaker is open."""
    told: tuple[str, ...] = ()
    """Reasons of the one-time events already emitted for this job."""
    break_even: BreakEvenHistory = BreakEvenHistory()


class Assessment(Struct, frozen=True, kw_only=True):
    """The result of `assess`."""

    verdicts: tuple[WorkerHealth, ...]
    """One per worker, ordered by rank, excluding surge replicas."""
    history: StragglerHistory
    remedy: Remediation | None = None
    notices: tuple[Event, ...] = ()
    conditions: tuple[Condition, ...] = ()
    fresh: bool = False
    """Whether this call assessed a new window, or under the break-even rule a new block of iterations."""
