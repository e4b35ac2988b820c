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
    """The state of one worker and its pod, as an input to straggler detection."""

    rank: int
    attempt: int
    start: int = 0
    """How often the worker has been restarted in place, without getting a new pod."""
    node: str = ""
    """The name of the worker's node; empty in a local run, and for a pod that is not scheduled yet."""
    ready: bool = True
    """Whether the aggregator reports the worker as connected and able to train. A replacement that has not
    taken over yet is ready once it runs."""
    is_catching_up: bool = False
    """Whether the worker is connected, but not ready, because it is still reading past the examples of its
    streamed dataset that the job has already used."""
    candidate: bool = False
    """Whether this is a replacement that runs beside the old worker, and has not taken over yet. It is not
    checked for slowness."""
    waits_for: str = ""
    """For a replacement pod, what keeps it from getting a node, with the suggested fix; empty if nothing
    does."""
    yields_to: str = ""
    """For a replacement pod, a description of a more important pod that cannot be scheduled, and for which
    this one must be deleted; empty if there is none."""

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
    """Whether restarts and replacements of slow workers are paused, by the job's annotation
    backupsync.dev/pause-stragglers: "true"."""
    progress_phase: str = "Training"
    """The aggregator's phase. Stragglers are detected in Training and Evaluating, and restarted or replaced
    only in Training."""
    silent: bool = False
    """Whether the aggregator is not responding. It is then unknown whether a running replacement worker is
    able to take over, so its time limit does not apply."""
    iterations_left: int | None = None
    starving: bool = False
    """Whether the workers of a local run compete for this machine's CPU; always False on Kubernetes."""
    nodes_known: bool = True
    """Whether the workers are pods, whose nodes are known; False in a local run."""
    suspect_nodes: tuple[str, ...] = ()
    """The nodes that any of the operator's jobs has recently found slow, which replacement pods should
    avoid."""
    single_node: bool = False
    """Whether the cluster has only one node for jobs, so a replacement cannot avoid it."""
    is_queued: bool = False
    """Whether Kueue has admitted the job, which may therefore run only one extra pod for a replacement at a
    time."""
    starts_fail: bool = False
    """Whether new workers fail before they can train, so a worker that restarts in place might never
    return."""
    restarts_all: bool = False
    """Whether replacing one worker restarts all of them, as in a DDP job. A single worker can then neither
    restart in its pod nor hand over to a replacement that runs beside it."""
    no_restart: str = ""
    """Why no worker may be restarted or replaced; empty if nothing forbids it."""
    rule: StragglerRule = StragglerRule.THRESHOLD
    start_seconds: float = 0.0
    """How long the job's pods take to start; 0 if unknown."""
    pull_seconds: float = 0.0
    """The part of a pod's start time (`start_seconds`) that goes to pulling images and running init
    containers beforehand. Training continues during it, even if all workers must restart."""

    def fault_domains(self) -> dict[int, str]:
        """Return by rank what a worker's slowness is blamed on.

        That is its node's name, or `worker <rank>` if the node is unknown or the cluster has no other.
        """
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
    """The factor by which the worker is slower than its peers: the slowdown that the aggregator measured, or
    else its median step time divided by theirs. None if it could not be compared."""
    streak: int = 0
    """For how many metrics windows (periods over which step times are compared) in a row the worker has been
    slow."""
    patience: int = 0
    """For how many metrics windows (periods over which step times are compared) in a row the worker must now
    be slow to count as a straggler."""
    cause: Cause = ""
    """Why the worker is slow, such as `data` or `throttling`; empty if it is not, or the cause is unknown."""
    reason: str
    """The explanation of the worker's state in words, including why a straggler is not restarted or
    replaced."""
    guard: str = ""
    """The CamelCase name of the check that keeps this straggler from being restarted or replaced, such as
    `Cooldown`; empty if none does."""
    decision: str = ""
    """Why this straggler is not restarted or replaced now, in words; empty if nothing blocks that. The same
    text ends `reason`."""
    lost_seconds: float | None = None
    """The seconds that a slow worker has cost the job since it became slow. None unless the job uses the
    straggler rule BreakEven and that time has been measured."""


class Remediation(Struct, frozen=True, kw_only=True):
    """The action to take now on a slow worker: restart it, replace it, or cancel its replacement."""

    kind: RemediationKind
    rank: int
    attempt: int
    """Which of the rank's successive workers (its attempt number, from 1) the action applies to: the slow one
    or, for the kind `CancelSurge`, the replacement to cancel."""
    avoid: tuple[str, ...] = ()
    """The nodes that the new pod should avoid: first the straggler's own, then those most suspected of being
    slow."""
    reason: str
    dry: bool = False
    """Whether the action is only reported and not carried out, as in mode DryRun."""
    others: tuple[int, ...] = ()
    """The other slow ranks that are replaced together with `rank`: those on its node, or on any node if all
    workers restart. For the kind `CancelSurge`, the other ranks whose replacements are cancelled."""
    facts: str = ""
    """A sentence that says how much time the worker has cost the job, and what a new pod costs. It is empty
    unless the action was chosen by weighing the two (the straggler rule BreakEven)."""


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
    """How many metrics windows (periods over which step times are compared) the worker has taken part in
    since it started. The count stops at one above `warmUpWindows`."""
    missed: int = 0
    """For how many of the latest windows (periods over which step times are compared) in a row the worker has
    had no usable metrics."""
    streak: int = 0
    """For how many metrics windows (periods over which step times are compared) in a row the worker has been
    slow, ignoring windows without data."""
    calm: int = 0
    """For how many metrics windows (periods over which step times are compared) in a row a straggler has been
    as fast as its peers again."""
    peers: float = 0.0
    """The median step time of the other workers, in seconds, when this one was last slow."""
    straggler: bool = False
    """Whether the rank was found to be a straggler, and has not yet recovered. If the job's straggler rule is
    Threshold, which only compares step times, this stays set after a restart or a replacement."""
    fast_blocks: int = 0
    """For how many blocks (of up to 20 iterations) a former straggler has not been slow. After
    `FOLLOW_UP_BLOCKS`, it counts as recovered. Only the straggler rule BreakEven sets this."""
    was_fast: bool = False
    """Whether the rank's current process has been as fast as its peers after warming up. Only the straggler
    rule BreakEven sets this."""
    urgent: bool = False
    """Whether the rank became a straggler while more workers were slow than the job has backup workers. It is
    then replaced sooner, even after another straggler has been replaced."""
    restarted: bool = False
    """Whether the worker was already restarted in its current pod since it became a straggler."""
    places: tuple[str, ...] = ()
    """The latest nodes on which the rank has been a straggler. If the nodes are unknown, each entry is
    `attempt <n>` instead, which stands for the rank's nth worker."""
    useless_moves: int = 0
    """How many replacements in a row have left the rank about as slow as before. Only the straggler rule
    BreakEven counts them."""
    told: tuple[str, ...] = ()
    """The reasons of the Kubernetes events that were already emitted for this straggler, and are not
    repeated."""


class RemediationRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A restart or replacement of a slow worker, kept while it counts against `stragglers.budget`."""

    kind: Literal["Restart", "Surge"]
    rank: int
    attempt: int
    start: int = 0
    """How often the slow worker had been restarted in its pod when this remediation was decided."""
    at: Timestamp
    others: tuple[tuple[int, int], ...] = ()
    """For each other slow worker that is replaced at the same time, its rank and its attempt number, which
    rises with each replacement."""
    fault_domain: str = ""
    """The node that the slow workers leave, or `worker <rank>` if the node is unknown or the cluster has no
    other. Only the straggler rule BreakEven sets this."""
    stages_left: int = 0
    """A count that falls as a replacement progresses: 2 for each new pod that does not run yet, and 1 for
    each that runs but has not taken over."""
    progressed_after: float = 0.0
    """The seconds from the start of a replacement (`at`) until one of its new pods last began to run or took
    over. Its timeouts count from then."""

    @property
    def attempts(self) -> dict[int, int]:
        """By rank, the attempt number of each slow worker that is restarted or replaced.

        That number counts a rank's successive workers from 1, and so tells the slow one from its replacement.
        """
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
    """The Unix time at which a worker was last found slow on the node. The suspicion's `weight` decays from
    then."""
    evidence: str = ""
    """Why the node is suspected: a sentence that names the worker that was slow on it, its slowdown and the
    cause."""
    slowdown: float = 1.0
    """The factor by which the last slow worker on this node was slower than its peers; 1 if it is unknown."""


class ProgressMark(Struct, frozen=True, kw_only=True):
    """How far a job had trained at one scrape, from which its later speed is measured."""

    epoch: int
    at: float
    """The Unix time of the scrape at which this progress was read, by the clock of the metrics source."""
    blocks: int
    examples: float


class FollowUp(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A slow worker's restart or replacement, which is tracked until it is known whether it has helped."""

    kind: Literal["Restart", "Surge"]
    rank: int
    attempt: int
    start: int = 0
    """How often the slow worker had been restarted in its pod. This tells the slow process from a later one
    in the same pod."""
    node: str = ""
    at: Timestamp = 0.0
    """The Unix time at which the slow worker's restart or replacement was decided."""
    by_thresholds: bool = False
    """Whether the worker was found slow only by comparing its step time with its peers', and not by the
    aggregator's analysis of the time that it cost the job. That comparison is then needed to tell whether its
    new process is slow too."""
    cause: str = ""
    """Why the worker was slow before its restart or replacement; empty if that is unknown."""
    slowdown: float = 1.0
    examples_per_second: float = 0.0
    """The job's throughput before the slow worker was restarted or replaced; 0 if unknown."""
    arrived: ProgressMark | None = None
    """The job's progress when the restarted or replaced worker was first seen to be ready; None until
    then."""
    warm: ProgressMark | None = None
    """The job's progress when the restarted or replaced worker had warmed up; None until then."""


class BreakEvenHistory(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The stored state of the break-even rule, which replaces a slow worker once that pays.

    The time that each slow worker has cost is not stored here, but kept by the aggregator.
    """

    block: tuple[int, int] = (0, 0)
    """The aggregator's attempt number (which rises each time it is replaced), and how many blocks (of up to
    20 iterations) it had analyzed, at the last check for slow workers. This keeps a block from being counted
    twice."""
    price: float = 0.0
    """The seconds of training time that the job's next replacement of a slow pod is assumed to cost; 0 before
    the first assessment."""
    failures: tuple[Timestamp, ...] = ()
    """The Unix times at which replacements turned out not to have helped."""
    follow_ups: tuple[FollowUp, ...] = ()
    slow_since: ProgressMark | None = None
    """The job's progress when its set of stragglers last changed; None without stragglers."""
    breaker_blocks: int = 0
    """For how many more blocks (of up to 20 iterations) replacements are paused, because too many workers
    were slow at once. A worker that is clearly slower than the rest is still replaced."""
    missed_saving: float = 0.0
    """In modes Observe and DryRun, which replace no slow worker, the most seconds that mode Enforce would
    have saved on any one slowdown."""
    room_wait: RoomWait = RoomWait()


class StragglerHistory(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What straggler detection remembers about one job between assessments.

    Its size is bounded: a record per worker, the restarts and replacements that still count against the
    budgets, and at most 16 suspected nodes.
    """

    epoch: int = 0
    """Which of the job's successive aggregators (its attempt number, from 1) supplied the metrics that were
    last checked for slow workers."""
    window_id: int = 0
    windows: int = 0
    """How many metrics windows, the periods over which workers are compared, have been assessed in total."""
    workers: int = 0
    backups: int = 0
    """The number of backup workers at the last assessment."""
    ranks: tuple[RankRecord, ...] = ()
    steps: tuple[RemediationRecord, ...] = ()
    under_way: RemediationRecord | None = None
    nodes: tuple[NodeSuspicion, ...] = ()
    baseline: float = 0.0
    """The job's usual median iteration time in seconds; 0 while unknown."""
    baseline_windows: int = 0
    """How many metrics windows (periods over which step times are compared) the job's usual iteration time,
    `baseline`, is averaged over; at most 8."""
    breaker_open: bool = False
    breaker_calm: int = 0
    """How many metrics windows (periods over which step times are compared) in a row have been normal since a
    job-wide slowdown paused replacements. Replacements resume after `recovery.windows` of them."""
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
    """Whether the assessment had new measurements: step times for a new period or, under the straggler rule
    BreakEven, the aggregator's analysis of further iterations."""
