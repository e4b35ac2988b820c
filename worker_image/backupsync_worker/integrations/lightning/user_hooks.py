"""Finds the hooks that the user wrote, and keeps a worker's copy of them from changing the model."""

import dis
import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

_PACKAGES: Final = ("lightning", "pytorch_lightning")
_EXTENSIBLE: Final = ("Callback", "BaseFinetuning", "BackboneFinetuning", "LambdaCallback")
"""The Lightning callback classes whose instances can affect `training_step`. Lightning's other callbacks only
log, save, average weights or stop training."""


def is_lightnings(definition: Any) -> bool:
    """Return whether this class or function is Lightning's own, and not the user's."""
    return str(getattr(definition, "__module__", "")).partition(".")[0] in _PACKAGES


def training_callbacks(trainer: Any) -> list[Any]:
    """Return the callbacks that can affect `training_step`."""
    return [
        callback
        for callback in trainer.callbacks
        if all(base.__name__ in _EXTENSIBLE for base in type(callback).__mro__ if is_lightnings(base))
    ]


def overridden(owners: list[Any], name: str) -> list[Callable[..., Any]]:
    """Return the hooks called `name` that the user has defined for these modules or callbacks."""
    hooks = (getattr(owner, name, None) for owner in owners)
    return [hook for hook in hooks if callable(hook) and not is_lightnings(hook)]


def reads_argument(hook: Callable[..., Any], name: str) -> bool | None:
    """Return whether the code of `hook` uses its argument `name`; None if it has no such argument."""
    code = getattr(inspect.unwrap(hook), "__code__", None)
    if code is None or name not in code.co_varnames[: code.co_argcount]:
        return None
    loads = (
        instruction.argval for instruction in dis.get_instructions(code) if "LOAD_FAST" in instruction.opname
    )
    # Since Python 3.13, one instruction may load two variables.
    is_loaded = any(name in loaded if isinstance(loaded, tuple) else name == loaded for loaded in loads)
    return is_loaded or name in code.co_cellvars


@contextmanager
def ignoring_writes(model: nn.Module) -> Iterator[None]:
    """Within the block, discard every write to the parameters and persistent buffers of `model`.

    This is for a Lightning hook that runs a second time, such as on a worker after it has run in the process
    with the optimizer. The parameters already include its change.
    """
    places: list[tuple[dict[str, Any], str, Tensor, Tensor]] = []
    tensors: dict[str, Any]
    for module in model.modules():
        for tensors in (module._parameters, module._buffers):
            for name, tensor in tensors.items():
                if tensor is not None and name not in module._non_persistent_buffers_set:
                    places.append((tensors, name, tensor, tensor.data))
    try:
        with _SkippedWrites({data.untyped_storage().data_ptr() for *_, data in places}):
            yield
    finally:
        for tensors, name, tensor, data in places:
            tensors[name] = tensor
            if not tensor.is_set_to(data):
                tensor.data = data


class _SkippedWrites(TorchDispatchMode):
    """A dispatch mode that skips in-place operations on the given storages.

    It keeps a model's tensors unchanged without copying and restoring them.
    """

    def __init__(self, storages: set[int]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._storages = storages

    def __torch_dispatch__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        first = func._schema.arguments[0].alias_info if args else None
        if first is None or not first.is_write:
            return func(*args, **kwargs or {})
        if isinstance(args[0], Tensor):
            return args[0] if self._protects(args[0]) else func(*args, **kwargs or {})
        targets = [tensor.clone() if self._protects(tensor) else tensor for tensor in args[0]]
        return func(targets, *args[1:], **kwargs or {})

    def _protects(self, tensor: Tensor) -> bool:
        return not tensor.is_sparse and tensor.untyped_storage().data_ptr() in self._storages
