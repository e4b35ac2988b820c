"""The Python state that the chief publishes with the parameters, so that a worker needs no history.

`training_step` may read the Trainer's counters, the learning rate, and attributes that hooks have changed.
"""

from collections.abc import Iterator
from typing import Any, Final

import msgspec
import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync_worker.chief.encoding import decode, encode
from backupsync_worker.integrations.lightning.user_hooks import training_callbacks

_CAPACITY: Final = 16 * 1024
_PLAIN: Final = frozenset({type(None), bool, int, float, str})
_INTERNAL: Final = frozenset(vars(nn.Module())) - {"training"} | {"_current_fx_name", "_trainer"}
_MISSING: Final = object()

Key = tuple[str, str]
"""The owner of an attribute, and its name."""


class PublishedState(msgspec.Struct, array_like=True):
    """The chief's state before the first batch of a step."""

    global_step: int
    epoch: int
    batch_idx: int
    total_batch_idx: int
    learning_rates: list[float]
    metrics: dict[str, float]
    trainable: list[bool]
    attributes: list[tuple[str, str, Any]]
    list_lengths: dict[str, int]
    """The length of each list of the module, by which workers learn that a hook has cleared it."""
    wants_outputs: bool


class ModelWithState(nn.Module):
    """What the job trains: the LightningModule, and a buffer that holds the published state."""

    state: Tensor

    def __init__(self, module: nn.Module, device: torch.device) -> None:
        super().__init__()
        self.module = module
        self.register_buffer("state", torch.zeros(_CAPACITY, dtype=torch.uint8, device=device))

    def write(self, state: PublishedState) -> None:
        """Store `state` for the next step. Raises ProgramError if it does not fit."""
        data = bytearray(encode(state))
        if len(data) > _CAPACITY:
            raise ProgramError(
                f"the logged metrics and the attributes that hooks have changed take {len(data)} bytes, but "
                f"only {_CAPACITY} can be sent to the workers; log fewer metrics, or keep large values in "
                "buffers"
            )
        self.state[: len(data)] = torch.frombuffer(data, dtype=torch.uint8)

    def read(self) -> PublishedState:
        """Return the state that came with the current parameters."""
        data = self.state.cpu().numpy().tobytes()
        state: PublishedState = decode(data, self.state.device, PublishedState)
        return state


class ChangedAttributes:
    """Finds the numbers, flags and strings of the model and the callbacks that have changed on the chief."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._initial = {key: comparable(value) for key, value in _attributes(trainer)}

    def mark(self, name: str) -> None:
        """Publish this attribute of the LightningModule from now on, whatever its value."""
        self._initial.pop(("", name), None)

    def collect(self) -> list[tuple[str, str, Any]]:
        """Return the owner, name and value of every attribute that has ever changed."""
        changed = []
        for key, value in _attributes(self._trainer):
            if self._initial.get(key, _MISSING) != comparable(value):
                self._initial.pop(key, None)
                changed.append((*key, value))
        return changed


def is_number(value: Any) -> bool:
    """Return whether `value` is a Python number other than a bool, or a tensor without dimensions."""
    if isinstance(value, Tensor):
        return value.dim() == 0
    return isinstance(value, int | float) and not isinstance(value, bool)


def is_published(value: Any) -> bool:
    """Return whether an attribute of the model with this value is sent to the workers when it changes."""
    return type(value) in _PLAIN or is_number(value)


def comparable(value: Any) -> Any:
    """Return the current value of an attribute, unaffected by later changes in place."""
    return value.item() if isinstance(value, Tensor) else value


def set_attributes(trainer: Any, attributes: list[tuple[str, str, Any]]) -> None:
    """Give a worker's model and callbacks the attributes that have changed on the chief."""
    owners = dict(_owners(trainer)) if attributes else {}
    for owner, name, value in attributes:
        if owner in owners:
            owners[owner][name] = value


def _owners(trainer: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    for path, module in trainer.lightning_module.named_modules():
        yield path, vars(module)
    if isinstance(hparams := trainer.lightning_module.hparams, dict):
        yield "/hparams", hparams
    seen: list[str] = []
    for callback in training_callbacks(trainer):
        seen.append(name := type(callback).__qualname__)
        yield f"/{name}/{seen.count(name)}", vars(callback)


def _attributes(trainer: Any) -> Iterator[tuple[Key, Any]]:
    for owner, members in _owners(trainer):
        own = {name: members[name] for name in members.keys() - _INTERNAL if isinstance(name, str)}
        if owner.startswith("/") and owner != "/hparams":
            # A callback's flags often say that it has created an object, which the workers may lack.
            own = {name: value for name, value in own.items() if is_number(value)}
        elif owner not in ("", "/hparams") and _keeps_tensors(members):
            # Its other attributes may describe a cache, which each process fills for itself.
            own = {name: value for name, value in own.items() if name == "training"}
        yield from (((owner, name), own[name]) for name in sorted(own) if is_published(own[name]))


def _keeps_tensors(members: dict[str, Any]) -> bool:
    """Return whether a submodule has tensors that are not synchronized, as every torchmetrics object may."""
    is_metric = "_update_count" in members
    return (
        is_metric
        or bool(members.get("_non_persistent_buffers_set"))
        or any(map(torch.is_tensor, members.values()))
    )
