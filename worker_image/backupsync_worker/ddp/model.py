"""One DDP model: whether its backward pass can be skipped, how, and the mean over the computed passes.

DDP divides the sum of all gradients by the world size. After each of its all-reduces, the ranks also sum how
many passes they had and how many they computed, and scale the gradient by the ratio. The result therefore
never depends on a message from the aggregator.
"""

import weakref
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from contextlib import ExitStack
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from backupsync.ddp.decisions import WARM_UP
from backupsync_worker.ddp.graph import Graph, NoContribution

_AVERAGING_HOOKS: Final = {  # by name, because importing their package prints warnings in some versions
    ("torch.distributed.algorithms.ddp_comm_hooks.default_hooks", name)
    for name in ("allreduce_hook", "fp16_compress_hook", "bf16_compress_hook")
}
_OUTSIDE: Final = "the loss depends on a trainable tensor outside the DDP model, or on several DDP models"
_USES_LOCAL: Final = "the script changes or uses gradients that were computed under no_sync()"
_UNMATCHED: Final = "they follow another backward pass, or run in another thread than their forward pass"
READS_ACTIVATIONS: Final = "the script reads the gradients of activations, with a hook or retain_grad()"


class Model:
    """The state of one `DistributedDataParallel` model in this rank."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self.ddp: Any = weakref.proxy(ddp)
        self.parameters: list[Tensor] = []
        self.pending = False
        """Whether a forward pass is waiting for its backward pass."""
        self.synchronizes = False
        """Whether that forward pass ran outside `no_sync()`."""
        self.inspections: Counter[bool] = Counter()
        """How many graphs were inspected, by `synchronizes`."""
        self._observed: dict[bool, set[Hashable]] = {}
        """The custom nodes of the observed passes, by `synchronizes`."""
        self._observed_problem = ""
        self._reentrant = False
        self._passes = self._computed = 0
        """The passes since the last all-reduce."""
        self._regular = 0
        """Consecutive all-reduces before which the script left the accumulating gradients alone."""
        self._versions: list[tuple[int, int]] = []
        self._leftover: list[Tensor] = []
        """The norms of the gradients that were there before the first pass under `no_sync()`."""
        self._reductions: list[int] = self.ddp.reducer.get_backward_stats()
        """The reducer's timestamps, which change exactly if it runs."""
        self._nodes = range(0)
        """The sequence numbers of the autograd nodes that the last forward pass created."""

    @property
    def spans_all_ranks(self) -> bool:
        """Whether every rank takes part in every all-reduce. All ranks of the model agree on this."""
        return not self.ddp._join_config.enable and self.ddp.process_group.size() == dist.get_world_size()

    @property
    def warmed_up(self) -> bool:
        """Whether enough iterations have shown how the script uses the model."""
        return self._regular >= WARM_UP and self.synchronizes in self._observed

    def on_forward(self) -> str:
        """Note a forward pass with gradients. Returns why an earlier all-reduce went unseen, if one did."""
        if not self.pending:
            self.pending, self.synchronizes = True, False
        self._nodes = range(torch._C._autograd._get_sequence_nr(), 0)
        known, self._reductions = self._reductions, self.ddp.reducer.get_backward_stats()
        if known == self._reductions:
            return ""
        if self._passes:  # that all-reduce included them, and was not scaled
            self._passes = self._computed = self._regular = 0
        return _UNMATCHED

    def after_forward(self) -> None:
        """Note the end of that forward pass."""
        self.synchronizes |= self.ddp.require_backward_grad_sync
        self._nodes = range(self._nodes.start, torch._C._autograd._get_sequence_nr())

    def before_backward(self) -> str:
        """Note the state of the gradients. Returns why passes cannot be skipped, if that shows here."""
        if not self._nodes.stop:  # backward is called inside forward
            self.after_forward()
        self._reductions, problem = self.ddp.reducer.get_backward_stats(), self._observed_problem
        if len(self.parameters) != len(self._reductions):
            self.parameters = [one for one in self.ddp._module_parameters if one.requires_grad]
        if self._passes and self._gradient_versions() != self._versions:
            if self._regular < WARM_UP:
                problem = _USES_LOCAL
            self._regular = 0
            if not any(_norms(self.parameters)):
                self._passes = self._computed = 0
        if not self._passes:
            self._leftover = [] if self.synchronizes else _norms(self.parameters)
        if self._passes or not self.synchronizes:
            self._versions = self._gradient_versions()
        return problem

    def on_gradient_read(self, parameter: Tensor) -> None:
        """Note that the script has read a gradient between two passes. After a skip it would find zeros."""
        if self._passes and not self._observed_problem and any(parameter is one for one in self.parameters):
            reduced = self.ddp.reducer.get_backward_stats() != self._reductions
            self._observed_problem = _UNMATCHED if reduced else _USES_LOCAL

    def is_in(self, graph: Graph) -> bool:
        """Whether the graph reaches the model. Reentrant checkpointing can hide all its parameters."""
        if not set(self.parameters).isdisjoint(graph.leaves):
            return True
        return any(node._sequence_nr() in self._nodes for node in graph.nodes)

    def unobserved(self, graph: Graph) -> list[str]:
        """Return the names of the graph's custom nodes that no observed pass had."""
        known = self._observed.get(self.synchronizes, set())
        return [name for kind, name in graph.custom.items() if kind not in known]

    def observe(self, graph: Graph, nested: list[Tensor] | None, *, communicated: bool) -> str:
        """Learn from a computed pass, and return why no pass can be skipped, if it shows that.

        `nested` are the parameters that backward passes inside it reached; None if there was no such pass.
        """
        if self._delays_all_reduce:
            return ""
        self._observed.setdefault(self.synchronizes, set()).update(graph.custom)
        self._reentrant |= nested is not None
        if communicated:
            self._observed_problem = "the backward pass communicates with other ranks, as SyncBatchNorm does"
        elif not set(self.parameters).issuperset(nested or ()):
            self._observed_problem = _OUTSIDE
        elif self.synchronizes and self.ddp.reducer.get_backward_stats() == self._reductions:
            self._observed_problem = "DDP did not all-reduce the gradients of a pass outside no_sync()"
        elif self._reentrant and (self.ddp.static_graph or self.ddp.find_unused_parameters):
            self._observed_problem = "reentrant checkpointing hides which parameters are used"
        return self._observed_problem

    def problem(self, graph: Graph) -> str:
        """Return why skipping this graph is unsafe, or ""."""
        if problem := self._observed_problem or self._setup_problem():
            return problem
        own, reached = set(self.parameters), set(graph.leaves)
        if self._observed and not self._reentrant and own.isdisjoint(reached):
            return _OUTSIDE
        # A leaf that nothing holds is only an activation, as with `enable_input_require_grads()`.
        if any(isinstance(x, nn.Parameter) or graph.is_held(x) or x._backward_hooks for x in reached - own):
            return _OUTSIDE
        if "BackwardHookFunctionBackward" in graph.custom.values():
            return READS_ACTIVATIONS
        if any(self._leftover):
            return "gradients are accumulated both with and without no_sync()"
        if not self._passes and not self._reentrant and any(_norms(own - reached)):
            return "a parameter that the loss does not use still has a gradient from an earlier pass"
        return ""

    def _setup_problem(self) -> str:
        ddp = self.ddp
        if not self.spans_all_ranks:
            return "the model uses join(), or a process group without all ranks"
        if len(self.parameters) != len(self._reductions):
            return "parameters were frozen or unfrozen after DDP had wrapped the model"
        if any(
            p._post_accumulate_grad_hooks or hasattr(p, "_in_backward_optimizers") for p in self.parameters
        ):
            return "an optimizer or a hook uses the gradients inside the backward pass"
        for hook, group in ddp._comm_hooks:
            averages = (hook.__module__, hook.__name__) in _AVERAGING_HOOKS
            if not averages or (group is not None and group.size() != dist.get_world_size()):
                return f"the communication hook {hook.__name__} may not be a plain average"
        if any(isinstance(one, nn.Embedding | nn.EmbeddingBag) and one.sparse for one in ddp.modules()):
            return "the model has sparse gradients"
        return ""

    def skip(self, graph: Graph, backward: Callable[[Tensor], None]) -> None:
        """Run DDP's hooks and all-reduces for this graph, and contribute nothing."""
        graph.release()
        if self.synchronizes and not self._passes and (gradients := _gradients(self.parameters)):
            # All ranks hold the same earlier gradient. If only those that compute contribute it, the scaling
            # restores it exactly, and no copy is needed.
            torch._foreach_zero_([one.detach() for one in gradients])
        reached = set(graph.leaves)
        used = [one for one in self.parameters if one in reached or (self._reentrant and one.requires_grad)]
        # An undefined gradient does not mark its parameter as used, which would expose it to weight decay.
        undefined = self.ddp.find_unused_parameters and not self.ddp.static_graph
        with torch.enable_grad(), ExitStack() as hooks:
            for one in used:
                if one._backward_hooks:  # they could add to the zeros, or divide by their norm
                    hooks.enter_context(one.register_hook(torch.zeros_like))  # type: ignore[no-untyped-call]
            backward(NoContribution.apply(undefined, *used))  # type: ignore[no-untyped-call]

    def after_backward(self, *, skipped: bool) -> bool:
        """Count the pass if it reached this model. Returns whether DDP has all-reduced the gradients."""
        reductions = self.ddp.reducer.get_backward_stats()
        reduced = reductions != self._reductions or self._delays_all_reduce
        self._reductions = reductions
        if not reduced:
            before, self._versions = self._versions, self._gradient_versions()
            if self.synchronizes or (before == self._versions and not skipped):
                return False
        self.pending = False
        self._passes += 1
        self._computed += not skipped
        if reduced:
            if self.spans_all_ranks:
                self._scale()
            self._passes = self._computed = 0
            self._regular += 1
        return bool(reduced)

    @property
    def _delays_all_reduce(self) -> bool:
        """Whether this is the first pass of a static graph, which DDP all-reduces in another way."""
        return self.ddp.static_graph and self.synchronizes and not self._regular and not any(self._reductions)

    def _scale(self) -> None:
        """Turn DDP's mean over all passes into the mean over the computed ones, without waiting for a GPU."""
        counts = torch.full((2,), self._passes, dtype=torch.float64, device=self.ddp.device)
        if self._computed != self._passes:
            counts[1:].fill_(self._computed)
        self.ddp.process_group.allreduce([counts]).wait()
        if counts.is_cpu:
            passes, computed = counts.tolist()
            if computed != passes and (gradients := _gradients(self.parameters)):
                torch._foreach_mul_([one.detach() for one in gradients], passes / computed)
            return
        groups: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
        for one in _gradients(self.parameters):
            groups.setdefault((one.device, one.dtype), []).append(one.data if one.requires_grad else one)
        for (device, dtype), gradients in groups.items():
            torch._foreach_mul_(gradients, (counts[0] / counts[1]).to(device, dtype))

    def _gradient_versions(self) -> list[tuple[int, int]]:
        return [(id(one), one._version) for one in _gradients(self.parameters)]


def _gradients(parameters: Iterable[Tensor]) -> list[Tensor]:
    return [gradient for one in parameters if (gradient := one.grad) is not None and not gradient.is_sparse]


@torch.no_grad()
def _norms(parameters: Iterable[Tensor]) -> list[Tensor]:
    gradients = _gradients(parameters)
    return list(torch._foreach_norm(gradients, 1)) if gradients else []
