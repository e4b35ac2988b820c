"""Validates safetensors files and extracts a model from a checkpoint, without torch.

Layout (https://huggingface.co/docs/safetensors): 8 bytes little-endian length, a JSON header of that length
with dtype, shape and byte range of each tensor, then the bytes.
"""

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, BinaryIO, Final

from msgspec import Struct

from backupsync.checkpoints.layout import BEST_KEY, ITERATION_KEY, state_key_prefix
from backupsync.checkpoints.model_metadata import RUN_KEY
from backupsync.checkpoints.shard_files import ELEMENT_BYTES, in_aligned_order, safetensors_header
from backupsync.errors import CheckpointError
from backupsync.protocol.wire.schema import is_program_state

_LARGEST_HEADER: Final = 100_000_000
"""The largest header of a safetensors file that is accepted, in bytes, as in the safetensors library."""
_NAMES: Final = {
    "float64": "F64", "float32": "F32", "bfloat16": "BF16", "float16": "F16", "int64": "I64", "int32": "I32",
    "int16": "I16", "int8": "I8", "uint8": "U8", "bool": "BOOL",
}  # fmt: skip


class Damaged(CheckpointError):  # noqa: N818 -- a state of a file
    """A model or checkpoint is incomplete or corrupt."""


class Tensor(Struct, frozen=True):
    """A tensor's entry in the header of a safetensors file: its dtype, shape and byte range."""

    dtype: str
    shape: tuple[int, ...]
    begin: int
    """Where the tensor's data starts, in bytes from the end of the file's header."""
    end: int


def read_header(path: Path) -> tuple[dict[str, Tensor], int]:
    """Return a file's tensors and the offset of its data. Raises Damaged for an invalid file."""
    size = path.stat().st_size
    with path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        if size < 8 or length > min(_LARGEST_HEADER, size - 8):
            raise Damaged(f"{path.name}: is truncated or not a safetensors file")
        try:
            header: dict[str, Any] = json.loads(file.read(length))
            tensors = {
                name: Tensor(entry["dtype"], tuple(entry["shape"]), *entry["data_offsets"])
                for name, entry in header.items()
                if name != "__metadata__"
            }
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise Damaged(f"{path.name}: cannot parse the safetensors header: {error}") from error
    offset = 0
    for name, tensor in sorted(tensors.items(), key=lambda item: (item[1].begin, item[1].end)):
        bytes_wanted = math.prod(tensor.shape) * ELEMENT_BYTES.get(tensor.dtype, 0)
        if tensor.begin != offset or tensor.end - tensor.begin != bytes_wanted:
            raise Damaged(
                f"{path.name}: the file is damaged: the byte range of tensor {name} does not match its shape"
            )
        offset = tensor.end
    if 8 + length + offset != size:
        raise Damaged(
            f"{path.name}: is truncated: it has {size} bytes, but its header declares {8 + length + offset}"
        )
    return tensors, 8 + length


def _metadata(path: Path) -> dict[str, Any]:
    """Return a file's metadata, which is empty unless it is a readable safetensors file."""
    with suppress(OSError, ValueError, AttributeError, TypeError), path.open("rb") as file:
        length = int.from_bytes(file.read(8), "little")
        if length <= _LARGEST_HEADER:
            return dict(json.loads(file.read(length)).get("__metadata__") or {})
    return {}


def model_run(path: Path) -> str | None:
    """Return the UID of the run that a model file records; None for an old model, or any other file."""
    return _metadata(path).get(RUN_KEY)


def model_iteration(path: Path) -> int | None:
    """Return the iteration in a model file's metadata; None if an older version has written none."""
    metadata = _metadata(path)
    try:
        return int(
            json.loads(metadata[BEST_KEY])["iteration"] if BEST_KEY in metadata else metadata[ITERATION_KEY]
        )
    except (KeyError, TypeError, ValueError):
        return None


def extract_model(
    state: Path,
    entries: list[dict[str, Any]],
    target: Path,
    *,
    averaged: bool,
    iteration: int | None = None,
    origin: Mapping[str, str] | None = None,
) -> None:
    """Write the model in a checkpoint's tensor file `state` to `target`, with the names of its `state_dict`.

    `averaged` takes the moving average of the trainable parameters. `iteration` and `origin` go into the
    metadata. Raises CheckpointError if the checkpoint lacks a tensor, or the average that is asked for.
    """
    tensors, data_offset = read_header(state)
    if averaged and not any(name.startswith("average.") for name in tensors):
        raise CheckpointError(
            "the job keeps no moving average of its weights; set spec.training.emaDecay to keep one"
        )
    sizes: dict[str, tuple[str, tuple[int, ...], int]] = {}
    sources: dict[str, Tensor] = {}
    for entry in entries:
        if is_program_state(entry["name"]):
            continue
        role = state_key_prefix(entry["role"])
        if averaged and role == "trainable":
            role = "average"
        stored = tensors.get(f"{role}.{entry['name']}")
        if stored is None:
            raise CheckpointError(f"{state}: lacks the tensor {role}.{entry['name']}")
        dtype_name = _NAMES[entry["dtype"]]
        size = math.prod(stored.shape) * ELEMENT_BYTES[dtype_name]
        for name in (entry["name"], *entry.get("aliases", ())):
            sizes[name] = dtype_name, stored.shape, size
            sources[name] = stored
    sizes = in_aligned_order(sizes, lambda size: ELEMENT_BYTES[size[0]])
    with state.open("rb") as source, target.open("xb") as file:
        metadata = {} if iteration is None else {ITERATION_KEY: str(iteration)}
        file.write(safetensors_header(sizes, {"format": "pt", **(origin or {}), **metadata}))
        for name, (dtype, _, _) in sizes.items():
            source.seek(data_offset + sources[name].begin)
            _copy(source, file, sources[name], dtype)


def _copy(source: BinaryIO, target: BinaryIO, tensor: Tensor, dtype: str) -> None:
    if tensor.dtype == dtype:
        remaining_bytes = tensor.end - tensor.begin
        while remaining_bytes:
            piece = source.read(min(remaining_bytes, 16 * 1024 * 1024))
            target.write(piece)
            remaining_bytes -= len(piece)
        return
    target.write(_rounded(source.read(tensor.end - tensor.begin), tensor.dtype, dtype))


def _rounded(data: bytes, given: str, wanted: str) -> bytes:
    """Convert raw "F32" weights to "F16" or "BF16", rounding as the aggregator does."""
    try:
        import numpy as np  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise CheckpointError(
            f"converting the weights from {given} to {wanted} needs numpy: pip install numpy"
        ) from error
    if (given, wanted) == ("F32", "F16"):
        return np.frombuffer(data, "<f4").astype("<f2").tobytes()
    if (given, wanted) == ("F32", "BF16"):
        bits = np.frombuffer(data, "<u4").astype(np.uint64)
        # Round to the nearest upper 16 bits, and ties to even. That could turn a NaN into another value.
        rounded = ((bits + 0x7FFF + ((bits >> 16) & 1)) >> 16).astype("<u2")
        is_nan = np.isnan(np.frombuffer(data, "<f4"))
        quiet_nan = np.uint16(0x7FC0)
        return np.where(is_nan, quiet_nan, rounded).astype("<u2").tobytes()
    raise CheckpointError(f"cannot convert a tensor from {given} to {wanted}")
