"""`BackupSyncStrategy`, the class behind Lightning's `Trainer(strategy="backupsync")`.

It is imported lazily, as it needs torch and Lightning. Importing this module also registers the name, for an
installation whose `.pth` files Python does not read, such as one made with `pip install --target`.
"""

from importlib import import_module
from typing import Any

import backupsync_startup

backupsync_startup.install()


def __getattr__(name: str) -> Any:
    if name != "BackupSyncStrategy":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("backupsync_worker.integrations.lightning"), name)
