"""One DDP model: whether its backward pass can be skipped, how, and the mean over the computed passes.

DDP divides the sum of all gradients by the world size. After each of its all-reduces, the ranks also exchange
which share of their passes they skipped, and scale the gradient to make up for it. The result therefore never
depends on a message from the aggregator. Until a rank has heard of backup workers, none skips, and they make
that exchange only now and then.
"""

import sys
import weakref
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from backupsync.ddp.decisions import WARM_UP
from backupsync_worker.ddp.graph import Graph, NoContribution, count_collectives

_AVERAGING_HOOKS: Final = {  # by name, because importing their package prints warnings in some versions
    ("torch.distributed.algorithms.ddp_comm_hooks.default_hooks", name)
    for name in ("allreduce_hook", "fp16_compress_hook", "bf16_compress_hook")
}
_EXCHANGE_EVERY: Final = 16
"""Without backup workers, the ranks ask once in this many all-reduces whether any have been added."""


class Problem(NamedTuple):
    """Why a backward pass cannot be skipped, and what would change that."""

    cause: str
    remedy: str
    line: str = ""
    """Where the script causes it; empty if that is the line being run."""


_USES_LOCAL: Final = Problem(
    "the script changes or uses gradients that were computed under no_sync()",
    "leave the gradients alone between the micro-batches of a step",
)
_UNMATCHED: Final = Problem(
    "they follow another backward pass, or run in another thread than their forward pass",
    "call backward once after each forward pass, in the same thread",
)
READS_ACTIVATIONS: Final = Problem(
    "the script reads the gradients of activations, with a hook or retain_grad()",
    "remove that call, or name the hook's argument _ if it does not use the gradient",
)


class _Versions(NamedTuple):
    gradients: list[tuple[int, int]]  # the `id()` and the version counter of each
    parameters: int
    """The sum of their version counters, which changes if an optimizer steps inside backward."""


def _outside(tensor: Tensor | None) -> Problem:
    shape = "" if tensor is None else f" of shape {tuple(tensor.shape)}"
    return Problem(
        f"the loss depends on a trainable tensor{shape} outside the DDP model",
        "make that tensor a parameter of the module that DDP wraps, or detach it",
    )


class Model:
    """What one rank knows about one `DistributedDataParallel` model, and how it skips a backward pass of it.

    `Hooks` creates one for each model, and calls it around every forward and backward pass. A skipped pass
    must run the same all-reduces as a computed one, or the other ranks would hang. A pass may be skipped only
    once a computed one, likewise under or outside `no_sync()`, has shown that this is safe. `agree` returns
    whether all ranks have BackupSync's hooks, or None while that is unknown.
    """

    def __init__(self, ddp: DistributedDataParallel, agree: Callable[[Any], bool | None]) -> None:
        self.ddp: Any = weakref.proxy(ddp)
        self.parameters: list[Tensor] = []
        self.pending = False
        """Whether a forward pass with gradients has begun, and its backward pass has not finished."""
        self.synchronizes = False
        """Whether the latest forward pass ran outside `no_sync()`."""
        self.inspections: Counter[bool] = Counter()  # by the value of `synchronizes`
        self.unsafe: set[bool] = set()
        """The values of `synchronizes` whose passes the last inspection found unsafe to skip."""
        self.iteration: Tensor | None = None
        """The highest iteration that any rank knew, if they exchanged it after the latest backward pass."""
        self._agree = agree
        self._agreed: bool | None = None  # whether all ranks have the hooks
        self._scales = False
        """Whether the ranks rescale each all-reduced gradient for skipped passes. It is equal in all."""
        self._all_reduces = 0
        """DDP's all-reduces since the ranks agreed. All count alike, and so add our collective together."""
        self._backups_added: Callable[[], bool] | None = None
        """Says whether any rank knew of backup workers. It is called late, so as not to wait for the GPU."""
        self._observed: dict[bool, set[Hashable]] = {}
        """The kinds of custom node and hook in observed passes, by `synchronizes`. No other is skipped."""
        self._observed_problem: Problem | None = None
        self._reentrant = False  # an observed backward pass had a nested one
        self._passes = 0  # computed or skipped, since DDP's last all-reduce
        self._computed_passes = 0
        self._undisturbed_iterations = 0
        """For how many iterations in a row the script has left the gradients alone between micro-batches."""
        self._versions = self._current_versions()
        self._collectives_before: int | None = None
        self._leftover_norms: list[Tensor] = []
        """The norms of the gradients from before an iteration's first pass under `no_sync()`."""
        self._reducer_stats: list[int] = self.ddp.reducer.get_backward_stats()
        """A change proves that DDP's reducer has run. No change proves nothing, as two runs can take equally
        long, so this is only ever used to rule out a skip."""
        self._forward_nodes = range(0)  # the sequence numbers of the last forward pass's nodes

    @property
    def spans_all_ranks(self) -> bool:
        """Whether every rank takes part in each all-reduce. All ranks of the model give the same answer."""
        return not self.ddp._join_config.enable and self.ddp.process_group.size() == dist.get_world_size()

    @property
    def warmed_up(self) -> bool:
        """Whether this rank has watched the model for enough iterations to begin skipping backward passes."""
        return (
            self._scales and self._undisturbed_iterations >= WARM_UP and self.synchronizes in self._observed
        )

    def on_forward(self) -> Problem | None:
        """Begin a pass with gradients. Return a problem if DDP has all-reduced unseen since the last one."""
        if not self.pending:
            self.pending = True
            self.synchronizes = False
        self._forward_nodes = range(torch._C._autograd._get_sequence_nr(), 0)
        previous = self._reducer_stats
        self._reducer_stats = self.ddp.reducer.get_backward_stats()
        if previous == self._reducer_stats:
            return None
        if self._passes:  # that all-reduce included them, and was not scaled
            self._forget_passes()
            self._undisturbed_iterations = 0
        return _UNMATCHED

    def after_forward(self) -> None:
        """Note that the model's forward pass has ended, and whether it ran under `no_sync()`."""
        self.synchronizes |= self.ddp.require_backward_grad_sync
        self._forward_nodes = range(self._forward_nodes.start, torch._C._autograd._get_sequence_nr())

    def before_backward(self) -> Problem | None:
        """Record the gradients' state before a backward pass; return any known reason not to skip it."""
        if not self._forward_nodes.stop:  # backward is called inside forward
            self.after_forward()
        self._reducer_stats = self.ddp.reducer.get_backward_stats()
        problem = self._observed_problem
        if len(self.parameters) != len(self._reducer_stats):
            self.parameters = [
                parameter for parameter in self.ddp._module_parameters if parameter.requires_grad
            ]
        versions = self._current_versions()
        self._collectives_before = count_collectives()
        if self._passes and versions.gradients != self._versions.gradients:  # changed since the last pass
            if self._undisturbed_iterations < WARM_UP:
                problem = _USES_LOCAL
            self._undisturbed_iterations = 0
            if not any(_norms(self.parameters)):
                self._forget_passes()
        if not self._passes:
            self._leftover_norms = [] if self.synchronizes else _norms(self.parameters)
        self._versions = versions
        return problem

    def on_gradient_read(self, parameter: Tensor) -> None:
        """Stop skipping if the script reads a gradient between micro-batches, where it would find zeros."""
        if not self._passes or self._observed_problem:
            return
        if any(parameter is candidate for candidate in self.parameters):
            reduced = self.ddp.reducer.get_backward_stats() != self._reducer_stats
            self._observed_problem = _UNMATCHED if reduced else _USES_LOCAL

    def is_in(self, graph: Graph) -> bool:
        """Whether a loss's autograd graph reaches this model."""
        if not set(self.parameters).isdisjoint(graph.leaves):
            return True
        # Reentrant checkpointing can hide all parameters.
        return any(node._sequence_nr() in self._forward_nodes for node in graph.nodes)

    def unobserved(self, graph: Graph) -> list[str]:
        """Name the custom nodes of a kind that has not been seen to run, and so might communicate."""
        observed = self._observed.get(self.synchronizes, set())
        return [name for kind, name in graph.custom.items() if kind not in observed]

    def observe(self, graph: Graph, nested: list[Tensor] | None, *, communicated: bool) -> Problem | None:
        """Examine a backward pass that has run in full; return any reason not to skip such passes.

        `nested` has the parameters that backward passes nested in it reached; None if there was no such pass.
        `communicated` says whether it used a collective other than DDP's own.
        """
        is_first_pass = not self._undisturbed_iterations and not any(self._reducer_stats)
        if self.ddp.static_graph and self.synchronizes and is_first_pass:
            return None  # DDP all-reduces the first pass of a static graph in another way
        self._observed.setdefault(self.synchronizes, set()).update(graph.custom)
        self._reentrant |= nested is not None
        if communicated:
            self._observed_problem = self._communication(graph)
        elif outside := set(nested or ()) - set(self.parameters):
            self._observed_problem = _outside(outside.pop())
        elif self.synchronizes and not self._has_reduced(self._current_versions() != self._versions):
            self._observed_problem = Problem(
                "DDP did not all-reduce the gradients of a pass outside no_sync()", _UNMATCHED.remedy
            )
        elif self._reentrant and (self.ddp.static_graph or self.ddp.find_unused_parameters):
            self._observed_problem = Problem(
                "reentrant checkpointing hides which parameters are used", "pass use_reentrant=False"
            )
        return self._observed_problem

    def problem(self, graph: Graph) -> Problem | None:
        """Return why it is unsafe to skip the backward pass of this autograd graph, or None if it is safe."""
        if problem := self._observed_problem or self._setup_problem():
            return problem
        parameters = set(self.parameters)
        reached = set(graph.leaves)
        # A leaf that nothing holds is only an activation, as with `enable_input_require_grads()`.
        held = [
            leaf
            for leaf in reached - parameters
            if isinstance(leaf, nn.Parameter) or graph.is_held(leaf) or leaf._backward_hooks
        ]
        shows_all_parameters = bool(self._observed) and not self._reentrant
        if held or (shows_all_parameters and parameters.isdisjoint(reached)):
            return _outside(max(held, key=Tensor.numel, default=None))
        if "BackwardHookFunctionBackward" in graph.custom.values():
            return READS_ACTIVATIONS
        if any(self._leftover_norms):
            cause = "gradients are accumulated both with and without no_sync()"
        elif not self._passes and not self._reentrant and any(_norms(parameters - reached)):
            cause = "a parameter that the loss does not use still has a gradient from an earlier pass"
        else:
            return None
        return Problem(cause, "call zero_grad() after each all-reduce")

    def _communication(self, graph: Graph) -> Problem:
        if name := self._find_module(lambda module: "SyncBatchNorm" in type(module).__name__):
            cause = f"the backward pass of SyncBatchNorm, in module {name}, communicates with other ranks"
            return Problem(cause, "use BatchNorm or GroupNorm instead")
        suspects = " or ".join(sorted(set(graph.custom.values()))[:3]) or "one of its operations"
        cause = f"the backward pass communicates with other ranks, in {suspects}"
        return Problem(cause, "use a collective without a gradient, such as torch.distributed.all_gather")

    def _setup_problem(self) -> Problem | None:
        ddp = self.ddp
        if not self.spans_all_ranks:
            cause = "the model uses join(), or a process group without all ranks"
            return Problem(cause, "use the default group, and give all ranks the same number of steps")
        if len(self.parameters) != len(self._reducer_stats):
            cause = "parameters were frozen or unfrozen after DDP had wrapped the model"
            return Problem(cause, "wrap the model anew after such a change")
        for name, parameter in ddp.module.named_parameters():
            if parameter._post_accumulate_grad_hooks or hasattr(parameter, "_in_backward_optimizers"):
                cause = f"an optimizer or a hook uses the gradient of {name} inside the backward pass"
                return Problem(cause, "use the gradients only after backward")
        for hook, group in ddp._comm_hooks:
            averages = (hook.__module__, hook.__name__) in _AVERAGING_HOOKS
            if not averages or (group is not None and group.size() != dist.get_world_size()):
                cause = f"the communication hook {hook.__name__} may not be a plain average"
                return Problem(cause, "remove it, or use fp16_compress_hook or bf16_compress_hook")
        if name := self._find_module(_has_sparse_gradients):
            return Problem(f"module {name} has sparse gradients", "create it with sparse=False")
        return None

    def _find_module(self, matches: Callable[[nn.Module], bool]) -> str:
        for name, module in self.ddp.module.named_modules():
            if matches(module):
                return str(name or type(module).__name__)
        return ""

    def skip(self, graph: Graph, backward: Callable[[Tensor], None]) -> None:
        """Skip the pass by calling `backward` on a stand-in loss, so that DDP's all-reduces still run."""
        graph.release()
        is_only_pass = self.synchronizes and not self._passes
        if is_only_pass and (gradients := _gradients(self.parameters)):
            # All ranks hold the same earlier gradient. If only those that compute contribute it, the scaling
            # restores it exactly, and no copy is needed.
            torch._foreach_zero_([gradient.detach() for gradient in gradients])
        reached = set(graph.leaves)
        used = [
            parameter
            for parameter in self.parameters
            if parameter in reached or (self._reentrant and parameter.requires_grad)
        ]
        # An undefined gradient does not mark its parameter as used, which would expose it to weight decay.
        undefined = self.ddp.find_unused_parameters and not self.ddp.static_graph
        with torch.enable_grad(), ExitStack() as hooks:
            for parameter in used:
                if parameter._backward_hooks:  # they could add to the zeros, or divide by their norm
                    hooks.enter_context(parameter.register_hook(torch.zeros_like))  # type: ignore[no-untyped-call]
            backward(NoContribution.apply(undefined, *used))
        trees = sys.modules.get("torch._inductor.cudagraph_trees")
        device_index = self.ddp.device.index or 0
        manager = trees.get_manager(device_index, create_if_none_exists=False) if trees else None
        if manager:
            manager.set_to_running_backward()  # else it would record a new CUDA graph for each forward pass

    def after_backward(self, iteration: int, *, skipped: bool, has_backups: bool) -> bool:
        """Count a pass. If DDP has all-reduced, exchange what this rank knows, rescale, and return True."""
        previous_versions = self._versions
        self._versions = self._current_versions()
        self.iteration = None
        previous_stats = self._reducer_stats
        self._reducer_stats = self.ddp.reducer.get_backward_stats()
        reached = skipped or previous_versions != self._versions
        reduced = self._has_reduced(reached)
        if not reduced:
            if previous_stats != self._reducer_stats:
                self._observed_problem = self._observed_problem or _UNMATCHED
            if self.synchronizes or not reached:
                return False
        self.pending = False
        self._passes += 1
        if not skipped:
            self._computed_passes += 1
        if reduced:
            self._after_all_reduce(iteration, has_backups)
        return reduced

    def _has_reduced(self, reached: bool) -> bool:
        """All ranks must give the same answer, as it decides whether they join our extra all-reduce."""
        communicated = self._collectives_before is None or count_collectives() != self._collectives_before
        return self.synchronizes and reached and bool(communicated or self.ddp._comm_hooks)

    def _after_all_reduce(self, iteration: int, has_backups: bool) -> None:
        if self.spans_all_ranks and self._agreed is None:
            self._agreed = self._agree(self.ddp)
        if self.spans_all_ranks and self._agreed:
            if self._scales or self._all_reduces % _EXCHANGE_EVERY == 0:
                self._exchange(iteration, has_backups)
            self._all_reduces += 1
        self._forget_passes()
        self._undisturbed_iterations += 1

    def _forget_passes(self) -> None:
        self._passes = 0
        self._computed_passes = 0

    def _exchange(self, iteration: int, has_backups: bool) -> None:
        """Tell the other ranks how many backward passes this rank has skipped, and rescale the gradient.

        One all-reduce takes the maximum of a vector. It holds the fraction of its passes that each rank has
        skipped, then the number of the iteration, and last whether a rank knows of backup workers. Rescaling
        begins only once one does, and does not wait for the GPU.
        """
        group = self.ddp.process_group
        ranks = group.size()
        values = torch.zeros(ranks + 2, dtype=torch.float64, device=self.ddp.device)
        values[ranks].fill_(iteration)
        if has_backups and not self._scales:
            values[-1].fill_(1)
        if self._computed_passes != self._passes:
            values[group.rank()].fill_(1 - self._computed_passes / self._passes)
        group.allreduce([values], dist.ReduceOp.MAX).wait()
        self.iteration = values[ranks]
        if self._scales:
            self._scale(ranks, computed=ranks - values[:ranks].sum())
            return
        previous_answer = self._backups_added
        self._backups_added = _read_later(values[-1])
        if previous_answer:  # the GPU already has it
            self._scales = previous_answer()
        else:
            self._scales = has_backups or self._backups_added()

    def _scale(self, ranks: int, computed: Tensor) -> None:
        """Divide the mean by `computed`, the ranks' summed shares of computed passes, not by `ranks`."""
        if computed.is_cpu:
            if computed != ranks and (gradients := _gradients(self.parameters)):
                torch._foreach_mul_([gradient.detach() for gradient in gradients], ranks / computed.item())
            return
        groups: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
        for gradient in _gradients(self.parameters):
            plain = gradient.data if gradient.requires_grad else gradient
            groups.setdefault((gradient.device, gradient.dtype), []).append(plain)
        factor = torch.full_like(computed, ranks) / computed  # `ranks / computed` is not exactly 1 for all
        for (device, dtype), gradients in groups.items():
            torch._foreach_mul_(gradients, factor.to(device, dtype))

    def _current_versions(self) -> _Versions:
        gradients = [
            (id(gradient), gradient._version)
            for parameter in self.parameters
            if (gradient := parameter.grad) is not None
        ]
        return _Versions(gradients, sum(parameter._version for parameter in self.parameters))


def _has_sparse_gradients(module: nn.Module) -> bool:
    return isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse


def _read_later(flag: Tensor) -> Callable[[], bool]:
    """Start copying `flag` to the CPU. The reader waits only for that copy, and not for later GPU work."""
    copy = flag.to("cpu", non_blocking=True)
    copied = torch.cuda.current_stream(flag.device).record_event() if flag.is_cuda else None

    def read() -> bool:
        if copied is not None:
            copied.synchronize()
        return bool(copy)

    return read


def _gradients(parameters: Iterable[Tensor]) -> list[Tensor]:
    gradients = (parameter.grad for parameter in parameters)
    return [gradient for gradient in gradients if gradient is not None and not gradient.is_sparse]


@torch.no_grad()
def _norms(parameters: Iterable[Tensor]) -> list[Tensor]:
    gradients = _gradients(parameters)
    return list(torch._foreach_norm(gradients, 1)) if gradients else []
