"""Formats the output of `backupsync plan`: the tables of shards and splits, and their conclusions."""

from collections.abc import Iterator
from typing import Final

from backupsync.analysis.backup_advisor import LocalStepsAdvice, Split, exchange_seconds
from backupsync.analysis.gradient_noise import MAX_NOISE_SCALE
from backupsync.analysis.shard_advisor import ShardAdvice
from backupsync.report.advisor_inputs import TraceStats
from backupsync.spec import suggestions
from backupsync.spec.aggregation import MAX_WORKERS
from backupsync_client.cli.commands.plan_advice import Network, Plan
from backupsync_client.cli.commands.plan_settings import set_options
from backupsync_client.cli.output import print_message
from backupsync_client.console import print_text
from backupsync_client.formatting import seconds

_MAX_ROWS: Final = 12


def print_plan(plan: Plan, network: Network) -> None:
    """Print the advice, and on stderr how the communication time was estimated."""
    print_text("\n".join(_lines(plan)))
    if hint := _network_hint(plan.run, network):
        print_message(f"\n{hint}")


def _lines(plan: Plan) -> Iterator[str]:
    """Yield the advice. The last line has the `--set` options that apply all of it."""
    advice = plan.advice
    noise = "too large to measure" if advice.noise_scale >= MAX_NOISE_SCALE else f"{advice.noise_scale:,.1f}"
    yield f"{advice.machines} machines, gradient noise scale {noise}\n"
    if advice.sharding is not None:
        yield from _shards(advice.sharding, keeps_auto=plan.keeps_auto_shards)
    yield from _splits(plan)
    if not plan.prefers_balancing:
        yield from _best_split(plan)
    yield from _balancing(plan)
    if plan.drops_shards:
        yield "\nOn one machine the job needs no shards, because shared memory is faster."
    if advice.exchanging is not None:
        yield from _local_steps(plan, advice.exchanging)
    if advice.compression is not None:
        yield f"\nThe link is slow enough for {advice.compression}, which sends a quarter as many bytes."
    if plan.shards > 1:
        yield from _failover(plan)
    if plan.adds_adaptive_wait:
        yield (
            "\nWith aggregation.adaptiveWait, no gradient is dropped for being only just late. The times "
            "above omit this."
        )
    if advice.machines > MAX_WORKERS:
        yield f"\nA job runs at most {MAX_WORKERS} workers, so there are no settings for this plan."
    elif options := set_options(plan):
        yield f"\n  {options}"


def _splits(plan: Plan) -> Iterator[str]:
    best = plan.recommended
    current = plan.current
    rate_heading = "" if best.learning_rate is None else "  learning rate"
    yield f"workers (N)  backups (b)  iteration time  progress/s  speedup{rate_heading}"
    rows = _rows(plan)
    for split in rows:
        rate = "" if split.learning_rate is None else f"{split.learning_rate:<13.3g}  "
        yield (
            f"{split.workers:>11} {split.backup_workers:>12} {seconds(split.iteration_seconds):>15} "
            f"{split.progress:>11.3g} {split.speed:>8.2f}  {rate}{_marks(split, best, current)}"
        ).rstrip()
    if omitted := len(plan.advice.divisions) - len(rows):
        yield f"    … and {omitted} more splits; use -o json to list them all"


def _rows(plan: Plan) -> list[Split]:
    advice = plan.advice
    best = plan.recommended
    near = sorted(advice.divisions, key=lambda split: abs(split.workers - best.workers))[1:_MAX_ROWS]
    shown = (*near, advice.divisions[0], plan.current, advice.best)
    return [best, *(split for split in advice.divisions if split is not best and split in shown)]


def _best_split(plan: Plan) -> Iterator[str]:
    advice = plan.advice
    best = plan.recommended
    current = plan.current
    no_backups = advice.divisions[0]
    rows = _rows(plan)
    if advice.best is not no_backups:
        yield f"\n{advice.against(no_backups)}.".replace(": ", ":\n")
    elif plan.run.stats.adaptive_wait:
        yield "\nNo worker is slow enough to be worth dropping, so adaptiveWait uses all gradients."
    else:
        yield (
            "\nBackup workers do not help here: the time saved by not waiting for slow workers does not "
            "make up for their dropped gradients."
        )
        if suggestions.allows_adaptive_wait(plan.spec):
            yield "With aggregation.adaptiveWait, their gradients count, and they cover a lost worker."
    if current is advice.best:
        yield "The job already uses this split into workers and backup workers: keep N and b."
    elif current is best:
        yield f"The current split, {current.split}, is within 5 % of the best speed: keep it."
    elif any(
        round(split.speed, 2) > round(best.speed, 2) and split.workers >= advice.fewest for split in rows
    ):
        yield "Adding more backup workers than recommended would speed up training by less than 1 %."


def _balancing(plan: Plan) -> Iterator[str]:
    advice = plan.advice
    if plan.run.balancing is None or advice.balancing is None:
        return
    yield f"\n{plan.run.balancing.advice}."
    speedup = f"That gives a speedup of {advice.balancing.speed:.2f}"
    if plan.steps > 1:
        yield "This plan needs local steps instead, which cannot be combined with it."
    elif plan.prefers_balancing:
        yield f"{speedup} with {plan.recommended.split}. The table is for equal batches."
        if advice.best.speed > advice.balancing.speed:
            yield (
                f"{advice.best.split} trains fewer examples per second, and is ahead only while the noise "
                "scale is low. That scale grows as the model learns."
            )
    else:
        yield f"{speedup}, but {advice.best.split} reaches {advice.best.speed:.2f}: keep equal batches."


def _shards(sharding: ShardAdvice, *, keeps_auto: bool) -> Iterator[str]:
    best = sharding.recommended
    current = sharding.current
    shown = {count.shards: count for count in (*sharding.counts, current)}
    yield "shards  communication time  iteration time  speedup"
    for _, count in sorted(shown.items()):
        speed = current.iteration_seconds / count.iteration_seconds
        yield (
            f"{count.shards:>6} {seconds(count.exchange_seconds):>19} {seconds(count.iteration_seconds):>15} "
            f"{speed:>8.2f}  {_marks(count, best, current)}"
        ).rstrip()
    place = "on their own machines" if sharding.dedicated else "on the workers' machines"
    keep = f"leave aggregation.shards at {'Auto' if keeps_auto else best.shards}"
    if best is not current:
        layout = f"With {best.shards} shards {place}" if best.shards > 1 else "Without shards"
        yield f"\n{layout}, the job trains {sharding.speed:.1f} times as fast."
        if keeps_auto:
            yield "The rest of this plan assumes those shards, which the job gets on a cluster.\n"
        else:
            yield f"The rest of this plan assumes aggregation.shards: {best.shards}.\n"
    elif len(sharding.counts) == 1:
        yield f"\nThe model is too small for more shards: {keep}.\n"
    else:
        yield f"\nMore shards {place} would speed up training by less than 5 %: {keep}.\n"


def _marks(row: object, best: object, current: object) -> str:
    marks = []
    if row is best:
        marks.append("recommended")
    if row is current:
        marks.append("current")
    return ", ".join(marks)


def _failover(plan: Plan) -> Iterator[str]:
    spec = plan.spec
    if spec.has_program_optimizer and not spec.aggregation.shard_replicas:
        yield "\nIf the program's optimizer couples its tensors, as Lamb does, the job cannot have shards."
    gets_mirrors = plan.gets_auto_shards and spec.aggregation.mirror_shards is None
    if not (spec.has_mirrors or gets_mirrors):
        yield (
            "\nWith aggregation.mirrorShards, a lost shard does not send the job back to a checkpoint. "
            "Mirrors double each shard's state, or triple it while a lost shard is replaced. They add about "
            "1/N to the traffic, which the times above omit."
        )
    yield "\nIf the workers run on spot machines, keep the aggregator on a stable node, with a nodeSelector."


def _local_steps(plan: Plan, steps_advice: LocalStepsAdvice) -> Iterator[str]:
    spec = plan.spec
    times = (
        f"\nOne training step takes {seconds(steps_advice.step_seconds)} and each round of communication "
        f"{seconds(steps_advice.exchange_seconds)}"
    )
    if steps_advice.local_steps == spec.aggregation.steps:
        yield f"{times}: leave aggregation.localSteps at {steps_advice.local_steps}."
        return
    speedup = f"which makes training about {steps_advice.speed:.1f} times as fast per step"
    yield f"{times}: try aggregation.localSteps: {steps_advice.local_steps}, {speedup}."
    current = plan.current
    if current is not None and current is not plan.recommended:
        yield f"Local steps change the best split, so the settings below keep {current.split} for now."
    if spec.training.min_batch_size:
        yield "Local steps need equal batches, so the settings below remove training.minBatchSize."
    yield "Try the new localSteps in a new job. Then tune the learning rate, and run `backupsync plan` again."
    if steps_advice.local_steps > spec.aggregation.steps:
        yield (
            "These settings keep the total number of steps, but with more local steps the job will need "
            "more steps to reach the same loss."
        )


def _network_hint(run: TraceStats, network: Network) -> str:
    if not run.stats.working_seconds or network.exchange is not None:
        return ""
    if network.gigabits is not None:
        spent = seconds(exchange_seconds(run.stats, len(run.stats.times)))
        return (
            "With --link, the communication time counts only the bytes on the link, and ignores latency and "
            f"waiting for a CPU. This run spent {spent} per iteration on communication. To plan with a time "
            "that you expect, pass --exchange SECONDS."
        )
    measured = "Communication time was measured on this run's network. For another network, pass"
    if run.traffic is None:
        return f"{measured} the communication time per iteration with --exchange SECONDS."
    if run.traffic.one_host:
        fields = "aggregation.shards"
        if suggestions.allows_local_steps(run.job.spec):
            fields += " and aggregation.localSteps"
        return (
            f"This run used one host, so it did not measure a network. To get advice on {fields} for "
            "several machines, pass their network speed in Gbit/s with --link."
        )
    return f"{measured} its speed in Gbit/s with --link."
