"""What a caller has assigned to a class or its module: workers import those anew, and would miss it."""

import sys
from inspect import ismodule
from numbers import Number
from pathlib import PurePath
from typing import Any, Final, NamedTuple

from backupsync.remarks.types import Notice

_MOST_ITEMS: Final = 1000
"""A longer list is data, and no setting."""
_NOT_THE_USERS: Final = {*sys.stdlib_module_names, "backupsync", "backupsync_worker", "torch"}


class Assigned(NamedTuple):
    """The attributes of a class or a module, as the caller has them."""

    owner: Any
    plain: dict[str, object]
    others: list[str]
    """Names of those that do not travel."""


def assigned_to(program: type) -> list[Assigned]:
    """Return the attributes of those of its classes that travel by name alone, and of their modules."""
    classes = [kind for kind in program.__mro__ if kind.__module__.partition(".")[0] not in _NOT_THE_USERS]
    homes = {kind: sys.modules.get(kind.__module__) for kind in classes if kind.__module__ != "__main__"}
    named = {kind: home for kind, home in homes.items() if getattr(home, kind.__name__, None) is kind}
    found = []
    for owner in (*named, *dict.fromkeys(named.values())):
        own = {
            name: value
            for name, value in vars(owner).items()
            if not name.startswith("__") and not ismodule(value)
        }
        plain = {name: value for name, value in own.items() if _is_plain(value)}
        found.append(Assigned(owner, plain, [name for name in own if name not in plain]))
    return found


def take_over(assigned: list[Assigned], notice: Notice) -> None:
    """Assign the same in a worker: all of an owner or nothing, for a flag may stand for data that stayed."""
    for owner, plain, others in assigned:
        here = vars(owner)
        changed = [
            name for name, value in plain.items() if name not in here or repr(here[name]) != repr(value)
        ]
        stayed = [name for name in others if _is_plain(here.get(name))]
        if not stayed:
            for name in changed:
                setattr(owner, name, plain[name])
        else:
            notice(
                "AssignedInTheCaller",
                f"workers import {owner.__name__} anew, and lack what the caller has assigned to it: "
                + ", ".join([*stayed, *changed]),
                'pass what should differ as settings={"program.args": …}',
            )


def _is_plain(value: object, depth: int = 4) -> bool:
    if type(value) in (list, tuple, dict) and isinstance(value, list | tuple | dict):
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return depth > 0 and len(value) <= _MOST_ITEMS and all(_is_plain(item, depth - 1) for item in items)
    return value is None or isinstance(value, str | Number | PurePath)
