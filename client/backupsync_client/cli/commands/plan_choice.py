"""Chooses what `backupsync plan` recommends from the advisors' predictions, for its text and its options."""

from typing import NamedTuple

from backupsync.analysis.backup_advisor import MIN_SPEEDUP, Advice, Split
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.report.advisor_inputs import TraceStats
from backupsync.spec import JobSpec, suggestions
from backupsync.spec.aggregation import MAX_SHARDS


class Plan(NamedTuple):
    """The predictions for a job, the run that they are based on, and what follows from both."""

    advice: Advice
    run: TraceStats

    @property
    def spec(self) -> JobSpec:
        """The settings of the analyzed job."""
        return self.run.job.spec

    @property
    def recommended(self) -> Split:
        """The fastest split of the machines, or the current one if a change would gain too little."""
        advice = self.advice
        if self.prefers_balancing:  # every machine trains, and backup workers only cover sudden delays
            backups = len(self.run.stats.times) - len(self.run.stats.arrivals)
            return advice.of(advice.machines - backups) or advice.divisions[0]
        if self.current is not None and advice.best.speed < MIN_SPEEDUP * self.current.speed:
            return self.current
        return advice.best

    @property
    def current(self) -> Split | None:
        """The prediction for the run's own split; None if the advice is for other machines."""
        stats = self.run.stats
        return self.advice.of(len(stats.arrivals)) if self.advice.machines == len(stats.times) else None

    @property
    def prefers_balancing(self) -> bool:
        """Whether to recommend smaller batches for slow workers, instead of dropping their gradients."""
        balanced = self.advice.balancing
        if balanced is None or self.steps > 1:
            return False
        best = self.advice.best
        more_examples = balanced.batches / balanced.iteration_seconds > best.workers / best.iteration_seconds
        # Both count, because the examples of slow machines hardly add progress while the gradient noise scale
        # is low, but that scale grows as the model learns.
        return more_examples or balanced.speed > best.speed

    @property
    def steps(self) -> int:
        """The recommended number of local steps, or without advice the job's own."""
        return self.advice.exchanging.local_steps if self.advice.exchanging else self.spec.aggregation.steps

    @property
    def shards(self) -> int:
        """The recommended number of shards; 1 means no sharding."""
        if self.advice.sharding is not None:
            return self.advice.sharding.recommended.shards
        return 1 if self.drops_shards else self.spec.aggregation.shard_replicas or 1

    @property
    def drops_shards(self) -> bool:
        """Whether to recommend removing the job's shards, because it runs on one host."""
        has_shards = self.spec.aggregation.shard_replicas > 0
        return has_shards and self.run.is_on_one_host and self.advice.sharding is None

    @property
    def gets_auto_shards(self) -> bool:
        """Whether the job has `shards: Auto`, or ran on one host and would get that default on a cluster."""
        return (expected_job(self.run.job) if self.run.is_on_one_host else self.run.job).has_auto_shards

    @property
    def keeps_auto_shards(self) -> bool:
        """Whether the job gets `shards: Auto`, and Auto already gives the recommended number of shards."""
        return self.gets_auto_shards and self.shards == min(self.advice.machines, MAX_SHARDS)

    @property
    def adds_adaptive_wait(self) -> bool:
        """Whether `aggregation.adaptiveWait` is off, and would help the job."""
        has_backups = self.recommended.backup_workers > 0
        drops_gradients = has_backups and self.steps == 1 and not self.prefers_balancing
        return drops_gradients and bool(suggestions.adaptive_wait(self.spec))
