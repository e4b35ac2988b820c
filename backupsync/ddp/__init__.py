"""DDP mode: backup workers for a script that uses `DistributedDataParallel`.

A rank that is late skips its backward pass, and the gradient is the mean of the passes that were computed. A
skip is one such pass, and a position is the index of a pass within its iteration. A worker consists of
`processes` consecutive ranks, its torchrun agent and, if it restarts in place, a supervisor. A route is
ZeroMQ's identity of a connection.
"""

import os
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch.utils.data import DataLoader

    from backupsync_worker.ddp.balancing.balanced_loader import BalancedLoader

__all__ = ["balance", "enable"]


def enable(
    backup_workers: int = 1,
    *,
    processes_per_worker: int | None = None,
    port: int = 0,
    trace: str | os.PathLike[str] | None = None,
    skip_policy: str = "Throughput",
    shuffles: bool = False,
) -> None:
    """Let late ranks of this DDP script skip backward passes. Call it in every rank, before training.

    Rank 0 starts the aggregator, which prints a summary when the script ends. If only some ranks call this,
    the script trains as plain DDP, with a warning. If DDP mode is already on, as under
    `backupsync run`, it keeps its options.

    Args:
        backup_workers: How many workers may skip each backward pass (b). With 0, the job only reports slow
            and hung ranks, also with FSDP, and estimates what one backup worker would save.
        processes_per_worker: How many consecutive ranks count as one worker. Defaults to the ranks of a node
            if the job has several nodes, and otherwise to 1.
        port: The aggregator's TCP port on the host of rank 0. Defaults to a free one.
        trace: A file for the times and outcomes of every iteration, as JSON lines.
        skip_policy: `"Throughput"` skips a pass only for a slow machine, and only if that lowers the time per
            trained example. `"IterationTime"` lets any late worker skip.
        shuffles: Declares that each rank's batches are a random sample of all data. Without it,
            `"Throughput"` skips only if the training loader's sampler is seen to shuffle across the ranks.

    Raises:
        BackupSyncError: An argument is invalid, or does not fit the world size.
    """
    own_launcher = import_module("backupsync_worker.ddp.launch.own_launcher")  # the operator does not have it
    path = None if trace is None else str(Path(trace).absolute())
    options = own_launcher.Options(backup_workers, processes_per_worker, port, path, skip_policy, shuffles)
    own_launcher.enable(options)


def balance(loader: "DataLoader[Any]", *, max_batch_size: int, multiple_of: int = 1) -> "BalancedLoader":
    """Give slower ranks fewer examples of each global batch, and faster ranks more. Call it in every rank.

    Multiply a loss that is a mean by the result's `weight`, as in `(loss * loader.weight).backward()`. The
    guide "Balanced batches" covers other losses, Accelerate, the Trainer and Lightning.
    Outside DDP mode, the batches are those of `loader`, and the weight is 1.

    Args:
        loader: A `DataLoader` with a `DistributedSampler`, or with another sampler whose order follows from
            its `rank`, `num_replicas` and epoch.
        max_batch_size: The most examples that a rank may get. It must be above the loader's batch size, and
            the same in all ranks.
        multiple_of: Keeps every size a multiple of this number, such as 2 for code that pairs examples. It
            must divide the loader's batch size. A short last batch keeps the size that `loader` gives it.

    Returns:
        An iterable with the length and the attributes of `loader`. Its `weight` is the size of the last batch
        over the mean size in all ranks. Call its `set_epoch(epoch)` before each epoch. To resume within an
        epoch, `skip_first_batches(count)` lets its next iteration begin after that many batches.

    Raises:
        BackupSyncError: The loader cannot be divided, an argument is invalid, or the job has backup
            workers. Fetching a batch raises it if the script has stopped reading the weight.
    """
    module = import_module("backupsync_worker.ddp.balancing.balanced_loader")
    balanced: BalancedLoader = module.BalancedLoader(loader, max_batch_size, multiple_of)
    return balanced
