"""Hashes the mini-batches of the program's own DataLoaders, so that the aggregator can compare workers."""

import hashlib
import struct
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from backupsync.protocol.wire.messages import FIELD_HASH_FORMAT, MAX_HASHED_FIELDS

_WHOLE_BATCHES: Final = 4
"""How many distinct mini-batches two workers must read in the same order to count as reading the same."""
_WHOLE_EXAMPLES: Final = 16
"""How many examples those mini-batches must hold. Two shuffles of a tiny dataset may begin alike."""
_FIELD_BATCHES: Final = 16
"""The same for a single field, such as the labels, which matches by chance more easily."""
_MAX_BATCHES: Final = 64
"""How many of a process's first mini-batches are hashed. After them, the check costs nothing."""
_SAMPLED_ELEMENTS: Final = 4096
"""About how many evenly spaced elements of a tensor go into its hash, which bounds the cost."""
_SCALARS: Final = (str, bytes, int, float)

Field = Tensor | Sequence[str | bytes | float] | None
"""A part of a mini-batch, such as its images or labels. None stands for one that cannot be hashed."""


def fields_of(batch: Any) -> Iterator[Field]:
    """Yield the tensors and the lists of strings or numbers in a mini-batch, and None for other objects."""
    if isinstance(batch, np.ndarray) and batch.dtype.kind in "biuf" and batch.dtype.isnative:
        batch = torch.from_numpy(batch.copy())
    if isinstance(batch, Tensor):
        yield batch.detach().as_subclass(Tensor) if _is_dense(batch) else None
    elif isinstance(batch, _SCALARS):
        yield [batch]
    elif isinstance(batch, list | tuple) and all(isinstance(item, _SCALARS) for item in batch):
        yield batch
    elif isinstance(batch, Mapping | list | tuple):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from fields_of(part)
    elif batch is not None:
        yield None


def _is_dense(tensor: Tensor) -> bool:
    is_wrapper = type(tensor).__torch_dispatch__ is not Tensor.__torch_dispatch__
    is_special = is_wrapper or tensor.is_nested or tensor.is_meta or tensor.is_quantized
    return tensor.layout is torch.strided and not is_special


def are_only_indices(fields: Sequence[Field], indices: list[int]) -> bool:
    """Whether a mini-batch holds nothing but the indices of its examples."""
    match fields:
        case [Tensor() as field] if field.dim() == 1:
            return field.tolist() == indices
    return False


def field_hashes(fields: Sequence[Field]) -> list[bytes | None]:
    """Return a hash of each field of a mini-batch."""
    return [None if field is None else hashlib.sha256(_sample(field)).digest() for field in fields]


def _sample(field: Tensor | Sequence[Any]) -> bytes:
    return _sampled_rows(field[None]).tobytes() if isinstance(field, Tensor) else repr(field).encode()


def _sampled_rows(tensor: Tensor) -> np.ndarray[Any, Any]:
    rows = tensor.reshape(len(tensor), tensor.numel() // len(tensor))
    odd_stride = (rows.shape[1] // _SAMPLED_ELEMENTS) | 1
    sample = rows[:, ::odd_stride].cpu().resolve_conj().resolve_neg()
    flat = torch.empty(sample.numel(), dtype=sample.dtype, device="cpu").copy_(sample.flatten())
    return flat.view(torch.uint8).numpy().reshape(len(rows), sample.shape[1] * sample.element_size())


def example_hashes(fields: Sequence[Field], examples: int) -> tuple[list[bytes], bool]:
    """Return for each example the hashes of its fields, and whether those are all of its fields."""
    if examples == 1:  # a loader that does not batch gives fields without a batch dimension
        fields = [field[None] if isinstance(field, Tensor) else field for field in fields]
    columns = [_column(field) for field in fields[:MAX_HASHED_FIELDS] if _has_rows(field, examples)]
    hashes = [b"".join(column[row] for column in columns) for row in range(examples)]
    return hashes, len(columns) == len(fields)


def _has_rows(field: Field, examples: int) -> bool:
    if isinstance(field, Tensor):
        return field.shape[:1] == (examples,)
    return field is not None and len(field) == examples


def _column(field: Any) -> list[bytes]:
    if not isinstance(field, Tensor):
        return [struct.pack(FIELD_HASH_FORMAT, 0, zlib.crc32(repr(item).encode())) for item in field]
    shape = zlib.crc32(repr(tuple(field.shape[1:])).encode())
    return [struct.pack(FIELD_HASH_FORMAT, shape, zlib.crc32(row.tobytes())) for row in _sampled_rows(field)]


class _Sequence:
    """Distinct hashes in the order of their first appearance, until there are enough to compare."""

    def __init__(self, min_batches: int, min_examples: int = 0) -> None:
        self._min_batches = min_batches
        self._min_examples = min_examples
        self._examples: dict[bytes, int] = {}
        self._is_full = False

    def add(self, digest: bytes, examples: int) -> bytes | None:
        """Return the hash of the whole sequence if this mini-batch completes it."""
        if self._is_full:
            return None
        self._examples.setdefault(digest, examples)
        has_examples = sum(self._examples.values()) >= self._min_examples
        self._is_full = has_examples and len(self._examples) >= self._min_batches
        return hashlib.sha256(b"".join(self._examples)).digest() if self._is_full else None


class BatchFingerprints:
    """Hashes the sequence of a process's first mini-batches.

    Whole sequences are compared, because backup workers do not stay in step. Fields are also compared
    separately, because random augmentation changes the images but not the labels. `send` gets a hash, and
    whether it proves that another process with the same one trains on the same data.
    """

    def __init__(self, send: Callable[[bytes, bool], None]) -> None:
        self._send = send
        self._pushes = 0
        self._trained = _Sequence(_WHOLE_BATCHES, _WHOLE_EXAMPLES)
        self._read = _Sequence(_WHOLE_BATCHES)
        self._fields = [_Sequence(_FIELD_BATCHES) for _ in range(MAX_HASHED_FIELDS)]

    @property
    def is_done(self) -> bool:
        """Whether no further mini-batches are needed."""
        return self._pushes >= _MAX_BATCHES

    def read(self, batches: Sequence[list[bytes | None]]) -> None:
        """Add the `field_hashes` read for one push as one hash, since any of them may be trained on."""
        self._pushes += 1
        known = [[digest for digest in batch if digest is not None] for batch in batches]
        fields = [b"".join(column) for column in zip(*known, strict=False)]
        pairs = [(self._read, b"".join(fields)), *zip(self._fields, fields, strict=False)]
        for sequence, digest in pairs:
            if whole := sequence.add(hashlib.sha256(digest).digest(), 0):
                self._send(whole, False)

    def trained(self, batches: Sequence[list[bytes | None]], examples: int, loss: float | None) -> None:
        """Add the `field_hashes` trained on in one push. With a `loss`, that must match too."""
        known = [digest for batch in batches for digest in batch if digest is not None]
        if len(known) < sum(map(len, batches)):
            return
        combined = hashlib.sha256(b"".join(known) + repr(loss).encode()).digest()
        if whole := self._trained.add(combined, examples):
            self._send(whole, True)
