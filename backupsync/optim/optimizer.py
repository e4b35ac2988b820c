"""Builds and steps a `torch.optim` optimizer, with parameter groups selected by name patterns."""

import functools
import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Final

import torch

from backupsync.checkpoints.state_dict_keys import current_name
from backupsync.optim.arguments import number, numbers, subclasses
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.spec import OptimizerSpec
from backupsync.spec.training import ParameterGroup

KIND: Final = "kind"
"""The key under which a parameter group names its own optimizer class."""
IMPLEMENTATION: Final = ("foreach", "fused")
"""The arguments that select an implementation, for the whole optimizer and not for one group."""


class MixedOptimizer(torch.optim.Optimizer):
    """An optimizer with a different class for each parameter group, and one shared state."""

    def __init__(self, groups: Sequence[dict[str, Any]]) -> None:
        self._parts = list(map(_optimizer_of, groups))
        super().__init__([part.param_groups[0] for part in self._parts], self._parts[0].defaults)
        for part, group in zip(self._parts, self.param_groups, strict=True):
            part.param_groups = [group]
            part.state = self.state

    # Unwrapped to avoid importing torch's compiler; see `uncompiled`.
    add_param_group = inspect.unwrap(torch.optim.Optimizer.add_param_group)

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Step each parameter group with its own optimizer. Call this under `torch.no_grad`."""
        for part in self._parts:
            part.step(closure)

    step.hooked = True  # type: ignore[attr-defined]


@dataclass(frozen=True, slots=True)
class Group:
    """A parameter group: its positions among the trainable tensors, and its arguments including `lr`."""

    positions: tuple[int, ...]
    keywords: dict[str, Any]


def optimizer_classes() -> dict[str, type[torch.optim.Optimizer]]:
    """Return all of torch's optimizer classes by name, including unsupported ones."""
    return subclasses(torch.optim, torch.optim.Optimizer)


def assign_groups(spec: OptimizerSpec, trainable: Sequence[TensorEntry]) -> list[Group]:
    """Divide the trainable tensors among the parameter groups, by their names and tied aliases.

    The first group has the tensors that match no pattern. One follows for each of `spec.groups`, even if it
    is empty. A tensor belongs to the first group that matches it.
    """
    members: list[list[int]] = [[] for _ in range(len(spec.groups) + 1)]
    for position, entry in enumerate(trainable):
        matching = (number for number, group in enumerate(spec.groups, 1) if matches(group.match, entry))
        members[next(matching, 0)].append(position)
    base = numbers({"lr": spec.lr, **spec.keywords})
    keywords = [base, *(_keywords(spec, base, group) for group in spec.groups)]
    return [Group(tuple(positions), settings) for positions, settings in zip(members, keywords, strict=True)]


def _keywords(spec: OptimizerSpec, base: dict[str, Any], group: ParameterGroup) -> dict[str, Any]:
    """Return a group's arguments. One with another optimizer class inherits only the learning rate."""
    overrides = numbers(group.overrides)
    if group.name in (None, spec.name):
        return base | overrides
    return {"lr": spec.lr, **overrides, KIND: group.name}


def matches(patterns: Sequence[str], entry: TensorEntry) -> bool:
    """Whether any glob pattern matches the tensor's name or one of its aliases."""
    names = [current_name(name) for name in (entry.name, *entry.aliases)]
    return any(fnmatchcase(name, current_name(pattern)) for pattern in patterns for name in names)


def build(
    spec: OptimizerSpec, groups: Sequence[Group], tensors: Sequence[torch.Tensor]
) -> torch.optim.Optimizer:
    """Build the manifest's optimizer with all `groups`, by default in its fastest implementation."""
    options = {key: number(value) for key, value in spec.keywords.items() if key in IMPLEMENTATION}
    parameter_groups: list[dict[str, Any]] = [
        {key: value for key, value in group.keywords.items() if key not in (*IMPLEMENTATION, KIND)}
        | {"params": [tensors[position] for position in group.positions]}
        for group in groups
    ]
    kinds = [group.keywords.get(KIND, spec.name) for group in groups]
    if len(set(kinds)) > 1:
        return MixedOptimizer(
            [group | {KIND: kind} for group, kind in zip(parameter_groups, kinds, strict=True)]
        )
    base = {key: value for key, value in parameter_groups[0].items() if key != "params"}
    return uncompiled(kinds[0])(parameter_groups, **base, **(options or fastest(kinds[0])))


def _optimizer_of(group: dict[str, Any]) -> torch.optim.Optimizer:
    optimizer_class: Callable[..., torch.optim.Optimizer] = uncompiled(group[KIND])
    return optimizer_class([group], lr=group["lr"], **fastest(group[KIND]))


@functools.cache
def uncompiled(name: str) -> type[torch.optim.Optimizer]:
    """Return the optimizer class without torch's compiler, profiler and `no_grad` wrappers.

    The first wrapper imports the compiler, which costs over a second and some 100 MB. The others each take as
    long as stepping a small slice. `step` must therefore be called under `torch.no_grad`.
    """
    kind = optimizer_classes()[name]
    plain = {
        "add_param_group": inspect.unwrap(kind.add_param_group),
        "step": inspect.unwrap(kind.step),
    }
    plain["step"].hooked = True  # keeps torch from adding the profiler's wrapper
    return type(kind.__name__, (kind,), plain)


@functools.cache
def fastest(name: str) -> dict[str, Any]:
    """Return the arguments that select the fastest implementation of a class of `torch.optim`."""
    parameters = inspect.signature(optimizer_classes()[name]).parameters
    if "fused" in parameters:
        return {"fused": True}
    return {"foreach": True} if "foreach" in parameters else {}


def step(
    optimizer: torch.optim.Optimizer,
    tensors: Sequence[torch.Tensor],
    gradients: Sequence[torch.Tensor | None],
) -> None:
    """Step the `tensors` that have a gradient. Call this under `torch.no_grad`."""
    given = [pair for pair in zip(tensors, gradients, strict=True) if pair[1] is not None]
    alike = len(optimizer.state) in {0, len(tensors)}  # the common case, which avoids a check per tensor
    new = [not alike and tensor not in optimizer.state for tensor, _ in given]
    # Fused SGD cannot mix tensors that have their first gradient with others.
    for chosen in sorted(set(new)):
        for (tensor, gradient), is_new in zip(given, new, strict=True):
            tensor.grad = gradient if is_new is chosen else None
        optimizer.step()
    for tensor, _ in given:
        tensor.grad = None


@torch.no_grad()
def trial_step(optimizer: torch.optim.Optimizer) -> None:
    """Step once with gradients of ones, since only then does torch validate settings and create state."""
    for group in optimizer.param_groups:
        for tensor in group["params"]:
            tensor.grad = torch.ones_like(tensor)
    optimizer.step()
