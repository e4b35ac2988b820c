"""Validates the metrics that a program logs, or returns from `evaluate`."""

from collections.abc import Collection, Mapping
from typing import Any

import torch

from backupsync.errors import ProgramError

MAX_METRICS = 64
_MAX_NAME_LENGTH = 512
MAX_ERROR_LENGTH = 4000
_MAX_LISTED_PROBLEMS = 3


def validate_metrics(source: str, values: object) -> dict[str, float]:
    """Return the metrics as floats, or raise a ProgramError that names the call `source`."""
    values = _require_mapping(source, values)
    if len(values) > MAX_METRICS:
        raise ProgramError(_too_many(source, len(values)))
    return {_valid_name(source, name): _to_number(source, name, value) for name, value in values.items()}


def split_metrics(values: object, watched: Collection[str]) -> tuple[dict[str, float], dict[object, str]]:
    """Return an evaluation's valid metrics and, by name, what is wrong with the others.

    Of too many, those in `watched` are kept first, since early stopping and the best checkpoint need them.
    Raises ProgramError if `values` is not a mapping, or has only invalid metrics.
    """
    source = "evaluate()"
    metrics: dict[str, float] = {}
    problems: dict[object, str] = {}
    for name, value in _require_mapping(source, values).items():
        try:
            valid_name = _valid_name(source, name)
            metrics[valid_name] = _to_number(source, valid_name, value)
        except ProgramError as error:
            problems[name] = str(error)
    if problems and not metrics:
        raise ProgramError(summarize_problems(problems.values()))
    if surplus := sorted(metrics, key=lambda name: name not in watched)[MAX_METRICS:]:
        problems[surplus[0]] = f"{_too_many(source, len(metrics))}, so they are left out from {surplus[0]} on"
    for name in surplus:
        del metrics[name]
    return metrics, problems


def summarize_problems(problems: Collection[str]) -> str:
    """Join the first three messages about invalid metrics into one, and say how many more there are."""
    listed = "; ".join(list(problems)[:_MAX_LISTED_PROBLEMS])
    unlisted = len(problems) - _MAX_LISTED_PROBLEMS
    return (f"{listed}; and {unlisted} more" if unlisted > 0 else listed)[:MAX_ERROR_LENGTH]


def _require_mapping(source: str, values: object) -> Mapping[Any, Any]:
    if not isinstance(values, Mapping):
        raise ProgramError(
            f"{source}: returned a {type(values).__name__}, but must return a dict of names to numbers"
        )
    return values


def _too_many(source: str, count: int) -> str:
    return f"{source}: got {count} metrics, but at most {MAX_METRICS} are allowed"


def _valid_name(source: str, name: object) -> str:
    if not isinstance(name, str) or not 0 < len(name) <= _MAX_NAME_LENGTH:
        raise ProgramError(
            f"{source}: {name!r} is not a valid metric name; "
            f"use a string of 1 to {_MAX_NAME_LENGTH} characters"
        )
    return name


def _to_number(source: str, name: str, value: Any) -> float:
    if not isinstance(value, str | bytes):
        try:
            return float(value.detach() if isinstance(value, torch.Tensor) else value)
        except (TypeError, ValueError, RuntimeError, OverflowError):
            pass
    kind = f"tensor of shape {list(value.shape)}" if isinstance(value, torch.Tensor) else type(value).__name__
    raise ProgramError(f"{source}: {name} is a {kind}, but must be a single number")
