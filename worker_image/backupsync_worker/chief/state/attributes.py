"""Finds the attributes that have changed in some objects, or in the objects inside them."""

import dataclasses
import operator
import weakref
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import compress
from types import FunctionType
from typing import Any, Final, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from backupsync_worker.chief.state.source import (
    PER_BATCH,
    SOURCE,
    batch_methods,
    index_class,
    is_users_class,
    usage_of,
)
from backupsync_worker.chief.state.values import (
    MAX_ITEMS,
    PLAIN,
    detached,
    has_version,
    is_constant,
    is_dense,
    is_metric,
    is_simple,
    version_of,
)

MISSING: Final = object()
DATA: Final = ("dataset", "collate_fn")
_MODULE_PARTS: Final = ("_modules", "_buffers")
_INTERNAL: Final = frozenset(vars(nn.Module())) - {"training"} | {"_current_fx_name", "_trainer", "trainer"}
_OF_A_TRAINER: Final = frozenset(
    {
        "state",
        "control",
        "model",
        "train_dataset",
        "eval_dataset",
        "log",
        "_metrics",
        "_stored_metrics",
        "_total_train_tokens",
    }
)
"""The attributes of a Hugging Face Trainer that are left out when changed attributes are copied to the
workers. BackupSync's Trainer integration keeps them up to date in other ways."""
_TRANSPARENT: Final = frozenset(
    {"builtins", "abc", "typing", "argparse", "types", "torchvision", "albumentations", "timm"}
)
"""The packages whose objects have all their attributes watched, like the user's own classes, so that changes
in the script's main process (the chief) reach the workers. Modules, datasets and dataclasses of other
packages are usually watched too."""
_MAX_DEPTH: Final = 6
"""How many levels of nested objects are watched for changed attributes, counted from the nearest `nn.Module`
or top-level object."""
_MAX_OBJECTS: Final = 32
"""The most objects that a list, or tensors that a dict, may hold for its items to be watched for changes. A
larger container counts as data, and not as a setting."""

Path = tuple[str | int, ...]


class Seen(NamedTuple):
    """An attribute's value when it was last checked for changes, with a version to detect in-place writes."""

    value: Any
    version: Any = None
    copy: Any = None
    """A copy of the value if that is a small tensor or array, from which to compute what the script has added
    to it in place; else None."""


_ABSENT: Final = Seen(MISSING)


class Owner:
    """One of the script's objects, dicts or lists whose attributes or items are watched for changes."""

    def __init__(self, path: Path, value: Any, parent: "Owner | None") -> None:
        self.path = path
        self.value = value
        self.parent = parent
        self.members: Any = value if isinstance(value, dict | list | tuple) else vars(value)
        self.view = dict.values(self.members) if isinstance(self.members, dict) else self.members
        self.values: tuple[Any, ...] = ()
        self.seen: dict[Any, Seen] = {}
        is_object = self.members is not value
        self.kind: type = parent.kind if parent and not is_object else type(value)
        """The class of the watched object or, for a dict or list, of the nearest object that contains it.
        That class's methods show how the attributes or items are used."""
        self._only_assigned = is_object and not _is_transparent(self.kind) and path[0] != "registered"
        is_module = isinstance(value, nn.Module)
        self.depth: int = 0 if parent is None or is_module else parent.depth + 1

    def items(self) -> dict[Any, Any]:
        """Return the attributes or items of this object that are watched for changes, by name or key."""
        if not isinstance(self.members, dict):
            return dict(enumerate(self.members[:MAX_ITEMS]))
        items = list(dict.items(self.members))
        if self._only_assigned:
            items = [(name, value) for name, value in items if name in SOURCE.assigned or name == "args"]
        items = [(name, value) for name, value in items if type(value) not in weakref.ProxyTypes]
        if self.path[-1:] == ("_buffers",) and self.parent:  # the others are sent with the parameters
            local = self.parent.value._non_persistent_buffers_set
            return {name: value for name, value in items if name in local and name in SOURCE.read}
        if self.members is self.value:
            return {key: value for key, value in items if type(key) in (str, int)}
        return {name: value for name, value in items if isinstance(name, str) and self._matters(name, value)}

    def _matters(self, name: str, value: Any) -> bool:
        if name in _MODULE_PARTS and isinstance(self.value, nn.Module):
            return bool(value if name == "_modules" else self.value._non_persistent_buffers_set)
        if name in _INTERNAL:
            return False
        if self._only_assigned:
            return name not in _OF_A_TRAINER
        return name[:1] != "_" or type(value) in PLAIN or name in SOURCE.read or name == "_hparams"

    def names(self, key: Any) -> frozenset[Any]:
        """Return the names by which the script may refer to this object's attribute or item `key`.

        Those are its own name, and the names of the dicts or lists that contain it.
        """
        outer = self.parent.names(self.path[-1]) if self.members is self.value and self.parent else ()
        return frozenset((key, *outer))

    def is_plain_layer(self) -> bool:
        """Return whether this is a module with only constant attributes, or a module's dict of submodules.

        A fast `==` then tells whether its members have changed, which it does not for tensors or lists.
        """
        if not isinstance(self.value, nn.Module):
            return self.path[-1:] == ("_modules",)
        return all(is_constant(value) for name, value in self.members.items() if name not in _INTERNAL)

    def batch_methods(self) -> tuple[FunctionType, ...]:
        """Return the user-written methods of this watched object that run for each batch, such as `forward`.

        They include those that an outer object's per-batch methods call. For a dict or list, these are the
        methods of the object that contains it.
        """
        if self.parent is None or not is_users_class(self.kind):
            return ()
        outer = self.parent.batch_methods()
        if self.members is self.value:
            return outer
        name = next(key for key in reversed(self.path) if isinstance(key, str))
        return batch_methods(self.kind, (*PER_BATCH, *_called_on(name, outer), *SOURCE.called[self.kind]))

    def is_cache(self, key: Any) -> bool:
        """Return whether the attribute or item `key` is a cache that each process fills for its own batches.

        Unlike other changed attributes, a cache is not copied to the workers.
        """
        written = {name for method in self.batch_methods() for name in usage_of(method.__code__).written}
        if key in written:
            return self._is_written_cache(key, written)
        if self.members is self.value:
            return self.parent is not None and self.parent.is_cache(self.path[-1])
        if is_users_class(self.kind) or not isinstance(self.value, nn.Module) or len(self.path) == 1:
            return False
        if key in ("training", *_MODULE_PARTS) or key in SOURCE.reassigned:
            return False
        return bool(self.value._non_persistent_buffers_set) or any(
            isinstance(member, Tensor) for member in self.view
        )

    def _is_written_cache(self, key: Any, written: set[str]) -> bool:
        """Guess whether an attribute that is written for each batch is a cache, and not a statistic.

        `written` has the names of all attributes of the object that its per-batch methods write.
        """
        value = self.seen.get(key, _ABSENT).value
        is_scalar = type(value) in PLAIN or (is_dense(value) and not value.ndim)
        if self.path[0] in DATA or not is_scalar:
            return True
        if isinstance(value, bool) and not hasattr(self.kind, "training_step"):
            return True  # it may say that this process has initialized something
        if isinstance(value, float) or key in SOURCE.added:
            return False  # a statistic or a counter
        # A number that is written together with an object, such as a cached length, may describe that object.
        others = (self.seen.get(name, _ABSENT).value for name in written - SOURCE.added - {key})
        return any(type(other) not in PLAIN for other in others)


class Change(NamedTuple):
    """A change of one attribute or item in the script's objects: it was set, written in place or deleted."""

    owner: Owner
    key: Any
    before: Seen
    value: Any

    @property
    def path(self) -> Path:
        """The attribute names and keys that lead to the changed value, the same in every process."""
        return (*self.owner.path, self.key)

    @property
    def is_added(self) -> bool:
        """Whether the script's source adds or appends to this attribute anywhere, so that it may be a sum."""
        return isinstance(self.owner.value, Counter) or bool(SOURCE.added & self.owner.names(self.key))


class Attributes:
    """Detects changed attributes in the script's objects (`roots`), and in the objects inside them."""

    def __init__(self) -> None:
        self.roots: dict[str, Any] = {}
        self.owners: dict[Path, Owner] = {(): Owner((), self.roots, None)}
        self.classes: dict[type, None] = {}
        """The user's own classes, and their user-defined bases, among the watched objects; used as an ordered
        set."""
        self._layers: dict[Owner, dict[str, Any]] = {}
        """For each watched module that has only constants and submodules, a copy of its `__dict__`, so that
        one `==` detects a change."""
        self._others: dict[Owner, None] = {self.owners[()]: None}
        self._ids: set[int] = set()
        self._mutable: dict[Path, tuple[Owner, Seen]] = {}

    def __contains__(self, value: Any) -> bool:
        return id(value) in self._ids

    def scan(self) -> list[Change]:
        """Return the attributes of the script's objects, such as its model, that changed since the last call.

        For an object that is newly watched, all its attributes count as changed.
        """
        changed = self._changed_layers()
        changed += [
            owner
            for owner in self._others
            if len(owner.view) != len(owner.values) or any(map(operator.is_not, owner.view, owner.values))
        ]
        changed += [owner for owner, old in self._mutable.values() if not has_version(old.value, old.version)]
        if not changed:
            return []
        outermost_first = sorted(dict.fromkeys(changed), key=lambda owner: len(owner.path))
        return [change for owner in outermost_first for change in self.update(owner)]

    def _changed_layers(self) -> list[Owner]:
        members = map(operator.attrgetter("members"), self._layers)
        try:
            return list(compress(self._layers, map(operator.ne, members, self._layers.values())))
        except (RuntimeError, ValueError, TypeError):  # a number has been replaced by a tensor
            return list(self._layers)

    def update(self, owner: Owner) -> list[Change]:
        """Check one watched object again, and record and return the changes of its attributes."""
        if self.owners.get(owner.path) is not owner:
            return []
        if owner.parent and owner.members is owner.value and not _has_members(owner.path, owner.value):
            before = owner.parent.seen[owner.path[-1]]  # it has grown too large
            self._forget(owner.path)
            return list(self._remember(Change(owner.parent, owner.path[-1], before, owner.value)))
        owner.values = tuple(owner.view)
        items = owner.items()
        self._layers.pop(owner, None)
        self._others.pop(owner, None)
        if owner.is_plain_layer():
            self._layers[owner] = owner.members.copy()
        else:
            self._others[owner] = None
        changes = []
        for key in {**owner.seen, **items}:
            old = owner.seen.get(key, _ABSENT)
            value = items.get(key, MISSING)
            if value is old.value and (old.version is None or has_version(value, old.version)):
                continue
            is_equal = type(value) in PLAIN and type(value) is type(old.value) and value == old.value
            if not is_equal:
                changes.append(Change(owner, key, old, value))
                self._forget(changes[-1].path)
        return [inner for change in changes for inner in self._remember(change)]

    def get(self, path: Path) -> Any:
        """Return the attribute at `path` in the script's objects, as the last scan saw it, or `MISSING`."""
        owner = self.owners.get(path[:-1])
        return MISSING if owner is None else owner.seen.get(path[-1], _ABSENT).value

    def _remember(self, change: Change) -> Iterator[Change]:
        owner, key, _, value = change
        yield change
        if value is MISSING:
            del owner.seen[key]
            return
        path = change.path
        owner.seen[key] = Seen(value)
        if type(value) in PLAIN or value in self:
            return
        if owner.depth < _MAX_DEPTH and _is_ordinary_object(path, value):
            kind: type = type(value)
            index_class(kind)  # also for an object that cannot be watched, such as one with __slots__
        if owner.depth < _MAX_DEPTH and _has_members(path, value):
            inner = Owner(path, value, owner)
            self.owners[path] = inner
            self._ids.add(id(value))
            for base in filter(is_users_class, inner.kind.__mro__):
                index_class(base)
                self.classes[base] = None
            if isinstance(value, list):
                owner.seen[key] = Seen(value, version_of(value))
            yield from self.update(inner)
        else:
            data = detached(value)
            copy = data + 0 if is_dense(data) and is_simple(data) else None
            owner.seen[key] = Seen(value, version_of(value), copy)
        if owner.seen[key].version is not None:
            self._mutable[path] = owner, owner.seen[key]

    def _forget(self, path: Path) -> None:
        self._mutable.pop(path, None)
        if (owner := self.owners.pop(path, None)) is not None:
            self._ids.discard(id(owner.value))
            self._layers.pop(owner, None)
            self._others.pop(owner, None)
            for key in owner.seen:
                self._forget((*path, key))


@cache
def _called_on(name: str, methods: tuple[FunctionType, ...]) -> frozenset[str]:
    """Return the members of the attribute `name` that `methods` use, such as `read` in `self.name.read()`."""
    chains = (chain for method in methods for chain in usage_of(method.__code__).chains)
    return frozenset(chain[-1] for chain in chains if chain[-2:-1] == (name,))


def describe(path: Path) -> str:
    """Return an attribute's path as the user would write it, such as `model.encoder.temperature`."""
    return ".".join(str(key) for key in path if key not in _MODULE_PARTS)


def _has_members(path: Path, value: Any) -> bool:
    if isinstance(value, dict):
        if path[-1] in _MODULE_PARTS:
            return True
        if len(value) > MAX_ITEMS:
            return False
        tensors = [item for item in value.values() if isinstance(item, Tensor)]  # it may be a state dict
        return len(tensors) <= _MAX_OBJECTS and all(
            tensor.requires_grad or is_simple(tensor) for tensor in tensors
        )
    if isinstance(value, list | tuple):
        return (
            len(value) <= _MAX_OBJECTS
            and not is_simple(value)
            and not any(isinstance(item, Tensor) or is_dense(item) for item in value)
        )
    if not _is_ordinary_object(path, value):
        return False
    kind: type = type(value)
    is_watched = path in (("trainer",), ("trainer", "args")) or path[:-1] == ("registered",)
    is_watched = is_watched or is_users_class(kind) or _is_transparent(kind)
    return is_watched and type(getattr(value, "__dict__", None)) is dict


def _is_ordinary_object(path: Path, value: Any) -> bool:
    """Return whether the script's attribute at `path` is an object whose own attributes could be watched.

    Containers, tensors, optimizers, loaders, metrics and datasets outside the training data are not.
    """
    if isinstance(value, Dataset) and path[0] != "dataset":
        return False
    if isinstance(value, dict | list | tuple | Optimizer | DataLoader | Tensor):
        return False
    return type(value).__module__ != "builtins" and not is_metric(value)


@cache
def _is_transparent(kind: type) -> bool:
    """Return whether all attributes of this class's objects are watched for changes.

    Otherwise, at most those that the script assigns to are watched.
    """
    names = [base.__name__ for base in kind.__mro__]
    if {"TrainingArguments", "TrainerState", "TrainerControl"}.intersection(names):
        return False
    if issubclass(kind, nn.Module | Dataset) or dataclasses.is_dataclass(kind):
        return not kind.__module__.startswith("datasets.")
    if any(name.lower() in ("pretrainedconfig", "callback", "trainercallback") for name in names):
        return True
    return all(
        is_users_class(base) or str(base.__module__).partition(".")[0] in _TRANSPARENT
        for base in kind.__mro__
    )
