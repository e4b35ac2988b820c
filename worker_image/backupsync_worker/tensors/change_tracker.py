"""Tracks how a program changes its model during training, and reports or rejects each change.

Programs unfreeze parameters, write them in forward (an EMA teacher, `Embedding(max_norm=)`, data-dependent
initialization), and reshape buffers. Unless the aggregator is told, its next update undoes the change.
"""

import logging
import weakref
from collections.abc import Callable, Mapping
from functools import cache, partial
from operator import attrgetter
from typing import Final

import msgspec
from torch import Tensor, nn
from torch.nn.modules.module import (
    register_module_buffer_registration_hook,
    register_module_module_registration_hook,
    register_module_parameter_registration_hook,
)

from backupsync.errors import ProgramError
from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.messages import Role, TensorEntry
from backupsync.protocol.wire.schema import FLOATING, Schema, Section, joint_role
from backupsync.reasons import Notice
from backupsync.runtime.patches import Patch
from backupsync_worker.tensors.device import Bytes
from backupsync_worker.tensors.local_parameters import LocalParameters
from backupsync_worker.tensors.model_checks import UnregisteredParameterCheck
from backupsync_worker.tensors.model_layout import DTYPE_NAMES, ModelLayout
from backupsync_worker.tensors.program_state import ProgramState
from backupsync_worker.tensors.write_detection import PostPushWrites, WatchedParameters

_NEEDS_GRADIENT: Final = attrgetter("requires_grad")
_MAX_RESHAPES: Final = 16
"""How often buffers may change their shape or dtype. Each change rebuilds the job's schema."""

_log = logging.getLogger(__name__)
_trackers: Final[list[weakref.ref["ChangeTracker"]]] = []


class ChangeTracker:
    """Notices when a program changes its model, such as by unfreezing or writing a parameter.

    `FlatModel` creates it. The training thread calls it after loading parameters from the aggregator, and
    around each backward pass. A change that it finds must either reach the aggregator or be reported to the
    user, because the next parameters would otherwise undo it silently.
    """

    def __init__(self, flat: ModelLayout, state: ProgramState, *, has_local_steps: bool = False) -> None:
        """With local steps, a worker sends the changes of its trainable parameters anyway."""
        self._has_local_steps = has_local_steps
        self._owner = weakref.ref(flat)
        self.watched = WatchedParameters()
        self.local = LocalParameters(flat.local)
        self._unregistered = UnregisteredParameterCheck()
        self._state = state
        self._parameters = dict(flat.model.named_parameters())
        self._post_push = PostPushWrites(self.watched)
        self.custom_loop = False
        """Whether the program has its own loop, and so may write to the model after a push."""
        self._absent: tuple[int, ...] = ()
        self._reshape_count = 0
        self._replaced = False
        """Whether a frozen parameter was ever replaced by a new object. Then every mini-batch is checked."""
        self._modules = {id(module) for module in flat.model.modules()}
        self._registered = False
        """Whether a parameter, buffer or submodule was registered since the last check."""
        _trackers.append(weakref.ref(self, _trackers.remove))
        _watch_registrations()
        self.on_schema_change: Callable[[Schema], None] = lambda _: None
        """Called when the program has unfrozen, written or reshaped a tensor."""
        self.merge: Callable[[], None] = lambda: None
        """Combines what the processes of a worker have written, at the end of a mini-batch."""
        self.notice: Notice = partial(_log.warning, "%s: %s; %s")
        self.on_layout_change()

    @property
    def _flat(self) -> ModelLayout:
        flat = self._owner()
        assert flat is not None, "the model was garbage-collected while its changes were still being tracked"
        return flat

    def on_layout_change(self) -> None:
        """Update which tensors are watched for writes, after the tensor layout or a module has changed."""
        flat = self._flat
        self._post_push.on_layout_change()
        self._untrained = {
            entry.name: flat.parameter(entry.name)
            for entry in flat.schema.entries
            if entry.role in ("frozen", "written") and entry.dtype in FLOATING
        }
        trainable = [slot for slot in flat.schema.moving if slot.entry.role == "trainable"]
        self.watched.watch("moving", [(slot, flat.parameter(slot.entry.name)) for slot in trainable])
        self.watched.watch("frozen", [(slot, flat.parameter(slot.entry.name)) for slot in flat.schema.frozen])

    def on_load(self, section: Section, source: ChunkedArray[Bytes]) -> None:
        """Watch a section that was just loaded. `source` must stay unchanged until the mini-batch ends."""
        if section == "frozen" or not self._has_local_steps:
            self.watched.load(section, source)
        if section == "moving":
            self._post_push.restore(self._flat)

    def before_backward(self, loss: Tensor, *, first: bool) -> None:
        """Start training newly unfrozen parameters, and refuse a loss that trains one outside the model."""
        if first:
            self._unregistered.check(loss, self._flat.model.parameters(), self.notice)
        if any(map(_NEEDS_GRADIENT, self._untrained.values())):
            unfrozen = [name for name, parameter in self._untrained.items() if parameter.requires_grad]
            if written := self.watched.compare("frozen"):  # before they stop being watched
                self._synchronize(written)
            _log.info("these parameters were unfrozen and are trained from now on: %s", _abbreviate(unfrozen))
            self._update_schema({name: self._entry(name, "trainable") for name in unfrozen})

    def check_new_parameters(self, absent: tuple[int, ...] | None = None) -> None:
        """Raise ProgramError if the program created a parameter, which other workers would not have.

        It checks only when that is likely, such as when `absent` has changed. A frozen parameter may be
        replaced.
        """
        absent_changed = absent is not None and absent != self._absent
        if not (self.watched.thorough or self._replaced or self._registered or absent_changed):
            return
        if self._registered:
            self._modules = {id(module) for module in self._flat.model.modules()}
            self._registered = False
        for path, parameter in self._flat.model.named_parameters():
            if (previous := self._parameters.get(path)) is None:
                raise ProgramError(
                    f"parameter {path!r}: was created during training, so it would be neither trained nor "
                    "saved; create every layer in model()"
                )
            if previous is not parameter:
                self._check_replacement(path, previous, parameter)
                self._parameters[path] = parameter
                self._replaced = True
        if self._replaced:
            for place in self._flat.places.values():
                if place.role != "trainable" and place.paths:  # program state has none
                    place.look_up(self._flat.model)
            self.on_layout_change()

    def settle(self, absent: tuple[int, ...]) -> None:
        """After a gradient, find the tensors that were written or reshaped, and share them from now on."""
        thorough = self.watched.thorough
        self.local.check(thorough=thorough)
        if self._absent != absent or self._registered:
            self.check_new_parameters(absent)
            self._absent = absent
        self._share(self.watched.settle(), thorough=thorough)
        self.merge()
        if self.custom_loop:
            if self._has_local_steps:
                self.watched.detectors["moving"].snapshot()
            self._post_push.snapshot(self._flat, thorough=thorough)

    def share_early(self, *, is_loaded: bool) -> None:
        """Like `settle`, but before forward. Unless `is_loaded`, trainable parameters are still arriving."""
        self.check_new_parameters()
        written = self.watched.find_written(("frozen", "moving") if is_loaded else ("frozen",))
        self._share(written, thorough=self.watched.thorough)

    def _share(self, written: dict[str, Tensor], *, thorough: bool) -> None:
        """Add the `written` parameters and all other changes to what is sent with the gradient."""
        if written:
            self._synchronize(written)
        self._update_shapes()
        if added := self._state.find_changes(self._flat.trainable, thorough=thorough):
            names = [entry.name.partition(":")[2] for entry in added]
            _log.info("the program changes this state, so all workers share it: %s", _abbreviate(names))
            self._update_schema({entry.name: entry for entry in added})
        self._state.write()

    def follow(self, schema: Schema) -> None:
        """Adopt the tensor layout of another process of this worker, such as one that unfroze a tensor."""
        if schema.hash != self._flat.schema.hash:
            self._adopt(schema)

    def check_after_push(self) -> None:
        """Check a custom loop's writes since its push. Raises ProgramError for a trainable parameter."""
        if self.custom_loop:
            self._post_push.check(self._flat)

    def _synchronize(self, written: dict[str, Tensor]) -> None:
        names = list(written)
        _log.info(
            "the program modifies these tensors, so they are synchronized between workers from now on: %s",
            _abbreviate(names),
        )
        floating = {entry.name for entry in self._flat.schema.entries if entry.dtype in FLOATING}
        roles: dict[str, Role] = {name: "written" if name in floating else "buffer" for name in names}
        changed = {name: self._entry(name, role) for name, role in roles.items()}
        self._update_schema(changed, written)

    def _update_shapes(self) -> None:
        """Update the schema for reshaped buffers, such as those of quantization observers."""
        changed = {}
        for slot in self._flat.schema.buffer_section:
            tensor = self._flat.tensors(slot)[0]
            if tensor.shape != slot.entry.shape or DTYPE_NAMES.get(tensor.dtype) != slot.entry.dtype:
                changed[slot.entry.name] = tensor
        if not changed:
            return
        self._reshape_count += 1
        for name, tensor in changed.items():
            if self._reshape_count > _MAX_RESHAPES or tensor.dtype not in DTYPE_NAMES:
                raise ProgramError(
                    f"buffer {name!r}: changed its shape or dtype too often during training, now to "
                    f"{tensor.dtype}{list(tensor.shape)}; keep its shape and dtype fixed, or register it "
                    "with persistent=False"
                )
        self._update_schema(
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

    def _update_schema(self, changed: Mapping[str, TensorEntry], before: Mapping[str, Tensor] = {}) -> None:
        entries = {entry.name: entry for entry in self._flat.schema.entries} | dict(changed)
        self._adopt(Schema(tuple(entries.values())), before)

    def _adopt(self, schema: Schema, before: Mapping[str, Tensor] = {}) -> None:
        flat = self._flat
        clean = {**flat.loaded_values, **before}
        flat.adopt(schema)
        flat.loaded_values = {
            name: clean.get(name, now).to(now.device) for name, now in flat.loaded_values.items()
        }
        self.on_schema_change(flat.schema)

    def _check_replacement(self, path: str, old: nn.Parameter, new: nn.Parameter) -> None:
        role = next((place.role for place in self._flat.places.values() if place.first is old), None)
        if role not in ("frozen", "written") or new.requires_grad or new.shape != old.shape:
            raise ProgramError(f"parameter {path!r}: was replaced during training; modify it in place")


def _on_registration(module: nn.Module, *_: object) -> None:
    """Tell each `ChangeTracker` that watches `module` that it has a new parameter, buffer or submodule."""
    for reference in tuple(_trackers):
        if (tracker := reference()) is not None and id(module) in tracker._modules:
            tracker._registered = True


@cache
def _watch_registrations() -> None:
    """The hooks are never removed, since a finalizer could remove one while torch iterates over them."""
    for register in (
        register_module_parameter_registration_hook,
        register_module_buffer_registration_hook,
        register_module_module_registration_hook,
    ):
        Patch.MODEL_CHANGES.add_hook(register, _on_registration)


def _abbreviate(names: list[str]) -> str:
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")
