"""Finds the tensors that a program has drawn at random, wholly or in part, before it attaches its model.

Randomness is followed from each draw through the torch functions that use its result. Pretrained values may
overwrite it unseen, as in another thread, so a tensor counts only while it still has some recorded values.
A tensor that is wrongly taken for random costs only bytes, so doubtful cases count as random.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage, nn
from torch.overrides import TorchFunctionMode, _get_current_function_mode_stack, _pop_mode, _push_mode

_DRAWS: Final = frozenset(
    {"rand", "randn", "randint", "randperm", "rand_like", "randn_like", "randint_like"}
    | {"normal", "bernoulli", "multinomial", "poisson"}
    | {"normal_", "uniform_", "kaiming_uniform_", "bernoulli_", "random_"}
    | {"cauchy_", "exponential_", "geometric_", "log_normal_"}
)
"""The names of the torch functions that draw random numbers. The other functions of `nn.init` call these."""
_OVERWRITES: Final = frozenset({"copy_", "fill_", "zero_", "constant_"})
"""The functions besides the draws that replace the values of their first argument without reading them."""
_READS_ONLY_FIRST: Final = frozenset({"to", "type_as", "view_as", "reshape_as", "expand_as"})
"""The functions that take only a dtype, device or shape from their other arguments."""
_SAMPLE_LENGTH: Final = 8
"""So many values of a row or column do not match pretrained ones by chance, even in bfloat16."""


class _Samples:
    """A few values of each row and each column of a random tensor, such as the row of a new token."""

    def __init__(self, tensor: Tensor) -> None:
        self._dtype = tensor.dtype
        self._geometry = (tensor.shape, tensor.stride(), tensor.storage_offset())
        self._lines = self._read(tensor)

    def remain_in(self, tensor: Tensor) -> bool:
        """Whether the memory of `tensor` still has a recorded row or column that is not all zero."""
        if tensor.dtype != self._dtype:
            return True
        return any(
            bool(((now == before).all(1) & (before != 0).any(1)).any())
            for now, before in zip(self._read(tensor), self._lines, strict=True)
        )

    def _read(self, tensor: Tensor) -> list[Tensor]:
        whole = tensor.detach().as_strided(*self._geometry)
        matrix = whole.reshape(len(whole) if whole.dim() else 1, -1)
        return [lines[:, :: max(1, lines.shape[1] // _SAMPLE_LENGTH)].clone() for lines in (matrix, matrix.T)]


class RandomTensors(TorchFunctionMode):
    """Records which memory holds values from torch's global generator, or values computed from such."""

    def __init__(self) -> None:
        super().__init__()
        self._is_watching = False
        self._random: WeakKeyDictionary[UntypedStorage, _Samples | None] = WeakKeyDictionary()
        """None stands for memory that is random until it is seen to be overwritten as a whole."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow this thread's random numbers until the block ends, or `stop` is called."""
        self._is_watching = True
        _push_mode(self)  # type: ignore[no-untyped-call]
        try:
            yield
        finally:
            self.stop()

    def stop(self) -> None:
        """Stop following random numbers, also inside a block such as `with torch.device(...)`."""
        self._is_watching = False
        stack = _get_current_function_mode_stack()  # type: ignore[no-untyped-call]
        if self in stack:
            for _ in stack:
                _pop_mode()  # type: ignore[no-untyped-call]
            for mode in stack:
                if mode is not self:
                    _push_mode(mode)  # type: ignore[no-untyped-call]

    def take_frozen(self, model: nn.Module) -> set[str]:
        """Stop, and return the attribute paths of the random frozen parameters of `model`."""
        self.stop()
        named = model.named_parameters(remove_duplicate=False)
        paths = {path for path, tensor in named if not tensor.requires_grad and self._is_random(tensor)}
        self._random.clear()
        return paths

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        keywords = kwargs or {}
        is_tracing = torch.compiler.is_compiling() or torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]
        if is_tracing or not self._is_watching:
            return func(*args, **keywords)
        name = getattr(func, "__name__", "")
        # With a generator of its own, a program gets the same values outside the job.
        draws = name in _DRAWS and keywords.get("generator") is None
        inputs = list(_tensors_in([*args, *(value for key, value in keywords.items() if key != "out")]))
        if name == "__setitem__":
            if self._any_random(inputs[1:]):
                self._record(inputs[0], is_whole=False)
            return func(*args, **keywords)
        is_in_place = name.endswith("_") and not name.endswith("__")
        target = inputs[0] if is_in_place and inputs else keywords.get("out")
        if isinstance(target, Tensor):
            overwrites = is_in_place and (name in _OVERWRITES or name in _DRAWS)
            is_random = draws or self._any_random(inputs[1:] if overwrites else inputs)
            result = func(*args, **keywords)
            if is_random:
                self._record(target, is_whole=_fills_storage(target))
            elif (storage := _storage_of(target)) is not None and _fills_storage(target):
                self._random.pop(storage, None)
            return result
        result = func(*args, **keywords)
        if created := _new_tensors(result, inputs):
            if name.startswith("new_") or name.endswith("_like"):
                inputs = []
            if draws or self._any_random(inputs[:1] if name in _READS_ONLY_FIRST else inputs):
                for tensor in created:
                    self._record(tensor, is_whole=True)
        return result

    def _record(self, tensor: Tensor, *, is_whole: bool) -> None:
        if (storage := _storage_of(tensor)) is not None:
            self._random[storage] = _Samples(tensor) if is_whole and _is_plain(tensor) else None

    def _any_random(self, tensors: Sequence[Tensor]) -> bool:
        # A loop over the rows of a large table must not compare all its samples each time.
        recorded = (tensor for tensor in tensors if _storage_of(tensor) in self._random)
        return any(not _fills_storage(tensor) or self._is_random(tensor) for tensor in recorded)

    def _is_random(self, tensor: Tensor) -> bool:
        storage = _storage_of(tensor)
        if storage is None or storage not in self._random:
            return False
        samples = self._random[storage]
        return samples is None or not _is_plain(tensor) or samples.remain_in(tensor)


def _tensors_in(values: Sequence[Any]) -> Iterator[Tensor]:
    """Yield the tensors among a function's arguments or results, also from lists such as that of `cat`."""
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple) and value and isinstance(value[0], Tensor):
            yield from _tensors_in(value)


def _new_tensors(result: object, inputs: Sequence[Tensor]) -> list[Tensor]:
    """Return the tensors in a function's `result` that are not views of its `inputs`."""
    return [
        tensor
        for tensor in _tensors_in([result])
        if all(_storage_of(tensor) is not _storage_of(other) for other in inputs)
    ]


def _storage_of(tensor: Tensor) -> UntypedStorage | None:
    """Return the tensor's memory; None if it has no values."""
    try:
        return None if tensor.is_meta or not tensor.numel() else tensor.untyped_storage()
    except (RuntimeError, ValueError):  # a sparse, batched or lazy tensor
        return None


def _fills_storage(tensor: Tensor) -> bool:
    storage = _storage_of(tensor)
    return storage is not None and tensor.nbytes >= storage.nbytes()


def _is_plain(tensor: Tensor) -> bool:
    """Whether the tensor's values can be sliced and compared, unlike those of a quantized one."""
    is_comparable = tensor.dtype in (torch.float64, torch.float32, torch.bfloat16, torch.float16)
    return is_comparable and type(tensor) in (Tensor, nn.Parameter) and not tensor.is_nested


RANDOM_TENSORS: Final = RandomTensors()
