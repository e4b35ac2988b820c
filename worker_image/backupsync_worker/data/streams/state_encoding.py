"""Encodes a stream's `state_dict` without pickle, and hashes its examples."""

import pickle
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

import numpy as np
import torch
from msgspec import msgpack

_COLLECTIONS: Final[dict[str, Callable[[Any], Any]]] = {
    "list": list,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
}
_MSGPACK_INTEGERS: Final = range(-(2**63), 2**64)


def encode_state(state: Any) -> bytes:
    """Encode plain Python values, tensors and arrays. Raises TypeError for anything else."""
    return msgpack.encode(_tagged(state, _refuse))


def decode_state(data: bytes) -> Any:
    """Return the value that `encode_state` has encoded."""
    return _untagged(msgpack.decode(data))


def values_in(data: bytes) -> set[tuple[tuple[int, ...], Any]]:
    """Return each scalar in a result of `encode_state`, after the list indices that lead to it."""
    values = set()
    pending: list[tuple[tuple[int, ...], Any]] = [((), msgpack.decode(data))]
    while pending:
        place, value = pending.pop()
        if isinstance(value, list):
            pending += [((*place, index), item) for index, item in enumerate(value)]
        else:
            values.add((place, value))
    return values


def example_bytes(examples: list[Any]) -> bytes:
    """Serialize examples so that equal ones give equal bytes in any process, or raise if one cannot be."""
    return msgpack.encode(_tagged(examples, _describe))


def _refuse(value: Any) -> Any:
    raise TypeError(f"it holds an object of type {type(value).__name__}")


def _describe(value: Any) -> Any:
    if hasattr(value, "tobytes") and not isinstance(value, np.ndarray):  # such as a PIL image
        return value.tobytes()
    attributes = getattr(value, "__dict__", None)
    if attributes and not isinstance(value, torch.Tensor):
        return _tagged(attributes, _describe)
    return pickle.dumps(value, protocol=4)  # checkpoints store its hash, and Python's default changes


def _tagged(value: Any, other: Callable[[Any], Any]) -> Any:
    """Convert a container or array to [type name, ...] for msgpack, and pass unknown types to `other`."""
    if value is None or type(value) in (bool, float, str, bytes):
        return value
    if type(value) is int:
        return value if value in _MSGPACK_INTEGERS else ["int", hex(value)]
    if isinstance(value, Mapping):
        return ["dict", [[_tagged(key, other), _tagged(item, other)] for key, item in value.items()]]
    if isinstance(value, deque):
        return ["deque", [_tagged(item, other) for item in value], value.maxlen]
    if isinstance(value, set | frozenset):  # their order differs between processes
        return [type(value).__name__, sorted((_tagged(item, other) for item in value), key=repr)]
    if isinstance(value, list | tuple):
        return ["list" if isinstance(value, list) else "tuple", [_tagged(item, other) for item in value]]
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        flat = value.detach().cpu().contiguous().as_strided((value.numel(),), (1,))
        dtype = str(value.dtype).removeprefix("torch.")
        return ["tensor", dtype, list(value.shape), flat.view(torch.uint8).numpy().tobytes()]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind not in "OV":
        kind = "array" if isinstance(value, np.ndarray) else "scalar"
        return [kind, value.dtype.str, list(value.shape), value.tobytes()]
    return other(value)


def _untagged(value: Any) -> Any:
    match value:
        case ["int", digits]:
            return int(digits, 16)
        case ["dict", pairs]:
            return {_untagged(key): _untagged(item) for key, item in pairs}
        case ["deque", items, longest]:
            return deque(map(_untagged, items), longest)
        case ["tensor", dtype, shape, data]:
            if not data:
                return torch.empty(shape, dtype=getattr(torch, dtype))
            return torch.frombuffer(bytearray(data), dtype=getattr(torch, dtype)).view(shape)
        case ["array", dtype, shape, data]:
            return np.frombuffer(bytearray(data), dtype).reshape(shape)
        case ["scalar", dtype, _, data]:
            return np.frombuffer(data, dtype)[0]
        case [kind, items]:
            return _COLLECTIONS[kind](map(_untagged, items))
    return value
