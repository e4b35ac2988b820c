"""DDP mode: backup workers for a script that uses `DistributedDataParallel`.

A rank that is late skips its backward pass, and the gradient is the mean of the passes that were computed.
"""

import os
from importlib import import_module

__all__ = ["enable"]


def enable(
    backup_workers: int = 1,
    *,
    processes_per_worker: int | None = None,
    port: int = 0,
    trace: str | os.PathLike[str] | None = None,
) -> None:
    """Let late ranks of this DDP script skip backward passes. Call it in every rank, before training.

    Rank 0 starts the aggregator, which prints a summary when the script ends. The call does nothing if DDP
    mode is already on, as under `backupsync run --ddp`.

    Args:
        backup_workers: How many workers may skip each backward pass (b). With 0, the summary estimates what
            one backup worker would save.
        processes_per_worker: How many consecutive ranks count as one worker. Defaults to the ranks of a node
            if torchrun runs on several nodes, and otherwise to 1.
        port: The aggregator's TCP port on the host of rank 0. Defaults to a free one.
        trace: A file for the times and outcomes of every iteration, as JSON lines.

    Raises:
        BackupSyncError: An argument is invalid, or does not fit the world size.
    """
    own_launcher = import_module("backupsync_worker.ddp.own_launcher")  # the operator does not have it
    own_launcher.enable(backup_workers, processes_per_worker, port, trace)
