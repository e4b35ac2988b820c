"""Estimates the peak memory of a job's aggregator and shards from the schema, before any tensor exists.

The estimate is for a cluster, so nothing is in shared memory. Mapped files do not count, because the kernel
can evict them. Sizes are in bytes. tests/client/local/test_peak_memory.py compares it with real processes.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import torch

from backupsync.analysis.memory_needs import MEBIBYTE, MemoryNeeds, ServerRole, server_template
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import ITEM_BYTES, Schema, elements
from backupsync.spec import JobSpec
from backupsync.spec.pods import list_at, value_at
from backupsync.spec.store_urls import is_store_url
from backupsync_aggregator.checkpoints.file_sizes import optimizer_state_bytes
from backupsync_aggregator.checkpoints.serialization import state_dtype
from backupsync_aggregator.store.sharded_model import divide
from backupsync_aggregator.tensors.compression import KEPT_DELTAS
from backupsync_aggregator.tensors.job_optimizer import job_optimizer, only_elementwise, only_from_torch

CPU_PROCESS_BYTES: Final = 192 * MEBIBYTE
"""A process without a model, with torch's CPU build: its 172Mi, and room for the code that is in use."""
GPU_PROCESS_BYTES: Final = 352 * MEBIBYTE
"""The same with a GPU build of torch, with which it takes 332Mi."""
OLDEST_GPU_PROCESS_BYTES: Final = 272 * MEBIBYTE
"""The same with the CUDA build of torch 2.6, which takes 82Mi less than that of 2.16."""
IMPORTED_CODE_BYTES: Final = 208 * MEBIBYTE
"""For importing another package's optimizer. torch's compiler, which its base class imports, takes 92Mi, timm
another 43Mi, and Transformers 70Mi.
"""
TRANSFER_BUFFER_BYTES: Final = 32 * MEBIBYTE
"""For the tensor pieces in flight between the aggregator and its shards, in one direction."""
PIECEWISE_STEP_BYTES: Final = 32 * MEBIBYTE
"""For a shard that updates slices on several threads, so that its peak varies from run to run."""
OBJECT_STORE_BYTES: Final = 192 * MEBIBYTE
"""For an object store's client library, and up to 150Mi of an upload."""
FRAGMENTATION: Final = 1.05
"""The allocator keeps freed blocks, and cannot always reuse them for blocks of another size."""
TINY_BYTES: Final = 80 * MEBIBYTE
"""No warning is needed for tensors that fit into the chart's 256Mi, beside the process's 172Mi."""
_ROUNDING_MEBIBYTES: Final = 16
_DELTAS: Final = KEPT_DELTAS + 1
"""One more compressed update is being computed."""
_WHOLE_TENSOR_COPIES: Final = 2
"""An optimizer that updates whole tensors needs the largest twice: for the mean and for the update."""


@dataclass(frozen=True, kw_only=True)
class _Sizes:
    """The bytes of each large allocation for the whole model or one shard's part; 0 if the job has none."""

    parameters: int
    """The bytes of the trainable tensors and the buffers, as workers receive them."""
    frozen: int
    gradients: int
    """The bytes of the incoming gradients, one from each worker."""
    mean: int
    """The mean gradient, which exists as a whole only if it is sent on to a mirror."""
    quantized: int
    """With compression, the copy of the parameters as workers have them."""
    deltas: int
    master_weights: int
    """The float32 copies that the optimizer updates in place of 16-bit parameters."""
    optimizer: int
    moving_average: int
    evaluated: int
    """The moving average that is being evaluated, and what `stopWhen` and `checkpoint.best` keep."""
    step_temporaries: int

    @property
    def state(self) -> int:
        """The bytes of the weights and optimizer state, as checkpointed or sent to a standby shard."""
        weights = self.parameters + self.frozen + self.master_weights + self.moving_average + self.quantized
        return weights + self.optimizer

    @property
    def mirrored(self) -> int:
        """The bytes that a mirror needs to step its own optimizer with its primary's mean gradient."""
        next_quantized = self.quantized
        return self.state + self.mean + next_quantized + self.deltas + self.evaluated + self.step_temporaries

    @property
    def served(self) -> int:
        """The bytes that the aggregator or a shard needs to train and serve workers."""
        still_sent_to_late_workers = self.parameters
        return self.mirrored + self.gradients + still_sent_to_late_workers

    @property
    def checkpoint_copies(self) -> int:
        """The extra bytes needed to write a checkpoint: copies of optimizer state and quantized weights."""
        return self.optimizer + self.quantized

    @property
    def background_checkpoint(self) -> int:
        """The bytes for serving while a copy of the state, without the frozen tensors, is written."""
        return self.served + self.checkpoint_copies + self.state - self.frozen

    @property
    def loading(self) -> int:
        """The peak bytes of a shard while it builds its state from the tensors that it has received."""
        received = self.state
        return received + self.state + self.parameters


def estimate_memory(
    spec: JobSpec,
    schema: Schema,
    workers: int,
    mirrors_per_shard: int = 1,
    program_optimizer: OptimizerDescription | None = None,
) -> MemoryNeeds:
    """Estimate the pods' peak memory for N + b `workers`, also in a checkpoint or a shard's replacement."""
    optimizer = job_optimizer(spec, schema, program_optimizer)
    optimizer_bytes = _optimizer_bytes_per_element(spec, schema, program_optimizer)
    whole = _sizes(spec, schema, workers, optimizer, optimizer_bytes)
    shards = spec.aggregation.shard_replicas
    aggregator = _aggregator_peak(spec, schema, whole, workers)
    code = 0 if only_from_torch(optimizer) else IMPORTED_CODE_BYTES
    if not shards:
        return MemoryNeeds(
            aggregator_mebibytes=_with_process(spec, aggregator, code), is_tiny=aggregator <= TINY_BYTES
        )
    partition = divide(optimizer, schema, shards, allow_empty=True)
    parts = [_sizes(spec, part, workers, optimizer, optimizer_bytes) for part in partition.parts]
    shard = _shard_peak(spec, parts, mirrors_per_shard)
    step_reserve = _step_reserve(spec, parts) if only_elementwise(optimizer) else 0
    return MemoryNeeds(
        aggregator_mebibytes=_with_process(spec, aggregator, 2 * TRANSFER_BUFFER_BYTES + code),
        shard_mebibytes=_with_process(spec, shard, TRANSFER_BUFFER_BYTES + step_reserve + code),
        shards=shards,
        is_tiny=max(aggregator, shard) <= TINY_BYTES,
    )


def copy_fits(
    spec: JobSpec, schema: Schema, workers: int, program_optimizer: OptimizerDescription | None = None
) -> bool:
    """Return whether the estimated peak leaves room for a copy of the state, for background writes."""
    shards = spec.aggregation.shard_replicas
    if shards and spec.has_mirrors:  # a shard has room to fill a mirror from such a copy
        return True
    # Otherwise only a mostly frozen model may have room, because its memory peaks while it is loaded.
    if schema.section_bytes(schema.frozen) <= schema.section_bytes(schema.moving):
        return False
    optimizer = job_optimizer(spec, schema, program_optimizer)
    optimizer_bytes = _optimizer_bytes_per_element(spec, schema, program_optimizer)
    if not shards:
        whole = _sizes(spec, schema, workers, optimizer, optimizer_bytes)
        buffers = workers * schema.section_bytes(schema.buffer_section)
        return whole.background_checkpoint + buffers <= _loading_in_process(whole)
    partition = divide(optimizer, schema, shards, allow_empty=True)
    parts = [_sizes(spec, part, workers, optimizer, optimizer_bytes) for part in partition.parts]
    return all(part.background_checkpoint <= part.loading for part in parts)


def _loading_in_process(whole: _Sizes) -> int:
    """Return the peak bytes of an aggregator without shards while it loads a worker's initial model."""
    received = 2 * (whole.parameters + whole.frozen)  # the chunks, and their concatenation
    return received + whole.state - whole.optimizer + 2 * whole.parameters


def _aggregator_peak(spec: JobSpec, schema: Schema, whole: _Sizes, workers: int) -> int:
    model = whole.parameters + whole.frozen
    has_shards = spec.aggregation.shard_replicas > 0
    buffers = schema.section_bytes(schema.buffer_section)
    if has_shards:
        loading = 0
        training = 3 * buffers  # the current ones, the published ones and their mean
    else:
        loading = _loading_in_process(whole)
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
    """Return the most bytes that a shard may need. Depending on the nodes, any may get the largest parts."""
    largest, second, *others = sorted(parts, key=lambda part: part.served, reverse=True)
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
    if spec.has_mirrors:
        return PIECEWISE_STEP_BYTES
    # The peak includes a checkpoint's copies, which are freed before the next step.
    largest = max(parts, key=lambda part: part.served)
    return max(0, PIECEWISE_STEP_BYTES - largest.checkpoint_copies)


def _sizes(
    spec: JobSpec,
    schema: Schema,
    workers: int,
    optimizer: OptimizerDescription,
    optimizer_bytes: Mapping[str, float],
) -> _Sizes:
    wire = spec.aggregation.wire
    parameters = schema.section_bytes(schema.moving)
    gradient = schema.gradient_elements * schema.gradient_item_bytes(wire)
    mean = max(gradient, schema.gradient_elements * ITEM_BYTES["float32"])
    delta = schema.gradient_elements if wire.packs else gradient
    stepped = schema.trainable
    has_average = spec.training.ema_decay is not None
    largest_tensor = max((_master_bytes([entry]) for entry in stepped), default=0)
    whole_tensor_copies = 0 if only_elementwise(optimizer) else _WHOLE_TENSOR_COPIES
    kept_mean = _master_bytes(stepped) if optimizer.couples_tensors else 0
    return _Sizes(
        parameters=parameters,
        frozen=schema.section_bytes(schema.frozen),
        gradients=workers * gradient,
        mean=mean if spec.has_mirrors else 0,
        quantized=parameters if wire.compresses else 0,
        deltas=_DELTAS * delta if wire.compresses else 0,
        master_weights=_master_bytes(entry for entry in stepped if entry.dtype in ("bfloat16", "float16")),
        optimizer=round(sum(elements(entry) * optimizer_bytes[entry.name] for entry in stepped)),
        moving_average=_master_bytes(stepped) if has_average else 0,
        evaluated=parameters * (has_average + bool(spec.watched_metrics)),
        step_temporaries=whole_tensor_copies * largest_tensor + kept_mean,
    )


def _master_bytes(entries: Iterable[TensorEntry]) -> int:
    return sum(elements(entry) * state_dtype(entry).itemsize for entry in entries)


def _optimizer_bytes_per_element(
    spec: JobSpec, schema: Schema, program_optimizer: OptimizerDescription | None
) -> dict[str, float]:
    """Return each trainable tensor's bytes of optimizer state per element, which hold for slices too."""
    sizes = optimizer_state_bytes(spec, schema, program_optimizer)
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


def _with_process(spec: JobSpec, tensor_bytes: int, other_bytes: int) -> int:
    """Return the MiB of a process. Its overhead is assumed, so that every run gives the same value."""
    total = _process_bytes() + other_bytes + FRAGMENTATION * tensor_bytes
    if spec.store_urls:
        total += OBJECT_STORE_BYTES
    return math.ceil(total / MEBIBYTE / _ROUNDING_MEBIBYTES) * _ROUNDING_MEBIBYTES
