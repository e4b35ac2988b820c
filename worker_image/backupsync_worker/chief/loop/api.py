"""`prepare` and `backward`, with which a plain PyTorch or Accelerate loop keeps its own optimizer."""

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar, overload

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from backupsync.errors import ProgramError
from backupsync.launch_config import WorkerLaunch
from backupsync_worker.chief.files.worker_files import WORKER_FILES
from backupsync_worker.chief.generators import GENERATORS
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.loop.checks import WorkerChecks
from backupsync_worker.chief.loop.prepared_loader import PreparedLoader
from backupsync_worker.chief.loop.state import LOOP
from backupsync_worker.chief.loop.tracking import Pass
from backupsync_worker.chief.process import current_job, role, script_line
from backupsync_worker.chief.start import check_accumulate, check_model, check_same_model
from backupsync_worker.chief.state.sums import check_loop_sums, encode_sums
from backupsync_worker.chief.state.sync import chief_state, own_state, worker_state
from backupsync_worker.chief.torch_hooks import HOOKS
from backupsync_worker.chief.training import Loss, Training
from backupsync_worker.session import log_without_session
from backupsync_worker.tensors.accumulation import Skip
from backupsync_worker.training.loss_weights import loss_and_weight

Model = TypeVar("Model", bound=nn.Module)
Data = TypeVar("Data", bound=DataLoader[Any] | Sequence[Any])

_NOT_THE_TICKET: Final = Skip("the script had taken another batch in its first step")


@overload
def prepare(model: Model, *, accumulate: int | None = None) -> Model: ...
@overload
def prepare(model: Model, loader: Data, *, accumulate: int | None = None) -> tuple[Model, Data]: ...
def prepare(model: Model, loader: Any = None, *, accumulate: int | None = None) -> Any:
    """Connect the script's own training loop to the job. Without BackupSync, this changes nothing.

    Args:
        model: The model. Put several into one `torch.nn.ModuleList`.
        loader: The training data: a DataLoader, a wrapper around one, or a list or range with one item per
            mini-batch. The job gives each worker different mini-batches of it. Omit it if the script draws
            random mini-batches itself; the random generators then differ between workers.
        accumulate: The number of `backward` calls per optimizer step. By default it is the Accelerator's
            `gradient_accumulation_steps`, or 1.

    Returns:
        The model or, with a loader, the model and the loader to iterate over.

    Raises:
        ProgramError: `spec.program.chief` is off, or the model, the optimizer or the sampler cannot be used.
    """
    if accumulate is not None:
        check_accumulate(accumulate)
    LOOP.given_accumulate = accumulate
    if LOOP.training is None:
        log_without_session(LOOP.log)
    if (job := current_job()) is None:
        return model if loader is None else (model, loader)
    check_model(model)
    inner = getattr(model, "_orig_mod", model)  # without the wrapper of torch.compile
    if LOOP.model is None:
        _begin(job.launch, inner, has_loader=loader is not None)
    else:
        check_same_model(LOOP.model, inner)
    return model if loader is None else (model, _prepare_loader(loader))


def _begin(launch: WorkerLaunch, model: nn.Module, *, has_loader: bool) -> None:
    LOOP.model = model
    HOOKS.join = LOOP.join_if_prepared
    own_state().watch(model=model)
    if not has_loader:
        GENERATORS.separate()
    if launch.chief:
        return
    WORKER_FILES.skip_writing()
    LOOP.checks = WorkerChecks(model, lambda: LOOP.loader is not None)


def _prepare_loader(loader: Any) -> PreparedLoader:
    if isinstance(loader, PreparedLoader):
        return loader
    if isinstance(loader, list | tuple | range):
        loader = DataLoader(loader, batch_size=None, collate_fn=lambda item: item)  # type: ignore[arg-type]
    prepared = PreparedLoader(loader)
    if LOOP.loader is None:
        LOOP.loader = loader
        own_state().watch_data(TrainingData.of(loader))
        prepared.check_length_unread()
    return prepared


def backward(
    forward: Callable[[], Tensor | tuple[Tensor, float | Tensor]],
    *,
    step: int | None = None,
    scaler: torch.amp.GradScaler | None = None,
) -> Tensor:
    """Replace the forward pass and `loss.backward()`: fill `.grad` with the mean gradient of N workers.

    Only workers call `forward`. Only the chief, one more copy of the script, gets gradients; a worker's
    optimizer does nothing. Without BackupSync, this runs `forward` and the backward pass.

    Args:
        forward: Computes the mean loss of the current mini-batch. It may return `(loss, token_count)` to
            weight the mean by tokens. With `accumulate`, do not divide the loss: the gradients are averaged.
        step: The number of optimizer steps that are complete. A script that resumes from its own checkpoints
            must pass it. Only the first call reads it.
        scaler: The script's GradScaler, which scales the loss when the script runs without BackupSync.

    Returns:
        The mean loss of the step, detached. It leaves out the mini-batches that were skipped, whose error was
        caught, or that were not finite. If none remains, it is their non-finite loss, or the previous step's.

    Raises:
        SaveAndExit: The job is being suspended or stopped, so the chief should save a checkpoint.
        ProgramError: `prepare` was not called, the loss is invalid, or a restarted chief is at step 0.
    """
    if not callable(forward):
        raise ProgramError(
            f"backward() got a {type(forward).__name__}, but needs the forward pass as a function, because "
            "only workers run it; call backward(lambda: criterion(model(x), y))"
        )
    if LOOP.model is None:
        if role() is not None:
            raise ProgramError("backward() was called before prepare(model); call backupsync.prepare() first")
        return _backward_alone(forward, scaler)
    return torch.tensor(_backward_in_job(forward, step))


def _backward_in_job(forward: Callable[[], Any], step: int | None) -> float:
    current = LOOP.current
    _use_batch(current)
    training = LOOP.training or LOOP.join()
    tracker = LOOP.tracker
    assert tracker is not None
    GENERATORS.separate()  # the pass may have ended already, as with next(iter(loader))
    training.skip_if_failed()
    takes_part = tracker.enter_step(current)
    if current is not None:
        current.taken = 0
    if not takes_part:
        return training.history.loss(training.steps_done - 1) or 0.0
    loss = _micro_step(training, current, forward, step)
    tracker.after_step(current)
    return loss


def _micro_step(
    training: Training, current: Pass | None, forward: Callable[[], Any], step: int | None
) -> float:
    checks = LOOP.checks

    def compute(_: object) -> Loss:
        assert checks is not None, "the chief ran a forward pass"
        with worker_state().forward_pass(scan=training.accumulate > 1) as changes:
            loss = checks.run(forward, training)
        return loss._replace(output=encode_sums(changes))

    if checks is None and current is not None and not training.stepped:
        check_loop_sums()
    state = chief_state() if checks is None else worker_state()
    state.variables.forward = forward
    has_placeholder = checks is not None and current is not None and not current.has_ticket_batch
    result = training.micro_step(_NOT_THE_TICKET if has_placeholder else compute, step)
    if result.outputs and not training.micro_batch:
        chief_state().add_sums((output for output, _ in result.outputs), training.accumulate)
    LOOP.logged = result.logged
    return result.loss


def _use_batch(current: Pass | None) -> None:
    LOOP.backward_calls += 1
    if current is not None and current.unused > 0:
        current.unused -= 1
    elif LOOP.loader is not None and not (LOOP.training and LOOP.training.retry_if_failed()):
        raise ProgramError(
            f"{script_line()}: backward() was called without a new batch from the loader that prepare() "
            "returned; iterate over that loader in every epoch, without keeping its batches in a list or in "
            "itertools.cycle(iter(loader)), and call backward() once per batch with the sum of its losses, "
            "or, for alternating optimizers, call prepare(model) without the loader"
        )


def _backward_alone(forward: Callable[[], Any], scaler: torch.amp.GradScaler | None) -> Tensor:
    LOOP.logged = {}
    loss: Tensor = loss_and_weight(forward())[0]
    with torch.autocast(loss.device.type, enabled=False):  # the script's autocast is for the forward pass
        scaled = loss / LOOP.accumulate if LOOP.accumulate > 1 else loss
        if scaler is not None:
            scaled = scaler.scale(scaled)
        scaled.backward()  # type: ignore[no-untyped-call]
    return loss.detach()


def logged_metrics() -> dict[str, float]:
    """Return what the last step's forward passes gave to `backupsync.log()`, such as an accuracy.

    Returns:
        In the chief, the copy of the script that runs the optimizer, the mean over the accepted mini-batches.
        In a worker, every name gives NaN.
    """
    return defaultdict(lambda: math.nan, {name: float(value) for name, value in LOOP.logged.items()})
