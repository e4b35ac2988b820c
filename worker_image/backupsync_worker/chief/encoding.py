"""Encodes the values that the chief and the workers exchange, tensors included, without pickle."""

import io
import zlib
from argparse import Namespace
from collections import Counter, OrderedDict
from collections.abc import Callable
from datetime import date, datetime
from pathlib import Path, PosixPath
from types import SimpleNamespace
from typing import Any, Final

import msgspec
import numpy as np
import safetensors.torch
import torch
from torch import Tensor

from backupsync import reasons
from backupsync_worker.chief.process import notice

_TENSOR: Final = 1
_ARRAY: Final = 2
_Codec = tuple[Callable[[Any], Any], Callable[[Any], Any]]
"""The functions that encode and decode the values of one type."""


def encode(value: Any) -> bytes:
    """Serialize a value with msgpack, tensors and arrays included, and compress it.

    Any other object that is not plain data becomes None, with a warning.
    """
    return zlib.compress(msgspec.msgpack.encode(value, enc_hook=_encode_object), 1)


def decode(data: bytes, device: torch.device, kind: Any = Any) -> Any:
    """Deserialize the compressed msgpack bytes from `encode` as type `kind`, with tensors on `device`.

    Any bytes after the encoded value are ignored.
    """

    def decode_tensor(code: int, content: memoryview) -> Any:
        tensor = safetensors.torch.load(bytes(content))[""]
        return tensor.numpy() if code == _ARRAY else tensor.to(device)

    return msgspec.msgpack.decode(zlib.decompressobj().decompress(data), type=kind, ext_hook=decode_tensor)


def _encode_object(value: Any) -> Any:
    if isinstance(value, Tensor):
        return _extension(_TENSOR, value.detach().cpu())
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        return _extension(_ARRAY, torch.from_numpy(value.copy()))
    notice(
        reasons.LIGHTNING_VALUE_NOT_SENT,
        f"training_step produces a value of type {type(value).__name__}, which reaches the chief as None",
        "return and collect only tensors, arrays, numbers, strings, and lists or dicts of them",
    )
    return None


def _extension(code: int, tensor: Tensor) -> msgspec.msgpack.Ext:
    return msgspec.msgpack.Ext(code, safetensors.torch.save({"": tensor.contiguous()}))


def encode_exactly(value: Any) -> bytes:
    """Serialize plain data, paths, tensors and arrays so that `decode_exactly` restores their types.

    For example, a tuple does not become a list. Raises TypeError for other objects.
    """
    return msgspec.msgpack.encode(_tag(value))


def decode_exactly(data: bytes) -> Any:
    """Decode the result of `encode_exactly`. A tensor from a GPU is put on this process's GPU, if any."""
    return _untag(msgspec.msgpack.decode(data))


def _tag(value: Any) -> Any:
    """Convert a value into a form from which its exact type can be restored after msgpack.

    Simple scalars stay as they are, and anything else becomes `[type name, contents]`. Raises TypeError for
    an unsupported type.
    """
    kind = type(value)
    if value is None or kind in (bool, float, str, bytes) or (kind is int and abs(value) < 1 << 63):
        return value
    if kind is torch.nn.Parameter:
        kind = Tensor
    elif isinstance(value, np.generic):
        kind = np.generic
    if kind not in _CODECS:
        raise TypeError(f"a value of type {kind.__name__} cannot be sent")
    encoder, _ = _CODECS[kind]
    return [kind.__name__, encoder(value)]


def _untag(tagged: Any) -> Any:
    if not isinstance(tagged, list):
        return tagged
    type_name, contents = tagged
    return _DECODERS[type_name](contents)


def _collection(items: Callable[[Any], Any], build: Callable[[Any], Any]) -> _Codec:
    return lambda value: list(map(_tag, items(value))), lambda tagged: build(map(_untag, tagged))


def _mapping(kind: type) -> _Codec:
    return _collection(lambda value: value.items(), lambda pairs: kind(dict(pairs)))


def _namespace(kind: type) -> _Codec:
    return _collection(lambda value: vars(value).items(), lambda pairs: kind(**dict(pairs)))


def _save_tensor(tensor: Tensor) -> tuple[bytes, bool]:
    try:
        return safetensors.torch.save({"": tensor.detach().cpu().contiguous()}), tensor.is_cuda
    except (KeyError, ValueError, RuntimeError) as error:
        raise TypeError(f"a tensor with {tensor.dtype} and {tensor.layout} cannot be sent") from error


def _load_tensor(saved: tuple[bytes, bool]) -> Tensor:
    data, was_on_gpu = saved
    tensor = safetensors.torch.load(data)[""]
    return tensor.cuda() if was_on_gpu and torch.cuda.is_available() else tensor


def _save_array(array: Any) -> bytes:
    if array.dtype.hasobject:
        raise TypeError("an array of objects cannot be sent")
    file = io.BytesIO()
    np.save(file, array, allow_pickle=False)
    return file.getvalue()


def _load_array(data: bytes) -> Any:
    return np.load(io.BytesIO(data), allow_pickle=False)


_CODECS: Final[dict[type, _Codec]] = {
    **{kind: _collection(iter, kind) for kind in (list, tuple, set, frozenset, torch.Size)},
    **{kind: _mapping(kind) for kind in (dict, OrderedDict, Counter)},
    **{kind: _namespace(kind) for kind in (Namespace, SimpleNamespace)},
    **{kind: (str, kind) for kind in (int, complex, torch.device)},
    **{kind: (str, kind.fromisoformat) for kind in (date, datetime)},
    PosixPath: (str, Path),
    range: (lambda value: (value.start, value.stop, value.step), lambda bounds: range(*bounds)),
    torch.dtype: (str, lambda name: getattr(torch, name.removeprefix("torch."))),
    Tensor: (_save_tensor, _load_tensor),
    np.ndarray: (_save_array, _load_array),
    np.generic: (_save_array, lambda data: _load_array(data)[()]),
}
_DECODERS: Final = {kind.__name__: decoder for kind, (_, decoder) in _CODECS.items()}
