"""Streams of numbered rows. Each worker logs the rows that it reads, and those that it computes."""

import os
import time
import traceback
from pathlib import Path

import torch
from torch.utils.data import IterableDataset

import backupsync
from backupsync import Program

ROWS = 2400


def log(path: Path, *values: int) -> None:
    with path.open("a") as file:
        print(*values, file=file)


def log_read(directory, row):
    """Log a row, unless a resumed worker reads it only to compare the stream's start."""
    if all(frame.f_code.co_name != "start_of_copy" for frame, _ in traceback.walk_stack(None)):
        log(directory / f"read-{os.getpid()}.log", row["row"])
    return row


class Rows(IterableDataset):
    """Has no state. While the file `hold` exists, a worker that begins to read stays in its first rows."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def __iter__(self):
        is_held = (self.directory / "hold").exists()
        for row in range(10**9):
            if is_held and (self.directory / "hold").exists():
                time.sleep(0.1)
            yield {"row": row}


class Shards(IterableDataset):
    def __init__(self, stream) -> None:
        self.stream = stream

    def __iter__(self):
        return iter(self.stream)

    def shard(self, rank: int, total: int):
        from datasets.distributed import split_dataset_by_node

        return split_dataset_by_node(self.stream, rank=rank, world_size=total)


class Train(Program):
    def __init__(self, directory: str, kind: str) -> None:
        self.directory = Path(directory)
        self.kind = kind

    def model(self):
        return torch.nn.Linear(1, 1)

    def dataset(self):
        if self.kind == "stateless":
            return Rows(self.directory)
        import datasets

        stream = datasets.Dataset.from_dict({"row": range(ROWS)}).to_iterable_dataset(num_shards=8)
        if self.kind == "shuffled":
            stream = stream.shuffle(seed=1, buffer_size=100)
        directory = self.directory
        stream = stream.map(lambda row: log_read(directory, row))
        return Shards(stream) if self.kind == "sharded" else stream

    def loss(self, model, batch):
        step = backupsync.current_iteration()
        log(self.directory / "computed.log", step.iteration, step.ticket, *batch["row"].tolist())
        # The job crawls from the iteration at which the test wants to interrupt it.
        is_awaited = any(step.iteration >= int(path.suffix[1:]) for path in self.directory.glob("crawl.*"))
        time.sleep(2.0 if is_awaited else 0.02)
        return model(batch["row"].float().unsqueeze(1) / 1e6).square().mean()


class Permuted(IterableDataset):
    """Has a state, and draws the order of each pass from torch's generator."""

    position = 0

    def __iter__(self):
        order = torch.randperm(100)
        while self.position < len(order):
            self.position += 1
            yield order[self.position - 1]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Places(Program):
    """Each row's weight adds up the places that it has had in its mini-batches, which is exact."""

    def model(self):
        model = torch.nn.Embedding(100, 1)
        torch.nn.init.zeros_(model.weight)
        return model

    def dataset(self):
        return Permuted()

    def loss(self, model, batch):
        return -(model(batch).flatten() * torch.arange(1, len(batch) + 1)).sum()
