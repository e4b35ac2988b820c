"""Builds optimizers from their description, for any subset of the model's tensors."""

import copy
import functools
import importlib
from collections import defaultdict
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from typing import Any, Final, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from backupsync.errors import ProgramError
from backupsync.optim.optimizer import IMPLEMENTATION, fastest, step, uncompiled
from backupsync.optim.plain_values import from_plain_settings
from backupsync.protocol.wire.optimizer_description import DescribedOptimizer, OptimizerDescription
from backupsync.spec.training import ELEMENTWISE

TORCH_MODULE: Final = "torch.optim"
"""The module that a description names for each of torch's own classes."""

ParameterGroups = list[dict[str, Any]]
_Effect = Literal["none", "changes", "fails"]

_effects_on_empty_groups: dict[tuple[str, str], _Effect] = {}


def optimizer_class(described: DescribedOptimizer) -> type[Optimizer]:
    """Import the class of an optimizer. Raises ProgramError if that fails."""
    subject = f"the program's optimizer {described.module}.{described.name}"
    try:
        module = importlib.import_module(described.module)
        kind = functools.reduce(getattr, described.name.split("."), module)
    except Exception as error:
        raise ProgramError(
            f"{subject}: importing it raised {type(error).__name__}: {error}; the aggregator and the shards "
            "import it with the workers' image, code and requirements, but without a GPU, the workers' other "
            "variables and volumes, or the program's changes to sys.path; move the class into a module that "
            "needs none of those"
        ) from error
    if not (isinstance(kind, type) and issubclass(kind, Optimizer)):
        raise ProgramError(f"{subject}: is not an optimizer class; derive it from torch.optim.Optimizer")
    return kind


def is_from_torch(optimizer: DescribedOptimizer) -> bool:
    """Whether the class is torch's own, which updates in place and keeps no state in its groups."""
    return optimizer.module == TORCH_MODULE


def is_elementwise(described: DescribedOptimizer) -> bool:
    """Whether slices of a tensor can be stepped apart. No subclass or namesake is trusted with that."""
    return is_from_torch(described) and described.name in ELEMENTWISE


def build_described(
    description: OptimizerDescription, tensors: Sequence[Sequence[Tensor]]
) -> "CombinedOptimizer":
    """Build the optimizers for `tensors`, which has a list for each group. A list may be empty.

    The tensors of a class that is not torch's own must be `nn.Parameter`s.
    """
    groups = [
        from_plain_settings(group.settings) | {"params": list(members)}
        for group, members in zip(description.groups, tensors, strict=True)
    ]
    groups_of: dict[int, ParameterGroups] = defaultdict(list)
    for described, group in zip(description.groups, groups, strict=True):
        groups_of[described.optimizer].append(group)
    parts: list[_Part] = []
    for index, described_optimizer in enumerate(description.optimizers):
        if any(group["params"] for group in groups_of[index]):
            if is_from_torch(described_optimizer):
                parts.append(_TorchPart(described_optimizer, groups_of[index]))
            else:
                parts.append(_OtherPart(described_optimizer, groups_of[index], description.couples_tensors))
    return CombinedOptimizer(groups, parts)


def construct(described: DescribedOptimizer, groups: ParameterGroups) -> Optimizer:
    """Call the class's own constructor, and then give the optimizer exactly these `groups`.

    A constructor may rewrite its groups, and the description already has the result.
    """
    kind: Callable[..., Optimizer] = optimizer_class(described)
    given = [
        {key: value for key, value in group.items() if key != "initial_lr"}
        | {"params": list(group["params"])}
        for group in groups
        if group["params"]
    ]
    try:
        optimizer = kind(given, **from_plain_settings(described.arguments))
    except Exception:  # some take only tensors, and form their own groups
        tensors = [tensor for group in groups for tensor in group["params"]]
        optimizer = kind(tensors, **from_plain_settings(described.arguments))
    optimizer.param_groups = groups
    return optimizer


class _TorchPart:
    """One of torch's own optimizers, in its fastest implementation unless the arguments choose one."""

    def __init__(self, described: DescribedOptimizer, groups: ParameterGroups) -> None:
        arguments = from_plain_settings(described.arguments)
        if arguments.keys().isdisjoint(IMPLEMENTATION):
            arguments |= fastest(described.name)
        used = [group for group in groups if group["params"]]
        self.optimizer = uncompiled(described.name)(used, **arguments)
        self.tensors: list[Tensor] = [tensor for group in used for tensor in group["params"]]

    def step(self) -> None:
        step(self.optimizer, self.tensors, [tensor.grad for tensor in self.tensors])


class _OtherPart:
    """An optimizer from another package or from the program, which assumes that it owns its tensors."""

    def __init__(self, described: DescribedOptimizer, groups: ParameterGroups, couples_tensors: bool) -> None:
        used = [group for group in groups if group["params"]]
        keeps_all = False
        if len(used) < len(groups):
            # A group may count its steps while its tensors are frozen. Otherwise, empty ones only cost time.
            effect = _effect_on_empty_group(described, used[0])
            keeps_all = effect == "changes" or (effect == "none" and couples_tensors)
        self.optimizer = construct(described, groups if keeps_all else used)
        self.tensors: list[Tensor] = [tensor for group in used for tensor in group["params"]]

    def step(self) -> None:
        places = [tensor.data for tensor in self.tensors]
        for tensor in self.tensors:
            if tensor.grad is not None:  # the optimizer may keep it, and the caller reuses its memory
                tensor.grad = tensor.grad.clone()
        self.optimizer.step()
        for tensor, place in zip(self.tensors, places, strict=True):
            tensor.grad = None
            if not tensor.is_set_to(place):  # after `p.data = p.data - update`
                place.copy_(tensor)
                tensor.data = place


def _effect_on_empty_group(described: DescribedOptimizer, group: dict[str, Any]) -> _Effect:
    """Try a step with a small tensor in a copy of `group`, beside another copy without tensors."""
    key = (described.module, described.name)
    if key not in _effects_on_empty_groups:
        tensor = nn.Parameter(torch.ones([2] * group["params"][0].dim()))
        tensor.grad = torch.ones_like(tensor)
        unchanged: dict[str, Any] = group | {"params": []}
        empty = copy.deepcopy(unchanged)
        try:
            with torch.no_grad():
                construct(described, [empty, copy.deepcopy(unchanged) | {"params": [tensor]}]).step()
            _effects_on_empty_groups[key] = "none" if empty == unchanged else "changes"
        except Exception:
            _effects_on_empty_groups[key] = "fails"
    return _effects_on_empty_groups[key]


_Part = _TorchPart | _OtherPart


class _States(MutableMapping[Tensor, dict[str, Any]]):
    """The `state` of several optimizers as one mapping."""

    def __init__(self, parts: Sequence[_Part]) -> None:
        self._optimizers = {tensor: part.optimizer for part in parts for tensor in part.tensors}

    def __getitem__(self, tensor: Tensor) -> dict[str, Any]:
        state = self._optimizers[tensor].state
        if tensor not in state:  # a defaultdict would add it
            raise KeyError(tensor.shape)
        values: dict[str, Any] = state[tensor]
        return values

    def __setitem__(self, tensor: Tensor, values: dict[str, Any]) -> None:
        self._optimizers[tensor].state[tensor] = values

    def __delitem__(self, tensor: Tensor) -> None:
        del self._optimizers[tensor].state[tensor]

    def __iter__(self) -> Iterator[Tensor]:
        return (tensor for tensor, optimizer in self._optimizers.items() if tensor in optimizer.state)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class CombinedOptimizer:
    """The optimizers of a description as one, with all of its groups in their order."""

    def __init__(self, groups: ParameterGroups, parts: Sequence[_Part]) -> None:
        self.param_groups = groups
        self.state = _States(parts)
        self.optimizers = [part.optimizer for part in parts]
        self._parts = parts

    def step(self) -> None:
        """Step the tensors that have a `grad`, and clear it. Call this under `torch.no_grad`.

        Call it once in each update, even without any gradient, because a group may count its steps.
        """
        for part in self._parts:
            part.step()
