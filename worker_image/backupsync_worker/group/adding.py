"""Sums over a worker's processes, by nccl or gloo.

The process group is not torch's default one. Libraries that find that would begin collectives of their own,
which hang once a ticket is given up, or where one process evaluates.
"""

import os
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, Final

import torch
from torch import Tensor, nn

from backupsync.errors import BackupSyncError, ProgramError
from backupsync_worker.group.meeting import WorkerGroup, cause_first, unlike
from backupsync_worker.seat import ProcessSeat
from backupsync_worker.tensors.device import resolve_device

_BUCKET: Final = 1 << 23
"""Elements that are added up at once, unless one tensor has more."""
_NEVER: Final = timedelta(days=7)
"""Who hangs is found by `wire.stallSeconds`."""


def take_gpu(device: str, seat: ProcessSeat) -> None:
    """Let "cuda" be this process's own GPU. Raises BackupSyncError where there are too few."""
    if resolve_device(device).type != "cuda":
        return
    if (found := torch.cuda.device_count()) < seat.processes:
        raise BackupSyncError(
            f"spec.worker.processes = {seat.processes}: each needs a GPU of its own, and torch finds "
            f"{found}; lower processes, give the worker more GPUs, or set spec.training.device to cpu"
        )
    torch.cuda.set_device(seat.process)


class Adder:
    """Made, and called, by all processes at once."""

    def __init__(self, group: WorkerGroup, device: torch.device) -> None:
        self._seat, self._device = group.seat, device
        distributed: Any = torch.distributed
        store = distributed.FileStore(group.memory.store.path, group.seat.processes)
        if device.type == "cuda":
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
            kind = distributed.ProcessGroupNCCL
            options = kind.Options()
        else:
            kind = distributed.ProcessGroupGloo
            options = kind._Options()
            options._devices = [kind.create_device(hostname="127.0.0.1")]
        options._timeout = _NEVER
        with cause_first():
            self._backend = kind(store, *group.seat, options)
        self._add(torch.zeros(1, device=device))  # nccl connects only now: not within the first ticket

    @torch.no_grad()
    def gradients(self, parameters: Sequence[nn.Parameter], factor: float) -> None:
        """Give `parameters` the sum of each process's gradients times its `factor`. Raises ProgramError."""
        for bucket in _buckets(parameters):
            members = parameters[bucket]
            flat = torch.cat([self._gradient(parameter) for parameter in members])
            self._add(flat if factor == 1.0 else flat.mul_(factor))
            for parameter, summed in zip(
                members, torch.split(flat, [p.numel() for p in members]), strict=True
            ):
                parameter.grad = summed.view(parameter.shape).to(parameter.dtype)

    @torch.no_grad()
    def means(self, tensors: Sequence[Tensor], before: Sequence[Tensor | None], weight: int) -> list[Tensor]:
        """Return the weighted means, of each element over those where it is finite and not as `before`."""
        means = []
        for bucket in _buckets(tensors):
            members = tensors[bucket]
            # In float64, where the mean of float32 values that agree is exactly theirs.
            own = torch.cat([tensor.to(self._device).reshape(-1).double() for tensor in members])
            counts = torch.cat([each.to(self._device) for each in map(_counting, members, before[bucket])])
            both = torch.stack([torch.where(counts, own, 0.0), counts.double()]).mul_(weight)
            self._add(both)
            mean = torch.where(both[1] > 0, both[0] / both[1], own)
            pieces = torch.split(mean, [t.numel() for t in members])
            means += [piece.view(t.shape).to(t.dtype) for t, piece in zip(members, pieces, strict=True)]
        return means

    def _gradient(self, parameter: nn.Parameter) -> Tensor:
        if parameter.device != self._device:
            fact = f"have one device each, and that of {self._device} has a parameter on {parameter.device}"
            raise unlike(self._seat, fact, "leave the model where attach() puts it")
        gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
        if gradient.layout != torch.strided:
            raise ProgramError("a gradient is sparse; construct the embedding with sparse=False")
        return (gradient.float() if gradient.itemsize < 4 else gradient).reshape(-1)

    def _add(self, flat: Tensor) -> None:
        with cause_first():
            self._backend.allreduce([flat]).wait()


def _counting(tensor: Tensor, before: Tensor | None) -> Tensor:
    finite = tensor.isfinite()
    return (finite if before is None else finite & (tensor != before.to(tensor.device))).reshape(-1)


def _buckets(tensors: Sequence[Tensor]) -> Iterator[slice]:
    begin = size = 0
    for end, tensor in enumerate(tensors, 1):
        size += tensor.numel()
        if size >= _BUCKET or end == len(tensors):
            yield slice(begin, end)
            begin, size = end, 0
