"""Holds what `Program.optimizer` has returned, whose groups the program's `schedule` changes."""

import copy
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from msgspec import structs
from torch import Tensor, nn
from torch.optim import Optimizer

from backupsync.errors import ProgramError
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync_worker.optimizer.description import (
    MEMBERS,
    USE_SCHEDULE,
    describe,
    parameter_names,
    plain_setting,
    refusal,
)
from backupsync_worker.optimizer.trial import couples_tensors


class ProgramOptimizer:
    """The program's optimizer objects and their description. A worker never steps them."""

    def __init__(
        self, returned: Any, model: nn.Module, *, has_schedule: bool = False, reads_lr_scale: bool = False
    ) -> None:
        """`reads_lr_scale` says whether the program's code names that setting. Raises ProgramError."""
        self.returned = returned
        self.optimizers = optimizers_in(returned)
        names = parameter_names(model)
        description = describe(self.optimizers, names)
        couplings = [
            couples_tensors(optimizer, _only(description, index))
            for index, optimizer in enumerate(self.optimizers)
        ]
        if not any(couplings):
            description = _in_order_of(description, names.values())
        self.description = structs.replace(
            description, couples_tensors=any(couplings), has_schedule=has_schedule
        )
        grouped = {name for group in description.groups for name in group.parameters}
        self.ungrouped = {tensor: name for tensor, name in names.items() if name not in grouped}
        """The parameters that are in no group, with their names. They may be frozen."""
        if not any(tensor.requires_grad for tensor in names if tensor not in self.ungrouped):
            raise ProgramError(
                "the program's optimizer(): no group has a trainable parameter; pass it the parameters of "
                "its argument `model`"
            )
        self._owners = [self.optimizers[group.optimizer] for group in description.groups]
        self._initial = [_initial_values(group) for group in self.groups]
        self._sizes = [len(group["params"]) for group in self.groups]
        self._mutable_keys = [list(_mutable_keys(values)) for values in self._initial]
        self._is_scale_applied = reads_lr_scale
        if not has_schedule:
            self._check_unscheduled()
        for optimizer in self.optimizers:
            optimizer.state.clear()  # Adagrad, for one, allocates it in its constructor
        self._scheduled = self._copies()
        self.reset()
        self._scheduled = self._copies()

    @property
    def groups(self) -> list[dict[str, Any]]:
        """The parameter groups of all optimizers, in order."""
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def reset(self) -> None:
        """Give each group its first values again, and its first rate as `initial_lr`."""
        self.check_untouched()
        for group, values, keys in zip(self.groups, self._initial, self._mutable_keys, strict=True):
            group.clear()
            group.update(values)
            for key in keys:
                group[key] = copy.deepcopy(values[key])

    def changes(self) -> tuple[dict[str, Any], ...]:
        """Return the values of each group that differ from the description, in their plain form."""
        groups = self._same_groups()
        changes = tuple(dict(self._changes_of(index, group)) for index, group in enumerate(groups))
        self._check_lr_scale()
        self._scheduled = self._copies()
        return changes

    def check_untouched(self) -> None:
        """Raise ProgramError if other code than `schedule` has changed a group."""
        if self._same_groups() != self._scheduled:
            raise ProgramError(
                "the program changes a group of its optimizer outside schedule(), which has no effect; "
                f"{USE_SCHEDULE}"
            )

    def _copies(self) -> list[dict[str, Any]]:
        return [dict(group) for group in self.groups]

    def _same_groups(self) -> list[dict[str, Any]]:
        groups = self.groups
        if [len(group.get("params", ())) for group in groups] != self._sizes:
            raise ProgramError(
                "the program changes which parameters its optimizer has, but the job keeps the groups that "
                "optimizer() returned; put all parameters into them there, also those that are still frozen"
            )
        return groups

    def _changes_of(self, index: int, group: dict[str, Any]) -> Iterator[tuple[str, Any]]:
        initial = self._initial[index]
        settings = self.description.groups[index].settings
        for key, value in group.items():
            if key in MEMBERS or (key in initial and value is initial[key]):
                continue
            plain = plain_setting(self._owners[index], f"after schedule(), the setting {key!r}", value)
            if key == "lr" and (type(plain) not in (int, float) or plain < 0):
                fact = f"schedule() has set a group's lr to {value!r}"
                raise refusal(self._owners[index], fact, "set it to a finite number of at least 0")
            if key != "initial_lr" and (key not in settings or plain != settings[key]):
                yield key, plain

    def _check_unscheduled(self) -> None:
        for optimizer, values in zip(self._owners, self._initial, strict=True):
            if values.get("lr") is not None and values["initial_lr"] != values["lr"]:
                fact = "a scheduler has changed its lr from its initial_lr, and the job would never step that"
                raise refusal(optimizer, fact, USE_SCHEDULE)
        self._check_lr_scale()

    def _check_lr_scale(self) -> None:
        """Refuse timm's `lr_scale`, which only its schedulers apply, unless the rates already follow it."""
        if self._is_scale_applied:
            return
        for optimizer in self.optimizers:
            if not _follow_scales([group for group in optimizer.param_groups if group["params"]]):
                raise refusal(
                    optimizer,
                    "its groups have an lr_scale, which nothing applies",
                    'in optimizer(), set group["lr"] *= group.pop("lr_scale", 1) for each group, or '
                    "remove the key if the rates include it",
                )
        rates = [group.get("lr") for group in self.groups if "lr_scale" in group]
        self._is_scale_applied = not rates or any(rates)  # a warm-up may start from 0, which shows no scale


def optimizers_in(returned: Any) -> list[Optimizer]:
    """Return the result of `Program.optimizer` as a list. Raises ProgramError if it has anything else."""
    optimizers = list(returned) if isinstance(returned, list | tuple) and returned else [returned]
    if any(map(_is_scheduler, contents_of(returned))):
        raise ProgramError(
            f"the program's optimizer(): returned an LRScheduler, which the job would never step; "
            f"{USE_SCHEDULE}"
        )
    for value in optimizers:
        if not isinstance(value, Optimizer):
            shown = "None" if value is None else f"a {type(value).__name__}"
            raise ProgramError(
                f"the program's optimizer(): returned {shown}; return a torch.optim.Optimizer, or a "
                "list of them"
            )
    return optimizers


def contents_of(value: object) -> Iterator[object]:
    """Yield the objects in nested containers, such as those of Lightning's `configure_optimizers`."""
    if isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from contents_of(item)
    else:
        yield value


def _is_scheduler(value: object) -> bool:
    return not isinstance(value, Optimizer) and isinstance(getattr(value, "optimizer", None), Optimizer)


def _only(description: OptimizerDescription, index: int) -> OptimizerDescription:
    groups = [structs.replace(group, optimizer=0) for group in description.groups if group.optimizer == index]
    return OptimizerDescription((description.optimizers[index],), tuple(groups))


def _in_order_of(description: OptimizerDescription, names: Iterable[str]) -> OptimizerDescription:
    """Sort each group, because one that was made from a set has another order in each worker."""
    positions = {name: position for position, name in enumerate(names)}
    groups = [
        structs.replace(group, parameters=tuple(sorted(group.parameters, key=positions.__getitem__)))
        for group in description.groups
    ]
    return structs.replace(description, groups=tuple(groups))


def _initial_values(group: dict[str, Any]) -> dict[str, Any]:
    values = {key: value if key in MEMBERS else copy.deepcopy(value) for key, value in group.items()}
    values.setdefault("initial_lr", copy.deepcopy(group.get("lr")))
    return values


def _mutable_keys(values: dict[str, Any]) -> Iterator[str]:
    for key, value in values.items():
        items = value if isinstance(value, tuple) else (value,)
        if key not in MEMBERS and any(isinstance(item, Tensor | list | dict) for item in items):
            yield key


def _follow_scales(groups: Sequence[dict[str, Any]]) -> bool:
    """Whether the groups need no `lr_scale`, or have rates that are visibly in proportion to it."""
    scaled = [group for group in groups if "lr_scale" in group]
    if all(group["lr_scale"] == 1 for group in scaled):
        return True
    if len({float(group["lr_scale"]) for group in scaled}) == 1:  # only the other groups can show it
        scaled = list(groups)
    pairs = [(float(group.get("lr") or 0), float(group.get("lr_scale", 1))) for group in scaled]
    rate, scale = max(pairs, key=lambda pair: pair[1])
    is_proportional = all(math.isclose(each * scale, rate * factor, rel_tol=1e-6) for each, factor in pairs)
    return is_proportional and len({factor for _, factor in pairs}) > 1
