"""A division of machines as people read it: the table, the reason, and what to type."""

from collections.abc import Iterator
from typing import Final

from backupsync.dividing import WORTH, Advice, Division
from backupsync.noise import ENDLESS
from backupsync.report.shown import Seen
from backupsync.spec import JobSpec, Mode, Scaling
from backupsync_client.figures import seconds

_ROWS: Final = 12


def advice_in_words(advice: Advice, seen: Seen) -> Iterator[str]:
    """Yield the lines, the recommended division first."""
    best, everyone, shown = advice.best, advice.divisions[0], seen.shown
    now = advice.of(len(shown.arrivals)) if advice.machines == len(shown.times) else None
    noise = "too large to be measured" if advice.noise_scale >= ENDLESS else f"{advice.noise_scale:,.1f}"
    yield f"{advice.machines} machines, noise scale {noise}\n"
    yield f"{'N':>5} {'b':>5} {'iteration':>10} {'progress/s':>11} {'speed':>6}  learning rate"
    near = sorted(advice.divisions, key=lambda division: abs(division.workers - best.workers))[1:_ROWS]
    for each in (best, *(d for d in advice.divisions if d is not best and d in (*near, everyone, now))):
        yield (
            f"{each.workers:>5} {each.backup_workers:>5} {seconds(each.iteration_seconds):>10} "
            f"{each.progress:>11.3g} {each.speed:>6.2f}  {each.learning_rate:.3g}"
        )
    if best is everyone:
        yield "\nWait for all: what a backup worker would save costs more in gradients."
    else:
        yield f"\n{advice.against(everyone)}.".replace(": ", ":\n")
    if now is not None and best.speed < WORTH * now.speed:
        yield f"The job's own {now.split} is within 5 % of that: leave it."
    else:
        yield f"  {_changes(best, seen.job.spec)}"


def _changes(best: Division, spec: JobSpec) -> str:
    fields: dict[str, object] = {
        "aggregation.workers": best.workers,
        "aggregation.backupWorkers": best.backup_workers,
    }
    if best.backup_workers and spec.aggregation.mode is Mode.SYNC:
        fields["aggregation.mode"] = Mode.BACKUP_SYNC.value
    if spec.training.scaling is Scaling.ADAPTIVE:  # the rate follows by itself
        fields["training.referenceWorkers"] = spec.reference_workers
    else:
        fields["training.optimizer.lr"] = f"{best.learning_rate:.3g}"
        if spec.training.scaling is not Scaling.NONE:
            fields["training.scaling"] = "None"
    return " ".join(f"--set {name}={value}" for name, value in fields.items())
