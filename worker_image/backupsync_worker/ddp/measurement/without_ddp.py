"""Counts and times the iterations of a script without a DDP model, as with FSDP or a manual all-reduce.

An iteration ends with an optimizer's step, if the rank has started a collective since its first backward
pass, or has sent or received a tensor at any time in the iteration, as in a pipeline. In a script without an
optimizer, it ends before the next forward pass. Nothing here changes what is trained.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from backupsync_startup.import_callbacks import after_import
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from backupsync import reasons
from backupsync.ddp.decisions import WARM_UP
from backupsync.reasons import Remark
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.ddp.connection import observation_failed
from backupsync_worker.ddp.graph import count_collectives, is_inside_backward, tensors_in
from backupsync_worker.ddp.reporter import Reporter

OBSERVATION_ERRORS: Final = (
    ArithmeticError,
    AttributeError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""If our own timing code raises one of these, it ends the timing, and must not reach the script."""
_MAX_PASSES: Final = 256
"""After this many backward passes without a step, the optimizer is taken to bypass torch's hooks."""
_UNSEEN_WAITS: Final = Remark(
    reasons.OBSERVATION_LIMITED,
    "the ranks wait for each other where that cannot be timed, as in compiled collectives, so "
    "their waiting counts as computing, and a slow rank is not found",
    "training and the detection of hangs are not affected; compare the ranks with torch.profiler",
)
_STEPS_BEFORE_TIMING: Final = 2
"""One step is not enough, since torch's distributed checkpoints take one to create the optimizer's state.
These first steps are later reported as iterations too, but without their times."""


class _Hook(partial[None]):
    """A timing hook that is pickled as a no-op, since an interrupted script may save its model with it."""

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (nullcontext(), "__exit__")


class StepObserver:
    """Reports each iteration of a script without a DDP model as one pass, after calling `on_iteration`."""

    def __init__(self, reporter: Reporter, on_iteration: Callable[[], None]) -> None:
        self._reporter = reporter
        self._host = reporter.host
        self._on_iteration = on_iteration
        self._step_hook = ExitStack()
        self._forward_hook = ExitStack()
        self._return_hook = ExitStack()
        self._device = torch.device("cpu")
        self._active = False
        self._stopped = False
        self._has_optimizer = False
        """Whether the script has an optimizer whose steps can be seen, and so end the iterations."""
        self._stepped = False
        self._compiled = False
        self._stepped_in_compiled_code = False
        self._loss: Tensor | None = None
        self._collectives: int | None = None  # before the iteration's first backward pass
        self._passes = 0
        self._fetches = 0
        """The batches fetched since a forward pass without a backward pass. Several show an evaluation."""
        self.messages = 0
        """The script's point-to-point sends and receives, which NCCL does not count as collectives."""
        self._messages_before = 0

    def backward(self, loss: Tensor, compute: Callable[[], None]) -> None:
        """Time `compute`, and add a plain scalar `loss` to the iteration's loss."""
        if not self._stopped:
            with self._guarded():
                self._before_backward(loss)
        try:
            compute()
        finally:
            if self._active:
                with self._guarded():
                    self._after_backward()

    def before_loader_start(self) -> None:
        """End the iteration if it is due, so that the loader's start counts towards the next one."""
        if self._active:
            with self._guarded():
                self.end_if_due()

    def before_fetch(self) -> None:
        """End the iteration if it is due. Fetches without a backward pass between them are an evaluation."""
        if self._active:
            with self._guarded():
                self.end_if_due()
                if self._host.phase != "forward":
                    return
                self._fetches += 1
                if self._fetches > 1:  # it was an evaluation
                    self._reporter.discard_forward()
                    self._await_forward()

    def after_fetch(self, batch: object) -> None:
        """Begin the forward pass in a compiled script, which must not see the global forward hook."""
        if self._active and self._compiled and self._host.phase == "other":
            with self._guarded():
                self._begin_forward()
                self._reporter.add_inputs(tensors_in(batch))

    def end_if_due(self) -> None:
        """End the iteration if the script has no optimizer, or one that is compiled or bypasses the hooks."""
        due = self._stepped_in_compiled_code or not self._has_optimizer
        if self._active and due and self._host.phase == "other":
            self._stepped_in_compiled_code = False
            self._end()

    def report_iteration(self, loss: Tensor | None) -> None:
        """Report all the time since the previous iteration as one pass."""
        self._reporter.switch("other")
        self._on_iteration()
        if self._reporter.iteration == WARM_UP and not self._reporter.has_waited and not _is_only_rank():
            self._reporter.connection.warn(_UNSEEN_WAITS)
        self._reporter.end_pass(loss, last=True, skipped=False, skippable=False, ddp=False)

    def stop(self) -> None:
        """Stop timing iterations for good and remove the hooks, as when the script runs a DDP model."""
        if self._active:
            self._reporter.discard_forward()
            self._step_hook.close()
            self._forward_hook.close()
        self._active = False
        self._stopped = True

    @contextmanager
    def _guarded(self) -> Iterator[None]:
        try:
            yield
        except OBSERVATION_ERRORS as error:
            self._active = False
            self._stopped = True
            self._host.phase = "waiting"
            self._forward_hook.close()
            self._reporter.connection.warn(observation_failed("iterations", error))

    def _before_backward(self, loss: Tensor) -> None:
        if not self._active:
            self._has_optimizer = has_instances(Optimizer)
            self._active = True
            hook = Patch.DDP_STEPS.add_hook(register_optimizer_step_post_hook, self._on_step)
            self._step_hook.callback(hook.remove)
            after_import("torch.export._trace", self._patch_export)
        self._device = loss.device
        self._return_hook.close()
        self._forward_hook.close()
        if self._host.phase != "forward":
            self._begin_forward()
        if not self._passes:
            self._collectives = count_collectives()
            self._loss = None
        if type(loss) is Tensor and not loss.dim():
            self._loss = loss.detach() + (0 if self._loss is None else self._loss)
        self._passes += 1
        self._fetches = 0
        self._reporter.switch("backward")

    def _after_backward(self) -> None:
        self._reporter.switch("other")
        if not self._stepped and self._passes >= _MAX_PASSES:
            self._has_optimizer = False
        if self._reporter.iteration:
            self._await_forward()

    def _await_forward(self) -> None:
        self._forward_hook.close()
        dynamo_counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
        self._compiled = bool(dynamo_counters.get("stats"))
        if not self._compiled:
            hook = Patch.DDP_STEPS.add_hook(register_module_forward_pre_hook, self._on_module)
            self._forward_hook.callback(hook.remove)

    def _patch_export(self, module: Any) -> None:
        """Make `torch.export._trace` first remove our global forward hook, which fails a strict export."""

        def export(original: Function, /, *args: Any, **kwargs: Any) -> Any:
            self._forward_hook.close()
            return original(*args, **kwargs)

        if hasattr(module, "_export"):
            Patch.DDP_STEPS.wrap(module, "_export", around(export))

    def _on_module(self, module: nn.Module, inputs: Any) -> None:
        """The global hook that begins the forward pass. It removes itself once a module gets a tensor."""
        if torch.compiler.is_compiling() or not torch.is_grad_enabled() or not self._in_training_thread():
            return
        with self._guarded():
            if torch.jit.is_tracing():  # type: ignore[no-untyped-call, attr-defined]
                return
            if self._host.phase == "other" and _is_being_trained(module):
                self._reporter.note_model(module)
                self._begin_forward()
                if not isinstance(module, torch.jit.ScriptModule):
                    hook = module.register_forward_hook(_Hook(self._on_return))
                    self._return_hook.callback(hook.remove)
            if self._host.phase == "forward" and (tensors := tensors_in(inputs)):
                self._reporter.add_inputs(tensors)
                self._forward_hook.close()

    def _on_return(self, *_: object) -> None:
        self._return_hook.close()
        if self._host.phase == "forward" and self._in_training_thread():
            self._reporter.switch("forward")
            self._reporter.set_after_model(True)

    def _on_step(self, *_: object) -> None:
        if torch.compiler.is_compiling():  # the compiled code repeats these assignments in every step
            self._stepped = True
            self._stepped_in_compiled_code = True
        elif self._host.phase == "backward":  # an optimizer for each parameter
            self._has_optimizer = False
        elif self._in_training_thread():
            self._stepped = True
            self._has_optimizer = True
            with self._guarded():
                self._end()
                if self._reporter.iteration:
                    self._await_forward()

    def _in_training_thread(self) -> bool:
        return self._active and not self._host.in_loader and self._reporter.is_timed()

    def _begin_forward(self) -> None:
        self.end_if_due()
        self._reporter.before_forward(self._device, "")

    def _end(self) -> None:
        if not self._passes:
            return
        had_collective = self._collectives is None or self._collectives != count_collectives()
        if not (had_collective or self.messages > self._messages_before or _is_only_rank()):
            return
        self._messages_before = self.messages
        self._passes = 0
        self.report_iteration(self._loss)


class UnseenBackwardObserver:
    """Times iterations by the optimizer's steps, in a script that bypasses `torch.autograd.backward`.

    Megatron-LM calls the autograd engine directly, and other scripts use `torch.autograd.grad`. An iteration
    then lasts from one step of an optimizer to its next, if the rank has communicated in between. Apart from
    data loaders and collectives, all of it is timed as a backward pass, the only phase in which the
    collectives of torch's autograd threads are timed too.

    It reports them through `steps`, until a backward pass or a DDP model is seen. `on_training` is called
    once, with the device on which the script trains. `on_step` follows each optimizer's step until `stop`.
    """

    def __init__(
        self,
        reporter: Reporter,
        steps: StepObserver,
        on_training: Callable[[torch.device], None],
        on_step: Callable[[], None],
    ) -> None:
        self._reporter = reporter
        self._steps = steps
        self._on_training = on_training
        self._after_step = on_step
        self._step_hook = ExitStack()
        self._device = torch.device("cpu")
        self._has_failed = False
        self._at_last_step: WeakKeyDictionary[Optimizer, tuple[int | None, int]] = WeakKeyDictionary()
        self._is_timing = False
        self._counted_optimizers: WeakSet[Optimizer] = WeakSet()
        """The optimizer whose steps end iterations, once one is chosen. The set lets it be freed."""

    def install(self) -> None:
        """Hook the `step()` of all optimizers, to time a script that bypasses `torch.autograd.backward`."""
        hook = Patch.DDP_STEPS.add_hook(register_optimizer_step_post_hook, self._on_step)
        self._step_hook.callback(hook.remove)

    def stop(self) -> None:
        """Stop for good. Do not call this from an optimizer's hook, while torch iterates over the hooks."""
        self._step_hook.close()
        if self._is_timing:
            self._is_timing = False
            self._reporter.discard_forward()

    def after_fetch(self, batch: object) -> None:
        """Count a data loader's batch as input of the iteration, unless it is for an evaluation."""
        if self._is_timing and torch.is_grad_enabled():
            self._reporter.add_inputs(tensors_in(batch))

    def _on_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or self._has_failed:
            return
        self._after_step()
        try:
            if self._record_step(optimizer):
                self._report_iteration(optimizer)
        except OBSERVATION_ERRORS as error:
            self._has_failed = True
            self._is_timing = False
            self._reporter.host.phase = "other"
            self._reporter.connection.warn(observation_failed("iterations", error))

    def _record_step(self, optimizer: Optimizer) -> bool:
        """Note a step, and return whether it ends an iteration, which needs communication since the last."""
        is_captured = _uses_gpu() and torch.cuda.is_current_stream_capturing()
        if is_captured or is_inside_backward() or not dist.is_initialized():
            return False
        if self._counted_optimizers and optimizer not in self._counted_optimizers:
            return False
        before = self._at_last_step.get(optimizer)
        collectives = count_collectives()
        now = (collectives, self._steps.messages)
        self._at_last_step[optimizer] = now
        if before is None:
            return False
        return now != before or collectives is None or _is_only_rank()

    def _report_iteration(self, optimizer: Optimizer) -> None:
        if not self._is_timing:
            self._is_timing = True
            if _uses_gpu():  # the optimizer's own parameters may be offloaded to the CPU
                self._device = torch.device("cuda", torch.cuda.current_device())
            self._on_training(self._device)
            self._begin_iteration()
        iterations = 1 if self._counted_optimizers else _STEPS_BEFORE_TIMING
        self._counted_optimizers.add(optimizer)
        for _ in range(iterations):
            self._steps.report_iteration(loss=None)
            self._begin_iteration()

    def _begin_iteration(self) -> None:
        self._reporter.before_forward(self._device, "")
        self._reporter.switch("backward")


def _uses_gpu() -> bool:
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]


def _is_only_rank() -> bool:
    return dist.is_initialized() and dist.get_world_size() == 1


def _is_being_trained(module: nn.Module) -> bool:
    return module.training and next(module.parameters(), None) is not None


def has_instances(kind: type[Optimizer]) -> bool:
    """Whether the class or a subclass has an instance. torch marks `step` when it creates the first."""
    return getattr(kind.step, "hooked", False) or any(map(has_instances, kind.__subclasses__()))
