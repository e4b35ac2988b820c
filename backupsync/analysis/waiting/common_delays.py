"""Findings for the parts of a job's time that no single worker causes, with the settings that lower them."""

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec import structs

from backupsync.analysis.waiting.causes import SLOW_MACHINE
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.spec import features, suggestions
from backupsync.spec.features import Spec, is_on, value_of

LARGE_SHARE: Final = 0.2
"""The fraction of a job's time from which an overhead gets a recommendation."""
CAUSE_OF_PART: Final = {
    "data_loading": "data",
    "garbage_collection": "gc",
    "communication": "communication",
    "evaluation": "evaluation",
    "checkpoints": "checkpoints",
    "missing_workers": "missing",
}
"""The finding's `cause` for each key of `time_shares.PARTS` that affects all workers alike."""
BEFORE_RESUME: Final = "mostly before the job was last resumed or edited"
_MIN_SECONDS: Final = 2.0
"""The least time for which an overhead gets advice, however large its share of a very short run is."""
_MIN_LOADING_SECONDS: Final = 0.005
"""A batch that loads faster takes about as long to arrive from a loader process, so it gets no advice."""
_MIN_COMMUNICATION_SECONDS: Final = 0.05
"""A shorter exchange per iteration may be latency or a busy node, which sending less does not lower."""
_MIN_EXCHANGED_BYTES: Final = 62_500
"""The fewest bytes per iteration that get advice on communication. Even a link of 10 Mbit/s carries less
within `_MIN_COMMUNICATION_SECONDS`, so a longer exchange is not caused by its size.
"""
_MAX_COMPRESSED_BITS_PER_SECOND: Final = 2.5e9
"""The fastest link for which Int8 is recommended. On faster ones, it costs more CPU time than it saves."""
_TARGET_SHARE: Final = 0.05
"""The fraction of the time that pauses should take with a recommended interval."""
_MAX_LOADER_WORKERS: Final = 16
"""The most loader processes that are recommended. More processes than this rarely have a CPU each."""
_OWN_LOADER: Final = "raise num_workers of the script's DataLoader"


class JobFacts(NamedTuple):
    """The facts about a job that decide which changes of its settings are recommended to speed it up."""

    spec: Spec | None
    """The job's spec; None for a DDP job, whose script has the settings."""
    iteration_seconds: float
    has_length: bool = True
    is_on_one_host: bool = False
    has_current_values: bool = True
    """Whether `spec` has the job's current settings; False if the job may have resumed with others. The
    suggested fixes then name the setting to change, but no value for it."""
    exchanged_bytes: int | None = None
    """The bytes that all workers together send and receive in an iteration; None if unknown."""
    link_bytes: float = math.inf
    """The part of those bytes that crosses the busiest link; infinite if unknown."""


def is_slow_enough_for_int8(link_bytes: float, exchange_seconds: float) -> bool:
    """Whether Int8 pays on a link that carries so many bytes in that time."""
    return 8 * link_bytes < exchange_seconds * _MAX_COMPRESSED_BITS_PER_SECOND


def with_common_delays(breakdown: TimeBreakdown, job: JobFacts, recent: TimeBreakdown) -> TimeBreakdown:
    """Add a finding for each large overhead of all workers, and adapt the other remedies to the job.

    The new remedies follow from `recent`, the breakdown since the job was last resumed or its checkpoint
    intervals were edited, as the user may have applied one of them then.
    """
    findings = [_with_backup_advice(finding, job) for finding in breakdown.findings]
    findings = [_with_grouping_advice(finding, job) for finding in findings]
    remedies = {finding.cause: finding.remedy for finding in _large_delays(recent, job)}
    for finding in _large_delays(breakdown, job):
        remedy = remedies.get(finding.cause, "")
        message = finding.message if remedy else f"{finding.message}, {BEFORE_RESUME}"
        findings.append(structs.replace(finding, message=message, remedy=remedy))
    findings.sort(key=lambda finding: -finding.ratio - finding.hidden_ratio)
    return structs.replace(breakdown, findings=tuple(findings))


def _large_delays(breakdown: TimeBreakdown, job: JobFacts) -> Iterator[Finding]:
    for finding in _common_delays(breakdown, job):
        if finding.ratio > LARGE_SHARE and finding.ratio * breakdown.seconds >= _MIN_SECONDS:
            yield finding


def _common_delays(breakdown: TimeBreakdown, job: JobFacts) -> Iterator[Finding]:
    spec = job.spec
    loader_start_ratio = sum(f.ratio for f in breakdown.findings if f.cause == "data" and not f.ranks)
    ratio = round(breakdown.loading_ratio - loader_start_ratio, 3)
    if ratio * job.iteration_seconds >= _MIN_LOADING_SECONDS:
        message = "waiting for data on all workers"
        yield Finding(cause="data", ratio=ratio, message=message, remedy=_loading_remedy(job, ratio))
    ratio = breakdown.communication_ratio
    if ratio * job.iteration_seconds >= _MIN_COMMUNICATION_SECONDS and _may_be_limited_by_bandwidth(job):
        message = "exchanging gradients and parameters"
        yield Finding(cause="communication", ratio=ratio, message=message, remedy=_network_remedy(job, ratio))
    if spec is None:
        return
    if ratio := breakdown.evaluation_ratio:
        message = "paused for evaluations"
        yield Finding(
            cause="evaluation", ratio=ratio, message=message, remedy=_evaluation_remedy(job, spec, ratio)
        )
    if ratio := breakdown.checkpoint_ratio:
        message = "waiting for the aggregator to write checkpoints"
        yield Finding(
            cause="checkpoints", ratio=ratio, message=message, remedy=_checkpoint_remedy(job, ratio)
        )
    if ratio := breakdown.missing_workers_ratio:
        message = "computing the mini-batches of missing workers"
        remedy = "give the missing workers nodes to run on, or raise aggregation.backupWorkers"
        yield Finding(cause="missing", ratio=ratio, message=message, remedy=remedy)


def _may_be_limited_by_bandwidth(job: JobFacts) -> bool:
    sends_little = job.exchanged_bytes is not None and job.exchanged_bytes < _MIN_EXCHANGED_BYTES
    return not job.is_on_one_host and not sends_little


def _loading_remedy(job: JobFacts, ratio: float) -> str:
    if job.spec is None:
        return f"{_OWN_LOADER}, or move the data to faster storage"
    current = value_of(job.spec, "training.loader.workers") or 0
    # Each process loads one batch in the time that loading takes, while the worker computes the others.
    wanted = min(_MAX_LOADER_WORKERS, math.ceil(max(1, current) / max(1 - ratio, 1 / _MAX_LOADER_WORKERS)))
    wanted = wanted if job.has_length else 1  # a stream has at most one
    if wanted <= current:
        return "make the dataset's items cheaper to load, or move the data to faster storage"
    setting = (
        f"set training.loader.workers: {wanted}"
        if job.has_current_values
        else "raise training.loader.workers"
    )
    remedy = f"{setting}, and give each worker a CPU for each of those processes"
    is_script = not value_of(job.spec, "program.entrypoint")
    return (
        f"{remedy}; if the script has its own loader, raise its num_workers instead" if is_script else remedy
    )


def _network_remedy(job: JobFacts, ratio: float) -> str:
    spec = job.spec
    if spec is None:
        return (
            "accumulate gradients over several batches under no_sync(), compress them with a DDP "
            "communication hook, or use a faster network"
        )
    changes = suggestions.auto_shards(spec)
    # This omits transfers that overlap with computing, so the advice errs on the side of no compression.
    waiting_seconds = ratio * job.iteration_seconds
    if waiting_seconds < math.inf and is_slow_enough_for_int8(job.link_bytes, waiting_seconds):
        changes = changes or suggestions.int8_compression(spec)
    if not changes and suggestions.allows_local_steps(spec) and not is_on(spec, features.LOCAL_STEPS):
        return "exchange less often with aggregation.localSteps, or use a faster network"
    return (
        f"{suggestions.instruction(changes)}, or use a faster network" if changes else "use a faster network"
    )


def _evaluation_remedy(job: JobFacts, spec: Spec, ratio: float) -> str:
    setting = _longer_interval(
        job, ratio, "training.evaluation.everyIterations", "training.evaluation.everyEpochs"
    )
    remedy = f"evaluate less often: {setting}" if setting else "evaluate on less data"
    if changes := suggestions.backup_worker(spec):
        remedy += f"; or {suggestions.instruction(changes)}, so that training goes on meanwhile"
    return remedy


def _checkpoint_remedy(job: JobFacts, ratio: float) -> str:
    setting = _longer_interval(job, ratio, "checkpoint.everyIterations", "checkpoint.everySeconds")
    return f"save less often: {setting}; or put the checkpoints on faster storage"


def _longer_interval(job: JobFacts, ratio: float, *paths: str) -> str:
    """Advise longer values for those of the intervals `paths` that are set, whose pauses take `ratio`."""
    factor = ratio / max(1 - ratio, _TARGET_SHARE) / _TARGET_SHARE
    intervals = {path: value for path in paths if (value := value_of(job.spec or {}, path))}
    if intervals and not job.has_current_values:
        return f"raise {' and '.join(intervals)}"
    return suggestions.instruction({path: _round_up(value * factor) for path, value in intervals.items()})


def _round_up(number: float) -> int:
    """Round up to one significant digit, so that a recommended value does not change with every update."""
    unit = 10 ** max(0, math.floor(math.log10(max(1.0, number))))
    return int(math.ceil(number / unit) * unit)


def _with_backup_advice(finding: Finding, job: JobFacts) -> Finding:
    """Add the advice to get a backup worker, if a job without one loses much time to one slow machine."""
    is_one_slow_machine = finding.cause in SLOW_MACHINE and len(finding.ranks) == 1
    if job.spec is None or not is_one_slow_machine or finding.ratio <= LARGE_SHARE:
        return finding
    if not (changes := suggestions.backup_worker(job.spec)):
        return finding
    advice = f"To stop waiting for it, add a backup worker: {suggestions.instruction(changes)}"
    return structs.replace(finding, remedy=f"{finding.remedy}. {advice}")


def _with_grouping_advice(finding: Finding, job: JobFacts) -> Finding:
    """Replace the default remedy for uneven batches, which needs a sampler that only a DDP job has."""
    if finding.cause != "batches" or job.spec is None:
        return finding
    changes = suggestions.grouping_by_length(job.spec) if job.has_length else {}
    if is_on(job.spec, features.GROUP_BY_LENGTH):
        remedy = "the examples are already grouped by length, so shorten or split the longest ones"
    elif changes:
        is_script = not value_of(job.spec, "program.entrypoint")
        addition = "pass attach() a function" if is_script else "give the Program a method"
        remedy = (
            f"in a new job, {suggestions.instruction(changes)}, and {addition} lengths(dataset), as "
            "docs/advanced/samplers.md shows"
        )
    else:
        remedy = "pack the examples into rows of equal length"
    return structs.replace(finding, remedy=remedy)
