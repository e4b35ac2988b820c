"""Gives the workers the attributes that have changed on the chief.

The chief collects them before it takes a step's batch, and a worker applies them at the same place. Both then
run the same code, so an increment counts once, and a worker keeps what it computes from its own batch. What
the chief changes after that place is applied before the forward pass, unless the worker sets it too.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import cache
from operator import attrgetter
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.data import Subset

from backupsync import reasons
from backupsync_worker.chief.encoding import decode_exactly, encode_exactly
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.process import OR_USE_DDP, is_chief, notice, script_frames
from backupsync_worker.chief.state.attributes import DATA, MISSING, Attributes, Change, Owner, Path, describe
from backupsync_worker.chief.state.source import SOURCE, is_users_class, set_from_batch
from backupsync_worker.chief.state.sums import Sums
from backupsync_worker.chief.state.table import Entry, Table
from backupsync_worker.chief.state.values import PLAIN, fingerprint, is_dense, is_metric, is_simple, matches
from backupsync_worker.chief.state.variables import Variables, warn_of_difference

KEY: Final = "attributes"
"""The key in `Training.published` under which the chief, the copy of the script that runs the optimizer,
sends the changed Python attributes of its objects to the workers."""
TRAINABLE: Final = ("requires_grad",)
_FIRST_COMPARISONS: Final = 48
_COMPARE_EVERY: Final = 32
"""After the first `_FIRST_COMPARISONS` steps, workers check only once in this many steps that the forward
pass's global and closure variables match those of the script's main process (the chief), because that takes
time."""
_UNSET: Final = ""
"""The value of `Entry.owner`, normally a class name, that says that an attribute is no longer copied to the
workers. It matches no class, so workers ignore the entry."""


class State(ABC):
    """Watches the script's objects, such as its model and dataset, for changes of their Python attributes.

    One subclass sends the changes from the chief, the copy of the script that runs the optimizer. The other
    applies them on the workers, which compute the gradients.
    """

    def __init__(self) -> None:
        self.attributes = Attributes()
        self._table = Table()
        self.variables = Variables(self.attributes)
        self._parameters: list[nn.Parameter] = []

    def watch(self, **roots: Any) -> None:
        """Start watching these objects of the script for changed attributes, to keep the workers up to date.

        Each is named by its keyword. A new object is taken to start out the same in every process.
        """
        if "model" in roots:
            self._parameters = list(roots["model"].parameters())
        watched = self.attributes.roots
        new_names = {name for name, root in roots.items() if watched.get(name, MISSING) is not root}
        if not new_names:
            return
        for frame in script_frames():
            SOURCE.add(frame.f_code.co_filename)
        replaced = new_names & watched.keys()
        if "model" in new_names:
            new_names.update(TRAINABLE)
        watched.update(roots)
        changes = self._scan()
        self._on_changes([change for change in changes if change.path[0] not in new_names])
        self._on_new([change for change in changes if change.path[0] in new_names], replaced)

    def watch_data(self, data: TrainingData | None) -> None:
        """Watch a loader's dataset and collate function for changes, in place of the previous loader's."""
        if data is not None:
            self.watch(dataset=data.dataset, collate_fn=data.collate)

    def watch_callbacks(self, callbacks: Iterable[Any]) -> None:
        """Watch a trainer's callbacks for changed attributes, to keep the workers' callbacks up to date.

        They are matched by class name, because a worker may have fewer callbacks than the main process.
        """
        named: dict[str, Any] = {}
        for callback in callbacks:
            name = type(callback).__name__
            earlier = sum(type(other) is type(callback) for other in named.values())
            named[f"{name}{earlier}" if earlier else name] = callback
        self.watch(callbacks=named)

    def _scan(self) -> list[Change]:
        roots = self.attributes.roots
        trainable = bytes(map(attrgetter("requires_grad"), self._parameters))
        if roots.get(TRAINABLE[0]) != trainable:
            roots[TRAINABLE[0]] = trainable
        return self.attributes.scan()

    @abstractmethod
    def _on_changes(self, changes: list[Change]) -> None:
        """Handle the attributes of watched objects that this process's script has changed."""

    def _on_new(self, members: list[Change], replaced: set[str]) -> None:  # noqa: ARG002
        """Handle the attributes (`members`) of script objects that have just begun to be watched for changes.

        `replaced` has the names of those objects that take the place of earlier ones, such as a new dataset.
        """
        self._on_changes(members)


class ChiefState(State):
    """Sends the workers the attributes that the script has changed in its objects on the chief.

    The chief is the copy of the script that runs the optimizer. Caches and other values that belong to one
    process are left out. Of a large value only a fingerprint is sent, which workers compare with their own.
    """

    def __init__(self) -> None:
        super().__init__()
        self._compared: dict[Path, Change] = {}
        self._shared: dict[Path, bool] = {}
        self._sums = Sums(self.attributes, self.variables)
        self._steps = 0
        self._has_batch = False

    def share(self, path: Path, shared: bool = True) -> None:
        """Override whether changes of the script's attribute at `path` are copied to the workers.

        With `shared`, it is sent from now on, even if the forward pass sets it. Otherwise it is never sent.
        """
        if self._shared.get(path) == shared:
            return
        self._shared[path] = shared
        if not shared and path in self._table.entries:
            self._table.put(Entry(path, _UNSET))
            return
        owner = self.attributes.owners.get(path[:-1])
        if owner is not None and path[-1] in owner.seen:
            seen = owner.seen[path[-1]]
            self._on_changes([Change(owner, path[-1], seen, seen.value)])

    def before_batch(self) -> None:
        """Collect the changed attributes for the workers, just before the script's own loop takes a batch.

        Later changes in the step are sent with a mark, so that a worker can keep its own value. This process,
        the chief, only runs the optimizer and gets a dummy batch, so they may be computed from meaningless
        data.
        """
        self._on_changes(self._scan())
        self._has_batch = True

    def publish(self, step: int) -> bytes:
        """Return the message that gives the workers the attributes that this process's script changed.

        Changes made since the script took its batch are marked with `step`, the number of the training step.
        """
        changes = self._scan()
        if self._has_batch and not self._steps:  # these are computed from the placeholder
            self._shared |= {change.path: False for change in changes if is_dense(change.value)}
        self._on_changes(changes, step if self._has_batch else None)
        compares = self._steps < _FIRST_COMPARISONS or not self._steps % _COMPARE_EVERY
        self._table.variables = self.variables.on_chief() if compares else None
        for path, change in self._compared.items():
            if self._is_used(change):
                self._table.put(Entry(path, change.owner.kind.__name__, None, fingerprint(change.value)))
        self._compared = {}
        self._has_batch = False
        self._steps += 1
        return self._table.encode()

    def add_sums(self, records: Iterable[bytes | None], batches: int) -> set[Path]:
        """Add the workers' increments of attributes, as in `self.correct += n`, to this process's attributes.

        This process, the chief, runs no forward pass itself. `records` has the encoded increments (see
        `encode_sums`) of each of the workers' forward passes. `batches` is the number of those passes per
        process. Returns the attributes' paths.
        """
        sent = list(filter(None, records))
        if not sent:
            return set()
        self._on_changes(self._scan())
        operations = self._sums.add(sent, batches)
        for path, operation in operations.items():
            self.share(path, operation != "extend")
        return set(operations)

    def _on_new(self, members: list[Change], replaced: set[str]) -> None:
        for path in [path for path in self._table.entries if path[0] in replaced]:
            self._table.put(Entry(path, _UNSET))
        self._compared = {path: change for path, change in self._compared.items() if path[0] not in replaced}
        for change in filter(self._is_shared, members):
            path = change.path
            value = change.value
            # The chief may have set it before this object was watched.
            if isinstance(value, float):
                is_setting = change.key in SOURCE.reassigned or len(path) == 2
            else:
                is_setting = (
                    change.key in SOURCE.reassigned and path[0] in replaced and isinstance(value, int)
                )
            if is_setting or _is_split(change) or (path[0] == "registered" and type(value) in PLAIN):
                self._send(change)
            elif path[0] == "dataset" and type(value) not in PLAIN and path not in self.attributes.owners:
                self._compared[path] = change

    def _on_changes(self, changes: list[Change], after_batch: int | None = None) -> None:
        for change in changes:
            if SOURCE.roles.get(change.key) and type(change.value) in PLAIN:
                _warn_of_guess(change.path, change.value, is_own=True)
        changes = list(filter(self._is_shared, changes))
        if not changes:
            return
        unsent = {change.path for change in changes if not self._can_send(change)}
        incomplete = {path[:-1] for path in unsent}
        for change in changes:
            path = change.path
            self._compared.pop(path, None)
            if not is_simple(change.before.value) and change.before.value is not MISSING:
                self._drop_members(change)
            if path in unsent or (path[:-1] in incomplete and _may_describe_others(change)):
                if path in self._table.entries:
                    self._table.put(Entry(path, _UNSET))
                if after_batch is None:
                    self._compared[path] = change
            else:
                self._send(change, after_batch)

    def _drop_members(self, change: Change) -> None:
        """Stop sending the workers the attributes inside the object that `change` has replaced."""
        if not isinstance(change.before.value, Tensor):
            path = change.path
            inside = [other for other in self._table.entries if other[: len(path)] == path and other != path]
            for inner in inside:
                self._table.put(Entry(inner, _UNSET))

    def _is_shared(self, change: Change) -> bool:
        path = change.path
        value = change.value
        for length in range(len(path), 0, -1):
            if path[:length] in self._shared:
                return self._shared[path[:length]]
        if path[0] == "callbacks" and change.key not in self.variables.names:
            return type(value) in (int, float)  # a flag often says that the callback has done something
        if type(value) is Tensor and value.requires_grad:
            return False  # an activation
        if change.key in SOURCE.roles:
            return False
        return not (change.owner.is_cache(change.key) or is_metric(value))

    def _can_send(self, change: Change) -> bool:
        value = change.value
        if isinstance(value, dict):
            return change.path in self.attributes.owners and change.key not in ("_modules", "_buffers")
        is_member = isinstance(change.owner.members, dict) and change.owner.path[-1:] != ("_modules",)
        is_deleted = is_member and change.key not in change.owner.members  # and not just no longer watched
        return is_deleted or is_simple(value) or _is_split(change)

    def _send(self, change: Change, after_batch: int | None = None) -> None:
        path = change.path
        value = change.value
        if isinstance(value, dict):  # its values have their own entries
            value = dict.fromkeys(self.attributes.owners[path].seen)
        elif change.before.value is MISSING or value is MISSING:
            self._update_keys(change.owner)
        old = None if after_batch is None else self._table.entries.get(path)
        with suppress(TypeError, UnicodeError):
            data = None if value is MISSING else encode_exactly(self._sums.for_workers(path, value))
            entry = Entry(
                path,
                owner=change.owner.kind.__name__,
                value=data,
                in_place=value is change.before.value,
                after_batch=after_batch,
                before=old.value if old else None,
            )
            self._table.put(entry)

    def _update_keys(self, owner: Owner) -> None:
        entry = self._table.entries.get(owner.path)
        if isinstance(owner.value, dict) and entry and entry.value:
            self._table.put(Entry(owner.path, entry.owner, encode_exactly(dict.fromkeys(owner.seen))))

    def _is_used(self, change: Change) -> bool:
        """Return whether the script's code that runs for each batch may read the attribute in `change`."""
        owner = change.owner
        key = change.key
        while owner.parent is not None:
            is_container = isinstance(self.attributes.get((*owner.path, key)), dict | list | tuple)
            is_checked = is_container and owner is not change.owner  # together with its member
            if not is_checked and (is_users_class(owner.kind) or change.path[0] not in DATA):
                is_layer = owner.path[-1] == "_modules" and not is_users_class(owner.kind)
                is_named = not self.variables.names.isdisjoint(owner.names(key))
                if not (is_named or is_layer):
                    return False
            key = owner.path[-1]
            owner = owner.parent
        return bool(change.key != "forward")  # Accelerate wraps it


def _warn_of_guess(path: Path, chiefs_value: Any, *, is_own: bool) -> None:
    notice(
        reasons.ATTRIBUTE_IS_AMBIGUOUS,
        f"{SOURCE.line_of(frozenset(path[-1:]))}: {describe(path)} is {chiefs_value!r:.80} on the chief, and "
        f"the job guesses that the workers should {'keep their own' if is_own else 'take that'} value",
        f"set it inside the forward pass, or to the result of backupsync.broadcast(); {OR_USE_DDP}",
    )


def _is_split(change: Change) -> bool:
    return isinstance(change.owner.value, Subset) and change.key == "indices" and change.path[0] == "dataset"


def _may_describe_others(change: Change) -> bool:
    """Return whether a changed value may make sense only together with other attributes of its object.

    An example is a cached length. If those other attributes cannot be sent to the workers, this value is not
    sent either.
    """
    if change.path[0] == "model" and type(change.value) in (int, str, bool) and len(change.path) == 2:
        return False
    return not isinstance(change.value, float) and change.key not in ("training", *TRAINABLE)


class WorkerState(State):
    """Copies into a worker's objects the attributes that the script has changed on the chief.

    The chief is the copy of the script that runs the optimizer. A value that cannot be sent is only compared,
    and a difference gives a warning.
    """

    def __init__(self) -> None:
        super().__init__()
        self.reason = reasons.STATE_DIFFERS
        self.on_other_data: Callable[[str], None] = lambda _: None
        self._pending: set[Path] = set()
        """The paths of the attributes that this worker must set again, because they may differ from the
        values received from the chief, the copy of the script that runs the optimizer."""
        self._unchecked: set[Path] = set()
        self._own_changes: Counter[Path] = Counter()
        """For each watched attribute, how often this worker's own loop has changed it between taking a batch
        and the forward pass. One that it keeps changing is not overwritten with the value from the script's
        main process (the chief)."""
        self._applied_at: int | None = None
        self._compares = False

    def apply(self, message: bytes, step: int, *, only_data: bool = False) -> bool:
        """Set this worker's attributes to the values that the chief had before it took the batch of `step`.

        The chief, the copy of the script that runs the optimizer, has sent them in `message`. Returns whether
        the dataset or the collate function has changed. With `only_data`, only those two are set.
        """
        self._receive(message)
        self._applied_at = None if only_data else step
        changed = False
        for entry in self._due():
            if only_data and entry.path[0] not in DATA:
                continue
            if entry.after_batch != step:
                self._pending.discard(entry.path)
                changed |= self._set(entry, entry.value) and entry.path[0] in DATA
            elif entry.before is not None:
                self._set(entry, entry.before)
        return changed

    def apply_after_batch(self, message: bytes, step: int, first_step: int) -> None:
        """Before a worker's forward pass, copy the attributes that the script set after taking its batch.

        They come in `message` from the chief, the copy of the script that runs the optimizer. It runs the
        same training loop, but on a dummy batch. So an attribute that the script seems to compute from the
        batch keeps this worker's own value. If the current `step` is `first_step`, that is assumed of every
        attribute that the chief set after taking this step's batch.
        """
        changed_here = self._receive(message)
        self._own_changes.update(changed_here)
        for entry in self._due():
            path = entry.path
            is_from_placeholder = entry.after_batch == step and step == first_step
            is_own = path in changed_here or self._own_changes[path] > 1 or is_from_placeholder
            continues = path[0] == "registered" or path[-1] in SOURCE.added or path[-1] in SOURCE.updated
            if not is_own and entry.after_batch == step:  # a scan misses a value that is assigned again
                is_own = path[-1] in set_from_batch(tuple(SOURCE.files.values()))
                if is_own:
                    is_clear = self._own_changes[path] > 0
                else:
                    is_clear = continues or path[-1] in SOURCE.conditional
                if not is_clear and entry.value and path[-1] in self.variables.names:
                    _warn_of_guess(path, decode_exactly(entry.value), is_own=is_own)
            if not is_own or (continues and self._applied_at != step):
                self._pending.discard(path)
                self._set(entry, entry.value)
            elif self._applied_at != step or path in changed_here:
                self._unchecked.discard(path)

    @contextmanager
    def forward_pass(self, *, scan: bool = True) -> Iterator[list[Change]]:
        """Wrap a forward pass, and yield a list that afterwards holds the attributes that it changed.

        The list omits those of the dataset and the collate function. This also warns of values that differ
        from those in the script's main process, the chief. `scan` looks for earlier changes first, so that
        they are not taken for the forward pass's. It is needed if the script's own code has run since the
        chief's values were applied.
        """
        if scan:
            self._on_changes(self._scan())
        self._compare()
        if self.variables.forward is not None and not self.variables.names:
            self.variables.find()  # a new worker must know its caches before the next comparison
        chiefs_variables = self._table.variables if self._compares else None
        self._compares = False
        changes: list[Change] = []
        with (
            nullcontext()
            if chiefs_variables is None
            else self.variables.on_worker(chiefs_variables, self.reason)
        ):
            yield changes
        scanned = self.attributes.scan()
        own_changes = (
            change
            for change in scanned
            if is_users_class(change.owner.kind) or change.is_added or len(change.path) == 2
        )
        self._pending.update(change.path for change in own_changes)
        changes += [change for change in scanned if change.path[0] not in DATA]

    def _receive(self, message: bytes) -> set[Path]:
        new = self._table.decode(message)
        changed_here = {change.path for change in self._scan()}
        self._pending |= new | changed_here
        self._unchecked |= new
        self._compares = True
        return changed_here

    def _due(self) -> list[Entry]:
        if not self._pending:
            return []
        entries = self._table.entries
        self._pending = {path for path in self._pending if path in entries}
        return [entries[path] for path in sorted(self._pending, key=len)]

    def _on_changes(self, changes: list[Change]) -> None:
        self._pending.update(change.path for change in changes)

    def _owner_of(self, entry: Entry) -> Owner | None:
        owner = self.attributes.owners.get(entry.path[:-1])
        return owner if owner is not None and owner.kind.__name__ == entry.owner else None

    def _compare(self) -> None:
        while self._unchecked:
            path = self._unchecked.pop()
            entry = self._table.entries[path]
            expected = entry.fingerprint if self._owner_of(entry) else None
            if expected and not matches(expected, fingerprint(self.attributes.get(path))):
                if path[0] == "dataset":
                    self.on_other_data(describe(path))
                warn_of_difference(describe(path), self.reason)

    def _set(self, entry: Entry, data: bytes | None) -> bool:
        """Set this worker's attribute that `entry` names to the received, encoded `data`; None deletes it.

        Returns whether that has changed this worker's attribute.
        """
        owner = self._owner_of(entry)
        if entry.fingerprint is not None or owner is None:
            return False
        key = entry.path[-1]
        old = self.attributes.get(entry.path)
        with suppress(TypeError, UnicodeError):
            if not isinstance(old, dict) and data == (None if old is MISSING else encode_exactly(old)):
                return False
        value: Any = MISSING if data is None else decode_exactly(data)
        if entry.path == TRAINABLE and len(old) == len(value):
            for parameter, trainable in zip(self._parameters, value, strict=True):
                parameter.requires_grad = bool(trainable)
        inner = self.attributes.owners.get(entry.path)
        if isinstance(value, dict) and inner:
            _delete_keys(old, inner.seen.keys() - value.keys())
            self.attributes.update(inner)
        elif value is MISSING:
            owner.members.pop(key, None)
        elif not (entry.in_place and _overwrite(old, value)):
            with suppress(TypeError, IndexError):  # a tuple, or a list that is shorter here
                owner.members[key] = {} if isinstance(value, dict) else value
        self.attributes.update(owner)
        return True


def _delete_keys(old: Any, keys: Iterable[Any]) -> None:
    if isinstance(old, dict):
        for key in keys:
            del old[key]


def _overwrite(old: Any, value: Any) -> bool:
    """Copy `value` into the list, tensor or array `old` in place, and return whether that was possible.

    The script may have other references to `old`, which should see the change.
    """
    if type(old) is not type(value):
        return False
    if isinstance(old, list):
        old[:] = value
        return True
    if is_dense(old) and (old.shape, old.dtype) == (value.shape, value.dtype):
        with suppress(RuntimeError, ValueError), torch.no_grad():  # it may be read-only
            old[...] = value
            return True
    return False


chief_state: Final = cache(ChiefState)
worker_state: Final = cache(WorkerState)


def own_state() -> State:
    """Return the object that keeps the script's Python attributes in sync between the job's processes.

    It is a `ChiefState` in the process that runs the optimizer, and a `WorkerState` in a worker.
    """
    return chief_state() if is_chief() else worker_state()
