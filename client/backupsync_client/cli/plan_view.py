"""A division of machines as people read it: the table, the reason, and what to type."""

import math
import re
import shlex
from collections.abc import Iterator
from typing import Final

from backupsync.dividing import WORTH, Advice, Division, Exchanging
from backupsync.noise import ENDLESS
from backupsync.report.shown import Seen
from backupsync.spec import JobSpec, Mode, Scaling, TrainingSpec
from backupsync.wire.schema import ITEM_BYTES
from backupsync_client.figures import seconds

_ROWS: Final = 12
_STEM: Final = 40
"""What is kept of a job's name, so that an ending fits."""


def recommended(advice: Advice, seen: Seen) -> Division:
    """Return the best division; or the job's own, where a change is not worth it."""
    now = _running(advice, seen)
    return now if now is not None and advice.best.speed < WORTH * now.speed else advice.best


def _running(advice: Advice, seen: Seen) -> Division | None:
    return advice.of(len(seen.shown.arrivals)) if advice.machines == len(seen.shown.times) else None


def advice_in_words(advice: Advice, seen: Seen) -> Iterator[str]:
    """Yield the lines, the recommended division first."""
    best, everyone, now = recommended(advice, seen), advice.divisions[0], _running(advice, seen)
    noise = "too large to be measured" if advice.noise_scale >= ENDLESS else f"{advice.noise_scale:,.1f}"
    yield f"{advice.machines} machines, noise scale {noise}\n"
    yield f"{'N':>5} {'b':>5} {'iteration':>10} {'progress/s':>11} {'speed':>6}  learning rate"
    near = sorted(advice.divisions, key=lambda division: abs(division.workers - best.workers))[1:_ROWS]
    rows = (
        best,
        *(d for d in advice.divisions if d is not best and d in (*near, everyone, now, advice.best)),
    )
    for each in rows:
        marks = [word for word, its in (("recommended", best), ("the job's", now)) if its is each]
        yield (
            f"{each.workers:>5} {each.backup_workers:>5} {seconds(each.iteration_seconds):>10} "
            f"{each.progress:>11.3g} {each.speed:>6.2f}  {each.learning_rate:<13.3g}  {', '.join(marks)}"
        ).rstrip()
    if left := len(advice.divisions) - len(rows):
        yield f"    … and {left} more, with -o json"
    if advice.best is not everyone:
        yield f"\n{advice.against(everyone)}.".replace(": ", ":\n")
    else:
        yield "\nBackup workers gain nothing here: what they save in time, they cost in gradients."
    if now is advice.best:
        yield "That is how the job runs: leave N and b."
    elif now is best:
        yield f"The job's own {now.split} is within 5 % of the best: leave it."
    else:
        if any(
            round(each.speed, 2) > round(best.speed, 2) and each.workers >= advice.fewest for each in rows
        ):
            yield "More backups would gain less than 1 %."
        yield _settings(_changes(best, seen.job.spec))
    if (found := advice.exchanging) is not None:
        yield from _local_steps(found, seen.job.metadata.name, seen.job.spec)


def _local_steps(found: Exchanging, name: str, spec: JobSpec) -> Iterator[str]:
    times = f"\nA step takes {seconds(found.step_seconds)} and an exchange {seconds(found.exchange_seconds)}"
    if found.local_steps == spec.aggregation.steps:
        yield f"{times}: leave aggregation.localSteps at {found.local_steps}."
        return
    yield f"{times}: try aggregation.localSteps: {found.local_steps}, some {found.speed:.1f} times as fast."
    yield "Change it before N and b, in a new job; then tune the learning rate, and plan again."
    if found.local_steps > spec.aggregation.steps:
        yield "This line keeps the number of steps. To reach the same loss, the job will need more."
    stem = re.sub(r"-h\d+$", "", name)[:_STEM]
    yield f"{_settings(_with_steps(found.local_steps, spec))} --name {stem}-h{found.local_steps}"


def growth_without_steps(spec: JobSpec) -> int:
    """Return by what factor the bytes grow with H = 1: there 8 bits suit SGD alone (CoarseGradients)."""
    wire = spec.aggregation.wire
    loses = spec.aggregation.steps > 1 and wire.packs and spec.training.optimizer.name != "SGD"
    return ITEM_BYTES[wire.dtype] if loses else 1


def _with_steps(steps: int, spec: JobSpec) -> dict[str, object]:
    """Return what changes with H: an iteration is an exchange, and the outer optimizer has a momentum."""
    training, before = spec.training, spec.aggregation.steps
    counts = {
        "training.iterations": training.iterations,
        "training.evaluation.everyIterations": training.evaluation.every_iterations,
        "checkpoint.everyIterations": spec.checkpoint.every_iterations,
    }
    fields: dict[str, object] = {"aggregation.localSteps": steps}
    fields |= {name: math.ceil(count * before / steps) for name, count in counts.items() if count}
    if training.ema_decay:
        fields["training.emaDecay"] = f"{max(0.01, training.ema_decay ** (steps / before)):.8g}"
    if steps == 1 and spec.aggregation.outer_optimizer is not None:
        fields["aggregation.outerOptimizer"] = "null"
    if steps == 1 and spec.aggregation.local_state is not None:
        fields["aggregation.localState"] = "null"
    if steps == 1 and growth_without_steps(spec) > 1:
        fields["aggregation.wire.compression"] = "null"
    if training.scaling is not Scaling.NONE:
        fields["training.scaling"] = "None"
    if 1 in (steps, before) and training.optimizer.name in ("Adam", "AdamW"):
        second = training.optimizer.keywords.get("betas", [0.999])[-1]
        fields["training.optimizer.betas"] = f"[{0.9 if steps == 1 else 0.5},{second}]"
        if steps > 1 and training.schedule is not None and "max_lr" in training.schedule.keywords:
            fields["training.schedule.cycle_momentum"] = "false"  # or it would set the first of them
    return fields


def _settings(fields: dict[str, object]) -> str:
    return "  " + " ".join(f"--set {shlex.quote(f'{name}={value}')}" for name, value in fields.items())


def _changes(best: Division, spec: JobSpec) -> dict[str, object]:
    fields: dict[str, object] = {
        "aggregation.workers": best.workers,
        "aggregation.backupWorkers": best.backup_workers,
    }
    if best.backup_workers and spec.aggregation.mode is Mode.SYNC:
        fields["aggregation.mode"] = Mode.BACKUP_SYNC.value
    follows = spec.training.scaling is Scaling.ADAPTIVE or _has_further_rates(spec.training)
    if follows or spec.training.schedule is not None:  # a step of the schedule stays as many examples
        fields["training.referenceWorkers"] = spec.reference_workers
    if spec.aggregation.steps > 1:
        pass  # the rate does not depend on N
    elif follows:
        fields["training.scaling"] = Scaling.ADAPTIVE.value
    else:
        fields["training.optimizer.lr"] = f"{best.learning_rate:.3g}"
        if spec.training.scaling is not Scaling.NONE:
            fields["training.scaling"] = "None"
    return fields


def _has_further_rates(training: TrainingSpec) -> bool:
    """Whether a group or a schedule names a rate of its own, which another `optimizer.lr` would not move."""
    cycles = training.schedule is not None and "max_lr" in training.schedule.model_dump_json()
    return cycles or any("lr" in group.overrides for group in training.optimizer.groups)
