"""A learning rate that is as it was asked for, and yet hardly meant: seen before anything is trained."""

from typing import Final

from backupsync.optimizing.catalogue import numbers
from backupsync.spec import TrainingSpec
from backupsync_aggregator.tensors.schedule import Schedule
from backupsync_aggregator.tensors.schedule_checks import FIELD, misfit

Doubt = tuple[str, str]
"""A fact, and its remedy."""

_LOOKED_AT: Final = 5000
"""Most steps of a schedule that are tried: who counts in epochs by mistake has lost his rate long before."""
_GONE: Final = 500
"""A rate of less than its highest by this is no rate."""
_CYCLES: Final = {"OneCycleLR": (0.85, 0.95), "CyclicLR": (0.8, 0.9)}
"""Schedules that set the momentum too, and between which values unless they are told."""


def doubt(training: TrainingSpec, steps: int | None, reference_workers: int) -> Doubt | None:
    """Return what is odd about the rates of a job of so many steps of its schedule."""
    if steps is None:
        return _overridden(training)
    return (
        misfit(training.schedule, steps)
        or _unfinished_warmup(training, steps * reference_workers * training.batch_size)
        or _early_end(training, steps)
        or _overridden(training)
    )


def _overridden(training: TrainingSpec) -> Doubt | None:
    """A cyclic schedule sets rate and momentum itself: a sweep of the optimizer's would change nothing."""
    schedule, optimizer = training.schedule, training.optimizer
    if schedule is None or schedule.name not in _CYCLES:
        return None
    words = numbers(schedule.keywords)
    named = [words.get(name) for name in ("max_lr", "base_lr")]
    if not any(optimizer.lr in (rates if isinstance(rates, list | tuple) else [rates]) for rates in named):
        fact = f"spec.training.optimizer.lr = {optimizer.lr:g} has no effect: {schedule.name} sets the rate"
        return fact, f"tune {FIELD}.max_lr, and give optimizer.lr the same value"
    given = numbers(optimizer.keywords)
    name, momentum = (
        ("betas[0]", given["betas"][0]) if "betas" in given else ("momentum", given.get("momentum"))
    )
    low, high = _CYCLES[schedule.name]
    low, high = words.get("base_momentum", low), words.get("max_momentum", high)
    if (
        momentum is None
        or not words.get("cycle_momentum", True)
        or isinstance(low, list)
        or isinstance(high, list)
    ):
        return None
    if low <= momentum <= high:
        return None
    fact = f"spec.training.optimizer.{name} = {momentum:g} has no effect: {schedule.name} sets the momentum"
    return fact, f"set {FIELD}.cycle_momentum to false"


def _unfinished_warmup(training: TrainingSpec, examples: int) -> Doubt | None:
    warmup = training.warmup
    if warmup is None or warmup.examples <= examples:
        return None
    fact = f"spec.training.warmup.examples is {warmup.examples}, but the job trains on {examples}"
    return f"{fact}, so the learning rate never gets to what optimizer.lr says", "lower it"


def _early_end(training: TrainingSpec, steps: int) -> Doubt | None:
    """A schedule that was written for a loop that steps it once an epoch."""
    if training.schedule is None:
        return None
    schedule, rates = Schedule(training.optimizer, training.schedule), []
    for step in range(min(steps, _LOOKED_AT)):
        schedule.advance(step, steps)
        rates.append(float(schedule.groups()[0]["lr"]))
    highest = max(rates, default=0.0)
    end = max((step for step, rate in enumerate(rates, 1) if rate * _GONE > highest), default=0)
    if 2 * end > len(rates):
        return None
    fact = f"{FIELD} steps with each update, and has no learning rate left after {end} of {steps}"
    return fact, "give its numbers in updates, not in epochs"
