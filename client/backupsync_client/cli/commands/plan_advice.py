"""Combines the advisors for `backupsync plan`, and chooses what to recommend from their predictions."""

from typing import NamedTuple

from msgspec import structs

from backupsync.analysis import backup_advisor
from backupsync.analysis.shard_advisor import MIN_PART_BYTES, ExchangeModel, ShardAdvice, link_load
from backupsync.analysis.waiting.common_delays import is_slow_enough_for_int8
from backupsync.errors import BackupSyncError
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.report.advisor_inputs import StepStats, TraceStats
from backupsync.spec import JobSpec, suggestions
from backupsync.spec.aggregation import MAX_SHARDS


class Network(NamedTuple):
    """What to plan for. Without a link's `gigabits` or `exchange` seconds, it is the run's network."""

    machines: int
    gigabits: float | None = None
    exchange: float | None = None
    dedicated: bool = False
    """Whether shards run on machines without workers, in both the analyzed run and the planned job."""

    @property
    def measured(self) -> bool:
        """Whether to use the analyzed run's communication time: no --link or --exchange was given."""
        return self.gigabits is None and self.exchange is None

    def is_one_host(self, run: TraceStats) -> bool:
        """Whether the analyzed run used a single host, and the user gave no other network to plan for."""
        return self.measured and run.is_on_one_host


def advise_job(run: TraceStats, network: Network, noise_scale: float) -> backup_advisor.Advice:
    """Recommend a job's settings. Raises BackupSyncError if `run` lacks a measurement for `network`."""
    spec = run.job.spec
    machines = network.machines
    _require_measurements(run, network)
    sharding = _advise_shards(run, network)
    stats = _planned_stats(run, network, sharding)
    advice = backup_advisor.advise(stats, machines, noise_scale, spec.training, spec.reference_workers)
    advice = advice.with_fewest(spec.aggregation.below_quorum.minimum)
    optimizer = spec.training.optimizer
    # A local step uses one worker's gradient, so the rate does not depend on N.
    if spec.aggregation.steps > 1 and optimizer is not None:
        same_rate = (structs.replace(split, learning_rate=optimizer.lr) for split in advice.divisions)
        advice = structs.replace(advice, divisions=tuple(same_rate))
    if run.balancing is not None:
        min_batch_size = run.balancing.option.limits.minimum * spec.batch_sizes.step
        balancing = backup_advisor.advise_balancing(stats, advice, run.balancing, min_batch_size)
        advice = structs.replace(advice, balancing=balancing)
    # On one host there is no network to relieve.
    steps_advice = None if network.is_one_host(run) else _advise_steps(run, stats, machines)
    compression = "Int8" if _compression_pays(run, stats, steps_advice, sharding, machines) else None
    return structs.replace(advice, exchanging=steps_advice, sharding=sharding, compression=compression)


def _advise_steps(run: TraceStats, stats: StepStats, machines: int) -> backup_advisor.LocalStepsAdvice | None:
    spec = run.job.spec
    if not suggestions.allows_local_steps(spec):
        return None
    return backup_advisor.advise_local_steps(stats, machines, spec.aggregation.steps)


def _compression_pays(
    run: TraceStats,
    stats: StepStats,
    steps: backup_advisor.LocalStepsAdvice | None,
    shards: ShardAdvice | None,
    machines: int,
) -> bool:
    """Whether to recommend Int8 compression: the job mostly waits for transfers, on a slow link."""
    traffic = run.traffic
    if traffic is None or shards is None or traffic.gradient_bytes < MIN_PART_BYTES:
        return False
    exchange = shards.recommended.exchange_seconds
    if steps is None:  # the plan does not consider local steps
        mostly_waits = exchange > stats.working_seconds
    else:  # more local steps are only recommended to a job that waits
        mostly_waits = steps.local_steps > run.job.spec.aggregation.steps
    copies = link_load(machines, shards.recommended.shards, dedicated=shards.dedicated)
    is_slow_link = is_slow_enough_for_int8(copies * traffic.worker_bytes, exchange)
    return mostly_waits and is_slow_link and bool(suggestions.int8_compression(run.job.spec))


def _require_measurements(run: TraceStats, network: Network) -> None:
    if network.measured:
        return
    option = (
        f"--exchange {network.exchange:g}" if network.gigabits is None else f"--link {network.gigabits:g}"
    )
    if run.without_transfers is None:
        raise BackupSyncError(
            f"{option}: cannot be applied, because the analyzed run did not measure compute time separately "
            "from communication; analyze a run that was made without --virtual"
        )
    if network.gigabits is not None and run.traffic is None:
        raise BackupSyncError(
            f"{option}: the trace of this run is from an older version and lacks the model's size; run the "
            "job again, or pass --exchange SECONDS"
        )


def _advise_shards(run: TraceStats, network: Network) -> ShardAdvice | None:
    """Recommend a number of parameter server shards. None if the model's size or the network is unknown."""
    model = _exchange_model(run, network)
    if model is None or run.without_transfers is None:
        return None
    working_seconds = run.stats.working_seconds
    # A job with local steps may not need them any more, if it gets enough shards for its shorter iterations.
    shortest_exchange = min(map(model.seconds, model.useful_shards))
    at_best = backup_advisor.with_exchange(run.without_transfers, shortest_exchange, network.machines)
    steps_advice = _advise_steps(run, at_best, network.machines)
    return model.advise(
        working_seconds,
        working_seconds if steps_advice is None else steps_advice.step_seconds * steps_advice.local_steps,
    )


def _exchange_model(run: TraceStats, network: Network) -> ExchangeModel | None:
    traffic = run.traffic
    stats = run.stats
    dedicated = network.dedicated
    if traffic is None or network.is_one_host(run):
        return None
    update = stats.update_seconds
    if network.gigabits is not None:
        return ExchangeModel.of_link(traffic, network.machines, network.gigabits, update, dedicated=dedicated)
    if network.exchange is None:
        machines = len(stats.times)
        exchange = backup_advisor.exchange_seconds(stats, machines)
    else:
        machines = network.machines
        exchange = network.exchange
    model = ExchangeModel.of_measurement(traffic, machines, exchange, update, dedicated=dedicated)
    return structs.replace(model, machines=network.machines)


def _planned_stats(run: TraceStats, network: Network, sharding: ShardAdvice | None) -> StepStats:
    """Return the step times on `network` with the advised shards; as measured if they are unknown."""
    exchange = network.exchange if sharding is None else sharding.recommended.exchange_seconds
    keeps_shards = sharding is None or sharding.recommended is sharding.current
    is_as_run = network.measured and keeps_shards and network.machines == len(run.stats.times)
    if exchange is None or run.without_transfers is None or is_as_run:
        return run.stats
    return backup_advisor.with_exchange(run.without_transfers, exchange, network.machines)


class Plan(NamedTuple):
    """The predictions for a job, the run that they are based on, and what follows from both."""

    advice: backup_advisor.Advice
    run: TraceStats

    @property
    def spec(self) -> JobSpec:
        """The settings of the analyzed job."""
        return self.run.job.spec

    @property
    def recommended(self) -> backup_advisor.Split:
        """The fastest split of the machines, or the current one if a change would gain too little."""
        advice = self.advice
        if self.prefers_balancing:  # every machine trains, and backup workers only cover sudden delays
            backups = len(self.run.stats.times) - len(self.run.stats.arrivals)
            return advice.of(advice.machines - backups) or advice.divisions[0]
        if self.current is not None and advice.best.speed < backup_advisor.MIN_SPEEDUP * self.current.speed:
            return self.current
        return advice.best

    @property
    def current(self) -> backup_advisor.Split | None:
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
