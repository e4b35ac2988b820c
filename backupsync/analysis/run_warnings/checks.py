"""The checks that produce warnings about a run."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, Self

from msgspec import Struct

from backupsync import reasons
from backupsync.analysis.run_warnings.bottleneck import find_bottleneck
from backupsync.analysis.run_warnings.counters import RunCounters
from backupsync.analysis.run_warnings.evaluation_errors import remedy_for
from backupsync.reasons import Remark
from backupsync.runtime.formatting import format_count, was_or_were
from backupsync.spec import suggestions
from backupsync.spec.aggregation import DroppedBatches, Mode, SkipPolicy

SUMMED_UP: Final = reasons.TRACE_SUMMED_UP
"""Unlike the other reasons, this one is merely informational: every long run gets it."""
_MIN_GRADIENTS: Final = 50
"""The gradients needed for a warning about clipping, a worker that is never accepted, or bias."""
_MIN_GRADIENTS_RUNNING: Final = 1000
"""A running job needs more for such a warning, because the first gradients are often atypical."""
_MIN_DDP_ITERATIONS: Final = 20
"""The iterations that a DDP worker must have run for a warning that it skipped most passes."""
_MIN_DDP_ITERATIONS_RUNNING: Final = 100
"""The iterations that the same warning needs while the job runs."""
_MIN_NOT_FINITE_OF_ONE_WORKER: Final = 10
"""From this many, one worker is blamed for having all non-finite gradients. Fewer may be chance."""
_MOSTLY_SKIPPED_RATIO: Final = 0.5
"""The fraction of skipped passes from which most of a DDP worker's data is not trained on."""
_NEARLY_ALL_CLIPPED_RATIO: Final = 0.95
"""From this fraction, clipping no longer limits outliers, but scales down the whole training."""
_MIN_STANDARD_ERRORS: Final = 5.0
"""Dropping biases training if the dropped mini-batches' loss differs by this many standard errors."""
_MIN_LOSS_FRACTION: Final = 0.05
"""It must also differ by this fraction of the training loss."""
_MIN_AVOIDABLE_SHARE: Final = 0.1
"""The fraction of the training time that `adaptiveWait` must be predicted to save to be recommended."""
_MIN_LATE_SAMPLES: Final = 4
"""The finished late gradients that an estimate of the gain from `adaptiveWait` needs."""
_MIN_LATE_SAMPLES_RUNNING: Final = 12
"""A running job needs more, which takes up to 100 late gradients. That is because the first steps are
often atypical, and the warning's event cannot be taken back.
"""
_MIN_STEP_SECONDS: Final = 0.02
"""In shorter steps, the differences between workers are scheduling noise, and no reason to wait."""
_FREQUENT_PAUSE_ITERATIONS: Final = 4
"""Checkpoints or evaluations that come this often can shift the median iteration time."""


class RunContext(Struct, frozen=True, kw_only=True):
    """The settings and the progress of a run, as far as warnings depend on them."""

    workers: int = 1
    evaluates_every: int = 0
    """Iterations between evaluations; 0 evaluates only at the end."""
    requeues: bool = False
    """Whether a mini-batch whose gradient was dropped as late is queued again, to be trained on later."""
    length: int | None = None
    """Mini-batches per epoch; None if the dataset has no length."""
    over: bool = False
    """Whether the run has succeeded or failed. It is False for a suspended run."""
    stopped: bool = False
    """Whether the run was suspended instead of finishing."""
    steps: int = 1
    """The number of local steps. If it is above 1, `length` counts groups of this many mini-batches."""
    saves_every: int = 0
    """Iterations between checkpoints; 0 if unknown."""
    saves_every_seconds: float | None = None
    synchronous: bool = True
    ddp: bool = False
    skip_policy: SkipPolicy | None = None
    could_wait: bool = False
    """Whether the job allows `adaptiveWait`, and has left it unset."""
    allows_shards: bool = True
    needs_mirrors: bool = True
    full_updates_remedy: str = "set aggregation.belowQuorum.policy: Wait"
    """The advice on which `belowQuorum.policy` keeps updates full while workers are missing."""

    @classmethod
    def of(cls, manifest: Mapping[str, Any], **progress: Any) -> Self:
        """Build the context from a manifest with defaults filled in; `progress` sets the other fields."""
        spec = manifest.get("spec", {})
        training = spec.get("training", {})
        aggregation = spec.get("aggregation", {})
        dropped_batches = aggregation.get("droppedBatches")
        adaptive_wait = bool(aggregation.get("adaptiveWait"))
        # Only an old trace leaves the field unset, and its job may then have discarded mini-batches.
        requeues = dropped_batches == DroppedBatches.REQUEUE if dropped_batches else adaptive_wait
        return cls(
            could_wait=bool(suggestions.adaptive_wait(spec)),
            allows_shards=suggestions.allows_shards(spec),
            needs_mirrors=suggestions.needs_mirrors(spec),
            full_updates_remedy=suggestions.instruction(suggestions.full_updates(spec)),
            workers=aggregation.get("workers", 1),
            evaluates_every=training.get("evaluation", {}).get("everyIterations", 0),
            requeues=requeues,
            steps=aggregation.get("localSteps") or 1,
            saves_every=spec.get("checkpoint", {}).get("everyIterations") or 0,
            saves_every_seconds=spec.get("checkpoint", {}).get("everySeconds"),
            synchronous=aggregation.get("mode") != Mode.ASYNC,
            ddp=bool(spec.get("program", {}).get("ddp")),
            skip_policy=aggregation.get("skipPolicy"),
            **progress,
        )


def reported_elsewhere(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Yield the warnings that workers and other components have already written to the trace."""
    for reason, (fact, remedy) in counters.noticed.items():
        totals = _describe_skipped(counters, context) if reason == reasons.MINI_BATCHES_SKIPPED else ""
        yield Remark(reason, totals + fact, remedy)


def _describe_skipped(counters: RunCounters, context: RunContext) -> str:
    count = counters.skipped_batches
    if not count:
        return ""
    total = count + counters.left_out + counters.applied_batches
    skipped = format_count(count, "mini-batch", "mini-batches")
    if context.steps > 1:
        skipped = f"{format_count(count, 'group')} of up to {context.steps} mini-batches"
    share = f"{100 * count / total:.1f}% of all" + ("" if context.over else " so far")
    return f"{skipped} {was_or_were(count)} skipped, which is {share}; the first time, "


def missing_evaluations(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn, once the run has ended, about evaluations that failed or never ran."""
    if not context.over:
        return
    tried = counters.evaluated + counters.unevaluated
    interval = context.evaluates_every
    if counters.unevaluated:
        yield Remark(
            reasons.EVALUATIONS_MISSING,
            f"{counters.unevaluated:,} of {format_count(tried, 'evaluation')} had no result "
            f"(latest error: {counters.unevaluated_last})",
            remedy_for(counters.unevaluated_last),
        )
    elif not tried and 0 < interval <= counters.updates:
        yield Remark(
            reasons.EVALUATIONS_MISSING,
            f"nothing was evaluated, though evaluation.everyIterations is {interval}",
            "give the program an `evaluate` method that returns metrics",
        )


def missing_checkpoints(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn at the end about failed checkpoints; during the run the first failure has its own event."""
    if (context.over or context.stopped) and counters.unsaved:
        yield Remark(
            reasons.CHECKPOINTS_MISSING,
            f"{format_count(counters.unsaved, 'checkpoint')} could not be written "
            f"(latest error: {counters.unsaved_last})",
            "free up space in the checkpoint directory, or fix whatever else that error names",
        )


def not_finite(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn about gradients with NaN or infinity, which would corrupt the model in plain PyTorch."""
    count_by_rank = {
        rank: outcomes.not_finite for rank, outcomes in counters.ranks.items() if outcomes.not_finite
    }
    if not count_by_rank:
        return
    count = sum(count_by_rank.values())
    total = sum(outcomes.decided for outcomes in counters.ranks.values())
    computed = format_count(total, "gradient") + ("" if context.over else " so far")
    fact = f"{count:,} of {computed} contained NaN or infinity and {was_or_were(count)} not applied"
    remedy = (
        "look for mini-batches whose loss is 0/0 (no labels, or only padding), lower the learning rate, or "
        "set training.clipNorm"
    )
    if len(count_by_rank) == 1 and len(counters.ranks) > 1 and count >= _MIN_NOT_FINITE_OF_ONE_WORKER:
        (rank,) = count_by_rank
        fact = f"{fact}, all from worker {rank}"
        remedy = "check its machine, and any data that only this worker reads"
    yield Remark(reasons.GRADIENTS_NOT_FINITE, fact, remedy)


def examples_left_out(counters: RunCounters, _: RunContext) -> Iterator[Remark]:
    """Warn about unreadable examples without which their mini-batches were trained."""
    count = counters.examples_left_out
    if not count:
        return
    fact = (
        f"{format_count(count, 'unreadable example')} {was_or_were(count)} left out of training "
        f"({'latest error: ' if count > 1 else ''}{counters.example_left_out_last})"
    )
    if len(counters.unreadable_examples) > 1:
        fact += f"; the first were {', '.join(counters.unreadable_examples)}"
    yield Remark(reasons.EXAMPLES_LEFT_OUT, fact, "repair such examples, or remove them from the dataset")


def left_out(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn about mini-batches that no worker could finish."""
    if not counters.left_out or not (counters.accepted or context.over):
        return  # until a gradient is applied, the cause may be the item or the program
    count = counters.left_out
    what_was_lost = format_count(count, "mini-batch", "mini-batches")
    latest = counters.left_out_last
    if context.steps > 1:
        what_was_lost = f"{format_count(count, 'group')} of up to {context.steps} mini-batches"
        latest = latest.replace("mini-batch", "group", 1)
    if count > 1:
        latest = f"latest error: {latest}"
    fact = f"{what_was_lost} {was_or_were(count)} left out of training ({latest})"
    if count > 1:
        fact += f", which is {100 * count / (count + counters.applied_batches):.1f}% of all so far"
    if len(counters.unreadable_examples) > 1:
        fact += f"; the first unreadable examples were {', '.join(counters.unreadable_examples)}"
    remedy = (
        "fix the dataset items that cause the error, or remove them from the dataset; "
        "if the error is in the program, correct it and resume"
    )
    if not counters.accepted:
        fact = f"no mini-batch was ever used for training ({latest})"
        remedy = "the fault is in the program, not in a data item; see its traceback"
    yield Remark(reasons.MINI_BATCHES_LEFT_OUT, fact, remedy)


def never_accepted(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn about workers whose gradients were all dropped."""
    min_gradients = _MIN_GRADIENTS if context.over else _MIN_GRADIENTS_RUNNING
    idle_ranks = [
        rank
        for rank, outcomes in sorted(counters.ranks.items())
        if not outcomes.accepted and outcomes.dropped >= min_gradients
    ]
    if idle_ranks:
        dropped = sum(counters.ranks[rank].dropped for rank in idle_ranks)
        yield Remark(
            reasons.WORKERS_NEVER_ACCEPTED,
            f"no gradient of {_list_workers(idle_ranks)} was applied to the model; {dropped:,} arrived too "
            "late",
            "repair or replace the slow machines, or run without them",
        )


def mostly_skipped(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn about DDP workers that skipped most backward passes, so that most of their data is unused.

    Only IterationTime needs this, because it also skips for a rank whose data is no random part of all data.
    """
    if context.skip_policy != SkipPolicy.ITERATION_TIME:
        return
    min_iterations = _MIN_DDP_ITERATIONS if context.over else _MIN_DDP_ITERATIONS_RUNNING
    skipping = {
        rank: outcomes
        for rank, outcomes in sorted(counters.ranks.items())
        if outcomes.decided >= min_iterations and outcomes.skipped_ratio > _MOSTLY_SKIPPED_RATIO
    }
    if not skipping:
        return
    skipped = sum(outcomes.skipped for outcomes in skipping.values())
    passes = sum(outcomes.passes for outcomes in skipping.values())
    whose = "its" if len(skipping) == 1 else "their"
    yield Remark(
        reasons.MOST_PASSES_SKIPPED,
        f"{_list_workers(list(skipping))} skipped {skipped / passes:.0%} of {whose} backward passes, so the "
        "model did not learn from those mini-batches",
        "unless the script reshuffles across workers in every epoch, as DistributedSampler.set_epoch() does, "
        "most of that part of the data is never used; reshuffle, or replace the slow machine",
    )


def dropped_batches_differ(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn if dropped mini-batches differ in loss from applied ones, which biases training."""
    differences = counters.dropped_losses
    loss = abs(counters.loss or 0.0)
    if context.requeues and not counters.has_own_data:
        return  # they were all trained on later
    min_difference = max(_MIN_STANDARD_ERRORS * differences.error, _MIN_LOSS_FRACTION * loss)
    if differences.count < _MIN_GRADIENTS or abs(differences.mean) <= min_difference:
        return
    remedy = "set aggregation.droppedBatches: Requeue to retry them, or backupWorkers: 0 to drop none"
    if context.requeues:
        remedy = "read the data with session.batch(), or set backupWorkers: 0 to drop none"
    if context.ddp:
        remedy = "give the workers similar mini-batches, or run without backup workers"
    yield Remark(
        reasons.SLOW_BATCHES_DIFFER,
        f"the loss of mini-batches that were dropped for being late was {abs(differences.mean):.3g} "
        f"{'above' if differences.mean > 0 else 'below'} that of the others in the same iterations, so slow "
        "examples are underrepresented in training",
        remedy,
    )


def clipped(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn if nearly every gradient or update is clipped."""
    min_count = _MIN_GRADIENTS if context.over else _MIN_GRADIENTS_RUNNING
    for noun, field, count, clipped_count, sum_of_scales in (
        (
            "gradient",
            "clipNorm",
            counters.accepted,
            counters.clipped_gradients,
            counters.sum_of_gradient_scales,
        ),
        ("update", "clipMeanNorm", counters.updates, counters.clipped_updates, counters.sum_of_update_scales),
    ):
        if count >= min_count and clipped_count >= _NEARLY_ALL_CLIPPED_RATIO * count:
            yield Remark(
                reasons.NEARLY_ALL_CLIPPED,
                f"clipping scaled down {clipped_count:,} of {format_count(count, noun)}, to "
                f"{sum_of_scales / clipped_count:.2g} of their norm on average",
                f"this lowers the effective learning rate by the same factor; raise training.{field} unless "
                "that is intended",
            )


def undersized_updates(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn about updates that averaged fewer gradients than configured, because workers were missing."""
    if counters.shrunk:
        yield Remark(
            reasons.UPDATES_SHRUNK,
            f"{counters.shrunk:,} of {format_count(counters.updates, 'update')} averaged fewer gradients "
            f"than the configured {context.workers}, because workers were missing",
            f"{context.full_updates_remedy} to keep the full batch size",
        )


def exchange_bottleneck(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Warn if the aggregator, or too few parameter server shards, limit the job's speed."""
    pauses_often = any(
        0 < interval <= _FREQUENT_PAUSE_ITERATIONS
        for interval in (context.saves_every, context.evaluates_every)
    )
    if context.saves_every_seconds is not None and counters.timing.times:
        shortest_seconds = min(sum(times) for times in counters.timing.times)
        pauses_often |= context.saves_every_seconds <= _FREQUENT_PAUSE_ITERATIONS * shortest_seconds
    if not (context.synchronous and context.allows_shards):
        return
    warning = find_bottleneck(counters.timing, pauses_often=pauses_often, needs_mirrors=context.needs_mirrors)
    if warning is not None:
        yield warning


def avoidable_time(counters: RunCounters, context: RunContext) -> Iterator[Remark]:
    """Recommend `adaptiveWait` if it is unset, and would save over a tenth of the time."""
    if min(counters.busy.values(), default=0.0) < _MIN_STEP_SECONDS:
        return
    min_samples = _MIN_LATE_SAMPLES if context.over else _MIN_LATE_SAMPLES_RUNNING
    would_save = "would have saved" if context.over else "would save"
    dropped = sum(outcomes.dropped for outcomes in counters.ranks.values())
    gains = counters.wait_gains
    gain = gains.mean * dropped / (counters.accepted + dropped)
    if context.could_wait and gains.count >= min_samples and gain > _MIN_AVOIDABLE_SHARE:
        yield Remark(
            reasons.BACKUPS_WASTED,
            f"waiting for the gradients that were only just late {would_save} about {gain:.0%} of the "
            "time per trained example",
            "set aggregation.adaptiveWait: true",
        )


def _list_workers(ranks: list[int], max_listed: int = 8) -> str:
    if len(ranks) == 1:
        return f"worker {ranks[0]}"
    more = f" and {len(ranks) - max_listed} more" if len(ranks) > max_listed else ""
    return f"workers {', '.join(map(str, ranks[:max_listed]))}{more}"


_CHECKS: Final[tuple[Callable[[RunCounters, RunContext], Iterator[Remark]], ...]] = (
    not_finite,
    examples_left_out,
    left_out,
    never_accepted,
    dropped_batches_differ,
    clipped,
    undersized_updates,
    exchange_bottleneck,
    avoidable_time,
    reported_elsewhere,
    missing_evaluations,
    missing_checkpoints,
)
_DDP_CHECKS: Final = (mostly_skipped, dropped_batches_differ, reported_elsewhere)


def warnings_for(counters: RunCounters, context: RunContext) -> tuple[Remark, ...]:
    """Return the warnings that apply to a run, the most serious first."""
    checks = _DDP_CHECKS if context.ddp else _CHECKS
    return tuple(remark for check in checks for remark in check(counters, context))
