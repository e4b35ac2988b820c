"""Gives workers the chief's seeds, so that data drawn after `manual_seed(seed + rank)` is the same in all.

The noise of mini-batches differs without such seeds. A worker waits for the chief's seed, so this applies
only to scripts that use a rank.
"""

import random
import sys
from collections import Counter
from contextlib import suppress
from typing import Any, Final

import numpy as np
import torch
from torch.jit._builtins import _register_builtin

from backupsync import reasons
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.call_sites import call_site, checksum_of, loop_counters
from backupsync_worker.chief.distributed.ranks import uses_rank
from backupsync_worker.chief.encoding import decode_exactly, encode_exactly
from backupsync_worker.chief.generators import GENERATORS
from backupsync_worker.chief.process import is_chief, notice, script_line
from backupsync_worker.chief.store import STORE, StoreUnavailableError
from backupsync_worker.tensors import seeding

_FUNCTIONS: Final = (
    *((module, "manual_seed") for module in (torch, torch.random, torch.cuda)),
    (torch.cuda, "manual_seed_all"),
    (np.random, "seed"),
    (random, "seed"),
)
_INTERNAL_CALLERS: Final = (seeding.__name__, torch.random.__name__)
_MAX_CALLS: Final = 10_000
"""How many times, at one call site of `manual_seed` or the like, the script's rank 0 (the chief, which runs
the optimizer) passes its seed to the workers. There is a limit because the job keeps these seeds in
memory."""


class SharedSeeds:
    """Patches `torch.manual_seed` and the like, so that all copies of the script use rank 0's seed.

    Rank 0 is the chief, the copy that runs the optimizer. Each call on a worker takes the seed of the
    matching call there. Data that is drawn after `manual_seed(seed + rank)` is then the same in all
    processes.
    """

    def __init__(self) -> None:
        self._calls: Counter[str] = Counter()
        self._repetitions: Counter[str] = Counter()
        self._differing: set[str] = set()

    def install(self) -> None:
        """Patch the seeding functions of torch, NumPy and `random`, before the script imports them."""
        for module, name in _FUNCTIONS:
            Patch.SHARED_GENERATORS.wrap(module, name, around(self._seed))
            patched = getattr(module, name)
            # pickle looks for the function under these names.
            patched.__module__ = module.__name__
            patched.__qualname__ = name
        _register_builtin(torch.manual_seed, "aten::manual_seed")

    def _seed(self, original: Function, *arguments: Any, **keywords: Any) -> Any:
        if (
            not torch.compiler.is_compiling()
            and sys._getframe(2).f_globals.get("__name__") not in _INTERNAL_CALLERS
            and GENERATORS.is_between_passes()
            and uses_rank()
        ):
            with suppress(StoreUnavailableError, TypeError):
                site = f"seed/{original.__qualname__}/{checksum_of(call_site())}"
                if shared := self._exchange(site, encode_exactly((arguments, keywords))):
                    arguments, keywords = decode_exactly(shared)
        return original(*arguments, **keywords)

    def _exchange(self, site: str, own: bytes) -> bytes | None:
        """Share the encoded arguments of a call such as `manual_seed`, so that all processes use one seed.

        The chief, which acts as the script's rank 0, stores its `own` arguments, and gets None. A worker gets
        the chief's if they differ from its `own`, and else None.
        """
        self._calls[site] += 1
        if self._calls[site] > _MAX_CALLS:
            if site in self._differing:
                notice(
                    reasons.STATE_DIFFERS,
                    f"{script_line()}: the workers' seed differs from the chief's, which they receive only "
                    f"in the first {_MAX_CALLS} calls",
                    "leave the rank out of the seed",
                )
            return None
        # A worker that has resumed from a later checkpoint knows its epoch before it knows its step.
        place = f"{site}/{loop_counters() or GENERATORS.steps()}"
        self._repetitions[place] += 1
        key = f"{place}/{self._repetitions[place]}"
        if is_chief():
            STORE.set(key, own)
            return None
        shared = STORE.get(key)
        if shared not in (None, own):
            self._differing.add(site)
            return shared
        return None
