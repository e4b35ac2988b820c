"""Some bytes of every tensor, read at once: cheap enough to look at them in every mini-batch.

torch counts what is written to a tensor, but not through `.data`. What changes a tensor as a whole shows in a
few of its elements, and small tensors are looked at whole.
"""

import ctypes
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import torch
from torch import Tensor

_TOGETHER: Final = 1 << 16
"""Bytes that are read of all tensors, about."""
_LEAST: Final = 64
"""Bytes that are read of each, if it has as many."""
_STRETCHES: Final = 4
"""Into which they are divided, as a program may write some rows alone. On a GPU each costs, so it is one."""

_ADDRESS: Final = Tensor.data_ptr

_Views = list[memoryview] | list[Tensor]
_Seen = bytes | Tensor


class Glance:
    """Remembers how tensors look, and names those that look different."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._names, self._tensors = list(tensors), list(tensors.values())
        self._addresses: list[int] = []
        self._views: dict[torch.device, _Views] = {}
        self._owners: dict[torch.device, list[str]] = {}
        """The name of the tensor that each view shows."""
        self.remember()

    def remember(self, tensors: Sequence[Tensor] | None = None) -> None:
        """Take for right how the tensors look now, or others of the same names and shapes."""
        if tensors is not None:
            self._tensors = list(tensors)
        addresses = list(map(_ADDRESS, self._tensors))
        if addresses != self._addresses:
            self._addresses = addresses
            self._aim()
        self._before = {device: _read(views) for device, views in self._views.items()}

    def changed(self) -> list[str]:
        """Return the names of those that look different, or lie elsewhere, as after `p.data = ...`."""
        addresses = list(map(_ADDRESS, self._tensors))
        if addresses != self._addresses:  # and there may be nothing any more where they were
            moved = zip(self._names, addresses, self._addresses, strict=True)
            return [name for name, now, before in moved if now != before]
        found: dict[str, None] = {}
        for device, views in self._views.items():
            now, before = _read(views), self._before[device]
            if not _same(now, before):
                sizes = (len(view) for view in views)
                found |= dict.fromkeys(_differing(self._owners[device], sizes, _bytes(now), _bytes(before)))
        return list(found)

    def of_other_values(self) -> list[str]:
        """As `changed`, but without those that have only moved, as a copy does that was put back."""
        if not (found := self.changed()):
            return []
        before, shown = self._before, self._shown()
        self.remember()
        if self._shown() != shown:
            return found
        self._before = before
        return self.changed()

    def _shown(self) -> tuple[object, object]:
        """Return which tensors the views show, and how many bytes of each."""
        return self._owners, {device: list(map(len, views)) for device, views in self._views.items()}

    def _aim(self) -> None:
        """Choose what to look at."""
        self._views, self._owners = {}, {}
        share = max(_LEAST, _TOGETHER // max(len(self._tensors), 1))
        for name, tensor in zip(self._names, self._tensors, strict=True):
            count = _STRETCHES if _is_here(tensor) else 1
            views = [_view(tensor, *stretch) for stretch in _stretches(_solid(tensor), share, count)]
            self._views.setdefault(tensor.device, []).extend(views)  # type: ignore[arg-type]
            self._owners.setdefault(tensor.device, []).extend([name] * len(views))


def _solid(tensor: Tensor) -> int:
    """Return how many bytes from its first element on are the tensor's own: one with gaps has few."""
    last = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.nbytes if last + 1 == tensor.numel() else min(tensor.itemsize, tensor.nbytes)


def _is_here(tensor: Tensor) -> bool:
    return tensor.device.type == "cpu"


def _stretches(size: int, share: int, count: int) -> Iterator[tuple[int, int]]:
    if size <= share:
        yield from [(0, size)] if size else []
        return
    piece = share // count
    for index in range(count):
        begin = (size - piece) * index // max(count - 1, 1)
        yield begin, begin + piece


def _view(tensor: Tensor, begin: int, end: int) -> memoryview | Tensor:
    """Return a window on bytes of a tensor.

    On the CPU it is none of torch's, which takes six times as long to read them, and none of NumPy's: a
    tensor that it has looked at can be resized no more.
    """
    if _is_here(tensor):
        return memoryview((ctypes.c_char * (end - begin)).from_address(tensor.data_ptr() + begin)).cast("B")
    solid = tensor.detach().as_strided((-(-end // tensor.itemsize),), (1,))
    return solid.view(torch.uint8)[begin:end]


def _read(views: _Views) -> _Seen:
    if not views or isinstance(views[0], memoryview):
        return b"".join(views)  # type: ignore[arg-type]
    return torch.cat(views)


def _same(one: _Seen, other: _Seen) -> bool:
    """Compare to the last bit."""
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        return torch.equal(one, other)
    return bool(one == other)


def _bytes(seen: _Seen) -> bytes:
    return seen.cpu().numpy().tobytes() if isinstance(seen, Tensor) else seen


def _differing(owners: list[str], sizes: Iterable[int], now: bytes, before: bytes) -> Iterator[str]:
    at = 0
    for name, size in zip(owners, sizes, strict=True):
        end = at + size
        if now[at:end] != before[at:end]:
            yield name
        at = end
