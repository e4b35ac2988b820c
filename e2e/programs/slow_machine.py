"""Training in which one pod or node is slower in forward and backward: a `Program`, and a DDP script.

The script saves on SIGTERM, and each rank appends its steps to `steps-RANK`.
"""

import itertools
import os
import signal
import socket
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset

from backupsync_worker import Program

PASS_SECONDS = 0.25
SLOWDOWN = 1.4
NODE_SLOWDOWN = 4


class Model(nn.Linear):
    """Worker 2 of a job whose name starts with `slow` is slow in its first pod, as is any on SLOW_NODE."""

    def __init__(self) -> None:
        super().__init__(4, 1)
        pod = socket.gethostname()
        is_slow = pod.startswith("slow") and pod.endswith("-worker-2-1")
        self.seconds = PASS_SECONDS * (SLOWDOWN if is_slow else 1)
        if os.environ.get("NODE", "") == os.environ.get("SLOW_NODE"):
            self.seconds *= NODE_SLOWDOWN

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        time.sleep(self.seconds)
        outputs = super().forward(inputs)
        outputs.register_hook(lambda _: time.sleep(self.seconds))  # type: ignore[no-untyped-call]
        return outputs


class Regression(Program):
    def model(self) -> nn.Module:
        return Model()

    def dataset(self) -> TensorDataset:
        return TensorDataset(torch.randn(256, 4, generator=torch.Generator().manual_seed(0)))

    def loss(self, model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
        outputs: torch.Tensor = model(batch[0])
        return outputs.square().mean()


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    stop_requested = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop_requested.set())
    model = DistributedDataParallel(Model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    done = 0
    if Path("checkpoint.pt").exists():
        done, weights = torch.load("checkpoint.pt")
        model.load_state_dict(weights)
    torch.manual_seed(rank)
    for step in itertools.count(done + 1):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        must_stop = stop_requested.is_set()
        with Path(f"steps-{rank}").open("a") as log:
            print(step, file=log)
        if must_stop:
            break
    if rank == 0:
        torch.save((step, model.state_dict()), "checkpoint.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
