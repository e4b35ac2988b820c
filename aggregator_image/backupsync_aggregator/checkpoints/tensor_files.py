"""Writes safetensors files, and reads a `state_dict` from weight files without running their code.

Layout (https://huggingface.co/docs/safetensors): an 8-byte little-endian length, a JSON header of that length
with each tensor's dtype, shape and byte range, then the bytes.
"""

import hashlib
import json
import math
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file

from backupsync.checkpoints.background_write import current_cancellation
from backupsync.checkpoints.model_metadata import frozen_digests_in
from backupsync.checkpoints.shard_files import in_aligned_order, safetensors_header
from backupsync.errors import CheckpointError
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import TensorEntry

DTYPES: Final = {
    torch.float64: "F64", torch.float32: "F32", torch.bfloat16: "BF16", torch.float16: "F16",
    torch.int64: "I64", torch.int32: "I32", torch.int16: "I16", torch.int8: "I8",
    torch.uint8: "U8", torch.bool: "BOOL",
}  # fmt: skip
_PIECE: Final = 16 * 1024 * 1024
_WRITEBACK_BYTES: Final = 16 * 1024 * 1024
"""The kernel flushes after this many bytes: enough for large requests, and little for the last fsync."""
INDEX: Final = ".index.json"
"""The suffix of a Hugging Face index file, which lists the files that a model's weights are split into."""
_NESTED_UNDER: Final = ("state_dict", "model_state_dict", "model")
_MAX_NAME = 512
_MAX_DIMENSIONS = 16


class StreamedTensor(NamedTuple):
    """A tensor that is too large to hold, and is read piece by piece while it is written to a file."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    read: Callable[[], Iterable[Buffer]]


Tensors = Mapping[str, torch.Tensor | StreamedTensor]


def whole(tensor: torch.Tensor | StreamedTensor) -> torch.Tensor:
    """Return a tensor in this process's memory, reading it if it is streamed."""
    if isinstance(tensor, torch.Tensor):
        return tensor
    data = bytearray().join(tensor.read())
    flat = torch.frombuffer(data, dtype=tensor.dtype) if data else torch.empty(0, dtype=tensor.dtype)
    return flat.reshape(tensor.shape)


def write_tensors(path: Path, tensors: Tensors, metadata: Mapping[str, str]) -> str:
    """Durably write a new safetensors file, in `in_aligned_order`, and return its SHA-256 (hex)."""
    tensors = in_aligned_order(tensors, lambda tensor: tensor.dtype.itemsize)
    sizes = {
        name: (DTYPES[tensor.dtype], tuple(tensor.shape), math.prod(tensor.shape) * tensor.dtype.itemsize)
        for name, tensor in tensors.items()
    }
    return write_pieces(path, [safetensors_header(sizes, metadata)], tensors)


def write_pieces(path: Path, head: list[bytes], tensors: Tensors) -> str:
    """Durably write a new file with `head` and then the tensors' bytes, and return its SHA-256 (hex)."""
    digest = hashlib.sha256()
    handed_over_bytes = 0
    cancellation = current_cancellation()
    with path.open("xb") as file:
        for piece in chain[Buffer](head, chain.from_iterable(map(_pieces, tensors.values()))):
            cancellation.check()
            digest.update(piece)
            file.write(piece)
            if file.tell() - handed_over_bytes >= _WRITEBACK_BYTES:
                _start_writeback(file.fileno(), handed_over_bytes)
                handed_over_bytes = file.tell()
        file.flush()
        os.fsync(file.fileno())
    return digest.hexdigest()


def _start_writeback(descriptor: int, offset: int) -> None:
    """Make the disk write from `offset` on, which Linux would otherwise leave idle until the fsync."""
    if hasattr(os, "posix_fadvise"):
        with suppress(OSError):  # only a hint: the fsync reports a failed write
            os.posix_fadvise(descriptor, offset, 0, os.POSIX_FADV_DONTNEED)


def _pieces(tensor: torch.Tensor | StreamedTensor) -> Iterable[Buffer]:
    if isinstance(tensor, StreamedTensor):
        return tensor.read()
    data = bytes_of(tensor)
    return (data[start : start + _PIECE] for start in range(0, len(data), _PIECE))


def file_digest(path: Path) -> str:
    """Return the SHA-256 (hex) of a file. Raises OSError."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """Return the bytes of a tensor, without a copy if it is contiguous."""
    flat = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,))
    return flat.view(torch.uint8).numpy().data if flat.numel() else memoryview(b"")


def entry_of(name: str, dtype: torch.dtype, shape: Sequence[int]) -> TensorEntry:
    """Describe a tensor for a message. Its role in the model is unknown, and given as "frozen"."""
    return TensorEntry(name, str(dtype).removeprefix("torch."), tuple(shape), "frozen")  # type: ignore[arg-type]


class StateDict(NamedTuple):
    """The tensors that were read from a model's weights file, and what else is known about that file."""

    tensors: dict[str, torch.Tensor]
    metadata: str = "{}"
    """The `_metadata` that torch keeps in a `state_dict`, as JSON: the version of each module."""
    has_optimizer: bool = False
    frozen_digests: Mapping[str, str] = {}
    """The digests of the frozen parameters that the file omits, because its job's workers loaded them."""


def read_state_dict(file: Path) -> StateDict:
    """Read a weights file, or all files that a Hugging Face index lists. Raises CheckpointError."""
    try:
        if not file.name.endswith(INDEX):
            return _read_file(file)
        shards = [_read_file(file.with_name(name)) for name in shard_names(file)]
    except OSError as error:
        raise CheckpointError(
            f"{error.filename or file} cannot be read: {error.strerror or error}"
        ) from error
    return StateDict({name: tensor for shard in shards for name, tensor in shard.tensors.items()})


def shard_names(index: Path) -> list[str]:
    """Return the weight files that a Hugging Face index lists. Raises CheckpointError or OSError."""
    try:
        names = sorted(set(json.loads(index.read_bytes())["weight_map"].values()))
        if names and all(name == Path(name).name and name not in ("", "..") for name in names):
            return names
    except (ValueError, KeyError, TypeError, AttributeError):
        pass
    raise CheckpointError(
        f"{index} is not a valid index of weight files: its `weight_map` must name files in the same "
        "directory"
    )


def _read_file(file: Path) -> StateDict:
    frozen_digests = {}
    try:
        with file.open("rb") as opened:
            if opened.read(9)[8:] == b"{":
                # safetensors opens the path twice, and a running job may replace the file in between.
                same_file = f"/proc/self/fd/{opened.fileno()}"
                saved: Any = load_file(same_file)
                with safe_open(same_file, "pt") as header:
                    frozen_digests = frozen_digests_in(header.metadata() or {})
            else:
                saved = _unpickled(file)
    except SafetensorError as error:
        raise CheckpointError(f"{file} is a damaged safetensors file: {error}; copy it again") from error
    state_dict = _state_dict_in(saved, file)
    has_optimizer = state_dict is not saved and any(str(key).startswith("optim") for key in saved)
    metadata = {
        path: {key: value for key, value in entries.items() if key != "assign_to_params_buffers"}
        for path, entries in getattr(state_dict, "_metadata", {}).items()
    }
    tensors = {str(name): _checked(str(name), tensor, file) for name, tensor in state_dict.items()}
    return StateDict(tensors, json.dumps(metadata, default=str), has_optimizer, frozen_digests)


class _Skipped:
    """Replaces an object in a `torch.save` file that is unsafe to unpickle, such as a NumPy scalar."""

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def __setstate__(self, _: object) -> None:
        pass


def _unpickled(file: Path) -> object:
    try:
        unsafe = torch.serialization.get_unsafe_globals_in_checkpoint(file)
    except Exception:  # not a zip archive: torch.load reads the older format, or gives the reason
        unsafe = []
    # torch keeps one name for each class, so each name gets a class of its own.
    skipped: list[Any] = [(type(name, (_Skipped,), {}), name) for name in unsafe]
    try:
        with torch.serialization.safe_globals(skipped):
            return torch.load(file, map_location="cpu", weights_only=True)
    except MemoryError:
        raise
    except Exception as error:
        raise CheckpointError(
            f"{file} is not a safetensors file, and torch.load(weights_only=True) rejects it: "
            f"{_reason(error)}; save only the weights, with torch.save(model.state_dict(), file)"
        ) from error


def _reason(error: Exception) -> str:
    """Return torch's error message without its advice to load the file unsafely."""
    text = re.sub(
        r"Weights only load failed\.|In PyTorch 2\.6, we changed.*?trusted source\.", "", str(error)
    )
    text = text.rpartition("WeightsUnpickler error:")[2]
    text = re.split(r"Please use `torch\.ser|Check the documentation|If the file is from a trusted", text)[0]
    return " ".join(text.split()).rstrip(".")[:512] or type(error).__name__


def _state_dict_in(saved: object, file: Path) -> Mapping[Any, torch.Tensor]:
    if not isinstance(saved, Mapping):
        content = "an object that is not a dictionary, such as a whole model"
    else:
        for candidate in (*(saved.get(key) for key in _NESTED_UNDER), saved):
            if not isinstance(candidate, Mapping) or not candidate:
                continue
            if all(isinstance(value, torch.Tensor) for value in candidate.values()):
                return candidate
        content = f"a dictionary with the keys {', '.join(map(str, saved))[:256] or '(none)'}"
    raise CheckpointError(
        f"{file} contains no state_dict, only {content}; save model.state_dict() by itself, or under one of "
        f"the keys {', '.join(_NESTED_UNDER)}"
    )


def _checked(name: str, tensor: torch.Tensor, file: Path) -> torch.Tensor:
    """Return a tensor from a weights file in a form that can be sent. Raises CheckpointError."""
    if tensor.dtype not in DTYPES and tensor.is_floating_point():
        tensor = tensor.float()  # exact for the 8-bit types
    if tensor.dtype not in DTYPES or tensor.layout != torch.strided or tensor.is_meta:
        problem = (
            f"has dtype {tensor.dtype} and layout {tensor.layout} on device {tensor.device}; save it as a "
            "dense real tensor"
        )
    elif len(name) > _MAX_NAME or tensor.dim() > _MAX_DIMENSIONS:
        problem = (
            f"has a name of more than {_MAX_NAME} characters or has more than {_MAX_DIMENSIONS} dimensions, "
            "which exceeds the limits"
        )
    else:
        return tensor.detach()
    raise CheckpointError(f"{file}: tensor {name[:_MAX_NAME]!r} {problem}")
