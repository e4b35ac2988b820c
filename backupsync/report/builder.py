"""Builds a report from a trace, in constant memory."""

import math
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from msgspec import UNSET, structs

from backupsync import reasons
from backupsync.analysis.run_warnings import RunContext, RunCounters, warnings_for
from backupsync.inject import Place, as_profile, ideal_step_seconds, local_node
from backupsync.reasons import Remark
from backupsync.report import model
from backupsync.report.stats import Curve, Histogram, Join, averaged, downsample, mean, newest
from backupsync.report.trace_accumulator import Accumulator
from backupsync.report.trace_totals import BatchTotals, RankTotals, Totals
from backupsync.trace import Header, Line

MAX_IDEAL_DRAWS: Final = 200_000
"""The most injected step times to compute for the ideal. A longer run's iterations are sampled evenly."""
_P = TypeVar("_P", model.EvaluationPoint, model.LoggedPoint)
MAX_POINTS: Final = 500
_PERCENTS: Final = [percent / 100 for percent in range(101)]
_MIN_UNCENSORED: Final = 5
"""With fewer mini-batches that had to be finished, a median uses all of a worker's completed ones."""
_INEXACT_DATA_SHARDS: Final = (reasons.DATA_CHANGED, reasons.SHARE_TAKEN_OVER)
"""After these warnings, a sharded stream may have lost examples, so the report omits its coverage."""


def ideal_step_times(header: Header, sums: Totals) -> list[tuple[int, list[float]]]:
    """Return N and the sorted injected step times for a sample of iterations; empty if there are none."""
    profile = as_profile(header.injection)
    points = sums.curve.points
    if profile is None or not points:
        return []
    aggregation = header.manifest.get("spec", {}).get("aggregation", {})
    places = partial(_workers_of, _initial_size(aggregation), sums)
    most_workers = max(len(places(point.iteration - 1)) for point in (points[0], points[-1]))
    stride = math.ceil(len(points) * most_workers / MAX_IDEAL_DRAWS)
    statistics = []
    for point in points[::stride]:
        ideal_times = ideal_step_seconds(profile, point.iteration - 1, places(point.iteration - 1))
        if ideal_times is None:
            return []
        statistics.append((min(point.needed, len(ideal_times)), ideal_times))
    return statistics


def _workers_of(initial_size: tuple[int, int], sums: Totals, iteration: int) -> list[Place]:
    sizes = [initial_size, *(size[1:] for size in sums.sizes if size[0] <= iteration)]
    places = []
    for rank in range(sum(sizes[-1])):
        attempts = sums.ranks[rank].attempts if rank in sums.ranks else []
        begun = [attempt for since, attempt in attempts if since <= iteration]
        attempt = begun[-1] if begun else 1
        places.append(Place(rank, attempt, local_node(rank, attempt)))
    return places


def _initial_size(aggregation: Mapping[str, Any]) -> tuple[int, int]:
    return int(aggregation.get("workers", 1)), int(aggregation.get("backupWorkers", 0))


def from_trace(lines: Iterable[Line], name: str | None = None) -> model.Report:
    """Build the report of a run.

    Args:
        lines: The trace, for example from `backupsync.trace.read_trace`.
        name: The name of the report. Defaults to the job's name.

    Returns:
        The report, which covers the run so far if it has not ended.

    Raises:
        TraceError: The trace is unreadable or has no header.
        ProfileError: The injection profile in its header is invalid.
    """
    accumulator = Accumulator.of(lines)
    sums = accumulator.sums()
    report = _report(accumulator, sums, name)
    if accumulator.retired is not None:
        return accumulator.retired.complete(report, sums)
    return (
        _for_ddp(report, accumulator.counters) if RunContext.of(accumulator.header.manifest).ddp else report
    )


def _report(accumulator: Accumulator, sums: Totals, name: str | None) -> model.Report:
    header = accumulator.header
    ended = accumulator.ended
    counters = accumulator.counters
    aggregation: dict[str, Any] = header.manifest.get("spec", {}).get("aggregation", {})
    mode = str(aggregation.get("mode", "BackupSync"))
    batches_per_epoch = sums.batches_per_epoch or header.batches_per_epoch
    has_other_sizes = counters.missing_batches > 0 or sums.redistributed > 0
    has_ideal_times = mode != "Async" and not has_other_sizes and (aggregation.get("localSteps") or 1) <= 1
    statistics = ideal_step_times(header, sums) if has_ideal_times else []
    ideal = Histogram(values=[ideal_times[n - 1] for n, ideal_times in statistics])
    examples = sums.last.examples if sums.last else sums.inherited_examples
    own_examples = examples - sums.inherited_examples
    own_updates = sums.updates - sums.inherited_updates
    wall_seconds = sums.last.at - sums.start if sums.last else 0.0
    training_seconds = (sums.seconds.mean() or 0.0) * own_updates if sums.resumes else wall_seconds
    decided = sum(sums.outcomes.values())
    inherited_batches = sums.inherited_batches or 0
    handed_out = sums.highest + 1 - sums.unfinished - inherited_batches
    applied = sums.accepted - counters.missing_batches + counters.regrouped_batches
    if unreadable := counters.examples_left_out:
        applied -= unreadable / (
            header.manifest["spec"]["training"]["batchSize"] * (aggregation.get("localSteps") or 1)
        )
    coverage = min(1.0, applied / handed_out) if handed_out else 0.0
    coverage_by_pass = (
        [count / batches_per_epoch for count in sums.passes] if batches_per_epoch and not unreadable else []
    )
    doubts = (reasons.DATA_DIFFERS, *(_INEXACT_DATA_SHARDS if sums.data_shard_examples else ()))
    has_doubts = any(reason in counters.noticed for reason in doubts)
    has_failed_on_data = ended is not None and ended.reason == reasons.WRONG_DATA
    knows_start = sums.inherited_batches is not None
    knows_coverage = knows_start and not (has_doubts or has_failed_on_data or counters.has_own_data)
    required, backups = _initial_size(aggregation)
    final_size = sums.sizes[-1][1:] if sums.sizes else (required, backups)
    return model.Report(
        name=name or header.job,
        mode=mode,
        required=required,
        backup_workers=backups,
        resized_to=None if final_size == (required, backups) else final_size,
        iterations=sums.updates,
        inherited=model.Inherited(sums.inherited_updates, sums.inherited_examples)
        if sums.inherited_updates
        else UNSET,
        iteration_seconds=sums.seconds.summary(),
        iteration_quantiles=sums.seconds.quantiles(_PERCENTS),
        time_breakdown=counters.breakdown(header.manifest, batches_per_epoch, is_first_manifest=True)
        or UNSET,
        ideal_seconds=ideal.summary(),
        ideal_quantiles=ideal.quantiles(_PERCENTS),
        redistribution=_redistribution(sums) or UNSET,
        data_shards=_data_shards(sums) or UNSET,
        examples=examples,
        examples_per_second=own_examples / training_seconds if training_seconds > 0 else 0.0,
        wall_seconds=wall_seconds,
        final=_final(sums, succeeded=ended is not None and ended.outcome == "Succeeded"),
        workers=[
            _worker(rank, totals, counters.batch_size(rank)) for rank, totals in sorted(sums.ranks.items())
        ],
        dropped_ratio=sums.batches.get("dropped", BatchTotals()).count / decided if decided else 0.0,
        coverage=coverage if knows_coverage else None,
        passes=(inherited_batches + applied) / batches_per_epoch
        if batches_per_epoch and knows_start
        else None,
        coverage_by_pass=coverage_by_pass if knows_coverage and not sums.inherited_updates else [],
        gradients=dict(sorted(sums.outcomes.items(), key=lambda item: -item[1])),
        staleness=_staleness(sums) if mode == "Async" else None,
        arrivals=[] if mode == "Async" else _arrivals(sums.arrivals, [times for _, times in statistics]),
        curve=_curve(sums),
        evaluations=_points(model.EvaluationPoint, sums.evaluations, newest, sums.start),
        logged=_points(model.LoggedPoint, sums.logged, averaged, sums.start),
        training=_points(model.LoggedPoint, sums.curve, averaged, sums.start),
        best=ended.best if ended and ended.best else None,
        batches={outcome: _batches(sums.batches.get(outcome)) for outcome in ("accepted", "dropped")},
        loss_difference=sums.difference.mean(),
        noise_scale=sums.noise.scale,
        virtual=header.virtual is True,
        resumes=sums.resumes,
        outcome=ended.outcome if ended else None,
        reason=ended.reason if ended else "",
        message=ended.message if ended else "",
        remarks=list(_remarks(accumulator, batches_per_epoch)),
    )


def _redistribution(sums: Totals) -> model.RedistributionReport | None:
    iterations = min(sums.redistributed, sums.updates)  # a compacted trace keeps rolled-back times
    if not iterations:
        return None
    usual_count = sums.seconds.size - sums.redistributed
    usual_seconds = (sums.seconds.mean() or 0.0) * sums.seconds.size - sums.redistributed_seconds
    return model.RedistributionReport(
        iterations=iterations,
        mean_seconds=sums.redistributed_seconds / sums.redistributed,
        usual_mean_seconds=usual_seconds / usual_count if usual_count else None,
    )


def _data_shards(sums: Totals) -> model.DataShardsReport | None:
    examples = sum(sums.data_shard_examples)
    if not examples:
        return None
    return model.DataShardsReport(
        shares=[own / examples for own in sums.data_shard_examples],
        handovers=sums.handovers,
        inexact_handovers=sums.inexact_handovers,
    )


def _for_ddp(report: model.Report, counters: RunCounters) -> model.Report:
    """Add a DDP job's figures, and remove the ideal times, as DDP waits for every forward pass."""
    ranks = counters.ranks
    skipped = counters.skipped_ratio
    return structs.replace(
        report,
        ddp=model.DdpReport(
            skipped_ratio=skipped,
            seconds=counters.ddp_seconds,
            saved_seconds=counters.saving(report.final_backups),
            work_left_out=counters.work_left_out(report.final_backups),
            untrained=counters.untrained(),
        ),
        workers=[
            structs.replace(worker, passes=ranks[worker.rank].passes, skipped=ranks[worker.rank].skipped)
            for worker in report.workers
        ],
        # The workers also train while there is no aggregator to record it.
        iterations=report.training[-1].iteration if report.training else 0,
        coverage=1 - skipped if ranks else 0.0,
        ideal_seconds=None,
        ideal_quantiles=[],
        arrivals=[structs.replace(arrival, ideal_mean=None) for arrival in report.arrivals],
    )


def _final(sums: Totals, *, succeeded: bool) -> dict[str, float]:
    """Return the latest metrics. One that was ever evaluated is left out if it has no current result."""
    points = sums.evaluations.points
    evaluated = {name for point in points for name in point.means()}
    training = sums.last_logged | ({} if sums.loss is None else {"loss": sums.loss})
    is_outdated = succeeded and points and points[-1].iteration < sums.updates
    final = {name: value for name, value in training.items() if name not in evaluated}
    return final if is_outdated else final | sums.evaluated


def _worker(rank: int, sums: RankTotals, batch_size: int | None) -> model.WorkerReport:
    compute = sums.uncensored if sums.uncensored.size >= _MIN_UNCENSORED else sums.whole
    return model.WorkerReport(
        rank=rank,
        accepted=sums.outcomes.get("accepted", 0),
        dropped=sums.outcomes.get("dropped", 0),
        refused=sums.outcomes.get("refused", 0),
        batch_size=batch_size or UNSET,
        attempts=max(attempt for _, attempt in sums.attempts),
        compute_seconds_p50=next(iter(compute.quantiles([0.5])), None),
    )


def _staleness(sums: Totals) -> model.Staleness | None:
    average = sums.staleness.mean()
    return None if average is None else model.Staleness(average, sums.stalest)


def _arrivals(histograms: list[Histogram], ideal: list[list[float]]) -> list[model.Arrival]:
    arrivals = []
    for k, histogram in enumerate(histograms, 1):
        p10, p50, p90 = histogram.quantiles((0.1, 0.5, 0.9))
        ideal_mean = mean([times[k - 1] for times in ideal if len(times) >= k])
        average = histogram.mean() or 0.0
        arrivals.append(
            model.Arrival(
                k=k, count=histogram.size, mean=average, p10=p10, p50=p50, p90=p90, ideal_mean=ideal_mean
            )
        )
    return arrivals


def _batches(batches: BatchTotals | None) -> model.BatchStatistics:
    totals = batches or BatchTotals()
    return model.BatchStatistics(
        count=totals.count, examples_mean=totals.examples.mean(), loss_mean=totals.loss.mean()
    )


def _curve(sums: Totals) -> list[model.CurvePoint]:
    points = downsample(sums.curve.points, MAX_POINTS, averaged)
    return [
        model.CurvePoint(point.at - sums.start, point.examples, point.means().get("loss")) for point in points
    ]


def _points(kind: type[_P], curve: Curve, join: Join, start: float) -> list[_P]:
    return [
        kind(
            wall_seconds=point.at - start,
            iteration=point.iteration,
            examples=point.examples,
            metrics=point.means(),
        )
        for point in downsample(curve.points, MAX_POINTS, join)
    ]


def _remarks(accumulator: Accumulator, batches_per_epoch: int | None) -> tuple[Remark, ...]:
    ended = accumulator.ended
    context = RunContext.of(
        accumulator.header.manifest,
        length=batches_per_epoch,
        over=ended is not None and ended.outcome != "Suspended",
        stopped=ended is not None and ended.outcome == "Suspended",
    )
    return warnings_for(accumulator.counters, context)
