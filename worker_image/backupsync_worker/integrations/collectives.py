"""Routes the barriers and broadcasts of Accelerate and Fabric, which see a single process, to the job's."""

from collections.abc import Iterator
from importlib import import_module
from types import ModuleType
from typing import Any, Final

from backupsync_startup.import_callbacks import after_import

from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.distributed import collectives
from backupsync_worker.chief.start import current_training
from backupsync_worker.session import log

_TRIGGER: Final = "accelerate_trigger"
"""The name of the metric that a worker logs when its forward pass calls `accelerator.set_trigger()`. It makes
`check_trigger()` return True in the process that runs the script's optimizer."""


def route_collectives() -> None:
    """Replace the barriers and broadcasts of Accelerate and Lightning Fabric with BackupSync's.

    Their own would see only a single process. Each library is patched once it is imported.
    """
    after_import("accelerate.accelerator", _patch_accelerate)
    for name in ("lightning.fabric.fabric", "lightning_fabric.fabric"):
        after_import(name, _patch_fabric)


def _patch_accelerate(module: ModuleType) -> None:
    patch = Patch.COLLECTIVES
    utils = import_module("accelerate.utils")

    def broadcast(tensor: Any, from_process: int = 0) -> Any:
        return utils.recursively_apply(collectives.broadcast_tensor, tensor, from_process)

    def broadcast_object_list(object_list: list[Any], from_process: int = 0) -> list[Any]:
        return collectives.broadcast_object_list(object_list, from_process)

    patch.replace(module.PartialState, "wait_for_everyone", lambda _: collectives.barrier())
    patch.replace(module.PartialState, "_goes_first", _goes_first)
    patch.wrap(module.Accelerator, "set_trigger", around(_set_trigger))
    patch.wrap(module.Accelerator, "check_trigger", around(_check_trigger))
    for owner in (utils, utils.operations):  # its loaders have imported the originals, and keep them
        patch.replace(owner, "broadcast", broadcast)
        patch.replace(owner, "broadcast_object_list", broadcast_object_list)


def _goes_first(_state: Any, _is_main: bool) -> Iterator[None]:
    with collectives.main_process_first():
        yield


def _set_trigger(set_trigger: Function, accelerator: Any) -> None:
    training = current_training()
    if training is not None and training.in_forward:
        log(**{_TRIGGER: 1.0})
    else:
        set_trigger(accelerator)


def _check_trigger(check_trigger: Function, accelerator: Any) -> bool:
    """Wrap `accelerator.check_trigger()` so that every process gets the same answer.

    The answer comes from the chief, the copy of the script that runs the optimizer. Between the micro-batches
    of one step, each process gives its own answer instead, because the chief's would come too late.
    """
    is_set = bool(check_trigger(accelerator))
    training = current_training()
    if collectives.CALLS.within_step:
        return is_set
    if training is not None and _TRIGGER in training.logged_names:
        training.logged_names.remove(_TRIGGER)
        is_set = True
    return collectives.broadcast_object(is_set)


def _patch_fabric(module: ModuleType) -> None:
    patch = Patch.COLLECTIVES
    fabric = module.Fabric
    patch.replace(fabric, "barrier", lambda _, name=None: collectives.barrier(name))
    patch.replace(fabric, "broadcast", lambda _, obj, src=0: collectives.broadcast_object(obj, src))
    patch.replace(fabric, "rank_zero_first", lambda *_, **__: collectives.main_process_first())
