"""Describes optimizer objects as plain data, and refuses those that a description cannot stand for."""

import functools
import inspect
import sys
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from torch import Tensor, distributed, nn
from torch.optim import Optimizer

from backupsync.errors import ProgramError
from backupsync.optim.described import TORCH_MODULE
from backupsync.optim.optimizer import IMPLEMENTATION, optimizer_classes
from backupsync.optim.plain_values import NotPlainError, to_plain
from backupsync.protocol.wire.optimizer_description import (
    DescribedGroup,
    DescribedOptimizer,
    OptimizerDescription,
)
from backupsync.runtime.patches import Patch
from backupsync.spec.suggestions import kept_by_ddp_mode
from backupsync_worker.tensors.model_layout import tensor_refs

MEMBERS: Final = ("params", "param_names")
"""The keys of a group that list its tensors, and are therefore no settings."""
USE_SCHEDULE: Final = (
    "remove it, and set the rates in the Program's method schedule(self, optimizer, step), or in "
    "spec.training.schedule"
)
USE_ANOTHER: Final = f"use another optimizer. {kept_by_ddp_mode('optimizer')}"
_ONLY_GRADIENTS: Final = "but the aggregator and the shards, which step it, have only tensors and gradients"
_CHOSEN_BY_THE_AGGREGATOR: Final = (*IMPLEMENTATION, "capturable", "differentiable")
"""The arguments of torch's classes that do not change the result, and depend on the device."""
_calls: Final = weakref.WeakKeyDictionary[Optimizer, tuple[tuple[Any, ...], dict[str, Any]]]()


@functools.cache
def record_arguments() -> None:
    """Record the arguments of every optimizer from now on. `defaults` often lacks some, or has others."""

    def create(kind: type[Optimizer], /, *arguments: Any, **keywords: Any) -> Optimizer:
        optimizer = object.__new__(kind)
        _calls[optimizer] = (arguments, keywords)
        return optimizer

    Patch.OPTIMIZER_ARGUMENTS.replace(Optimizer, "__new__", staticmethod(create))


def _named_arguments(optimizer: Optimizer) -> dict[str, Any] | None:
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


def refusal(optimizer: Optimizer, fact: str, remedy: str) -> ProgramError:
    """Return the error for an optimizer that the job cannot use."""
    return ProgramError(f"the program's {type(optimizer).__name__}: {fact}; {remedy}")


def parameter_names(model: nn.Module) -> dict[Tensor, str]:
    """Return the name of each parameter in the job's schema."""
    refs = [ref for ref in tensor_refs(model) if ref.role != "buffer"]
    return {tensor: ref.names[0] for ref in refs for tensor in ref.tensors()}


def describe(optimizers: Sequence[Optimizer], names: Mapping[Tensor, str]) -> OptimizerDescription:
    """Describe the optimizers of the parameters in `names`. It remains to be seen whether they couple."""
    described = []
    groups = []
    seen: set[Tensor] = set()
    for index, optimizer in enumerate(optimizers):
        _check_step(optimizer)
        _check_needs(optimizer)
        module, name = _import_path(optimizer)
        described.append(DescribedOptimizer(module, name, _arguments(optimizer)))
        for number, group in enumerate(optimizer.param_groups):
            members = _member_names(optimizer, group["params"], names, seen)
            groups.append(DescribedGroup(index, members, _settings(optimizer, number)))
    return OptimizerDescription(tuple(described), tuple(groups))


def _check_step(optimizer: Optimizer) -> None:
    if hasattr(optimizer.step, "_wrapped_by_lr_sched"):
        raise refusal(optimizer, "has an LRScheduler, which the job would never step", USE_SCHEDULE)
    if all(callable(getattr(optimizer, name, None)) for name in ("train", "eval")):
        fact = "needs train() and eval() to exchange the model's weights, which the job never calls"
        raise refusal(optimizer, fact, USE_ANOTHER)
    for parameter in inspect.signature(optimizer.step).parameters.values():
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        if parameter.default is parameter.empty and not is_variadic:
            raise refusal(optimizer, f"its step() needs a {parameter.name}, {_ONLY_GRADIENTS}", USE_ANOTHER)


def _import_path(optimizer: Optimizer) -> tuple[str, str]:
    kind = type(optimizer)
    if _is_torchs(optimizer):
        return TORCH_MODULE, kind.__name__
    with suppress(AttributeError, KeyError):
        found = functools.reduce(getattr, kind.__qualname__.split("."), sys.modules[kind.__module__])
        if found is kind and kind.__module__ != "__main__":  # type: ignore[comparison-overlap]
            return kind.__module__, kind.__qualname__
    raise refusal(
        optimizer,
        f"the aggregator cannot import its class as {kind.__module__}.{kind.__qualname__}",
        "define the class at the top level of a module",
    )


def _is_torchs(optimizer: Optimizer) -> bool:
    return optimizer_classes().get(type(optimizer).__name__) is type(optimizer)


def _check_needs(optimizer: Optimizer) -> None:
    positional, keywords = _calls.get(optimizer, ((), {}))
    for value in (*positional, *keywords.values(), *vars(optimizer).values()):
        is_module = isinstance(value, nn.Module) and not isinstance(value, nn.ParameterList)
        if is_module and list(value.parameters()):
            raise refusal(optimizer, f"needs the model, {_ONLY_GRADIENTS}", USE_ANOTHER)
        if distributed.is_available() and isinstance(value, distributed.ProcessGroup):
            raise refusal(optimizer, f"needs a process group, {_ONLY_GRADIENTS}", USE_ANOTHER)
        if isinstance(value, Optimizer):
            fact = f"wraps another optimizer, {type(value).__name__}, which the job could not rebuild or save"
            remedy = "return the inner optimizer, or a list of them, or write the wrapper as a subclass of it"
            raise refusal(optimizer, fact, remedy)


def _arguments(optimizer: Optimizer) -> dict[str, Any]:
    arguments = _named_arguments(optimizer)
    if arguments is None:
        fact = "the arguments of its constructor are unknown"
        remedy = "construct it in optimizer(), with the parameters first and the other arguments by name"
        raise refusal(optimizer, fact, remedy)
    return _plain(optimizer, arguments, "its argument")


def _settings(optimizer: Optimizer, number: int) -> dict[str, Any]:
    group = optimizer.param_groups[number]
    values = {key: value for key, value in group.items() if key not in MEMBERS}
    settings = _plain(optimizer, values, f"in group {number}, the setting")
    if settings.get("lr") is None:  # it computes its own rates, as Transformers' Adafactor can
        settings["lr"] = 0.0
    if type(settings["lr"]) not in (int, float) or settings["lr"] < 0:
        raise refusal(optimizer, f"group {number} has lr={group['lr']!r}", "set it to a number of at least 0")
    return settings


def _plain(optimizer: Optimizer, values: Mapping[str, Any], what: str) -> dict[str, Any]:
    left_out = _CHOSEN_BY_THE_AGGREGATOR if _is_torchs(optimizer) else ()
    plain = {}
    for key, value in values.items():
        if key not in left_out:
            plain[key] = plain_setting(optimizer, f"{what} {key!r}", value)
    if plain.get("capturable"):  # it needs a GPU
        plain["capturable"] = False
    return plain


def plain_setting(optimizer: Optimizer, what: str, value: Any) -> Any:
    """Return `to_plain(value)`, or raise a ProgramError about `what`."""
    try:
        return to_plain(value)
    except NotPlainError as error:
        raise refusal(
            optimizer,
            f"{what} holds a {type(error.value).__name__}, which cannot be sent to the aggregator",
            "use only numbers, strings, None, dtypes, and tuples, lists and dictionaries of those, and pass "
            "all parameters in the first argument",
        ) from None


def _member_names(
    optimizer: Optimizer, members: Sequence[Tensor], names: Mapping[Tensor, str], seen: set[Tensor]
) -> tuple[str, ...]:
    for tensor in members:
        if tensor not in names:
            fact = f"has a tensor of shape {list(tensor.shape)} that is not a parameter of the model"
            raise refusal(optimizer, fact, "make it a part of the module that model() returns")
        if tensor in seen:
            fact = f"would step {names[tensor]!r} a second time"
            raise refusal(optimizer, fact, "put each parameter into one group, and a tied weight only once")
        seen.add(tensor)
    return tuple(names[tensor] for tensor in members)
