"""Keeps the hooks that `evaluate` leaves on the model for later evaluations, and out of training."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from torch import nn

from backupsync_worker.tensors.eval_model_copy import HOOK_TABLES

_FLAG_TABLES: Final = tuple(name for name in HOOK_TABLES if not name.endswith("_hooks"))

_Hook = Callable[..., Any]


@dataclass
class _Registration:
    module: nn.Module
    table: str
    key: int
    hook: _Hook
    flags: list[str]

    @property
    def identity(self) -> tuple[object, ...]:
        """A key that recognises a hook when it is registered again: its module, its type and its code."""
        return id(self.module), self.table, _code(self.hook)

    def install(self, hook: _Hook) -> None:
        vars(self.module)[self.table][self.key] = hook
        for flag in self.flags:
            vars(self.module)[flag][self.key] = True

    def remove(self) -> None:
        for table in (self.table, *self.flags):
            vars(self.module)[table].pop(self.key, None)

    def observe(self, *arguments: Any) -> None:
        """Call an earlier evaluation's hook, unless it was registered again, and discard its result."""
        hooks = vars(self.module)[self.table]
        if not any(key > self.key and _code(hook) is _code(self.hook) for key, hook in hooks.items()):
            self.hook(*arguments)


class EvaluationHooks:
    """Carries module hooks from one call of the user's `evaluate` to later ones, but not to training.

    A program may register a hook in its first evaluation only, and read what it records in every evaluation.
    """

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._left: list[_Registration] = []
        self._renewed: list[tuple[_Registration, _Registration]] = []

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Install earlier evaluations' hooks for a block inside `use_copied_state`, and keep new ones."""
        modules = list(self._model.modules())
        members = {id(module): _member_names(module) for module in modules}
        before = _registrations(modules)
        earlier = {left.key: left for left in self._left if id(left.module) in members}
        for left in earlier.values():
            left.install(left.observe)
        try:
            yield
        finally:
            # A hook that comes with new tensors or layers, as in pruning, cannot run without them.
            after = _registrations(
                [module for module in modules if _member_names(module) == members[id(module)]]
            )
            added = [hook for key, hook in after.items() if key not in before and key not in earlier]
            identities = {hook.identity for hook in added}
            removed = {hook.identity: hook for key, hook in before.items() if key not in after}
            self._renewed = [(removed[hook.identity], hook) for hook in added if hook.identity in removed]
            self._left = [hook for hook in earlier.values() if hook.key in after]
            self._left = [hook for hook in self._left if hook.identity not in identities]
            self._left += [hook for hook in added if hook.identity not in removed]
            for hook in (*earlier.values(), *added):
                hook.remove()

    def renew_training_hooks(self) -> None:
        """Replace the hooks that `evaluate` registered anew, so that their handles work in training too."""
        for old, new in self._renewed:
            old.remove()
            new.install(new.hook)
        self._renewed = []


def _registrations(modules: list[nn.Module]) -> dict[int, _Registration]:
    found = {}
    for module in modules:
        attributes = vars(module)
        for table in HOOK_TABLES:
            if table not in _FLAG_TABLES:
                for key, hook in attributes.get(table, {}).items():
                    flags = [flag for flag in _FLAG_TABLES if key in attributes.get(flag, ())]
                    found[key] = _Registration(module, table, key, hook, flags)
    return found


def _member_names(module: nn.Module) -> list[str]:
    tables = (module._parameters, module._buffers, module._modules)
    return [name for table in tables for name, _ in table.items()]


def _code(hook: _Hook) -> object:
    function = getattr(hook, "func", hook)
    return getattr(function, "__code__", type(function))
