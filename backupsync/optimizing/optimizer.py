"""The optimizer: a class of `torch.optim` by name, with parameter groups by name pattern."""

import functools
import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Final

import torch

from backupsync.optimizing.catalogue import number, numbers, subclasses
from backupsync.optimizing.former_names import name_today
from backupsync.optimizing.mixed import KIND, Mixed
from backupsync.spec import OptimizerSpec
from backupsync.spec.training import ParameterGroup
from backupsync.wire.messages import TensorEntry

IMPLEMENTATION: Final = ("foreach", "fused")
"""Keywords that choose how a step is computed, for the whole optimizer."""
ELEMENTWISE: Final = frozenset(
    {"ASGD", "Adadelta", "Adagrad", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Rprop", "SGD"}
)
"""Classes that step each element by itself, so that parts of a tensor can be stepped one by one."""


@dataclass(frozen=True, slots=True)
class Group:
    """One parameter group: positions among the trainable tensors, and its own keywords, `lr` included."""

    positions: tuple[int, ...]
    keywords: dict[str, Any]


def optimizer_classes() -> dict[str, type[torch.optim.Optimizer]]:
    """Return every optimizer class of torch by name, those that cannot run here too."""
    return subclasses(torch.optim, torch.optim.Optimizer)


def assign_groups(spec: OptimizerSpec, trainable: Sequence[TensorEntry]) -> list[Group]:
    """Return the base group, then one for each of `spec.groups` (maybe empty); the first match wins.

    A pattern is matched against the tensor's name and every alias of it (tied weights).
    """
    members: list[list[int]] = [[] for _ in range(len(spec.groups) + 1)]
    for position, entry in enumerate(trainable):
        hits = (i for i, group in enumerate(spec.groups, 1) if matches(group.match, entry))
        members[next(hits, 0)].append(position)
    base = numbers({"lr": spec.lr, **spec.keywords})
    keywords = [base, *(_keywords(spec, base, group) for group in spec.groups)]
    return [Group(tuple(m), k) for m, k in zip(members, keywords, strict=True)]


def _keywords(spec: OptimizerSpec, base: dict[str, Any], group: ParameterGroup) -> dict[str, Any]:
    """Return the keywords of a group; one with a class of its own has only the rate in common."""
    own = numbers(group.overrides)
    if group.name in (None, spec.name):
        return base | own
    return {"lr": spec.lr, **own, KIND: group.name}


def steps_elementwise(spec: OptimizerSpec) -> bool:
    """Whether parts of a tensor can be stepped one by one, in every group."""
    return {spec.name, *(group.name or spec.name for group in spec.groups)} <= ELEMENTWISE


def matches(patterns: Sequence[str], entry: TensorEntry) -> bool:
    """Whether any shell pattern fits the tensor's name, or an alias of it."""
    names = [name_today(name) for name in (entry.name, *entry.aliases)]
    return any(fnmatchcase(name, name_today(pattern)) for pattern in patterns for name in names)


def build(
    spec: OptimizerSpec, groups: Sequence[Group], tensors: Sequence[torch.Tensor]
) -> torch.optim.Optimizer:
    """Return the optimizer over `tensors` (by position), with every group, empty ones too, in order.

    Unless the manifest chose, a step is one pass over the memory (`fused`) where the class can, else it runs
    over lists of tensors at once (`foreach`).
    """
    options = {key: number(value) for key, value in spec.keywords.items() if key in IMPLEMENTATION}
    lists: list[dict[str, Any]] = [
        {key: value for key, value in group.keywords.items() if key not in (*IMPLEMENTATION, KIND)}
        | {"params": [tensors[position] for position in group.positions]}
        for group in groups
    ]
    kinds = [group.keywords.get(KIND, spec.name) for group in groups]
    if len(set(kinds)) > 1:
        return _Mixed([group | {KIND: kind} for group, kind in zip(lists, kinds, strict=True)])
    base = {key: value for key, value in lists[0].items() if key != "params"}
    return _uncompiled(kinds[0])(lists, **base, **(options or _fastest(kinds[0])))


class _Mixed(Mixed):
    @staticmethod
    def make(kind: str, group: dict[str, Any]) -> torch.optim.Optimizer:
        made: Callable[..., torch.optim.Optimizer] = _uncompiled(kind)
        return made([group], lr=group["lr"], **_fastest(kind))


@functools.cache
def _uncompiled(name: str) -> type[torch.optim.Optimizer]:
    """Return the class without what torch wraps around its methods to keep its compiler out of them.

    At their first call these wrappers import the compiler, which nobody here needs: more than a second, when
    a job starts, and some 100 MB for good. Nor is each step reported to torch's profiler, or gradients turned
    off for it alone: either takes as long as to step a small piece. So `step` is for `torch.no_grad`.
    """
    kind = optimizer_classes()[name]
    plain = {
        "add_param_group": inspect.unwrap(kind.add_param_group),
        "step": inspect.unwrap(kind.step),
    }
    plain["step"].hooked = True  # says that the profiler's wrapper is there already
    return type(kind.__name__, (kind,), plain)


@functools.cache
def _fastest(name: str) -> dict[str, Any]:
    known = inspect.signature(optimizer_classes()[name]).parameters
    if "fused" in known:
        return {"fused": True}
    return {"foreach": True} if "foreach" in known else {}


def step(
    optimizer: torch.optim.Optimizer,
    tensors: Sequence[torch.Tensor],
    gradients: Sequence[torch.Tensor | None],
) -> None:
    """Step those of `tensors` that have a gradient; to be called under `torch.no_grad`.

    Those that get their first one are stepped apart: the fused step of SGD cannot do both at once.
    """
    given = [pair for pair in zip(tensors, gradients, strict=True) if pair[1] is not None]
    alike = len(optimizer.state) in {0, len(tensors)}  # nearly always, and to look at each takes longer
    new = [not alike and tensor not in optimizer.state for tensor, _ in given]
    for chosen in sorted(set(new)):
        for (tensor, gradient), is_new in zip(given, new, strict=True):
            tensor.grad = gradient if is_new is chosen else None
        optimizer.step()
    for tensor, _ in given:
        tensor.grad = None


@torch.no_grad()
def trial_step(optimizer: torch.optim.Optimizer) -> None:
    """Step on gradients of ones: torch checks many values, and makes its state, only then."""
    for group in optimizer.param_groups:
        for tensor in group["params"]:
            tensor.grad = torch.ones_like(tensor)
    optimizer.step()


def needed_keys(optimizer: torch.optim.Optimizer, tensors: Sequence[torch.Tensor]) -> list[set[str]]:
    """Return what one step leaves in the state of each tensor, found out on miniatures."""
    miniatures = [torch.ones([1] * tensor.dim(), dtype=tensor.dtype) for tensor in tensors]
    position = {id(tensor): index for index, tensor in enumerate(tensors)}
    groups = [
        {key: value for key, value in group.items() if key != "params"}
        | {"params": [miniatures[position[id(tensor)]] for tensor in group["params"]]}
        for group in optimizer.param_groups
    ]
    kind: Callable[..., torch.optim.Optimizer] = type(optimizer)
    trial = kind(groups)
    trial_step(trial)
    return [set(trial.state.get(miniature, {})) for miniature in miniatures]
