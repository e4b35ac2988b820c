"""Checkpoint format 2, in which each shard has written its own file, and its conversion to format 1.

The document's `tensors` list the pieces that make up each tensor of the whole model. Readers merge the files
into one `state.safetensors`, which needs neither torch nor memory for the model.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple, TypeVar

import msgspec
from msgspec import Struct

from backupsync.checkpoints.layout import is_checkpoint_file

SHARDED_FORMAT: Final = 2
KEYED_FORMAT: Final = 3
"""The format of a job with the keyed order. It keeps out older readers, which would use another order."""
GROUPED_FORMAT: Final = 4
"""The format of a job with `groupByLength`. It keeps out older readers, which would not group."""
PROGRAM_STATE_FORMAT: Final = 5
"""The format of a job with program state. It keeps out older readers, which would take that for buffers."""
LATER_FORMATS: Final = (KEYED_FORMAT, GROUPED_FORMAT, PROGRAM_STATE_FORMAT)
"""The formats that exist both with and without shards."""
ELEMENT_BYTES: Final = {
    "F64": 8, "F32": 4, "BF16": 2, "F16": 2, "I64": 8, "I32": 4, "I16": 2, "I8": 1, "U8": 1, "BOOL": 1,
}  # fmt: skip
"""The size of one element, by the name that safetensors gives to its dtype."""
_COPY_BYTES: Final = 16 * 1024 * 1024
_Tensor = TypeVar("_Tensor")


class StoredPiece(NamedTuple):
    """A contiguous piece of a model's tensor: `size` bytes at `offset` within the entry `key` of `file`."""

    file: str | None
    """The file that holds the piece; None if the piece is all zeros."""
    key: str
    offset: int
    size: int


class StoredTensor(Struct, frozen=True):
    """One tensor of a sharded checkpoint: its dtype, its shape, and its pieces in the shards' files."""

    dtype: str
    shape: tuple[int, ...]
    pieces: tuple[StoredPiece, ...]


def is_sharded(document: Mapping[str, Any]) -> bool:
    """Whether a checkpoint has one state file per shard, given the contents of its `checkpoint.json`."""
    if document.get("format") in LATER_FORMATS:
        return "tensors" in document
    return document.get("format") == SHARDED_FORMAT


def in_aligned_order(
    tensors: Mapping[str, _Tensor], element_bytes: Callable[[_Tensor], int]
) -> dict[str, _Tensor]:
    """Sort stably by element size, largest first, so that each tensor's offset is a multiple of its own."""
    return dict(sorted(tensors.items(), key=lambda item: -element_bytes(item[1])))


def safetensors_header(
    tensors: Mapping[str, tuple[str, tuple[int, ...], int]], metadata: Mapping[str, str]
) -> bytes:
    """Return the header for tensors of these dtypes, shapes and sizes, whose bytes must follow in order."""
    header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    offset = 0
    for name, (dtype, shape, size) in tensors.items():
        header[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [offset, offset + size]}
        offset += size
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def merge_shard_files(folder: Path, document: Mapping[str, Any], target: Path) -> dict[str, Any]:
    """Merge the shards' files into `target`, and return the checkpoint's `document` in format 1.

    Raises OSError, or ValueError if the document does not match the files.
    """
    try:
        tensors = msgspec.convert(document.get("tensors"), dict[str, StoredTensor])
    except msgspec.ValidationError as error:
        raise ValueError(f"the checkpoint's list of tensors is invalid: {error}") from error
    sizes = {}
    pieces: list[StoredPiece] = []
    for key, tensor in in_aligned_order(tensors, lambda tensor: ELEMENT_BYTES.get(tensor.dtype, 0)).items():
        sizes[key] = (tensor.dtype, tensor.shape, sum(piece.size for piece in tensor.pieces))
        pieces += tensor.pieces
    with ExitStack() as stack, target.open("xb") as merged:
        names = {piece.file for piece in pieces if piece.file is not None}
        if stray := [name for name in names if not is_checkpoint_file(name)]:
            raise ValueError(
                f"the checkpoint refers to {stray[0]!r}, which is not a valid name for a checkpoint file"
            )
        files = {name: _Source(stack.enter_context((folder / name).open("rb"))) for name in names}
        merged.write(safetensors_header(sizes, {"format": "pt"}))
        for piece in pieces:
            if piece.file is None:
                merged.write(bytes(piece.size))
            else:
                files[piece.file].copy(piece, merged)
    return {key: value for key, value in document.items() if key != "tensors"} | {"format": 1}


class _Source:
    """One shard's open safetensors file, from which pieces of tensors are copied into a merged checkpoint."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        header_bytes = int.from_bytes(file.read(8), "little")
        self._header = json.loads(file.read(header_bytes))
        self._data_offset = file.tell()

    def copy(self, piece: StoredPiece, target: BinaryIO) -> None:
        begin, end = self._header.get(piece.key, {}).get("data_offsets", (0, -1))
        if not 0 <= piece.offset <= end - begin - piece.size:
            raise ValueError(f"the checkpoint file {piece.file} lacks a part of the tensor {piece.key}")
        self._file.seek(self._data_offset + begin + piece.offset)
        for done in range(0, piece.size, _COPY_BYTES):
            target.write(self._file.read(min(_COPY_BYTES, piece.size - done)))
