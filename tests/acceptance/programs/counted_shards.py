"""Sharded streams, and a model with one weight per example, which counts how often that was trained on."""

import os
import signal
import time
from pathlib import Path

import torch
from torch.utils.data import IterableDataset

import backupsync

EXAMPLES = 1200
OPTIMIZER = {"name": "Adam", "lr": 1.0, "betas": [0.0, 0.0], "eps": 1.0e-12}
"""Without momentum, Adam adds the learning rate to the weight of each example in an update."""


class Range(IterableDataset):
    def __init__(self, start: int, end: int) -> None:
        self.start = start
        self.end = end

    def __iter__(self):
        return iter(range(self.start, self.end))

    def shard(self, rank: int, total: int):
        return type(self)(self.end * rank // total, self.end * (rank + 1) // total)


class RangeWithState(Range):
    done = 0

    def __iter__(self):
        while self.start + self.done < self.end:
            self.done += 1
            yield self.start + self.done - 1
        self.done = 0

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


class Parquet(IterableDataset):
    def __init__(self, directory: Path) -> None:
        import datasets

        files = sorted(map(str, directory.glob("*.parquet")))
        self.stream = datasets.IterableDataset.from_parquet(files)

    def __iter__(self):
        return iter(self.stream)

    def shard(self, rank: int, total: int):
        from datasets.distributed import split_dataset_by_node

        return split_dataset_by_node(self.stream, rank=rank, world_size=total)


class Train(backupsync.Program):
    """Files in `directory` steer it. No worker starts while `no-machine` exists, and the job crawls from
    iteration I while `crawl.I` does. Each `kill.I.*` kills one worker at iteration I."""

    def __init__(self, directory: str = ".", kind: str = "state", too_long: int = -1) -> None:
        self.directory = Path(directory)
        self.kind = kind
        self.too_long = too_long
        while (self.directory / "no-machine").exists():
            time.sleep(0.1)

    def model(self):
        return torch.nn.ParameterDict({"seen": torch.zeros(EXAMPLES)})

    def dataset(self):
        if self.kind == "parquet":
            return Parquet(self.directory)
        return {"state": RangeWithState, "no state": Range}[self.kind](0, EXAMPLES)

    def loss(self, model, batch):
        rows = batch["row"] if isinstance(batch, dict) else batch
        iteration = backupsync.current_iteration().iteration
        if self.too_long in rows:
            raise torch.OutOfMemoryError("one very long example")
        for order in self._due("kill.*", iteration):
            self._die_once(order)
        time.sleep(1.0 if self._due("crawl.*", iteration) else 0.02)
        return -model["seen"][rows].mean()

    def _due(self, pattern: str, iteration: int) -> list[Path]:
        return [path for path in self.directory.glob(pattern) if iteration >= int(path.name.split(".")[1])]

    def _die_once(self, order: Path) -> None:
        try:
            order.unlink()
        except FileNotFoundError:
            return
        (self.directory / "no-machine").touch()
        os.kill(os.getpid(), signal.SIGKILL)
