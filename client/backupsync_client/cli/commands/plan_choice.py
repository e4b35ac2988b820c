"""Chooses what `backupsync plan` recommends from the advisors' predictions, for its text and its options."""

from backupsync.analysis.backup_advisor import MIN_SPEEDUP, Advice, Split
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.report.advisor_inputs import TraceStats
from backupsync.spec import suggestions
from backupsync.spec.aggregation import MAX_SHARDS


def recommended(advice: Advice, run: TraceStats) -> Split:
    """Return the fastest split of the machines, or the current one if a change would gain too little."""
    if prefers_balancing(advice, run):  # every machine trains, and backup workers only cover sudden delays
        backups = len(run.stats.times) - len(run.stats.arrivals)
        return advice.of(advice.machines - backups) or advice.divisions[0]
    current = current_split(advice, run)
    if current is not None and advice.best.speed < MIN_SPEEDUP * current.speed:
        return current
    return advice.best


def prefers_balancing(advice: Advice, run: TraceStats) -> bool:
    """Whether to recommend smaller batches for slow workers, instead of dropping their gradients."""
    balanced = advice.balancing
    if balanced is None or planned_steps(advice, run) > 1:
        return False
    best = advice.best
    more_examples = balanced.batches / balanced.iteration_seconds > best.workers / best.iteration_seconds
    # Both count, because the examples of slow machines hardly add progress while the gradient noise scale is
    # low, but that scale grows as the model learns.
    return more_examples or balanced.speed > best.speed


def planned_steps(advice: Advice, run: TraceStats) -> int:
    """Return the recommended number of local steps, or without advice the job's own."""
    return advice.exchanging.local_steps if advice.exchanging else run.job.spec.aggregation.steps


def current_split(advice: Advice, run: TraceStats) -> Split | None:
    """Return the prediction for the run's own split; None if the advice is for other machines."""
    return advice.of(len(run.stats.arrivals)) if advice.machines == len(run.stats.times) else None


def drops_shards(advice: Advice, run: TraceStats) -> bool:
    """Whether to recommend removing the job's parameter server shards, because it runs on one host."""
    one_host = run.traffic is not None and run.traffic.one_host and advice.sharding is None
    return one_host and run.job.spec.aggregation.shard_replicas > 0


def planned_shards(advice: Advice, run: TraceStats) -> int:
    """Return the number of parameter server shards that `backupsync plan` recommends; 1 means no sharding."""
    if advice.sharding is not None:
        return advice.sharding.recommended.shards
    if drops_shards(advice, run):
        return 1
    return run.job.spec.aggregation.shard_replicas or 1


def gets_auto_shards(run: TraceStats) -> bool:
    """Whether the job has `shards: Auto`, or ran on one host and would get that default on a cluster."""
    one_host = run.traffic is not None and run.traffic.one_host
    return (expected_job(run.job) if one_host else run.job).has_auto_shards


def keeps_auto_shards(advice: Advice, run: TraceStats) -> bool:
    """Whether the job gets `shards: Auto`, and Auto already gives the recommended number of shards."""
    return gets_auto_shards(run) and planned_shards(advice, run) == min(advice.machines, MAX_SHARDS)


def optional_speedups(advice: Advice, run: TraceStats) -> dict[str, str]:
    """Return the manifest options that are off and would help the job, each with a phrase on its effect."""
    spec = run.job.spec
    best = recommended(advice, run)
    effects = dict[str, str]()
    if planned_steps(advice, run) > 1:
        return effects
    if suggestions.adaptive_wait(spec) and best.backup_workers and not prefers_balancing(advice, run):
        effects["aggregation.adaptiveWait"] = "no gradient is dropped for being only just late"
    return effects
