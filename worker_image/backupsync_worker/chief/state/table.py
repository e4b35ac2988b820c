"""The chief's table of changed attributes. Recent entries come with each step, and others from the store."""

from contextlib import suppress
from typing import Final

import msgspec

from backupsync_worker.chief.state.attributes import Path
from backupsync_worker.chief.state.values import Fingerprint
from backupsync_worker.chief.store import STORE, StoreUnavailableError

_INLINE_BYTES: Final = 4096
"""The most bytes of changed Python attributes that the chief, which runs the script's optimizer, sends to the
workers with every mini-batch. Above that, it moves them into the job's key-value store, where workers fetch
them."""


class Entry(msgspec.Struct, array_like=True):
    """The new `value` of one Python attribute, such as one of the model's, that workers must copy.

    The script has changed it in the chief, the process that runs its optimizer. A value that cannot be sent
    has only a `fingerprint`, for comparison. With neither, the attribute has been deleted.
    """

    path: Path
    owner: str
    """The class name of the object whose attribute the script has changed. A worker copies the new value only
    if the corresponding object in its own process has that class name too."""
    value: bytes | None = None
    fingerprint: Fingerprint | None = None
    in_place: bool = False
    after_batch: int | None = None
    """The training step in which the script set this attribute after fetching its batch, so that the value
    may come from that batch. None if it was set before the fetch. This is as seen in the chief, which runs
    the optimizer and sends the value to the workers."""
    before: bytes | None = None
    """For an attribute that the script set after fetching a training step's batch, the encoded value that it
    had before that fetch; None if there is no such value."""


class _Message(msgspec.Struct, array_like=True):
    blocks: list[int]
    recent: msgspec.Raw
    variables: dict[str, Fingerprint] | None


class Table:
    """The latest values of the Python attributes that a script has changed, for copying them to workers.

    The chief, which is the copy of the script that runs its optimizer, encodes the table for each training
    step, and the workers decode it. That message holds the recent entries, and refers to older ones in the
    job's key-value store. So a worker needs no earlier message.
    """

    def __init__(self) -> None:
        self.entries: dict[Path, Entry] = {}
        self.variables: dict[str, Fingerprint] | None = None
        """The fingerprints of the global and closure variables that the forward pass reads, taken in the
        chief (the process that runs the optimizer) so that workers can check theirs against them. None in a
        step in which they need not."""
        self._recent: dict[Path, Entry] = {}
        self._blocks: dict[int, set[Path]] = {}
        """The groups of changed attributes that were moved into the job's key-value store, to keep each
        step's message to the workers small. By a group's number, it holds the paths of those that no later
        group overrides. A group without any is deleted."""
        self._last_block = 0
        self._message = b""

    def put(self, entry: Entry) -> None:
        """Record the new value of an attribute that the script has changed, for the workers' next step."""
        if self.entries.get(entry.path) != entry:
            self.entries[entry.path] = entry
            self._recent[entry.path] = entry

    def encode(self) -> bytes:
        """Encode the attributes that the script has changed, to send to workers with their next mini-batch.

        The chief, which runs the script's optimizer, calls this. If the recent entries have grown too large,
        they first move into the job's key-value store.
        """
        recent = msgspec.msgpack.encode(list(self._recent.values()))
        if len(recent) > _INLINE_BYTES:
            with suppress(StoreUnavailableError):
                self._store(recent)
                recent = msgspec.msgpack.encode([])
        return msgspec.msgpack.encode(_Message(list(self._blocks), msgspec.Raw(recent), self.variables))

    def _store(self, block: bytes) -> None:
        self._last_block += 1
        STORE.set(_key(self._last_block), block)
        for number, paths in list(self._blocks.items()):
            paths.difference_update(self._recent)
            if not paths:
                STORE.delete(_key(number))
                del self._blocks[number]
        self._blocks[self._last_block] = set(self._recent)
        self._recent = {}

    def decode(self, data: bytes) -> set[Path]:
        """On a worker, add the attribute values in `data` to the table; return the paths that changed.

        `data` comes with a mini-batch from the chief, the copy of the script that runs its optimizer. It
        holds the Python attributes that the script has recently changed in that process. Older changes are
        fetched from the job's key-value store.
        """
        if data in (b"", self._message):
            return set()
        message = msgspec.msgpack.decode(data, type=_Message)
        # A block is missing only if the chief is past this step, and a later block replaces it.
        stored = [STORE.get(_key(number)) for number in message.blocks if number > self._last_block]
        blocks = [*filter(None, stored), bytes(message.recent)]
        entries: dict[Path, Entry] = {}
        for block in blocks:
            entries |= {entry.path: entry for entry in msgspec.msgpack.decode(block, type=list[Entry])}
        new_paths = {path for path, entry in entries.items() if self.entries.get(path) != entry}
        self.entries |= entries
        self._last_block = max([self._last_block, *message.blocks])
        self._message = data
        self.variables = message.variables
        return new_paths


def _key(block: int) -> str:
    return f"attributes/{block}"
