"""Imported once by the forkserver: what is slow to import, and its own death, with the engine's alone."""

import gc
import os
from contextlib import suppress
from importlib import import_module

from backupsync.allocator import prepare_for_torch
from backupsync.imports import standard_library_first
from backupsync_client.local.beginnings import SAFE_PATH
from backupsync_client.local.child import ROLE_MODULES, die_with_parent

die_with_parent()
standard_library_first()
if SAFE_PATH in os.environ.items():
    del os.environ[SAFE_PATH[0]]
# `timeout`, systemd and a closed terminal end a whole process group. The engine answers them, and still needs
# what this process has started.
os.setpgrp()
prepare_for_torch()
gc.disable()  # nearly all that imports make stays: collections would look through it again and again
for _module in ("torch", *ROLE_MODULES.values()):
    # A role that cannot be imported says so in its own log, where people look.
    with suppress(Exception):
        import_module(_module)
# Collections in a child neither look through all of this nor copy the memory it lies in (see gc.freeze).
gc.freeze()
gc.enable()
_SERVER = os.getpid()


def _freeze_later_imports() -> None:
    """The same for modules that are preloaded after this one; not where a program forks in its turn."""
    if os.getpid() == _SERVER:
        gc.freeze()


os.register_at_fork(before=_freeze_later_imports)
