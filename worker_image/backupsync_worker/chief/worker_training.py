"""A worker's side of a step: it computes the script's current step if that is the job's, and else skips it.

The worker waits for its next ticket inside the step, so the script never gets ahead of the chief, and never
reaches the code after its last step.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import msgspec
import torch
from torch import nn

from backupsync.errors import ProgramError
from backupsync.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import Exit
from backupsync.spec import JobSpec
from backupsync.spec.training import LoaderSpec
from backupsync_worker.chief.data import TrainingData
from backupsync_worker.chief.process import notice
from backupsync_worker.chief.store import STORE
from backupsync_worker.chief.training import UNKNOWN_LOSS, Forward, Loss, StepResult, Training
from backupsync_worker.connection.membership import RestartRequired
from backupsync_worker.data.forked_loader_pool import ForkedLoaderPool
from backupsync_worker.session import Session, register
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.model_checks import EvalModeCheck
from backupsync_worker.tensors.seeding import stream_seed
from backupsync_worker.training.gradient_task import GradientTask
from backupsync_worker.training.ticket_setup import DeferredSetup

_MAX_LOADER_PROCESSES: Final = 64
_MAX_OUTPUT_BYTES: Final = 1 << 16
"""Per micro-batch. The outputs of a whole step must fit into one message header."""


class _ScriptSession(Session):
    """A session whose batch size, accumulation and loader come from the script and not from the manifest."""

    def connect(self, model: nn.Module, data: TrainingData | None, settings: dict[str, Any]) -> None:
        """Join the job."""
        self._spec = self._spec.model_copy(
            update={"training": self._spec.training.model_copy(update=settings)}
        )
        self.custom_loop = False  # the chief's parameters replace whatever the script writes between steps
        self._create_loop(model, None, None)
        self.use(data)
        STORE.on_wait = self._record_progress
        self._join()

    def _create_setup(self, flat: FlatModel) -> DeferredSetup:
        self.setup = DeferredSetup(self._spec, flat)
        return self.setup

    def use(self, data: TrainingData | None) -> None:
        """Read the tickets' examples from `data`."""
        assert self._loop is not None
        if data is not None:
            create_pool = partial(ForkedLoaderPool, dataset=data.dataset, initialize=data.worker_init_fn)
            self._loop.use(data.dataset, data.collate, shuffle=data.shuffle, create_pool=create_pool)

    def set_step(self, step: int) -> None:
        """Record the script's step, and that it has made progress."""
        self.setup.script_step = step
        self._record_progress()

    def _record_progress(self) -> None:
        self._member.progress += 1


class WorkerTraining(Training):
    """Training in a worker, whose optimizer never steps."""

    def __init__(
        self,
        launch: WorkerLaunch,
        spec: JobSpec,
        model: nn.Module,
        data: TrainingData | None,
        accumulate: int,
        *,
        loss_scaling: bool,
    ) -> None:
        super().__init__(model, data, accumulate)
        seed = script_seed(spec.training.seed, torch.initial_seed())
        settings = {
            "seed": seed,
            "accumulate": accumulate,
            "batch_size": (data.batch_size if data else 1) * accumulate * spec.worker.process_count,
            "autocast": "float16" if loss_scaling else "None",
            "loader": LoaderSpec(
                workers=min(data.workers, _MAX_LOADER_PROCESSES) if data else 0,
                drop_last=bool(data and data.drop_last),
            ),
        }
        self._session = session = _ScriptSession(launch)
        register(session)
        self._eval_mode = EvalModeCheck(model, notice)
        self._device = next(p.device for p in model.parameters() if p.requires_grad)
        self._computing = False
        self._new_epoch = False
        self._not_finite_at: int | None = None
        """The last step whose gradient was not finite."""
        self._loss = UNKNOWN_LOSS
        with self._own_code():
            session.connect(model, data, settings)

    @property
    def exit_code(self) -> Exit | None:
        """The code with which the worker must exit, because the job has ended or replaced it."""
        return self._session.exit_code

    def use(self, data: TrainingData | None) -> None:
        """Read from another loader from now on, also for a ticket that the worker already has."""
        super().use(data)
        with self._own_code():
            self._session.use(data)

    def chief_step(self) -> int:
        """Wait for the next ticket, and return its step."""
        return self._ticket().assign.iteration

    def ticket_batch(self, micro_batch: int) -> Any:
        """Wait for the next ticket, and return one of its micro-batches; the last if it has too few."""
        task = self._ticket()
        with self._own_code():
            self._follow_dataset(task)
            batches = self._session.steps.batches()
        return batches[min(micro_batch, len(batches) - 1)].data

    def start_epoch(self) -> None:
        """Read the next computed ticket again, because it was read before the script began its epoch."""
        self._new_epoch = True

    def _follow_dataset(self, task: GradientTask) -> None:
        if not self._new_epoch or task.pushed or (self.stepped and task.assign.iteration != self.steps_done):
            return
        self._new_epoch = False
        if task.source is not None and task.source.reload():
            task.batches = None

    def _on_first_step(self) -> None:
        if (step := self.chief_step()) < self.steps_done:
            raise ProgramError(
                f"the script begins at step {self.steps_done} on this worker, but the chief is at step "
                f"{step}; make every process start from step 0 or from one of this job's checkpoints"
            )

    def _micro_step(self, forward: Forward, *, last: bool) -> StepResult:
        self._session.set_step(self.steps_done)
        if not self.micro_batch:
            self._computing = self._begin()
        if self._computing:
            self._computing = self._compute(forward)
        if last:
            while self._computing or self._begin():  # another ticket follows a refusal or a reconnection
                self._computing = self._compute(forward)
            self._session.set_step(self.steps_done + 1)
        return StepResult(self._loss)

    def _ticket(self) -> GradientTask:
        """Return the current ticket, or wait for the next. Raises SystemExit when the job has ended."""
        steps = self._session.steps
        if steps.step is None:
            with self._own_code():
                if steps.begin_step() is None:
                    raise SystemExit(self._session.exit_code)
        task = steps.current_task("backward")
        if isinstance(task.assign.chief, int):
            STORE.follow(task.assign.chief)
        self.published = task.assign.state or {}
        if isinstance(task.assign.loss, float):
            self._loss = task.assign.loss
        return task

    def _begin(self) -> bool:
        """Load the parameters if the worker gets a ticket for the script's step; return whether it does."""
        while (task := self._ticket()).assign.iteration == self.steps_done:
            if self.script_holds_batch and self._not_finite_at == self.steps_done:
                raise RestartRequired(
                    f"this worker's gradient for step {self.steps_done} was not finite, and its script "
                    "cannot go back to take another mini-batch, so the worker restarts"
                )
            if not self._session.steps.end_if_late():
                self._session.setup.start(task)
                return True
        return False

    def _compute(self, forward: Forward) -> bool:
        """Compute one micro-batch; return whether its ticket has more."""
        steps, task = self._session.steps, self._ticket()
        with self._own_code():
            self._follow_dataset(task)
            result = forward(None if self.data is None else steps.batch())
            loss = result if isinstance(result, Loss) else Loss(result)
            self._eval_mode.check(loss.value)
            with torch.autocast(self._device.type, enabled=False):
                steps.backward(loss.value, loss.weight, _encode(loss.output))
            steps.end_step()
        if not task.finite:
            self._not_finite_at = self.steps_done
        return not task.over

    @contextmanager
    def _own_code(self) -> Iterator[None]:
        """Let the dataset and the forward pass use torch as usual, for example to cache a file."""
        before, self.in_forward = self.in_forward, True
        yield  # after an exception the flag stays, so that it is not blamed on the rest of the script
        self.in_forward = before


def script_seed(job_seed: int, torch_seed: int) -> int:
    """Return the seed of the tickets' data order and random numbers, which follows `torch.manual_seed`."""
    return stream_seed(job_seed, "chief", torch_seed)


def _encode(output: Any) -> bytes | None:
    if output is None:
        return None
    encoded = msgspec.msgpack.encode(output)
    if len(encoded) > _MAX_OUTPUT_BYTES:
        raise ProgramError(
            f"the values that a micro-batch passes to the chief have {len(encoded)} bytes, but at most "
            f"{_MAX_OUTPUT_BYTES} are allowed; log fewer or smaller values"
        )
    return encoded
