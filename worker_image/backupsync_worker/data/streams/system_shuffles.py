"""Gives a stream that shuffles with `random.SystemRandom` one order in all workers.

Only the program's own calls of `shuffle` and `sample` change. The system's entropy stays in all other
methods and in installed packages, which may use it for keys and tokens.
"""

import random
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from backupsync.runtime.patches import Function, Patch
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.references import is_library


@contextmanager
def seeded_system_shuffles() -> Iterator[None]:
    """Within the block, this thread's shuffles are seeded like a new `random.Random()`."""
    reader = threading.get_ident()

    def seeded(method: Function) -> Function:
        def call(generator: random.Random, *arguments: Any, **keywords: Any) -> Any:
            if threading.get_ident() == reader and not is_library(sys._getframe(1).f_globals):
                generator = random.Random(KEPT_GENERATORS.next_seed())
            return method(generator, *arguments, **keywords)

        return call

    with (
        Patch.SYSTEM_SHUFFLES.replace(random.SystemRandom, "shuffle", seeded(random.Random.shuffle)),
        Patch.SYSTEM_SHUFFLES.replace(random.SystemRandom, "sample", seeded(random.Random.sample)),
    ):
        yield
