"""All-reduces the gradients and buffers of a worker's processes with NCCL or Gloo."""

import math
import os
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from functools import reduce
from itertools import chain
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.protocol.wire.buffer_rules import is_averaged
from backupsync.protocol.wire.messages import LOCAL_PARAMETERS
from backupsync.protocol.wire.schema import NUMBER_PREFIX, Schema, union
from backupsync.reasons import Notice
from backupsync_worker.multiprocess.coordination import WorkerGroup, delay_connection_errors
from backupsync_worker.telemetry.logged_values import ProcessLog
from backupsync_worker.tensors.flat_model import FlatModel

_BUCKET_ELEMENTS: Final = 1 << 23
"""A bucket is all-reduced once it has this many elements. No tensor is split, so it can have more."""
_COLLECTIVE_TIMEOUT: Final = timedelta(days=7)
"""A timeout for collectives that never expires, because `wire.stallSeconds` detects hangs."""
_EQUAL_LOSSES: Final = 8
"""After this many equal losses in a row in all processes, they seem to read the same data."""
_SAME_DATA: Final = (
    reasons.SAME_MINI_BATCHES,
    "all processes of a worker have the same loss, so they seem to read the same data",
    "take the batches from session.batch(dataset), or choose the data by session.process, the process's "
    "index in its worker",
)


class AllReducer:
    """All-reduces tensors among a worker's processes with NCCL or Gloo.

    All processes must construct and call it together. It does not use torch's default process group:
    libraries that find one start their own collectives, which hang when a late gradient is abandoned or only
    one process evaluates.
    """

    def __init__(self, group: WorkerGroup, device: torch.device) -> None:
        self._group = group
        self._device = device
        distributed: Any = torch.distributed
        store = distributed.FileStore(group.memory.store.path, group.local_rank.processes)
        if device.type == "cuda":
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
            backend_class = distributed.ProcessGroupNCCL
            options = backend_class.Options()
        else:
            backend_class = distributed.ProcessGroupGloo
            options = backend_class._Options()
            options._devices = [backend_class.create_device(hostname="127.0.0.1")]
        options._timeout = _COLLECTIVE_TIMEOUT
        with delay_connection_errors():
            self._backend = backend_class(store, *group.local_rank, options)
        self._sum_in_place(torch.zeros(1, device=device))  # so that NCCL connects before the first ticket

    @torch.no_grad()
    def gradients(self, parameters: Sequence[nn.Parameter], factor: float) -> None:
        """Replace each `grad` by the sum of every process's `factor` times its own. Raises ProgramError."""
        for bucket in _buckets(parameters):
            members = parameters[bucket]
            flat = torch.cat([self._gradient(parameter) for parameter in members])
            self._sum_in_place(flat if factor == 1.0 else flat.mul_(factor))
            sums = torch.split(flat, [parameter.numel() for parameter in members])
            for parameter, summed in zip(members, sums, strict=True):
                parameter.grad = summed.view(parameter.shape).to(parameter.dtype)

    @torch.no_grad()
    def means(self, tensors: Sequence[Tensor], before: Sequence[Tensor | None], weight: int) -> list[Tensor]:
        """Average `tensors`, with `weight` for this process, where they are finite and not as `before`."""
        means = []
        for bucket in _buckets(tensors):
            members = tensors[bucket]
            # In float64, the mean of equal float32 values is exact.
            own = torch.cat([tensor.to(self._device).reshape(-1).double() for tensor in members])
            valid = torch.cat([mask.to(self._device) for mask in map(_valid_mask, members, before[bucket])])
            sums_and_weights = torch.stack([torch.where(valid, own, 0.0), valid.double()]).mul_(weight)
            self._sum_in_place(sums_and_weights)
            sums = sums_and_weights[0]
            weights = sums_and_weights[1]
            mean = torch.where(weights > 0, sums / weights, own)
            pieces = torch.split(mean, [t.numel() for t in members])
            means += [piece.view(t.shape).to(t.dtype) for t, piece in zip(members, pieces, strict=True)]
        return means

    def _gradient(self, parameter: nn.Parameter) -> Tensor:
        if parameter.device != self._device:
            fact = (
                f"must each use one device, but the process on {self._device} has a parameter on "
                f"{parameter.device}"
            )
            raise self._group.mismatch(fact, "keep the model on the device that attach() chose")
        gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
        if gradient.layout != torch.strided:
            raise ProgramError("a gradient is sparse; construct the embedding with sparse=False")
        return (gradient.float() if gradient.itemsize < 4 else gradient).reshape(-1)

    def _sum_in_place(self, flat: Tensor) -> None:
        with delay_connection_errors():
            self._backend.allreduce([flat]).wait()


def _valid_mask(tensor: Tensor, before: Tensor | None) -> Tensor:
    valid = tensor.isfinite()
    if before is not None:
        valid = valid & (tensor != before.to(tensor.device))
    return valid.reshape(-1)


def _buckets(tensors: Sequence[Tensor]) -> Iterator[slice]:
    begin = 0
    size = 0
    for end, tensor in enumerate(tensors, 1):
        size += tensor.numel()
        if size >= _BUCKET_ELEMENTS or end == len(tensors):
            yield slice(begin, end)
            begin = end
            size = 0


class PartialLoss(NamedTuple):
    """The loss of one process, or of all processes, on a mini-batch."""

    loss: float
    examples: int
    weight: float | None
    """The items that `loss` averages over. If None, `loss` is already scaled by its share of the examples."""
    left_out: int = 0  # the examples of skipped micro-batches
    has_left_out: bool = False


class GradientCombiner:
    """Combines the gradients and buffers of a worker's processes, which all create and call it together."""

    def __init__(
        self, group: WorkerGroup, flat: FlatModel, notice: Notice, length: Callable[[], int | None]
    ) -> None:
        """Check that all processes have the same model. `length` counts this one's mini-batches, if known."""
        self.group = group
        self._flat = flat
        self._notice = notice
        self._length = length
        for entries in group.all_gather("attach", flat.schema.entries):
            schema = Schema(entries)
            if schema.hash != flat.schema.hash:
                fact = f"have different models: {flat.schema.difference(schema)}"
                raise group.mismatch(fact, "build the same model in each process")
        if flat.local and flat.changes is not None:
            digest = flat.changes.local.digests()[LOCAL_PARAMETERS]
            if len(set(group.all_gather("attach", digest))) > 1:
                fact = "have loaded different frozen parameters"
                raise group.mismatch(fact, "load the same base model in each process")
        self._reducer = AllReducer(group, flat.device)
        self._equal_losses = 0

    def mini_batch(self, own: PartialLoss, *, handed_out: bool) -> PartialLoss:
        """All-reduce a gradient, and return the loss. Warn of equal ones unless data was `handed_out`."""
        gathered = self.group.all_gather("mini-batch", (own, self._length()))
        parts, lengths_or_none = zip(*gathered, strict=True)
        lengths = set(lengths_or_none) - {None}
        if len(lengths) > 1:
            fact = f"have datasets of different lengths, from {min(lengths)} to {max(lengths)} mini-batches"
            raise self.group.mismatch(
                fact,
                "give each process the same dataset, and make sure that none reads files that another is "
                "writing",
            )
        weights = [part.weight for part in parts if part.weight is not None]
        if weights and any(part.weight is None and part.left_out < part.examples for part in parts):
            fact = "disagree: some pass a weight with their loss and others do not"
            raise self.group.mismatch(fact, "pass a weight in every process")
        if not handed_out and own.loss and len(set(parts)) == 1:
            self._equal_losses += 1
        else:
            self._equal_losses = 0
        if self._equal_losses == _EQUAL_LOSSES:
            self._notice(*_SAME_DATA)
        examples = sum(part.examples for part in parts)
        left_out = sum(part.left_out for part in parts)
        if weights:
            total_weight = sum(weights) or 1
            factors = [(part.weight or 0) / total_weight for part in parts]
        else:  # each loss is already a share of the mean, so only the left-out examples need a correction
            kept_examples = examples - left_out
            factors = [1 + left_out / (kept_examples or 1)] * len(parts)
        self._agree_on_roles()
        self.gradients(factors[self.group.local_rank.process])
        return PartialLoss(
            sum(part.loss * factor for part, factor in zip(parts, factors, strict=True)),
            examples,
            math.fsum(weights) if weights else None,
            left_out,
            any(part.has_left_out for part in parts),
        )

    def gradients(self, factor: float) -> None:
        """Sum the gradients, each scaled by its `factor`. One that no process has stays None."""
        parameters = self._flat.trainable
        by_process = self.group.all_gather("sum", [parameter.grad is not None for parameter in parameters])
        used = [
            parameter
            for parameter, *has_gradient in zip(parameters, *by_process, strict=True)
            if any(has_gradient)
        ]
        self._reducer.gradients(used, factor)

    @torch.no_grad()
    def written(self, examples: int, log: ProcessLog) -> list[ProcessLog]:
        """Merge what the forward passes have written, weighted by `examples`, and gather every `log`."""
        self._agree_on_roles()
        flat = self._flat
        slots = {
            slot.entry.name: slot
            for slot in flat.schema.buffer_section
            if not slot.entry.name.startswith(NUMBER_PREFIX)  # those of process 0 count
        }
        current = {name: flat.tensors(slot)[0] for name, slot in slots.items()}
        counts = {name: int(self._changed(name, tensor).sum()) for name, tensor in current.items()}
        gathered = self.group.all_gather("buffers", (counts, log))
        averaged = []
        partial = []
        for name, slot in slots.items():
            by_process = [process_counts[name] for process_counts, _ in gathered]
            if any(by_process) and (slot.entry.role != "buffer" or is_averaged(slot.entry, by_process)):
                averaged.append(name)
            elif any(by_process[1:]):
                partial.append(name)
        before = [
            None if slots[name].entry.role == "buffer" else flat.loaded_values[name] for name in averaged
        ]
        means = self._reducer.means([current[name] for name in averaged], before, examples)
        firsts = self._first_changes({name: current[name] for name in partial})
        for name, value in zip([*averaged, *partial], [*means, *firsts], strict=True):
            for tensor in flat.tensors(slots[name]):
                tensor.copy_(value)
        return [process_log for _, process_log in gathered]

    def _changed(self, name: str, tensor: Tensor) -> Tensor:
        before = self._flat.loaded_values[name].to(tensor.device)
        if before.shape != tensor.shape:
            return torch.ones_like(tensor, dtype=torch.bool)
        return (tensor != before) & ~(tensor.isnan() & before.isnan())

    def _first_changes(self, buffers: dict[str, Tensor]) -> list[Tensor]:
        """Return the `buffers` on the CPU, with each element from the first process that has changed it."""
        if not buffers:
            return []
        changes = []
        for name, tensor in buffers.items():
            indices = self._changed(name, tensor).flatten().nonzero().flatten()
            values = tensor.flatten()[indices].view(torch.uint8)  # NumPy has no bfloat16
            changes.append((indices.cpu().numpy(), values.cpu().numpy()))
        merged = [tensor.to("cpu", copy=True).contiguous() for tensor in buffers.values()]
        for process_changes in reversed(self.group.all_gather("buffers", changes)):
            for tensor, (positions, data) in zip(merged, process_changes, strict=True):
                if len(positions):
                    tensor.view(-1)[torch.from_numpy(positions)] = torch.from_numpy(data).view(tensor.dtype)
        return merged

    def _agree_on_roles(self) -> None:
        """Agree on the tensors' roles, which differ once a process has unfrozen or written to one."""
        flat = self._flat
        if len(set(self.group.all_gather("roles", flat.schema.hash))) == 1:
            return
        schemas = [Schema(entries) for entries in self.group.all_gather("roles", flat.schema.entries)]
        shapes = {entry.name: (entry.dtype, entry.shape) for entry in flat.schema.entries}
        for entry in chain.from_iterable(schema.entries for schema in schemas):
            if shapes.setdefault(entry.name, (entry.dtype, entry.shape)) != (entry.dtype, entry.shape):
                fact = f"have different shapes for buffer {entry.name!r}"
                raise self.group.mismatch(fact, "register it with persistent=False")
        assert flat.changes is not None
        flat.changes.follow(reduce(union, schemas))
