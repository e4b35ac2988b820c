"""Shares the program state: numbers, non-persistent buffers and freezes, which `state_dict()` lacks.

Each piece becomes a buffer in the job's schema once a mini-batch has changed it, and is then sent, reset and
saved like any other. That buffer is a copy, which is written after a mini-batch, and read back after a load.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final

import torch
from torch import Tensor, nn

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import NUMBER_PREFIX, UNSAVED_BUFFER_PREFIX, Schema, is_program_state
from backupsync_worker.tensors.device import DTYPES
from backupsync_worker.tensors.model_layout import DTYPE_NAMES, TensorRef
from backupsync_worker.tensors.number_encoding import Mark, decode, encode, is_number
from backupsync_worker.tensors.state_owners import MISSING, Owner, find_owners

COPIED_BUFFER_BYTES: Final = 64 << 20
"""How many bytes of non-persistent buffers are copied in advance, the smallest first, to find and undo any
write. The rest is mostly constant tables. If one of those does learn, its first write cannot be undone."""
_FREEZES: Final = f"{NUMBER_PREFIX}frozen"
"""The name of the entry that has one element for each parameter: 1 if it is frozen, or else a `Mark`."""
_NEEDS_GRADIENT: Final = attrgetter("requires_grad")


@dataclass
class _Number:
    owner: Owner
    name: str
    initial: Any
    """The value before the first change."""
    seen: Any
    """The value as it was last loaded or sent."""
    is_local: bool = False

    def write(self, copy: Tensor) -> None:
        self.seen = self.owner.attributes.get(self.name, MISSING)
        if self.is_local or self.owner.is_local:
            copy.numpy()[:] = Mark.LOCAL
        else:
            copy.numpy()[:] = encode(self.seen) if is_number(self.seen) else Mark.UNCHANGED

    def read(self, copy: Tensor | None, *, keeps_changes: bool) -> None:
        code = [Mark.UNCHANGED] if copy is None else copy.tolist()
        # If a script sets it between steps, its value at `push` may not be the one that lasts.
        is_set_by_script = keeps_changes and self.owner.attributes.get(self.name, MISSING) is not self.seen
        self.is_local |= is_set_by_script or code[0] == Mark.LOCAL
        if not (self.is_local or self.owner.is_local):
            self.seen = self.initial if code[0] == Mark.UNCHANGED else decode(code)
            self.owner.set(self.name, self.seen)


@dataclass
class _Buffer:
    owner: Owner
    name: str
    tensor: Tensor
    entry: TensorEntry
    initial: Tensor | None = None
    """The value before the first change, on the CPU; None if it is too large."""
    version: int = 0

    def has_changed(self, *, thorough: bool) -> bool:
        """Whether it differs from its initial value. Only if `thorough`, a write through `.data` is found."""
        is_written = self.tensor._version != self.version
        if not self._is_shareable() or not (is_written or thorough):
            return False
        self.version = self.tensor._version
        if self.initial is None:
            return is_written
        return not torch.equal(_bytes(self.tensor.cpu()), _bytes(self.initial))

    def write(self, copy: Tensor) -> None:
        if self._is_shareable():
            copy.copy_(self.tensor)
            self.version = self.tensor._version

    def read(self, copy: Tensor | None, *, keeps_changes: bool) -> None:
        value = self.initial if copy is None else copy
        is_kept = keeps_changes and self.tensor._version != self.version
        if value is not None and not is_kept and self._is_shareable():
            self.tensor.copy_(value)
            self.version = self.tensor._version

    def _is_shareable(self) -> bool:
        if self.owner.is_local:
            return False
        if self.tensor.shape != self.entry.shape or self.tensor.dtype is not DTYPES[self.entry.dtype]:
            self.owner.check_members([self.name], [self.name])
        elif self.owner.buffers().get(self.name) is not self.tensor:
            self.owner.check_members()
        return not self.owner.is_local


@dataclass
class _Freezes:
    """Which trainable parameters the program has frozen."""

    places: list[TensorRef]
    is_local: bool = False
    own: dict[int, bool] = field(default_factory=dict)
    """A script's changes of `requires_grad`, by position, until the job has them. Its workers may make them
    in different iterations."""
    seen: dict[int, bool] = field(default_factory=dict)

    def trainable(self) -> Iterator[tuple[int, Tensor]]:
        for position, place in enumerate(self.places):
            if place.role not in ("frozen", "written"):
                yield position, place.first

    def write(self, copy: Tensor) -> None:
        codes = copy.numpy()
        for position, parameter in self.trainable():
            self._note_change(position, parameter)
            codes[position] = Mark.LOCAL if self.is_local else not parameter.requires_grad

    def read(self, copy: Tensor | None, *, keeps_changes: bool) -> None:
        codes = [Mark.UNCHANGED] * len(self.places) if copy is None else copy.tolist()
        self.is_local |= Mark.LOCAL in codes
        if keeps_changes:
            for position, parameter in self.trainable():
                # A script that unfreezes between steps may do so after each `push`, as for a GAN.
                self.is_local |= parameter.requires_grad and not self.seen.get(position, True)
                self._note_change(position, parameter)
        else:
            self.own.clear()
        for position, parameter in () if self.is_local else self.trainable():
            wanted = not codes[position]
            if self.own.get(position) == wanted:
                del self.own[position]
            parameter.requires_grad = self.own.get(position, wanted)
            self.seen[position] = parameter.requires_grad

    def _note_change(self, position: int, parameter: Tensor) -> None:
        if parameter.requires_grad != self.seen.get(position, True):
            self.own[position] = parameter.requires_grad
            self.seen[position] = parameter.requires_grad


class ProgramState:
    """Finds the program state that a mini-batch has changed, and moves it to and from the job's buffers.

    `FlatModel` creates it. A mini-batch begins with `record`, and ends with `undo`, or with `find_changes`
    and `write`.
    """

    def __init__(self, model: nn.Module, places: Mapping[str, TensorRef], program: Any) -> None:
        """`places` are the tensors in the model's `state_dict()`, and `program` is None for a script."""
        self.keeps_changes = False
        """Whether a load keeps what was changed between mini-batches, as it does for a script."""
        synchronized = {(id(module), name) for place in places.values() for module, name in place.owners}
        self._owners = {owner.path: owner for owner in find_owners(model, program, synchronized)}
        self._watched: list[Owner] | None = None
        """The owners that are not local; None before the first mini-batch."""
        self._freezes = _Freezes([place for place in places.values() if place.role != "buffer"])
        self._batches = 0
        self._was_trainable: list[nn.Parameter] = []
        self._buffers = {buffer.entry.name: buffer for buffer in self._find_buffers(places)}
        self._pieces: dict[str, _Number | _Buffer | _Freezes] = {_FREEZES: self._freezes, **self._buffers}
        self._copies: dict[str, TensorRef] = {}
        """The copy of each piece that the job shares, by its name in the schema."""

    def adopt(self, schema: Schema) -> dict[str, TensorRef]:
        """Follow the job's `schema`, and return the buffers that hold the program state in it."""
        entries = {entry.name: entry for entry in schema.entries if is_program_state(entry.name)}
        if entries:
            self._start()
        with torch.no_grad():
            for name in self._copies.keys() - entries.keys():  # the job has returned to a checkpoint
                if name in self._pieces:
                    self._pieces[name].read(None, keeps_changes=False)
        self._copies = {
            name: self._copies.get(name) or self._copy_of(entry) for name, entry in entries.items()
        }
        return self._copies

    def record(self, trainable: list[nn.Parameter]) -> None:
        """Begin a mini-batch of a model with these `trainable` parameters."""
        self._watched = [owner for owner in self._start() if not owner.is_local]
        self._batches += 1
        for owner in self._watched:
            owner.record()
            if self._batches == 2:
                owner.record_setup()
        self._was_trainable = list(filter(_NEEDS_GRADIENT, trainable))

    def find_changes(self, trainable: list[nn.Parameter], *, thorough: bool) -> list[TensorEntry]:
        """Return entries for the pieces that have changed, and that the job does not share yet."""
        if thorough:
            for owner in self._start():
                owner.check_members()
        entries = []
        for owner, name, old in self._changed_numbers():
            entry = TensorEntry(f"{NUMBER_PREFIX}{owner.path}.{name}", "int64", (2,), "buffer")
            self._pieces.setdefault(entry.name, _Number(owner, name, old, old))
            entries.append(entry)
        entries += [buffer.entry for buffer in self._changed_buffers(thorough=thorough)]
        if not self._freezes.is_local and not all(map(_NEEDS_GRADIENT, trainable)):
            entries.append(TensorEntry(_FREEZES, "int8", (len(self._freezes.places),), "buffer"))
        return [entry for entry in entries if entry.name not in self._copies]

    def undo(self) -> None:
        """Undo what the mini-batch has changed. For the pieces that the job shares, `read` must follow."""
        for owner, name, old in self._changed_numbers():
            owner.set(name, old)
        with torch.no_grad():
            for buffer in self._changed_buffers(thorough=False):
                buffer.read(None, keeps_changes=False)
        for buffer in self._buffers.values():
            buffer.version = buffer.tensor._version  # so that `read` keeps no write
        if not (self.keeps_changes or self._freezes.is_local):
            for parameter in self._was_trainable:
                parameter.requires_grad = True

    @torch.no_grad()
    def write(self) -> None:
        """Write the program state into the buffers that are sent with the gradient."""
        for name, copy in self._copies.items():
            if name in self._pieces:
                self._pieces[name].write(copy.first)

    def read(self) -> None:
        """Give the program the state that was loaded into those buffers."""
        for name, copy in self._copies.items():
            if name in self._pieces:
                with torch.no_grad():
                    self._pieces[name].read(copy.first, keeps_changes=self.keeps_changes)

    def _changed_numbers(self) -> Iterator[tuple[Owner, str, Any]]:
        for owner in self._watched or ():
            if not owner.is_local and not owner.is_as_recorded():
                for name, old in sorted(owner.changed_numbers().items()):
                    # Every worker sets a mode of its first mini-batch itself, and a script sets all modes.
                    if name != "training" or (self._batches > 1 and not self.keeps_changes):
                        yield owner, name, old
                # Such a name may say which adapter is not frozen, and stays local, so the freezes must too.
                if owner.selects_by_name and not all(map(_NEEDS_GRADIENT, self._was_trainable)):
                    self._freezes.is_local = True

    def _changed_buffers(self, *, thorough: bool) -> list[_Buffer]:
        unshared = (buffer for name, buffer in self._buffers.items() if name not in self._copies)
        return [buffer for buffer in unshared if buffer.has_changed(thorough=thorough)]

    def _start(self) -> list[Owner]:
        """Return the watched owners. The first call records the initial state, after a script's setup."""
        if self._watched is None:
            self._watched = []
            total_bytes = 0
            for buffer in sorted(self._buffers.values(), key=lambda buffer: buffer.tensor.nbytes):
                total_bytes += buffer.tensor.nbytes
                buffer.version = buffer.tensor._version
                if total_bytes <= COPIED_BUFFER_BYTES:
                    buffer.initial = buffer.tensor.detach().to("cpu", copy=True)
            for owner in self._owners.values():
                owner.record_start()
                owner.record()
                self._watched.append(owner)
        return self._watched

    def _find_buffers(self, places: Mapping[str, TensorRef]) -> Iterator[_Buffer]:
        """Yield the buffers that can be sent, and share no memory with the model's `state_dict()`."""
        storages = {place.first.untyped_storage().data_ptr() for place in places.values()}
        found: set[int] = set()
        for owner in self._owners.values():
            for name, tensor in owner.buffers().items():
                if not _can_be_sent(tensor) or owner.is_synchronized(name) or id(tensor) in found:
                    continue
                found.add(id(tensor))
                if tensor.untyped_storage().data_ptr() not in storages:
                    key = f"{UNSAVED_BUFFER_PREFIX}{owner.path}.{name}"
                    dtype: Any = DTYPE_NAMES[tensor.dtype]
                    yield _Buffer(owner, name, tensor, TensorEntry(key, dtype, tuple(tensor.shape), "buffer"))

    def _copy_of(self, entry: TensorEntry) -> TensorRef:
        """Return a buffer for `entry` with its initial value. An edited program may lack that piece."""
        piece = self._pieces.get(entry.name)
        copy = torch.zeros(entry.shape, dtype=DTYPES[entry.dtype], device="cpu")
        path, _, name = entry.name.removeprefix(NUMBER_PREFIX).rpartition(".")
        if isinstance(piece, _Buffer) and piece.entry != entry:
            del self._pieces[entry.name]
        elif isinstance(piece, _Buffer):
            initial = piece.tensor if piece.initial is None else piece.initial
            copy = copy.to(piece.tensor.device).copy_(initial.detach())
        elif piece is None and path in self._owners:
            value = self._owners[path].attributes.get(name, MISSING)
            self._pieces[entry.name] = _Number(self._owners[path], name, value, value)
        holder = nn.Module()
        holder.register_buffer("copy", copy)
        return TensorRef([(holder, "copy")], [entry.name], "buffer", copy, paths=[])


def _can_be_sent(tensor: Tensor | None) -> bool:
    if type(tensor) is not Tensor or tensor.layout is not torch.strided or tensor.is_nested:
        return False
    return (
        tensor.dtype in DTYPE_NAMES and tensor.numel() > 0 and not (tensor.is_meta or tensor.is_inference())
    )


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.detach().clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)
