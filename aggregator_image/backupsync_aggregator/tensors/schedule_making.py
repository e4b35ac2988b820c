"""Schedulers from the words of a manifest: torch's classes, combinations of them, and those of transformers.

A schedule that falls to its end needs no length: it takes what the job has left.
"""

import inspect
import math
import re
import warnings
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import torch
from torch.optim import lr_scheduler

from backupsync.optimizing.catalogue import number, numbers, subclasses
from backupsync.spec import ScheduleSpec
from backupsync_aggregator.tensors.warmed_schedules import WARMED

COMBINED: Final = ("ChainedScheduler", "SequentialLR")
"""Classes that hold a list of schedules in `schedulers`."""
_LENGTHS: Final = {
    "CosineAnnealingLR": "T_max",
    "LinearLR": "total_iters",
    "OneCycleLR": "total_steps",
    "PolynomialLR": "total_iters",
}
_UNKNOWN: Final = 10_000
"""Steps of a job whose length is not known yet."""

Words = Mapping[str, Any]
"""A schedule as it is written: its name, and its keywords."""


class Made(NamedTuple):
    """A scheduler, and the last step that it has a rate for."""

    scheduler: lr_scheduler.LRScheduler
    last: float


def words_of(schedule: ScheduleSpec) -> Words:
    """Return the schedule as it is written."""
    return {"name": schedule.name, **schedule.keywords}


def kinds() -> dict[str, Callable[..., Any]]:
    """Return everything that `name` may be, by name."""
    return {**subclasses(lr_scheduler, lr_scheduler.LRScheduler), **WARMED}


def length_keyword(words: Words) -> str | None:
    """Return the keyword that says when the schedule has come to its end; None for one that has none."""
    name = words["name"]
    if name == "LinearLR":
        begin, end = number(words.get("start_factor", 1 / 3)), number(words.get("end_factor", 1.0))
        falling = isinstance(begin, int | float) and isinstance(end, int | float) and end < begin
        return "total_iters" if falling else None  # a warm-up has a length of its own, as torch has it
    if name == "OneCycleLR" and {"epochs", "steps_per_epoch"} & words.keys():
        return None
    if name in WARMED:
        known = inspect.signature(WARMED[name]).parameters
        return "num_training_steps" if "num_training_steps" in known else None
    return _LENGTHS.get(name)


def takes_length(words: Words) -> bool:
    """Whether the schedule depends on how long the job is."""
    if words["name"] in COMBINED:
        return any(takes_length(part) for part in words["schedulers"])
    keyword = length_keyword(words)
    return (keyword is not None and words.get(keyword) is None) or _is_share(words.get("num_warmup_steps"))


def make(words: Words, shadow: torch.optim.Optimizer, steps: int | None) -> Made:
    """Return the scheduler of `shadow`, for a job of so many steps."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        made = _make(words, shadow, steps)
        shadow.step()  # does nothing, for there are no gradients; the scheduler checks that it was called
    return made


def _make(words: Words, shadow: torch.optim.Optimizer, steps: int | None) -> Made:
    name = words["name"]
    if name == "SequentialLR":
        return _sequence(words, shadow, steps)
    if name == "ChainedScheduler":
        parts = [_make(part, shadow, steps) for part in words["schedulers"]]
        chained = lr_scheduler.ChainedScheduler([part.scheduler for part in parts])
        return Made(chained, min(part.last for part in parts))
    keywords = {key: value for key, value in words.items() if key != "name"}
    if takes_length(words):
        keywords |= _lengths(words, max(1, _UNKNOWN if steps is None else steps))
    if name in WARMED:
        known = inspect.signature(WARMED[name]).parameters
        own = {"lr_init": shadow.defaults["lr"]} if "lr_init" in known else {}
        return Made(lr_scheduler.LambdaLR(shadow, WARMED[name](**numbers(keywords), **own)), math.inf)
    kind = kinds()[name]
    scheduler: lr_scheduler.LRScheduler = kind(shadow, **_whole(kind, numbers(keywords)))
    return Made(scheduler, getattr(scheduler, "total_steps", math.inf) - 1)


def _lengths(words: Words, steps: int) -> dict[str, int]:
    """Return what the schedule leaves to the job."""
    keyword = length_keyword(words)
    filled = {keyword: steps} if keyword is not None and words.get(keyword) is None else {}
    if _is_share(warmup := words.get("num_warmup_steps", 0)):
        whole = words.get("num_training_steps")
        filled["num_warmup_steps"] = math.ceil(float(warmup) * float(steps if whole is None else whole))
    return filled


def _sequence(words: Words, shadow: torch.optim.Optimizer, steps: int | None) -> Made:
    """One schedule after the other: each has the length of its turn."""
    milestones = [int(each) for each in words["milestones"]]
    turns = list(zip([0, *milestones], [*milestones, steps], strict=True))
    parts = [
        _make(part, shadow, None if end is None else end - begin)
        for part, (begin, end) in zip(words["schedulers"], turns, strict=True)
    ]
    scheduler = lr_scheduler.SequentialLR(shadow, [part.scheduler for part in parts], milestones)
    ends = [begin + part.last for part, (begin, _) in zip(parts, turns, strict=True)]
    early = (end for end, milestone in zip(ends, milestones, strict=False) if end < milestone - 1)
    return Made(scheduler, min(early, default=ends[-1]))


def _whole(kind: Callable[..., Any], keywords: dict[str, Any]) -> dict[str, Any]:
    """Turn `1e3` into a whole number where the class asks for one."""
    known = inspect.signature(kind).parameters
    wanted = {name for name in keywords if re.search(r"\bint\b", str(known[name].annotation))}
    return {
        key: int(value) if key in wanted and isinstance(value, float) and value.is_integer() else value
        for key, value in keywords.items()
    }


def _is_share(warmup: Any) -> bool:
    """Whether a warm-up is given as a share of the job."""
    return isinstance(warmup, float) and 0 < warmup < 1
