"""Starts this process's one training, as the chief or as a worker."""

from collections.abc import Sized
from typing import Any

from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel
from torch.utils.data import DataLoader

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync_worker.checks.missing_join import MISSING_JOIN_CHECK
from backupsync_worker.checks.program_arguments import STARTUP_OUTPUT
from backupsync_worker.chief.chief_training import ChiefTraining
from backupsync_worker.chief.files.worker_files import WORKER_FILES
from backupsync_worker.chief.generators import GENERATORS
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.process import current_job, notice, world_size
from backupsync_worker.chief.state.sync import own_state
from backupsync_worker.chief.torch_hooks import HOOKS
from backupsync_worker.chief.training import Training
from backupsync_worker.chief.worker_training import WorkerTraining
from backupsync_worker.runtime.signals_and_restart import STOP
from backupsync_worker.session import log_without_session

_trainings: list[Training] = []


def current_training() -> Training | None:
    """Return the object that runs the script's training steps in the job; None before `start_training`."""
    return _trainings[0] if _trainings else None


def start_training(
    model: nn.Module, loader: DataLoader[Any] | None, *, accumulate: int = 1, loss_scaling: bool = False
) -> Training:
    """Join the job with a model. A later call with the same model continues its training.

    Args:
        model: The model, on its device and without a `DistributedDataParallel` wrapper.
        loader: The job takes the dataset, sampler, collate function and `num_workers` from it, and
            reads the batches itself. None if the script draws its own data.
        accumulate: The number of the loader's batches that each process computes per step.
        loss_scaling: Whether the forward pass runs in float16. An enabled GradScaler implies it.

    Raises:
        ProgramError: The process is not part of a job whose script runs its own optimizer
            (`spec.program.chief`), or model or loader cannot be used.
    """
    if (job := current_job()) is None:
        raise ProgramError(
            "start_training() was called outside a job; start the script with `backupsync run`"
        )
    launch, spec = job
    data = None if loader is None else TrainingData.of(loader)
    check_model(model)
    check_accumulate(accumulate)
    _check_data(data, accumulate)
    state = own_state()
    state.watch(model=state.attributes.roots.get("model", model))
    state.watch_data(data)
    if (training := current_training()) is not None:
        _check_same(training, model, accumulate)
        training.use(data)
        return training
    MISSING_JOIN_CHECK.stop()
    STARTUP_OUTPUT.stop()
    if launch.chief:
        training = ChiefTraining(launch, spec, model, data, accumulate)
    else:
        STOP.fatal = False
        scales_loss = loss_scaling or HOOKS.scales_loss
        training = WorkerTraining(launch, spec, model, data, accumulate, loss_scaling=scales_loss)
    _trainings.append(training)
    GENERATORS.training = training
    log_without_session(lambda metrics: training.report(metrics=metrics))
    HOOKS.attach(training, on_worker=not launch.chief)
    if not launch.chief:
        WORKER_FILES.skip_saving()
    return training


def check_model(model: nn.Module) -> None:
    """Raise ProgramError unless the model is an `nn.Module` without DDP, FSDP or a similar wrapper.

    Every process needs the whole model. This also warns that SyncBatchNorm does not synchronize.
    """
    if not isinstance(model, nn.Module):
        raise ProgramError(f"the model is a {type(model).__name__}, but must be a torch.nn.Module")
    for module in model.modules():
        names = {kind.__name__ for kind in type(module).__mro__}
        sharded = names & {"FullyShardedDataParallel", "FSDPModule", "DeepSpeedEngine"}
        if sharded or isinstance(module, DistributedDataParallel | DataParallel):
            raise ProgramError(
                f"the model is wrapped in {type(module).__name__}, but BackupSync averages the gradients "
                "itself, and every process needs the whole model; remove the wrapper, and use "
                "spec.worker.processes for several GPUs per machine"
            )
    if world_size() > 1 and any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        notice(
            reasons.SYNC_BATCH_NORM_IS_LOCAL,
            "SyncBatchNorm acts like BatchNorm: it normalizes over each process's own mini-batch",
            "no action is needed if the batch size is large enough, because running statistics are averaged",
        )


def check_accumulate(accumulate: int) -> None:
    """Raise ProgramError unless `accumulate`, the batches per optimizer step, is a positive integer."""
    if isinstance(accumulate, bool) or not isinstance(accumulate, int) or accumulate < 1:
        raise ProgramError(f"accumulate={accumulate!r}: must be a whole number, 1 or more")


def _check_data(data: TrainingData | None, accumulate: int) -> None:
    if data is None or not isinstance(data.dataset, Sized):
        return
    needed = data.batch_size if data.drop_last else 1
    if len(data.dataset) < needed or not data.steps_per_epoch(world_size(), accumulate):
        raise ProgramError(
            f"the dataset has {len(data.dataset)} examples, too few for one step of {world_size()} processes "
            f"with batch_size={data.batch_size} and drop_last={data.drop_last}; use more data, a smaller "
            "batch or fewer workers"
        )


def check_same_model(first: nn.Module, model: nn.Module) -> None:
    """Raise ProgramError unless `model` is the script's `first` model, because a job trains only one."""
    if model is not first:
        raise ProgramError(
            "the script trains a second model, but a job trains only one; put models that train together "
            "into one torch.nn.ModuleList, and start a job of its own for each fold or trial"
        )


def _check_same(training: Training, model: nn.Module, accumulate: int) -> None:
    check_same_model(training.model, model)
    if accumulate != training.accumulate:
        raise ProgramError(
            f"gradient accumulation changed from {training.accumulate} to {accumulate} batches during the "
            "job; keep it fixed"
        )
