"""Finds the random generators that a program's objects, classes and modules refer to.

Most kinds of generator can be neither patched nor weakly referenced, so they cannot be listed as they are
created. A generator's path, such as `dataset.transform.rng`, identifies it in every process.
"""

from collections.abc import Iterable, Iterator, Mapping
from types import MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from backupsync_worker.tensors.references import GENERATORS, Reference, attributes_of, reachable


class FoundGenerator(NamedTuple):
    """A random generator that was found among the program's objects, and its attribute path."""

    path: str
    generator: Any
    source: Any
    """The generator that has seeded this one, as MONAI's `Compose` does, or else itself."""


def find_generators(roots: Mapping[str, Any]) -> Iterator[FoundGenerator]:
    """Yield each random generator that `roots` refer to, directly or not, without running their code."""
    return generators_among(reachable(roots))


def generators_among(references: Iterable[Reference]) -> Iterator[FoundGenerator]:
    """Yield the random generators that a search has found."""
    for reference in references:
        if is_generator(reference.value):
            yield FoundGenerator(reference.path, reference.value, _seed_source(reference))


def is_generator(value: Any) -> bool:
    """Whether `value` is a random generator. Unlike `isinstance`, this does not load a lazy proxy."""
    return issubclass(type(value), GENERATORS)


def generators_held_by(owners: Iterable[Any]) -> list[Any]:
    """Search `owners` at any depth, but not their classes, modules or the objects of bound methods."""
    roots = {str(index): owner for index, owner in enumerate(owners)}
    references = reachable(roots, ends=(type, ModuleType, MethodType))
    return [reference.value for reference in references if is_generator(reference.value)]


def _seed_source(reference: Reference) -> Any:
    source = reference.value
    holder = reference.holder
    while holder is not None and not issubclass(type(holder.value), type | ModuleType):
        generator = attributes_of(holder.value).get("R")
        if type(generator) is np.random.RandomState:
            source = generator
        holder = holder.holder
    return source
