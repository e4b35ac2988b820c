"""What a program changes of its model while it trains: told to the job, or refused by name.

Parameters thaw; forward passes write them (an averaged teacher, `Embedding(max_norm=)`, an initialisation by
the first batch); buffers take another shape. The job must know of each, or its next version would undo it.
"""

import logging
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec
from torch import Tensor, nn
from torch.nn.modules.module import (
    register_module_buffer_registration_hook,
    register_module_module_registration_hook,
    register_module_parameter_registration_hook,
)

from backupsync.errors import ProgramError
from backupsync.remarks.types import Notice
from backupsync.wire.messages import Role, TensorEntry
from backupsync.wire.parts import Parts
from backupsync.wire.roles import joint_role
from backupsync.wire.schema import FLOATING, Schema, Section, Slot
from backupsync_worker.tensors.afterwards import Afterwards
from backupsync_worker.tensors.device import Bytes
from backupsync_worker.tensors.loose import LooseBuffers
from backupsync_worker.tensors.noticing import WatchedParameters, Written
from backupsync_worker.tensors.places import DTYPE_NAMES
from backupsync_worker.tensors.strangers import Strangers

if TYPE_CHECKING:
    from backupsync_worker.tensors.flat_model import FlatModel

_NEEDS_GRADIENT: Final = attrgetter("requires_grad")
_RESHAPED_AT_MOST: Final = 16
"""Times that buffers take another shape: the job is laid out anew each time."""
_FOR_GOOD: Final = 6
"""Tickets in a row from which a frozen parameter is no turn of two networks that train against each other."""

_log = logging.getLogger(__name__)


class ModelWatch:
    """Looks at the model around every backward."""

    def __init__(self, flat: "FlatModel", *, steps: bool = False) -> None:
        """`steps`: the worker steps by itself, so whatever changes a trainable parameter travels anyway."""
        self._steps = steps
        self._owner = weakref.ref(flat)
        self._watch = WatchedParameters()
        self._strangers = Strangers()
        carried = [tensor for place in flat.places.values() for tensor in place.tensors()]
        self._loose = LooseBuffers(flat.model, {id(tensor) for tensor in carried})
        self._parameters = dict(flat.model.named_parameters())
        self._afterwards = Afterwards(self._watch)
        self.looks_on = False
        """A loop of the program's own may write to the model after its gradient has left."""
        self._absent: tuple[int, ...] = ()
        self._reshaped = self._frozen_for = 0
        self._replaced = False
        """The program has put a module in another's place, and may do it again."""
        self._modules = {id(module) for module in flat.model.modules()}
        self._made = False
        """A module of this model was given something since it was last looked at."""
        _tell_of_registrations(self)
        self._quiet: dict[Section, tuple[Sequence[Slot], list[Tensor]]] = {}
        """Parameters that the program is not known to write."""
        self.tell: Callable[[Schema], None] = lambda _: None
        """Called with the model's tensors when they have another role or shape than the job knows."""
        self.merge: Callable[[], None] = lambda: None
        """Called at the end of a mini-batch, to take in what the worker's other processes have written."""
        self.notice: Notice = partial(_log.warning, "%s: %s; %s")
        self.arranged()

    @property
    def _flat(self) -> "FlatModel":
        flat = self._owner()
        assert flat is not None, "it owns this"
        return flat

    def arranged(self) -> None:
        """Take note that the flat model has another layout."""
        flat = self._flat
        self._afterwards.arranged()
        self._untrained = {
            entry.name: flat.parameter(entry.name)
            for entry in flat.schema.entries
            if entry.role in ("frozen", "written") and entry.dtype in FLOATING
        }
        self._quiet = {
            "moving": self._tensors([slot for slot in flat.schema.moving if slot.entry.role == "trainable"]),
            "frozen": self._tensors(flat.schema.frozen),
        }
        for section, (slots, tensors) in self._quiet.items():
            names = (slot.entry.name for slot in slots)
            self._watch.arrange(section, dict(zip(names, tensors, strict=True)))

    def _tensors(self, slots: Sequence[Slot]) -> tuple[Sequence[Slot], list[Tensor]]:
        return slots, [self._flat.parameter(slot.entry.name) for slot in slots]

    def loaded(self, section: Section, source: Parts[Bytes]) -> None:
        """Take note of what has just been loaded; it stays as it is until the mini-batch ends."""
        if section == "frozen" or not self._steps:
            self._watch.load(section, *self._quiet[section], source)
        if section == "moving":
            self._afterwards.restore(self._flat)

    def before_ticket(self) -> None:
        """Tell of parameters that the program has frozen for good: the job cannot pass that on."""
        trainable = self._flat.trainable
        self._frozen_for = 0 if all(map(_NEEDS_GRADIENT, trainable)) else self._frozen_for + 1
        if self._frozen_for == _FOR_GOOD:
            slots = zip(self._flat.schema.gradient, trainable, strict=True)
            frozen = [slot.entry.name for slot, parameter in slots if not parameter.requires_grad]
            self.notice(
                "FrozenInOneWorker",
                f"the program has frozen {_few(frozen)} while training, which holds in that worker alone; a "
                "late worker skips iterations, and a new one begins with the model as it was made",
                "make sure that it freezes at every step from then on (`step >= 5`, not `== 5`)",
            )

    def before_backward(self, loss: Tensor, *, first: bool) -> None:
        """Let parameters that have thawed take part; `first`: of a mini-batch.

        Raises ProgramError for a loss that would train what is no part of the model.
        """
        if first:
            self._strangers.refuse(loss, self._flat.model.parameters(), self.notice)
        if any(map(_NEEDS_GRADIENT, self._untrained.values())):
            thawed = [name for name, parameter in self._untrained.items() if parameter.requires_grad]
            if written := self._watch.written_before_thawing():
                self._let_travel(written)
            _log.info("thawed, and trained from now on: %s", _few(thawed))
            self._grow({name: self._entry(name, "trainable") for name in thawed})

    def refuse_additions(self, absent: tuple[int, ...] | None = None) -> None:
        """Look whether the program has made parameters: no other worker would have the same.

        Asked when it may have, as when other parameters have no gradient (`absent`) than before. Raises
        ProgramError that names one; a frozen one may stand in the place of another.
        """
        if not (self._watch.thorough or self._replaced or self._made) and absent in (None, self._absent):
            return
        if self._made:
            self._modules, self._made = {id(module) for module in self._flat.model.modules()}, False
            self._loose.look_again()
        for path, parameter in self._flat.model.named_parameters():
            if (known := self._parameters.get(path)) is None:
                raise ProgramError(
                    f"parameter {path!r}: was made while training, so it would be neither trained nor saved; "
                    "make every layer in model()"
                )
            if known is not parameter:
                self._refuse_replacing(path, known, parameter)
                self._parameters[path], self._replaced = parameter, True
        if self._replaced:
            for place in self._flat.places.values():
                if place.role != "trainable":
                    place.look_up(self._flat.model)
            self.arranged()

    def settle(self, absent: tuple[int, ...]) -> None:
        """Let what the program has written travel; the end of a mini-batch, whose gradient is whole."""
        thorough = self._watch.thorough
        if self._absent != absent or self._made:
            self.refuse_additions(absent)
            self._absent = absent
        if written := self._watch.settle():
            self._let_travel(written)
        self._follow_shapes()
        self.merge()
        self._loose.settle()
        if self.looks_on:
            if self._steps:
                self._watch.remember("moving")
            self._afterwards.leave(self._flat, thorough=thorough)

    def follow(self, schema: Schema) -> None:
        """Take up the roles that another process of this worker has found."""
        if schema.hash != self._flat.schema.hash:
            self._grow({entry.name: entry for entry in schema.entries})

    def look_after_push(self) -> None:
        """Look at what the program has written since its gradient left, where it `looks_on`.

        Raises ProgramError for a trainable tensor.
        """
        if self.looks_on:
            self._afterwards.look(self._flat)

    def _let_travel(self, written: list[Written]) -> None:
        names = [each.name for each in written]
        _log.info("written by the program, and kept by the job from now on: %s", _few(names))
        floating = {e.name for e in self._flat.schema.entries if e.dtype in FLOATING}
        roles: dict[str, Role] = {name: "written" if name in floating else "buffer" for name in names}
        changed = {name: self._entry(name, role) for name, role in roles.items()}
        self._grow(changed, {each.name: each.before for each in written})

    def _follow_shapes(self) -> None:
        """Lay buffers that have taken another shape out by it, as observers of quantisation do at first."""
        changed = {}
        for slot in self._flat.schema.buffer_section:
            tensor = self._flat.tensors(slot)[0]
            if tensor.shape != slot.entry.shape or DTYPE_NAMES.get(tensor.dtype) != slot.entry.dtype:
                changed[slot.entry.name] = tensor
        if not changed:
            return
        self._reshaped += 1
        for name, tensor in changed.items():
            if self._reshaped > _RESHAPED_AT_MOST or tensor.dtype not in DTYPE_NAMES:
                raise ProgramError(
                    f"buffer {name!r}: became {tensor.dtype}{list(tensor.shape)} while training, once more; "
                    "its shape and element type must stay, or register it with persistent=False"
                )
        self._grow(
            {
                name: msgspec.structs.replace(
                    self._entry(name, "buffer"), dtype=DTYPE_NAMES[tensor.dtype], shape=tuple(tensor.shape)
                )
                for name, tensor in changed.items()
            }
        )

    def _entry(self, name: str, role: Role) -> TensorEntry:
        entry = next(entry for entry in self._flat.schema.entries if entry.name == name)
        return msgspec.structs.replace(entry, role=joint_role(entry.role, role))

    def _grow(self, changed: Mapping[str, TensorEntry], before: Mapping[str, Tensor] = {}) -> None:
        flat = self._flat
        clean = {**flat.clean, **before}
        flat.adopt(Schema(tuple(changed.get(entry.name, entry) for entry in flat.schema.entries)))
        flat.clean = {name: clean.get(name, now).to(now.device) for name, now in flat.clean.items()}
        self.tell(flat.schema)

    def _refuse_replacing(self, path: str, old: nn.Parameter, new: nn.Parameter) -> None:
        """Raise ProgramError unless a parameter that nobody trains stands in the place of another."""
        place = next(place for place in self._flat.places.values() if place.first is old)
        if place.role not in ("frozen", "written") or new.requires_grad or new.shape != old.shape:
            raise ProgramError(
                f"parameter {path!r}: was replaced by another while training; change it in place"
            )


def _tell_of_registrations(watch: ModelWatch) -> None:
    """Have torch tell `watch` of each parameter, buffer and module that any module is given."""
    told = weakref.ref(watch)

    def note(module: nn.Module, *_: object) -> None:
        if (alive := told()) is not None and id(module) in alive._modules:
            alive._made = True

    hooks = [
        register_module_parameter_registration_hook(note),
        register_module_buffer_registration_hook(note),
        register_module_module_registration_hook(note),
    ]
    for hook in hooks:
        weakref.finalize(watch, hook.remove)


def _few(names: list[str]) -> str:
    """Return names for a line of the log."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
