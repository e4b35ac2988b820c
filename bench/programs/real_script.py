"""The script of `overlap-gain`, `overlap-loss` and `balance-loss`: real models under CPU quotas.

`real_script.py DIRECTORY WORKLOAD` is a worker's loop, and `train_ddp` the same training as plain DDP.
"""

import json
import os
import sys
import time
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from harness.local_runs import BENCH
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler, TensorDataset

import backupsync.ddp
from backupsync.runtime.import_path import prepend_import_path
from programs.ddp_script import ADAMW_LEARNING_RATE, language_model

BATCH: Final = 16
SAVE_EVERY: Final = 4
RESNET: Final = "ResNet-18"
LARGE_EMBEDDING: Final = "a language model with a large embedding"
CHARACTERS: Final = "a character model"


class Workload(NamedTuple):
    """What the machines train."""

    model: str
    seed: int = 0
    stall_seconds: float = 0.0
    """For this long, a different machine's loader stalls in every fourth step."""
    cgroups: tuple[str, ...] = ()
    bucket_bytes: int = 0
    balanced: bool = False
    """Whether slower machines get fewer examples."""


def build(name: str) -> tuple[nn.Module, Any]:
    """Return a model and its dataset. Only the character model is trained to a loss, and has real data."""
    prepend_import_path(BENCH.parent / "examples")
    if name == CHARACTERS:
        program = language_model()
        return program.model(), program.dataset()
    if name == RESNET:
        from torchvision.models import resnet18  # noqa: PLC0415

        return resnet18(num_classes=10), TensorDataset(torch.randn(64, 3, 96, 96), torch.randint(10, (64,)))
    from charlm import Transformer  # noqa: PLC0415

    return Transformer(16_000, 192, 4, 4, 64), TensorDataset(*torch.randint(16_000, (2, 64, 64)))


def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    """Return the cross-entropy of a mini-batch of images or of sequences."""
    return nn.functional.cross_entropy(model(batch[0]).flatten(0, -2), batch[1].flatten())


class Machine(Dataset[Any]):
    """One machine's model, and its view of the dataset."""

    def __init__(self, work: Workload, rank: int) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(work.seed)
        self.model, self._dataset = build(work.model)
        self._work, self._rank, self._stall = work, rank, 0.0

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, index: int) -> Any:
        stall, self._stall = self._stall, 0.0
        time.sleep(stall)
        return self._dataset[index]

    def limit_cpu(self) -> None:
        """Enter the machine's cgroup."""
        Path(self._work.cgroups[self._rank], "cgroup.procs").write_text(str(os.getpid()))

    def after_backward(self, directory: Path, iteration: int) -> None:
        """Save the weights that this iteration has used, and decide whether the next one stalls."""
        turn, place = divmod(iteration + 1, 4)
        self._stall = self._work.stall_seconds * ((turn % len(self._work.cgroups), place) == (self._rank, 2))
        if self._work.model == CHARACTERS and iteration % SAVE_EVERY == 0:
            torch.save(self.model.state_dict(), own := directory / f"saving-{self._rank}")
            own.rename(directory / f"step-{iteration}.pt")


def train_ddp(directory: Path, work: Workload) -> None:
    """Run one rank for an epoch. Rank 0 writes the time at which each step ended."""
    dist.init_process_group("gloo")
    machine = Machine(work, rank := dist.get_rank())
    model = DistributedDataParallel(machine.model, bucket_cap_mb=work.bucket_bytes / 2**20)
    optimizer = torch.optim.AdamW(model.parameters(), ADAMW_LEARNING_RATE)
    loader = DataLoader(machine, BATCH, sampler=DistributedSampler(machine, seed=work.seed), drop_last=True)
    if work.balanced:
        backupsync.ddp.enable(backup_workers=0)
    batches = backupsync.ddp.balance(loader, max_batch_size=BATCH * 3 // 2)  # without effect in plain DDP
    with (directory / f"ends-{rank}").open("w", buffering=1) as log:
        for iteration, batch in enumerate(batches):
            (loss(model, batch) * batches.weight).backward()
            machine.after_backward(directory, iteration)
            optimizer.step()
            optimizer.zero_grad()
            if iteration == 0:  # the clock starts here, and DDP mode has started its aggregator
                machine.limit_cpu()
                dist.barrier()
            print(time.time(), file=log)


def train_session(directory: Path, work: Workload) -> None:
    """Run one worker of a parameter server."""
    with backupsync.join() as session:
        machine = Machine(work, session.rank)
        model = session.attach(machine.model, machine)
        machine.limit_cpu()
        for step in session:
            session.push(loss(model, session.batch()))
            machine.after_backward(directory, step.iteration)


if __name__ == "__main__":
    train_session(Path(sys.argv[1]), Workload(*json.loads(sys.argv[2])))
