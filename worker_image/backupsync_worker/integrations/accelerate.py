"""Adapts Accelerate to a job with a chief. It sees a single process, so it would act as rank 0 everywhere.

The chief is the main process. A worker is the local main process of its own machine, so that it still
downloads its data.
"""

from types import ModuleType
from typing import Any

from backupsync.errors import ProgramError
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.loop.prepared_loader import PreparedLoader
from backupsync_worker.chief.process import is_chief, world_size
from backupsync_worker.chief.start import current_training
from backupsync_worker.chief.state.sync import own_state
from backupsync_worker.integrations.ranks import do_nothing


def patch_accelerate(accelerate: ModuleType) -> None:
    """Patch Accelerate, just after its import, so that only the chief is the main process and saves.

    The chief is the copy of the script that runs the optimizer, while the workers compute the gradients.
    """
    patch = Patch.ACCELERATE
    state = accelerate.PartialState
    accelerator = accelerate.Accelerator
    patch.wrap(accelerator, "prepare", around(_prepare))
    patch.wrap(accelerator, "register_for_checkpointing", around(_register))
    for module in (accelerate, accelerate.accelerator, accelerate.data_loader):
        patch.wrap(module, "skip_first_batches", around(_skip_first_batches))
    if is_chief():
        patch.wrap(accelerator, "save_state", around(_save_and_report))
        return
    patch.replace(state, "is_main_process", property(lambda _: False))
    patch.replace(state, "on_main_process", lambda _, function=None: do_nothing)  # noqa: ARG005
    for name in ("save_state", "load_state", "save_model"):
        patch.replace(accelerator, name, do_nothing)


def _prepare(prepare: Function, accelerator: Any, *arguments: Any, **keywords: Any) -> Any:
    if (kind := accelerator.distributed_type.value) != "NO":
        raise ProgramError(
            f"Accelerate is configured for {kind}, but BackupSync averages the gradients itself, and every "
            "process needs the whole model; remove the Accelerator's plugin, and the variables of "
            "accelerate launch and torchrun from the script's environment"
        )
    if accelerator.split_batches and world_size() > 1:
        raise ProgramError(
            "the Accelerator has split_batches=True, but each worker of a job computes a whole batch; remove "
            f"it, and divide the DataLoader's batch_size by {world_size()}"
        )
    return prepare(accelerator, *arguments, **keywords)


def _register(register: Function, accelerator: Any, *objects: Any) -> None:
    """Wrap Accelerate's `register_for_checkpointing`, so that workers get these objects' attributes.

    Only the chief, the copy of the script that runs the optimizer, runs `load_state`. It sends the attributes
    to the workers, which would otherwise miss what it restores.
    """
    register(accelerator, *objects)
    own_state().watch(registered=dict(enumerate(accelerator._custom_objects)))


def _skip_first_batches(skip: Function, dataloader: Any, num_batches: int = 0) -> Any:
    if isinstance(dataloader, PreparedLoader):
        return dataloader.without_first(num_batches)
    return skip(dataloader, num_batches)


def _save_and_report(save: Function, *arguments: Any, **keywords: Any) -> Any:
    directory = save(*arguments, **keywords)
    training = current_training()
    if training is not None and training.stepped:
        training.report(checkpoint=training.steps_done)
    return directory
