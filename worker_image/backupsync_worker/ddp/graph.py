"""Inspects the autograd graph of a loss, and releases it without computing its gradients."""

import sys
import traceback
from collections import UserDict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import fields, is_dataclass
from functools import cache, lru_cache
from itertools import islice
from pathlib import Path
from typing import Any, Final, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.utils.checkpoint import _CheckpointFrame

from backupsync.runtime.patches import Patch
from backupsync.runtime.program_digests import is_user_file
from backupsync_worker.tensors.loss_scaling import saved_tensor_names

_MAX_INPUTS: Final = 256
"""The most items of one list, dictionary or object that are searched for tensors, as in a model's input."""
_MODULE_HOOKS: Final = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_PARAMETER_HOOKS: Final = ("_backward_hooks", "_post_accumulate_grad_hooks")
_BUILT_IN: Final = frozenset(kind for kind in vars(torch._C._functions).values() if isinstance(kind, type))


class Graph:
    """The nodes and the leaf tensors that a backward pass from `roots` would reach."""

    def __init__(self, roots: Sequence[Tensor]) -> None:
        self.nodes: set[Any] = set()
        self.leaves: dict[Tensor, int] = {}
        """The graph's leaf tensors, with the number of Python references that each had when it was found."""
        self.custom: dict[Hashable, str] = {}
        """The name of each kind of node and hook that runs other code than torch's built-in operators."""
        todo: list[Any] = [get_gradient_edge(root).node for root in roots if root.requires_grad]
        while todo:
            node = todo.pop()
            if node is None or node in self.nodes:
                continue
            self.nodes.add(node)
            todo += [following for following, _ in node.next_functions]
            if type(node) not in _BUILT_IN:
                self.custom[node.name(), id(type(node))] = node.name()
            elif (leaf := getattr(node, "variable", None)) is not None:
                self.leaves[leaf] = sys.getrefcount(leaf)
                for hook in (leaf._backward_hooks or {}).values():
                    self.custom[kind_of(hook)] = "a hook"

    def is_held(self, leaf: Tensor) -> bool:
        """Whether the script still has a reference to this leaf tensor, and so could read its gradient."""
        return self.leaves[leaf] > _references_of_a_temporary()

    def release(self) -> None:
        """Free the saved activations, as a backward pass would, since the script still holds the graph."""
        for node in self.nodes:
            for name in saved_tensor_names(type(node)):  # type: ignore[arg-type]
                with suppress(RuntimeError):  # an earlier pass has freed it
                    saved = getattr(node, name)
                    tensors = saved if isinstance(saved, tuple) else (saved,)
                    for tensor in tensors:
                        _release(tensor)
        for node in self.nodes:
            if type(node).__name__ == "CopySlices":
                _release_in_place(node)


@cache
@torch.enable_grad()
def _references_of_a_temporary() -> int:
    """The reference count of a leaf that only its graph holds. A higher one means that the script does."""
    root = torch.ones(1, device="cpu", requires_grad=True).clone()
    return max(Graph([root]).leaves.values())


def kind_of(hook: Any) -> int:
    """Return an identifier of a hook's code, which stays equal if a script recreates the hook each step."""
    function = getattr(hook, "func", hook)  # of a partial
    return id(getattr(function, "__code__", type(function)))


def _release(saved: Any) -> None:
    if (unpack := getattr(saved, "unpack_hook", None)) is None:
        with suppress(RuntimeError):  # it is None, or already has hooks
            saved.register_hooks(lambda _: None, _freed)
    for cell in getattr(unpack, "__closure__", None) or ():
        frame = cell.cell_contents
        if isinstance(frame, _CheckpointFrame):
            vars(frame).clear()  # the inputs of a non-reentrant checkpoint


def _release_in_place(node: Any) -> None:
    """Free what a `CopySlices` node has saved by running it on zeros, since it gives no other access."""
    edges = [GradientEdge(*edge) for edge in node.next_functions if edge[0] is not None]
    if len(edges) == 1:
        with suppress(RuntimeError, AttributeError):  # it is part of a checkpoint, which is already released
            like = node._input_metadata[0]
            zero = torch.zeros((), dtype=like.dtype, device=like.device).expand(like.shape)
            torch.autograd.grad([GradientEdge(node, 0)], edges, [zero], allow_unused=True)


def _freed(_: None) -> NoReturn:
    raise RuntimeError("the graph was freed by a skipped backward pass; pass retain_graph=True to keep it")


class NoContribution(torch.autograd.Function):
    """A skipped pass's loss. It depends directly on the parameters, so DDP's hooks fire at no cost."""

    @staticmethod
    def forward(context: Any, undefined: bool, *leaves: Tensor) -> Tensor:
        """Return a zero scalar that depends on `leaves`. With `undefined`, their gradients will be None."""
        context.undefined = undefined
        context.leaves = leaves
        return torch.zeros((), device=leaves[0].device)

    @staticmethod
    def backward(context: Any, *_: Tensor) -> tuple[Tensor | None, ...]:
        """Return None or expanded zeros for each leaf. A leaf's hook expects a tensor, and gets zeros."""
        gradients: list[Tensor | None] = [None]  # that of the argument `undefined`
        for leaf in context.leaves:
            if context.undefined and not leaf._backward_hooks:
                gradients.append(None)
            else:
                gradients.append(leaf.new_zeros(()).expand_as(leaf))
        return tuple(gradients)


def is_inside_backward() -> bool:
    """Whether the autograd engine has called the code that is running now."""
    return torch._C._current_graph_task_id() != -1


def count_collectives() -> int | None:
    """Return how many collectives this rank has started in all process groups; None if that is unknown."""
    groups: Any = dist.distributed_c10d._world.pg_map
    total = 0
    for group in groups:
        try:
            total += int(group._get_sequence_number_for_group())
        except RuntimeError:
            if group.size() > 1:  # a mesh's unused dimension may have the backend "fake"
                return None
    return total


def count_hooks(model: nn.Module) -> int:
    """Return the number of hooks on a model's modules and parameters."""
    count = 0
    for owners, names in ((model.modules(), _MODULE_HOOKS), (model.parameters(), _PARAMETER_HOOKS)):
        count += sum(len(getattr(owner, name, None) or ()) for owner in owners for name in names)
    return count


def script_line() -> str:
    """Name the innermost line of the user's own code on the stack, as in `train.py, line 12`."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        if name := _user_file_name(frame.f_code.co_filename):
            return f"{name}, line {line}"
    return "an installed package"


@lru_cache(maxsize=1024)
def _user_file_name(filename: str) -> str:
    path = Path(filename)
    if path.is_absolute() and is_user_file(path):
        return path.name[:200]
    return ""


class CommunicationCounter:
    """Detects communication in a backward pass besides DDP's own. `count` only says whether there was any."""

    def __init__(self) -> None:
        self.count = 0
        self._before: int | None = None

    @contextmanager
    def counting(self, parameters: Sequence[Tensor]) -> Iterator[None]:
        """Count during the block, but not in the hooks of `parameters`, where DDP starts its all-reduces."""
        nodes = [get_gradient_edge(parameter).node for parameter in parameters if parameter.requires_grad]
        with ExitStack() as hooks:
            for node in nodes:
                hooks.enter_context(node.register_prehook(self._pause))
                hooks.enter_context(node.register_hook(self._resume))
            for name in ("send", "recv", "recv_anysource"):  # sequence numbers leave these out
                hooks.push(Patch.DDP_OBSERVATION.wrap(dist.ProcessGroup, name, self._counted))
            self._resume()
            yield
            self._pause()

    def _counted(self, method: Any) -> Any:
        def counted(*args: Any, **kwargs: Any) -> Any:
            self.count += 1
            return method(*args, **kwargs)

        return counted

    def _resume(self, *_: Any) -> None:
        self._before = count_collectives()

    def _pause(self, *_: Any) -> None:
        if self._before is None or count_collectives() != self._before:
            self.count += 1


def tensors_in(value: Any, depth: int = 4) -> list[Tensor]:
    """Search containers, dataclasses and attributes for tensors, without indexing lazy mappings."""
    if isinstance(value, Tensor):
        return [] if nn.parameter.is_lazy(value) else [value]
    if not depth:
        return []
    parts: list[Any] = []
    with suppress(Exception):  # a script can pass any object to its model
        parts = list(islice(_parts_of(value), _MAX_INPUTS))
    return [tensor for part in parts for tensor in tensors_in(part, depth - 1)]


def _parts_of(value: Any) -> Iterable[Any]:
    if isinstance(value, list | tuple):
        return value
    # The values of any other mapping may be computed on access, so only its attributes are searched.
    if isinstance(value, dict):
        return dict.values(value)
    if isinstance(value, UserDict):  # such as a tokenizer's output
        return value.data.values()
    if callable(value):  # a module, a class or a tokenizer holds no data
        return ()
    if is_dataclass(value) and (names := [field.name for field in fields(value)]):
        return [getattr(value, name, None) for name in names]
    attributes: dict[str, Any] = getattr(value, "__dict__", {})
    return attributes.values()
