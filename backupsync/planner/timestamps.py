"""Marks the stored fields that hold a time, so that all of them can follow a clock that was set back."""

from itertools import cycle
from typing import Annotated, Any, TypeVar, get_args, get_origin, get_type_hints

from msgspec import Struct, structs

Timestamp = Annotated[float, "Unix time"]
"""A stored Unix time from which a timer counts, and which `shift_back` adjusts. 0 means never."""
_Stored = TypeVar("_Stored", bound=Struct)


def shift_back(history: _Stored, by: float) -> _Stored:
    """Return a stored struct with every `Timestamp` in it, at any depth, moved `by` seconds back."""
    fields = get_type_hints(type(history), include_extras=True)
    changes = {name: _shifted(getattr(history, name), fields[name], by) for name in history.__struct_fields__}
    return structs.replace(history, **changes)


def _shifted(value: Any, annotation: object, by: float) -> Any:
    if isinstance(value, Struct):
        return shift_back(value, by)
    if get_origin(annotation) is tuple:
        item_types = cycle(item_type for item_type in get_args(annotation) if item_type is not ...)
        return tuple(_shifted(item, next(item_types), by) for item in value)
    return value - by if value and annotation in (Timestamp, Timestamp | None) else value
