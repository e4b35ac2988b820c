"""Builds the scheduler that a manifest names: one of torch's, or a warmup schedule as in `transformers`.

Each `get_*` function takes the arguments of its namesake and returns the learning rate factor for a step.

A decaying schedule without an explicit length takes the job's remaining steps.
"""

import inspect
import math
import re
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import torch
from torch.optim import lr_scheduler

from backupsync.optim.arguments import number, numbers, subclasses
from backupsync.spec import ScheduleSpec

Factor = Callable[[int], float]
COMBINED: Final = ("ChainedScheduler", "SequentialLR")
"""The torch schedulers that combine the other schedules in their argument `schedulers`."""
_LENGTHS: Final = {
    "CosineAnnealingLR": "T_max",
    "LinearLR": "total_iters",
    "OneCycleLR": "total_steps",
    "PolynomialLR": "total_iters",
}
FRACTIONS: Final = ("num_warmup_steps", "num_decay_steps")
"""The numbers of steps that may be given as a fraction of the job."""
_PLACEHOLDER_STEPS: Final = 10_000
"""The number of steps that a learning-rate schedule is built with while the job's real length is unknown."""
ScheduleConfig = Mapping[str, Any]
"""A learning-rate schedule as written in the manifest: its name and arguments."""


def get_constant_schedule_with_warmup(*, num_warmup_steps: float) -> Factor:
    """Return the learning rate factor by step: a linear warmup, and then constant."""
    return _with_warmup(num_warmup_steps, lambda _: 1.0)


def get_linear_schedule_with_warmup(*, num_warmup_steps: float, num_training_steps: int) -> Factor:
    """Return the learning rate factor by step: a linear warmup, and then a linear decay to 0."""
    length = max(1, num_training_steps - num_warmup_steps)
    return _with_warmup(
        num_warmup_steps, lambda step: max(0.0, float(num_training_steps - step) / float(length))
    )


def get_cosine_schedule_with_warmup(
    *, num_warmup_steps: float, num_training_steps: int, num_cycles: float = 0.5
) -> Factor:
    """Return a linear warmup, and then `num_cycles` periods of a cosine. Half a period ends at 0."""

    def factor(step: int) -> float:
        progress = float(step - num_warmup_steps) / float(max(1, num_training_steps - num_warmup_steps))
        return max(0.0, 0.5 * (1.0 + math.cos(math.pi * float(num_cycles) * 2.0 * progress)))

    return _with_warmup(num_warmup_steps, factor)


def get_cosine_with_min_lr_schedule_with_warmup(
    *,
    num_warmup_steps: float,
    num_training_steps: int,
    lr_init: float,
    num_cycles: float = 0.5,
    min_lr: float | None = None,
    min_lr_rate: float | None = None,
) -> Factor:
    """Return a linear warmup, and a cosine decay to `min_lr`, or to `min_lr_rate` times `lr_init`."""
    if min_lr_rate is not None and min_lr is None:
        floor = min_lr_rate
    elif min_lr is not None and min_lr_rate is None:
        floor = min_lr / lr_init
    else:
        raise ValueError("set exactly one of min_lr and min_lr_rate")
    cosine = get_cosine_schedule_with_warmup(
        num_warmup_steps=num_warmup_steps, num_training_steps=num_training_steps, num_cycles=num_cycles
    )
    return _with_warmup(num_warmup_steps, lambda step: cosine(step) * (1 - floor) + floor)


def get_cosine_with_hard_restarts_schedule_with_warmup(
    *, num_warmup_steps: float, num_training_steps: int, num_cycles: float = 1
) -> Factor:
    """Return the learning rate factor by step: a linear warmup, and then `num_cycles` cosine decays."""

    def factor(step: int) -> float:
        progress = float(step - num_warmup_steps) / float(max(1, num_training_steps - num_warmup_steps))
        if progress >= 1.0:
            return 0.0
        return max(0.0, 0.5 * (1.0 + math.cos(math.pi * ((float(num_cycles) * progress) % 1.0))))

    return _with_warmup(num_warmup_steps, factor)


def get_polynomial_decay_schedule_with_warmup(
    *,
    num_warmup_steps: float,
    num_training_steps: int,
    lr_init: float,
    lr_end: float = 1e-7,
    power: float = 1.0,
) -> Factor:
    """Return a linear warmup, and then a polynomial decay from the rate `lr_init` to `lr_end`."""

    def factor(step: int) -> float:
        if step > num_training_steps:
            return lr_end / lr_init
        remaining = 1 - (step - num_warmup_steps) / (num_training_steps - num_warmup_steps)
        decay: float = (lr_init - lr_end) * remaining**power + lr_end
        return decay / lr_init

    return _with_warmup(num_warmup_steps, factor)


def get_inverse_sqrt_schedule(*, num_warmup_steps: float, timescale: int | None = None) -> Factor:
    """Return a linear warmup, and an inverse square root that falls to 1/sqrt(2) in `timescale` steps."""
    scale = timescale or num_warmup_steps or 10_000
    return _with_warmup(
        num_warmup_steps, lambda step: 1.0 / math.sqrt((step + (scale - num_warmup_steps)) / scale)
    )


def get_wsd_schedule(
    *,
    num_warmup_steps: float,
    num_decay_steps: float,
    num_training_steps: int = 0,
    num_stable_steps: int | None = None,
    warmup_type: str = "linear",
    decay_type: str = "cosine",
    min_lr_ratio: float = 0,
    num_cycles: float = 0.5,
) -> Factor:
    """Return a warmup from `min_lr_ratio`, a stable phase, and a decay that by default ends the job."""
    rises: dict[str, Callable[[float], float]] = {
        "linear": lambda progress: progress,
        "cosine": lambda progress: 0.5 * (1.0 - math.cos(math.pi * progress)),
        "1-sqrt": lambda progress: 1.0 - math.sqrt(1.0 - progress),
    }
    falls: dict[str, Callable[[float], float]] = {
        "linear": lambda progress: 1.0 - progress,
        "cosine": lambda progress: 0.5 * (1.0 + math.cos(math.pi * num_cycles * 2.0 * progress)),
        "1-sqrt": lambda progress: 1.0 - math.sqrt(progress),
    }
    for name, shape in (("warmup_type", warmup_type), ("decay_type", decay_type)):
        if shape not in rises:
            raise ValueError(f"{name} is {shape!r}, but must be one of {', '.join(rises)}")
    decay_start = num_training_steps - num_decay_steps
    if num_stable_steps is not None:
        decay_start = num_warmup_steps + num_stable_steps

    def factor(step: int) -> float:
        if step < num_warmup_steps:
            height = rises[warmup_type](step / num_warmup_steps)
        elif step < decay_start:
            return 1.0
        elif step < decay_start + num_decay_steps:
            height = falls[decay_type]((step - decay_start) / num_decay_steps)
        else:
            return min_lr_ratio
        return height * (1.0 - min_lr_ratio) + min_lr_ratio

    return factor


def _with_warmup(steps: float, after: Factor) -> Factor:
    return lambda step: float(step) / float(max(1, steps)) if step < steps else after(step)


WARMUP_SCHEDULES: Final[dict[str, Callable[..., Factor]]] = {
    function.__name__: function
    for function in (
        get_constant_schedule_with_warmup,
        get_cosine_schedule_with_warmup,
        get_cosine_with_hard_restarts_schedule_with_warmup,
        get_cosine_with_min_lr_schedule_with_warmup,
        get_inverse_sqrt_schedule,
        get_linear_schedule_with_warmup,
        get_polynomial_decay_schedule_with_warmup,
        get_wsd_schedule,
    )
}
TRAINER_ALIASES: Final = {
    "constant_with_warmup": "get_constant_schedule_with_warmup",
    "cosine": "get_cosine_schedule_with_warmup",
    "cosine_with_min_lr": "get_cosine_with_min_lr_schedule_with_warmup",
    "cosine_with_restarts": "get_cosine_with_hard_restarts_schedule_with_warmup",
    "inverse_sqrt": "get_inverse_sqrt_schedule",
    "linear": "get_linear_schedule_with_warmup",
    "polynomial": "get_polynomial_decay_schedule_with_warmup",
    "warmup_stable_decay": "get_wsd_schedule",
}
"""The schedule functions of Transformers, by their names in `TrainingArguments.lr_scheduler_type`."""


class BuiltScheduler(NamedTuple):
    """A torch learning-rate scheduler, and the last step for which it has a rate (infinity if endless)."""

    scheduler: lr_scheduler.LRScheduler
    last: float
    cycles_momentum: bool = False


def schedule_config(schedule: ScheduleSpec) -> ScheduleConfig:
    """Return the name and the arguments of a manifest's learning-rate schedule as one mapping."""
    return {"name": schedule.name, **schedule.keywords}


def schedule_parts(field: str, config: ScheduleConfig) -> Iterator[tuple[str, ScheduleConfig]]:
    """Yield the schedule at the manifest's `field`, or all those that it combines, each with its field."""
    if config["name"] not in COMBINED:
        yield field, config
        return
    for index, part in enumerate(config["schedulers"]):
        yield from schedule_parts(f"{field}.schedulers.{index}", part)


def scheduler_classes() -> dict[str, Callable[..., Any]]:
    """Return the learning-rate schedulers that a manifest may name, by name."""
    return {**subclasses(lr_scheduler, lr_scheduler.LRScheduler), **WARMUP_SCHEDULES}


def length_keyword(config: ScheduleConfig) -> str | None:
    """Return the scheduler argument that defaults to the job's length, such as `T_max`; None if none does."""
    name = config["name"]
    if name == "LinearLR":
        begin = number(config.get("start_factor", 1 / 3))
        end = number(config.get("end_factor", 1.0))
        falling = isinstance(begin, int | float) and isinstance(end, int | float) and end < begin
        return "total_iters" if falling else None  # a warmup keeps torch's default length
    if name == "OneCycleLR" and {"epochs", "steps_per_epoch"} & config.keys():
        return None
    if config.get("num_stable_steps") is not None:
        return None
    if name in WARMUP_SCHEDULES:
        parameters = inspect.signature(WARMUP_SCHEDULES[name]).parameters
        return "num_training_steps" if "num_training_steps" in parameters else None
    return _LENGTHS.get(name)


def takes_length(config: ScheduleConfig) -> bool:
    """Whether the job's total number of steps is needed to build this learning-rate schedule."""
    if config["name"] in COMBINED:
        return any(takes_length(part) for part in config["schedulers"])
    keyword = length_keyword(config)
    omits_length = keyword is not None and config.get(keyword) is None
    return omits_length or any(is_fraction(config.get(name)) for name in FRACTIONS)


def build_scheduler(
    config: ScheduleConfig, shadow: torch.optim.Optimizer, steps: int | None
) -> BuiltScheduler:
    """Build the scheduler of `config` on the dummy optimizer `shadow`, for a job of `steps` if known."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        built = _build(config, shadow, steps)
        shadow.step()  # a no-op without gradients, but the scheduler checks that it was called
    return built


def _build(config: ScheduleConfig, shadow: torch.optim.Optimizer, steps: int | None) -> BuiltScheduler:
    name = config["name"]
    if name == "SequentialLR":
        return _sequence(config, shadow, steps)
    if name == "ChainedScheduler":
        parts = [_build(part, shadow, steps) for part in config["schedulers"]]
        chained = lr_scheduler.ChainedScheduler([part.scheduler for part in parts])
        cycles_momentum = any(part.cycles_momentum for part in parts)
        return BuiltScheduler(chained, min(part.last for part in parts), cycles_momentum)
    keywords = {key: value for key, value in config.items() if key != "name"}
    if takes_length(config):
        keywords |= lengths_of(config, max(1, _PLACEHOLDER_STEPS if steps is None else steps))
    if name in WARMUP_SCHEDULES:
        parameters = inspect.signature(WARMUP_SCHEDULES[name]).parameters
        initial_rate = {"lr_init": shadow.defaults["lr"]} if "lr_init" in parameters else {}
        return BuiltScheduler(
            lr_scheduler.LambdaLR(shadow, WARMUP_SCHEDULES[name](**numbers(keywords), **initial_rate)),
            math.inf,
        )
    scheduler_class = scheduler_classes()[name]
    scheduler: lr_scheduler.LRScheduler = scheduler_class(
        shadow, **_coerce_ints(scheduler_class, numbers(keywords))
    )
    last = getattr(scheduler, "total_steps", math.inf) - 1
    return BuiltScheduler(scheduler, last, getattr(scheduler, "cycle_momentum", False))


def lengths_of(config: ScheduleConfig, steps: int) -> dict[str, int]:
    """Return the arguments that follow from the job's `steps`: an omitted length, and fractions."""
    keyword = length_keyword(config)
    filled = {keyword: steps} if keyword is not None and config.get(keyword) is None else {}
    whole = number(config.get("num_training_steps")) or steps
    for name in FRACTIONS:
        if is_fraction(config.get(name)):
            filled[name] = math.ceil(number(config[name]) * whole)
    return filled


def _sequence(config: ScheduleConfig, shadow: torch.optim.Optimizer, steps: int | None) -> BuiltScheduler:
    """Build a SequentialLR, in which each schedule's default length is the interval between milestones."""
    milestones = [int(milestone) for milestone in number(config["milestones"])]
    intervals = list(zip([0, *milestones], [*milestones, steps], strict=True))
    parts = [
        _build(part, shadow, None if end is None else end - begin)
        for part, (begin, end) in zip(config["schedulers"], intervals, strict=True)
    ]
    scheduler = lr_scheduler.SequentialLR(shadow, [part.scheduler for part in parts], milestones)
    ends = [begin + part.last for part, (begin, _) in zip(parts, intervals, strict=True)]
    early = (end for end, milestone in zip(ends, milestones, strict=False) if end < milestone - 1)
    cycles_momentum = any(part.cycles_momentum for part in parts)
    return BuiltScheduler(scheduler, min(early, default=ends[-1]), cycles_momentum)


def integer_arguments(scheduler_class: Callable[..., Any]) -> set[str]:
    """Return the names of a scheduler's arguments that are an integer, or a list of them."""
    parameters = inspect.signature(scheduler_class).parameters
    return {
        name for name, parameter in parameters.items() if re.search(r"\bint\b", str(parameter.annotation))
    }


def _coerce_ints(scheduler_class: Callable[..., Any], keywords: dict[str, Any]) -> dict[str, Any]:
    """Return a scheduler's `keywords`, with floats such as `1e3` made ints where its class expects one."""
    wanted = integer_arguments(scheduler_class)
    return {
        key: int(value) if key in wanted and isinstance(value, float) and value.is_integer() else value
        for key, value in keywords.items()
    }


def is_fraction(steps: Any) -> bool:
    """Whether a schedule's argument, such as `num_warmup_steps`, lies between 0 and 1."""
    value = number(steps)
    return isinstance(value, float) and 0 < value < 1
