"""The script of the benchmarks `diagnosis-*`: an ordinary training loop with one kind of slowness or hang.

`diagnosis_script.py CASE` takes a Case as JSON. It prints its time per step and a digest of its weights.
"""

import gc
import hashlib
import json
import os
import random
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset

from programs.slowness_patterns import PATTERNS

LAYERS: Final = 4
LENGTH: Final = 64
WIDTH: Final = 16
FAULT_STEP: Final = 5
WARM_UP: Final = 3
STARTED_FILE: Final = "started"
"""Created in the working directory when the training loop begins."""


class Case(NamedTuple):
    """One run. Unless a pattern says otherwise, the last rank has the fault."""

    kind: str = "DDP"
    """DDP, FSDP, FSDP2 or manual."""
    fault: str = "equal"
    """A pattern, gc, evaluation (on rank 0), stuck-loader, out-of-data, mismatch, frozen or dead-node."""
    ranks: int = 8
    steps: int = 100
    step_seconds: float = 0.2
    """The length of the pauses that stand for computing. With 0, a wider model really computes."""

    @property
    def width(self) -> int:
        """The width of the model."""
        return WIDTH if self.step_seconds else 768


class _Pause(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, inputs: Tensor, seconds: float) -> Tensor:
        context.seconds = seconds
        time.sleep(seconds / 3)
        return inputs.tanh()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        time.sleep(context.seconds * 2 / 3)
        return gradient, None


class _Layer(nn.Linear):
    seconds = 0.0

    def forward(self, inputs: Tensor) -> Tensor:
        return _Pause.apply(super().forward(inputs), self.seconds * inputs.size(1) / LENGTH)


class _Batches(Dataset[Tensor]):
    def __init__(self, case: Case, rank: int, fault: str) -> None:
        self.case, self.rank, self.fault = case, rank, fault
        pattern = PATTERNS.get(case.fault, PATTERNS["equal"])
        self.pattern = pattern._replace(setup=pattern.setup._replace(machines=case.ranks))
        self.random = random.Random(rank)

    def __len__(self) -> int:
        return FAULT_STEP if self.fault == "out-of-data" else self.case.steps

    def __getitem__(self, step: int) -> Tensor:
        if (self.fault, step) == ("stuck-loader", FAULT_STEP):
            threading.Event().wait()
        time.sleep(self.pattern.at(step, self.rank).loading * self.case.step_seconds)
        factor = self.random.lognormvariate(0, 0.25) if self.pattern.setup.uneven else 1
        return torch.randn(4, round(LENGTH * factor), self.case.width)


def _model(case: Case) -> nn.Module:
    torch.manual_seed(0)
    model = nn.Sequential(*(_Layer(case.width, case.width) for _ in range(LAYERS)))
    if case.kind == "FSDP2":
        mesh = dist.init_device_mesh("cpu", (case.ranks,))
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    if case.kind == "FSDP":
        return FullyShardedDataParallel(model, device_id=torch.device("cpu"))
    return DistributedDataParallel(model) if case.kind == "DDP" else model


def _misbehave(fault: str, step: int) -> None:
    if fault == "gc" and step % 5 == 0:
        gc.unfreeze()
        gc.collect()  # of the objects of torch's modules
    if (fault, step) == ("mismatch", FAULT_STEP):
        dist.barrier()
    if (fault, step) == ("dead-node", FAULT_STEP):
        os.kill(os.getppid(), signal.SIGSTOP)  # the worker's agent
    if fault in ("frozen", "dead-node") and step == FAULT_STEP:
        os.kill(os.getpid(), signal.SIGSTOP)


@torch.no_grad()
def _evaluate(case: Case) -> None:
    model = _Layer(case.width, case.width)
    for inputs in DataLoader(_Batches(case._replace(steps=60), 0, ""), None):
        model(inputs)


def train(case: Case) -> None:
    """Run one rank, in the environment that torchrun provides."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, model, ends = dist.get_rank(), _model(case), []
    torch.manual_seed(rank)
    batches = _Batches(case, rank, case.fault if rank == case.ranks - 1 else "")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    Path(STARTED_FILE).touch()
    for step, inputs in enumerate(DataLoader(batches, None)):
        _Layer.seconds = batches.pattern.at(step, rank).factor * case.step_seconds / LAYERS
        model(inputs).square().mean().backward()
        for parameter in model.parameters() if case.kind == "manual" else ():
            dist.all_reduce(parameter.grad)
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.monotonic())
        _misbehave(batches.fault, step)
        if (case.fault, rank, step % 20) == ("evaluation", 0, 10):
            _evaluate(case)
    dist.barrier()
    weights = [(one.to_local() if case.kind == "FSDP2" else one).detach() for one in model.parameters()]
    digest = hashlib.sha256(b"".join(one.numpy().tobytes() for one in weights)).hexdigest()
    print(json.dumps([(ends[-1] - ends[WARM_UP]) / (len(ends) - 1 - WARM_UP), digest]), flush=True)


if __name__ == "__main__":
    train(Case(*json.loads(sys.argv[1])))
    # Only now that the model is gone: torch can deadlock on the GIL if DDP is the last to hold a gloo group.
    dist.destroy_process_group()
