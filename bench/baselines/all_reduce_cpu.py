"""A script that prints gloo's CPU time to all-reduce two numbers, the bound of `ddp-cpu`."""

import tempfile
import time

import torch
import torch.distributed as dist
from torch.multiprocessing.spawn import start_processes

CALLS = 900


def milliseconds(*, reduce: bool) -> float:
    """Return this rank's CPU time for one pass of a loop that pauses, with or without an all-reduce."""
    counts = torch.zeros(2)
    dist.barrier()
    start = time.process_time()
    for _ in range(CALLS):
        if reduce:
            dist.all_reduce(counts)
        time.sleep(0.002)
    return 1000 * (time.process_time() - start) / CALLS


def run_rank(rank: int, ranks: int, store: str) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=store, rank=rank, world_size=ranks)
    total = torch.tensor(milliseconds(reduce=True) - milliseconds(reduce=False))
    dist.all_reduce(total)
    if rank == 0:
        print(f"{ranks} ranks: {total.item() / ranks:.1f} ms per rank", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    for count in (2, 4):
        with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory:
            start_processes(run_rank, (count, f"file://{directory}/store"), count, start_method="fork")
