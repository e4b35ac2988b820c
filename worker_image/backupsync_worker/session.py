"""The API for training scripts: `join`, `Session`, `log`, `current_iteration` and `finish`."""

import logging
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from types import TracebackType
from typing import Any, Final, Self

import torch
from torch import Tensor, compiler, nn

from backupsync import reasons
from backupsync.checkpoints.state_dict_keys import source_field
from backupsync.errors import ProgramError
from backupsync.protocol.launch_config import WORKER_VARIABLE, WorkerLaunch, from_environment
from backupsync.protocol.wire.messages import OwnBatches, OwnExamples, exception_reason
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.malloc_tuning import keep_freed_memory, release_freed_memory
from backupsync_worker.checks.dataloader_seeding_and_checks import DataLoaderCheck
from backupsync_worker.checks.program_checks import ProgramChecks
from backupsync_worker.connection.membership import Membership
from backupsync_worker.connection.shards import ShardedMembership
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.data.length_groups import GROUP_BY_LENGTH_FIELD
from backupsync_worker.multiprocess.coordination import Follower
from backupsync_worker.multiprocess.supervisor import SUPERVISOR
from backupsync_worker.multiprocess.worker_loops import FollowerMembership, create_worker_loop
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS
from backupsync_worker.runtime.signals_and_restart import STOP, Stopped, StopRequest
from backupsync_worker.telemetry.logged_values import LoggedValues
from backupsync_worker.telemetry.metrics import MetricsServer, WorkerMetrics
from backupsync_worker.tensors.device_selection import describe_devices, device, move_model, set_up_device
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.local_parameters import local_parameter_names
from backupsync_worker.tensors.random_tensors import RANDOM_TENSORS
from backupsync_worker.tensors.seeding import seed_everything
from backupsync_worker.tensors.starting_weights import load_starting_weights, warn_of_missing_weights
from backupsync_worker.training.evaluation import Evaluator
from backupsync_worker.training.iteration import Iteration
from backupsync_worker.training.iteration_methods import IterationMethods
from backupsync_worker.training.step_runner import StepRunner, outside_loop_error
from backupsync_worker.training.worker_loop import WorkerLoop

__all__ = ["Iteration", "Session", "current", "current_iteration", "finish", "join", "log"]

_MAX_EMPTY_LOOPS: Final = 10_000
"""How often a script may start its loop after the job has ended. It is enough for any remaining epochs."""

_log = logging.getLogger(__name__)


class Session:
    """A worker's connection to its job. Get one from `join()`, attach a model and iterate over it to train.

    The loop ends when the job ends or this worker is stopped. After a successful job the model holds the
    final parameters, as in `model.safetensors`, except for anything the script wrote after its last `push`.

    You can leave the loop and start it again, for example once per epoch. A partly pushed mini-batch
    continues in the next loop, and an untouched one goes back to the aggregator. After the job has ended
    every loop is empty, and the script exits once it has started 10,000 empty loops.

    Example:
        with backupsync.join() as session:
            model = session.attach(model, dataset)
            for iteration in session:
                inputs, targets = session.batch()
                session.push(F.cross_entropy(model(inputs), targets))
    """

    def __init__(self, launch: WorkerLaunch, stop: StopRequest = STOP) -> None:
        self._launch = launch
        self._spec = launch.parsed_job.spec
        group = SUPERVISOR.group
        self._group = group
        if group is None and self.processes > 1:
            raise ProgramError(
                f"spec.worker.processes = {self.processes}: only `python -m backupsync_worker` starts "
                "several processes; remove the container's command, or set processes to 1"
            )
        local_rank = SINGLE_PROCESS if group is None else group.local_rank
        self._process = local_rank.process
        cpu_warning = set_up_device(launch, self._spec, local_rank)
        self._metrics = WorkerMetrics()
        with ExitStack() as resources:
            if (port := launch.metrics_port) is not None:
                resources.callback(MetricsServer(self._metrics, port, launch.metrics_file).close)
            self._member = self._create_membership(stop)
            self._resources = resources.pop_all()
        self._loop: WorkerLoop | None = None
        self._steps: StepRunner | None = None
        self._exit_before_joining: Exit | None = None
        self._empty_loops = 0
        self._logged = LoggedValues(self.notice, self._metrics.logged)
        self._warned: set[str] = set()
        self.checks = ProgramChecks(self._spec, launch.program_directory, self.notice)
        self.loader_check = DataLoaderCheck(self._spec, self._process, self.notice, self._send)
        self.training_threads = set(threading.enumerate())
        """The threads that were running when the training loop ended, such as the script's prefetchers."""
        self.closed = False
        self.program: object = None
        self.optimizer: ProgramOptimizer | None = None  # None if the job has the manifest's
        self.custom_loop = True
        """Whether the script may read its model after `push`, so parameters must not change in place."""
        if cpu_warning is not None and not self._process:
            self.notice(cpu_warning.reason, cpu_warning.fact, cpu_warning.remedy)

    def _create_membership(self, stop: StopRequest) -> Membership:
        arguments = self._launch, self._spec, self._metrics, stop
        if isinstance(self._group, Follower):
            return FollowerMembership(self._group, *arguments)
        if self._spec.aggregation.shard_replicas:
            return ShardedMembership(*arguments)
        return Membership(*arguments)

    @property
    def exit_code(self) -> Exit | None:
        """The exit code for this process once the job has ended or this worker was stopped; else None."""
        return self._exit_before_joining if self._loop is None else self._loop.exit_code

    @property
    def succeeded(self) -> bool:
        """Whether the training loop ended because the job succeeded, and not by a stop or a failure."""
        return self._loop is not None and self._loop.succeeded

    @property
    def args(self) -> dict[str, Any]:
        """A copy of `spec.program.args` from the manifest."""
        self.checks.arguments.args_read = True
        return dict(self._spec.program.args)

    @property
    def seed(self) -> int:
        """The job's random seed, `spec.training.seed`."""
        return self._spec.training.seed

    @property
    def rank(self) -> int:
        """The worker's rank, for log messages and file names. `batch()` does not shard data by rank."""
        self.loader_check.knows_rank = True
        return self._launch.rank

    @property
    def process(self) -> int:
        """The process's index within its worker, like `LOCAL_RANK`. A worker's processes share a rank."""
        self.loader_check.knows_rank = True
        return self._process

    @property
    def processes(self) -> int:
        """The number of processes in this worker, `spec.worker.processes`."""
        return self._spec.worker.process_count

    @property
    def device(self) -> torch.device:
        """The device that this process trains on, such as `cuda:0`; the same as `backupsync.device()`."""
        return device()

    @property
    def steps(self) -> StepRunner:
        """The interface for running single training steps."""
        if self._steps is None:
            raise ProgramError("the training loop began before attach(model); call attach() first")
        return self._steps

    def attach(
        self,
        model: nn.Module,
        dataset: Any = None,
        evaluate: Callable[[nn.Module], Mapping[str, Any]] | None = None,
        collate: Callable[[list[Any]], Any] | None = None,
        lengths: Callable[[Any], Iterable[float]] | None = None,
    ) -> nn.Module:
        """Move the model to the job's device and join the job with it. Blocks until the aggregator answers.

        Args:
            model: The model to train, without a `DistributedDataParallel` wrapper. If you have spread it
                over several GPUs, only the parts that are on the CPU move.
            dataset: The training data for `batch()`. Required here if `spec.training.epochs` is set;
                otherwise you can pass it to `batch()` or use your own `DataLoader`.
            evaluate: A function that takes a copy of the model and returns a dict of validation metrics.
            collate: A function that turns a list of examples into a batch; `default_collate` by default.
            lengths: A function that takes the dataset and returns the length of each example. Only a job with
                `training.loader.groupByLength` calls it.

        Returns:
            The model, with the weights from `training.initFrom` or `checkpoint.from` if either is set.

        Raises:
            ProgramError: The model cannot be trained, a required argument is missing, or a model is already
                attached.
            backupsync.errors.Refused: The aggregator rejected this worker.
        """
        if self._loop is not None:
            raise ProgramError("attach() was called twice, but a session can train only one model")
        training = self._spec.training
        if dataset is None and training.epochs is not None:
            raise ProgramError(
                f"spec.training.epochs = {training.epochs}: counting epochs needs the length of the "
                "dataset; pass the dataset to attach()"
            )
        if training.loader.group_by_length and not callable(lengths):
            raise ProgramError(
                f"{GROUP_BY_LENGTH_FIELD}: the examples' lengths are unknown; read the data with batch(), "
                "and pass attach() a function lengths(dataset) that returns one number for each example, or "
                "remove groupByLength"
            )
        random_paths = RANDOM_TENSORS.take_frozen(model)
        local = []
        # A meta tensor cannot be moved; FlatModel reports it by name.
        if not any(tensor.is_meta for tensor in (*model.parameters(), *model.buffers())):
            model = move_model(model, self.device, self.processes)
            local = self._load_starting_weights(model, random_paths)
        self.checks.on_attach(model)
        self.loader_check.attached_dataset = dataset
        self.loader_check.validation.model = model
        script = sys.modules.get("__main__") if self.custom_loop else None
        KEPT_GENERATORS.collect(model=model, evaluate=evaluate, script=script)
        loop = self._create_loop(model, local, evaluate, collate)
        if training.loader.group_by_length:
            loop.lengths_of = lengths
        if dataset is not None:
            loop.use(dataset)
        self._join()
        return model

    def _create_loop(
        self,
        model: nn.Module,
        local: list[str],
        evaluate: Callable[[nn.Module], Mapping[str, Any]] | None,
        collate: Callable[[list[Any]], Any] | None,
    ) -> WorkerLoop:
        wire = self._spec.aggregation.wire
        has_local_steps = self._spec.aggregation.steps > 1
        flat = FlatModel(
            model,
            wire.gradient_dtype,
            wire.chunk_bytes,
            has_local_steps=has_local_steps,
            local=local,
            program=self.program,
        )
        flat.state.keeps_changes = self.custom_loop
        flat.wire_dtype = flat.schema.wire_for(wire).gradient_dtype
        if flat.changes is not None:
            flat.changes.custom_loop = self.custom_loop
        self._member.set_device(describe_devices(model, self.processes))
        keep_freed_memory()
        evaluator = None
        if evaluate is not None and self._process == 0:
            evaluator = Evaluator(flat, evaluate, self._spec, self.notice)
        loop = create_worker_loop(
            self._group, self.notice, self._launch, self._spec, self._member, flat, evaluator, collate
        )
        loop.optimizer = self.optimizer
        self._loop = loop
        methods = IterationMethods(self.program, self.optimizer, self._spec, flat)
        self._steps = StepRunner(self._spec, self._member, flat, loop, self._logged, methods)
        return loop

    def _join(self) -> None:
        assert self._loop is not None
        try:
            self._member.join(self._loop.model_info())
        except Stopped:
            self._loop.stop()
            raise SystemExit(Exit.SUCCESS) from None

    def __iter__(self) -> Iterator[Iteration]:
        """Run the training loop. The body of the `for` statement must call `push` once each time.

        Yields:
            One `Iteration` per micro-batch, after the job's current parameters are loaded into the model.

        Raises:
            ProgramError: No model is attached, or a pass ended without `push`.
        """
        steps = self.steps
        self._limit_empty_loops()
        self.checks.between_steps()
        while (step := steps.begin_step()) is not None:
            try:
                yield step
            except BaseException:
                if steps.step is step:  # otherwise another loop has started since
                    steps.interrupt()
                self.training_threads = set(threading.enumerate())
                raise
            self.checks.between_steps()
            if steps.step is step:
                steps.end_step()
        self.training_threads = set(threading.enumerate())
        self.checks.close()

    def batch(self, dataset: Any = None) -> Any:
        """Get the training data for the current iteration of the loop over the session.

        Args:
            dataset: The dataset to read. Defaults to the one passed to `attach()`.

        Returns:
            One collated micro-batch, on the job's device.

        Raises:
            ProgramError: It was called outside the loop or too often, or the dataset is missing or empty.
        """
        if self._steps is None:
            raise outside_loop_error("batch")
        return self._steps.batch(dataset)

    def push(self, loss: Tensor | None, weight: float | Tensor | None = None) -> None:
        """Run backward and send the gradient. This replaces `loss.backward()` and `optimizer.step()`.

        With `accumulate` > 1 the gradient is sent with the last micro-batch. If the job has already moved on
        to the next iteration, `push` may discard the gradient and return early.

        Args:
            loss: The mean loss over the micro-batch, as a scalar tensor that requires grad. None skips the
                micro-batch. If that leaves nothing of the mini-batch, another one takes its place.
            weight: The number of items that `loss` averages over, such as labelled tokens; by default the
                number of examples. The job weights micro-batches and workers by it. Pass it always or never.

        Raises:
            ProgramError: The loss has no gradient, the weight is invalid, or it was called outside the loop
                or after the gradient was sent.
        """
        if self._steps is None:
            raise outside_loop_error("push")
        task = self._steps.current_task("push")
        self.loader_check.pushed(task.assign.iteration, loss, handed_out=task.taken)
        if loss is None:
            self._steps.backward(None)
        else:
            self._steps.backward(self.checks.on_push(loss), weight)

    def log(self, **metrics: Any) -> None:
        """Log metrics to the job's status, its report and `/metrics`.

        The job shows the mean over all micro-batches of an update, weighted like the loss. Within one
        micro-batch the last value of a name wins. Values logged after `push` or outside the loop are
        reported with this worker's next accepted gradient.

        Args:
            **metrics: Numbers or one-element tensors, by name.

        Raises:
            ProgramError: A value is not a single number, or there are more than 64 names.
        """
        if not compiler.is_compiling() and self._steps is not None and self._steps.in_extra_pass:
            return
        self._logged.append(metrics)
        if not compiler.is_compiling():  # in a compiled loss the values exist only after the graph has run
            self._logged.flush()
            if self.succeeded:
                self.notice(
                    reasons.LOGGED_AFTER_TRAINING,
                    f"log() was called with {', '.join(metrics)[:500]} after training had ended, so the job "
                    "does not record the values",
                    "print or save such values yourself, or return them from the program's evaluate function",
                )

    def finish(self, why: str = "") -> None:
        """Stop training on all workers and mark the job Succeeded, for example for early stopping.

        The model is evaluated and saved as at a normal end. The call returns, so either `break` or let the
        loop end by itself; in the second case the model holds the final parameters afterwards.

        Args:
            why: The reason, which is shown in the job's status.

        Raises:
            ProgramError: No model is attached.
        """
        if self._loop is None:
            raise ProgramError("finish() was called before attach(model): there is no job to end yet")
        if self.steps.in_extra_pass:
            return
        self._loop.finish(str(why))
        if self._member.outside_loop:
            self._loop.report_loop_exit()

    def see_out(self) -> None:
        """Wait for the job to end, after the program has left its training loop.

        This returns early if the job turns out to have more work.
        """
        if self._steps is not None and not self.closed and self.exit_code is None:
            self._steps.wait_for_end()

    def close(self, reason: str = "the program ended") -> None:
        """Disconnect from the aggregator and release all resources. A second call does nothing.

        `reason` tells the aggregator why this worker leaves.
        """
        if not self.closed:
            self.closed = True
            if self._steps is not None:
                self._steps.leave_step()
            self.checks.close()
            if self._loop is not None:
                self._loop.close()
            KEPT_GENERATORS.disable()
            self._member.close(reason)
            self._resources.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> None:
        reason = "the program ended"
        if error is not None and not isinstance(error, SystemExit | Stopped):
            note = self.short_batch_note if isinstance(error, Exception) else ""
            reason = exception_reason(error) + note
        try:
            if error is None or (isinstance(error, SystemExit) and not error.code):
                self.see_out()
        finally:
            self.close(reason)

    def notice(self, reason: reasons.Reason, fact: str, remedy: str) -> None:
        """Report a warning about the program in the log and the job's status, once per `reason`.

        `reason` is the warning's identifier, `fact` says what is wrong, and `remedy` how to fix it.
        """
        if reason not in self._warned:
            self._warned.add(reason)
            if self.closed or self.exit_code is not None:  # the connection is gone
                _log.warning("%s: %s; %s", reason, fact, remedy)
                NOTE_SENDER.send(reason, fact, remedy)
            else:
                self._member.notice(reason, fact, remedy)

    def _send(self, message: OwnBatches | OwnExamples) -> None:
        with suppress(ConnectionLost):  # sending the gradient notices that
            self._member.send(message)

    @property
    def attached(self) -> bool:
        """Whether `attach()` has been called with a model."""
        return self._steps is not None

    @property
    def short_batch_note(self) -> str:  # noqa: D102 -- internal, and left out of the reference
        # A script's loop cannot be run again to find out whether the size has caused its error.
        if self._steps is None or not self.custom_loop or not self._steps.in_short_batch:
            return ""
        return (
            " in an epoch's short last mini-batch; if the program needs all "
            f"{self._spec.training.batch_size} examples, set spec.training.loader.dropLast to true"
        )

    @property
    def between_tickets(self) -> bool:
        """Whether a model is attached and no mini-batch is being computed."""
        return self._steps is not None and self._steps.step is None

    @property
    def computed(self) -> bool:
        """Whether this worker has sent a complete gradient yet, which shows that the program can train."""
        return self._steps is not None and self._steps.computed

    def _load_starting_weights(self, model: nn.Module, random_paths: set[str]) -> list[str]:
        """Load the job's starting weights, if any, and return the parameters that it does not synchronize."""
        field = source_field(self._spec)
        is_local = self._spec.training.frozen_parameters == "Local"
        if field is None and not is_local:
            return []
        try:
            fetched = self._member.fetch_weights()
        except Stopped:
            self._exit_before_joining = Exit.SUCCESS
            raise SystemExit(Exit.SUCCESS) from None
        if field is not None and fetched.data:
            load_starting_weights(model, fetched, field, self.notice, may_lack_frozen=is_local)
        elif field is not None and self.custom_loop and not self._spec.checkpoint.is_branch:
            warn_of_missing_weights(field, self.notice)
        return local_parameter_names(model, random_paths, fetched.header) if is_local else []

    def _limit_empty_loops(self) -> None:
        """Exit after too many loops past the job's end, as `while step < 100` might otherwise never end."""
        if self.exit_code is None:
            return
        self._empty_loops += 1
        if self._empty_loops > _MAX_EMPTY_LOOPS:
            _log.warning(
                "stopping the program, because it has started %d empty loops over the session since the "
                "job ended; end the outer loop when session.exit_code is not None",
                _MAX_EMPTY_LOOPS,
            )
            raise SystemExit(self.exit_code)


_sessions: list[Session] = []


def join(launch: WorkerLaunch | None = None) -> Session:
    """Create this process's session, and seed torch, NumPy and `random` with the job's seed.

    Call it once, before you build the model, so that the initial weights are reproducible.

    Args:
        launch: The worker's configuration. By default it is read from the environment, where
            `backupsync run` or the operator has put it.

    Returns:
        The session. Use it as a context manager.

    Raises:
        ProgramError: `join()` has already been called, or the script runs in DDP mode or outside a job.
    """
    if _sessions:
        raise ProgramError("join() was called twice: a worker process has only one session")
    if launch is None and WORKER_VARIABLE not in os.environ:  # a DDP worker hides it from its ranks
        raise ProgramError(
            "join() does not work in DDP mode or outside a job; run the script from a manifest with "
            "spec.training and spec.program.script, without ddp; `backupsync init --template loop` writes one"
        )
    release_freed_memory()
    launch = from_environment(WorkerLaunch) if launch is None else launch
    session = Session(launch)
    _sessions.append(session)
    KEPT_GENERATORS.enable()
    seed_everything(session.seed, "init")
    return session


def finish(why: str = "") -> None:
    """Stop training and mark the job Succeeded. This is `Session.finish` for use inside a `Program`.

    Args:
        why: The reason, which is shown in the job's status.

    Raises:
        ProgramError: It was called outside a worker or in DDP mode, or before the model was attached.
    """
    if not _sessions:
        raise ProgramError(
            "finish() was called before join(): there is no job to end yet; in DDP mode, leave the training "
            "loop in every rank instead"
        )
    _sessions[0].finish(why)


def log(**metrics: Any) -> None:
    """Log metrics to the job's status, report and `/metrics`. This is `Session.log` for `Program.loss`.

    Args:
        **metrics: Numbers or one-element tensors, by name.

    Raises:
        ProgramError: It was called outside a worker or in DDP mode, or a value is not a single number.
    """
    if not _sessions:
        raise ProgramError(
            "log() was called before join(): there is no job to report to yet; in DDP mode, use the script's "
            "own logging instead"
        )
    _sessions[0].log(**metrics)


def current_iteration() -> Iteration:
    """Return the iteration, epoch and progress of the mini-batch that `loss` or a session's loop computes.

    All continue after a resume. A worker may skip or repeat an iteration, so compare with `>=`, not `==`.

    Returns:
        The current `Iteration`. In `evaluate`, its `iteration` is the number of updates that the model has
            had. There, and in `before_iteration` and `schedule`, `ticket` is −1 and there is no `epoch`.

    Raises:
        ProgramError: It was called anywhere else. The dataset and `collate` cannot call it, because a
            mini-batch may be read before its iteration is known.
    """
    session = current()
    step = session.steps.current_iteration() if session is not None and session.attached else None
    if step is None:
        raise ProgramError(
            "current_iteration() was called outside a running job's loss(), evaluate() or loop over the "
            "session; move the code that needs it into loss(). The dataset and collate() cannot use it, "
            "because they may run before the iteration is known. In DDP mode, use the script's own counters"
        )
    return step


def current() -> Session | None:
    """Return this process's session, or None before `join()`."""
    return _sessions[0] if _sessions else None
