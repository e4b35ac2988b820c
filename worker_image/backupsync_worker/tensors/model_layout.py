"""Finds a model's parameters and buffers, lays them out in a schema, and rejects unsupported ones."""

import itertools
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import Role, TensorEntry
from backupsync.protocol.wire.schema import TRAINED, Schema, Slot
from backupsync_worker.tensors.device import DTYPES
from backupsync_worker.tensors.tensor_memory import copy_all

DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}
_MAX_NAME_LENGTH = 512
_MAX_DIMENSIONS = 16


@dataclass
class TensorRef:
    """One tensor, identified by the module attributes that hold it, because a buffer can be reassigned."""

    owners: list[tuple[nn.Module, str]]
    names: list[str]
    role: Role
    first: Tensor = field(repr=False)
    """The first owner's tensor at the latest lookup. The program may have reassigned a buffer since."""
    paths: list[str]
    """Its attribute paths, which differ from its `state_dict` keys if a wrapper removes its prefix."""

    def tensors(self) -> list[Tensor]:
        """Return the tensor as its modules now hold it, or several if a tied buffer was reassigned."""
        tensors: list[Any] = []
        for module, name in self.owners:
            # `getattr` alone is five times slower, as it first fails and then calls `Module.__getattr__`.
            table = module._buffers if self.role == "buffer" else module._parameters
            tensors.append(table[name] if name in table else getattr(module, name))
        return tensors if len(tensors) == 1 else list({id(tensor): tensor for tensor in tensors}.values())

    def entry(self) -> TensorEntry:
        """Return the tensor's entry in the job's layout: its names, dtype, shape and role, such as frozen."""
        name, *aliases = self.names
        dtype = DTYPE_NAMES[self.first.dtype]
        shape = tuple(self.first.shape)
        return TensorEntry(name, dtype, shape, self.role, tuple(aliases))  # type: ignore[arg-type]

    def look_up(self, model: nn.Module) -> None:
        """Find the tensor again after a module was replaced. Raises ProgramError if it is gone."""
        try:
            parts = [path.rpartition(".") for path in self.paths]
            self.owners = [(model.get_submodule(parent), name) for parent, _, name in parts]
            self.first = self.tensors()[0]
        except AttributeError as error:
            raise ProgramError(
                f"tensor {self.names[0]!r}: was removed during training ({error}); keep it in the model"
            ) from None


class ModelLayout:
    """A model's tensors and their schema, which lists the name, dtype, shape and role of each.

    A parameter is trainable if it requires a gradient, and frozen otherwise; these roles can change during
    training. Tied weights count once, under their first name. Raises ProgramError for a model that cannot be
    trained.
    """

    def __init__(self, model: nn.Module, local: Collection[str] = ()) -> None:
        """Describe the model's tensors in `schema`, except `local`, which each process loads itself."""
        self.model = model
        refuse_modules(model)
        self.places = {place.names[0]: place for place in tensor_refs(model)}
        self.local = {name: self.places.pop(name).first for name in local}
        if not any(p.first.numel() for p in self.places.values() if p.role == "trainable"):
            raise ProgramError(
                f"model {type(model).__name__}: has no trainable parameters; model() must return a module "
                "with at least one parameter that requires a gradient"
            )
        self._arrange(Schema(tuple(place.entry() for place in self.places.values())))

    def adopt(self, schema: Schema) -> None:
        """Switch to the job's new `schema`, in which a tensor may be unfrozen, reshaped or written."""
        for entry in schema.entries:
            place = self.places[entry.name]
            if place.role in ("frozen", "written") and entry.role in TRAINED:
                # Another worker unfroze it, maybe before this one joined; a zero gradient would skew the
                # mean.
                place.first.requires_grad_(True)
            place.role = entry.role
        self._arrange(schema)

    def _arrange(self, schema: Schema) -> None:
        self.schema = schema
        self.trainable = [self.parameter(slot.entry.name) for slot in schema.gradient]
        self.loaded_values = self._snapshot({}, {})
        """Copies of the buffers and of written parameters, against which the program's changes are
        measured."""

    def _snapshot(self, existing: dict[str, Tensor], outdated: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Copy the buffer section's tensors, keeping `existing` copies and overwriting `outdated` ones."""
        slots = [slot for slot in self.schema.buffer_section if slot.entry.name not in existing]
        return existing | copy_all({slot.entry.name: self.tensors(slot)[0] for slot in slots}, outdated)

    def parameter(self, name: str) -> nn.Parameter:
        """Return a parameter by its `state_dict` key; for tied weights, that is the first of their keys."""
        parameter = self.places[name].first
        assert isinstance(parameter, nn.Parameter)
        return parameter

    def tensors(self, slot: Slot) -> list[Tensor]:
        """Return the current tensors of `slot`. Raises ProgramError if a parameter no longer matches it."""
        place = self.places[slot.entry.name]
        tensors = place.tensors()
        if place.role == "buffer":
            return tensors
        for tensor in tensors:
            if tensor is not place.first and slot.entry.role == "trainable":
                raise ProgramError(
                    f"parameter {slot.entry.name!r}: was replaced during training; modify it in place"
                )
            if tensor.shape != slot.entry.shape or DTYPE_NAMES.get(tensor.dtype) != slot.entry.dtype:
                raise ProgramError(
                    f"tensor {slot.entry.name!r}: changed from {slot.entry.dtype}{list(slot.entry.shape)} "
                    f"to {tensor.dtype}{list(tensor.shape)} during training; its shape and dtype must not "
                    "change"
                )
        return tensors


def tensor_refs(model: nn.Module) -> list[TensorRef]:
    """Return the distinct parameters, then the persistent buffers, under their `state_dict()` keys."""
    keys = _Keys(model.state_dict(keep_vars=True))
    owners = _owners_of(model)
    refs: dict[tuple[object, ...], TensorRef] = {}
    named = [*model.named_parameters(remove_duplicate=False), *model.named_buffers(remove_duplicate=False)]
    for path, tensor in named:
        is_parameter = isinstance(tensor, nn.Parameter)
        name = keys.name(path, tensor)
        if name is None and not is_parameter:
            continue
        name = name or path
        _refuse_tensor(name, tensor)
        place = refs.get(_identity(tensor))
        if place is None:
            role = _initial_role(tensor)
            refs[_identity(tensor)] = TensorRef(owners[id(tensor)], [name], role, tensor, [path])
        elif place.first is not tensor and (place.first.requires_grad or tensor.requires_grad):
            raise ProgramError(
                f"tensors {place.names[0]!r} and {name!r}: share memory but are different parameters; tie "
                "them by assigning the same Parameter to both"
            )
        else:
            place.owners += [owner for owner in owners[id(tensor)] if owner not in place.owners]
            place.names.append(name)
            place.paths.append(path)
    _refuse_overlaps(list(refs.values()))
    return list(refs.values())


def _initial_role(tensor: Tensor) -> Role:
    if not isinstance(tensor, nn.Parameter):
        return "buffer"
    return "trainable" if tensor.requires_grad else "frozen"


class _Keys:
    """The `state_dict()` keys of each tensor, one for each module that holds it."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._all = set(state)
        self._free: dict[int, list[str]] = {}
        for key, tensor in state.items():
            self._free.setdefault(id(tensor), []).append(key)

    def name(self, path: str, tensor: Tensor) -> str | None:
        """Return the `state_dict` key of the model's tensor at the attribute `path`; None if it has none."""
        keys = self._free.get(id(tensor), [])
        if path in self._all:
            if path in keys:
                keys.remove(path)
            return path
        return keys.pop(0) if keys else None


def _owners_of(model: nn.Module) -> dict[int, list[tuple[nn.Module, str]]]:
    """Return, by the `id` of each parameter and buffer, the modules and attribute names that hold it."""
    owners: dict[int, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, tensor in [*module._parameters.items(), *module._buffers.items()]:
            if tensor is not None:
                owners.setdefault(id(tensor), []).append((module, name))
    return owners


def _identity(tensor: Tensor) -> tuple[object, ...]:
    """Return a key that is equal for identical views of the same memory; an empty tensor is unique."""
    if not tensor.numel():
        return (id(tensor),)
    return (tensor.data_ptr(), tensor.dtype, tuple(tensor.shape), tensor.stride())


def _refuse_overlaps(places: list[TensorRef]) -> None:
    spans = []
    for place in places:
        tensor = place.first
        if tensor.numel():
            # Check only the first element of a non-contiguous tensor: its gaps may belong to another.
            size = tensor.nbytes if tensor.is_contiguous() else tensor.itemsize
            spans.append((tensor.device.type, tensor.data_ptr(), tensor.data_ptr() + size, place.names[0]))
    spans.sort()
    for (device, _, end, name), (other, start, _, following) in itertools.pairwise(spans):
        if device == other and start < end:
            raise ProgramError(
                f"tensors {name!r} and {following!r}: overlap in memory; separate them with .clone()"
            )


def refuse_modules(model: nn.Module) -> None:
    """Raise ProgramError for a module whose gradients or state cannot be sent."""
    for name, module in model.named_modules():
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
            raise ProgramError(
                f"module {name!r}: produces sparse gradients, but only dense ones can be averaged; "
                f"construct the {type(module).__name__} with sparse=False"
            )
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            raise ProgramError(
                f"module {name!r}: has extra state (get_extra_state), which cannot be synchronized; "
                "register it as a buffer"
            )


def _buffer_remedy(tensor: Tensor) -> str:
    """Return the advice to use `persistent=False` for an error about a buffer; "" for a parameter."""
    remedy = ", or register it with persistent=False so that each worker keeps its own"
    return "" if isinstance(tensor, nn.Parameter) else remedy


def _refuse_tensor(name: str, tensor: Tensor) -> None:
    reason = None
    if nn.parameter.is_lazy(tensor):
        reason = "is not initialized yet; run one forward pass in model() before it returns"
    elif tensor.is_meta:
        reason = (
            "is on the meta device, so it has no values; in model(), call to_empty() on the module and "
            "then initialize its weights"
        )
    elif tensor.layout != torch.strided:
        reason = f"is sparse ({tensor.layout}); store it as a dense tensor{_buffer_remedy(tensor)}"
    elif tensor.is_complex():
        reason = (
            f"has dtype {tensor.dtype}, which cannot be sent; store its torch.view_as_real() in the model, "
            f"and use torch.view_as_complex() in forward{_buffer_remedy(tensor)}"
        )
    elif tensor.dtype not in DTYPE_NAMES:
        reason = (
            f"has dtype {tensor.dtype}, which cannot be sent; use one of "
            f"{', '.join(DTYPES)}{_buffer_remedy(tensor)}"
        )
    elif any(size > 1 and stride == 0 for size, stride in zip(tensor.shape, tensor.stride(), strict=True)):
        reason = "is an expanded view, whose elements share memory; store it with .contiguous()"
    elif len(name) > _MAX_NAME_LENGTH or tensor.dim() > _MAX_DIMENSIONS:
        reason = (
            f"has a name of more than {_MAX_NAME_LENGTH} characters or has more than "
            f"{_MAX_DIMENSIONS} dimensions, which exceeds the limits"
        )
    if reason:
        raise ProgramError(f"tensor {name!r}: {reason}")
