"""A program for jobs that lose workers. A replacement joins only once the file `return` exists."""

import json
import os
import time
from pathlib import Path

import torch

import backupsync
from backupsync_worker import session as session_module

EXAMPLES = 203
RETURN_ITERATION = 12
"""Worker 0 waits in this iteration until the file `continue` exists."""


def examples():
    values = torch.randn(EXAMPLES, 5, generator=torch.Generator().manual_seed(0))
    values[:, 0] = torch.arange(EXAMPLES)
    return values


def wait_for(path):
    while not path.exists():
        time.sleep(0.02)


class Regression:
    """Each example has its number, three inputs and a noise term."""

    def __init__(self, directory=None, weighted=False, fault="", faulty_example=-1):
        self.directory = directory and Path(directory)
        self.weighted = weighted
        self.fault = fault
        self.faulty_example = faulty_example
        self.launch = json.loads(os.environ["BACKUPSYNC_WORKER"]) if directory else {}

    def model(self):
        if self.launch.get("attempt", 1) > 1 and self.launch["rank"]:
            wait_for(self.directory / "return")
        generator = torch.Generator().manual_seed(1)
        model = torch.nn.Sequential(torch.nn.Linear(3, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
        for parameter in model.parameters():
            torch.nn.init.normal_(parameter, std=0.3, generator=generator)
        return model

    def dataset(self):
        return list(examples())

    def loss(self, model, batch):
        if self.directory:
            self._in_a_job(batch)
        errors = (model(batch[:, 1:4])[:, 0] - batch[:, 1:].sum(1)).square()
        if self.fault == "nan" and self.faulty_example in batch[:, 0]:
            errors = errors * torch.nan
        if not self.weighted:
            return errors.mean()
        weights = 1 + batch[:, 0] % 5
        return (errors * weights).sum() / weights.sum(), weights.sum()

    def _in_a_job(self, batch):
        step = backupsync.current_iteration()
        backupsync.log(number=batch[:, 0].mean())
        with (self.directory / "batches.jsonl").open("a") as log:
            log.write(json.dumps([step.iteration, step.micro_batch, len(batch)]) + "\n")
        if self.launch["rank"] == 0 and step.iteration == RETURN_ITERATION:
            (self.directory / "waiting").touch()
            wait_for(self.directory / "continue")
        if self.fault == "size" and len(batch) != 16:
            raise ValueError(f"expected 16 examples, not {len(batch)}")
        if self.fault == "memory" and session_module.current().steps.current_task("loss").has_pushed:
            raise torch.OutOfMemoryError("no room for a gradient beside the activations")

    def evaluate(self, model):
        data = examples().to(next(model.parameters()).device)
        return {"error": (model(data[:, 1:4])[:, 0] - data[:, 1:].sum(1)).square().mean().item()}


class Stream(Regression, torch.utils.data.IterableDataset):
    def dataset(self):
        return self

    def __iter__(self):
        return iter(examples())


class ShardedStream(Stream):
    def shard(self, rank, total):
        return list(examples().repeat(8, 1)[rank::total])


if __name__ == "__main__":
    with backupsync.join() as session:
        program = Regression(**session.args)
        model = session.attach(program.model(), None if program.fault == "loader" else program.dataset())
        for _ in session:
            session.push(
                program.loss(model, examples()[:16] if program.fault == "loader" else session.batch())
            )
