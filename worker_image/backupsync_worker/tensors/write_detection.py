"""Detects which tensors the program writes, during a mini-batch or after its gradient was sent.

torch's version counters miss writes through `.data`, so the detector also compares a sample of each tensor's
bytes. A write to a whole tensor shows in any sample, and small tensors are compared in full.
"""

import ctypes
from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter, is_
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from backupsync.errors import ProgramError
from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.schema import Section, Slot, without_program_state
from backupsync_worker.tensors.device import Bytes
from backupsync_worker.tensors.model_layout import ModelLayout
from backupsync_worker.tensors.tensor_memory import equals_slot, fingerprints, read_slot

_TOTAL_SAMPLE_BYTES: Final = 1 << 16
"""About how many bytes a `WriteDetector` compares, over all its tensors, to notice writes to them."""
_MIN_SAMPLE_BYTES: Final = 64
"""The least for each tensor, unless it is smaller or has gaps in memory."""
_SAMPLE_RANGES: Final = 4
"""The separate ranges of a CPU tensor's sample, as a program may write only some rows. A GPU's has one."""
_ADDRESS: Final = Tensor.data_ptr
_VERSION: Final = attrgetter("_version")
_Views = list[memoryview] | list[Tensor]
_Sample = bytes | Tensor


class WriteDetector:
    """Takes a snapshot of named tensors, and reports which were written since."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        self._names = list(tensors)
        self._tensors = list(tensors.values())
        self._addresses: list[int] = []
        self._views: dict[torch.device, _Views] = {}
        self._owners: dict[torch.device, list[str]] = {}
        """For each device, the name of the tensor that each sampled byte range in `_views` belongs to."""
        self.snapshot()

    def snapshot(self, tensors: Sequence[Tensor] | None = None) -> None:
        """Take a new snapshot of the tensors, or of replacements with the same names and shapes."""
        if tensors is not None:
            self._tensors = list(tensors)
        self._versions = _versions(self._tensors)
        addresses = list(map(_ADDRESS, self._tensors))
        if addresses != self._addresses:
            self._addresses = addresses
            self._choose_samples()
        self._before = {device: _read(views) for device, views in self._views.items()}

    def written(self, current: Sequence[Tensor] | None = None) -> list[str]:
        """Name the tensors whose sampled bytes, address or version have changed since the snapshot.

        `current` has the tensors that now go by the same names, in the same order; one that is another object
        counts as written.
        """
        now = self._tensors if current is None else current
        changed = self.changed()
        versions = _versions(now)
        if versions == self._versions and (current is None or all(map(is_, now, self._tensors))):
            return changed
        rows = zip(self._names, versions, self._versions, now, self._tensors, strict=True)
        return [
            name
            for name, version, old_version, tensor, old_tensor in rows
            if version != old_version or tensor is not old_tensor or name in changed
        ]

    def changed(self) -> list[str]:
        """Name the tensors with a new address or, if there are none, those whose sampled bytes differ."""
        addresses = list(map(_ADDRESS, self._tensors))
        if addresses != self._addresses:  # the old memory may be gone, so do not read it
            moved = zip(self._names, addresses, self._addresses, strict=True)
            return [name for name, now, before in moved if now != before]
        names: dict[str, None] = {}
        for device, views in self._views.items():
            now = _read(views)
            before = self._before[device]
            if not _same(now, before):
                sizes = (len(view) for view in views)
                names |= dict.fromkeys(_differing(self._owners[device], sizes, _bytes(now), _bytes(before)))
        return list(names)

    def values_changed(self) -> list[str]:
        """Name the tensors whose sampled bytes differ, leaving out those that have only moved in memory."""
        changed = self.changed()
        if not changed:
            return []
        before = self._before
        sampled = self._sample_layout()
        self.snapshot()
        if self._sample_layout() != sampled:
            return changed
        self._before = before
        return self.changed()

    def _sample_layout(self) -> tuple[object, object]:
        return self._owners, {device: list(map(len, views)) for device, views in self._views.items()}

    def _choose_samples(self) -> None:
        self._views = {}
        self._owners = {}
        sample_bytes = max(_MIN_SAMPLE_BYTES, _TOTAL_SAMPLE_BYTES // max(len(self._tensors), 1))
        for name, tensor in zip(self._names, self._tensors, strict=True):
            count = _SAMPLE_RANGES if _on_cpu(tensor) else 1
            views = [
                _view(tensor, *byte_range)
                for byte_range in _sample_ranges(_dense_bytes(tensor), sample_bytes, count)
            ]
            self._views.setdefault(tensor.device, []).extend(views)  # type: ignore[arg-type]
            self._owners.setdefault(tensor.device, []).extend([name] * len(views))


def _versions(tensors: Sequence[Tensor]) -> list[int]:
    """Return each tensor's version counter, or -1 for an inference tensor, which has none."""
    try:
        return list(map(_VERSION, tensors))
    except RuntimeError:
        return [-1 if tensor.is_inference() else tensor._version for tensor in tensors]


def _dense_bytes(tensor: Tensor) -> int:
    """Return the tensor's size in bytes, or one element's if its strides leave gaps or overlap."""
    last = sum((size - 1) * step for size, step in zip(tensor.shape, tensor.stride(), strict=True))
    return tensor.nbytes if last + 1 == tensor.numel() else min(tensor.itemsize, tensor.nbytes)


def _on_cpu(tensor: Tensor) -> bool:
    return tensor.is_cpu


def _sample_ranges(size: int, sample_bytes: int, count: int) -> Iterator[tuple[int, int]]:
    if size <= sample_bytes:
        if size:
            yield 0, size
        return
    piece = sample_bytes // count
    for index in range(count):
        begin = (size - piece) * index // max(count - 1, 1)
        yield begin, begin + piece


def _view(tensor: Tensor, begin: int, end: int) -> memoryview | Tensor:
    if _on_cpu(tensor):
        # torch reads six times slower, and a NumPy view would prevent resizing.
        return memoryview((ctypes.c_char * (end - begin)).from_address(tensor.data_ptr() + begin)).cast("B")
    dense = tensor.detach().as_strided((-(-end // tensor.itemsize),), (1,))
    return dense.view(torch.uint8)[begin:end]


def _read(views: _Views) -> _Sample:
    if not views or isinstance(views[0], memoryview):
        return b"".join(views)  # type: ignore[arg-type]
    return torch.cat(views)


def _same(first: _Sample, second: _Sample) -> bool:
    if isinstance(first, Tensor) and isinstance(second, Tensor):
        return torch.equal(first, second)
    return bool(first == second)


def _bytes(sample: _Sample) -> bytes:
    return sample.cpu().numpy().tobytes() if isinstance(sample, Tensor) else sample


def _differing(owners: list[str], sizes: Iterable[int], now: bytes, before: bytes) -> Iterator[str]:
    begin = 0
    for name, size in zip(owners, sizes, strict=True):
        end = begin + size
        if now[begin:end] != before[begin:end]:
            yield name
        begin = end


class _Loaded(NamedTuple):
    """The watched parameters of one group (frozen or updated), and the bytes that they were loaded from."""

    tensors: Sequence[tuple[Slot, Tensor]]
    source: ChunkedArray[Bytes]


class WatchedParameters:
    """Finds out whether the program writes to parameters that only the optimizer should change.

    All their values are compared with the bytes that the worker has received from the aggregator when a cheap
    check of samples sees a write, and in the 1st, 2nd, 4th, 8th... mini-batch. A parameter on a GPU is copied
    back for that only if its checksum or its sample shows a write.
    """

    def __init__(self) -> None:
        self.detectors: dict[Section, WriteDetector] = {}
        self._tensors: dict[Section, Sequence[tuple[Slot, Tensor]]] = {}
        self._loaded: dict[Section, _Loaded] = {}
        self._unchecked: set[Section] = set()
        """The sections that need a full comparison, because their detector was reset after the load."""
        self._batches = 0
        self._fingerprints: dict[Section, dict[str, int]] = {"moving": {}, "frozen": {}}
        """The loaded checksums of the parameters on GPUs. Trainable ones have them only if `thorough`."""

    @property
    def thorough(self) -> bool:
        """Whether all values are checked for writes in this mini-batch: the 1st, 2nd, 4th, 8th and so on."""
        number = self._batches + 1
        return number.bit_count() == 1

    def watch(self, section: Section, tensors: Sequence[tuple[Slot, Tensor]]) -> None:
        """Set which tensors of a section are watched for writes."""
        named = {slot.entry.name: tensor for slot, tensor in tensors}
        self.detectors[section] = WriteDetector(named)
        self._tensors[section] = tensors
        if (loaded := self._loaded.get(section)) is not None:
            kept = [(slot, named[slot.entry.name]) for slot, _ in loaded.tensors if slot.entry.name in named]
            self._loaded[section] = _Loaded(kept, loaded.source)
            self._unchecked.add(section)

    def load(self, section: Section, source: ChunkedArray[Bytes]) -> None:
        """Record a load from `source`, which must stay unchanged until `settle`, for comparison."""
        self._loaded[section] = _Loaded(self._tensors[section], source)
        self._unchecked.discard(section)
        self.detectors[section].snapshot()
        self._fingerprints[section] = self._checksums(section) if section == "frozen" or self.thorough else {}

    def complete_load(self, *, written: bool) -> None:
        """Restart watching after a late load. If any may have been `written`, compare them in full later."""
        self.detectors["moving"].snapshot()
        self._fingerprints["moving"] = {}
        if written:
            self._unchecked.add("moving")

    def frozen_is_intact(self) -> bool:
        """Whether the frozen parameters on GPUs still have the checksums of the aggregator's values."""
        return self._checksums("frozen").items() <= self._fingerprints["frozen"].items()

    def _checksums(self, section: Section) -> dict[str, int]:
        on_gpus = {slot.entry.name: tensor for slot, tensor in self._tensors[section] if not tensor.is_cpu}
        return fingerprints(on_gpus)

    def find_written(self, sections: Iterable[Section]) -> dict[str, Tensor]:
        """Return the received value, on the CPU, of each parameter that is found written so far."""
        written: dict[str, Tensor] = {}
        for section in filter(self._loaded.__contains__, sections):
            if self.thorough or section in self._unchecked or self.detectors[section].written():
                written |= self.compare(section)
        return written

    def settle(self) -> dict[str, Tensor]:
        """Finish a mini-batch, and return the result of `find_written` for all parameters."""
        written = self.find_written(self._loaded)
        self._loaded.pop("moving", None)  # its memory may be reused
        self._batches += 1
        return written

    def compare(self, section: Section) -> dict[str, Tensor]:
        """Compare a section in full, and return the received value of each parameter that differs."""
        if section not in self._loaded:
            return {}
        tensors, source = self._loaded[section]
        if before := self._fingerprints[section]:
            same = dict(self._checksums(section).items() & before.items())
            unchanged = same.keys() - self.detectors[section].written()
            tensors = [(slot, tensor) for slot, tensor in tensors if slot.entry.name not in unchanged]
        self._unchecked.discard(section)
        self.detectors[section].snapshot()
        return {s.entry.name: read_slot(source, s) for s, t in tensors if not equals_slot(source, s, t)}


class PostPushWrites:
    """Handles a custom loop's writes to the model after it has sent its gradient with `push()`.

    In plain PyTorch, such writes would follow `optimizer.step()`.

    Writes to buffers and frozen parameters, such as an EMA teacher, are preserved when the aggregator's next
    values are loaded into the model. Writes to trainable parameters are rejected, because the pending update
    would undo them.
    """

    def __init__(self, watch: WatchedParameters) -> None:
        self._watched = watch
        self._expects_writes = False
        """Whether the program has ever written after a push. Then buffers are compared in full."""
        self._pending = False
        """Whether `snapshot` has been called, and `check` not yet."""
        self._places: dict[str, tuple[Mapping[str, Any], str]] = {}
        """Each buffer's dictionary in its module, and its key there, which is faster than `getattr`."""
        self._detector: WriteDetector | None = None
        self._fingerprints: dict[str, int] = {}
        self._copies: list[Tensor] = []
        self._kept: dict[str, Tensor] = {}

    def on_layout_change(self) -> None:
        """Forget which module holds each buffer, after the model's tensors or modules have changed."""
        self._detector = None

    def snapshot(self, layout: ModelLayout, *, thorough: bool) -> None:
        """Record the model after a push, for `check`. Unless `thorough`, it may take only samples."""
        self._fingerprints = _trainable_fingerprints(layout) if thorough else {}
        if self._detector is None:
            slots = without_program_state(layout.schema.buffer_slots)
            self._places = {slot.entry.name: _place(layout, slot) for slot in slots}
            self._detector = WriteDetector(dict(zip(self._places, self._buffers(), strict=True)))
        buffers = self._buffers()
        self._detector.snapshot(buffers)
        self._copies = (
            [tensor.detach().clone() for tensor in buffers] if thorough or self._expects_writes else []
        )
        self._pending = True

    def check(self, layout: ModelLayout) -> None:
        """Save the writes since `snapshot`, or raise ProgramError for one to a trainable parameter."""
        if not self._pending:  # the mini-batch was abandoned
            return
        written = self._watched.detectors["moving"].values_changed() or self._changed_fingerprints(layout)
        if written:
            raise ProgramError(
                f"parameter {written[0]!r}: was written after push(), so the next optimizer update would "
                "undo the change; write to it at the start of the next step, before computing the loss"
            )
        self._kept |= self._written_buffers()
        # Still frozen for this worker; others may already have reported that the program writes it.
        for name in self._watched.detectors["frozen"].changed():
            self._kept[name] = layout.parameter(name).detach().clone()
        self._expects_writes = self._expects_writes or bool(self._kept)
        self._fingerprints = {}
        self._copies = []
        self._pending = False

    def restore(self, layout: ModelLayout) -> None:
        """Reapply the saved writes, after the aggregator's values were loaded."""
        if not self._kept:
            return
        kept = self._kept
        self._kept = {}
        for slot in (*layout.schema.buffer_slots, *layout.schema.frozen):
            if (value := kept.get(slot.entry.name)) is None:
                continue
            for tensor in layout.tensors(slot):
                if _alike(tensor, value):
                    tensor.copy_(value)
                else:
                    tensor.data = value.clone()  # the next gradient reports the new shape

    def _changed_fingerprints(self, layout: ModelLayout) -> list[str]:
        if not self._fingerprints:
            return []
        now = _trainable_fingerprints(layout)
        return [name for name, before in self._fingerprints.items() if now.get(name, before) != before]

    def _buffers(self) -> list[Tensor]:
        return [held[name] for held, name in self._places.values()]

    def _written_buffers(self) -> dict[str, Tensor]:
        assert self._detector is not None, (
            "cannot check the model for writes, because snapshot() was never called"
        )
        now = self._buffers()
        if self._copies:
            rows = zip(self._places, now, self._copies, strict=True)
            return {
                name: buffer.detach().clone()
                for name, buffer, saved in rows
                if not (_alike(buffer, saved) and torch.equal(buffer, saved))
            }
        places = ((name, *self._places[name]) for name in self._detector.written(now))
        return {name: held[key].detach().clone() for name, held, key in places}


def _trainable_fingerprints(layout: ModelLayout) -> dict[str, int]:
    rows = zip(layout.schema.gradient, layout.trainable, strict=True)
    # Parameters that forward is known to write are left out, as it does so even in validation.
    return fingerprints({slot.entry.name: tensor for slot, tensor in rows if slot.entry.role == "trainable"})


def _place(layout: ModelLayout, slot: Slot) -> tuple[Mapping[str, Any], str]:
    module, name = layout.places[slot.entry.name].owners[0]
    tensors = module._buffers if name in module._buffers else module._parameters
    return tensors, name


def _alike(first: Tensor, second: Tensor) -> bool:
    return first.shape == second.shape and first.dtype is second.dtype
