"""Gives each mini-batch its own numbers from the generators that a program has seeded and keeps.

Every worker has a copy of such a generator, so left alone they would repeat each other's augmentation. For a
mini-batch, the generator is moved to a state that follows from its key and the ticket, and afterwards it is
moved back. A stream, an evaluation and the code before training thus see the numbers of the program's seed.
"""

import hashlib
import random
import weakref
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
from torch.utils.data import IterableDataset

from backupsync_worker.tensors.generator_search import generators_held_by, is_generator
from backupsync_worker.tensors.generator_states import move_generator, save_generator, state_digest
from backupsync_worker.tensors.references import Reference, attributes_of

SEARCHED_AFTER_CALLS: Final = (1, 16)
"""After how many steps, reads or calls of `collate` a process looks for generators that these have created.
A search may take most of a second. The second one is for a first step that was abandoned, or a branch that it
has not taken."""


@dataclass(eq=False)
class _Entry:
    generator: Any
    key: bytes
    """The same in every process, and for generators that the program keeps in step, such as those that crop
    an image and its mask."""
    holder: "weakref.ref[Any] | None" = None
    attribute: str = ""
    is_of_stream: bool = False

    def parts(self) -> list[Any]:
        """Return the generator, and the `SeedSequence` from which it spawns others if it has one."""
        bits = getattr(self.generator, "bit_generator", self.generator)
        sequence = getattr(bits, "seed_seq", None)
        return [self.generator, sequence] if type(sequence) is np.random.SeedSequence else [self.generator]

    def digest(self) -> list[bytes]:
        return list(map(state_digest, self.parts()))


@dataclass
class Use:
    """What one reader of a dataset, or one `collate`, has done so far."""

    calls: int = 0
    drawn: set[_Entry] = field(default_factory=set)
    has_grown: bool = False
    """Whether the last read has added to `drawn`."""

    def count_call(self) -> bool:
        """Count a call, and return whether a search for new generators is due after it."""
        self.calls += 1
        return self.calls in SEARCHED_AFTER_CALLS


class SeededGenerators:
    """The generators of a program that have a seed of their own, or were created during training."""

    def __init__(self) -> None:
        self._entries: list[_Entry] = []
        self._moved: list[tuple[Any, Callable[[], object]]] = []
        """Each generator that has a mini-batch's state, with the function that moves it back."""
        self._uses: dict[int, Use] = {}

    def values(self) -> list[Any]:
        """Return the generators."""
        return [entry.generator for entry in self._current()]

    def keys_by_id(self) -> dict[int, bytes]:
        """Return the key of each generator by its `id`, for `add` in a process that gets a copy of it."""
        return {id(entry.generator): entry.key for entry in self._current()}

    def add(
        self,
        references: list[Reference],
        others: Iterable[Any],
        *,
        are_unused: bool,
        keys: Mapping[int, bytes] | None = None,
    ) -> bool:
        """Register the generators that a search has found, except `others`; return whether any is new.

        `are_unused` means that training has not drawn from them, so their states are equal in all workers and
        give their keys. Otherwise their paths do.
        """
        known = set(map(id, (*others, *self.values())))
        first_paths: dict[bytes, str] = {}
        for path, value, holder in references:
            if not is_generator(value) or id(value) in known or isinstance(value, random.SystemRandom):
                continue
            key = state_digest(value)
            if not are_unused:
                key = first_paths.setdefault(key, path).encode(errors="replace")
            first_paths.setdefault(key, path)
            entry = _Entry(value, (keys or {}).get(id(value), key), attribute=path.rpartition(".")[2])
            with suppress(TypeError):  # such as a list
                entry.holder = weakref.ref(holder and holder.value)
            self._entries.append(entry)
        if self._entries:
            streams = (found.value for found in references if IterableDataset in type(found.value).__mro__)
            self.leave_to_stream(generators_held_by(streams))
        return bool(first_paths)

    def leave_to_stream(self, generators: Iterable[Any]) -> None:
        """Never move these generators for a step or for `collate`: a stream may be drawing from them."""
        identities = set(map(id, generators))
        for entry in self._entries:
            entry.is_of_stream |= id(entry.generator) in identities

    def use_by(self, owner: Any) -> Use:
        """Return the record of a reader or a collator. It is kept here so that a copy of it starts anew."""
        if id(owner) not in self._uses:
            self._uses[id(owner)] = Use()
            weakref.finalize(owner, self._uses.pop, id(owner))
        return self._uses[id(owner)]

    def move(self, digest: bytes, identities: Container[int] | None = None) -> None:
        """Move the generators, or those with these `id`s, to the states of the mini-batch with `digest`."""
        entries = [entry for entry in self._current() if not entry.is_of_stream]
        if identities is not None:
            entries = [entry for entry in entries if id(entry.generator) in identities]
        self._move(digest, entries)

    @contextmanager
    def moved_if_used(self, digest: bytes, use: Use) -> Iterator[None]:
        """Move the generators that earlier reads drew from. Add any other to `use`, and restore it too."""
        entries = self._current()
        self._move(digest, [entry for entry in entries if entry in use.drawn])
        watched = {entry: entry.digest() for entry in entries if entry not in use.drawn}
        saved = {entry: list(map(save_generator, entry.parts())) for entry in watched}
        try:
            yield
        finally:
            drawn = [entry for entry, before in watched.items() if entry.digest() != before]
            self.move_back()
            for entry in drawn:
                for restore in saved[entry]:
                    restore()
            use.drawn.update(drawn)
            use.has_grown = bool(drawn)

    def move_back(self) -> None:
        """Return the moved generators to the states that the program gave them."""
        for _, restore in self._moved:
            restore()
        self._moved = []

    def save(self) -> Callable[[], None]:
        """Return a function after which the same generators are moved as now, and have the same states."""
        saved = [(generator, save_generator(generator)) for generator, _ in self._moved]

        def restore() -> None:
            self._begin_move([generator for generator, _ in saved])
            for _, restore_generator in saved:
                restore_generator()

        return restore

    def _move(self, digest: bytes, entries: list[_Entry]) -> None:
        parts = [(part, entry.key) for entry in entries for part in entry.parts()]
        self._begin_move([part for part, _ in parts])
        for part, key in parts:
            move_generator(part, hashlib.sha256(digest + key).digest())

    def _begin_move(self, generators: list[Any]) -> None:
        self.move_back()
        self._moved = [(generator, save_generator(generator)) for generator in generators]

    def _current(self) -> list[_Entry]:
        """Follow attributes that got a new generator, as in `set_epoch`, and forget those of dead holders."""
        entries = []
        for entry in self._entries:
            holder = entry.holder and entry.holder()
            if holder is None and entry.holder is not None:
                continue
            successor = attributes_of(holder).get(entry.attribute)
            if type(successor) is type(entry.generator):
                entry.generator = successor
            entries.append(entry)
        self._entries = entries
        return entries
