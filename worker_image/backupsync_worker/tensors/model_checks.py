"""Checks for common mistakes: parameters outside the model, and training in eval mode."""

import gc
import logging
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, Final

from torch import Tensor, nn

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.reasons import Notice

_REMEDY: Final = "add it to the module that model() returns, or freeze it with requires_grad_(False)"
_CHECK_EVERY: Final = 32
"""The graph is searched in the first 32 mini-batches and then in every 32nd, at 1 µs per operation."""
_MAX_DEPTH: Final = 32
"""The most parents in a tensor's name. It ends the search if modules contain each other."""

_log = logging.getLogger(__name__)


class UnregisteredParameterCheck:
    """Finds tensors that get a gradient but are not part of the model, and so would not be trained.

    Such a tensor differs from an input in that it is a Parameter, or recurs between mini-batches.
    """

    def __init__(self) -> None:
        self._seen: list[weakref.ref[Tensor]] = []
        self._batches = 0
        self._warned = False

    def check(self, loss: Tensor, parameters: Iterable[Tensor], notice: Notice) -> None:
        """Raise ProgramError if `loss` depends on a Parameter or a recurring scalar outside the model.

        Call this in every mini-batch; after the first ones, only some are checked. A larger tensor that
        recurs between mini-batches only causes one warning through `notice`, because it may be a fixed input
        with respect to which the program takes derivatives.
        """
        self._batches += 1
        if self._batches > _CHECK_EVERY and self._batches % _CHECK_EVERY:
            return
        parameter_ids = {id(tensor) for tensor in parameters}
        leaves = list(graph_leaves(loss))
        outside = [leaf for leaf in leaves if id(leaf) not in parameter_ids]
        if len(outside) == len(leaves):  # the loss of another model: finish() reports that more clearly
            return
        before = {id(tensor) for reference in self._seen if (tensor := reference()) is not None}
        for leaf in outside:
            recurs = id(leaf) in before and leaf.grad is not None
            if isinstance(leaf, nn.Parameter) or (recurs and leaf.numel() == 1):
                raise ProgramError(
                    f"{name_of(leaf)}: gets a gradient but is not part of the model, so it would not be "
                    f"trained; {_REMEDY}"
                )
            if recurs and not self._warned:
                self._warned = True
                notice(
                    reasons.TENSOR_NOT_TRAINED,
                    f"{name_of(leaf)} gets a gradient but is not part of the model, so it is not trained",
                    "make it a parameter of the module that model() returns; no action is needed if it is "
                    "an input",
                )
        self._seen = [weakref.ref(leaf) for leaf in outside]


def graph_nodes(loss: Tensor) -> Iterator[Any]:
    """Yield the autograd nodes that backward of `loss` would run."""
    waiting: list[Any] = [loss.grad_fn]
    seen: set[Any] = set()
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        yield node
        waiting += [following for following, _ in node.next_functions]


def graph_leaves(loss: Tensor) -> Iterator[Tensor]:
    """Yield the leaf tensors that backward of `loss` would reach."""
    for node in graph_nodes(loss):
        if (leaf := getattr(node, "variable", None)) is not None:
            yield leaf


def name_of(tensor: Tensor) -> str:
    """Return a readable name for a tensor outside the model, from the objects that refer to it."""
    held: Any = tensor
    path: list[str] = []
    modules = [value for value in gc.get_objects() if issubclass(type(value), nn.Module)]
    while len(path) < _MAX_DEPTH:
        parent = _parent_module(held, modules)
        if parent is None:
            break
        held, child_name = parent
        path.insert(0, child_name)
    if owner := _attribute(held):
        path.insert(0, owner)
    name = ".".join(path)
    kind = "parameter" if isinstance(tensor, nn.Parameter) else "tensor"
    return f"{kind} {name!r}" if name else f"a {kind} of shape {list(tensor.shape)}"


def _parent_module(held: Any, modules: list[nn.Module]) -> tuple[nn.Module, str] | None:
    """Return which of `modules` has `held` as a parameter or submodule, and its name there; or None."""
    for module in modules:
        # A module lacks both before its __init__ has run, as after a failed deepcopy or in another thread.
        parameters = vars(module).get("_parameters", {})
        submodules = vars(module).get("_modules", {})
        for name, child in [*parameters.items(), *submodules.items()]:
            if child is held:
                return module, name
    return None


def _attribute(held: Any) -> str:
    """Return the name of an attribute (as `Class.attribute`) or a global whose value is `held`; else ''."""
    for referrer in gc.get_referrers(held):
        names = referrer if isinstance(referrer, dict) else getattr(referrer, "__dict__", {})
        name = next(
            (key for key, value in list(names.items()) if value is held and isinstance(key, str)), None
        )
        if name is None:
            continue
        if not isinstance(referrer, dict):
            return f"{type(referrer).__name__}.{name}"
        if "__name__" in referrer:
            return name
        for owner in gc.get_referrers(referrer):
            if getattr(owner, "__dict__", None) is referrer:
                return f"{type(owner).__name__}.{name}"
    return ""


def to_training(model: nn.Module) -> nn.Module:
    """Switch a model in eval mode, as `from_pretrained` returns it, to training mode, and return it.

    If the model itself is in training mode, its submodules are left alone, such as a frozen BatchNorm.
    """
    if not model.training:
        _log.info(
            "%s was in eval mode and has been switched to training mode; to keep a submodule in eval mode, "
            "call its eval() in loss()",
            type(model).__name__,
        )
        model.train()
    return model


class EvalModeCheck:
    """Warns if a model, or a backbone within it, trains in eval mode.

    Eval mode counts as deliberate for a single layer, a frozen submodule, and a submodule that the program
    switches after this check was created.
    """

    def __init__(self, model: nn.Module, notice: Notice) -> None:
        self._model = model
        self._notice = notice
        self._parts = list(_parts_in_eval_mode(model))
        self._whole_checked = False

    def check(self, loss: object) -> None:
        """Warn if `loss` was computed with the model, or a trained backbone in it, in eval mode."""
        parts = self._parts
        self._parts = []
        if not self._model.training and not self._whole_checked:  # also after a validation in the loop
            self._whole_checked = True
            parts = [("", self._model)]
        parts = [(name, part) for name, part in parts if not part.training and _depends_on_mode(part)]
        trained = set(map(id, graph_leaves(loss))) if parts and isinstance(loss, Tensor) else set()
        for name, part in parts:
            if not name or any(id(parameter) in trained for parameter in part.parameters()):
                self._notice(
                    reasons.TRAINS_IN_EVAL_MODE,
                    f"{name or 'the model'} ({type(part).__name__}) trains in eval mode, without dropout "
                    "and without updating BatchNorm statistics",
                    "call model.train() before training, unless this is intended",
                )
                return


def _parts_in_eval_mode(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the outermost submodules in eval mode that have several layers, with their dotted names."""
    for name, child in module.named_children():
        if child.training:
            yield from _parts_in_eval_mode(child, f"{prefix}{name}.")
        elif next(child.children(), None) is not None:
            yield prefix + name, child


def _depends_on_mode(part: nn.Module) -> bool:
    """Whether `part` has a layer in evaluation mode that would compute something else in training mode."""
    for layer in part.modules():
        forwards = (vars(kind)["forward"] for kind in type(layer).__mro__ if "forward" in vars(kind))
        code = getattr(next(forwards, None), "__code__", None)
        reads_mode = isinstance(layer, nn.modules.batchnorm._BatchNorm) and layer.track_running_stats
        if code is not None and "training" in code.co_names and not hasattr(layer, "track_running_stats"):
            rates = [v for k, v in vars(layer).items() if k == "p" or "drop" in k]
            reads_mode = any(rates) or (not rates and next(layer.children(), None) is None)
        if reads_mode and not layer.training:
            return True
    return False
