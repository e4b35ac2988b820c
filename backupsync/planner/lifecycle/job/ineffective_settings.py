"""Finds the settings of a valid job that cannot take effect, which the condition Accepted reports."""

from collections.abc import Iterator

from backupsync import reasons
from backupsync.planner.lifecycle.roles.ddp.workers import replacement_counts, why_no_restart
from backupsync.planner.lifecycle.state.descriptions import can_detect
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.stragglers.detection import max_gap
from backupsync.spec.defaults import MODE_PATH
from backupsync.spec.stragglers import StragglerMode, StragglerRule


def ineffective_settings(draft: PlanBuilder) -> Iterator[str]:
    """Yield a message for each such setting. It has no measurements, as each new text causes an event."""
    if not draft.status.active:
        return
    mode = draft.spec.stragglers.mode
    if mode is not StragglerMode.OBSERVE and not draft.job.is_default(MODE_PATH):
        for obstacle in _obstacles_to_remediation(draft):
            yield f"stragglers.mode {mode} cannot act on a slow worker, because {obstacle}"
    choice = draft.status.straggler_rule
    if draft.spec.stragglers.rule not in (None, choice.rule):
        yield f"stragglers.rule is BreakEven, but the job uses Threshold, because {choice.reason}"
    if draft.spec.stragglers.replacement_seconds and choice.rule is StragglerRule.THRESHOLD:
        yield f"stragglers.replacementSeconds is ignored: the job uses Threshold, because {choice.reason}"
    progress = draft.status.progress
    trace = draft.spec.trace
    limit = progress.trace_limit if progress and draft.has_responded and draft.observed.uses_pods else None
    if limit is not None and limit != trace.limit_bytes:
        yield (
            f"trace.limitMebibytes is {trace.limit_mebibytes}, but the aggregator keeps the limit of "
            f"{limit // 2**20} that it started with; suspend and resume the job to apply the new one"
        )


def _obstacles_to_remediation(draft: PlanBuilder) -> Iterator[str]:
    settings = draft.spec.stragglers
    total = draft.spec.aggregation.total
    choice = draft.status.straggler_rule
    why = why_no_restart(draft) if draft.spec.is_ddp and replacement_counts(draft) else ""
    if why:
        remedy = "raise that limit" if draft.spec.program.resumes else "set it in a job whose script does"
        yield f"all workers of a DDP job would have to restart, and {why}; {remedy}, or set mode to Observe"
    if choice.rule is StragglerRule.BREAK_EVEN and not can_detect(settings, total, choice.rule):
        yield "the job has only one worker, and no other to compare it with"
    elif not can_detect(settings, total, choice.rule):
        yield (
            f"stragglers.minimumPeers ({settings.minimum_peers}) requires {settings.minimum_peers + 1} "
            f"workers, and the job has {total}; add workers, or lower minimumPeers (its minimum of 2 "
            f"needs 3 workers); the job uses the rule Threshold, because {choice.reason}"
        )
    metrics = draft.find_condition("MetricsAvailable")
    if draft.observed.uses_pods and metrics is not None and metrics.reason == reasons.NOT_CONFIGURED:
        yield "the operator has no Prometheus; set the chart's prometheus.url, or prometheus.bundled=true"
    if choice.rule is StragglerRule.THRESHOLD and _misses_too_many_windows(draft):
        interval = draft.observed.samples_interval
        yield (
            f"the operator queries Prometheus every {interval:g} s, and misses most metrics windows; raise "
            f"stragglers.window.seconds ({settings.window.seconds:g}) to at least {interval:g}"
        )


def _misses_too_many_windows(draft: PlanBuilder) -> bool:
    """Whether so many windows pass between two queries that the rule Threshold always resets its count."""
    settings = draft.spec.stragglers
    samples = draft.observed.samples
    if samples is None or not samples.window_seconds or settings.patience.with_slack == 1:
        return False
    seconds = max(samples.window_seconds, settings.window.seconds)
    windows_missed = max_gap(settings) + 1  # the fewest that reset the count
    windows_per_query = windows_missed + 1  # a query sees only the latest
    return seconds * windows_per_query <= draft.observed.samples_interval
