"""`spec.stragglers`: the rule for persistently slow workers, and limits on remediation.

docs/reference/break-even-rule.md explains the break-even rule, and docs/reference/threshold-rule.md the
thresholds.
"""

from enum import StrEnum
from typing import Final, Self

from pydantic import Field, model_validator

from backupsync.spec.validation import SpecModel

FULL_BATCH_SHARE: Final = 4
"""One in this many mini-batches is finished even if late, so that slow workers' times are not cut short."""


class StragglerMode(StrEnum):
    """What the job does about stragglers."""

    OBSERVE = "Observe"
    DRY_RUN = "DryRun"
    ENFORCE = "Enforce"


class StragglerRule(StrEnum):
    """How the job decides that a slow worker should be replaced."""

    BREAK_EVEN = "BreakEven"
    THRESHOLD = "Threshold"


class WindowSpec(SpecModel):
    """The period over which step times are compared. Windows are consecutive and do not overlap."""

    iterations: int = Field(default=60, ge=4)
    """Minimum number of iterations in a window, the period over which step times are compared. Shorter
    windows detect stragglers sooner, but raise far more false alarms."""
    seconds: float = Field(default=120.0, gt=0)
    """Minimum duration in seconds of a window, the period over which step times are compared. It must be long
    enough for Prometheus to scrape it."""
    samples: int = Field(default=5, ge=1)
    """Minimum number of timed mini-batches that a worker needs in a window to be evaluated. One mini-batch in
    four is timed: it is computed to completion even when late."""

    @model_validator(mode="after")
    def _samples_fit(self) -> Self:
        if self.samples * FULL_BATCH_SHARE > self.iterations:
            raise ValueError(
                f"samples ({self.samples}) is too high for iterations ({self.iterations}): only one "
                f"mini-batch in {FULL_BATCH_SHARE} is timed, so iterations must be at least "
                f"{self.samples * FULL_BATCH_SHARE}"
            )
        return self


class SlowSpec(SpecModel):
    """A worker is slow in a metrics window if its median step time exceeds all three of these thresholds."""

    ratio: float = Field(default=1.5, gt=1, le=100)
    """Threshold for a worker's busy time (its time per mini-batch), as a multiple of the other workers'
    median.
    """
    deviations: float = Field(default=3.0, ge=0, le=100)
    """Threshold for a worker's step time, in robust standard deviations (1.4826 × MAD) above the other
    workers' median. It prevents false alarms when step times vary widely by nature."""
    floor_seconds: float = Field(default=0.01, ge=0)
    """Threshold for a worker's step time, in seconds above the other workers' median. It prevents false
    alarms when iterations take only milliseconds."""


class LateSpec(SpecModel):
    """How often a slow worker must also be late, meaning that its gradient is the N-th, dropped or missing.

    The threshold is min(maximum, max(minimum, factor × (b + 1) / (N + b))), where (b + 1) / (N + b) is the
    late fraction of equally fast workers. It does not apply while more than b workers are slow, because they
    then take turns being late.
    """

    minimum: float = Field(default=0.5, ge=0, lt=1)
    """Lower bound of the threshold for how often a slow worker's gradient must also be among the last to
    arrive, as a fraction of iterations."""
    factor: float = Field(default=1.5, gt=0, le=100)
    """Threshold for how often a slow worker's gradient must also be among the last to arrive, as a multiple
    of how often a healthy worker's is."""
    maximum: float = Field(default=0.9, gt=0, lt=1)
    """Upper bound of the threshold for how often a slow worker's gradient must also be among the last to
    arrive, as a fraction of iterations. With many backup workers, the threshold would otherwise reach 1 and
    never be exceeded."""

    @model_validator(mode="after")
    def _minimum_below_maximum(self) -> Self:
        if self.minimum > self.maximum:
            raise ValueError(f"minimum {self.minimum:g} must not exceed maximum {self.maximum:g}")
        return self


class PatienceSpec(SpecModel):
    """Number of consecutive metrics windows in which a worker must be slow to count as a straggler."""

    with_slack: int = Field(default=6, ge=1, le=1000)
    """Consecutive metrics windows in which a worker must be slow to count as a straggler while at most b
    workers are slow, so that the backup workers still cover for them."""
    without_slack: int = Field(default=3, ge=1, le=1000)
    """Consecutive metrics windows in which a worker must be slow to count as a straggler while more than b
    workers are slow, so that every iteration waits for one of them."""

    @model_validator(mode="after")
    def _without_slack_not_longer(self) -> Self:
        if self.without_slack > self.with_slack:
            raise ValueError(
                f"withoutSlack ({self.without_slack}) must not exceed withSlack ({self.with_slack}): a "
                "straggler must be handled at least as quickly when no spare backup workers remain as when "
                "some do"
            )
        return self


class RecoverySpec(SpecModel):
    """When a straggler counts as recovered."""

    ratio: float = Field(default=1.2, gt=1, le=100)
    """To recover, a straggler's step time must stay below this multiple of the other workers' median. It must
    be lower than slow.ratio, to prevent flapping. If another threshold in `slow` is higher, it is reduced in
    the same proportion."""
    windows: int = Field(default=2, ge=1, le=1000)
    """Consecutive healthy metrics windows after which a straggler has recovered, or paused restarts and
    replacements resume."""


class CooldownSpec(SpecModel):
    """The pause after a slow rank is restarted or replaced, before that may happen to it again.

    It is seconds × factor^(its restarts and replacements in the budget period - 1), at most maximumSeconds.
    """

    seconds: float = Field(default=600.0, gt=0)
    """Seconds after a rank's first restart or replacement before it may get another."""
    factor: float = Field(default=2.0, ge=1, le=100)
    """Factor by which the pause between a rank's restarts or replacements grows with each further one."""
    maximum_seconds: float = Field(default=7200.0, gt=0)
    """Longest pause in seconds between a rank's restarts or replacements."""

    @model_validator(mode="after")
    def _seconds_below_maximum(self) -> Self:
        if self.seconds > self.maximum_seconds:
            raise ValueError(
                f"seconds {self.seconds:g} must not exceed maximumSeconds {self.maximum_seconds:g}"
            )
        return self


class BudgetSpec(SpecModel):
    """Limits restarts and replacements of slow workers per period, so that false alarms do little harm."""

    per_rank: int = Field(default=3, ge=1, le=100)
    """Maximum number of restarts and replacements of one slow rank within `periodSeconds`."""
    per_job: int = Field(default=10, ge=1, le=100)
    """Maximum number of restarts and replacements of slow workers in the whole job within `periodSeconds`."""
    period_seconds: float = Field(default=21600.0, gt=0)
    """Length in seconds of the sliding period within which restarts and replacements of slow workers are
    counted."""

    @model_validator(mode="after")
    def _rank_within_job(self) -> Self:
        if self.per_rank > self.per_job:
            raise ValueError(
                f"perRank ({self.per_rank}) must not exceed perJob ({self.per_job}), because one rank "
                "cannot get more restarts and replacements than the whole job"
            )
        return self


class BreakerSpec(SpecModel):
    """The circuit breaker pauses restarts and replacements when many workers slow down at once."""

    share: float = Field(default=0.4, gt=0, lt=0.5)
    """Restarts and replacements of slow workers pause while more than this fraction of all workers, and more
    than b + 1, are slow. It must be below 0.5, at which the median itself would be slow."""
    slowdown: float = Field(default=1.5, gt=1, le=100)
    """Restarts and replacements of slow workers pause when iterations take this many times their usual time
    and no single worker is slow."""


class SurgeSpec(SpecModel):
    """Settings for a slow worker's replacement, which runs alongside it until delivering a first gradient."""

    pending_seconds: float = Field(default=300.0, gt=0)
    """Seconds that a replacement may wait for a node before it is withdrawn and the old pod is kept. An
    in-place restart that takes longer counts as unsuccessful. In any mode, a worker that has not joined after
    this long while others train is replaced. The time that a new pod gets to start is derived from it."""


class StragglerSpec(SpecModel):
    """Detection and remediation of persistently slow workers."""

    # A factory is no default in the CRD.
    mode: StragglerMode = Field(default_factory=lambda: StragglerMode.OBSERVE)
    """Observe only reports stragglers. DryRun also reports the planned action. Enforce restarts or replaces
    them. Defaults to Enforce on a cluster with Prometheus, outside Kueue and under the rule BreakEven, and
    otherwise to Observe. That default replaces no worker that would lose its position in the data, and
    restarts a DDP job only if its script saves on SIGTERM. A job with only one worker accepts any mode, and
    warns if the one that you set cannot act.
    """
    rule: StragglerRule | None = None
    """BreakEven replaces a slow worker once it has cost the job twice as much time as a replacement costs.
    Threshold replaces only a worker that exceeds the thresholds in slow, and needs more workers than
    minimumPeers. If unset, the job uses BreakEven, unless it changes slow, late, patience or recovery, it is
    a DDP job without program.savesOnSigterm, or its aggregation.mode is Async.
    """
    replacement_seconds: float | None = Field(default=None, gt=0)
    """Under the rule BreakEven, the time in seconds that a replacement is taken to cost. If unset, it is the
    time for which a replacement stops training, and at least 30. Only a DDP job stops training for a
    replacement."""
    window: WindowSpec = WindowSpec()
    """The metrics window: the period over which the workers' step times are compared."""
    slow: SlowSpec = SlowSpec()
    """For the rule Threshold, the step times above which a worker is slow in a metrics window."""
    late: LateSpec = LateSpec()
    """How often a slow worker's gradient must also be among the last to arrive."""
    patience: PatienceSpec = PatienceSpec()
    """Number of consecutive metrics windows in which a worker must be slow to count as a straggler."""
    recovery: RecoverySpec = RecoverySpec()
    """When a straggler counts as recovered."""
    warm_up_windows: int = Field(default=3, ge=1, le=1000)
    """Number of metrics windows before a worker's speed is judged, the first of which is always partial. The
    count restarts when the worker starts, restarts or takes over from one that it replaces, and for all
    workers when the aggregator restarts or N or b changes."""
    minimum_peers: int = Field(default=4, ge=2, le=1000)
    """Minimum number of other workers that a worker must be compared with for the thresholds in `slow` to
    apply."""
    cooldown: CooldownSpec = CooldownSpec()
    """The pause between two remediations (restarts or replacements) of the same rank."""
    budget: BudgetSpec = BudgetSpec()
    """Limits the number of restarts and replacements of slow workers within a sliding period."""
    breaker: BreakerSpec = BreakerSpec()
    """Pauses restarts and replacements of slow workers while the whole job is slow."""
    restart_first: bool = True
    """Whether to restart a straggler in place before replacing it, while backup workers cover for all slow
    workers. A restart keeps the node and takes only seconds. The rule BreakEven tries one only if the
    process, rather than its node, seems to be the cause."""
    surge: SurgeSpec = SurgeSpec()
    """Settings for replacements, which start before the slow worker is stopped."""
    stale_seconds: float = Field(default=60.0, gt=0)
    """Metrics older than this many seconds, or this far in the future, are ignored. Use about two scrape
    intervals."""
    annotate_nodes: bool = False
    """On a cluster, whether to annotate the nodes on which stragglers were detected, for other tools to read.
    The annotation is removed once the node is no longer suspected of being slow. Requires
    stragglers.annotateNodes in the Helm chart."""

    @property
    def tuned_thresholds(self) -> tuple[str, ...]:
        """The names of those of `slow`, `late`, `patience` and `recovery` that are not at their default."""
        sections = ("slow", "late", "patience", "recovery")
        fields = StragglerSpec.model_fields
        return tuple(name for name in sections if getattr(self, name) != fields[name].default)

    @model_validator(mode="after")
    def _cooldown_within_period(self) -> Self:
        if self.cooldown.maximum_seconds > self.budget.period_seconds:
            raise ValueError(
                f"cooldown.maximumSeconds ({self.cooldown.maximum_seconds:g}) must not exceed "
                f"budget.periodSeconds ({self.budget.period_seconds:g}), because restarts and replacements "
                "are remembered only for that period"
            )
        return self

    @model_validator(mode="after")
    def _recovery_below_slow(self) -> Self:
        if self.recovery.ratio >= self.slow.ratio:
            raise ValueError(
                f"recovery.ratio ({self.recovery.ratio:g}) must be below slow.ratio ({self.slow.ratio:g}), "
                "or a straggler would count as recovered while it is still slow"
            )
        return self
