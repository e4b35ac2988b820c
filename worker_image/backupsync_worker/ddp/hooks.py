"""Wraps DDP's forward pass and `torch.autograd.backward`, and computes or skips each backward pass."""

import inspect
import sys
import threading
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch._compile import _disable_dynamo
from torch.nn.parallel import DistributedDataParallel

from backupsync import reasons
from backupsync.ddp.decisions import WARM_UP
from backupsync.run_warnings import Remark
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.ddp.graph import CommunicationCounter, Graph, kind_of
from backupsync_worker.ddp.model import READS_ACTIVATIONS, Model
from backupsync_worker.ddp.reporter import Reporter


class Hooks:
    """The hooks of this process. All ranks call `on_all_reduce` after DDP's, so it may use collectives."""

    def __init__(self, reporter: Reporter, on_all_reduce: Callable[[Any], None] = lambda _: None) -> None:
        self.reporter, self._on_all_reduce = reporter, on_all_reduce
        self.used = False
        """Whether the script has run a DDP model."""
        self._models: WeakKeyDictionary[DistributedDataParallel, Model] = WeakKeyDictionary()
        self._thread: int | None = None
        """The thread of the last DDP forward pass with gradients."""
        self._in_backward = self._observing = self._reads_activations = False
        self._nested: list[Tensor] | None = None
        self._activation_hooks: dict[Hashable, str] = {}
        """Those registered since the last backward pass, which its graph does not show."""
        self._skippable = True
        self._unscaled: Tensor | None = None
        self._gradient_watch = ExitStack()

    def install(self) -> None:
        """Patch torch."""
        Patch.DDP_SKIPPING.wrap(DistributedDataParallel, "_pre_forward", _uncompiled(self._pre_forward))
        Patch.DDP_SKIPPING.wrap(DistributedDataParallel, "_post_forward", _uncompiled(self._post_forward))
        Patch.DDP_SKIPPING.wrap(torch.autograd, "backward", _uncompiled(self._backward))
        Patch.DDP_OBSERVATION.wrap(torch.amp.grad_scaler.GradScaler, "scale", _uncompiled(self._scale_loss))
        Patch.DDP_OBSERVATION.wrap(Tensor, "register_hook", _uncompiled(self._register_hook))
        Patch.DDP_OBSERVATION.wrap(Tensor, "retain_grad", _uncompiled(self._retain_grad))

    def _pre_forward(self, original: Function, ddp: Any, /, *args: Any, **kwargs: Any) -> Any:
        self.used = True
        self._gradient_watch.close()
        if self._in_backward or not torch.is_grad_enabled() or not self._supports(ddp):
            return original(ddp, *args, **kwargs)
        self._thread = threading.get_native_id()
        self.reporter.before_forward(ddp.device)
        result = original(ddp, *args, **kwargs)
        inputs = _tensors((args, kwargs))
        if (model := self._models.get(ddp)) is None:
            model = self._models[ddp] = Model(ddp)
        if problem := model.on_forward():
            self._report(problem)
        self.reporter.begin_forward(next((one.size(0) for one in inputs if one.dim()), 0))
        return result

    def _supports(self, ddp: Any) -> bool:
        if ddp._use_python_reducer or ddp._delay_all_reduce_all_params:
            self._warn("the model does not use DDP's standard reducer")
        elif ddp.device.type not in ("cpu", "cuda"):
            self._warn(f"the model is on {ddp.device.type}, and only cpu and cuda are supported")
        elif ddp.device.type == "cuda" and torch.cuda.is_current_stream_capturing():
            self._warn("the training step is captured in a CUDA graph")
        else:
            return True
        return False

    def _post_forward(self, original: Function, ddp: Any, output: Any) -> Any:
        if torch.is_grad_enabled() and (model := self._models.get(ddp)):
            self.reporter.end_forward()
            model.after_forward()
        return original(ddp, output)

    def _scale_loss(self, original: Function, scaler: Any, outputs: Any) -> Any:
        self._unscaled = outputs.detach() if isinstance(outputs, Tensor) else None
        return original(scaler, outputs)

    def _register_hook(self, original: Function, tensor: Tensor, hook: Function) -> Any:
        if not tensor.is_leaf:
            self._reads_activations |= _reads_argument(hook)
            self._activation_hooks[kind_of(hook)] = "a hook"
        return original(tensor, hook)

    def _retain_grad(self, original: Function, tensor: Tensor) -> None:
        self._reads_activations |= not tensor.is_leaf
        original(tensor)

    def _backward(self, original: Function, tensors: Any, *args: Any, **kwargs: Any) -> None:
        roots, compute = _tensors(tensors), partial(original, tensors, *args, **kwargs)
        if self._observing and torch._C._current_graph_task_id() != -1:  # reentrant checkpointing
            hidden = [leaf for leaf in Graph(roots).leaves if isinstance(leaf, nn.Parameter)]
            self._nested = [*(self._nested or ()), *hidden]
        ours = roots and not self._in_backward and threading.get_native_id() == self._thread
        # This also keeps a discarded DDP model from being collected during the pass.
        pending = {ddp: model for ddp, model in self._models.items() if model.pending} if ours else {}
        if not (models := list(pending.values())):
            compute()
            return
        self._gradient_watch.close()
        options = [*args[1:], *(value for name, value in kwargs.items() if name != "grad_tensors")]
        plain = all(option is None or option is False for option in options)
        self._in_backward = True
        try:
            skipped = self._compute_or_skip(models, roots, compute, original if plain else None)
            self._finish(models, roots[0] if self._unscaled is None else self._unscaled, skipped)
        finally:
            self._in_backward = self._observing = self._reads_activations = False
            self._unscaled = self._nested = None
            self._activation_hooks.clear()

    def _compute_or_skip(
        self, models: list[Model], roots: list[Tensor], compute: Callable[[], None], backward: Function | None
    ) -> Model | None:
        """Return the model whose pass was skipped. `backward` is None if the script has set its options."""
        for model in models:
            self._warn(model.before_backward())
        permitted = self.reporter.may_skip()
        early = any(model.inspections[model.synchronizes] < WARM_UP for model in models)
        if not (permitted or early):
            self._run(roots, compute)
            return None
        graph = Graph(roots)
        graph.custom |= self._activation_hooks
        for model in models:
            model.inspections[model.synchronizes] += 1
        reached = next((model for model in models if model.is_in(graph)), None)
        if reached is None or not self._is_safe(reached, graph, plain=backward is not None):
            self._run(roots, compute)
        elif permitted and backward and reached.warmed_up and not reached.unobserved(graph):
            reached.skip(graph, lambda loss: self._run([loss], partial(backward, loss), skipped=True))
            return reached
        else:
            self._observe(reached, graph, partial(self._run, roots, compute))
        return None

    def _is_safe(self, model: Model, graph: Graph, *, plain: bool) -> bool:
        if not plain:
            problem = "the script calls backward with retain_graph, create_graph or inputs"
        else:
            problem = READS_ACTIVATIONS if self._reads_activations else model.problem(graph)
        self._skippable = True
        self._warn(problem)
        return not problem

    def _observe(self, model: Model, graph: Graph, compute: Callable[[], None]) -> None:
        """Compute a pass, and find out whether another rank would have noticed if it had been skipped."""
        new = model.unobserved(graph) if model.warmed_up else []
        self._observing, counter = True, CommunicationCounter()
        with counter.counting(model.parameters):
            compute()
        problem = model.observe(graph, self._nested, communicated=counter.count > 0)
        self._warn(problem)
        if new and not problem:
            fact = f"a late rank computed its backward pass, because {new[0]} was new in its graph"
            remedy = "no action is needed, unless the script defines or compiles a function in every step"
            self.reporter.connection.warn(Remark(reasons.GRAPH_CHANGED, fact, remedy))

    def _run(self, roots: list[Tensor], backward: Callable[[], None], *, skipped: bool = False) -> None:
        """Run a backward pass. The engine calls our callback before DDP's, which waits for other ranks."""
        engine: Any = torch.autograd.Variable._execution_engine
        end, node = partial(self.reporter.end_backward, skipped=skipped), roots[0].grad_fn
        handle = node.register_prehook(lambda _: engine.queue_callback(end)) if node else None
        try:
            backward()
        finally:
            if handle is not None:
                handle.remove()

    def _finish(self, models: list[Model], loss: Tensor, skipped: Model | None) -> None:
        reduced = [model for model in models if model.after_backward(skipped=model is skipped)]
        for model in reduced:
            if model.spans_all_ranks:
                self._on_all_reduce(model.ddp)
        if not all(model.pending for model in models):
            self.reporter.end_pass(loss, last=bool(reduced), skipped=bool(skipped), skippable=self._skippable)
            if not reduced:
                self._watch_gradients()

    def _watch_gradients(self) -> None:
        """Notice reads of `Parameter.grad` between the micro-batches of an iteration."""
        grad: Any = Tensor.grad

        def read(parameter: Tensor) -> Any:
            if sys._getframe(1).f_code.co_name != "zero_grad":
                for model in self._models.values():
                    model.on_gradient_read(parameter)
            return grad.__get__(parameter)

        watched = property(read, grad.__set__, grad.__delete__)
        self._gradient_watch.push(Patch.DDP_OBSERVATION.replace(nn.Parameter, "grad", watched))

    def _warn(self, problem: str) -> None:
        if problem:
            self._skippable = False
            self._report(problem)

    def _report(self, problem: str) -> None:
        fact = f"backward passes are computed even by a late rank, because {problem}"
        remedy = "training is correct, but these passes wait for slow workers, as in plain DDP"
        self.reporter.connection.warn(Remark(reasons.SKIPPING_UNSAFE, fact, remedy))


def _uncompiled(hook: Function) -> Callable[[Function], Function]:
    """Like `around`, but hidden from torch.compile."""
    return lambda original: _disable_dynamo(around(hook)(original))


def _reads_argument(hook: Function) -> bool:
    """Whether a hook may use its gradient. By convention, an unused parameter begins with an underscore."""
    try:
        return not next(iter(inspect.signature(hook).parameters), "").startswith("_")
    except (TypeError, ValueError):
        return True


def _tensors(value: Any, depth: int = 4) -> list[Tensor]:
    if isinstance(value, Tensor):
        return [value]
    parts: Sequence[Any] = value if isinstance(value, list | tuple) else ()
    if isinstance(value, Mapping):
        parts = list(value.values())
    return [one for part in parts for one in _tensors(part, depth - 1)] if depth else []
