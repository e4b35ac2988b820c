"""Decides which rank and world size the script sees, and warns where they are not those of torchrun.

Only the script's own code gets them. A library that saw several processes would start a process group.
The chief has rank 0. If it has seen a single process, the workers have rank 0 too, as under plain Python.
Otherwise their rank is a guess, which is usually 1.
"""

import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Final

import torch
from torch.utils.data import get_worker_info

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync_worker.checks.missing_join import USE_DDP_MODE
from backupsync_worker.chief import process
from backupsync_worker.chief.distributed.own_generators import rank_seeds_own_generator
from backupsync_worker.chief.files.overlay import OVERLAY
from backupsync_worker.chief.loop.state import LOOP
from backupsync_worker.chief.process import is_chief, notice, script_frames, script_line, world_size
from backupsync_worker.chief.script_source import running_sources, script_contains
from backupsync_worker.chief.start import current_training
from backupsync_worker.chief.state.sync import worker_state
from backupsync_worker.chief.store import STORE, StoreUnavailableError
from backupsync_worker.connection.membership import RestartRequired
from backupsync_worker.multiprocess.supervisor import SUPERVISOR

_RANK: Final = r"(\b|_)(rank|process_index)\b"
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
_REMEDY: Final = f"use backupsync.is_chief() and backupsync.device() instead of the rank; {USE_DDP_MODE}"
_SIZE_KEY: Final = "largest world size"
_SINGLE: Final = "the script sees a single process"

_causes: set[str | None] = set()
"""What has happened when the user's script read its rank. Normally that is 0 in the chief, the copy that runs
the optimizer, and 1 on workers; None stands for such a read. A string is a reason why workers were told rank
0 too, such as that the script selects its GPU by rank."""
_sizes: set[int] = set()
"""The world sizes that this process's script has been told so far, when it asked for one."""


def calling_script() -> FrameType | None:
    """From within a patched function, return its caller's frame if that is the user's own code.

    Returns None for a library's call, during a forward pass, and in a DataLoader's worker process.
    `timm.utils.distributed`, which reads the rank for the script, counts as the user's code.
    """
    training = current_training()
    if (training is not None and training.in_forward) or get_worker_info() is not None:
        return None
    frame = sys._getframe(2)  # frame 1 is the patch
    if frame.f_globals.get("__name__") == "os":  # os.getenv
        frame = sys._getframe(3)
    reads_for_script = frame.f_globals.get("__name__") == "timm.utils.distributed"
    return frame if reads_for_script or frame is next(script_frames(), None) else None


def shares_machine_with_chief() -> bool:
    """Return whether the workers share a machine with the chief, the process that runs the optimizer.

    They do in a local job. On a cluster, each pod counts as a machine of its own.
    """
    job = process.current_job()
    return job is not None and bool(job.launch.run_directory)


def selects_data_by_rank() -> bool:
    """Return whether the script's source seems to split its data by rank, as in `data[rank::world_size]`."""
    return script_contains(_SELECTS_DATA) or script_contains(rf"Sampler\(.*{_RANK}|num_replicas")


def uses_rank() -> bool:
    """Return whether the script may depend on its rank.

    That is so if it has read its rank, or seems to train with Lightning or the Transformers Trainer.
    """
    trainers = {"lightning.pytorch", "pytorch_lightning", "backupsync.transformers"}
    return bool(_causes) or (LOOP.model is None and not sys.modules.keys().isdisjoint(trainers))


def report_size(size: int) -> int:
    """Record that the script has been told this world size, and return it.

    The copy of the script that acts as rank 0 also publishes the largest one, from which the workers decide
    which rank to show to the script.
    """
    if size not in _sizes and STORE.writable:
        with suppress(StoreUnavailableError):
            STORE.set(_SIZE_KEY, b"%d" % max({size, *_sizes}))
    _sizes.add(size)
    return size


def rank(expression: str, *, local: bool = False) -> int:
    """Return the rank, or the local rank, to show to a script that asks for it.

    That is normally 0 in the copy of the script that runs the optimizer, and 1 on every worker. Workers act
    as rank 0 too, with a warning, if the script seems to select its GPU or its data by rank, believes that it
    is the only process, or asks for the local rank on a cluster. `expression` is how the script asked, for
    that warning.
    """
    index = 0 if SUPERVISOR.group is None else SUPERVISOR.group.local_rank.process
    if (local or script_contains(_SELECTS_GPU)) and torch.cuda.device_count():
        value = index
        cause = "it selects the GPU"
    elif script_contains(_SELECTS_DATA) or rank_seeds_own_generator(frozenset(running_sources())):
        value = 0
        cause = "the script seems to select data or seed its own generator by rank"
    elif not is_chief() and (_chief_saw_one_process() or _sizes == {1}) and not _has_failed():
        value = 0
        cause = _SINGLE
        OVERLAY.leave_rank_zero = retry_with_rank_one
    elif local and not shares_machine_with_chief():
        value = index
        cause = "each pod counts as a machine"
    else:
        value = int(not is_chief())
        cause = None
    _causes.add(cause)
    worker_state().on_other_data = _on_other_data
    if cause:
        warn_of_rank(expression, cause, value)
    elif value:
        fact = "is 1 on every worker, so the model is wrong if the script selects or draws its data by rank"
        notice(reasons.RANK_ONE_ON_WORKERS, f"{script_line()}: {expression} {fact}", _REMEDY)
    return value


@cache
def _chief_saw_one_process() -> bool:
    """On a worker, return whether the chief's script was told that the world size is 1.

    The chief is the copy of the script that runs the optimizer. This blocks until it begins to train, which
    also replaces the barriers that a script leaves out when it sees a single process.
    """
    with suppress(StoreUnavailableError):
        STORE.get("never set")  # a missing key is answered only when the chief trains
        return STORE.get(_SIZE_KEY) == b"1"
    return True


def _failure_marker() -> Path:
    job = process.current_job()
    scratch = None if job is None else job.launch.scratch_directory
    return Path(scratch or process.run_directory(), "failed-as-rank-0")


@cache
def _has_failed() -> bool:
    """Return whether this worker was restarted because its script failed when told that it is rank 0."""
    return _failure_marker().exists()


def retry_with_rank_one(failure: str) -> None:
    """If this worker's script was told that it is the only process, restart it with rank 1 instead of 0.

    Call this when the script cannot run its code for rank 0, for example because that reads `.grad`.
    `failure` says what happened. The restart is requested by raising RestartRequired.
    """
    if _SINGLE in _causes:
        with suppress(OSError):
            _failure_marker().write_text(failure)
            raise RestartRequired(f"the script {failure} as rank 0, so this worker restarts as rank 1")


def _on_other_data(name: str) -> None:
    failure = "has other data than the chief"
    retry_with_rank_one(failure)
    has_rank_one = None in _causes
    if has_rank_one and _sizes and not (_has_failed() and _failure_marker().read_text() == failure):
        fact = f"the workers' {name} differs from the chief's, and they all have rank 1"
        raise ProgramError(f"{fact}; do not select data by rank, because the job divides it between them")


def warn_of_rank(expression: str, cause: str, value: object = 0) -> None:
    """Warn that the script's rank (`expression`) is `value` on the workers too, so all act as rank 0.

    `cause` says why.
    """
    fact = f"is {value} on the workers too, because {cause}, so they all act as rank 0"
    notice(reasons.RANK_ZERO_ON_WORKERS, f"{script_line()}: {expression} {fact}", _REMEDY)


def warn_of_world_size(expression: str) -> None:
    """Warn that `expression` tells the script that it is the only process, although the job has several.

    There is no warning if the script also calls `backupsync.world_size()`.
    """
    if is_chief() and world_size() > 1 and not script_contains(r"(?<!\w)world_size\(\)"):
        notice(
            reasons.WORLD_SIZE_IS_ONE,
            f"{script_line()}: {expression} tells the script that it is the only process, but each step "
            f"averages the batches of {world_size()}",
            "compute learning rates, schedules and batch sizes from backupsync.world_size(), test "
            f"backupsync.is_chief() instead of the rank, and leave DDP turned off; {USE_DDP_MODE}",
        )
