"""Steps an optimizer and its rebuilt versions on miniature tensors, to see whether they agree.

The versions do what a job does: they resume from saved state, and divide the tensors among several objects.
"""

import copy
import functools
import random
import warnings
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from operator import itemgetter
from typing import Any, Final

import numpy as np
import torch
from msgspec import structs
from torch import Tensor, nn
from torch.optim import Optimizer

from backupsync.errors import ProgramError
from backupsync.optim import plain_values
from backupsync.optim.described import CombinedOptimizer, build_described, construct, is_elementwise
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync_worker.optimizer.description import MEMBERS, USE_ANOTHER, refusal
from backupsync_worker.tensors.model_layout import DTYPE_NAMES
from backupsync_worker.tensors.seeding import fork_rng

_SIDE: Final = 12
"""The most elements of a miniature in each dimension. An optimizer can still split it in 2, 3, 4 or 6."""
_FULL_SIZE_ELEMENTS: Final = 50_000_000
"""Up to this size, a few gigabytes, an optimizer that fails on miniatures is tried on the real shapes."""
_GRADIENT_SIZES: Final = (1.0, 1e-4, 1e3, 1e-2, 10.0, 0.1)
"""The scale of the gradients in each step. Clipping shows only if some steps reach its limit, because most
optimizers cancel a constant factor. There are as many steps as Lookahead takes until it first acts."""
_STEPS_BEFORE_RESUME: Final = 2
"""After a single step, state that was lost may still equal its initial value."""
_PIECES: Final = 22
"""The most objects among which the tensors are dealt out, since each one costs time for every group. It is
even, so that some have no gradient in a step, and unlikely to be a layer's number of tensors."""
_LEAST_RATE: Final = 1e-2
"""A lower rate is raised to this. A warm-up may start from 0, which would hide every difference."""
_SUBCLASS: Final = "do that in a subclass, with the values as arguments of its constructor"
_KEEP_STATE: Final = (
    "keep it in self.state[parameter] or in the groups, as tensors, plain data or lists of those"
)
_NO_STATE: Final = (*MEMBERS, "lr")
_OF_EVERY_OPTIMIZER: Final = ("defaults", "param_groups", "state")
_HOOKS: Final = ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks")

Gradients = Sequence[Tensor | None]


def couples_tensors(optimizer: Optimizer, description: OptimizerDescription) -> bool:
    """Whether the step of one tensor depends on the others. `description` is that of this optimizer alone.

    Raises ProgramError if the job could not step it as a plain loop does. Neither the optimizer, nor its
    tensors, nor any random generator is changed.
    """
    with fork_rng(), warnings.catch_warnings(action="ignore"), _on_the_cpu_without_compiling():
        _check_unchanged(optimizer, description)
        elements = sum(tensor.numel() for tensor in _tensors_of(optimizer))
        for side in (_SIDE, elements) if elements <= _FULL_SIZE_ELEMENTS else (_SIDE,):
            try:
                return _Trial(optimizer, description, side).couples_tensors()
            except _StepError as failure:
                cause = failure.__cause__
    raise refusal(
        optimizer,
        f"a trial step raised {type(cause).__name__}: {str(cause).rstrip('.')}. The aggregator and the "
        "shards step it on the CPU with dense gradients, and without the model, a closure or a process "
        "group",
        f"correct its settings, or {USE_ANOTHER}",
    ) from cause


@contextmanager
def _on_the_cpu_without_compiling() -> Iterator[None]:
    """Compiling a step for each miniature would take minutes."""
    # A device's context slows down every operation.
    cpu = nullcontext() if torch.get_default_device().type == "cpu" else torch.device("cpu")
    with cpu, torch.compiler.set_stance("force_eager"):
        yield


class _StepError(Exception):
    """The optimizer's own code has raised the cause of this exception."""


def _tensors_of(optimizer: Optimizer | CombinedOptimizer) -> list[Tensor]:
    return [tensor for group in optimizer.param_groups for tensor in group["params"]]


def _check_unchanged(optimizer: Optimizer, description: OptimizerDescription) -> None:
    """Refuse an optimizer that was changed after its construction. A few steps may not show the effect."""
    groups = [
        plain_values.from_plain_settings(described.settings)
        | {"params": list(map(_without_values, group["params"]))}
        for described, group in zip(description.groups, optimizer.param_groups, strict=True)
    ]
    try:
        new = construct(description.optimizers[0], groups)
    except Exception:  # its constructor reads the values, so only the steps can tell
        return
    if any(len(getattr(optimizer, name, ())) != len(getattr(new, name, ())) for name in _HOOKS):
        raise refusal(optimizer, "has a hook on its step, which the aggregator would not call", _SUBCLASS)
    for name, value in vars(optimizer).items():
        is_replaced_method = hasattr(type(optimizer), name) and name not in vars(new)
        is_setting = name in vars(new) and name not in _OF_EVERY_OPTIMIZER
        if is_replaced_method or (is_setting and _differ(value, vars(new)[name])):
            fact = f"its attribute {name!r} was set after its construction, which the aggregator would miss"
            raise refusal(optimizer, fact, _SUBCLASS)
    for tensor, counterpart in zip(_tensors_of(optimizer), _tensors_of(new), strict=True):
        state = optimizer.state.get(tensor, {})
        expected = new.state.get(counterpart, {})
        if state.keys() != expected.keys() or any(_differ(state[key], expected[key]) for key in state):
            fact = "already has state, which the aggregator would not get"
            remedy = "return a new optimizer; the job's checkpoints and checkpoint.from restore its state"
            raise refusal(optimizer, fact, remedy)


def _without_values(tensor: Tensor) -> Tensor:
    return nn.Parameter(torch.empty(tensor.shape, dtype=tensor.dtype, device="meta"), tensor.requires_grad)


def _differ(first: Any, second: Any) -> bool:
    """Whether two values are known to differ, which needs both to be plain."""
    with suppress(plain_values.NotPlainError, RuntimeError):  # a meta tensor has no value
        return bool(plain_values.to_plain(first) != plain_values.to_plain(second))
    return False


class _Trial:
    """Runs the same steps with a copy of the program's optimizer, and with rebuilt ones."""

    def __init__(self, optimizer: Optimizer, description: OptimizerDescription, side: int) -> None:
        self._optimizer = optimizer
        self._description = description
        self._changing: list[str] = []
        """The optimizer's own attributes that its steps change."""
        self._generator = torch.Generator().manual_seed(0)
        self._start = [self._miniature(tensor, side) for tensor in _tensors_of(optimizer)]
        self._group_of = [index for index, group in enumerate(description.groups) for _ in group.parameters]
        self._rates = [
            None if group.get("lr") is None else max(described.settings["lr"], _LEAST_RATE)
            for described, group in zip(description.groups, optimizer.param_groups, strict=True)
        ]

    def _miniature(self, tensor: Tensor, side: int) -> Tensor:
        dtype = torch.float64 if tensor.dtype is torch.float64 else torch.float32  # as the master weights
        shape = [min(size, side) for size in tensor.shape]
        return torch.randn(shape, dtype=dtype, generator=self._generator)

    def couples_tensors(self) -> bool:
        everything = [range(len(self._start))]
        if is_elementwise(self._description.optimizers[0]):  # torch checks some settings only in a step
            with _running_its_code():
                self._run_rebuilt(everything, [self._gradients(1.0)])
            return False
        steps = [self._gradients(size) for size in _GRADIENT_SIZES]
        # Some parameters may get no gradient. Not every optimizer allows that.
        partial = [None if index % 2 else gradient for index, gradient in enumerate(steps[0])]
        try:
            expected = self._run_original([partial, *steps])
            steps.insert(0, partial)
        except _StepError:
            expected = self._run_original(steps)

        def agrees(pieces: Sequence[Sequence[int]], *, resumes: bool) -> bool:
            with _running_its_code():
                return _are_equal(self._run_rebuilt(pieces, steps, resumes=resumes), expected)

        with suppress(_StepError):
            pieces = [everything[0][first::_PIECES] for first in everything[0][:_PIECES]]
            if agrees(pieces, resumes=True):
                return False
        self._description = structs.replace(self._description, couples_tensors=True)
        with suppress(_StepError):
            if agrees(everything, resumes=True):
                return True
        raise self._disagreement(is_rebuilt_exactly=agrees(everything, resumes=False))

    def _disagreement(self, *, is_rebuilt_exactly: bool) -> ProgramError:
        if is_rebuilt_exactly:
            fact = "has state that checkpoints and mirrors would lose"
            if self._changing:
                fact += f" (in {', '.join(self._changing)})"
            remedy = _KEEP_STATE
        else:
            fact = "steps differently once it is rebuilt from its constructor's arguments and its groups"
            remedy = (
                "pass what it needs in those, and not in attributes of the optimizer or of the parameters, "
                "in the parameters' names, or in global variables"
            )
        return refusal(self._optimizer, fact, remedy)

    def _gradients(self, size: float) -> Gradients:
        return [
            size * torch.randn(start.shape, dtype=start.dtype, generator=self._generator)
            for start in self._start
        ]

    def _parameters(self) -> list[Tensor]:
        return [nn.Parameter(start.clone()) for start in self._start]

    def _build(self, parameters: Sequence[Tensor], piece: Sequence[int]) -> CombinedOptimizer:
        members: list[list[Tensor]] = [[] for _ in self._description.groups]
        for index in piece:
            members[self._group_of[index]].append(parameters[index])
        return build_described(self._description, members)

    def _run_original(self, steps: Sequence[Gradients]) -> list[Any]:
        parameters = self._parameters()
        with _running_its_code():
            original = self._copy_for(parameters)
        self._set_rates(original)
        attributes = _attributes(original)
        for gradients in steps:
            _set_gradients(parameters, gradients)
            rates = [group.get("lr") for group in original.param_groups]
            generators = _generator_states()
            with _running_its_code():
                original.step()
            if _generator_states() != generators:
                fact = "its step() draws random numbers, which would differ in a mirror and in a replay"
                remedy = "draw them from a torch.Generator that you seed from a step count in its state"
                raise refusal(self._optimizer, fact, remedy)
            for rate, group in zip(rates, original.param_groups, strict=True):
                if rate is not None and rate != group["lr"]:
                    fact = "its step() changes a group's lr, which the job sets before each update"
                    raise refusal(self._optimizer, fact, "keep its own rate under another key of the group")
        self._changing = [
            name
            for name, value in _attributes(original).items()
            if not _are_equal(value, attributes.get(name, []))
        ]
        return self._outcome(parameters, [original] * len(parameters))

    def _copy_for(self, parameters: Sequence[Tensor]) -> Optimizer:
        optimizer = self._optimizer
        result = object.__new__(type(optimizer))
        built = self._build(parameters, range(len(parameters)))
        own = {key: value for key, value in optimizer.state.items() if isinstance(key, str)}
        state: dict[Any, Any] = defaultdict(dict, copy.deepcopy(own))
        state.update(built.state)  # what the constructor creates must have the miniatures' shapes
        replacements: dict[int, Any] = {id(optimizer): result, id(optimizer.state): state}
        for tensor, parameter in zip(_tensors_of(optimizer), parameters, strict=True):
            replacements[id(tensor)] = parameter
            vars(parameter).update(vars(tensor))
        vars(result).update(copy.deepcopy(vars(optimizer), replacements))  # its __getstate__ drops most
        for group, rebuilt in zip(result.param_groups, built.param_groups, strict=True):
            # These have numbers for tensors, and the CPU's implementation.
            group.update({key: rebuilt[key] for key in rebuilt if key not in _NO_STATE})
        return result

    def _run_rebuilt(
        self, pieces: Sequence[Sequence[int]], steps: Sequence[Gradients], *, resumes: bool = False
    ) -> list[Any]:
        parameters = self._parameters()
        optimizers = [self._build(parameters, piece) for piece in pieces]
        for number, gradients in enumerate(steps):
            if resumes and number == _STEPS_BEFORE_RESUME:
                optimizers = list(map(functools.partial(self._resumed, parameters), pieces, optimizers))
            _set_gradients(parameters, gradients)
            for optimizer in optimizers:
                self._set_rates(optimizer)
                with torch.no_grad():
                    optimizer.step()
        owners = {
            index: optimizer.optimizers[0]
            for piece, optimizer in zip(pieces, optimizers, strict=True)
            for index in piece
        }
        return self._outcome(parameters, [owners[index] for index in range(len(parameters))])

    def _resumed(
        self, parameters: Sequence[Tensor], piece: Sequence[int], old: CombinedOptimizer
    ) -> CombinedOptimizer:
        new = self._build(parameters, piece)
        for tensor, state in old.state.items():
            new.state[tensor] = plain_values.nested_state(_saved(state))
        for group, old_group in zip(new.param_groups, old.param_groups, strict=True):
            if group["params"]:
                group.update(
                    plain_values.nested_state(
                        _saved({k: v for k, v in old_group.items() if k not in MEMBERS})
                    )
                )
        return new

    def _set_rates(self, optimizer: Optimizer | CombinedOptimizer) -> None:
        for group, rate in zip(optimizer.param_groups, self._rates, strict=True):
            if rate is not None:
                group["lr"] = rate

    def _outcome(self, parameters: Sequence[Tensor], owners: Sequence[Optimizer]) -> list[Any]:
        """Return the weights and all optimizer state, which may take effect only after a warm-up."""
        shared: dict[Tensor, tuple[Any, ...]] = {}
        outcome: list[Any] = list(parameters)
        try:
            for owner in dict.fromkeys(owners):
                attributes = _attributes(owner) if self._changing else {}
                own = [value for name in self._changing for value in attributes.get(name, [])]
                for group in filter(itemgetter("params"), owner.param_groups):
                    values = {key: group[key] for key in sorted(group) if key not in _NO_STATE}
                    shared |= dict.fromkeys(
                        group["params"], (*own, *plain_values.flat_state(values).values())
                    )
            for parameter, owner in zip(parameters, owners, strict=True):
                state = plain_values.flat_state(owner.state.get(parameter, {})).values()
                self._check_storable(state)
                outcome += [*shared[parameter], *state]
        except plain_values.NotPlainError as error:
            fact = f"its state holds a {type(error.value).__name__}, which a checkpoint cannot keep"
            raise refusal(self._optimizer, fact, _KEEP_STATE) from None
        return outcome

    def _check_storable(self, state: Iterable[Any]) -> None:
        for tensor in (value for value in state if isinstance(value, Tensor)):
            is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout is torch.strided
            if not is_dense or tensor.dtype not in DTYPE_NAMES:
                kind = f"{type(tensor).__name__} ({tensor.dtype}, {tensor.layout})"
                fact = f"its state holds a {kind}, which a checkpoint cannot keep"
                raise refusal(
                    self._optimizer, fact, f"use dense tensors of {', '.join(DTYPE_NAMES.values())}"
                )


@contextmanager
def _running_its_code() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise _StepError from error


def _saved(state: Mapping[str, Any]) -> dict[str, Any]:
    flat = plain_values.flat_state(state)
    return {
        key: value.detach().clone() if isinstance(value, Tensor) else value for key, value in flat.items()
    }


def _attributes(optimizer: Optimizer) -> dict[str, list[Any]]:
    """Return copies of the tensors and plain values that it keeps outside its groups and tensors' state."""
    values = {name: value for name, value in vars(optimizer).items() if name not in _OF_EVERY_OPTIMIZER}
    values |= {f"state[{key!r}]": value for key, value in optimizer.state.items() if isinstance(key, str)}
    attributes = {}
    for name, value in values.items():
        contents = list(value) if isinstance(value, deque) else value
        if not _has_parameter(contents):
            with suppress(plain_values.NotPlainError):
                attributes[name] = list(_saved({name: contents}).values())
    return attributes


def _has_parameter(value: object) -> bool:
    if isinstance(value, list | tuple):
        return any(map(_has_parameter, value))
    return isinstance(value, nn.Parameter)


def _set_gradients(parameters: Sequence[Tensor], gradients: Gradients) -> None:
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = None if gradient is None else gradient.clone()


def _generator_states() -> tuple[object, ...]:
    _, key, position, *_ = np.random.get_state()
    return random.getstate(), torch.get_rng_state().numpy().tobytes(), np.asarray(key).tobytes(), position


def _are_equal(first: Sequence[Any], second: Sequence[Any]) -> bool:
    """Compare two outcomes. The same code has computed both, so they may not even differ by rounding."""
    return len(first) == len(second) and all(map(_is_equal, first, second))


def _is_equal(first: Any, second: Any) -> bool:
    if not (isinstance(first, Tensor) and isinstance(second, Tensor)):
        return type(first) is type(second) and bool(first == second)
    if first.shape != second.shape:
        return False
    return torch.equal(first, second) or bool(((first == second) | (first.isnan() & second.isnan())).all())
