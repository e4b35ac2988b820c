"""A DDP script that does not import BackupSync. It is slower in a pod that has the file /tmp/slow."""

import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

PASS_SECONDS = 0.25
SLOWDOWN = 1.4


def compute(_: torch.Tensor) -> None:
    """Sleep for one pass, so that the machine's load has little effect."""
    time.sleep(PASS_SECONDS * (SLOWDOWN if Path("/tmp/slow").exists() else 1))


class Model(nn.Linear):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        compute(inputs)
        outputs = super().forward(inputs)
        outputs.register_hook(compute)  # type: ignore[no-untyped-call]
        return outputs


dist.init_process_group("gloo")
model = DistributedDataParallel(Model(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
while True:
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
