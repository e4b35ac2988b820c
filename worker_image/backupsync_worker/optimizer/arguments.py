"""Records the arguments with which the program constructs its optimizers."""

import functools
import inspect
import weakref
from typing import Any

from torch.optim import Optimizer

from backupsync.runtime.patches import Patch

_calls: weakref.WeakKeyDictionary[Optimizer, tuple[tuple[Any, ...], dict[str, Any]]] = (
    weakref.WeakKeyDictionary()
)


@functools.cache
def record_arguments() -> None:
    """Record the arguments of every optimizer from now on. `defaults` often lacks some, or has others."""

    def create(kind: type[Optimizer], /, *arguments: Any, **keywords: Any) -> Optimizer:
        optimizer = object.__new__(kind)
        _calls[optimizer] = (arguments, keywords)
        return optimizer

    Patch.OPTIMIZER_ARGUMENTS.replace(Optimizer, "__new__", staticmethod(create))


def given_values(optimizer: Optimizer) -> list[Any]:
    """Return all that its constructor was given."""
    positional, keywords = _calls.get(optimizer, ((), {}))
    return [*positional, *keywords.values()]


def arguments_of(optimizer: Optimizer) -> dict[str, Any] | None:
    """Return the constructor's arguments by name, except the parameters, or None if any is unknown."""
    positional, keywords = _calls.get(optimizer, ((), {}))
    names = _positional_names(type(optimizer))
    if positional:
        is_named = len(positional) <= max(len(names), 1)
        return dict(zip(names[1:], positional[1:], strict=False)) | keywords if is_named else None
    if names and names[0] in keywords:
        return {name: value for name, value in keywords.items() if name != names[0]}
    return None


def _positional_names(kind: type[Optimizer]) -> list[str]:
    """Return the names of a constructor's positional arguments. Its `*args` go to its base class."""
    names: list[str] = []
    for base in kind.__mro__:
        if "__init__" not in vars(base):
            continue
        _, *parameters = inspect.signature(vars(base)["__init__"]).parameters.values()
        names += [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD][len(names) :]
        if not any(each.kind is each.VAR_POSITIONAL for each in parameters):
            break
    return names
