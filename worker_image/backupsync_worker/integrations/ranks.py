"""Gives the script its rank through Accelerate, Lightning, Fabric and Transformers, from its first line.

Accelerate and Fabric must go on seeing one process, so the job warns of rates and schedules that differ
from torchrun's for that reason.
"""

import ast
import re
from collections.abc import Callable, Iterator
from functools import cache, partial
from types import ModuleType
from typing import Any, Final
from weakref import WeakKeyDictionary

from backupsync_startup.import_callbacks import after_import
from torch.compiler import is_compiling

from backupsync import reasons
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.distributed import ranks
from backupsync_worker.chief.process import is_chief, notice, script_frames, script_line, world_size
from backupsync_worker.chief.script_source import Source, name_of, running_sources, source_of

_PROCESSES: Final = frozenset({"num_processes", "world_size"})
_RATE: Final = re.compile(r"(.*_)?(lr|rate|decay|momentum)|.*accum.*", re.IGNORECASE)
_COUNT: Final = re.compile(r"steps|iters|batch_size", re.IGNORECASE)
_SCHEDULER: Final = re.compile(r"LR$|WarmRestarts$|[sS]chedule")
_DATASET: Final = re.compile(r"data\b|set|(\b|_)ds\b")

_fixed_schedulers: WeakKeyDictionary[Any, tuple[str, str]] = WeakKeyDictionary()
"""The schedulers prepared by Accelerate whose number of steps does not adapt to the number of processes, so
that the job can warn once they change the learning rate. Each maps to the script's line that prepared it, and
to the part that is fixed: "schedule" or "warm-up"."""


def patch_framework_ranks() -> None:
    """Make Accelerate, Lightning, Fabric and Transformers show the script its rank in the job.

    Each is patched when it is imported.
    """
    after_import("accelerate.accelerator", _patch_accelerate)
    after_import("lightning_utilities.core.rank_zero", _patch_rank_zero_only)
    after_import("transformers.training_args", _patch_transformers)
    for package in ("lightning.fabric", "lightning_fabric"):
        after_import(f"{package}.fabric", _patch_fabric)
    for package in ("lightning.pytorch", "pytorch_lightning"):
        after_import(package, _patch_lightning)


def _patch_accelerate(module: ModuleType) -> None:
    for owner in (module.Accelerator, module.AcceleratorState, module.PartialState):
        _show_ranks(owner, "process_index", "local_process_index")
        _show(owner, "num_processes", partial(_report_one_process, "num_processes"))
    if is_chief():
        Patch.RANKS.wrap(module.Accelerator, "prepare_scheduler", around(_prepare_scheduler))
        Patch.RANKS.wrap(module.AcceleratedScheduler, "step", around(_step_scheduler))
        return
    state = module.PartialState
    Patch.RANKS.replace(state, "print", do_nothing)
    Patch.RANKS.wrap(state, "on_process", around(_on_process))
    if ranks.shares_machine_with_chief():
        Patch.RANKS.replace(state, "on_local_main_process", lambda *_, **__: do_nothing)
        for owner in (module.Accelerator, module.AcceleratorState, state):
            _show(owner, "is_local_main_process", is_chief)


def _patch_rank_zero_only(module: ModuleType) -> None:
    module.rank_zero_only.rank = int(not is_chief())


def _patch_lightning(module: ModuleType) -> None:
    for owner in (module.Trainer, module.LightningModule):
        _show(owner, "local_rank", partial(ranks.rank, "local_rank", local=True))


def _patch_transformers(module: ModuleType) -> None:
    name = "local_process_index"
    _show(module.TrainingArguments, name, partial(ranks.rank, name, local=True))


def _patch_fabric(module: ModuleType) -> None:
    _show_ranks(module.Fabric, "global_rank", "local_rank")
    _show(module.Fabric, "world_size", partial(_report_one_process, "Fabric's world_size"))
    if not is_chief():
        Patch.RANKS.replace(module.SingleDeviceStrategy, "is_global_zero", False)
        Patch.RANKS.replace(module.Fabric, "print", do_nothing)


def _show_ranks(owner: type, rank: str, local_rank: str) -> None:
    _show(owner, rank, partial(ranks.rank, rank))
    _show(owner, local_rank, partial(ranks.rank, local_rank, local=True))


def _show(owner: type, name: str, value: Callable[[], int]) -> None:
    """Patch the attribute `owner.name`, so that the user's own code reads `value()` from it.

    The framework itself still reads the original value.
    """
    original = vars(owner).get(name)

    def read(instance: Any) -> Any:
        if not is_compiling() and ranks.calling_script():
            return value()
        if original is not None:
            return original.fget(instance)
        if name not in instance.__dict__:
            raise AttributeError(name)
        return instance.__dict__[name]

    Patch.RANKS.replace(
        owner, name, property(read, lambda instance, assigned: vars(instance).update({name: assigned}))
    )


def _on_process(original: Function, state: Any, function: Any = None, process_index: Any = None) -> Any:
    return do_nothing if function and process_index == 0 else original(state, function, process_index)


def do_nothing(*_arguments: Any, **_keywords: Any) -> None:
    """Ignore the call.

    On a worker, this replaces functions that only rank 0 should run, such as Accelerate's `print`. They run
    in the chief, the copy of the script that runs the optimizer.
    """


def _report_one_process(expression: str) -> int:
    frame = next(script_frames())
    if frame.f_lineno in _scaling_lines(source_of(frame.f_code.co_filename)):
        ranks.warn_of_world_size(expression)
    return ranks.report_size(1)


@cache
def _scaling_lines(source: Source) -> set[int | None]:
    """Return the numbers of the lines that compute a hyperparameter from the number of processes.

    Examples are a learning rate, or a step count that depends on the batch size. Accelerate and Fabric tell
    the script that there is only one process, so the job warns at those lines. In a scheduler's steps that
    number cancels out, so those lines are left out. None stands for an AST node without a line number.
    """
    lines: set[int | None] = set()
    for name, value in _settings(source):
        divides = _COUNT.search(name) and _has_division(value)
        if not (divides or _RATE.fullmatch(name)):
            continue
        inputs = list(source.inputs(value))
        if not divides or any("batch_size" in name_of(node).lower() for node in inputs):
            attributes = (node for node in inputs if isinstance(node, ast.Attribute))
            lines |= {node.end_lineno for node in attributes if node.attr in _PROCESSES}
    return lines


def _has_division(expression: ast.AST) -> bool:
    return any(isinstance(node, ast.Div | ast.FloorDiv) for node in ast.walk(expression))


def _settings(source: Source) -> Iterator[tuple[str, ast.AST]]:
    """Yield the name and the AST value of each assignment and keyword argument in a source file.

    A learning rate that is passed to an optimizer by position is yielded as `lr`.
    """
    for name, values in source.values.items():
        yield from ((name, value) for value in values if not isinstance(value, ast.FunctionDef))
    for node in source.nodes:
        if isinstance(node, ast.keyword) and node.arg:
            yield node.arg, node.value
        elif isinstance(node, ast.Call) and re.search(r"(optim\.\w+|SGD|AdamW?)$", ast.unparse(node.func)):
            yield from (("lr", rate) for rate in node.args[1:2])


def _prepare_scheduler(prepare: Function, accelerator: Any, scheduler: Any) -> Any:
    prepared = prepare(accelerator, scheduler)
    if prepared is not scheduler and prepared.step_with_optimizer and world_size() > 1:
        arguments = [argument for source in running_sources() for argument in _scheduler_arguments(source)]
        warm_ups = [adapts for is_warm_up, adapts in arguments if is_warm_up]
        if not any(adapts for _, adapts in arguments):
            _fixed_schedulers[prepared] = script_line(), "schedule"
        elif warm_ups and not any(warm_ups):
            _fixed_schedulers[prepared] = script_line(), "warm-up"
    return prepared


def _scheduler_arguments(source: Source) -> Iterator[tuple[bool, bool]]:
    """Yield two flags for each argument of the learning rate schedulers that a source file creates.

    The first is whether it sets a warm-up, and the second whether it depends on the number of processes.
    """
    calls = (node for node in source.nodes if isinstance(node, ast.Call) and _SCHEDULER.search(name_of(node)))
    for call in calls:
        for index, argument in enumerate([*call.args, *call.keywords]):
            text = ast.unparse(argument).lower()
            inputs = list(source.inputs(argument))
            if re.match(r"optimizer=|[\w.]*opt\w*$", text):
                continue
            is_warm_up = "warm" in text or (index == 1 and "with_warmup" in name_of(call))
            yield is_warm_up and "lambda" not in text, any(map(_adapts, inputs))
            if name_of(call) == "LambdaLR" and _PROCESSES.isdisjoint(map(name_of, inputs)):
                variables = (
                    node
                    for node in inputs
                    if isinstance(node, ast.Attribute) or name_of(node) in source.values
                )
                warm_ups = (node for node in variables if "warm" in name_of(node).lower())
                yield from ((True, any(map(_adapts, source.inputs(node)))) for node in warm_ups)


def _adapts(node: ast.AST) -> bool:
    """Return whether an expression in the script depends on the number of processes.

    The length of a DataLoader does, for example, once Accelerate has prepared it.
    """
    if isinstance(node, ast.Call) and name_of(node) == "len":  # `prepare` has divided a loader's length
        return not _DATASET.search(ast.unparse(node))
    return name_of(node) in _PROCESSES or name_of(node).endswith("loader")


def _step_scheduler(step: Function, prepared: Any, *arguments: Any, **keywords: Any) -> None:
    """Step an Accelerate scheduler, and warn if its schedule takes more steps than under torchrun.

    `prepared` is the AcceleratedScheduler, and `step` its original method. The warning waits until the
    learning rate changes, because the schedule may be constant, or its warm-up empty.
    """
    if prepared not in _fixed_schedulers:
        step(prepared, *arguments, **keywords)
        return
    group = prepared.scheduler.optimizer.param_groups[0]
    before = float(group["lr"])
    step(prepared, *arguments, **keywords)
    after = float(group["lr"])
    if after == before:
        return
    line, part = _fixed_schedulers.pop(prepared)
    if part == "schedule" or after > before:
        notice(
            reasons.SCHEDULE_IS_LONGER,
            f"{line}: the learning rate's {part} takes {world_size()} times as many steps as under torchrun, "
            "where Accelerate advances it once for each process",
            f"for torchrun's rates, divide the {part}'s fixed numbers of steps by backupsync.world_size(); "
            "to keep these rates, multiply them by accelerator.num_processes",
        )
