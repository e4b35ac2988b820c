"""Maps the keys of a saved `state_dict` to those of the model.

A `state_dict` of a wrapped model has the wrapper's attribute in its keys: `module.` for DDP and DataParallel,
`_orig_mod.` for `torch.compile`. The same tensors fit the model without the wrapper, or with another one.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, TypeVar

from backupsync.spec import JobSpec

_WRAPPER: Final = "_checkpoint_wrapped_module."
T = TypeVar("T")
COMPILED: Final = "_orig_mod"
_WRAPPERS: Final = frozenset({COMPILED, "module", "_checkpoint_wrapped_module"})


def current_name(name: str) -> str:
    """Remove the activation checkpointing wrapper's prefix from a tensor name or pattern."""
    return name.replace(_WRAPPER, "")


def source_field(spec: JobSpec) -> str | None:
    """Return the manifest field that names the starting weights; None if the program's own are used."""
    if spec.training.init_from is not None:
        return "spec.training.initFrom"
    return None if spec.checkpoint.from_ is None else "spec.checkpoint.from"


class KeyTranslator:
    """Translates the keys of a saved `state_dict` into those of a model that is wrapped differently."""

    def __init__(self, model_keys: Iterable[str]) -> None:
        self._keys = dict.fromkeys(model_keys)
        counts = Counter(unwrapped_key(key) for key in self._keys)
        self._by_unwrapped = {
            unwrapped_key(key): key for key in self._keys if counts[unwrapped_key(key)] == 1
        }
        self._modules: dict[tuple[str, ...], list[str]] = {}
        for key in self._keys:
            parts = key.split(".")
            for end, part in enumerate(parts):
                if part not in _WRAPPERS:
                    self._modules.setdefault(_unwrapped(parts[:end]), parts[:end])

    def key(self, saved: str) -> str:
        """Translate a key. Of an unknown one only the module is translated, as a load hook may know it."""
        if saved in self._keys:
            return saved
        module, _, name = saved.rpartition(".")
        return self._by_unwrapped.get(unwrapped_key(saved)) or f"{self.module(module)}.{name}".lstrip(".")

    def module(self, saved: str) -> str:
        """Translate a module's dotted path in a saved `state_dict` into its path in the model."""
        path = _unwrapped(saved.split(".") if saved else ())
        matched = next((end for end in range(len(path), -1, -1) if path[:end] in self._modules), 0)
        return ".".join([*self._modules.get(path[:matched], ()), *path[matched:]])

    def translate(self, saved: Mapping[str, T]) -> dict[str, T]:
        """Return `saved` with the model's keys. Keys that would collide stay as they are."""
        keys = {key: self.key(key) for key in saved}
        counts = Counter(keys.values())
        return {keys[key] if counts[keys[key]] == 1 else key: value for key, value in saved.items()}


def with_tied(tensors: Mapping[str, T], tied: Iterable[Sequence[str]]) -> dict[str, T]:
    """Fill in all names of `tied` weights, of which safetensors keeps one. The last given value wins."""
    filled = dict(tensors)
    for names in tied:
        if given := [name for name in names if name in tensors]:
            filled |= dict.fromkeys(names, tensors[given[-1]])
    return filled


def _unwrapped(path: Iterable[str]) -> tuple[str, ...]:
    return tuple(part for part in path if part not in _WRAPPERS)


def unwrapped_key(key: str) -> tuple[str, ...]:
    """Return the parts of a `state_dict` key, without those that wrappers have added."""
    *path, name = key.split(".")
    return (*_unwrapped(path), name)
