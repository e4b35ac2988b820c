"""Keeps the chief's broadcasts in the store, so that a worker finds the value of any call at any step.

A call is identified by its site, and by how often that site has been reached since the last micro-batch. Only
changes of its value are stored. So a call that the chief left out has the value of the one before.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator
from functools import cache
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from backupsync import reasons
from backupsync_worker.chief.call_sites import CallSite, are_alternatives, loop_counters
from backupsync_worker.chief.process import notice
from backupsync_worker.chief.store import STORE

START: Final = -1
"""The step number under which broadcasts and barriers count before a process's first training step. The real
number is not known until then, because the script may resume from a checkpoint."""
_SITES: Final = "broadcast/sites"


class Call(NamedTuple):
    """Identifies one broadcast or barrier call of the script, so that a worker finds rank 0's matching call.

    `repetition` is how often its call site had been reached before, since the last micro-batch.
    """

    site: CallSite
    repetition: int


class Change(NamedTuple):
    """A new value that rank 0 has broadcast at one call in the script, which holds from `step` on.

    `number` counts the changes of that call from 0.
    """

    number: int
    step: int
    loop_counters: tuple[int, ...]
    value: bytes


@cache
def key_of(call: Call) -> str:
    """Return a short hash of a broadcast or barrier call, for keys in the job's key-value store."""
    return hashlib.sha256(repr(call).encode()).hexdigest()[:24]


class HistoryWriter:
    """Writes the values that the script broadcasts from rank 0 into the job's key-value store.

    Workers read them from there. A call's value is written only when it changes.
    """

    def __init__(self) -> None:
        self.size = 0
        """The total bytes that the script's broadcasts from rank 0 (the chief) have put into the job's
        key-value store, from which workers read them."""
        self._sites: dict[CallSite, None] = {}
        self._changes: Counter[Call] = Counter()
        self._digests: dict[Call, bytes] = {}

    def has(self, call: Call) -> bool:
        """Return whether this process (rank 0) has stored a value for this broadcast call before."""
        return call in self._digests

    def write(self, call: Call, step: int, value: bytes) -> bool:
        """Store the value of a broadcast call from `step` on, unless it equals that call's previous value.

        Returns whether it was stored. Raises StoreUnavailableError.
        """
        digest = hashlib.sha256(value).digest()
        if self._digests.get(call) == digest:
            return False
        if call.site not in self._sites:
            self._sites[call.site] = None
            STORE.set(_SITES, msgspec.msgpack.encode(list(self._sites)))
        number = self._changes[call]
        data = msgspec.msgpack.encode(Change(number, step, loop_counters(), value))
        STORE.set(f"broadcast/{key_of(call)}/{number}", data)
        self._digests[call] = digest
        self._changes[call] = number + 1
        self.size += len(data)
        return True


class HistoryReader:
    """Looks up on a worker which value the script's rank 0 has broadcast at a given call and step.

    It must be asked for steps in ascending order.
    """

    def __init__(self) -> None:
        self._current: dict[Call, Change] = {}
        self._ahead: dict[str, bytes | None] = {}
        """A worker's cache of the key-value store's answers that may be needed again, such as broadcast
        values for later steps. It is cleared when rank 0 has stored more broadcasts."""
        self._version: bytes | None = None
        self._partners: dict[CallSite, CallSite] = {}
        """For each place in the script where this worker calls a broadcast, the place where rank 0 makes the
        matching call. They differ if the two call from opposite branches of an `if`."""

    def read(self, call: Call, step: int, version: bytes | None) -> bytes | None:
        """Return to a worker the encoded value that rank 0 (the chief) broadcast at this call as of `step`.

        Returns None if there is none. `version` changes whenever the chief has stored another broadcast, and
        then clears this reader's cache.
        """
        if version != self._version:
            self._version = version
            self._ahead = {}
        for site in self._candidates(call.site):
            change = self._advance(Call(site, call.repetition), step)
            if change is None and call.repetition:  # such as in epochs that the chief has left out
                repetitions = next(n for n in count() if Call(site, n) not in self._current)
                if repetitions:
                    change = self._current[Call(site, call.repetition % repetitions)]
            if change is not None:
                self._partners[call.site] = site
                return change.value
        return None

    def check_resumed(self, step: int) -> None:
        """Warn if a broadcast before this worker's first step gave it rank 0's value from the wrong step.

        The right value is known only now, when the script has said that it resumes at `step`.
        """
        self._ahead.clear()
        for call, given in list(self._current.items()):
            del self._current[call]
            correct = self._advance(call, step)
            if correct is not None and correct.value != given.value and call.site:
                notice(
                    reasons.BROADCAST_NOT_RECEIVED,
                    f"{Path(call.site[0].file).name}, line {call.site[0].number}: a worker has resumed from "
                    f"step {step}, but its first broadcast here gave it the value of another step",
                    "load the checkpoint only under `if backupsync.is_chief():`, and broadcast its step",
                )

    def _candidates(self, site: CallSite) -> Iterator[CallSite]:
        """Yield the call sites at which rank 0 may have sent the broadcast that a worker receives at `site`.

        The first is `site` itself. Rank 0's sites in the other branch of an `if` follow, in order.
        """
        yield site
        if site in self._partners:
            yield self._partners[site]
        elif sites := self._get(_SITES):
            for other in msgspec.msgpack.decode(sites, type=list[CallSite]):
                if other not in self._partners.values() and are_alternatives(site, other):
                    yield other

    def _advance(self, call: Call, step: int) -> Change | None:
        if step == START:
            self._find_start(call)
        else:
            for change in self._later_changes(call):
                if change.step > step:
                    break
                self._current[call] = change
        return self._current.get(call)

    def _find_start(self, call: Call) -> None:
        """Choose which stored value a worker gets from a broadcast before its first training step.

        The chief, which acts as rank 0, may have broadcast many values at this call. A new worker may have
        loaded a later checkpoint than the chief, and does not know its step yet. So the counters of the
        script's enclosing loops, such as the epoch, are compared with the chief's. The choice is put into
        `_current`.
        """
        own_counters = loop_counters()
        for change in self._later_changes(call):
            earlier_counters = self._current[call].loop_counters if call in self._current else ()
            if change.step == START or earlier_counters < change.loop_counters <= own_counters:
                self._current[call] = change
            if change.loop_counters >= own_counters:
                break

    def _later_changes(self, call: Call) -> Iterator[Change]:
        first = self._current[call].number + 1 if call in self._current else 0
        for number in count(first):
            key = f"broadcast/{key_of(call)}/{number}"
            data = self._get(key)
            if data is None:
                return
            yield msgspec.msgpack.decode(data, type=Change)
            del self._ahead[key]

    def _get(self, key: str) -> bytes | None:
        if key not in self._ahead:
            self._ahead[key] = STORE.get(key)
        return self._ahead[key]


SENT: Final = HistoryWriter()
RECEIVED: Final = HistoryReader()
