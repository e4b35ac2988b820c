"""Estimates the peak memory of a job's aggregator and shards from the schema, before any tensor exists.

The estimate is for a cluster, so nothing is in shared memory. Mapped files do not count, because the kernel
can evict them. Sizes are in bytes. tests/client/local/test_peak_memory.py compares it with real processes.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import torch

from backupsync.memory_needs import MEBIBYTE, MemoryNeeds, ServerRole, server_template
from backupsync.spec import JobSpec
from backupsync.spec.pods import list_at, value_at
from backupsync.spec.store_urls import is_store_url
from backupsync.spec.training import steps_elementwise
from backupsync.wire.messages import TensorEntry
from backupsync.wire.schema import ITEM_BYTES, Schema, elements
from backupsync_aggregator.checkpoints.file_sizes import optimizer_state_bytes
from backupsync_aggregator.checkpoints.serialization import state_dtype
from backupsync_aggregator.store.sharded_model import divide

CPU_PROCESS_BYTES: Final = 192 * MEBIBYTE
"""A process without a model: 172Mi with torch's CPU build, and room for the code that is in use."""
GPU_PROCESS_BYTES: Final = 352 * MEBIBYTE
"""The same with a build for GPUs, which takes 332Mi."""
OLDEST_GPU_PROCESS_BYTES: Final = 272 * MEBIBYTE
"""The CUDA build of torch 2.6 takes 82Mi less than that of 2.16. Other versions get the larger value."""
TRANSFER_BUFFER_BYTES: Final = 32 * MEBIBYTE
"""The pieces that are in flight to or from shards. The aggregator both receives and sends that much."""
PIECEWISE_STEP_BYTES: Final = 32 * MEBIBYTE
"""A reserve for a shard that steps in pieces on several threads, whose peak varies from run to run."""
OBJECT_STORE_BYTES: Final = 192 * MEBIBYTE
"""The store's client library, and up to 150Mi of an upload."""
FRAGMENTATION: Final = 1.05
"""The allocator keeps freed blocks, and cannot always reuse them for blocks of another size."""
TINY_BYTES: Final = 80 * MEBIBYTE
"""Tensors of this size fit into the chart's request of 256Mi, beside the process's 172Mi."""
_ROUNDING_MEBIBYTES: Final = 16
_KEPT_DELTAS: Final = 4
"""With compression, the three for workers that are behind, and the one being computed."""
_WHOLE_TENSOR_COPIES: Final = 2
"""An optimizer that cannot step in pieces needs a whole tensor's mean and its update."""


@dataclass(frozen=True, kw_only=True)
class _Sizes:
    """The large buffers for one part of the model, or for all of it. Those that a job lacks are 0."""

    parameters: int
    """The trainable tensors and the buffers, as workers receive them."""
    frozen: int
    gradients: int
    """One from each worker."""
    mean: int
    """It exists as a whole only if it is sent to a mirror or a chief."""
    quantized: int
    """With compression, the workers' copy of the parameters."""
    deltas: int
    master_weights: int
    """Only of tensors with fewer than 32 bits; the others are stepped in place."""
    optimizer: int
    moving_average: int
    evaluated: int
    """The moving average that an evaluation receives, and the parameters kept in case they are the best."""
    step_temporaries: int

    @property
    def state(self) -> int:
        """What a checkpoint or a new mirror is made from."""
        weights = self.parameters + self.frozen + self.master_weights + self.moving_average + self.quantized
        return weights + self.optimizer

    @property
    def mirrored(self) -> int:
        """A part that is stepped with another shard's mean."""
        next_quantized = self.quantized
        return self.state + self.mean + next_quantized + self.deltas + self.evaluated + self.step_temporaries

    @property
    def served(self) -> int:
        """A part that workers use."""
        still_sent_to_late_workers = self.parameters
        return self.mirrored + self.gradients + still_sent_to_late_workers

    @property
    def checkpoint_copies(self) -> int:
        """A checkpoint joins the pieces of the optimizer's state and of the quantized parameters."""
        return self.optimizer + self.quantized

    @property
    def loading(self) -> int:
        """A shard's part while it is built from the tensors that were received."""
        received = self.state
        return received + self.state + self.parameters


def estimate_memory(spec: JobSpec, schema: Schema, workers: int, mirrors_per_shard: int = 1) -> MemoryNeeds:
    """Return what the pods need with `workers` workers in all, including a checkpoint and a replacement."""
    optimizer_bytes = _optimizer_bytes_per_element(spec, schema)
    whole = _sizes(spec, schema, workers, optimizer_bytes)
    shards = spec.aggregation.shard_replicas
    aggregator = _aggregator_peak(spec, schema, whole, workers)
    if not shards:
        return MemoryNeeds(
            aggregator_mebibytes=_with_process(spec, aggregator), is_tiny=aggregator <= TINY_BYTES
        )
    partition = divide(spec, schema, shards, allow_empty=True)
    parts = [_sizes(spec, part, workers, optimizer_bytes) for part in partition.parts]
    shard = _shard_peak(spec, parts, mirrors_per_shard)
    step_reserve = _step_reserve(spec, parts)
    directions = 1 if spec.has_chief else 2  # the peak already includes all that it sends for a chief
    return MemoryNeeds(
        aggregator_mebibytes=_with_process(spec, aggregator, directions * TRANSFER_BUFFER_BYTES),
        shard_mebibytes=_with_process(spec, shard, TRANSFER_BUFFER_BYTES + step_reserve),
        shards=shards,
        is_tiny=max(aggregator, shard) <= TINY_BYTES,
    )


def _aggregator_peak(spec: JobSpec, schema: Schema, whole: _Sizes, workers: int) -> int:
    model = whole.parameters + whole.frozen
    has_shards = spec.aggregation.shard_replicas > 0
    buffers = schema.section_bytes(schema.buffer_section)
    if has_shards:
        loading = model if spec.has_chief else 0  # unlike a worker, a chief sends without pausing
        training = loading + 3 * buffers  # the current ones, the published ones and their mean
    elif spec.has_chief:
        loading = model + whole.state
        training = whole.served
    else:
        received = 2 * model  # the chunks, and their concatenation
        loading = received + whole.state - whole.optimizer + 2 * whole.parameters
        if spec.training.init_from or spec.checkpoint.from_:
            loading += whole.state  # it is built beside the state from the worker's weights
        training = whole.served + whole.checkpoint_copies
    if spec.training.init_from and ".safetensors" not in spec.training.init_from:
        loading += model  # a file of torch.save is not mapped
    peak = max(loading, training + workers * buffers)
    writes_to_tmp = has_shards or is_store_url(spec.checkpoint.path)
    if writes_to_tmp and _has_tmp_in_memory(spec, "aggregator"):
        peak += whole.state
    return peak


def _shard_peak(spec: JobSpec, parts: list[_Sizes], mirrors_per_shard: int) -> int:
    """Any shard may get the largest parts, as the placement of mirrors depends on the nodes."""
    largest, second, *others = sorted(parts, key=lambda part: part.served, reverse=True)
    if spec.has_chief:
        return largest.served + second.served + largest.frozen  # the last is queued while a part is filled
    if spec.has_mirrors:
        copy_in_transit = largest.state
        sent_without_a_copy = largest.frozen
        survivor = largest.served + second.served + copy_in_transit - sent_without_a_copy
        replacement = largest.loading + second.served + copy_in_transit
        further_mirrors = sum(part.mirrored for part in others[: mirrors_per_shard - 1])
        peak = max(survivor, replacement) + further_mirrors
    else:
        peak = max(largest.served + largest.checkpoint_copies, largest.loading)
    if is_store_url(spec.checkpoint.path) and _has_tmp_in_memory(spec, "shard"):
        peak += largest.state
    return peak


def _step_reserve(spec: JobSpec, parts: list[_Sizes]) -> int:
    if spec.has_chief or not steps_elementwise(spec.central_optimizer):
        return 0
    if spec.has_mirrors:
        return PIECEWISE_STEP_BYTES
    # The peak includes a checkpoint's copies, which are freed before the next step.
    largest = max(parts, key=lambda part: part.served)
    return max(0, PIECEWISE_STEP_BYTES - largest.checkpoint_copies)


def _sizes(spec: JobSpec, schema: Schema, workers: int, optimizer_bytes: Mapping[str, float]) -> _Sizes:
    wire = spec.aggregation.wire
    parameters = schema.section_bytes(schema.moving)
    gradient = schema.gradient_elements * ITEM_BYTES[wire.gradient_dtype]
    mean = max(gradient, schema.gradient_elements * ITEM_BYTES["float32"])
    delta = schema.gradient_elements if wire.packs else gradient
    stepped = () if spec.has_chief else schema.trainable
    has_average = spec.training.ema_decay is not None
    largest_tensor = max((_master_bytes([entry]) for entry in stepped), default=0)
    whole_tensor_copies = 0 if steps_elementwise(spec.central_optimizer) else _WHOLE_TENSOR_COPIES
    return _Sizes(
        parameters=parameters,
        frozen=schema.section_bytes(schema.frozen),
        gradients=workers * gradient,
        mean=mean if spec.has_mirrors or spec.has_chief else 0,
        quantized=parameters if wire.compresses else 0,
        deltas=_KEPT_DELTAS * delta if wire.compresses else 0,
        master_weights=_master_bytes(entry for entry in stepped if entry.dtype in ("bfloat16", "float16")),
        optimizer=round(sum(elements(entry) * optimizer_bytes[entry.name] for entry in stepped)),
        moving_average=_master_bytes(stepped) if has_average else 0,
        evaluated=parameters * (has_average + (spec.checkpoint.best is not None)),
        step_temporaries=whole_tensor_copies * largest_tensor,
    )


def _master_bytes(entries: Iterable[TensorEntry]) -> int:
    return sum(elements(entry) * state_dtype(entry).itemsize for entry in entries)


def _optimizer_bytes_per_element(spec: JobSpec, schema: Schema) -> dict[str, float]:
    """Return it by tensor, so that it also holds for a slice."""
    if spec.has_chief:
        return {}
    sizes = optimizer_state_bytes(spec, schema)
    return {entry.name: sizes[entry.name] / max(1, elements(entry)) for entry in schema.trainable}


def _has_tmp_in_memory(spec: JobSpec, role: ServerRole) -> bool:
    """Whether the role's template mounts a tmpfs at /tmp. The operator's own /tmp is on disk."""
    pod = value_at(server_template(spec, role), "spec")
    in_memory = [
        value_at(volume, "name")
        for volume in list_at(pod, "volumes")
        if value_at(volume, "emptyDir", "medium") == "Memory"
    ]
    return any(
        value_at(mount, "name") in in_memory and value_at(mount, "mountPath") in ("/tmp", "/tmp/")  # noqa: S108
        for container in list_at(pod, "containers")
        if value_at(container, "name") == role
        for mount in list_at(container, "volumeMounts")
    )


def _process_bytes() -> int:
    if torch.version.cuda and torch.__version__.startswith("2.6."):
        return OLDEST_GPU_PROCESS_BYTES
    return GPU_PROCESS_BYTES if torch.version.cuda or torch.version.hip else CPU_PROCESS_BYTES


def _with_process(spec: JobSpec, tensor_bytes: int, buffer_bytes: int = 0) -> int:
    """Return the mebibytes of a whole process. Nothing is measured, so every run gives the same value."""
    total = _process_bytes() + buffer_bytes + FRAGMENTATION * tensor_bytes
    if spec.addresses:
        total += OBJECT_STORE_BYTES
    return math.ceil(total / MEBIBYTE / _ROUNDING_MEBIBYTES) * _ROUNDING_MEBIBYTES
