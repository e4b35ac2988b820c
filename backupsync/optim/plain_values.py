"""Converts an optimizer's settings and state to plain data that survives msgpack and JSON, and back."""

import math
from collections.abc import Mapping
from numbers import Integral, Real
from typing import Any, Final

import numpy as np
import torch

_LARGEST_INTEGER: Final = 2**63 - 1
"""The limit of msgpack."""
_ITEM: Final = "/"
"""Separates a key of the state from the position of an item in its list."""
_CONTAINERS: Final = {"list": list, "tuple": tuple}


class NotPlainError(ValueError):
    """A value has no plain form."""

    def __init__(self, value: object) -> None:
        super().__init__(f"a {type(value).__name__} is not plain data")
        self.value = value


def to_plain(value: Any) -> Any:
    """Return a value in its plain form, or raise NotPlainError.

    A tuple becomes a list, and a tensor with one element a number. Whatever else JSON would lose becomes a
    dictionary with one key, which names the type.
    """
    if value is None or type(value) in (bool, str):
        return value
    if isinstance(value, torch.Tensor) and value.numel() == 1 and not isinstance(value, torch.nn.Parameter):
        return to_plain(value.item())
    if isinstance(value, np.generic) and value.dtype.kind in "biufU":
        return to_plain(value.item())
    if isinstance(value, Integral):
        if abs(int(value)) <= _LARGEST_INTEGER:
            return int(value)
    elif isinstance(value, Real):
        return float(value) if math.isfinite(value) else {"float": str(float(value))}
    elif isinstance(value, tuple):
        return [to_plain(item) for item in value]
    elif isinstance(value, list):
        return {"list": [to_plain(item) for item in value]}
    elif isinstance(value, dict) and all(type(key) is str for key in value):
        return {"dict": {key: to_plain(item) for key, item in value.items()}}
    elif isinstance(value, torch.dtype):
        return {"dtype": str(value).removeprefix("torch.")}
    raise NotPlainError(value)


def from_plain(value: Any) -> Any:
    """Undo `to_plain`."""
    match value:
        case list() | tuple():
            return tuple(map(from_plain, value))
        case {"list": items}:
            return list(map(from_plain, items))
        case {"dict": items}:
            return from_plain_settings(items)
        case {"float": text}:
            return float(text)
        case {"dtype": name} if isinstance(vars(torch).get(name), torch.dtype):
            return getattr(torch, name)
    return value


def from_plain_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Apply `from_plain` to each value."""
    return {key: from_plain(value) for key, value in settings.items()}


def flat_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return one parameter's optimizer state as tensors and plain values, or raise NotPlainError.

    The items of a list, such as Shampoo's preconditioners, get the keys `KEY/0`, `KEY/1` and so on.
    """
    flat: dict[str, Any] = {}
    for key, value in state.items():
        if type(key) is not str:
            raise NotPlainError(state)
        if isinstance(value, torch.Tensor):
            flat[key] = value
        elif type(value) in (list, tuple):
            flat[key] = {"items": len(value), "of": type(value).__name__}
            flat |= flat_state({f"{key}{_ITEM}{index}": item for index, item in enumerate(value)})
        else:
            flat[key] = to_plain(value)
    return flat


def nested_state(flat: Mapping[str, Any]) -> dict[str, Any]:
    """Undo `flat_state`."""
    items = set[str]()

    def value_of(key: str) -> Any:
        match flat[key]:
            case {"items": count, "of": container}:
                keys = [f"{key}{_ITEM}{index}" for index in range(count)]
                items.update(keys)
                return _CONTAINERS[container](map(value_of, keys))
        return from_plain(flat[key])

    values = {key: value_of(key) for key in flat}
    return {key: value for key, value in values.items() if key not in items}
