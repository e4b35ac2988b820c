"""Serves a script that was written for one machine, although each worker of a job is a torchrun node.

With `--standalone`, all ranks get the variables of one node. Without it, a script that depends on them is
told so.
"""

import inspect
import os
import re
from collections.abc import Callable
from typing import Any, Final

from backupsync_startup.import_callbacks import after_import
from msgspec import UNSET

from backupsync import reasons
from backupsync.protocol.launch_config import WorkerLaunch, same_rank_remedy
from backupsync.reasons import Remark
from backupsync.runtime.patches import Function, Patch, around

_NO_SUCH_GPU: Final = re.compile(
    r"invalid device (ordinal|id)|but torch\.cuda\.device_count\(\) is [1-9]|but your machine only has",
    re.IGNORECASE,
)
"""How CUDA, torch and Lightning report the index of a GPU that the process cannot see."""


def present_one_node() -> None:
    """Set LOCAL_RANK and the related variables as if all ranks ran under one `torchrun --standalone`."""
    rank = os.environ["RANK"]
    world = os.environ["WORLD_SIZE"]
    os.environ.update(LOCAL_RANK=rank, LOCAL_WORLD_SIZE=world, GROUP_RANK="0", GROUP_WORLD_SIZE="1")


def watch_claimed_ranks(launch: WorkerLaunch, warn: Callable[[Remark], None]) -> None:
    """Call `warn` if the script gives `init_process_group` or a `DistributedSampler` its LOCAL_RANK."""
    names = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
    rank, local_rank, world, local_world = (int(os.environ[name]) for name in names)
    if rank == local_rank:
        return

    def report(call: str, effect: str) -> None:
        fact = (
            f"rank {rank} gave {call} the rank {local_rank}, which is its LOCAL_RANK; each worker is a node "
            f"with its own local rank {local_rank}, so {effect}"
        )
        warn(Remark(reasons.SAME_RANK, fact, same_rank_remedy(launch)))

    def init_group(original: Function, *arguments: Any, **keywords: Any) -> Any:
        given = dict(zip(inspect.signature(original).parameters, arguments, strict=False)) | keywords
        given_rank = given.get("rank", -1)  # torch reads the environment in place of -1
        claimed = os.environ.get("RANK") if given_rank == -1 else str(given_rank)
        if claimed == str(local_rank) and given.get("world_size", -1) in (-1, world, local_world):
            # Report it first, because the call may never return.
            report("init_process_group", "the ranks cannot form one process group")
        return original(*arguments, **keywords)

    def install(torch: Any) -> None:
        def init_sampler(original: Function, sampler: Any, *arguments: Any, **keywords: Any) -> None:
            original(sampler, *arguments, **keywords)
            actual_rank = torch.distributed.get_rank() if torch.distributed.is_initialized() else rank
            # With fewer replicas, ranks share their data on purpose, as in a model-parallel group.
            if sampler.num_replicas == world and sampler.rank == local_rank and local_rank != actual_rank:
                report(
                    "DistributedSampler", "several ranks read the same examples, and others are never read"
                )

        Patch.DDP_RANKS.wrap(torch.distributed, "init_process_group", around(init_group))
        Patch.DDP_RANKS.wrap(torch.utils.data.DistributedSampler, "__init__", around(init_sampler))

    after_import("torch", install)


def explain_missing_gpu(error: BaseException, launch: WorkerLaunch, world: int) -> None:
    """If `error` says that the script chose a GPU that it cannot see, add a note on how to fix that."""
    if isinstance(error, SystemExit):  # Hydra and click catch the actual error
        error = error.__context__ or error
    if not _NO_SUCH_GPU.search(str(error)):
        return
    hidden = "each worker sees only its own GPUs, and numbers them from 0"
    if launch.machine_gpus is UNSET:
        error.add_note(f"{hidden}: choose the GPU by LOCAL_RANK")
    elif world > max(1, launch.machine_gpus):
        error.add_note(
            f"the job's {world} processes, including those of backup workers, outnumber this machine's GPUs: "
            "run fewer workers or processes"
        )
    elif not launch.standalone and world > 1:
        error.add_note(
            f"{hidden}: pass --standalone to `backupsync run`, which makes all GPUs visible, or choose the "
            "GPU by LOCAL_RANK"
        )
