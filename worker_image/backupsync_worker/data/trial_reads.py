"""Lets a check read a dataset without leaving a trace in it."""

import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from torch.utils.data import Dataset

from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS, generator_state, save_generator
from backupsync_worker.tensors.references import GENERATORS, MAX_ITEMS, attributes_of, is_library, reachable


@contextmanager
def left_unchanged(*objects: Any) -> Iterator[None]:
    """Afterwards, put back the generators of these objects, and the attributes of the program's own.

    A read may open a file that the dataset then keeps, and that could not be sent to loader processes.
    """
    restorers = []
    saved_dicts: list[tuple[dict[Any, Any], dict[Any, Any]]] = []
    for _, value, _ in reachable({str(n): root for n, root in enumerate(objects)}, ends=(type, ModuleType)):
        if issubclass(type(value), GENERATORS) and type(value) is not random.SystemRandom:
            restorers.append(save_generator(value))
        elif issubclass(type(value), Dataset) or _is_of_program(value):
            attributes = attributes_of(value)
            caches = [item for item in attributes.values() if type(item) is dict and len(item) <= MAX_ITEMS]
            saved_dicts += [(current, dict(current)) for current in (attributes, *caches)]
    try:
        yield
    finally:
        for restore in restorers:
            restore()
        for current, saved in saved_dicts:
            current.update(saved)
            for added in current.keys() - saved.keys():
                del current[added]


def _is_of_program(value: Any) -> bool:
    return not is_library(attributes_of(sys.modules.get(type(value).__module__)))


def random_state_fingerprint() -> bytes:
    """Return a hash of the states of the generators that the job seeds."""
    states = [generator_state(generator) for generator in KEPT_GENERATORS.reseeded()]
    return fingerprint(states, whole=True)
