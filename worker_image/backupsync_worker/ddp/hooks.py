"""Wraps DDP's forward pass and `torch.autograd.backward`, and computes or skips each backward pass.

`_compute_or_skip` is the center. It skips a pass only if the aggregator permits that, its data is shuffled,
the graph shows no reason against it, and a computed pass of the same kind has been observed. The other hooks
time the rank, or notice uses of the gradients that the graph does not show. The list of patches is frozen
(ADR 0050).
"""

import gc
import sys
import threading
from collections.abc import Callable, Hashable
from contextlib import ExitStack
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data.dataloader import DataLoader, _BaseDataLoaderIter, _MultiProcessingDataLoaderIter

from backupsync import reasons
from backupsync.ddp.decisions import WARM_UP
from backupsync.reasons import Remark
from backupsync.runtime.patches import Function, Patch, around
from backupsync.runtime.signatures import signature_of
from backupsync_worker.ddp.graph import (
    CommunicationCounter,
    Graph,
    is_inside_backward,
    kind_of,
    script_line,
    tensors_in,
)
from backupsync_worker.ddp.measurement.loader_hooks import LoaderHooks
from backupsync_worker.ddp.measurement.without_ddp import StepObserver, UnseenBackwardObserver
from backupsync_worker.ddp.model import READS_ACTIVATIONS, Model, Problem
from backupsync_worker.ddp.reporter import Reporter
from backupsync_worker.ddp.separate_copies import SeparateCopyCheck
from backupsync_worker.ddp.stopping.step_ends import StepEnds
from backupsync_worker.ddp.training_data import TrainingData, Verdict

_REINSPECT_EVERY: Final = 20
"""Once in this many iterations, a graph that was found unsafe to skip is inspected again."""
_COLLECTIVES: Final = (
    "allreduce",
    "allreduce_coalesced",
    "reduce",
    "broadcast",
    "barrier",
    "monitored_barrier",
    "allgather",
    "allgather_coalesced",
    "allgather_into_tensor_coalesced",
    "_allgather_base",
    "all_gather_single",
    "all_gather_single_coalesced",
    "gather",
    "gather_into_tensor",
    "gather_single",
    "scatter",
    "reduce_scatter",
    "reduce_scatter_tensor_coalesced",
    "_reduce_scatter_base",
    "reduce_scatter_single",
    "reduce_scatter_single_coalesced",
    "alltoall",
    "alltoall_base",
    "all_to_all_single",
    "_end_coalescing",
)
"""The methods of `ProcessGroup` that start a collective, in any supported version of torch."""
_MESSAGES: Final = ("send", "recv", "recv_anysource")
_OPTIONS: Final = Problem(
    "the script calls backward with retain_graph, create_graph or inputs",
    "add up the losses, and call backward once without these options",
)
_OTHER_REDUCER: Final = Problem(
    "the model does not use DDP's standard reducer",
    'use neither optimize_ddp="python_reducer" nor delay_all_reduce_named_params for all parameters',
)


class Hooks:
    """Patches torch in one rank to time each backward pass, and to skip it if the aggregator permits that.

    `start.py` creates one per process and calls `install`. The patches run on whichever thread calls torch,
    but only the training thread's passes count. All ranks must run the same collectives in the same order,
    whether they skip or not.

    The constructor takes four callbacks. `agree` is called after each all-reduce of a DDP model until it says
    whether all ranks have these hooks. Only then do the hooks add collectives. All ranks call `on_all_reduce`
    after the same all-reduces of DDP, so it may use collectives too. Until the script runs a DDP model,
    `on_plain_backward` follows each backward pass, and `on_plain_iteration` each iteration. The latter also
    follows an all-reduce that some ranks may miss.
    """

    def __init__(
        self,
        reporter: Reporter,
        on_all_reduce: Callable[[Any], None] = lambda _: None,
        agree: Callable[[Any], bool | None] = lambda _: True,
        on_plain_backward: Callable[[], None] = lambda: None,
        on_plain_iteration: Callable[[], None] = lambda: None,
    ) -> None:
        self.reporter = reporter
        self._on_all_reduce = on_all_reduce
        self._agree = agree
        self._on_plain_backward = on_plain_backward
        self._on_plain_iteration = on_plain_iteration
        self.step_ends: StepEnds | None = None
        self.separate_copy: SeparateCopyCheck | None = None
        self.has_run_ddp_model = False
        self.uses_balance = False  # which rules out skipping
        self._models: WeakKeyDictionary[DistributedDataParallel, Model] = WeakKeyDictionary()
        self.steps = StepObserver(reporter, on_plain_iteration)
        self._unseen_backward = UnseenBackwardObserver(
            reporter, self.steps, self._time_without_ddp, self._after_optimizer_step
        )
        self.training_data = TrainingData(reporter)
        self._loaders = LoaderHooks(
            reporter, self.steps, self._unseen_backward, self.training_data, lambda: self.uses_balance
        )
        self._in_backward = False
        self._observing = False
        self._activation_reading_line = ""
        """Where the script has asked for an activation's gradient since the last backward pass, if it has."""
        self._nested: list[Tensor] | None = None
        """The parameters that nested backward passes have reached, as with reentrant checkpointing."""
        self._activation_hooks: dict[Hashable, str] = {}
        """The kinds of hook on activations since the last backward pass, which the graph does not show."""
        self._unscaled: Tensor | None = None
        """The loss before a `GradScaler` scaled it, which is the one to report."""
        self._gradient_watch = ExitStack()
        self._patches = ExitStack()
        self._times_loading = False
        self._times_streams = False
        self._times_synchronizing = False

    def install(self) -> None:
        """Patch DDP's forward pass, `torch.autograd.backward`, the data loaders and the collectives."""
        for patch, owner, name, hook in (
            (Patch.DDP_SKIPPING, DistributedDataParallel, "_pre_forward", self._pre_forward),
            (Patch.DDP_SKIPPING, DistributedDataParallel, "_post_forward", self._post_forward),
            (Patch.DDP_SKIPPING, torch.autograd, "backward", self._backward),
            (Patch.DDP_STEPS, _BaseDataLoaderIter, "__next__", self._loaders.fetch),
            (Patch.DDP_OBSERVATION, torch.autograd, "_engine_run_backward", self._run_engine),
            (Patch.DDP_OBSERVATION, torch.amp.grad_scaler.GradScaler, "scale", self._scale_loss),
            (Patch.DDP_OBSERVATION, Tensor, "register_hook", self._register_hook),
            (Patch.DDP_OBSERVATION, Tensor, "retain_grad", self._retain_grad),
            (Patch.DDP_OBSERVATION, dist.Work, "wait", self._collective),
            (Patch.DDP_OBSERVATION, Join, "__exit__", self._collective),
            (Patch.DDP_OBSERVATION, DistributedDataParallel, "_match_all_reduce_for_bwd_pass", self._joined),
            *(
                (Patch.DDP_OBSERVATION, dist.ProcessGroup, name, self._collective)
                for name in _COLLECTIVES
                if hasattr(dist.ProcessGroup, name)
            ),
            *((Patch.DDP_OBSERVATION, dist.ProcessGroup, name, self._message) for name in _MESSAGES),
        ):
            self._patches.push(patch.wrap(owner, name, _uncompiled(hook)))
        self._unseen_backward.install()
        self._patches.callback(self._unseen_backward.stop)
        Patch.DDP_SKIPPING.wrap(
            DistributedDataParallel, "_register_accum_grad_hook", around(self._use_python_reducer)
        )
        if getattr(sys.modules.get("torch._dynamo.config"), "optimize_ddp", "") == "python_reducer":
            self._uninstall()

    def remove(self) -> None:
        """Undo `install`, even if it failed halfway. Only the patch that detects the Python reducer stays."""
        self._patches.close()

    def _use_python_reducer(self, original: Function, ddp: Any) -> None:
        original(ddp)
        self._uninstall()

    def _uninstall(self) -> None:
        """Give up under DDP's Python reducer, where the hooks would break torch.compile's graph."""
        self.has_run_ddp_model = True
        self.separate_copy = None
        self.steps.stop()
        self._patches.close()
        self._report(_OTHER_REDUCER)

    def _look_for_group(self, exchanged: object) -> None:
        if self.separate_copy is not None:
            self.separate_copy.look_for_group(exchanged)

    def _after_optimizer_step(self) -> None:
        if self.separate_copy is not None:
            self.separate_copy.after_optimizer_step()

    def _pre_forward(self, original: Function, ddp: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not self.has_run_ddp_model:
            self._look_for_group(list(ddp.parameters()))
        self.has_run_ddp_model = True
        self.steps.stop()
        self._unseen_backward.stop()
        self._gradient_watch.close()
        if self._in_backward or not torch.is_grad_enabled() or not self._check_support(ddp):
            return original(ddp, *args, **kwargs)
        buffers = ddp.named_module_buffers if ddp.will_sync_module_buffers() else ()
        first_buffer = next(iter(buffers), "")
        self.reporter.before_forward(ddp.device, first_buffer[:200])
        result = original(ddp, *args, **kwargs)
        model = self._models.get(ddp)
        if model is None:
            model = Model(ddp, self._agree)
            self._models[ddp] = model
        self._report(model.on_forward())
        self.reporter.note_model(ddp)
        self.reporter.begin_forward(tensors_in((args, kwargs)))
        self._time_host()
        return result

    def _time_host(self) -> None:
        if self._times_loading:
            return
        self._times_loading = True
        Patch.DDP_STEPS.wrap(DataLoader, "__iter__", _uncompiled(self._loaders.start))
        Patch.DDP_STEPS.wrap(_MultiProcessingDataLoaderIter, "_reset", _uncompiled(self._loaders.reset))
        Patch.DDP_STEPS.add_hook(gc.callbacks.append, self.reporter.host.on_gc)
        if self.has_run_ddp_model:
            return
        functional = sys.modules.get("torch.distributed._functional_collectives")  # DTensor uses them
        owner = getattr(functional, "AsyncCollectiveTensor", None)
        for name in ("wait", "trigger_wait"):
            if hasattr(owner, name):
                Patch.DDP_STEPS.wrap(owner, name, _uncompiled(self._collective))

    def _check_support(self, ddp: Any) -> bool:
        if ddp._use_python_reducer or ddp._delay_all_reduce_all_params:
            self._report(_OTHER_REDUCER)
        elif ddp.device.type not in ("cpu", "cuda"):
            self._report(Problem(f"the model is on {ddp.device.type}", "train on cpu or cuda"))
        elif ddp.device.type == "cuda" and torch.cuda.is_current_stream_capturing():
            self._report(Problem("the training step is captured in a CUDA graph", "capture only the module"))
        else:
            return True
        return False

    def _post_forward(self, original: Function, ddp: Any, output: Any) -> Any:
        if torch.is_grad_enabled() and (model := self._models.get(ddp)):
            self.reporter.end_forward()
            model.after_forward()
        return original(ddp, output)

    def _collective(self, original: Function, /, *args: Any, **kwargs: Any) -> Any:
        """Time a collective or the wait for one. `heartbeat.py` looks for this method's name in stacks."""
        self._look_for_group(args)
        if self.reporter.is_timed():
            result = self.reporter.collective(partial(original, *args, **kwargs))
            if self.reporter.uses_other_stream and not self._times_synchronizing:
                self._time_synchronizing()
        else:
            result = original(*args, **kwargs)
        self.reporter.host.progress.operations += 1
        return result

    def _time_synchronizing(self) -> None:
        """Time the host's waits for the GPU, which is how DeepSpeed's `overlap_comm` awaits collectives."""
        self._times_synchronizing = True
        for owner, name in (
            (torch._C, "_cuda_synchronize"),
            (torch._C, "_accelerator_synchronizeDevice"),
            (torch.cuda.Stream, "synchronize"),
            (torch.cuda.Event, "synchronize"),
        ):
            if hasattr(owner, name):
                Patch.DDP_SYNCHRONIZING.wrap(owner, name, _uncompiled(self._synchronize))

    def _synchronize(self, original: Function, /, *args: Any) -> Any:
        return self.reporter.synchronize(partial(original, *args))

    def _message(self, original: Function, /, *args: Any, **kwargs: Any) -> Any:
        self.steps.messages += 1
        return self._collective(original, *args, **kwargs)

    def _joined(self, original: Function, ddp: Any) -> None:
        original(ddp)
        self.reporter.count_joined_iteration()
        self.reporter.host.progress.has_joined = True
        if self.step_ends is not None:
            self.step_ends.after_joined_iteration()

    def _scale_loss(self, original: Function, scaler: Any, outputs: Any) -> Any:
        self._unscaled = outputs.detach() if isinstance(outputs, Tensor) else None
        return original(scaler, outputs)

    def _register_hook(self, original: Function, tensor: Tensor, hook: Function) -> Any:
        if not tensor.is_leaf:
            if not self._activation_reading_line and _reads_argument(hook):
                self._activation_reading_line = script_line()
            self._activation_hooks[kind_of(hook)] = "a hook"
        return original(tensor, hook)

    def _retain_grad(self, original: Function, tensor: Tensor) -> None:
        if not (tensor.is_leaf or self._activation_reading_line):
            self._activation_reading_line = script_line()
        original(tensor)

    def _run_engine(self, original: Function, /, *args: Any, **kwargs: Any) -> Any:
        """Run autograd and count that as progress. Both `backward` and `torch.autograd.grad` come here."""
        gradients = original(*args, **kwargs)
        self.reporter.host.progress.operations += 1
        if self.separate_copy is not None:
            self.separate_copy.after_gradients(args, gradients)
        return gradients

    def _backward(self, original: Function, /, *args: Any, **kwargs: Any) -> None:
        self._observe_backward(original, *args, **kwargs)
        if self.step_ends is not None:
            self.step_ends.after_backward()

    def _observe_backward(self, original: Function, tensors: Any, *args: Any, **kwargs: Any) -> None:
        is_nested = is_inside_backward()
        if not is_nested:
            self.reporter.host.progress.count_backward()
        self.reporter.count_backward()
        roots = tensors_in(tensors)
        compute = partial(original, tensors, *args, **kwargs)
        if self._observing and is_nested:  # reentrant checkpointing
            hidden = [leaf for leaf in Graph(roots).leaves if isinstance(leaf, nn.Parameter)]
            self._nested = [*(self._nested or ()), *hidden]

        pending = {}  # this also keeps a discarded DDP model from being collected during the pass
        if roots and not self._in_backward and threading.get_native_id() == self.reporter.thread:
            pending = {ddp: model for ddp, model in self._models.items() if model.pending}
        if not pending:
            if self.has_run_ddp_model or is_nested:
                compute()
            else:
                self._backward_without_ddp(roots, compute)
            return

        self._gradient_watch.close()
        models = list(pending.values())
        backward = original if _are_default_options(args, kwargs) else None
        data = self.training_data.verdict()
        self._in_backward = True
        try:
            skipped = self._compute_or_skip(models, roots, compute, backward, is_fair=data.is_fair)
            loss = roots[0] if self._unscaled is None else self._unscaled
            self._finish(models, loss, skipped, data)
        finally:
            self._in_backward = False
            self._observing = False
            self._activation_reading_line = ""
            self._unscaled = None
            self._nested = None
            self._activation_hooks.clear()
            self.reporter.resume()

    def _backward_without_ddp(self, roots: list[Tensor], compute: Callable[[], None]) -> None:
        unscaled = self._unscaled
        self._unscaled = None
        self._activation_hooks.clear()
        on_gpu = bool(roots) and roots[0].is_cuda
        if not (roots and dist.is_initialized()) or (on_gpu and torch.cuda.is_current_stream_capturing()):
            compute()
        else:
            self._unseen_backward.stop()
            self._time_without_ddp(roots[0].device)
            self.steps.backward(roots[0] if unscaled is None else unscaled, compute)
        self._on_plain_backward()

    def _time_without_ddp(self, device: torch.device) -> None:
        self._time_host()
        if device.type == "cuda" and not self._times_streams:  # FSDP waits for the streams of its collectives
            self._times_streams = True
            Patch.DDP_STEPS.wrap(torch.cuda.Stream, "wait_event", _uncompiled(self._wait_for_stream))

    def _wait_for_stream(self, original: Function, stream: Any, event: Any) -> Any:
        if self.has_run_ddp_model or stream != self.reporter.stream:
            return original(stream, event)
        return self._collective(original, stream, event)

    def _compute_or_skip(
        self,
        models: list[Model],
        roots: list[Tensor],
        compute: Callable[[], None],
        backward: Function | None,
        *,
        is_fair: bool,
    ) -> Model | None:
        """Run the backward pass with `compute` and return None, or skip it and return its model.

        `backward` is the unpatched `torch.autograd.backward`, or None if the script has passed options such
        as `retain_graph`. `is_fair` says whether the pass's data allows skipping it.
        """
        for model in models:
            if problem := model.before_backward():
                self._mark(model, problem)
        permitted = self.reporter.request_skip() and is_fair
        if self.uses_balance or not (permitted or self._needs_inspection(models)):
            self._run(roots, compute)
            return None

        graph = Graph(roots)
        graph.custom |= self._activation_hooks
        for model in models:
            model.inspections[model.synchronizes] += 1
        reached = [model for model in models if model.is_in(graph)]
        if not reached or not self._check_skip_safety(
            reached, graph, has_default_options=backward is not None
        ):
            self._run(roots, compute)
            return None

        model = reached[0]
        if not permitted or backward is None or not model.warmed_up or model.unobserved(graph):
            self._observe(model, graph, partial(self._run, roots, compute))
            return None
        # Scripts rely on DDP to spread a gradient that is not finite to all ranks.
        if not all(root.isfinite().all() for root in roots):
            self._run(roots, compute)
            return None
        model.skip(graph, lambda loss: self._run([loss], partial(backward, loss), skipped=True))
        return model

    def _needs_inspection(self, models: list[Model]) -> bool:
        is_due_again = self.reporter.iteration % _REINSPECT_EVERY == 0
        for model in models:
            if model.inspections[model.synchronizes] < WARM_UP or (is_due_again and model.unsafe):
                return True
        return False

    def _check_skip_safety(self, models: list[Model], graph: Graph, *, has_default_options: bool) -> bool:
        if len(models) > 1:  # this says nothing about their other passes, such as a discriminator's own
            names = " and ".join(type(model.ddp.module).__name__ for model in models)
            cause = f"the loss depends on several DDP models, which wrap {names}"
            self._report(
                Problem(cause, "put these modules into one, and wrap that in DistributedDataParallel")
            )
            return False
        problem: Problem | None
        if not has_default_options:
            problem = _OPTIONS
        elif self._activation_reading_line:
            problem = READS_ACTIVATIONS._replace(line=self._activation_reading_line)
        else:
            problem = models[0].problem(graph)
        self._mark(models[0], problem)
        return not problem

    def _observe(self, model: Model, graph: Graph, compute: Callable[[], None]) -> None:
        new_nodes = model.unobserved(graph) if model.warmed_up else []
        self._observing = True
        counter = CommunicationCounter()
        with counter.counting(model.parameters):
            compute()
        problem = model.observe(graph, self._nested, communicated=counter.count > 0)
        self._mark(model, problem)
        if new_nodes and not problem:
            fact = f"a late rank computed its backward pass, because {new_nodes[0]} was new in its graph"
            remedy = "no action is needed, unless the script defines or compiles a function in every step"
            self.reporter.connection.warn(Remark(reasons.GRAPH_CHANGED, fact, remedy))

    def _run(self, roots: list[Tensor], backward: Callable[[], None], *, skipped: bool = False) -> None:
        """Time `backward` with a callback, which the engine calls before DDP's own waits for other ranks."""
        engine: Any = torch.autograd.Variable._execution_engine
        end = partial(self.reporter.end_backward, skipped=skipped)
        node = roots[0].grad_fn
        handle = node.register_prehook(lambda _: engine.queue_callback(end)) if node else None
        self.reporter.host.phase = "waiting" if skipped else "backward"
        try:
            backward()
        finally:
            if handle is not None:
                handle.remove()

    def _finish(self, models: list[Model], loss: Tensor, skipped: Model | None, data: Verdict) -> None:
        iteration = self.reporter.iteration
        has_backups = self.reporter.connection.has_backups
        reduced = []
        for model in models:
            has_reduced = model.after_backward(iteration, skipped=model is skipped, has_backups=has_backups)
            if has_reduced:
                reduced.append(model)

        agreed_iteration = None
        for model in reduced:
            if model.iteration is not None:
                agreed_iteration = model.iteration
                self._on_all_reduce(model.ddp)
            elif not model.spans_all_ranks:
                self._on_plain_iteration()

        reached = [model for model in models if not model.pending]
        if not reached:
            return
        is_unsafe = len(reached) > 1 or reached[0].synchronizes in reached[0].unsafe
        self.reporter.end_pass(
            loss,
            last=bool(reduced),
            skipped=bool(skipped),
            skippable=data.is_fair and not (self.uses_balance or is_unsafe),
            data_flaw="" if self.uses_balance else data.flaw,
            dataset_length=data.dataset_length,
            iteration=agreed_iteration,
        )
        if not reduced:
            self._watch_gradients()

    def _watch_gradients(self) -> None:
        """Patch `Parameter.grad`, since a read between micro-batches makes skipping unsafe."""
        grad: Any = Tensor.grad

        def read(parameter: Tensor) -> Any:
            caller = sys._getframe(1).f_code.co_name
            if caller != "zero_grad":  # a function of this name is trusted to only clear them (ADR 0050)
                for model in self._models.values():
                    model.on_gradient_read(parameter)
            return grad.__get__(parameter)

        watched = property(read, grad.__set__, grad.__delete__)
        self._gradient_watch.push(Patch.DDP_OBSERVATION.replace(nn.Parameter, "grad", watched))

    def _mark(self, model: Model, problem: Problem | None) -> None:
        if problem:
            model.unsafe.add(model.synchronizes)
        else:
            model.unsafe.discard(model.synchronizes)
        self._report(problem)

    def _report(self, problem: Problem | None) -> None:
        """Warn that passes cannot be skipped, unless the script uses `balance()`, and so never skips."""
        if not problem or (self.uses_balance and self._models):
            return
        line = problem.line or script_line()
        if self.reporter.connection.has_backups:
            fact = f"backward passes are computed even by a late rank, because {problem.cause} ({line})"
            remedy = f"training is correct, but waits for slow workers; to allow skipping, {problem.remedy}"
        else:
            fact = f"backup workers could not skip backward passes, because {problem.cause} ({line})"
            remedy = f"no action is needed while the job has none; to allow skipping, {problem.remedy}"
        self.reporter.connection.warn(Remark(reasons.SKIPPING_UNSAFE, fact, remedy))


def _uncompiled(hook: Function) -> Callable[[Function], Function]:
    """Return a decorator that turns `function(...)` into `hook(function, ...)`, hidden from torch.compile."""
    return lambda original: _disable_dynamo(around(hook)(original))


def _are_default_options(args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether `torch.autograd.backward` gets no option but `grad_tensors`. `args` lacks `tensors`."""
    options = [*args[1:], *(value for name, value in kwargs.items() if name != "grad_tensors")]
    return all(option is None or option is False for option in options)


def _reads_argument(hook: Function) -> bool:
    """Whether a tensor hook may use its gradient. A parameter named with a leading underscore says no."""
    try:
        parameters = signature_of(hook).parameters
    except (TypeError, ValueError):
        return True
    first_name = next(iter(parameters), "")
    return not first_name.startswith("_")
