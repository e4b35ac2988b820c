"""Runs once in the forkserver: preloads torch and ties the server's lifetime to the engine's."""

import gc
import os
from contextlib import suppress
from importlib import import_module

from backupsync.runtime.import_path import standard_library_first
from backupsync.runtime.malloc_tuning import prepare_for_torch
from backupsync_client.local.child_process import ROLE_MODULES, die_with_parent
from backupsync_client.local.forkserver import SAFE_PATH

die_with_parent()
standard_library_first()
if SAFE_PATH in os.environ.items():
    del os.environ[SAFE_PATH[0]]
# `timeout`, systemd and a closed terminal signal the whole process group, but the engine needs this process's
# children for its graceful shutdown.
os.setpgrp()
prepare_for_torch()
gc.disable()  # imports create little garbage, and collections would rescan everything
for _module in ("torch", *ROLE_MODULES.values()):
    # An import error is reported later, in the log of the worker or aggregator.
    with suppress(Exception):
        import_module(_module)
# Keep collections in children from scanning, and thereby copying, this memory.
gc.freeze()
gc.enable()
_SERVER = os.getpid()


def _freeze_later_imports() -> None:
    """Freeze what the forkserver has imported since, so that a child's collector leaves it shared."""
    if os.getpid() == _SERVER:
        gc.freeze()


os.register_at_fork(before=_freeze_later_imports)
