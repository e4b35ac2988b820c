"""Validates the class names and keyword arguments of a manifest's optimizer and scheduler."""

import difflib
import inspect
import math
import re
from collections.abc import Iterable, Mapping
from typing import Any

from backupsync.spec.validation import Problem

# YAML 1.1 reads 1e-4 (without a dot) as a string.
_NUMBER = re.compile(r"[+-]?(\d+(\.\d*)?|\.\d+)([eE][+-]?\d+)?")


def number(value: Any) -> Any:
    """Convert numeric strings such as `1e-4` to floats, also inside lists."""
    if isinstance(value, str) and _NUMBER.fullmatch(value):
        return float(value)
    if isinstance(value, list):
        return [number(item) for item in value]
    return value


def numbers(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return keyword arguments with their numeric strings, such as `1e-4`, converted to floats."""
    return {key: number(value) for key, value in keywords.items()}


def subclasses(module: object, base: type) -> dict[str, type]:
    """Return the public proper subclasses of `base` that `module` exports, by name."""
    classes = {
        name: kind
        for name, kind in vars(module).items()
        if isinstance(kind, type) and issubclass(kind, base) and kind is not base
    }
    return {name: classes[name] for name in sorted(classes) if not name.startswith("_")}


def name_problem(
    field: str, name: str, valid: Iterable[str], unfit: Mapping[str, str], source: str, advice: str = ""
) -> Problem | None:
    """Return an error unless `name` is `valid` in the module `source`. `unfit` says why some are not."""
    valid = [choice for choice in valid if choice not in unfit]
    if name in valid:
        return None
    if name in unfit:
        why = f"{unfit[name]}; valid choices: {', '.join(valid)}"
    else:
        why = f"is not a supported class of {source}; {suggestion(name, valid)}"
    if advice:
        why += f" {advice}" if why.endswith("?") else f". {advice}"
    return Problem(field, repr(name), why)


def keyword_problems(
    field: str, kind: type, keywords: Mapping[str, Any], unfit: Mapping[str, str]
) -> list[Problem]:
    """Return an error for each of `keywords` that `kind` cannot take, or that is `unfit` for a reason."""
    valid = [name for name in inspect.signature(kind).parameters if name not in unfit]
    problems: list[Problem] = []
    for name, value in keywords.items():
        where = f"{field}.{name}"
        if name in unfit:
            problems.append(Problem(where, repr(value), unfit[name]))
        elif name not in valid:
            hint = suggestion(name, valid)
            problems.append(Problem(where, repr(value), f"is not an argument of {kind.__name__}; {hint}"))
    return problems


def missing_problems(
    field: str, kind: type, keywords: Mapping[str, Any], unfit: Mapping[str, str]
) -> list[Problem]:
    """Return an error for each required argument of `kind` that is neither given nor `unfit`."""
    return [
        Problem(f"{field}.{name}", "", f"is required by {kind.__name__}")
        for name, parameter in inspect.signature(kind).parameters.items()
        if parameter.default is inspect.Parameter.empty and name not in keywords and name not in unfit
    ]


def suggestion(word: str, valid: Iterable[str]) -> str:
    """Return a hint for a misspelt `word`: the closest `valid` one, ignoring case, or else a list of all."""
    by_lower = {choice.lower(): choice for choice in valid}
    close = difflib.get_close_matches(word.lower(), by_lower, n=1)
    if close:
        return f"did you mean {by_lower[close[0]]}?"
    return f"valid choices: {', '.join(by_lower.values())}"


def is_rate(value: object) -> bool:
    """Whether `value` can be a learning rate: a finite number that is not negative."""
    return isinstance(value, int | float) and math.isfinite(value) and value >= 0
