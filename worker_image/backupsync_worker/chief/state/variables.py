"""Warns about the global and closure variables of the forward pass, which no process sends to another."""

import inspect
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FunctionType, ModuleType
from typing import Any, Final

from torch import Tensor, nn

from backupsync import reasons
from backupsync_worker.chief.process import OR_USE_DDP, notice
from backupsync_worker.chief.state.attributes import MISSING, Attributes
from backupsync_worker.chief.state.source import (
    SOURCE,
    Chain,
    batch_methods,
    is_users_file,
    usage_of,
    users_function,
)
from backupsync_worker.chief.state.values import (
    Fingerprint,
    fingerprint,
    is_metric,
    is_simple,
    matches,
    version_of,
)

_DIFFERENCES: Final = 3
"""In how many comparisons in a row a global or closure variable of the forward pass must differ between a
worker and the script's main process (the chief) before the job warns. A variable that changes often gives a
warning only if it is a number, and the worker has skipped a batch."""
_MAX_VARIABLES: Final = 64
"""The most global and closure variables of the forward pass that are checked for differences between the
script's processes. This limits the size of the message with their fingerprints."""
_STEADY_SHARE: Final = 0.25
"""Workers warn if a global or closure variable differs between the script's processes. A variable that has
changed in at least this fraction of the checks is taken to depend on the batch, and may therefore differ."""


def warn_of_difference(name: str, reason: reasons.Reason) -> None:
    """Warn that training uses the variable or attribute `name`, which differs between chief and worker.

    The chief runs the script's optimizer, but the gradients are computed with the workers' value. `reason` is
    the warning's CamelCase name.
    """
    notice(
        reason,
        f"training uses {name}, which has another value on the chief than on a worker",
        "if the workers need the chief's value, call `value = backupsync.broadcast(value)` in every "
        f"process, or keep it as a number or a buffer of the model; {OR_USE_DDP}",
    )


def _warn_of_difference_after_skip(name: str, reason: reasons.Reason) -> None:
    """Warn that the number `name`, such as a step counter, differs on a worker that has skipped a batch.

    `reason` is the warning's CamelCase name.
    """
    notice(
        reason,
        f"training uses {name}, which has another value on the chief than on a worker that skipped a batch",
        "update it before any `continue` in the loop, because the chief skips no batch, and also runs the "
        f"lines that the worker leaves out; {OR_USE_DDP}",
    )


def warn_of_sum(name: str) -> None:
    """Warn that the forward pass adds to the variable `name`, but that the sum stays on the workers.

    The chief, the copy of the script that steps the optimizer and logs, runs no forward pass.
    """
    notice(
        reasons.SUM_STAYS_ON_WORKER,
        f"the forward pass updates {name}, but only workers run it, so the chief's {name} does not change",
        "add to a number or a small tensor that is an attribute of the model, or log each batch's value with "
        f"backupsync.log() or self.log(); {OR_USE_DDP}",
    )


class Variables:
    """Compares the forward pass's global and closure variables between a worker and the chief.

    The chief is the copy of the script that runs the optimizer. Unlike the attributes of the model and other
    watched objects, these variables are never synchronized, so a difference gives a warning.
    """

    def __init__(self, attributes: Attributes) -> None:
        self._attributes = attributes
        self.forward: Any = None
        """The forward function that the script has passed to `backupsync.backward()`; None if a framework
        such as Lightning runs the training loop."""
        self.names: set[str] = set()
        """The names of all variables, attributes and keys in the user's code that runs for each batch."""
        self.lines: set[tuple[str, int]] = set()
        self.has_skipped = False
        """Whether the script's own loop has skipped a batch on this worker. It may then have left out lines
        that the chief ran, such as `step += 1`."""
        self._last: dict[str, Fingerprint] = {}
        self._changes: Counter[str] = Counter()
        self._differences: Counter[str] = Counter()
        self._comparisons = 0
        self._ignored: set[str] = set()

    def find(self) -> dict[str, Any]:
        """Return the global, closure and class variables that the user's per-batch code reads, by name.

        This also updates `names` and `lines` from that code.
        """
        classes = self._attributes.classes
        variables: dict[str, Any] = {}
        pending: list[Any] = [method for kind in classes for method in batch_methods(kind)]
        pending += [self._attributes.roots.get("collate_fn"), self.forward]
        functions: set[FunctionType] = set()
        while pending:
            callee: Any = pending.pop()
            callee = callee.func if isinstance(callee, partial) else callee
            function = users_function(callee)
            if function and function not in functions:
                functions.add(function)
                usage = usage_of(function.__code__)
                scope = _scope(function, callee)
                self.names |= usage.names
                self.lines |= usage.lines
                for chain in usage.chains:
                    if chain[0] in scope:
                        pending += self._follow(chain, scope[chain[0]], variables)
        for kind in classes:
            shared = {f"{kind.__name__}.{name}": vars(kind)[name] for name in self.names & vars(kind).keys()}
            variables |= {name: value for name, value in shared.items() if is_simple(value)}
        return {
            name: variables[name] for name in sorted(variables)[:_MAX_VARIABLES] if name not in self._ignored
        }

    def _follow(self, chain: Chain, value: Any, variables: dict[str, Any]) -> list[Any]:
        """Resolve an expression such as `cfg.loss.weight` (`chain`), whose first name has `value`.

        The result is added to `variables`, which are compared between the script's processes, unless it
        belongs to a library, or to an object whose attributes are synchronized. Returns the objects and
        methods that using the expression may call.
        """
        followed = 1
        is_watched = value in self._attributes
        is_library = isinstance(value, ModuleType) and not is_users_file(vars(value).get("__file__") or "")
        for name in chain[1:]:
            members = value if isinstance(value, dict) else getattr(value, "__dict__", {})
            if is_watched and isinstance(value, nn.Module) and name in value._modules:
                members = value._modules
            if name not in members:
                break
            value = members[name]
            followed += 1
            is_watched = is_watched or value in self._attributes
        if not is_watched and not isinstance(value, ModuleType | type) and not is_library:
            variables[".".join(chain[:followed])] = value
        kind: type = type(value)
        method = chain[followed : followed + 1]  # empty if the chain ends at the value
        SOURCE.called[kind].update(method)
        return [value, *batch_methods(kind, method or ("forward", "__call__"))]

    def on_chief(self) -> dict[str, Fingerprint]:
        """Return fingerprints of the forward pass's global and closure variables, for the workers to compare.

        This runs on the chief, the copy of the script that steps the optimizer. Left out are variables that
        may differ per process or batch, and most that have never changed, which may be computed from the
        dummy batch that the chief gets.
        """
        values = self.find()
        batch_variables = {name for name in SOURCE.loop_variables if isinstance(values.get(name), Tensor)}
        compared = {}
        for name, summary in self._fingerprints(values).items():
            may_differ = name in batch_variables or not SOURCE.per_process.isdisjoint(name.split("."))
            is_chiefs_own = name.rpartition(".")[2] in SOURCE.conditional
            if not may_differ and (self._changes[name] or is_chiefs_own):
                compared[name] = summary
        return compared

    @contextmanager
    def on_worker(self, chiefs_variables: dict[str, Fingerprint], reason: reasons.Reason) -> Iterator[None]:
        """Wrap a forward pass on a worker, and check the global and closure variables that it uses.

        This warns, under the name `reason`, of those that keep differing from `chiefs_variables`, their
        fingerprints in the script's main process. It also warns of running sums in such variables, which
        never reach that process.
        """
        values = self.find()
        before = self._fingerprints(values)
        versions = {name: version_of(value) for name, value in values.items() if isinstance(value, Tensor)}
        yield
        for name, value in self.find().items():
            if name in versions and value is values[name]:
                changed = version_of(value) != versions[name]
            else:
                changed = before.get(name) != fingerprint(value, self.names)
            if changed:
                self._ignored.add(name)
                if self._is_sum(name, value):
                    warn_of_sum(name)
            elif name not in chiefs_variables or matches(before[name], chiefs_variables[name]):
                self._differences[name] = 0
            else:
                self._differences[name] += 1
                if self._differences[name] >= _DIFFERENCES:
                    self._warn_unless_from_batch(name, value, reason)

    def _warn_unless_from_batch(self, name: str, value: Any, reason: reasons.Reason) -> None:
        """Warn of a variable that keeps differing from the chief's, unless it may depend on the batch."""
        if self._changes[name] < _STEADY_SHARE * self._comparisons:
            warn_of_difference(name, reason)
        elif self.has_skipped and type(value) in (int, float):
            _warn_of_difference_after_skip(name, reason)

    def _fingerprints(self, values: dict[str, Any]) -> dict[str, Fingerprint]:
        summaries = {name: fingerprint(value, self.names) for name, value in values.items()}
        self._changes.update(
            name for name in summaries if self._last.get(name, summaries[name]) != summaries[name]
        )
        self._last = summaries
        self._comparisons += 1
        return summaries

    def _is_sum(self, name: str, value: Any) -> bool:
        """Return whether the script adds to the variable `name`, and reads it outside the forward pass.

        Adding to an item or attribute of its `value` counts too, as does a metric module in that value.
        """
        names = name.split(".")
        inner = value if isinstance(value, dict) else getattr(value, "__dict__", {})
        has_metric = isinstance(value, nn.Module) and any(map(is_metric, value.modules()))
        adds = has_metric or not (SOURCE.added | SOURCE.accumulated).isdisjoint([*names, *inner])
        is_read = not SOURCE.read.get(names[0], set()) <= self.lines
        return adds and is_read and name not in SOURCE.loop_variables


def _scope(function: FunctionType, callee: Any) -> dict[str, Any]:
    """Return the values that a function gets from outside: globals, closure cells, defaults and `self`."""
    code = function.__code__
    outer = usage_of(code).names.difference(code.co_varnames, code.co_cellvars)
    scope = {name: function.__globals__.get(name, MISSING) for name in outer}
    arguments = code.co_varnames[: code.co_argcount]
    scope.update(zip(reversed(arguments), reversed(function.__defaults__ or ()), strict=False))
    if inspect.ismethod(callee) and arguments:
        scope[arguments[0]] = callee.__self__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # it has not been assigned yet
            scope[name] = cell.cell_contents
    return {name: value for name, value in scope.items() if value is not MISSING}
