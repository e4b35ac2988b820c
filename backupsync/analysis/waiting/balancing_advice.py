"""Recommends balanced batches to a job that waits for slow machines or loaders, with the expected gain."""

import math
from collections.abc import Mapping
from statistics import fmean, median
from typing import Any, Final, NamedTuple

from msgspec import UNSET, Struct, structs

from backupsync.analysis.balancing import (
    GUIDE,
    LONG_WINDOW,
    Limits,
    expected_gain,
    expected_sizes,
    is_too_noisy,
)
from backupsync.analysis.waiting.causes import SLOW_MACHINE
from backupsync.analysis.waiting.totals import MIN_SHARE, Finding, TimeBreakdown
from backupsync.protocol.batch_ranges import MAX_BATCH_SIZE
from backupsync.spec import suggestions
from backupsync.spec.features import value_of
from backupsync.trace import Gradient, Iteration

_KEPT_ITERATIONS: Final = 9
"""The medians cover few iterations, so that the advice ends soon after a slow worker has recovered."""
_MIN_GAIN: Final = 0.05
"""The fraction of the time per example that smaller batches for slow workers must save to be recommended."""
_MIN_EXAMPLES: Final = 2
"""The smallest micro-batch to recommend. Batch normalization cannot train on a single example."""
_MAX_REDUCTION: Final = 4
"""The advised `minBatchSize` is `batchSize` over this, which evens out machines that much slower."""
_DDP_MAX_GROWTH: Final = 1.5
"""A DDP job keeps its global batch size, so the fast ranks need room for the slow ones' examples."""
_STILL_LATE: Final = 1.25
"""With balanced batches, a rank is still late if all its recent steps take this multiple of the fastest
rank's median. Balancing has only a few batch sizes, so smaller differences are normal.
"""
_TOO_NOISY: Final = "the step times vary too much for balancing to measure the workers' speeds"


class Option(NamedTuple):
    """A way for a job to give slower workers smaller batches: the size limits, and how to turn it on."""

    limits: Limits
    instruction: str


class Estimate(NamedTuple):
    """The expected gain from giving a job's slower workers smaller batches."""

    option: Option
    gain: float
    """The fraction of the job's time per example that smaller batches for slower workers would save."""
    step_seconds: dict[int, float]
    """By rank, each worker's median seconds for loading and computing a full-size batch."""

    @property
    def shares(self) -> dict[int, float]:
        """By rank, the batch size that balancing would give each worker, as a fraction of the full size."""
        limits = self.option.limits
        sizes = expected_sizes(list(self.step_seconds.values()), limits)
        return {rank: size / limits.batch_size for rank, size in zip(self.step_seconds, sizes, strict=True)}

    @property
    def advice(self) -> str:
        """A sentence that says how much time balanced batch sizes would save, and how to turn them on."""
        return (
            f"Smaller batches for the slower workers would save an estimated {self.gain:.0%} of this job's "
            f"time per example: {self.option.instruction}"
        )


def server_option(manifest: Mapping[str, Any], batches_per_epoch: int | None) -> Option | None:
    """Return how a parameter server job could balance its batches; None if it does already, or cannot."""
    spec = manifest.get("spec", {})
    micro_batches = suggestions.micro_batches(spec)
    batch_size = value_of(spec, "training.batchSize") or 0  # a script with its own optimizer has none
    full = batch_size // micro_batches  # the limits count the examples of one micro-batch
    if not batches_per_epoch or full <= _MIN_EXAMPLES or batch_size > MAX_BATCH_SIZE:
        return None
    smallest = max(_MIN_EXAMPLES, full // _MAX_REDUCTION)
    backups = value_of(spec, "aggregation.backupWorkers") or 0
    changes = suggestions.balancing(spec, smallest * micro_batches, backups)
    return Option(Limits(full, smallest, full), suggestions.instruction(changes)) if changes else None


class RecentSteps(Struct, kw_only=True, omit_defaults=True):
    """The times of a job's last few iterations, from which the gain of balanced batches is estimated."""

    steps: dict[int, list[float]] = {}
    """By rank, the seconds for loading and computing in each of its latest steps."""
    updates: list[tuple[float, float]] = []
    """For each recent iteration, its duration times the live workers per trained batch, and its duration
    beyond its longest step, which counts as communication.
    """
    longest: float = 0.0
    trained: float = 0.0
    """The batches trained on so far in the current iteration, whose longest step is `longest`."""
    ddp_batch_size: int = 0
    """The batch size per rank of a DDP job in which all ranks have the same one; 0 for any other job."""
    can_balance: dict[int, bool] = {}
    """By rank, whether `backupsync.ddp.balance` could change its DataLoader, if it has one."""
    ddp: bool = False
    backups: bool = False
    not_awaited: int = 0
    """How many live workers an update does not wait for. A DDP job's all-reduce waits for all."""
    smaller: dict[int, bool] = {}
    """By rank, whether its latest batch was made smaller; empty if the job does not balance."""

    def add_gradient(self, line: Gradient) -> None:
        """Record a worker's step time, unless the step was cut short or did a missing worker's work."""
        seconds = (line.compute_seconds or 0.0) + (line.data_seconds or 0.0)
        if line.batches or line.reason not in (None, "late") or not 0 < seconds < math.inf:
            return
        self.steps[line.rank] = [*self.steps.get(line.rank, ()), seconds][-LONG_WINDOW:]
        if line.share:
            self.smaller[line.rank] = line.share < 1
        if line.can_balance is not UNSET:
            self.can_balance[line.rank] = line.can_balance
        if line.outcome == "accepted":
            computed = 1 - (line.skipped or 0) / (line.passes or 1)
            self.longest = max(self.longest, seconds * computed)
            self.trained += computed
        if line.passes and not line.skipped:
            self.ddp = True
            self.ddp_batch_size = 0 if line.share else max(self.ddp_batch_size, line.examples // line.passes)

    def add_update(self, line: Iteration) -> None:
        """Record the duration of an iteration that has ended, and begin counting for the next one."""
        if self.trained and line.seconds > 0 and line.live:
            seconds_per_batch = line.seconds * line.live / self.trained
            communication = max(0.0, line.seconds - self.longest)
            self.updates = [*self.updates, (seconds_per_batch, communication)][-_KEPT_ITERATIONS:]
        self.longest = 0.0
        self.trained = 0.0
        self.backups = line.live > line.required
        self.not_awaited = 0 if self.ddp else max(0, line.live - line.required)

    def advise(self, breakdown: TimeBreakdown, option: Option | None) -> TimeBreakdown:
        """Append advice on balanced batches to the remedy of the largest cause that they would help."""
        balanceable = _balanceable_findings(breakdown)
        if not balanceable:
            return breakdown
        largest = balanceable[0]
        advice = self._advice(breakdown, option or self._ddp_option())
        if not advice:
            return breakdown
        remedy = f"{largest.remedy}. {advice}" if largest.remedy else advice
        findings = (
            structs.replace(finding, remedy=remedy) if finding is largest else finding
            for finding in breakdown.findings
        )
        return structs.replace(breakdown, findings=tuple(findings))

    def estimate(self, breakdown: TimeBreakdown | None, option: Option | None) -> Estimate | None:
        """Estimate the gain from balancing within `option`; None if it is small, uncertain or moot."""
        if self.smaller or not (option and self.updates and breakdown):
            return None
        waiting_ratio = sum(finding.ratio for finding in _balanceable_findings(breakdown))
        if waiting_ratio < _MIN_GAIN or is_too_noisy(self.steps.values()):
            return None
        # The gain is that of a typical iteration, which has no evaluation, save or garbage collection.
        typical_share = 1 - sum(
            finding.ratio for finding in breakdown.findings if finding.cause in ("extra", "gc")
        )
        typical = Estimate(option, self._typical_gain(option.limits), self._typical_steps())
        gain = typical_share * min(typical.gain, self._replayed_gain(typical.shares))
        return typical._replace(gain=min(gain, waiting_ratio)) if gain >= _MIN_GAIN else None

    def _advice(self, breakdown: TimeBreakdown, option: Option | None) -> str:
        if self.smaller:
            return self._describe_balancing()
        if estimate := self.estimate(breakdown, option):
            return estimate.advice
        if option and is_too_noisy(self.steps.values()):
            return f"Balanced batches are unlikely to help, because {_TOO_NOISY}"
        return ""

    def _describe_balancing(self) -> str:
        fastest = min(self._typical_steps().values())
        late_ranks = [
            rank for rank in self.smaller if min(self.steps[rank][-_KEPT_ITERATIONS:]) > _STILL_LATE * fastest
        ]
        if any(self.smaller[rank] for rank in late_ranks):
            remedy = "raise max_batch_size if memory allows" if self.ddp else "lower training.minBatchSize"
            return f"The slower ranks are still late with their smaller batches; {remedy}"
        if any(self.smaller.values()):
            return "The slower ranks now have smaller batches; this share includes the waiting before that"
        if is_too_noisy(self.steps.values()):
            return f"The batches are equal, because {_TOO_NOISY}"
        if late_ranks:
            return "Balancing keeps the batches equal if smaller ones do not make a rank faster"
        return ""

    def _ddp_option(self) -> Option | None:
        size = self.ddp_batch_size
        if size < 2 or not all(self.can_balance.values()):
            return None
        largest = int(size * _DDP_MAX_GROWTH)
        condition = "" if self.can_balance else "if the loader has a DistributedSampler, "
        instruction = (
            f"{condition}call backupsync.ddp.balance(loader, max_batch_size={largest}) and apply "
            f"loader.weight as {GUIDE} shows for your loss, Accelerate, the Trainer or Lightning"
        )
        if self.backups:
            instruction += ", and set the backup workers to 0"
        return Option(Limits(size, min(_MIN_EXAMPLES, size - 1), largest), instruction)

    def _typical_steps(self) -> dict[int, float]:
        return {rank: median(times[-_KEPT_ITERATIONS:]) for rank, times in self.steps.items()}

    def _typical_gain(self, limits: Limits) -> float:
        """Estimate the fraction of the time per example saved if every step took its worker's median time."""
        steps = list(self._typical_steps().values())
        current_seconds, communication = map(median, zip(*self.updates, strict=True))
        if (gain := expected_gain(steps, limits)) < _MIN_GAIN:
            return 0.0
        computing = max(steps) * (1 - gain)
        # A parameter server needs more iterations for the same examples.
        iterations = 1.0 if limits.maximum > limits.batch_size else computing / min(steps)
        return float(1 - (computing + iterations * communication) / current_seconds)

    def _replayed_gain(self, shares: Mapping[int, float]) -> float:
        """Return the gain for the actual recent steps, whose pauses and costly batches would remain.

        `shares` has each rank's batch as a fraction of the full size.
        """
        count = max(map(len, self.steps.values()))
        # A worker whose steps are often cut short has fewer times, so they are repeated.
        iterations = [
            {rank: times[-1 - age % len(times)] for rank, times in self.steps.items()} for age in range(count)
        ]
        if count > 1:  # the longest may be the first, which compiles
            iterations.remove(max(iterations, key=lambda steps: max(steps.values())))
        awaited = max(1, len(self.steps) - self.not_awaited)
        equal_seconds = fmean(sorted(steps.values())[awaited - 1] for steps in iterations)
        balanced_seconds = fmean(max(steps[rank] * shares[rank] for rank in steps) for steps in iterations)
        communication = median(seconds for _, seconds in self.updates)
        equal_rate = awaited / (equal_seconds + communication)
        balanced_rate = sum(shares.values()) / (balanced_seconds + communication)
        return 1 - equal_rate / balanced_rate


def _balanceable_findings(breakdown: TimeBreakdown) -> list[Finding]:
    """Return the slow machines and loaders that the job really waits for, the largest first."""
    causes = {*SLOW_MACHINE, "data"}
    findings = []
    for finding in breakdown.findings:
        is_awaited = finding.ratio >= MIN_SHARE or not finding.hidden_ratio
        if finding.ranks and finding.cause in causes and is_awaited:
            findings.append(finding)
    return findings
