"""Makes `TrainingArguments` describe the job as they describe a torchrun group, and refuses what cannot work.

The class is patched, and not its instances, because a checkpoint pickles them and must open without
BackupSync.
"""

import functools
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

import torch
from transformers import TrainingArguments

from backupsync.errors import ProgramError
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker import chief
from backupsync_worker.chief.distributed.collectives import main_process_first
from backupsync_worker.chief.distributed.ranks import warn_of_rank
from backupsync_worker.chief.script_source import script_contains

_WHOLE_MODEL: Final = "every worker holds the whole model, and the chief holds the optimizer"
_UNSUPPORTED: Final = {
    "deepspeed": _WHOLE_MODEL,
    "fsdp": _WHOLE_MODEL,
    "parallelism_config": _WHOLE_MODEL,
    "auto_find_batch_size": "all workers must use the same batch size",
    "sync_ref_model": "a late or new worker would have another reference model than the others",
}
"""The fields of `TrainingArguments` that must not be set in a job, each with the reason for the error
message. `sync_ref_model` is TRL's."""

_single_process: Final = ContextVar("single_process", default=False)


@contextmanager
def as_single_process() -> Iterator[None]:
    """Make `TrainingArguments.world_size` 1 within the block.

    This is for code that would otherwise scale a loss by it, or call a collective.
    """
    token = _single_process.set(True)
    try:
        yield
    finally:
        _single_process.reset(token)


@functools.cache
def patch_training_arguments() -> None:
    """Patch `TrainingArguments` to show the job's world size and which process logs and saves.

    That is the chief, the copy of the script that runs the optimizer, which becomes process 0. This also
    limits every process to one GPU.
    """
    is_chief = property(lambda _: chief.is_chief())
    patches = {
        "world_size": property(lambda _: 1 if _single_process.get() else chief.world_size()),
        # A worker has no shard of the data. With an index out of range, a script that selects one fails.
        "process_index": property(lambda _: 0 if chief.is_chief() else chief.world_size()),
        "should_log": is_chief,
        "should_save": is_chief,
        "main_process_first": lambda *_, **__: main_process_first(),
        "_setup_devices": _on_one_gpu(vars(TrainingArguments)["_setup_devices"]),
    }
    for name, patch in patches.items():
        Patch.TRAINING_ARGUMENTS.replace(TrainingArguments, name, patch)
    Patch.TRAINING_ARGUMENTS.wrap(TrainingArguments, "__post_init__", around(_check_first))


def _on_one_gpu(setup_devices: Any) -> Any:
    """Return a replacement for `TrainingArguments._setup_devices` that keeps this process on its own GPU.

    Transformers would select GPU 0, and use DataParallel on all GPUs.
    """
    if torch.cuda.device_count() < 2:
        return setup_devices
    own = torch.device("cuda", torch.cuda.current_device())

    def device(args: TrainingArguments) -> Any:
        if (chosen := setup_devices.__get__(args)).type != "cuda":
            return chosen
        args._n_gpu = 1
        torch.cuda.set_device(own)
        return own

    return property(device)


def _check_first(post_init: Function, args: TrainingArguments) -> None:
    """Wrap `TrainingArguments.__post_init__`, to refuse unsupported arguments before it starts DeepSpeed."""
    _refuse_unsupported(args)
    post_init(args)


def check_arguments(args: TrainingArguments) -> None:
    """Raise ProgramError for an argument that cannot work in a job."""
    _refuse_unsupported(args)
    if script_contains(r"args\.local_rank (==|<=?|in) "):
        warn_of_rank("args.local_rank", "the job has no process group", args.local_rank)
    if getattr(args, "train_sampling_strategy", "random") == "batch_rebalance":
        reason = "it gives each rank its own batches, but any worker may compute any batch"
        raise _refusal(args, "train_sampling_strategy", reason, "use group_by_length")
    if str(getattr(args.optim, "value", args.optim)).endswith(("lomo", "layerwise")):
        raise _refusal(
            args, "optim", "it updates the parameters during backward", "choose another, such as adamw_torch"
        )
    if args.accelerator_config.split_batches:
        raise ProgramError(
            f"{type(args).__name__}.accelerator_config.split_batches = True cannot be used in a job: remove "
            "it, and set per_device_train_batch_size to the batch size of one worker"
        )
    if hasattr(args, "num_generations") or hasattr(args, "steps_per_generation"):
        raise ProgramError(
            f"{type(args).__name__} cannot be used in a job, because its Trainer shares generated "
            "completions between processes and steps: start this script with torchrun or --ddp"
        )
    if not args.average_tokens_across_devices and args.gradient_accumulation_steps > 1:
        reason = "the job weights each micro-batch before it knows the other micro-batches of its worker"
        raise _refusal(args, "average_tokens_across_devices", reason)


def check_accelerator(accelerator: Any) -> None:
    """Raise ProgramError if Accelerate is set to any distributed mode, such as DDP, DeepSpeed or FSDP."""
    if (kind := accelerator.distributed_type.value) != "NO":
        raise ProgramError(
            f"Accelerate's distributed_type is {kind}, but the job averages the gradients itself: remove the "
            "variables of accelerate launch and torchrun from the script's environment"
        )


def _refuse_unsupported(args: TrainingArguments) -> None:
    for name, reason in _UNSUPPORTED.items():
        if getattr(args, name, None):
            raise _refusal(args, name, reason)


def _refusal(args: TrainingArguments, name: str, reason: str, remedy: str = "remove it") -> ProgramError:
    value = getattr(args, name)
    return ProgramError(
        f"{type(args).__name__}.{name} = {getattr(value, 'value', value)!r} cannot be used in a job, because "
        f"{reason}: {remedy}"
    )
