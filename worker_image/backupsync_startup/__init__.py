"""Registers `strategy="backupsync"` with Lightning as soon as a program imports Lightning.

It also observes a rank that has `BACKUPSYNC_OBSERVE` set. Neither Lightning nor torch has an entry point for
this, so the wheel's `backupsync-startup.pth` calls `install()` when Python starts. Every program pays for
that, which is why this package imports only modules that are loaded by then.
"""

import os

from backupsync_startup.import_callbacks import after_import

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType

_REGISTRIES = ("lightning.pytorch.strategies", "pytorch_lightning.strategies")


def _register(module: "ModuleType") -> None:
    def create() -> object:
        from backupsync_worker.integrations.lightning import strategy_class  # noqa: PLC0415

        return strategy_class(module.__name__.removesuffix(".strategies"))()

    if hasattr(module, "StrategyRegistry"):
        description = "Synchronous SGD with backup workers"
        module.StrategyRegistry.register("backupsync", create, description=description, override=True)


def install() -> None:
    """Register `strategy="backupsync"` with Lightning, once that is imported.

    If `BACKUPSYNC_OBSERVE` is set, this also arranges to measure the script's training once torch is
    imported.
    """
    for name in _REGISTRIES:
        after_import(name, _register)
    if "BACKUPSYNC_OBSERVE" in os.environ:
        from backupsync_startup.observation import observe_after_import  # noqa: PLC0415

        observe_after_import()
