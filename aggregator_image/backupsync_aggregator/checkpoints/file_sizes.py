"""Computes the sizes of a job's checkpoints and models from its schema, before any of them exists."""

import json
import math
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import ITEM_BYTES, Schema, elements
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.serialization import (
    PROGRAM_OPTIMIZER,
    QUANTIZED,
    state_dtype,
    state_key,
)
from backupsync_aggregator.checkpoints.space import FileSizes
from backupsync_aggregator.checkpoints.tensor_files import Tensors
from backupsync_aggregator.tensors.job_optimizer import job_optimizer
from backupsync_aggregator.tensors.learning_rate import LearningRate
from backupsync_aggregator.tensors.optimizer_trial import full_bytes, trial_states

_BLOCK_BYTES: Final = 4096
"""The assumed size of a block. A file system rounds each file up to whole blocks, and a folder takes one."""
_DESCRIPTION_BYTES: Final = 160
"""The bytes assumed for a tensor's dtype, shape and offsets in a header or document, without its name."""
_PROGRESS_BYTES: Final = 16 * 1024
"""The bytes assumed for the progress: the position in the data, the counters and recent step times."""
_PROGRESS_BYTES_PER_WORKER: Final = 5 * 1024
_ASSUMED_COPIES: Final = 2
"""The state assumed for an optimizer that does not run on stand-ins, in copies of the weights: Adam's."""


class _Tensor(NamedTuple):
    name: str
    size: int


def file_sizes(
    spec: JobSpec, schema: Schema, program_optimizer: OptimizerDescription | None = None
) -> FileSizes:
    """Return upper bounds for a job's files. Its optimizer must have been checked against the model."""
    weights = list(_weights(spec, schema))
    model = _model_bytes(
        _Tensor(name, elements(entry) * ITEM_BYTES[entry.dtype])
        for entry in schema.entries
        for name in (entry.name, *entry.aliases)
    )
    state = _optimizer_state(spec, schema, program_optimizer)
    first_state = _optimizer_state(spec, schema, program_optimizer, step=False)
    description = 0
    if program_optimizer is not None:
        description = len(json.dumps({PROGRAM_OPTIMIZER: msgspec.to_builtins(program_optimizer)}, indent=1))
    return FileSizes(
        checkpoint=_checkpoint_bytes(spec, schema, [*weights, *state]) + description,
        first_checkpoint=_checkpoint_bytes(spec, schema, [*weights, *first_state]) + description,
        model=model if spec.training.ema_decay is None else 2 * model,
        best=0 if spec.checkpoint.best is None else model,
    )


def optimizer_state_bytes(
    spec: JobSpec, schema: Schema, program_optimizer: OptimizerDescription | None
) -> dict[str, int]:
    """Return the bytes of optimizer state for each trainable tensor, by the tensor's name."""
    sizes = {entry.name: 0 for entry in schema.trainable}
    for tensor in _optimizer_state(spec, schema, program_optimizer):
        _, position, _ = tensor.name.split(".", 2)
        sizes[schema.trainable[int(position)].name] += tensor.size
    return sizes


def weights_file_bytes(tensors: Tensors) -> int:
    """Return an upper bound for the bytes that a safetensors file with these tensors takes on disk."""
    return _model_bytes(
        _Tensor(name, math.prod(tensor.shape) * tensor.dtype.itemsize) for name, tensor in tensors.items()
    )


def _model_bytes(tensors: Iterable[_Tensor]) -> int:
    contents = sum(tensor.size + _description_bytes(tensor.name) for tensor in tensors)
    return contents + 2 * _BLOCK_BYTES  # it is prepared in a folder


def _checkpoint_bytes(spec: JobSpec, schema: Schema, tensors: list[_Tensor]) -> int:
    shards = spec.aggregation.shard_replicas
    # Shards that write their own files each describe their slice, and the document lists all slices.
    descriptions = 1 + 2 * shards
    contents = sum(tensor.size + descriptions * _description_bytes(tensor.name) for tensor in tensors)
    document = _PROGRESS_BYTES + _PROGRESS_BYTES_PER_WORKER * spec.aggregation.total
    document += sum(
        _description_bytes(name) for entry in schema.entries for name in (entry.name, *entry.aliases)
    )
    files = 4 + shards  # the folder, the state, the document and the checksums
    return contents + document + files * _BLOCK_BYTES


def _description_bytes(name: str) -> int:
    return len(name.encode("unicode_escape")) + _DESCRIPTION_BYTES


def _weights(spec: JobSpec, schema: Schema) -> Iterator[_Tensor]:
    for entry in schema.entries:
        yield _Tensor(state_key(entry), _state_bytes(entry))
    if spec.training.ema_decay is not None:
        for entry in schema.trainable:
            yield _Tensor(f"average.{entry.name}", _state_bytes(entry))
    if spec.aggregation.wire.compresses:
        yield _Tensor(QUANTIZED, schema.section_bytes(schema.moving))


def _state_bytes(entry: TensorEntry) -> int:
    return elements(entry) * state_dtype(entry).itemsize


def _optimizer_state(
    spec: JobSpec, schema: Schema, program_optimizer: OptimizerDescription | None, *, step: bool = True
) -> Iterator[_Tensor]:
    """Yield the optimizer's state without allocating it. Most of it exists only after a `step`."""
    scheduled: tuple[dict[str, Any], ...] = ()
    if spec.aggregation.steps == 1:  # a momentum schedule determines which state exists
        scheduled = LearningRate(spec.training, spec.reference_workers, 1, program_optimizer).at(0, 1).groups
    optimizer = job_optimizer(spec, schema, program_optimizer)
    states = trial_states(optimizer, schema.trainable, scheduled, step=step)
    for position, entry in enumerate(schema.trainable):
        if states is None:
            yield _Tensor(f"optimizer.{position}.state", _ASSUMED_COPIES * _state_bytes(entry))
            continue
        for key, value in states[position].items():
            yield _Tensor(f"optimizer.{position}.{key}", full_bytes(value, entry))
