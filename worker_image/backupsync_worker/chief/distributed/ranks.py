"""Decides which rank and world size the script sees, and warns where they are not those of torchrun.

Only the script's own code gets them. A library that saw several processes would start a process group.
The chief has rank 0, and every worker has rank 1, because workers do not own a part of the data.
"""

import sys
from contextlib import suppress
from functools import cache
from types import FrameType
from typing import Final

import torch
from torch.utils.data import get_worker_info

from backupsync import reasons
from backupsync_worker.checks.missing_join import USE_DDP_MODE
from backupsync_worker.chief.distributed.own_generators import rank_seeds_own_generator
from backupsync_worker.chief.process import (
    current_job,
    is_chief,
    notice,
    script_frames,
    script_line,
    world_size,
)
from backupsync_worker.chief.script_source import callee_contains, running_sources, script_contains
from backupsync_worker.chief.start import current_training
from backupsync_worker.chief.store import STORE, StoreUnavailableError
from backupsync_worker.multiprocess.supervisor import SUPERVISOR

_RANK: Final = r"(\b|_)(rank|process_index)\b"
_IS_ZERO: Final = r"(\(\)|'\]\)?|', [-'\d]+\)+)? (([=!]=|<=?|>) '?[01]\b|(not )?in [(\[{](-1|0))"
_SELECTS_GPU: Final = r"(cuda:|device\w*(\(| ?=)|\.cuda\(|\.to\()[^=\n]*(?<!local_)(rank|process_index)\b"
_SELECTS_DATA: Final = "|".join(
    (
        rf"[\w)\]]\[[^\]\n'=]*{_RANK}[^\]\n]*:",  # data[rank::world_size]
        rf"% \S+ [=!]= \S*{_RANK}",  # index % world_size == rank
        rf"(shard|split|chunk|islice|range(?!\([\w.]+\)))\w*\(.*{_RANK}",  # range(rank) is a matrix's rank
        rf"{_RANK}(\(\))? \+ 1\) \*|\* \(\S*{_RANK}(\(\))? \+ 1\)",  # end = (rank + 1) * share
        rf"(start|begin|offset|position)\w* = .*{_RANK}",
    )
)

_read: set[str] = set()
"""The expressions with which the script has read its rank."""


def calling_script() -> FrameType | None:
    """Return the caller of the patch that calls this, if it is the script's code outside a training step."""
    training = current_training()
    if (training is not None and training.in_forward) or get_worker_info() is not None:
        return None
    frame = sys._getframe(2)
    if frame.f_globals.get("__name__") == "os":  # os.getenv
        frame = sys._getframe(3)
    reads_for_script = frame.f_globals.get("__name__") == "timm.utils.distributed"
    return frame if reads_for_script or frame is next(script_frames(), None) else None


def shares_machine_with_chief() -> bool:
    """Return whether this is a local job. On a cluster, each pod counts as a machine."""
    job = current_job()
    return job is not None and bool(job[0].run_directory)


def selects_data_by_rank() -> bool:
    """Return whether the script would take only a part of its data if it saw several processes."""
    return _slices_by_rank() or script_contains(rf"Sampler\(.*{_RANK}|num_replicas")


def _slices_by_rank() -> bool:
    return script_contains(_SELECTS_DATA) or callee_contains(_RANK, _SELECTS_DATA)


def uses_rank() -> bool:
    """Return whether the script has read its rank, or may get it from Lightning or Transformers."""
    return bool(_read) or script_contains(r"\.(global_rank|process_index)\b|rank_zero_only\.rank")


def rank(expression: str, *, local: bool = False) -> int:
    """Return the value for an `expression` of the script that reads its rank or its local rank."""
    _read.add(expression)
    process = 0 if SUPERVISOR.group is None else SUPERVISOR.group.local_rank.process
    if (local or script_contains(_SELECTS_GPU)) and torch.cuda.device_count():
        warn_of_rank(expression, "it selects the GPU", local=local)
        return process
    if rank_seeds_own_generator(frozenset(running_sources())):
        warn_of_rank(expression, "it seeds a generator of the script's own", local=local)
        return 0
    if _slices_by_rank():
        warn_of_rank(expression, "the script selects data by rank", local=local)
        return 0
    if script_contains(r"is_initialized|(get|getenv)\('WORLD_SIZE|num_processes > 1"):
        # A script with optional DDP skips its collectives, because it sees a single process.
        if script_contains(r"(dist|distributed)\.(broadcast|scatter)"):
            warn_of_rank(expression, "the script broadcasts only in a process group", local=local)
            return 0
        if not is_chief() and current_training() is None and script_contains(r"\bbarrier\("):
            _wait_until_chief_trains()
    return process if local and not shares_machine_with_chief() else int(not is_chief())


@cache
def _wait_until_chief_trains() -> None:
    with suppress(StoreUnavailableError):
        STORE.get("never set")


def warn_of_rank(expression: str, cause: str, *, local: bool = False) -> None:
    """Warn that workers run the code for rank 0, if the script has such code."""
    name = "local_(rank|process_index)" if local else _RANK
    if is_chief() and script_contains(name + _IS_ZERO) and not script_contains(r" = \S*is_chief\("):
        notice(
            reasons.RANK_ZERO_ON_WORKERS,
            f"{script_line()}: {expression} is the same in the chief and the workers, because {cause}, so "
            "the workers also run the code for rank 0",
            f"test backupsync.is_chief() instead of the rank; {USE_DDP_MODE}",
        )


def warn_of_world_size(expression: str) -> None:
    """Warn that the script sees one process, unless it also asks BackupSync for their number."""
    if is_chief() and world_size() > 1 and not script_contains(r"(?<!\w)world_size\(\)"):
        notice(
            reasons.WORLD_SIZE_IS_ONE,
            f"{script_line()}: {expression} tells the script that it is the only process, but each step "
            f"averages the batches of {world_size()}",
            "compute learning rates, schedules and batch sizes from backupsync.world_size(), and leave the "
            f"script's DDP code turned off; {USE_DDP_MODE}",
        )
