"""A program's class for the workers, as a module: one that was defined in a notebook has no file."""

import re
import sys
from pathlib import Path
from typing import Final

import cloudpickle

from backupsync.errors import ProgramError

_MODULE: Final = "backupsync_called"
_SOURCE: Final = """
import pathlib, pickle
{name}, _settings = pickle.loads(pathlib.Path(__file__).with_suffix(".pickle").read_bytes())
for _owner, _name, _value in _settings:
    if repr(vars(_owner).get(_name)) != repr(_value):
        setattr(_owner, _name, _value)
"""
_MOST_ITEMS: Final = 1000
"""A longer list is data, and no setting."""
_NOT_THE_USERS: Final = {*sys.stdlib_module_names, "backupsync", "backupsync_worker", "torch"}


def entrypoint_of(program: type) -> str:
    """Return by what workers find the class. Raises ProgramError for what is none."""
    if not isinstance(program, type):
        raise ProgramError(
            f"program = {program!r}: pass the class itself, and its arguments as "
            'settings={"program.args": {…}}: each worker makes its own'
        )
    return f"{_MODULE}:{re.sub(r'[^A-Za-z0-9_]', '_', program.__name__)}"


def write(program: type, folder: Path) -> None:
    """Write the class, with all that it refers to, into `folder`. Raises ProgramError."""
    try:
        (folder / _MODULE).with_suffix(".pickle").write_bytes(
            cloudpickle.dumps((program, _settings(program)))
        )
    except Exception as error:
        raise ProgramError(
            f"program = {program.__name__}: cannot be sent to the workers: {error}; open files and "
            "connections within its methods, not in variables that it refers to"
        ) from error
    source = _SOURCE.format(name=entrypoint_of(program).partition(":")[2])
    (folder / _MODULE).with_suffix(".py").write_text(source, encoding="utf-8")


def _settings(program: type) -> list[tuple[object, str, object]]:
    """Return the plain values of its classes and their modules, as the caller has them now.

    A class that can be imported travels by its name alone, without what the caller has assigned since.
    """
    classes = [kind for kind in program.__mro__ if kind.__module__.partition(".")[0] not in _NOT_THE_USERS]
    homes = {kind: sys.modules.get(kind.__module__) for kind in classes if kind.__module__ != "__main__"}
    named = {kind: home for kind, home in homes.items() if getattr(home, kind.__name__, None) is kind}
    owners = [*named, *dict.fromkeys(named.values())]
    return [
        (owner, name, value)
        for owner in owners
        for name, value in vars(owner).items()
        if not name.startswith("_") and _is_plain(value)
    ]


def _is_plain(value: object, depth: int = 4) -> bool:
    if type(value) in (list, tuple, dict) and isinstance(value, list | tuple | dict):
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return depth > 0 and len(value) <= _MOST_ITEMS and all(_is_plain(item, depth - 1) for item in items)
    return value is None or type(value) in (bool, int, float, str)
