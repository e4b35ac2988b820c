"""Handles what a script still uses of torchrun's variables and `torch.distributed` in a job with a chief.

There is no process group. Code that only works under torchrun gets a result, or an error with its
replacement. Code that tests whether it runs under torchrun is told that it does not, so that it leaves
DDP turned off.
"""

import inspect
import os
import re
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final

import torch.distributed as dist
from torch import Tensor, nn
from torch.compiler import is_compiling
from torch.distributed.distributed_c10d import is_initialized as has_group
from torch.utils.data import DistributedSampler, Sampler

from backupsync.errors import ProgramError
from backupsync.runtime.exit_codes import CHIEF_STARTS_OVER
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.checks.missing_join import USE_DDP_MODE
from backupsync_worker.chief.distributed import collectives, ranks
from backupsync_worker.chief.process import OR_USE_DDP, script_line, world_size
from backupsync_worker.chief.script_source import catches_errors, guarded_calls, script_contains
from backupsync_worker.runtime.program_digests import is_user_file

_VARIABLES: Final = frozenset({"RANK", "LOCAL_RANK", "WORLD_SIZE"})
_CONDITIONS: Final = frozenset({"is_available", "is_initialized"})
_NO_GROUP: Final = "the job has no process group"
_REPLACEMENTS: Final = {
    "init_process_group": "remove it",
    "DistributedDataParallel": "pass the model itself to backupsync.prepare()",
    r"\.module": "use the model itself",
    r"\.no_sync": "remove it, and pass accumulate= to backupsync.prepare()",
    r"\.set_epoch": "remove it, because the job shuffles every epoch",
    "get_rank|(LOCAL_)?RANK": "use backupsync.is_chief() and backupsync.device()",
    "get_world_size|WORLD_SIZE": "use backupsync.world_size(), but do not divide the data by it",
    "(all_)?(reduce|gather).*": (
        "remove it and any division by the world size, because backupsync.backward() returns the mean loss, "
        "backupsync.log() averages other training metrics, and the chief evaluates all the data"
    ),
    "broadcast.*|scatter.*": "send values from the chief with backupsync.broadcast()",
    ".*": "remove it, because workers do not communicate with each other",
}


def patch_distributed() -> None:
    """Patch `os.environ` and `torch.distributed`, so that a torchrun script runs without a process group.

    Call this before the script starts.
    """
    patch = Patch.DISTRIBUTED
    patch.wrap(type(os.environ), "__getitem__", partial(_for_variables, _required_variable))
    for name in ("get", "__contains__"):
        patch.wrap(type(os.environ), name, partial(_for_variables, _optional_variable))
    patch.wrap(DistributedSampler, "__init__", around(_with_all_data))
    patch.wrap(dist, "init_process_group", _only_alone)
    functions: dict[str, Function] = {
        "is_initialized": _answer_is_initialized,
        "get_rank": lambda *_, **__: ranks.rank("get_rank()"),
        "get_world_size": _get_world_size,
        "barrier": _barrier,
        "broadcast": _broadcast,
        "broadcast_object_list": _broadcast_object_list,
        "destroy_process_group": lambda *_, **__: None,
    }
    for name, function in functions.items():
        patch.wrap(dist, name, partial(_for_script, function))


def _for_variables(read: Function, original: Function) -> Function:
    def patched(environment: Any, key: str, *default: Any, **keywords: Any) -> Any:
        if key in _VARIABLES and not is_compiling() and (frame := ranks.calling_script()):
            value = None if key in environment else read(frame, key, *default, **keywords)
            if value is not None:
                return str(value)
            if key == "WORLD_SIZE" and environment.get(key) == "1":
                ranks.report_size(1)
        return original(environment, key, *default, **keywords)

    return patched


def _required_variable(frame: FrameType, name: str) -> int | None:
    if catches_errors(frame, directly=True):
        return _optional_variable(frame, name)
    if name == "WORLD_SIZE":
        return None if ranks.selects_data_by_rank() else ranks.report_size(world_size())
    return ranks.rank(name, local=name == "LOCAL_RANK")


def _optional_variable(_frame: FrameType, name: str, default: Any = None) -> int | None:
    """Return the value for a script's optional read of RANK, LOCAL_RANK or WORLD_SIZE; None means unset.

    Only a rank that is read with the default 0 gets a value. With any other default, the script can tell
    whether the variable is set, and would turn on DDP.
    """
    if name != "WORLD_SIZE" and default in (0, "0"):
        return ranks.rank(name, local=name == "LOCAL_RANK") or None  # rank 0 leaves it unset
    ranks.report_size(1)
    if name == "WORLD_SIZE" or script_contains("'WORLD_SIZE'|get_world_size"):
        ranks.warn_of_world_size(f"the unset variable {name}")
    if name != "WORLD_SIZE":
        ranks.warn_of_rank(name, _NO_GROUP, "unset")
    return None


def _for_script(function: Function, original: Function) -> Function:
    """Return a replacement for the `torch.distributed` function `original`.

    If the user's own code calls it without a process group, `function` runs instead, with the caller's frame
    as its first argument. If that returns NotImplemented, `original` runs, and raises torch's own error.
    """

    def patched(*arguments: Any, **keywords: Any) -> Any:
        result = NotImplemented
        if not is_compiling() and not has_group() and (frame := ranks.calling_script()):
            result = function(frame, *arguments, **keywords)
        return original(*arguments, **keywords) if result is NotImplemented else result

    return patched


def _answer_is_initialized(frame: FrameType) -> bool:
    """Return the result of the script's `dist.is_initialized()`, in a job without a process group.

    It is True only if the code that depends on it just calls `get_rank()`. Any other script is told False, so
    that it leaves DDP turned off.
    """
    calls = guarded_calls(frame, _CONDITIONS)
    if calls == {"get_rank"}:
        return True
    ranks.report_size(1)
    if "get_world_size" in calls and not calls & {"all_reduce", "all_gather", "all_gather_object"}:
        ranks.warn_of_world_size("is_initialized()")
    if "get_rank" in calls and "init_process_group" not in calls:
        ranks.warn_of_rank("the rank", _NO_GROUP)
    return False


def _get_world_size(frame: FrameType, *_: Any, **__: Any) -> Any:
    if catches_errors(frame, directly=True):
        ranks.report_size(1)
        ranks.warn_of_world_size("the error of get_world_size()")
        return NotImplemented
    return NotImplemented if ranks.selects_data_by_rank() else ranks.report_size(world_size())


def _barrier(_frame: FrameType, *_: Any, async_op: bool = False, **__: Any) -> Any:
    if async_op:
        return NotImplemented
    collectives.barrier()
    return None


def _broadcast(_frame: FrameType, tensor: Tensor, src: int = 0, *_: Any, **options: Any) -> Any:
    if src or options.get("async_op"):
        return NotImplemented
    collectives.broadcast_tensor(tensor)
    return None


def _broadcast_object_list(
    _frame: FrameType, object_list: list[Any], src: int = 0, *_: Any, **__: Any
) -> Any:
    if src:
        return NotImplemented
    collectives.broadcast_object_list(object_list)
    return None


def _with_all_data(
    init: Function,
    self: Any,
    dataset: Any,
    num_replicas: Any = None,
    rank: Any = None,
    *arguments: Any,
    **keywords: Any,
) -> None:
    """Wrap `DistributedSampler.__init__`, so that by default the sampler yields all examples.

    The job divides the training examples between the workers itself, and a single process evaluates. An
    explicit `num_replicas` above 1 is kept.
    """
    if num_replicas in (None, 1):
        num_replicas = 1
        rank = 0
    init(self, dataset, num_replicas, rank or 0, *arguments, **keywords)


def _only_alone(original: Function) -> Function:
    """Wrap `init_process_group` so that it raises ProgramError if the script asks for several processes.

    Such a group would wait forever for ranks that no process has.
    """

    def initialize(*arguments: Any, **keywords: Any) -> Any:
        bound = inspect.signature(original).bind(*arguments, **keywords)
        size = bound.arguments.get("world_size", -1)
        if size > 1 and ranks.calling_script():
            raise _refusal(script_line(), "init_process_group")
        if size == 1:
            ranks.report_size(1)
            bound.arguments["rank"] = 0
        return original(*bound.args, **bound.kwargs)

    return initialize


@contextmanager
def explaining_ddp_errors() -> Iterator[None]:
    """Turn errors that the block raises for lack of DDP into a ProgramError with the line and the fix.

    Other ProgramErrors get the advice to run the script with `--ddp`.
    """
    try:
        yield
    except ProgramError as error:
        if "--ddp" not in str(error) and CHIEF_STARTS_OVER not in str(error):
            error.args = (f"{error}; {OR_USE_DDP}",)
        raise
    except (AttributeError, KeyError, RuntimeError, ValueError) as error:
        frames = list(traceback.walk_tb(error.__traceback__))
        lines = [(Path(frame.f_code.co_filename), line) for frame, line in frames]
        user_lines = [(path, line) for path, line in lines if path.is_absolute() and is_user_file(path)]
        if not user_lines:
            raise
        name = _ddp_feature(error, [frame for frame, _ in frames])
        if name is None:
            raise
        path, line = user_lines[-1]
        raise _refusal(f"{path.name}, line {line}", name) from None


def _ddp_feature(error: Exception, frames: list[FrameType]) -> str | None:
    if isinstance(error, KeyError):
        name = str(error).strip("'")
        return name if name in _VARIABLES else None
    if isinstance(error, AttributeError):
        of_model = error.name in ("module", "no_sync") and isinstance(error.obj, nn.Module)
        of_sampler = error.name == "set_epoch" and isinstance(error.obj, Sampler | None)
        return f".{error.name}" if of_model or of_sampler else None
    if re.search(r"process group has not been initialized|environment variable \w+ expected", str(error)):
        for frame in frames:
            if frame.f_globals.get("__name__") in (has_group.__module__, nn.parallel.distributed.__name__):
                return frame.f_code.co_qualname.partition(".")[0]
    return None


def _refusal(line: str, name: str) -> ProgramError:
    remedy = next(text for pattern, text in _REPLACEMENTS.items() if re.fullmatch(pattern, name))
    return ProgramError(f"{line}: `{name}` needs DDP, but {_NO_GROUP}; {remedy}; {USE_DDP_MODE}")
