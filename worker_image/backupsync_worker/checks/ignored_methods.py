"""Refuses a Program with methods that other frameworks call, but neither BackupSync nor the Program does."""

import inspect
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import ChainDataset, DataLoader, Dataset, IterableDataset

from backupsync import reasons
from backupsync.reasons import Notice
from backupsync.spec import TrainingSpec
from backupsync_worker.checks.bytecode_search import defines, used_attributes
from backupsync_worker.checks.ignored_training_code import first_rates, refusal_for
from backupsync_worker.checks.manifest_counterparts import (
    Counterparts,
    Difference,
    StandInOptimizer,
    is_declarable,
)
from backupsync_worker.checks.optimizer_methods import CALLED_METHODS, overridden_methods
from backupsync_worker.optimizer.description import USE_SCHEDULE
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer, contents_of

_COLLATE: Final = "define the Program's method collate(self, examples)"
_OPTIMIZERS: Final = ("configure_optimizers", "optimizer")
_SCHEDULERS: Final = ("scheduler", "lr_scheduler")
_REPLACEMENTS: Final = {
    "collate_fn": _COLLATE,
    **dict.fromkeys(
        _OPTIMIZERS,
        "define optimizer(self, model), or set spec.training.optimizer and spec.training.schedule",
    ),
    **dict.fromkeys(
        _SCHEDULERS,
        "set spec.training.schedule, or define schedule(self, optimizer, step) beside optimizer(self, model)",
    ),
    **dict.fromkeys(("sampler", "batch_sampler"), "draw the examples in the dataset's __getitem__"),
}
"""The methods that would change the trained model, with what to do instead."""
_VALIDATION_METHODS: Final = ("validation_step", "val_dataloader")
_EPOCH_IN_DATASET: Final = (
    "use the global random generators, which are seeded anew for every mini-batch, or read "
    "backupsync.current_iteration().epoch in loss()"
)
_EPOCH_IN_CHAIN: Final = "give the outermost IterableDataset a set_epoch() that calls it"


def check_methods(
    program: object,
    model: nn.Module,
    dataset: Any,
    training: TrainingSpec,
    notice: Notice,
    optimizer: ProgramOptimizer | None = None,
) -> list[Optimizer]:
    """Raise ProgramError if a Program has a method or an optimizer that would change the model if it ran.

    It is accepted if the program uses it itself, or the manifest's `training` does the same. Methods that a
    plain loop may not call either, such as `set_epoch`, get one warning through `notice`. `optimizer` is
    the job's, if the program has built it. Returns the optimizers that the manifest's replaces.
    """
    check = _MethodCheck(program, model, dataset, training, optimizer)
    if refusal := refusal_for(check.differences(), notice):
        raise refusal
    if advice_by_method := dict(check.doubtful_methods()):
        notice(reasons.METHOD_IGNORED, *_never_called(advice_by_method))
    return check.replaced


def _never_called(advice_by_method: dict[str, str]) -> tuple[str, str]:
    fact = f"BackupSync never calls {', '.join(advice_by_method)}"
    return fact, "; ".join(f"instead of {method}, {advice}" for method, advice in advice_by_method.items())


class _MethodCheck:
    def __init__(
        self,
        program: object,
        model: nn.Module,
        dataset: Any,
        training: TrainingSpec,
        optimizer: ProgramOptimizer | None,
    ) -> None:
        self._program = program
        self._name = type(program).__name__
        self._model = model
        self._dataset = dataset
        self._datasets = list(_with_wrapped(dataset, set()))
        self._training = training
        self._counterparts = Counterparts(model, training)
        self._optimizer = optimizer
        self._called = list(CALLED_METHODS)
        if optimizer is not None:
            self._called += ["optimizer", "schedule"]
        self.replaced: list[Optimizer] = []

    def _is_used(self, name: str, *, in_training: bool = False) -> bool:
        """Whether the program's own code reads an attribute `name`; with `in_training`, not to evaluate."""
        methods = self._called if in_training else [*self._called, "evaluate"]
        objects = [*self._model.modules(), *self._datasets]
        unless_called = {*_REPLACEMENTS, *_VALIDATION_METHODS, "evaluate"}
        return name in used_attributes(self._program, methods, objects, unless_called)

    def _collators(self) -> Iterator[str]:
        if getattr(self._program, "collate", None) is None:
            for owner in (self._program, *self._datasets):
                # A DataLoader in place of a dataset has its own error.
                if defines(owner, "collate_fn") and not isinstance(owner, DataLoader):
                    yield f"{type(owner).__name__}.collate_fn()"

    def differences(self) -> Iterator[Difference]:
        if self._optimizer is None:
            yield from overridden_methods(self._program, self._is_used)
        ignored = {name: _COLLATE for name in self._collators() if not self._is_used("collate_fn")}
        found: list[Difference] = []
        for name, advice in _REPLACEMENTS.items():
            is_handled = name in ("collate_fn", *self._called)
            if is_handled or not defines(self._program, name) or self._is_used(name):
                continue
            method = f"{self._name}.{name}()"
            if (built := self._call(name)) is None:
                ignored[method] = advice
            else:
                found += self._compare(f"BackupSync never calls {method}", built)
                self.replaced += [each for each in built if isinstance(each, Optimizer)]
        if ignored:
            fact, remedy = _never_called(ignored)
            yield Difference(fact, f"{remedy}. Remove or rename a method that is not meant for this job")
        yield from found
        for name, value in list(getattr(self._program, "__dict__", {}).items()):
            if not self._is_for_model(value) or self._is_the_jobs(value):
                continue
            # A differentiable inner loop, for example, takes only its settings from an optimizer.
            is_used = self._is_used(name)
            for difference in self._compare(f"BackupSync never steps {self._name}.{name}", [value]):
                yield difference._replace(is_sure=difference.is_sure and not is_used)
            if isinstance(value, Optimizer) and not is_used:
                self.replaced.append(value)

    def _call(self, name: str) -> list[Any] | None:
        """Return the optimizers and schedulers that a method builds, or None if that cannot be found out."""
        if self._training.optimizer is None:  # there is nothing to compare them with
            return None
        if name in _OPTIMIZERS:
            attempts: list[tuple[Any, ...]] = [(), (self._model,), (self._model.parameters(),)]
        elif name in _SCHEDULERS:
            stand_in = StandInOptimizer(self._model.parameters(), self._training.optimizer.lr)
            attempts = [(), (stand_in,)]
        else:
            return None
        for arguments in attempts:
            with suppress(Exception):
                result = getattr(self._program, name)(*arguments)
                built = [value for value in contents_of(result) if _optimizer_of(value) is not None]
                return built if built or result is None else None
        return None

    def _is_for_model(self, value: object) -> bool:
        if (optimizer := _optimizer_of(value)) is None:
            return False
        held = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        return not held.isdisjoint(map(id, self._model.parameters()))

    def _is_the_jobs(self, value: object) -> bool:
        if self._optimizer is None or _optimizer_of(value) not in self._optimizer.optimizers:
            return False
        return isinstance(value, Optimizer) or self._optimizer.description.has_schedule

    def _compare(self, context: str, built: list[Any]) -> Iterator[Difference]:
        for difference in self._differences_of(built):
            yield difference._replace(fact=f"{context}: {difference.fact}")

    def _differences_of(self, built: list[Any]) -> Iterator[Difference]:
        counterparts = self._counterparts
        for value in built:
            optimizer = _optimizer_of(value)
            assert optimizer is not None
            if not self._is_for_model(value):
                yield Difference("it optimizes other parameters than those of model()", "remove it")
            elif self._optimizer is not None and value is not optimizer:
                yield Difference(f"the program's {type(value).__name__} has no effect", USE_SCHEDULE)
            elif is_declarable(value) or isinstance(value, LambdaLR):
                yield from counterparts.of_scheduler(value)
            elif value is not optimizer:
                yield counterparts.of_unknown_schedule(f"the program's {type(value).__name__}")
            yield from counterparts.of_optimizer(optimizer, first_rates(optimizer))

    def doubtful_methods(self) -> Iterator[tuple[str, str]]:
        for name in self._collators():
            if not self._is_used("collate_fn", in_training=True):
                yield name, _COLLATE
        for name in _VALIDATION_METHODS if getattr(self._program, "evaluate", None) is None else ():
            if defines(self._program, name) and not self._is_used(name):
                yield f"{self._name}.{name}()", "define evaluate(self, model)"
        is_stream = isinstance(self._dataset, IterableDataset)
        if not is_stream or not hasattr(self._dataset, "set_epoch"):
            advice = _EPOCH_IN_CHAIN if is_stream else _EPOCH_IN_DATASET
            for part in self._datasets:
                if defines(part, "set_epoch"):
                    yield f"{type(part).__name__}.set_epoch()", advice


def _optimizer_of(value: object) -> Optimizer | None:
    if isinstance(value, Optimizer):
        return value
    optimizer = inspect.getattr_static(value, "optimizer", None)
    is_scheduler = isinstance(optimizer, Optimizer) and hasattr(value, "step")
    return optimizer if is_scheduler else None


def _with_wrapped(dataset: Any, seen: set[int]) -> Iterator[Any]:
    """Yield a dataset and those within it, once each. Of iterable ones, only a ChainDataset is searched."""
    if id(dataset) in seen:
        return
    seen.add(id(dataset))
    yield dataset
    if isinstance(dataset, IterableDataset) and not isinstance(dataset, ChainDataset):
        return  # its __iter__ may call the methods of the datasets that it reads
    for name, value in getattr(dataset, "__dict__", {}).items():
        if name == "dataset" or isinstance(value, Dataset):
            yield from _with_wrapped(value, seen)
        elif name == "datasets" and isinstance(value, list | tuple | dict):
            for part in value.values() if isinstance(value, dict) else value:
                yield from _with_wrapped(part, seen)
