"""Sends parameter updates as 8-bit or 16-bit deltas with error feedback (`wire.compression`).

Each delta is the exact parameters minus the workers' copy, so it includes the previous rounding error
(EF21-P). Only the aggregator tracks that error: a new worker receives the workers' copy in full.
"""

from collections import deque
from itertools import accumulate, pairwise, takewhile
from typing import Final, NamedTuple

from msgspec import UNSET, UnsetType

from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.quantization import DeltaForm, apply_delta, encode_delta, piece_sizes
from backupsync.protocol.wire.schema import Schema, chunks

_FLOAT32_BYTES: Final = 4
KEPT_DELTAS: Final = 3
"""The deltas kept for workers that are behind. Four 8-bit ones are as large as the full parameters."""


class SentChunk(NamedTuple):
    """A chunk of the parameters as it is sent to a worker: either exact bytes, or a compressed delta."""

    offset: int
    data: Buffer
    form: DeltaForm | UnsetType = UNSET
    """How the delta in `data` is encoded; UNSET if `data` holds the exact bytes instead of a delta."""


class QuantizedParameters:
    """Encodes each update as a compressed delta, and tracks the rounded parameters that workers then have.

    Trainable tensors are quantized up to the first that is not float32, and the rest is sent exactly. The
    bytes are sent in chunks, which are cut so that no quantization block spans two tensors.
    """

    def __init__(self, schema: Schema, chunk_bytes: int, moving: Buffer, form: DeltaForm = "change") -> None:
        self._form = form
        trainable = schema.moving[: len(schema.trainable)]
        self._quantized_bytes = schema.section_bytes(
            tuple(takewhile(lambda slot: slot.entry.dtype == "float32", trainable))
        )
        starts = [slot.offset // _FLOAT32_BYTES for slot in trainable]
        cuts: list[int] = []
        for at, size in chunks(self._quantized_bytes, chunk_bytes):
            begin = at // _FLOAT32_BYTES
            sizes = piece_sizes(begin, (at + size) // _FLOAT32_BYTES, starts)
            cuts += [_FLOAT32_BYTES * cut for cut in accumulate(sizes[:-1], initial=begin)]
        cuts += [
            self._quantized_bytes + at for at, _ in chunks(len(moving) - self._quantized_bytes, chunk_bytes)
        ]
        self._whole = [SentChunk(at, bytes(moving[at:end])) for at, end in pairwise([*cuts, len(moving)])]
        self._changes: deque[list[SentChunk]] = deque(maxlen=KEPT_DELTAS)

    def follow(self, moving: Buffer) -> None:
        """After an update, encode the delta that brings the workers' copy closest to the exact `moving`."""
        whole = []
        change = []
        for at, before, _ in self._whole:
            exact = moving[at : at + len(before)]
            if at < self._quantized_bytes:
                packed = encode_delta(before, exact, self._form)
                whole.append(SentChunk(at, apply_delta(before, packed, self._form)))
                change.append(SentChunk(at, packed, self._form))
            else:
                whole.append(SentChunk(at, bytes(exact)))
                change.append(whole[-1])
        self._whole = whole
        self._changes.append(change)

    def versions(self, behind: int | None) -> list[list[SentChunk]]:
        """Return the deltas, oldest first, for a worker that is `behind`; or else one full copy."""
        if behind is None or not 0 < behind <= len(self._changes):
            return [self._whole]
        return list(self._changes)[-behind:]

    def section(self) -> bytes:
        """Return the bytes of the latest parameters as the workers have them, with their rounding errors."""
        return b"".join(chunk.data for chunk in self._whole)
