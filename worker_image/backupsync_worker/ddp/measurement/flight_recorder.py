"""Reads torch's process groups and flight recorders, to find the collective that a rank waits for.

This module does not import torch, because a script may first set variables for it.
"""

import math
import pickle
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

_MAX_GROUPS: Final = 64  # the most that a heartbeat reports
_GLOO: Final = "gloo"
_EQUAL_SIZES: Final = ("all_reduce", "broadcast")
"""The collectives in which all ranks must pass the same number of elements."""

_REREAD_SECONDS: Final = 2.0
"""The flight recorder is read again after this long if it had unfinished collectives, even if its status is
unchanged. torch marks an entry as finished in another thread, a moment after it has updated that status."""

Entry = dict[str, Any]


class Collective(NamedTuple):
    """A collective, send or receive that has not finished."""

    name: str
    group: str
    number: int | None  # in its process group; None for a send or a receive


class Recording(NamedTuple):
    """The unfinished collectives, sends and receives in torch's flight recorders."""

    entries: list[Entry]  # the oldest of each backend first
    complete: bool = True
    """Whether every backend that has started a collective has entries. If not, one may be missing."""
    disabled: bool = False
    """Whether torch's flight recorder is certainly off for a backend in use. One missing collective does not
    prove that, as NCCL records its first only once it has connected."""

    def awaited(self, *, waits_in_call: bool) -> Collective | None:
        """Return the operation that the rank waits for. `waits_in_call` means it is in torch.distributed."""
        # On Gloo, a script may post a receive long before it needs the result, and work in the meantime.
        posted = [entry for entry in self.entries if _backend_of(entry) == _GLOO and entry.get("is_p2p")]
        awaited = [entry for entry in self.entries if entry not in posted]
        if waits_in_call:
            awaited += posted
        return _describe(awaited[0]) if awaited else None


class FlightRecorder:
    """Caches the unfinished collectives, since reading them holds the GIL for tens of milliseconds."""

    def __init__(self) -> None:
        self._state: object = None
        self._recording = Recording([])
        self._read_at = 0.0

    def read(self, progress: int) -> Recording:
        """Return the unfinished collectives. `progress` changes whenever the rank starts an operation."""
        started = _started_by_backend()
        if not started:
            return Recording([])
        state = progress, [dump.get("pg_status") for _, dump in _dumps(entries=False)]
        may_be_stale = self._recording.entries and time.monotonic() - self._read_at >= _REREAD_SECONDS
        if state != self._state or may_be_stale:
            entries = [entry for _, dump in _dumps(entries=True) for entry in dump.get("entries", ())]
            self._state = state
            self._read_at = time.monotonic()
            self._recording = interpret(entries, started, records_gloo=_GLOO in _readers())
        return self._recording


def interpret(entries: list[Entry], started: dict[str, int], *, records_gloo: bool) -> Recording:
    """Find the unfinished entries, and any backend that has `started` collectives without a record."""
    recorded = {_backend_of(entry) for entry in entries}
    if entries and records_gloo:  # before torch 2.16, Gloo counts sends and receives without recording them
        recorded.add(_GLOO)
    unrecorded = [count for backend, count in started.items() if count and backend not in recorded]
    is_disabled = any(count > 1 for count in unrecorded)
    return Recording(_unfinished(entries), complete=not unrecorded, disabled=is_disabled)


def started_collectives() -> dict[str, int]:
    """Return how many collectives this rank has started in each process group, for up to 64 groups."""
    started = {}
    for group, name in _groups():
        with suppress(RuntimeError):  # not every backend numbers its collectives
            started[name] = int(group._get_sequence_number_for_group())
    return started


def own_rank() -> int | None:
    """Return this process's rank, if it has a process group."""
    group = getattr(_world(), "default_pg", None)
    return None if group is None else int(group.rank())


def created_groups() -> int:
    """Return how many process groups this rank has begun to create. torch names them by this number."""
    return int(getattr(_world(), "group_count", 0))


def finished_on_gpus() -> list[object]:
    """Return values that change when a GPU ends a collective. Gloo would also count one that timed out."""
    if not _groups():
        return []
    finished = []
    for backend, dump in _dumps(entries=False):
        if backend != _GLOO:
            status_by_group = dump.get("pg_status") or {}
            finished += [status.get("last_completed_collective") for status in status_by_group.values()]
    return finished


def _unfinished(entries: list[Entry]) -> list[Entry]:
    """Return the flight recorder's entries whose operation is still pending, oldest first.

    The old NCCL backend never marks the parts of a coalesced operation as finished, only a later entry for
    all of them. A GPU runs a group's operations in order, so those before a finished one count as over. Gloo
    keeps no order.
    """
    unfinished = []
    overtaken: set[tuple[str, str]] = set()
    for entry in reversed(entries):
        backend = _backend_of(entry)
        group = backend, str(entry["process_group"][0])
        if entry["retired"] or entry["state"] == "completed":
            overtaken.add(group)
        elif backend == _GLOO or group not in overtaken:
            unfinished.append(entry)
    return unfinished[::-1]


def _backend_of(entry: Entry) -> str:
    return str(entry["profiling_name"]).partition(":")[0]


def _describe(entry: Entry) -> Collective:
    name = str(entry["profiling_name"]).partition(":")[2][:100]
    if name in _EQUAL_SIZES:
        size = sum(map(math.prod, entry["input_sizes"]))
        unit = "element" if size == 1 else "elements"
        name += f" of {size:,} {unit}"
    number = None if entry.get("is_p2p") else entry["collective_seq_id"]
    return Collective(name, str(entry["process_group"][0]), number)


def _world() -> Any:
    return getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)


def _groups() -> list[tuple[Any, str]]:
    world = _world()
    groups = list(world.pg_names.copy().items()) if world else []
    return [(group, str(name)) for group, name in groups[:_MAX_GROUPS]]


def _started_by_backend() -> dict[str, int]:
    """Return, for each backend such as `gloo`, how many collectives it has started in its busiest group."""
    started: dict[str, int] = {}
    for group, _ in _groups():
        for device in group._device_types:
            with suppress(RuntimeError):  # not every backend numbers its collectives
                backend = group._get_backend(device)
                name = str(backend.name())
                started[name] = max(started.get(name, 0), int(backend._get_sequence_number_for_group()))
    return started


def _readers() -> dict[str, Callable[..., bytes]]:
    c10d = sys.modules["torch._C._distributed_c10d"]
    functions = {"nccl": "_dump_nccl_trace", _GLOO: "_dump_fr_trace"}
    readers = {backend: getattr(c10d, name) for backend, name in functions.items() if hasattr(c10d, name)}
    if _GLOO in readers and "backend:" in str(readers[_GLOO].__doc__):  # every backend has its own recorder
        for backend in _started_by_backend():
            readers.setdefault(backend, partial(readers[_GLOO], backend=backend))
    return readers


def _dumps(*, entries: bool) -> Iterator[tuple[str, dict[str, Any]]]:
    for backend, read in _readers().items():
        yield backend, pickle.loads(read(includeCollectives=entries, includeStackTraces=False))  # noqa: S301
