"""Serializes a job's state to named tensors and a JSON document, and restores it bit for bit."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

import msgspec
import torch

from backupsync import __version__
from backupsync.checkpoints.layout import STATE, state_key_prefix
from backupsync.checkpoints.shard_files import LATER_FORMATS
from backupsync.errors import CheckpointError
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import TRAINED, Schema
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.tensor_files import Tensors
from backupsync_aggregator.tensors.buffer_mean import BufferState
from backupsync_aggregator.tensors.flat_storage import DTYPES, copy_in
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_aggregator.tensors.optimizer_step import Scalars

FORMAT: Final = 1
PROGRAM_OPTIMIZER: Final = "program_optimizer"
"""The entry of a checkpoint's document that describes the optimizer, in a job whose program defines it."""
GROUP_STATE: Final = "optimizer_groups"
"""The entry with the state that the optimizer keeps in its parameter groups, if there is any."""
QUANTIZED: Final = "sent.moving"
"""The key of the moving section as the workers have it, which differs if transfers are compressed."""
_FROM_PROGRAM: Final = "Program.optimizer"


class SavedState(NamedTuple):
    """A job's state in the form of a checkpoint. Its tensors may be mapped from a file."""

    spec: JobSpec
    schema: Schema
    document: Mapping[str, Any]
    tensors: Mapping[str, torch.Tensor]

    @property
    def program_optimizer(self) -> OptimizerDescription | None:
        """The program's optimizer; None if the job uses the manifest's."""
        return program_optimizer_in(self.document)


def program_optimizer_in(document: Mapping[str, Any]) -> OptimizerDescription | None:
    """Return the program's optimizer from a checkpoint's metadata; None if its job used the manifest's."""
    described: OptimizerDescription | None = msgspec.convert(
        document.get(PROGRAM_OPTIMIZER), OptimizerDescription | None
    )
    return described


class CheckpointContents(NamedTuple):
    """What the aggregator writes into a checkpoint."""

    document: dict[str, Any]
    tensors: Tensors
    file: str = STATE
    """The name of the file in the checkpoint's folder to which the aggregator writes `tensors`."""
    written: Mapping[str, str] = {}
    """The SHA-256 (hex) of each file that a shard has already written."""


class StateCopy(Protocol):
    """A job's state as of one iteration, which another thread writes while training goes on."""

    @property
    def schema(self) -> Schema:
        """The names, shapes and dtypes of the model's tensors at the time of the copy."""

    def checkpoint(self, folder: str) -> CheckpointContents:
        """On the writing thread, have any shards write their files; return what is left to write."""

    def serve(self) -> bool:
        """On the event loop, briefly relay the shards' messages; return whether more calls are needed."""

    def release(self) -> None:
        """On the event loop, free the copy, and cancel a write that still needs to read it."""


@dataclass
class LocalCopy:
    """A copy of the job's state in the aggregator's own memory, from which a checkpoint is written."""

    schema: Schema
    contents: CheckpointContents

    def checkpoint(self, folder: str) -> CheckpointContents:  # noqa: ARG002
        """Return the copy, all of which is left to write."""
        return self.contents

    def serve(self) -> bool:
        """Return False, since no shard holds a copy."""
        return False

    def release(self) -> None:
        """Do nothing: the tensors are freed with this object."""


class RemoteState(Protocol):
    """A job's parameters and optimizer state that the shards hold, and that are fetched to be saved."""

    schema: Schema
    buffers: BufferState
    program_optimizer: OptimizerDescription | None

    @property
    def averaged(self) -> bool:
        """Whether the job keeps an exponential moving average (EMA) of the parameters."""

    def checkpoint(self, folder: str) -> CheckpointContents:
        """Have the shards write their files if all can, and return what the aggregator must write."""

    def copy(self, wake: Callable[[], None]) -> StateCopy | None:
        """Have the shards copy their state; None if one has no room now, as while it fills a mirror.

        The writing thread calls `wake` to make the event loop send its requests to the shards.
        """

    def state_dict(self, *, averaged: bool) -> Tensors:
        """Return the model's `state_dict` in its own dtypes; with `averaged`, that of its moving average."""


State = ModelState | RemoteState


def copy_of(state: State, wake: Callable[[], None]) -> StateCopy | None:
    """Copy the state between two updates, for a background write. See `RemoteState.copy`."""
    if isinstance(state, ModelState):
        return LocalCopy(state.schema, CheckpointContents(describe(state), copy_tensors(tensors_of(state))))
    return state.copy(wake)


def copy_tensors(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Return a checkpoint's named tensors, with a clone of each one that further training would change."""
    unchanging = (f"{state_key_prefix('frozen')}.", QUANTIZED)
    return {key: tensor if key.startswith(unchanging) else tensor.clone() for key, tensor in tensors.items()}


def contents_of(state: State | StateCopy, folder: str) -> CheckpointContents:
    """Return what the aggregator must write into `folder`, after any shards have written theirs."""
    if isinstance(state, ModelState):
        return CheckpointContents(describe(state), tensors_of(state))
    return state.checkpoint(folder)


def saved_from(state: ModelState) -> SavedState:
    """Return the model's and the optimizer's state in the form of a checkpoint, without copying tensors."""
    return SavedState(state.spec, state.schema, describe(state), tensors_of(state))


def tensors_of(state: ModelState) -> dict[str, torch.Tensor]:
    """Return every tensor by its key: `ROLE.NAME`, or `optimizer.PARAMETER_INDEX.KEY`."""
    schema = state.schema
    named, _ = state.optimizer_state()
    averages = state.average.views if state.average else []
    frozen = [slot.entry for slot in schema.frozen]
    return (
        _named("trainable", schema.trainable, state.masters.views)
        | _named("average", schema.trainable if averages else (), averages)
        | _named("buffer", schema.buffers, state.buffers.tensors())
        | _named("frozen", frozen, state.frozen_tensors())
        | {f"optimizer.{name}": tensor for name, tensor in named.items()}
        | ({QUANTIZED: copy_in(state.quantized.section())} if state.quantized else {})
    )


def optimizer_of(spec: JobSpec) -> str:
    """Return the optimizer's stored name. No manifest has a program's, so earlier versions refuse it."""
    if spec.central_optimizer is None:
        return _FROM_PROGRAM
    return spec.central_optimizer.name + (" (outer)" if spec.aggregation.steps > 1 else "")


def describe(state: ModelState) -> dict[str, Any]:
    """Return a checkpoint's JSON metadata: the schema, the update count and non-tensor optimizer state."""
    _, scalars = state.optimizer_state()
    document = build_document(
        state.spec, state.schema, state.program_optimizer, state.updates, state.earlier_schemas
    )
    return with_optimizer_state(document, scalars, state.group_state())


def with_optimizer_state(document: Mapping[str, Any], scalars: Scalars, groups: Scalars) -> dict[str, Any]:
    """Return a checkpoint's metadata with this state of the parameters that is not tensors, and of groups."""
    others = {key: value for key, value in document.items() if key != GROUP_STATE}
    return others | {"optimizer_scalars": scalars} | ({GROUP_STATE: groups} if groups else {})


def build_document(
    spec: JobSpec,
    schema: Schema,
    program_optimizer: OptimizerDescription | None,
    updates: int,
    earlier_schemas: Sequence[str] = (),
) -> dict[str, Any]:
    """Return a checkpoint's document without the optimizer's state. `earlier_schemas` are hashes."""
    document = {
        "format": FORMAT,
        "backupsync": __version__,
        "optimizer": optimizer_of(spec),
        "reference_workers": spec.reference_workers,
        "updates": updates,
        "schema_hash": schema.hash.hex(),
        "schema": msgspec.to_builtins(schema.entries),
        "optimizer_scalars": {},
    }
    if program_optimizer is not None:
        document[PROGRAM_OPTIMIZER] = msgspec.to_builtins(program_optimizer)
    return document | ({"earlier_schemas": list(earlier_schemas)} if earlier_schemas else {})


def checked(spec: JobSpec, document: Mapping[str, Any], tensors: Mapping[str, torch.Tensor]) -> SavedState:
    """Validate a document, and add its tensors. Raises CheckpointError for another format or optimizer."""
    spec = _with_reference(spec, document.get("reference_workers"))
    return SavedState(spec, _schema_of(spec, document), document, tensors)


def restore(spec: JobSpec, document: Mapping[str, Any], tensors: Mapping[str, torch.Tensor]) -> ModelState:
    """Rebuild the state from a checkpoint. Raises like `checked`.

    A newly enabled EMA starts from the current parameters, and a disabled one is dropped. `referenceWorkers`
    keeps its saved value unless the spec sets it, because scaling must not change the learning rate.
    """
    spec, written, *_ = checked(spec, document, tensors)
    moving = bytes(written.section_bytes(written.moving))
    frozen = bytes(written.section_bytes(written.frozen))
    state = ModelState.initial(written, spec, moving, frozen, program_optimizer_in(document))
    _fill(tensors, "trainable", written.trainable, state.masters.views)
    _fill(tensors, "buffer", written.buffers, state.buffers.tensors())
    _fill(tensors, "frozen", [slot.entry for slot in written.frozen], state.frozen_tensors())
    if state.average is not None:
        has_average = any(name.startswith("average.") for name in tensors)
        _fill(tensors, "average" if has_average else "trainable", written.trainable, state.average.views)
    named = {
        name.removeprefix("optimizer."): tensor.clone()
        for name, tensor in tensors.items()
        if name.startswith("optimizer.")
    }
    quantized = tensors[QUANTIZED].numpy().data if QUANTIZED in tensors else None
    state.restore(
        document["updates"], named, document["optimizer_scalars"], quantized, document.get(GROUP_STATE)
    )
    state.earlier_schemas = tuple(document.get("earlier_schemas", ()))
    return state


def _with_reference(spec: JobSpec, workers: int | None) -> JobSpec:
    training = spec.training
    if workers is None or training.reference_workers is not None:
        return spec
    return spec.model_copy(update={"training": training.model_copy(update={"reference_workers": workers})})


def _schema_of(spec: JobSpec, document: Mapping[str, Any]) -> Schema:
    if document.get("format") not in (FORMAT, *LATER_FORMATS):
        raise CheckpointError(
            f"checkpoint: has format {document.get('format')}, but this version reads formats {FORMAT} to "
            f"{max(LATER_FORMATS)}"
        )
    written = Schema(msgspec.convert(document["schema"], tuple[TensorEntry, ...]))
    wanted = optimizer_of(spec)
    if document["optimizer"] != wanted and _FROM_PROGRAM in (document["optimizer"], wanted):
        remedy = (
            "set spec.training.optimizer again"
            if wanted == _FROM_PROGRAM
            else "remove spec.training.optimizer"
        )
        raise CheckpointError(
            f"checkpoint: was written with {document['optimizer']}, but the job now uses {wanted}: {remedy}, "
            "or start a new job whose spec.checkpoint.from takes the weights"
        )
    if document["optimizer"] != wanted:
        field = "aggregation.outerOptimizer" if spec.aggregation.steps > 1 else "training.optimizer"
        raise CheckpointError(
            f"checkpoint: was written with optimizer {document['optimizer']}, but spec.{field}.name is "
            f"{wanted}: change it back, or set spec.checkpoint.path to a new directory"
        )
    return written


def _named(role: str, entries: Sequence[TensorEntry], tensors: list[torch.Tensor]) -> dict[str, torch.Tensor]:
    return {f"{role}.{entry.name}": tensor for entry, tensor in zip(entries, tensors, strict=True)}


def _fill(
    tensors: Mapping[str, torch.Tensor],
    role: str,
    entries: Sequence[TensorEntry],
    views: list[torch.Tensor],
) -> None:
    for entry, view in zip(entries, views, strict=True):
        view.copy_(saved_tensor(tensors, f"{role}.{entry.name}", entry.shape, view.dtype))


def saved_tensor(
    tensors: Mapping[str, torch.Tensor], key: str, shape: Sequence[int], dtype: torch.dtype | None = None
) -> torch.Tensor:
    """Return the tensor `key`. Raises CheckpointError if it is missing, or has another shape or dtype."""
    saved = tensors.get(key)
    if saved is None or tuple(saved.shape) != tuple(shape) or dtype not in (None, saved.dtype):
        raise CheckpointError(f"checkpoint: tensor {key} is missing, or has the wrong shape or dtype")
    return saved


def state_key(entry: TensorEntry) -> str:
    """Return the key of a model's tensor in a checkpoint."""
    return f"{state_key_prefix(entry.role)}.{entry.name}"


def state_dtype(entry: TensorEntry) -> torch.dtype:
    """Return the dtype in which a checkpoint stores a tensor: at least float32 for a trainable one."""
    own: torch.dtype = DTYPES[entry.dtype]
    return torch.float32 if entry.role in TRAINED and own is not torch.float64 else own
