"""Decides whether a job takes its optimizer and its schedule from the Program or from the manifest."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any, Final

from torch import nn

from backupsync.errors import ProgramError
from backupsync.spec import TrainingSpec
from backupsync.spec.training import Scaling
from backupsync_worker.checks.bytecode_search import defines, mentions_text, used_attributes
from backupsync_worker.checks.manifest_counterparts import Difference
from backupsync_worker.optimizer.description import record_arguments, refusal
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer, optimizers_in
from backupsync_worker.tensors.seeding import fork_rng, seed_everything

CALLED_METHODS: Final = (
    "__init__",
    "__post_init__",
    "model",
    "dataset",
    "loss",
    "collate",
    "lengths",
    "before_iteration",
)
"""The methods of a Program that every job may call to train."""
_NAMES_OF_PARAMETERS: Final = ("params", "parameters")
"""A method `optimizer` whose argument has such a name takes no model, so it is a helper of the program."""


def load_optimizer(program: Any, model: nn.Module, training: TrainingSpec) -> ProgramOptimizer:
    """Call the program's `optimizer` and check its result, for a job without the manifest's."""
    name = type(program).__name__
    if not _has_optimizer(program):
        raise ProgramError(
            f"spec.training.optimizer: is not set, and {name} has no method optimizer(self, model); define "
            "it and return an optimizer or a list of them, or set the field, as in {name: AdamW, lr: 0.001}"
        )
    has_schedule = defines(program, "schedule") and not _is_helper(program, model, "schedule", "optimizer")
    if has_schedule and training.schedule is not None:
        raise ProgramError(
            f"spec.training.schedule = {training.schedule.name}: would have no effect, because {name} has "
            "the method schedule(); remove the field or the method"
        )
    record_arguments()
    with fork_rng():
        seed_everything(training.seed, "optimizer")
        returned = program.optimizer(model)
    methods = ["schedule"] if has_schedule else []
    reads_lr_scale = mentions_text("lr_scale", program, methods, optimizers_in(returned))
    optimizer = ProgramOptimizer(returned, model, has_schedule=has_schedule, reads_lr_scale=reads_lr_scale)
    _check_rates_exist(optimizer, training)
    return optimizer


def overridden_methods(program: object, is_used: Callable[[str], bool]) -> Iterator[Difference]:
    """Yield the methods that `training.optimizer` keeps the job from calling, and that nothing else calls."""
    name = type(program).__name__
    if _has_optimizer(program) and not is_used("optimizer"):
        yield Difference(
            f"BackupSync never calls {name}.optimizer(), because spec.training.optimizer is set",
            "remove the field to train with the method's optimizer, or remove or rename the method",
        )
    if (arguments := _arguments(program, "schedule", 2)) is not None and not is_used("schedule"):
        yield Difference(
            f"BackupSync never calls {name}.schedule(), because spec.training.optimizer is set",
            "replace the field with the method optimizer(self, model), or the method with "
            "spec.training.schedule. Rename a method that is not meant for this job",
            is_sure="opt" in arguments[0] or arguments[1] == "step",  # and not, say, a noise schedule
        )


def has_before_iteration(program: object, model: nn.Module) -> bool:
    """Whether the job should call that method. If `loss` calls it, it would otherwise run twice."""
    if not callable(getattr(program, "before_iteration", None)):
        return False
    is_called_by_loss = "before_iteration" in used_attributes(program, ("loss",), (), ())
    return not (is_called_by_loss or _is_helper(program, model, "before_iteration", "model"))


def _is_helper(program: object, model: nn.Module, method: str, argument: str) -> bool:
    """Whether `method` cannot take `argument` and a step. Raises ProgramError if nothing calls it then."""
    if not defines(program, method) or _arguments(program, method, 2) is not None:
        return False
    if method not in used_attributes(
        program, (*CALLED_METHODS, "optimizer", "evaluate"), model.modules(), ()
    ):
        raise ProgramError(
            f"{type(program).__name__}.{method}(): cannot be called with the {argument} and a step; define "
            f"it as {method}(self, {argument}, step), or rename it"
        )
    return True


def _has_optimizer(program: object) -> bool:
    arguments = _arguments(program, "optimizer", 1)
    return arguments is not None and arguments[0] not in _NAMES_OF_PARAMETERS


def _arguments(program: object, method: str, count: int) -> list[str] | None:
    """Return the names under which a method takes `count` arguments; None if there is no such method."""
    if not defines(program, method):
        return None
    try:
        bound = inspect.signature(getattr(program, method)).bind(*range(count))
    except TypeError:
        return None
    names = list(bound.arguments)
    return names + names[-1:] * (count - len(names))  # `*args` takes several


def _check_rates_exist(optimizer: ProgramOptimizer, training: TrainingSpec) -> None:
    settings = {
        "schedule": training.schedule is not None,
        "warmup": training.warmup is not None,
        "scaling": training.scaling is not Scaling.NONE,
    }
    field = next((name for name, is_set in settings.items() if is_set), None)
    for each in optimizer.optimizers:
        if field is not None and any(group.get("lr") is None for group in each.param_groups):
            fact = f"has no lr, so spec.training.{field} would have no effect"
            raise refusal(
                each, fact, "give it an lr (Adafactor also needs relative_step=False), or remove the field"
            )
