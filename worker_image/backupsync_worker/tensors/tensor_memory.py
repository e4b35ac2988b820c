"""Copies and compares the raw memory of tensors."""

import ctypes
import hashlib
import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, lru_cache
from typing import Final, TypeVar

import numpy as np
import torch
from torch import Tensor

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.schema import Slot
from backupsync.runtime.cgroup import cpu_limit
from backupsync_worker.tensors.device import DTYPES, Bytes, bytes_of

_UNSHARED_USE_COUNT: Final = 2
"""Use count of an unshared storage: its tensor, and the Python object that we query."""
_ROW_WORDS: Final = 8192
"""How many 32-bit words `ordered_digests` reduces to one number. Stored digests depend on it."""
_PIECES: Final = 64
"""On a GPU, it multiplies at most this fraction of its tensors at once, to need little extra memory."""
_PIECE_ROWS: Final = 512
"""Nor does it multiply more rows than these, whose 16 MiB keep a GPU busy."""
_KEPT_VIEWS: Final = 1 << 14
"""More than a large model has parameters."""
_MAX_THREADS: Final = 4
"""A thread copies 3 to 10 GB/s, so four keep up with a link of 100 Gbit."""
_THREAD_BYTES: Final = 1 << 20
"""The least work for a thread. Handing it over takes about a quarter of the time of copying it."""

T = TypeVar("T")
_Pieces = Iterator[tuple[Bytes, Bytes]]

_executor: Final = ThreadPoolExecutor(_MAX_THREADS - 1, "backupsync-loading")


def memory_of(tensor: Tensor) -> Bytes:
    """Like `bytes_of`, but much faster. The result is valid only while the tensor keeps its memory."""
    address = tensor.data_ptr()
    return _memory_at(address, tensor.nbytes) if address else bytes_of(tensor)


@lru_cache(maxsize=_KEPT_VIEWS)
def _memory_at(address: int, size: int) -> Bytes:
    """View any memory. Unlike a tensor's own array, this neither counts as a view nor prevents resizing."""
    return np.frombuffer((ctypes.c_char * size).from_address(address), np.uint8)


def fill(source: ChunkedArray[Bytes], targets: Iterable[tuple[int, Bytes]]) -> None:
    """Fill each target with the bytes of `source` from its offset on."""
    _in_threads(_copy_pieces, source, targets)


def _copy_pieces(pieces: _Pieces) -> None:
    for target, part in pieces:
        target[:] = part


def _are_equal(pieces: _Pieces) -> bool:
    compare = _load_memcmp()  # NumPy would allocate a result array
    return all(compare(first.ctypes.data, second.ctypes.data, len(first)) == 0 for first, second in pieces)


def _in_threads(
    work: Callable[[_Pieces], T], source: ChunkedArray[Bytes], targets: Iterable[tuple[int, Bytes]]
) -> list[T]:
    """Pair the targets' pieces with those of `source`, and let this thread and others `work` through them."""
    pieces = []
    size = 0
    for offset, target in targets:
        size += len(target)
        for start, stop, part in source.between(offset, offset + len(target)):
            pieces.append((target[start - offset : stop - offset], part))
    remaining = iter(pieces)
    threads = min(_thread_limit(), len(pieces), size // _THREAD_BYTES)
    helpers = [_executor.submit(work, remaining) for _ in range(threads - 1)]
    try:
        own_result = work(remaining)
    finally:
        # Never wait for a thread to begin: it may have no CPU, and a forked process does not have it.
        results = [helper.result() for helper in helpers if not helper.cancel()]
    return [own_result, *results]


@cache
def _thread_limit() -> int:
    return math.ceil(min(_MAX_THREADS, cpu_limit(), os.cpu_count() or 1))


@torch.no_grad()
def copy_all(tensors: Mapping[str, Tensor], outdated: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Copy the tensors with a few kernels per dtype, into their `outdated` copies where those fit."""
    copies = {}
    names_by_kind = defaultdict[object, list[str]](list)
    for name, tensor in tensors.items():
        kind = (tensor.device, tensor.dtype)
        copy = outdated.get(name)
        if copy is None or (copy.device, copy.dtype) != kind or copy.shape != tensor.shape:
            copy = torch.empty_like(tensor)
        copies[name] = copy
        names_by_kind[kind].append(name)
    for names in names_by_kind.values():
        torch._foreach_copy_([copies[name] for name in names], [tensors[name] for name in names])
    return copies


def slot_view(flat: Tensor, slot: Slot) -> Tensor:
    """Return a view of one tensor in a flat array of bytes; `slot` has its offset, dtype and shape."""
    part = flat[slot.offset : slot.offset + slot.size]
    return part.view(DTYPES[slot.entry.dtype]).view(slot.entry.shape)


def read_slot(source: ChunkedArray[Bytes], slot: Slot) -> Tensor:
    """Return a copy of one tensor from received bytes; `slot` has its offset, dtype and shape."""
    flat = torch.empty(slot.size, dtype=torch.uint8)
    fill(source, [(slot.offset, flat.numpy())])
    return flat.view(DTYPES[slot.entry.dtype]).view(slot.entry.shape)


def equals_slot(source: ChunkedArray[Bytes], slot: Slot, tensor: Tensor) -> bool:
    """Whether `tensor` is bit-identical to the bytes of `source` at the offset and size in `slot`."""
    on_host = tensor.detach().cpu().contiguous()
    return all(_in_threads(_are_equal, source, [(slot.offset, bytes_of(on_host)[: slot.size])]))


def fingerprints(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Return a checksum of each tensor's bits, computed on its device, synchronizing once per device."""
    checksums: dict[str, int] = {}
    for device in {tensor.device for tensor in tensors.values()}:
        sums = {name: fingerprint(tensor) for name, tensor in tensors.items() if tensor.device == device}
        checksums.update(zip(sums, torch.stack(list(sums.values())).tolist(), strict=True))
    return checksums


def fingerprint(tensor: Tensor) -> Tensor:
    """Sum the tensor's bits as 64-bit words on its device. For a narrower type, torch would cast it all."""
    if not tensor.numel():
        return tensor.new_zeros((), dtype=torch.int64)
    data = _aligned_bytes(tensor)
    word_bytes = len(data) // 8 * 8
    return data[:word_bytes].view(torch.int64).sum() + data[word_bytes:].sum()


def ordered_digests(tensors: Mapping[str, Tensor]) -> dict[str, bytes]:
    """Return a hash of each tensor's dtype, shape and bits, which also depends on the order of its values.

    On the tensor's device, each row of words is multiplied with fixed random keys and summed modulo 2**64.
    Two different rows have the same sum with a probability of at most 2**-32. Only the sums reach SHA-256.
    Model files store these hashes, so their formula must not change.
    """
    total_rows = sum(tensor.nbytes for tensor in tensors.values()) // (4 * _ROW_WORDS)
    step = min(max(1, total_rows // _PIECES), _PIECE_ROWS)
    keys = {device: _keys().to(device) for device in {tensor.device for tensor in tensors.values()}}
    return {name: _ordered_digest(tensor, keys[tensor.device], step) for name, tensor in tensors.items()}


def _ordered_digest(tensor: Tensor, keys: Tensor, rows_at_once: int) -> bytes:
    digest = hashlib.sha256(f"{tensor.dtype}{list(tensor.shape)}".encode())
    if not tensor.numel():
        return digest.digest()
    data = _aligned_bytes(tensor)
    row_count = len(data) // (4 * _ROW_WORDS)
    rows = data[: row_count * 4 * _ROW_WORDS].view(torch.int32).view(row_count, _ROW_WORDS)
    rest = data[rows.nbytes :]
    last_row = torch.cat([rest, rest.new_zeros(-len(rest) % 4)]).view(torch.int32)
    if tensor.is_cpu:  # twice as fast as torch, and without a widened copy
        sums = [torch.from_numpy(np.einsum("ij,j->i", rows.numpy(), keys.numpy()))]
    else:
        sums = [piece.long().mul_(keys).sum(1) for piece in torch.split(rows, rows_at_once)]
    sums.append((last_row * keys[: len(last_row)]).sum(0, keepdim=True))
    digest.update(torch.cat(sums).cpu().numpy().tobytes())
    return digest.digest()


@cache
def _keys() -> Tensor:
    return torch.frombuffer(bytearray(hashlib.shake_128(b"").digest(8 * _ROW_WORDS)), dtype=torch.int64)


def _aligned_bytes(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor that is not empty, in a form that can be viewed as 64-bit words."""
    data = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    return data.clone() if data.storage_offset() % 8 else data


@cache
def _load_memcmp() -> Callable[[int, int, int], int]:
    compare = ctypes.CDLL(None).memcmp
    compare.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]
    return compare


def owns_storage(tensor: Tensor, others: int = 0) -> bool:
    """Whether just so many other tensors, views or arrays use its memory; False if torch cannot tell."""
    storage = tensor.untyped_storage()
    return can_count_views() and torch._C._storage_Use_Count(storage._cdata) == _UNSHARED_USE_COUNT + others


def can_count_views() -> bool:
    """Whether torch can count the users of a tensor's memory. Older builds without CUDA cannot."""
    return hasattr(torch._C, "_storage_Use_Count")
