"""Inputs, stored history and results of straggler detection.

`StragglerHistory` is stored in the job's status, so it is bounded and changes only when a window or a
block of iterations ends, or a remediation progresses.
"""

from collections.abc import Collection
from typing import Final, Literal, Self

from msgspec import Struct, structs

from backupsync import reasons
from backupsync.planner.timestamps import Timestamp
from backupsync.spec.stragglers import StragglerRule

State = Literal["Healthy", "Slow", "Straggler", "Recovering", "Uncertain", "WarmingUp"]
Cause = Literal["", "data", "compute", "push", "contention", "throttling"]
RemediationKind = Literal["Restart", "Surge", "CancelSurge"]


class MemberView(Struct, frozen=True, kw_only=True):
    """The state of one worker and its pod, as an input to straggler detection."""

    rank: int
    attempt: int
    start: int = 0
    """How often the worker has been restarted in place, without getting a new pod."""
    node: str = ""
    """The name of the worker's node; empty in a local run, and for a pod that is not scheduled yet."""
    ready: bool = True
    """Whether the worker is connected and able to train. A candidate is ready once it runs."""
    is_catching_up: bool = False
    """Whether it is not ready because it is still reading past the used examples of its stream."""
    candidate: bool = False
    """A candidate is not checked for slowness."""
    waits_for: str = ""
    """What keeps a candidate from getting a node, with the suggested fix."""
    yields_to: str = ""
    """A more important pod that cannot be scheduled, and for which this candidate must be deleted."""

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
    """The number of backup workers with which the job trains now, which may differ from that in its spec."""
    members: tuple[MemberView, ...] = ()
    paused: bool = False
    progress_phase: str = "Training"
    """Stragglers are detected in Training and Evaluating, and remediated only in Training."""
    silent: bool = False
    """Whether the aggregator is not responding. A running candidate's time limit then does not apply."""
    iterations_left: int | None = None
    oversubscribed: bool = False
    """Whether the workers of a local run compete for this machine's CPU; always False on Kubernetes."""
    nodes_known: bool = True
    """Whether the workers are pods, whose nodes are known; False in a local run."""
    suspect_nodes: tuple[str, ...] = ()
    single_node: bool = False
    is_queued: bool = False
    """Whether Kueue has admitted the job, which may therefore run only one extra pod at a time."""
    starts_fail: bool = False
    """Whether new workers fail before they can train, so that a restarted one might never return."""
    restarts_all: bool = False
    """Whether replacing one worker restarts all, as in a DDP job, which rules out restarts and surges."""
    why_no_action: str = ""
    """Why no worker may be restarted or replaced; empty if nothing forbids it."""
    rule: StragglerRule = StragglerRule.THRESHOLD
    start_seconds: float = 0.0
    pull_seconds: float = 0.0
    """The part of `start_seconds` for pulls and init containers, during which training continues."""

    def fault_domains(self) -> dict[int, str]:
        """Return each rank's fault domain."""
        can_leave = self.nodes_known and not self.single_node
        return {
            member.rank: member.node if can_leave and member.node else f"worker {member.rank}"
            for member in self.members
            if not member.candidate
        }

    @property
    def pause_seconds(self) -> float:
        """How long training stops while a worker is replaced; 0 unless that restarts all workers."""
        return max(0.0, self.start_seconds - self.pull_seconds) if self.restarts_all else 0.0

    @property
    def overlap_seconds(self) -> float:
        """How long the job trains on with a slow worker while its replacement starts."""
        return self.start_seconds - self.pause_seconds


DECISION: Final = "; decision: "
"""The words in a worker's `reason` that precede why it is not restarted or replaced now."""


class WorkerHealth(Struct, frozen=True, kw_only=True):
    """The health of one worker, with an explanation."""

    rank: int
    attempt: int
    state: State
    ratio: float | None = None
    """The measured slowdown, or else the median step time over the peers'; None if it was not compared."""
    streak: int = 0
    """For how many windows in a row the worker has been slow."""
    patience: int = 0
    """How many such windows make it a straggler now."""
    cause: Cause = ""
    """Why the worker is slow, such as `data` or `throttling`; empty if it is not, or the cause is unknown."""
    reason: str
    """The worker's state in words, including why a straggler is not restarted or replaced."""
    guard: str = ""
    """The name of the guard that keeps this straggler, such as `Cooldown`."""
    decision: str = ""
    """Why that guard keeps it, in the words that also end `reason`."""
    lost_seconds: float | None = None
    """The lost time since the worker became slow; None unless the rule BreakEven has measured it."""


class Remediation(Struct, frozen=True, kw_only=True):
    """The action to take now on a slow worker: restart it, replace it, or cancel its replacement."""

    kind: RemediationKind
    rank: int
    attempt: int
    """The slow worker's attempt or, for `CancelSurge`, that of the replacement to cancel."""
    avoid: tuple[str, ...] = ()
    """The nodes for the new pod to avoid: first the straggler's own, then the most suspected."""
    reason: str
    dry: bool = False
    others: tuple[int, ...] = ()
    """The other ranks that are replaced together with `rank`, or whose replacements are cancelled."""
    facts: str = ""
    """Under the rule BreakEven, a sentence on the worker's lost time and the price."""


class Event(Struct, frozen=True, kw_only=True):
    """A Kubernetes event that straggler detection emits for the job."""

    kind: Literal["Normal", "Warning"]
    reason: reasons.Reason
    message: str


class Condition(Struct, frozen=True, kw_only=True):
    """A condition that straggler detection sets in the job's status, without its transition time."""

    type: Literal["StragglersPresent", "MetricsAvailable"]
    status: Literal["True", "False", "Unknown"]
    reason: reasons.Reason
    message: str


class RankRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What straggler detection remembers about one rank between assessments."""

    rank: int
    attempt: int
    start: int = 0
    warm: int = 0
    """The windows since the worker started, up to one above `warmUpWindows`."""
    missed: int = 0
    """For how many windows in a row it has had no usable metrics."""
    streak: int = 0
    """For how many windows in a row it has been slow, ignoring those without data."""
    calm: int = 0
    """For how many windows in a row a straggler has been as fast as its peers again."""
    peers: float = 0.0
    """The median step time of the other workers, in seconds, when this one was last slow."""
    straggler: bool = False
    """Set until the rank has recovered. Under the rule Threshold, that outlasts a remediation."""
    fast_blocks: int = 0
    """Under the rule BreakEven, for how many blocks a former straggler has not been slow."""
    was_fast: bool = False
    """Under the rule BreakEven, whether the current process has been as fast as its peers."""
    urgent: bool = False
    """Whether it became a straggler while the job had no slack. It is then replaced sooner."""
    restarted: bool = False
    """Whether the worker was already restarted in its current pod since it became a straggler."""
    places: tuple[str, ...] = ()
    """The latest places in which the rank has been a straggler; see `detection.place_of`."""
    useless_moves: int = 0
    """Under the rule BreakEven, how many replacements in a row have left it about as slow as before."""
    told: tuple[str, ...] = ()
    """The reasons of the events that were emitted for this straggler."""


class RemediationRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A restart or replacement of a slow worker, kept while it counts against `stragglers.budget`."""

    kind: Literal["Restart", "Surge"]
    rank: int
    attempt: int
    start: int = 0
    """How often the slow worker had been restarted in its pod when this remediation was decided."""
    at: Timestamp
    others: tuple[tuple[int, int], ...] = ()
    fault_domain: str = ""
    """Only the rule BreakEven sets this."""
    stages_left: int = 0
    """2 for each new pod that does not run yet, and 1 for each that runs but has not taken over."""
    progressed_after: float = 0.0
    """The seconds from `at` until a new pod last made progress. The timeouts count from then."""

    @property
    def attempts(self) -> dict[int, int]:
        """By rank, the attempt of each slow worker that is restarted or replaced."""
        return {self.rank: self.attempt, **dict(self.others)}

    def without(self, ranks: Collection[int]) -> Self | None:
        """Return a copy of this record without the given ranks, or None if no rank remains."""
        remaining = [(rank, attempt) for rank, attempt in self.attempts.items() if rank not in ranks]
        if not remaining:
            return None
        rank, attempt = remaining[0]
        return structs.replace(self, rank=rank, attempt=attempt, others=tuple(remaining[1:]))


class RoomWait(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why a job's replacement pods cannot be scheduled, and when they are tried again."""

    waits_for: str = ""
    """What the replacement pods lack, such as a node or quota, with the suggested fix."""
    backoff_seconds: float = 0.0
    retry_at: Timestamp | None = None

    def seconds_left(self, now: float) -> float:
        """Return the seconds until an unschedulable replacement pod may be tried again; 0 if it may now."""
        return 0.0 if self.retry_at is None else max(0.0, self.retry_at - now)


class NodeSuspicion(Struct, frozen=True, kw_only=True):
    """How strongly a node is suspected of slowing down workers. The weight decays exponentially."""

    node: str
    weight: float
    at: Timestamp
    """When a worker was last found slow on the node. `weight` decays from then."""
    evidence: str = ""
    """A sentence that names the worker that was slow there, its slowdown and the cause."""
    slowdown: float = 1.0
    """The factor by which the last slow worker on this node was slower than its peers; 1 if it is unknown."""


class ProgressMark(Struct, frozen=True, kw_only=True):
    """How far a job had trained at one scrape, from which its later speed is measured."""

    epoch: int
    at: float
    """The Unix time of the scrape, by the clock of the metrics source."""
    blocks: int
    examples: float


class FollowUp(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A slow worker's restart or replacement, which is tracked until it is known whether it has helped."""

    kind: Literal["Restart", "Surge"]
    rank: int
    attempt: int
    start: int = 0
    """The slow worker's restarts in place, which tell its process from a later one in the same pod."""
    node: str = ""
    at: Timestamp = 0.0
    by_thresholds: bool = False
    """Whether only the thresholds found the worker slow, so that they must judge its successor too."""
    cause: str = ""
    """Why the worker was slow before its restart or replacement; empty if that is unknown."""
    slowdown: float = 1.0
    examples_per_second: float = 0.0
    """The job's throughput before the slow worker was restarted or replaced; 0 if unknown."""
    arrived: ProgressMark | None = None
    """The job's progress when the new process was first seen to be ready."""
    warm: ProgressMark | None = None
    """The job's progress when the restarted or replaced worker had warmed up; None until then."""


class BreakEvenHistory(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored state of the break-even rule. The aggregator, and not this, keeps the lost times."""

    block: tuple[int, int] = (0, 0)
    """The aggregator's epoch and its count of blocks at the last check, so that none is counted twice."""
    price: float = 0.0
    """The price of the next replacement; 0 before the first assessment."""
    failures: tuple[Timestamp, ...] = ()
    """The Unix times at which replacements turned out not to have helped."""
    follow_ups: tuple[FollowUp, ...] = ()
    slow_since: ProgressMark | None = None
    """The job's progress when its set of stragglers last changed; None without stragglers."""
    breaker_blocks: int = 0
    """For how many more blocks replacements are paused, because too many workers were slow at once."""
    missed_saving: float = 0.0
    """In modes Observe and DryRun, the most seconds that Enforce would have saved on one slowdown."""
    room_wait: RoomWait = RoomWait()


class StragglerHistory(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What straggler detection remembers about one job between assessments. Its size is bounded."""

    epoch: int = 0
    """The aggregator that supplied the metrics that were last checked."""
    window_id: int = 0
    windows: int = 0
    workers: int = 0
    backups: int = 0
    ranks: tuple[RankRecord, ...] = ()
    steps: tuple[RemediationRecord, ...] = ()
    under_way: RemediationRecord | None = None
    nodes: tuple[NodeSuspicion, ...] = ()
    baseline: float = 0.0
    """The job's usual median iteration time in seconds; 0 while unknown."""
    baseline_windows: int = 0
    breaker_open: bool = False
    breaker_calm: int = 0
    """How many windows in a row have been normal since the breaker opened."""
    told: tuple[str, ...] = ()
    """The reasons of the once-per-job Kubernetes events that were already emitted, and are not repeated."""
    break_even: BreakEvenHistory = BreakEvenHistory()


class Assessment(Struct, frozen=True, kw_only=True):
    """The result of checking a job for stragglers: each worker's health, and the action to take, if any."""

    verdicts: tuple[WorkerHealth, ...]
    """The health of each worker, ordered by rank, without replacements that have not taken over yet."""
    history: StragglerHistory
    remedy: Remediation | None = None
    notices: tuple[Event, ...] = ()
    conditions: tuple[Condition, ...] = ()
    fresh: bool = False
    """Whether the assessment had a new window or, under the rule BreakEven, a new block."""
