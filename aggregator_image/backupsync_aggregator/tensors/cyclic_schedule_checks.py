"""Checks `OneCycleLR` and `CyclicLR`, which replace each parameter group's rate and momentum by their own.

A list of theirs has one entry for the parameters that match no group, and then one for each of
`optimizer.groups`. A manifest does not show that order, so its groups must confirm it. For a program's
optimizer, the entries follow its groups.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from backupsync import reasons
from backupsync.optim.arguments import numbers
from backupsync.optim.optimizer import assign_groups
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.reasons import Remark
from backupsync.spec import OptimizerSpec, Problem
from backupsync_aggregator.tensors.lr_schedulers import ScheduleConfig
from backupsync_aggregator.tensors.optimizer_checks import FIELD as OPTIMIZER

AnyOptimizer = OptimizerSpec | OptimizerDescription
_RATES: Final = ("max_lr", "base_lr")
PER_GROUP: Final = (*_RATES, "max_momentum", "base_momentum")
"""The scheduler arguments that may be a list with one value for each parameter group."""
_MOMENTUM_RANGES: Final = {"OneCycleLR": (0.85, 0.95), "CyclicLR": (0.8, 0.9)}
"""The default `base_momentum` and `max_momentum` of each cyclic schedule."""


class _Setting(NamedTuple):
    """A parameter group's rate or momentum."""

    field: str
    """The field that sets it, which is the optimizer's own if the group inherits it."""
    value: Any
    """None if the manifest does not set it."""


def list_problems(field: str, config: ScheduleConfig, optimizer: OptimizerSpec) -> list[Problem]:
    """Return an error for each list in the schedule at `field` whose entries may reach the wrong groups.

    The order is certain if one list repeats the groups' own rates or momenta, and those differ.
    """
    given = numbers(config)
    lists = {name: given[name] for name in PER_GROUP if isinstance(given.get(name), list)}
    rates = _rates(optimizer)
    own = {name: rates if name in _RATES else _momenta(optimizer) for name in lists}
    varying = [name for name, values in lists.items() if any(value != values[0] for value in values)]
    is_order_certain = any(lists[name] == [setting.value for setting in own[name]] for name in varying)
    return [
        Problem(f"{field}.{name}", repr(config[name]), _list_remedy(name, own[name]))
        for name, values in lists.items()
        if len(values) != len(rates) or (name in varying and not is_order_certain)
    ]


def _list_remedy(name: str, settings: list[_Setting]) -> str:
    if len(settings) == 1:
        return f"must be a single number, because {OPTIMIZER} has no groups"
    setting = "lr" if name in _RATES else "momentum or betas[0]"
    values = [setting.value for setting in settings]
    now = "" if None in values else f", which are now {values}"
    return (
        f"does not show which group gets which value; it needs {len(settings)} entries, first one for the "
        f"parameters that match no group and then one for each of {OPTIMIZER}.groups. Write them in that "
        f"order, and give the optimizer and each group the same values as their {setting}{now}"
    )


def overridden_setting(field: str, config: ScheduleConfig, optimizer: AnyOptimizer) -> Remark | None:
    """Return a warning if the schedule at `field` replaces a rate or momentum of the optimizer or a group."""
    if config["name"] not in _MOMENTUM_RANGES:
        return None
    given = numbers(config)
    return next(_overridden(field, given, optimizer), None)


def _overridden(field: str, given: ScheduleConfig, optimizer: AnyOptimizer) -> Iterator[Remark]:
    name = given["name"]
    when = " while it runs" if ".schedulers." in field else ""
    rates = _rates(optimizer)
    for index, rate in enumerate(rates):
        if any(rate.value == _entry(given.get(argument), index) for argument in _RATES):
            continue
        fact = f"{rate.field} = {rate.value:g} has no effect: {name} sets the learning rate{when}"
        remedy = f"tune {field}.max_lr, and give optimizer.lr the same value"
        if index or isinstance(optimizer, OptimizerDescription):
            remedy = f"to keep each group's rate, set {field}.max_lr to {[own.value for own in rates]}"
        yield Remark(reasons.SCHEDULE_DIFFERS, fact, remedy)
    if not given.get("cycle_momentum", True):
        return
    default_low, default_high = _MOMENTUM_RANGES[name]
    for index, momentum in enumerate(_momenta(optimizer)):
        low = _entry(given.get("base_momentum", default_low), index)
        high = _entry(given.get("max_momentum", default_high), index)
        if momentum.value is not None and not low <= momentum.value <= high:
            fact = f"{momentum.field} = {momentum.value:g} has no effect: {name} sets the momentum{when}"
            yield Remark(reasons.SCHEDULE_DIFFERS, fact, f"set {field}.cycle_momentum to false")


def _entry(argument: Any, group: int) -> Any:
    return argument[group] if isinstance(argument, list) else argument


def _rates(optimizer: AnyOptimizer) -> list[_Setting]:
    return [
        _Setting(_field(optimizer, index, "lr"), settings["lr"])
        for index, settings in enumerate(_group_settings(optimizer))
    ]


def _momenta(optimizer: AnyOptimizer) -> list[_Setting]:
    return [
        _Setting(f"{_field(optimizer, index, 'betas')}[0]", settings["betas"][0])
        if isinstance(settings.get("betas"), list)
        else _Setting(_field(optimizer, index, "momentum"), settings.get("momentum"))
        for index, settings in enumerate(_group_settings(optimizer))
    ]


def _group_settings(optimizer: AnyOptimizer) -> list[dict[str, Any]]:
    if isinstance(optimizer, OptimizerSpec):
        return [group.keywords for group in assign_groups(optimizer, ())]
    # A program's groups hold their class's defaults too, and a default momentum was not asked for.
    return [{"lr": group.settings["lr"]} for group in optimizer.groups]


def _field(optimizer: AnyOptimizer, index: int, argument: str) -> str:
    """Return the name of the place from which the group `index` has `argument`."""
    if isinstance(optimizer, OptimizerDescription):
        return f"the program's param_groups[{index}][{argument!r}]"
    if index > 0 and argument in optimizer.groups[index - 1].overrides:
        return f"{OPTIMIZER}.groups.{index - 1}.{argument}"
    return f"{OPTIMIZER}.{argument}"
