"""Copies a model for evaluation, and keeps the copy's buffers, hooks and attributes up to date."""

import copy
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from types import CellType, FunctionType, MethodType, SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor, nn

from backupsync_worker.tensors.eval_state import CONTAINERS, Pair, is_plain_instance
from backupsync_worker.tensors.references import GENERATORS, reachable

_PLAIN: Final = (bool, int, float, complex, str, bytes, type(None))
_MODULE_INTERNALS: Final = frozenset(vars(nn.Module()))
_ALWAYS_COPIED: Final = (nn.Module, FunctionType, MethodType, partial, *GENERATORS)
"""The types that a copy for evaluation never shares with the model. Callables must be bound to the copy, and
an evaluation must not advance the model's generators."""
_MAX_OUTSIDE_OBJECTS: Final = 5000
"""The limit of the search for what `evaluate` can reach outside the model. It is low, as the search runs
before every evaluation, and finds a program's attributes and globals before its data."""


class _NotPlain(Exception):  # noqa: N818 -- an answer, not a fault
    """A value contains something other than numbers, strings and tensors."""


HOOK_TABLES: Final = (
    "_backward_hooks",
    "_backward_pre_hooks",
    "_forward_hooks",
    "_forward_hooks_with_kwargs",
    "_forward_hooks_always_called",
    "_forward_pre_hooks",
    "_forward_pre_hooks_with_kwargs",
)

Objects = dict[str, dict[str, Any]]
"""For each module of a model, by name, its attributes that hold more than numbers, strings and tensors."""


def object_attributes(model: nn.Module) -> Objects:
    """Return each module's attributes that hold more than numbers, strings and tensors, for `sync_copy`."""
    return {name: _objects(module) for name, module in model.named_modules()}


def copy_model(
    model: nn.Module, shared: Iterable[Tensor] = (), evaluate: object = None, pairs: list[Pair] | None = None
) -> nn.Module:
    """Return a deep copy, even if modules hold forward results, as `weight_norm` does.

    An object is not copied if only hooks refer to it, or if `evaluate` can reach it without the model, as it
    can its program or a shared configuration. Hooks and wrapped `forward`
    methods are rebound to the copied modules. The copies of the `shared` parameters use the same memory.
    `pairs` receives each copied object with its copy. Raises whatever `deepcopy` raises.
    """
    tables: list[Pair] = [(table, OrderedDict()) for table in _hook_tables(model)]
    copies: dict[int, Any] = {id(table): copied_table for table, copied_table in tables}
    copies |= {id(value): value for value in _held_outside(model, evaluate)}
    copies |= {id(tensor): tensor.detach().clone() for tensor in _non_leaf_tensors(model, set(copies))}
    for tensor in shared:
        if type(tensor) is nn.Parameter:
            # A new Parameter, so that `.half()` or `.cpu()` on the copy leaves the original alone.
            copies[id(tensor)] = nn.Parameter(tensor.data, requires_grad=False)
        else:
            copies[id(tensor)] = tensor
    # A compiled module shares its compiler with the copy: a copied backend would miss torch's cache.
    compilers = (vars(module).get("dynamo_ctx") for module in model.modules())
    copies |= {id(compiler): compiler for compiler in compilers if compiler is not None}
    twin = copy.deepcopy(model, copies)
    for module in twin.modules():
        if isinstance(module, torch.jit.ScriptModule):
            continue
        attributes = vars(module)
        for key, value in attributes.items():
            if isinstance(value, FunctionType):
                attributes[key] = _rebind(value, copies, {})
    for table, copied_table in tables:
        for key, hook in table.items():
            copied_table[key] = copies.get(id(hook), _counterpart(hook, copies, {}))
    if pairs is not None:
        originals = copies.get(id(copies), ())  # where `deepcopy` keeps them alive
        pairs += [(original, copies[id(original)]) for original in originals]
        pairs += tables
    return twin


def _held_outside(model: nn.Module, evaluate: object) -> Iterator[Any]:
    """Yield what `evaluate` can reach without going through a module, which the copy then shares."""
    attributes = [vars(module) for module in model.modules()]
    internals = {id(own.get(name)) for own in attributes for name in _MODULE_INTERNALS}
    internals.update(map(id, attributes))
    for _, value, _ in reachable({"evaluate": evaluate}, ends=(nn.Module,), limit=_MAX_OUTSIDE_OBJECTS):
        if id(value) not in internals and not issubclass(type(value), _ALWAYS_COPIED):
            yield value


def module_pairs(model: nn.Module, twin: nn.Module) -> list[Pair]:
    """Pair the modules, their dicts of submodules and the parameters with `twin`'s, by name and type."""
    copies = dict([*twin.named_modules(), *twin.named_parameters()])
    originals = [*model.named_modules(), *model.named_parameters()]
    pairs: list[Pair] = [
        (part, copies[name]) for name, part in originals if type(copies.get(name)) is type(part)
    ]
    children = [(part._modules, other._modules) for part, other in pairs if isinstance(part, nn.Module)]
    return pairs + children


def _hook_tables(model: nn.Module) -> Iterator[dict[int, Any]]:
    for module in model.modules():
        for name in HOOK_TABLES:
            if isinstance(table := vars(module).get(name), dict):
                yield table


def _rebind(function: FunctionType, copies: Mapping[int, Any], moved: dict[int, Any]) -> FunctionType:
    """Return `function` with its closure pointing at the model's copy; itself if nothing changes.

    `copies` is the memo of `deepcopy`. `moved` has the visited functions, since a closure may refer to
    itself.
    """
    moved[id(function)] = function
    cells = function.__closure__ or ()
    new_cells = tuple(_cell(cell, copies, moved) for cell in cells)
    if all(new is old for new, old in zip(new_cells, cells, strict=True)):
        return function
    rebound = FunctionType(function.__code__, function.__globals__, function.__name__, None, new_cells)
    rebound.__defaults__ = function.__defaults__
    rebound.__kwdefaults__ = function.__kwdefaults__
    vars(rebound).update(vars(function))
    return rebound


def _cell(cell: CellType, copies: Mapping[int, Any], moved: dict[int, Any]) -> CellType:
    try:
        content = cell.cell_contents
    except ValueError:  # it is empty
        return cell
    counterpart = _counterpart(content, copies, moved)
    return cell if counterpart is content else CellType(counterpart)


def _counterpart(value: Any, copies: Mapping[int, Any], moved: dict[int, Any]) -> Any:
    if isinstance(value, FunctionType):
        return moved.get(id(value)) or _rebind(value, copies, moved)
    if isinstance(value, MethodType) and id(value.__self__) in copies:
        return MethodType(value.__func__, copies[id(value.__self__)])
    if isinstance(value, nn.Module):
        return copies.get(id(value), value)
    if type(value) is partial:
        arguments = (_in_use(argument, copies) for argument in value.args)
        keywords = {name: _in_use(argument, copies) for name, argument in value.keywords.items()}
        return partial(_counterpart(value.func, copies, moved), *arguments, **keywords)
    return value


def _in_use(value: Any, copies: Mapping[int, Any]) -> Any:
    # A container or namespace takes on its copy's state during an evaluation.
    takes_copied_state = type(value) in (*CONTAINERS, SimpleNamespace)
    return value if takes_copied_state else copies.get(id(value), value)


def sync_copy(twin: nn.Module, model: nn.Module, objects: Objects) -> None:
    """Update `twin`, a copy of `model`, with its current buffers, hooks and plain attributes.

    This includes new and non-persistent buffers, but no parameters. Plain attributes hold only numbers,
    strings and tensors; `objects` has the others as they were when `twin` was made. A module in which those
    have changed gets no attributes, because a flag might refer to an object that the copy lacks.
    """
    twin_modules = dict(twin.named_modules())
    for name, module in model.named_modules():
        twin_module = twin_modules.get(name)
        if twin_module is None or type(twin_module) is not type(module):
            continue
        for key, buffer in module._buffers.items():
            _copy_buffer(twin_module, key, buffer)
        if isinstance(module, torch.jit.ScriptModule):  # its attributes live in C++
            continue
        for hooks in HOOK_TABLES:  # add only new hooks; the others are already bound to the copy
            vars(twin_module)[hooks].update({**vars(module)[hooks], **vars(twin_module)[hooks]})
        current_objects = _objects(module)
        copied_objects = objects.get(name, {})
        if current_objects.keys() == copied_objects.keys() and all(
            current_objects[key] is copied_objects[key] for key in current_objects
        ):
            copy_plain_attributes(twin_module, module)


def _copy_buffer(module: nn.Module, key: str, buffer: Tensor | None) -> None:
    existing = module._buffers.get(key)
    if buffer is None or existing is None or (existing.shape, existing.dtype) != (buffer.shape, buffer.dtype):
        module._buffers[key] = None if buffer is None else buffer.detach().clone()
    else:
        existing.copy_(buffer)


def _objects(module: nn.Module) -> dict[str, Any]:
    objects = {}
    for key, value in vars(module).items():
        try:
            if key not in _MODULE_INTERNALS:
                _plain_copy(value)
        except _NotPlain:
            objects[key] = value
    return objects


def copy_plain_attributes(target: nn.Module, module: nn.Module) -> None:
    """Give `target` copies of the attributes of `module` that hold only numbers, strings and tensors."""
    target_attributes = vars(target)
    for key, value in vars(module).items():
        if key in _MODULE_INTERNALS:
            continue
        try:
            target_attributes[key] = _plain_copy(value)
        except _NotPlain:
            continue


def _plain_copy(value: Any) -> Any:
    """Copy numbers, strings, tensors, and lists, tuples, sets and dicts of them. Raises _NotPlain."""
    if isinstance(value, _PLAIN):
        return value
    if type(value) is Tensor:
        return value.detach().clone()
    if type(value) in (list, tuple, set):
        return type(value)(_plain_copy(item) for item in value)
    if type(value) is dict:
        return {_plain_copy(key): _plain_copy(item) for key, item in value.items()}
    raise _NotPlain


def _non_leaf_tensors(model: nn.Module, seen: set[int]) -> Iterator[Tensor]:
    """Yield the non-leaf tensors in the modules' attributes, which torch cannot deep-copy."""
    waiting: list[Any] = [vars(module) for module in model.modules()]
    while waiting:
        value = waiting.pop()
        if isinstance(value, _PLAIN) or id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, Tensor):
            if not value.is_leaf:
                yield value
        elif isinstance(value, dict):
            waiting += dict.values(value)
        elif type(value) in (tuple, *CONTAINERS):
            waiting += value
        elif type(value) is SimpleNamespace or is_plain_instance(value):
            waiting.append(vars(value))
