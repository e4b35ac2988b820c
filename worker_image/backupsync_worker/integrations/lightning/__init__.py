"""`Trainer(strategy="backupsync")`, for both `lightning` and `pytorch_lightning`.

The chief runs Lightning's own loop with every hook, but takes gradients and logged values from the workers.
A worker leaves that loop when training starts, and runs `training_step` at the position that the chief
publishes. The two Lightning packages have distinct classes, so no module here imports either of them.
"""

import sys
from functools import cache
from importlib import import_module
from typing import Any

from backupsync_worker.integrations.lightning.strategy import StrategyMixin


@cache
def strategy_class(package: str) -> type[Any]:
    """Return the class `BackupSyncStrategy` for the `package` `lightning.pytorch` or `pytorch_lightning`."""
    lightning = import_module(package)
    members = {"_lightning": lightning, "__doc__": StrategyMixin.__doc__, "__module__": __name__}
    return type("BackupSyncStrategy", (StrategyMixin, lightning.strategies.SingleDeviceStrategy), members)


def __getattr__(name: str) -> Any:
    if name != "BackupSyncStrategy":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    standalone = "pytorch_lightning" in sys.modules and "lightning.pytorch" not in sys.modules
    return strategy_class("pytorch_lightning" if standalone else "lightning.pytorch")
