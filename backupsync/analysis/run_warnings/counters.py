"""Counts the outcomes of a run's gradients, evaluations and checkpoints from its trace lines.

The aggregator stores the counters in each checkpoint, so that they survive a restart.
"""

import math
from collections.abc import Mapping
from statistics import median
from typing import Any, Final, Self

import msgspec
from msgspec import Struct

from backupsync import reasons
from backupsync.analysis.run_warnings.bottleneck import RecentIterations
from backupsync.analysis.run_warnings.evaluation_errors import exception_of, is_lost
from backupsync.analysis.shard_advisor import link_load
from backupsync.analysis.untrained import Untrained
from backupsync.analysis.waiting.balancing_advice import RecentSteps, server_option
from backupsync.analysis.waiting.common_delays import JobFacts, with_common_delays
from backupsync.analysis.waiting.totals import TimeBreakdown, WaitingTotals
from backupsync.protocol.batch_ranges import batch_index
from backupsync.protocol.wire.messages import SHORT_BATCH, SKIPPED_BATCH, example_in
from backupsync.trace import (
    Evaluation,
    Gradient,
    Iteration,
    LeftOut,
    Line,
    Noticed,
    Regrouped,
    Resized,
    Resumed,
    Traffic,
    Unsaved,
    Waiting,
)

CANCELLED_EVALUATIONS: Final = frozenset(
    {"aborted: training has ended", "aborted: the job is being suspended"}
)
"""Errors of evaluations that were cancelled because nobody needs them. They are not failures."""
_NOT_COMPUTED: Final = frozenset({"ended", "not-live", "unasked"})
"""The drop reasons of gradients that were never computed or requested, which the warnings ignore."""
_NAMED_EXAMPLES: Final = 5
"""Enough unreadable examples to see a pattern. The trace has all."""
_KEPT_ITERATIONS: Final = 64
"""For how many iterations the mean loss is kept, to compare a late gradient's with it."""


class RankOutcomes(Struct, omit_defaults=True):
    """The outcomes of one rank's gradients, including those of workers that were replaced at that rank."""

    accepted: int = 0
    dropped: int = 0
    """The gradients that arrived too late, or that the worker stopped computing."""
    unfinished: int = 0
    """Those dropped because the worker was lost or the job ended. The warnings ignore them."""
    not_finite: int = 0
    refused: int = 0
    """The number of the rank's gradients that were refused as invalid, other than for NaN or infinity."""
    passes: int = 0
    """In a DDP job, the rank's backward passes, including the skipped ones."""
    skipped: int = 0
    batch_size: int | None = None
    """The rank's latest batch size, if the job gives slower workers smaller batches; otherwise None."""

    @property
    def skipped_ratio(self) -> float:
        """In a DDP job, the fraction of the rank's backward passes that it skipped."""
        return self.skipped / self.passes if self.passes else 0.0

    @property
    def decided(self) -> int:
        """The number of the rank's accepted, dropped and refused gradients, without `unfinished` ones."""
        return self.accepted + self.dropped + self.not_finite + self.refused


class RunningStats(Struct, omit_defaults=True):
    """Running mean and variance (Welford's algorithm)."""

    count: int = 0
    mean: float = 0.0
    squares: float = 0.0

    def add(self, value: float) -> None:
        """Add one value."""
        self.count += 1
        deviation = value - self.mean
        self.mean += deviation / self.count
        self.squares += deviation * (value - self.mean)

    @property
    def error(self) -> float:
        """The standard error of the mean; infinity with fewer than two values."""
        if self.count < 2:
            return math.inf
        return math.sqrt(self.squares / (self.count - 1) / self.count)


class RunCounters(Struct, kw_only=True, omit_defaults=True):
    """The totals of a run, from which its summary and its warnings are derived.

    The aggregator's `Recorder` passes every trace line to `take` on the event loop, and a report does the
    same with a stored trace, so both give the same numbers. Checkpoints store the result of `dump`, so a new
    field needs a default with which older checkpoints load.
    """

    ranks: dict[int, RankOutcomes] = {}
    missing_batches: float = 0.0
    """How far the accepted mini-batches fall short of the full size in total, in full mini-batches."""
    regrouped_batches: float = 0.0
    """A correction that makes mini-batches from before a change of `batchSize` count in today's size."""
    has_own_data: bool = False
    """Whether a script has read data itself, which the job can neither count nor requeue."""
    clipped_gradients: int = msgspec.field(default=0, name="scaled")
    sum_of_gradient_scales: float = msgspec.field(default=0.0, name="scales")
    updates: int = 0
    clipped_updates: int = msgspec.field(default=0, name="scaled_updates")
    sum_of_update_scales: float = msgspec.field(default=0.0, name="update_scales")
    shrunk: int = 0
    """The number of updates that averaged fewer gradients than the usual N, because workers were missing."""
    left_out: int = 0
    left_out_last: str = ""
    examples_left_out: int = 0
    """The unreadable examples without which their mini-batches were trained."""
    example_left_out_last: str = ""
    unreadable_examples: list[str] = []
    """The first few dataset examples that raised an error when they were loaded, such as `dataset[357]`."""
    skipped_batches: int = 0
    evaluated: int = 0
    unevaluated: int = 0
    """The evaluations that failed or timed out, without those that were cancelled."""
    unevaluated_last: str = ""
    lost_evaluation: int | None = None
    """The iteration of the latest evaluation if that lost its worker. A repeat of it counts in its place."""
    unsaved: int = 0
    unsaved_last: str = ""
    noticed: dict[reasons.Reason, tuple[str, str]] = {}
    """The fact and the remedy of each reason's `Noticed` line."""
    loss: float | None = None
    """Mean training loss of the newest update."""
    dropped_losses: RunningStats = msgspec.field(default_factory=RunningStats)
    """The loss of each dropped gradient minus the mean accepted loss of its iteration."""
    recent: dict[int, tuple[float, int]] = {}
    """For each recent iteration, the sum and the count of its accepted gradients' losses."""
    wait_gains: RunningStats = msgspec.field(default_factory=RunningStats)
    """For each finished late gradient, 1 less what the others could have computed while waiting, or 0."""
    busy: dict[int, float] = {}
    """By recent iteration, the longest step time in seconds among its accepted gradients."""
    timing: RecentIterations = msgspec.field(default_factory=RecentIterations)
    waiting: WaitingTotals = msgspec.field(default_factory=WaitingTotals)
    waiting_since_resume: WaitingTotals | None = None
    """The delays of all workers alike since the last resume, which may have changed the settings."""
    steps: RecentSteps = msgspec.field(default_factory=RecentSteps)
    ddp_seconds: float = 0.0
    """In a DDP job, the sum of the iteration times."""
    saved_seconds: float = 0.0
    """In a DDP job, the estimated time that was saved by letting slow ranks skip their backward passes."""
    possible_seconds: float = 0.0
    """In a DDP job, the time that one backup worker would have saved in the iterations that had none."""
    work_seconds: float = 0.0
    """In a DDP job, the time that all passes, including skipped ones, would take on healthy machines."""
    skipped_work_seconds: float = 0.0
    possible_work_seconds: float = 0.0
    """The part of `work_seconds` that one backup worker would have skipped, in iterations that had none."""
    counted_passes: int = 0
    """In a DDP job, the backward passes whose number of examples is known."""
    counted_examples: int = 0
    skipped_examples: int = 0

    def breakdown(
        self,
        manifest: Mapping[str, Any] | None = None,
        batches_per_epoch: int | None = None,
        *,
        is_first_manifest: bool = False,
    ) -> TimeBreakdown | None:
        """Return how the training time divides, with advice that suits `manifest`; None if unanalyzed.

        With `is_first_manifest`, as from a trace, its values may be outdated if the job has resumed.
        """
        is_ddp = bool(self.ddp_seconds) or self.steps.ddp
        breakdown = self.waiting.breakdown("rank" if is_ddp else "worker")
        if breakdown is None:
            return None
        option = None if manifest is None else server_option(manifest, batches_per_epoch)
        traffic = self.timing.traffic
        machines = max(1, self.timing.machines)
        job = JobFacts(
            spec=None if is_ddp or manifest is None else manifest.get("spec", {}),
            iteration_seconds=median([seconds for seconds, _ in self.steps.updates] or [math.inf]),
            has_length=batches_per_epoch is not None,
            is_on_one_host=traffic is not None and traffic.one_host,
            exchanged_bytes=None if traffic is None else traffic.worker_bytes * machines,
            link_bytes=traffic.worker_bytes * link_load(machines, traffic.shards) if traffic else math.inf,
            has_current_values=self.waiting_since_resume is None or not is_first_manifest,
        )
        recent = breakdown
        if self.waiting_since_resume is not None:
            recent = self.waiting_since_resume.breakdown() or TimeBreakdown()
        return with_common_delays(self.steps.advise(breakdown, option), job, recent)

    def restart_advice(self) -> None:
        """After a resume, base the advice on common delays only on the time from now on."""
        self.waiting_since_resume = WaitingTotals()

    def batch_size(self, rank: int) -> int | None:
        """Return a rank's latest batch size if the job gives slower workers smaller batches; else None."""
        return self.ranks[rank].batch_size if rank in self.ranks else None

    def saving(self, backups: int) -> float:
        """Return what skips have saved a DDP job or, with b = 0, what one backup worker would have."""
        return self.saved_seconds if backups else self.possible_seconds

    def work_left_out(self, backups: int) -> float:
        """Return the share of the compute time behind `saving`, or of the passes in an older trace."""
        if not self.work_seconds:
            return self.skipped_ratio
        return (self.skipped_work_seconds if backups else self.possible_work_seconds) / self.work_seconds

    @property
    def skipped_ratio(self) -> float:
        """The fraction of all workers' backward passes that were skipped."""
        passes = sum(outcomes.passes for outcomes in self.ranks.values())
        return sum(outcomes.skipped for outcomes in self.ranks.values()) / passes if passes else 0.0

    def untrained(self) -> Untrained:
        """Return the examples that a DDP job has skipped or, unless all were counted, the mini-batches."""
        passes = sum(outcomes.passes for outcomes in self.ranks.values())
        if self.counted_passes == passes:
            return Untrained(count=self.skipped_examples, total=self.counted_examples)
        skipped = sum(outcomes.skipped for outcomes in self.ranks.values())
        return Untrained(count=skipped, total=passes, unit="mini-batches")

    @property
    def accepted(self) -> int:
        """The number of accepted gradients."""
        return sum(outcomes.accepted for outcomes in self.ranks.values())

    @property
    def applied_batches(self) -> float:
        """How much data the run's accepted gradients cover, in full mini-batches of the current size."""
        return self.accepted - self.missing_batches + self.regrouped_batches

    def forget_manifest_warnings(self) -> None:
        """Drop the warnings that each aggregator checks itself, because the manifest may have been edited."""
        self.noticed.pop(reasons.RESUME_ITERATION_USED, None)
        self.noticed.pop(reasons.RATE_UNUSED, None)

    def take(self, line: Line) -> None:
        """Update the run's totals with one line of its trace, such as a gradient's outcome."""
        match line:
            case Gradient():
                self._gradient(line)
            case Iteration():
                self._iteration(line)
            case Evaluation():
                self._evaluation(line)
            case LeftOut():
                self._left_out(line)
            case Regrouped() if line.finished_before:
                self.regrouped_batches += self.applied_batches * (line.finished / line.finished_before - 1)
                # With `dropLast` or another size, the next epoch repeats this warning if it still holds.
                self.noticed.pop(reasons.SHORT_BATCH_LEFT_OUT, None)
            case Resumed():
                # An earlier version only warned of this. The job's next end fails if it still holds.
                self.noticed.pop(reasons.NO_BEST_MODEL, None)
                self.forget_manifest_warnings()
                self.noticed.pop(reasons.BEST_MODEL_ABANDONED, None)  # the job may go back again
                self.restart_advice()
            case Unsaved():
                self.unsaved += 1
                self.unsaved_last = line.error
            case Noticed():
                self._warning(line)
            case Traffic():
                self.timing = RecentIterations(line)
            case Resized():
                self.steps = RecentSteps()
            case Waiting():
                self._waiting(line)
            case _:
                pass

    def dump(self) -> dict[str, Any]:
        """Return the counters as JSON data that `load` accepts."""
        data: dict[str, Any] = msgspec.to_builtins(self, str_keys=True)
        return data

    @classmethod
    def load(cls, stored: dict[str, Any] | None) -> Self:
        """Restore the counters from a checkpoint; start from zero if they are missing or incompatible."""
        try:
            return msgspec.convert(stored or {}, cls, strict=False, str_keys=True)
        except msgspec.ValidationError:
            return cls()

    def _waiting(self, line: Waiting) -> None:
        self.waiting.take(line)
        if self.waiting_since_resume is not None:
            self.waiting_since_resume.take(msgspec.structs.replace(line, delays=(), losses=()))

    def _left_out(self, line: LeftOut) -> None:
        if line.error.startswith((SHORT_BATCH, SKIPPED_BATCH)):
            self.skipped_batches += line.error.startswith(SKIPPED_BATCH)
            return
        is_one_example = line.position is not msgspec.UNSET
        self.left_out += not is_one_example
        self.examples_left_out += is_one_example
        example = example_in(line.error)
        has_room = len(self.unreadable_examples) < _NAMED_EXAMPLES
        if example and has_room and example not in self.unreadable_examples:
            self.unreadable_examples.append(example)
        error = f": {line.error}" if line.error else ""
        if is_one_example:
            self.example_left_out_last = line.error
        else:
            self.left_out_last = f"mini-batch {batch_index(line.ticket)}{error}"

    def _warning(self, line: Noticed) -> None:
        """Keep a reason's first warning. In a DDP job, a repeat with the same remedy has newer totals."""
        if line.reason in self.noticed:
            _, first_remedy = self.noticed[line.reason]
            if not self.ddp_seconds or line.remedy != first_remedy:
                return
        self.noticed[line.reason] = (line.fact, line.remedy)

    def _gradient(self, line: Gradient) -> None:
        if line.reason in _NOT_COMPUTED:
            if line.outcome == "dropped":
                self.ranks.setdefault(line.rank, RankOutcomes()).unfinished += 1
            return
        outcomes = self.ranks.setdefault(line.rank, RankOutcomes())
        outcomes.batch_size = line.batch_size or None
        self.has_own_data |= line.own_data is True
        self.steps.add_gradient(line)
        outcomes.passes += line.passes or 0
        outcomes.skipped += line.skipped or 0
        self._count_examples(line)
        if line.outcome == "accepted":
            outcomes.accepted += 1
            self.missing_batches += 1 - (line.share or 1)
            self.timing.accepted(line)
            self.busy[line.iteration] = max(self.busy.get(line.iteration, 0.0), line.busy_seconds or 0.0)
            if line.scale < 1.0:
                self.clipped_gradients += 1
                self.sum_of_gradient_scales += line.scale
            if line.loss is not None:
                total, count = self.recent.get(line.iteration, (0.0, 0))
                self.recent[line.iteration] = (total + line.loss, count + 1)
        elif line.outcome == "dropped":
            outcomes.dropped += 1
            total, count = self.recent.get(line.iteration, (0.0, 0))
            if line.loss is not None and count:
                self.dropped_losses.add(line.loss - total / count)
            longest_accepted = self.busy.get(line.iteration)
            if line.to_the_end and line.busy_seconds and count and longest_accepted:
                # Waiting gains one gradient, and delays the `count` accepted ones by this share of a step.
                delay = max(0.0, line.busy_seconds / longest_accepted - 1)
                self.wait_gains.add(max(0.0, 1 - count * delay))
        elif line.reason == "not-finite" and not line.batches:  # a share's mini-batches are tried again
            outcomes.not_finite += 1
        else:
            outcomes.refused += 1

    def _count_examples(self, line: Gradient) -> None:
        if line.skipped_examples is msgspec.UNSET:
            return
        trained = line.examples if line.outcome == "accepted" else 0
        self.counted_passes += line.passes or 0
        self.counted_examples += trained + line.skipped_examples
        self.skipped_examples += line.skipped_examples

    def _iteration(self, line: Iteration) -> None:
        self.updates += 1
        self.timing.updated(line)
        self.steps.add_update(line)
        if line.saved_seconds is not msgspec.UNSET:
            self.ddp_seconds += line.seconds
            self.work_seconds += line.work_seconds or 0.0
            if line.live > line.required:
                self.saved_seconds += line.saved_seconds
                self.skipped_work_seconds += line.skipped_work_seconds or 0.0
            else:
                self.possible_seconds += line.saved_seconds
                self.possible_work_seconds += line.skipped_work_seconds or 0.0
        if line.note == "Shrunk":
            self.shrunk += 1
        if line.loss is not None:
            self.loss = line.loss
        if isinstance(line.scale, float) and line.scale < 1.0:
            self.clipped_updates += 1
            self.sum_of_update_scales += line.scale
        self.recent.pop(line.iteration - _KEPT_ITERATIONS, None)
        self.busy.pop(line.iteration - _KEPT_ITERATIONS, None)

    def _evaluation(self, line: Evaluation) -> None:
        if line.error in CANCELLED_EVALUATIONS:
            return
        if line.iteration == self.lost_evaluation:
            self.unevaluated -= 1
        self.lost_evaluation = line.iteration if is_lost(line.error) else None
        if line.error is None:
            self.evaluated += 1
        else:
            self.unevaluated += 1
            self.unevaluated_last = exception_of(line.error)
