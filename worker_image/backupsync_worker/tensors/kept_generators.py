"""Seeds the generators that a program has created without a seed and keeps, along with the global ones.

They start equal in all workers, so that a random split is the same everywhere. Left alone, they would go on
to give every worker the same augmentations. Those with a seed of their own are in `seeded_generators`.
"""

import hashlib
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Any, Final, Self
from weakref import WeakValueDictionary

import numpy as np
import torch
from torch.utils.data import IterableDataset

from backupsync.runtime.patches import Patch, around
from backupsync_worker.tensors.generator_search import find_generators, generators_among, generators_held_by
from backupsync_worker.tensors.generator_states import global_generators, save_generator
from backupsync_worker.tensors.references import Reference, is_library, reachable
from backupsync_worker.tensors.seeded_generators import SEARCHED_AFTER_CALLS, SeededGenerators

_TORCH_UNSEEDED: Final = torch.Generator().initial_seed() >> 32
"""The upper 32 bits of a new `torch.Generator`'s default seed. The seeds that BackupSync assigns keep these
bits, which tells them from a seed that the program has chosen."""
_PYTHON_SEED: Final = "_backupsync_seed"
"""The attribute of a `random.Random` that records the program's seed, or None if it has given none."""
_SEEDED: Final = "seeded "
"""Precedes the key of a seeded generator in the result of `names_in`, which tells it from a name."""


class Entropy(int):
    """A seed that BackupSync has chosen, whose type marks a generator as not seeded by the program.

    NumPy keeps this very object as the generator's entropy, also in the generators that it spawns.
    """

    def __deepcopy__(self, _: object) -> Self:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (int(self),)  # a saved generator must load without BackupSync


class KeptGenerators:
    """The program's unseeded generators, which are seeded along with the global ones for each mini-batch."""

    def __init__(self) -> None:
        self._generators: dict[str, Any] = {}
        self.seeded = SeededGenerators()
        """All other generators of the program: those that it has seeded, or created during training."""
        self.roots: WeakValueDictionary[str, Any] = WeakValueDictionary()
        """The objects that `collect` has searched, by name."""
        self._enabled = False
        self._has_dataset = False
        self._model_generator_ids: set[int] = set()
        self._steps = 0
        self._step_digest = b""
        self._patches = ExitStack()
        self.library_seed: Callable[[FrameType], int | None] | None = None
        """If set, it may choose the seed of a `random.Random` that the code of a frame creates."""
        self.digest = b""
        """The bytes from which the next unseeded `random.Random()` derives its seed."""

    def enable(self) -> None:
        """Start tracking, by patching `random.Random`. Call it before the program is imported."""
        if not self._enabled:
            self._enabled = True
            hooks: dict[str, Callable[..., Any]] = {
                "seed": self._seed_python_generator,
                "__reduce__": _reduce_python_generator,
            }
            for name, hook in hooks.items():
                self._patches.push(Patch.KEPT_GENERATORS.wrap(random.Random, name, around(hook)))

    @contextmanager
    def enabling(self) -> Iterator[None]:
        """Track during the block, and afterwards only if tracking was already on."""
        was_enabled = self._enabled
        self.enable()
        try:
            yield
        finally:
            if not was_enabled:
                self.disable()

    def collect(self, **roots: Any) -> None:
        """Register each new generator in `roots` as unseeded or seeded, except global and system ones."""
        if not self._enabled:
            return
        for name, root in roots.items():
            with suppress(TypeError):  # such as None or a list
                self.roots[name] = root
        is_first_dataset = "dataset" in roots and not self._has_dataset
        self._has_dataset |= is_first_dataset
        references = list(reachable(roots))
        known = set(map(id, (*self.reseeded(), *self.seeded.values())))
        for path, generator, source in generators_among(references):
            if id(generator) not in known and (_is_unseeded(generator) or _is_unseeded(source)):
                self._generators[path] = generator
        self._add_seeded(references, are_unused=True)
        # A script may name its dataset only in its first step. A stream has yet to divide its data then.
        if is_first_dataset and self._steps and not isinstance(roots["dataset"], IterableDataset):
            self.seeded.move(self._step_digest)

    def collect_later(self, roots: dict[str, Any]) -> bool:
        """Register what training has created as seeded, since only some processes know it. True if any."""
        return self._enabled and self._add_seeded(list(reachable(roots)), are_unused=False)

    def _add_seeded(self, references: list[Reference], *, are_unused: bool) -> bool:
        if not self._has_dataset:
            self._model_generator_ids = set(map(id, generators_held_by([self.roots.get("model")])))
        return self.seeded.add(references, self.reseeded(), are_unused=are_unused)

    def disable(self) -> None:
        """Stop tracking the program's random generators, forget them, and unpatch `random.Random`."""
        self.roots.clear()
        self._enabled = False
        self._patches.close()
        self._generators = {}
        self._has_dataset = False
        self._steps = 0
        self.seeded.move_back()
        self.seeded = SeededGenerators()

    def unseeded(self) -> list[Any]:
        """Return the generators that the program has created without a seed."""
        return list(self._generators.values())

    def reseeded(self) -> list[Any]:
        """Return the generators that the job seeds, which a copy of a dataset must share."""
        return [*self.unseeded(), *global_generators()]

    def forget_seeded(self) -> None:
        """Stop reseeding the registered generators that the program has since given a seed of its own."""
        self._generators = {name: kept for name, kept in self._generators.items() if _is_unseeded(kept)}

    def names_in(self, value: Any) -> dict[str, str] | None:
        """Map the path of each generator in `value` to the name from which its seed is derived.

        The name is its key in this registry, or for a global one its path. A data loader process that gets a
        copy of `value` passes the result to `adopt`, so that it seeds its generators as the worker would.
        Returns None if the job does not track the program's generators.
        """
        if not self._enabled:
            return None
        names = {id(generator): name for name, generator in self._generators.items()}
        names |= {identity: _SEEDED + key.hex() for identity, key in self.seeded.keys_by_id().items()}
        # Pickling turns a global generator, such as that of a SciPy distribution, into a separate one.
        return {
            path: names.get(id(generator), path)
            for path, generator, _ in find_generators({"": value})
            if id(generator) in names or _is_global(generator)
        }

    def own_names_in(self, value: Any) -> dict[str, str]:
        """Like `names_in`, but without the global generators of torch, NumPy and Python."""
        names = {id(generator): name for name, generator in self._generators.items()}
        found = find_generators({"": value})
        return {path: names[id(generator)] for path, generator, _ in found if id(generator) in names}

    @contextmanager
    def including(self, generators: dict[str, Any]) -> Iterator[None]:
        """Within the block, have the job seed these random `generators` too, by their names.

        They replace any registered ones with the same names. On exit, `generators` gains those that were
        registered meanwhile, and loses those that the program has seeded itself.
        """
        own = self._generators
        replaced = own.keys() & generators.keys()
        self._generators = own | generators
        try:
            yield
        finally:
            kept = self._generators
            generators.clear()
            generators.update(
                {name: generator for name, generator in kept.items() if own.get(name) is not generator}
            )
            self._generators = {
                name: generator for name, generator in own.items() if name in kept or name in replaced
            }

    def adopt(self, value: Any, names: dict[str, str] | None) -> None:
        """Seed only the generators in `value`, a copy of the worker's data, by the names from `names_in`."""
        if names is not None:
            self.enable()
            self._generators = {}
            self.seeded = SeededGenerators()
            references = list(reachable({"": value}))
            keys = {}
            for path, generator, _ in generators_among(references):
                name = names.get(path, "")
                if name.startswith(_SEEDED):
                    keys[id(generator)] = bytes.fromhex(name.removeprefix(_SEEDED))
                elif name and not _is_global(generator):
                    self._generators[name] = generator
            self.seeded.add(references, self.reseeded(), are_unused=True, keys=keys)

    @contextmanager
    def adopting(self, value: Any, names: dict[str, str] | None) -> Iterator[None]:
        """Like `adopt`, but only within the block."""
        generators = self._generators
        seeded = self.seeded
        self.adopt(value, names)
        try:
            yield
        finally:
            self._generators = generators
            self.seeded = seeded

    @contextmanager
    def forking_seeded(self) -> Iterator[None]:
        """On exit from the block, restore the states of the generators that the program has seeded itself."""
        restorers = list(map(save_generator, self.seeded.values()))
        try:
            yield
        finally:
            for restore in restorers:
                restore()

    def seed(self, digest: bytes) -> None:
        """Seed the unseeded generators from `digest`, and also any `random.Random()` created later."""
        self.seeded.move_back()
        self.digest = digest
        self.seed_existing(digest)

    def next_seed(self) -> bytes:
        """Return the seed of a new generator, which follows from the last call of `seed`."""
        self.digest = hashlib.sha256(self.digest).digest()
        return self.digest

    def move_seeded_for_step(self, digest: bytes) -> None:
        """Give the seeded generators the numbers of one mini-batch's computation, until the next `seed`.

        A script that reads its own data may divide it with a generator, so only its model's are moved.
        """
        if self._steps in SEARCHED_AFTER_CALLS:
            self.collect_later(dict(self.roots))
        self._steps += 1
        self._step_digest = digest
        if self._has_dataset:
            self.seeded.move(digest)
        else:
            self.seeded.move(digest, self._model_generator_ids)

    def seed_existing(self, digest: bytes) -> None:
        """Seed each existing unseeded generator with a hash of `digest` and its name."""
        for name, generator in list(self._generators.items()):
            own_digest = hashlib.sha256(digest + name.encode(errors="replace")).digest()
            _seed(generator, Entropy.from_bytes(own_digest[:16]))

    def save(self) -> Callable[[], None]:
        """Return a function that restores the current state of the generators that the job has seeded."""
        digest = self.digest
        restore_seeded = self.seeded.save()
        restorers = {name: save_generator(generator) for name, generator in list(self._generators.items())}

        def restore() -> None:
            self.digest = digest
            restore_seeded()
            for name, restore_generator in restorers.items():
                if name in self._generators:
                    restore_generator()

        return restore

    def _seed_python_generator(
        self, seed: Callable[..., None], generator: random.Random, a: Any = None, version: int = 2
    ) -> None:
        """Wrap `Random.seed`. A library's generator keeps its entropy, as it may make unique names."""
        vars(generator)[_PYTHON_SEED] = None if isinstance(a, Entropy) else a
        creator = _creator_of_generator()
        if creator is not None and a is None and not is_library(creator.f_globals):
            a = self.next_seed()
        elif creator is not None and self.library_seed is not None:
            a = self.library_seed(creator) or a
        seed(generator, a, version)


def _creator_of_generator() -> FrameType | None:
    """Return the frame whose `random.Random()` has made the current call of `Random.seed`, if one has."""
    constructor = sys._getframe(3)
    return constructor.f_back if constructor.f_globals is vars(random) else None


def _reduce_python_generator(reduce: Callable[..., Any], generator: random.Random) -> Any:
    """Wrap `Random.__reduce__`, so that the copy of a seeded generator counts as seeded too."""
    if type(generator) is random.Random and not _is_unseeded(generator):
        return random.Random, (seed_of(generator),), generator.getstate()
    return reduce(generator)


def seed_of(generator: Any) -> Any:
    """Return the seed of a random generator, or None if it has none or that cannot be recovered."""
    match generator:
        case random.Random():
            return vars(generator).get(_PYTHON_SEED, 0)  # one from before `enable` counts as seeded
        case torch.Generator():
            return generator.initial_seed()
        case np.random.Generator():
            return seed_of(generator.bit_generator)
        case np.random.RandomState():
            return seed_of(generator._bit_generator)
        case np.random.MT19937() if generator.seed_seq is None:
            # `RandomState(seed)` keeps its seed as the first word of its state, until the first draw.
            state = generator.state["state"]
            return state["key"][0] if state["pos"] == len(state["key"]) else None
        case np.random.BitGenerator():
            return seed_of(generator.seed_seq)
    return getattr(generator, "entropy", None)


def _is_global(generator: Any) -> bool:
    return generator in global_generators()


def _is_unseeded(generator: Any) -> bool:
    seed = seed_of(generator)
    if isinstance(generator, random.Random):
        return seed is None
    if isinstance(generator, torch.Generator):
        return bool(seed >> 32 == _TORCH_UNSEEDED)
    return isinstance(seed, Entropy)


def _seed(generator: Any, seed: Entropy) -> None:
    match generator:
        case random.Random():
            generator.seed(seed)
        case torch.Generator():
            generator.manual_seed(_TORCH_UNSEEDED << 32 | seed % 2**32)
        case np.random.Generator():
            _seed(generator.bit_generator, seed)
        case np.random.RandomState():
            _seed(generator._bit_generator, seed)
            np.random.RandomState.__init__(generator, generator._bit_generator)  # drops a cached normal
        case _:
            type(generator).__init__(generator, seed)  # a new state alone would not change what it spawns


KEPT_GENERATORS: Final = KeptGenerators()
