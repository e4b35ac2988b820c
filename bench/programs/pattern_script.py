"""The script of the benchmark `patterns`, which every side runs until it is killed.

`pattern_script.py ddp|session DIRECTORY WORKLOAD` is an ordinary DDP loop or a worker's loop, and takes a
Workload as JSON. Each machine logs its mini-batches in the directory.
"""

import itertools
import json
import random
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

import torch
import torch.distributed as dist
from harness.local_runs import LEARNING_RATE, MOMENTUM
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Subset

import backupsync
import backupsync.ddp
from backupsync_worker.data.batches import Batches
from programs.chat_lengths import PADDED_TOKENS, chat_tokens, similar_length_sampler
from programs.paced_model import Paced, backward_passes, set_step_seconds
from programs.slowness_patterns import Schedule

BATCH: Final = 32
MIN_BATCH: Final = 4
MAX_BATCH: Final = 48
"""The limits of balancing: the first for a parameter server, and the second for DDP."""
LENGTH: Final = 128
"""A mini-batch of `BATCH` sequences of this length takes one step."""
EXAMPLES: Final = 65_536
CHAT_EXAMPLES: Final = 100 * 8 * BATCH
"""100 steps on eight machines, which are one pool of the manual's sampler."""
LOG_LENGTH: Final = (-1.05, 0.51)
"""Mean and deviation of log(length / LENGTH). The longest of a mini-batch then has about 0 and 0.25."""
START: Final = "start"
"""The file that appears once all sides have started, so that none is measured while another imports torch."""


class Workload(NamedTuple):
    """The model and the patterns."""

    parameters: int
    step_seconds: float
    bucket_bytes: int
    names: list[str]
    trials: int
    balanced: bool = False
    grouped: bool = False
    """Whether the examples are grouped by length: by the manual's sampler in DDP, and else by the job."""

    @property
    def schedule(self) -> Schedule:
        """When each pattern applies."""
        return Schedule(self.names, self.trials, self.balanced)


class Batch(NamedTuple):
    """A mini-batch that a machine has loaded."""

    iteration: int
    cost: float
    """Its examples times their padded length, in steps of a healthy machine."""
    trained: bool = False
    """Whether its gradient was computed and applied. A parameter server's trace fills this in."""
    end: float = 0.0
    """In a DDP loop, the Unix time at which the optimizer's step ended."""


class Sequences(Dataset[Tensor]):
    """Sequences of fixed lengths, each of which takes `seconds` to load."""

    def __init__(self, *, uneven: bool, chats: bool = False) -> None:
        if chats:  # scaled so that a shuffled mini-batch takes one step on average
            self.lengths = [round(LENGTH * tokens / PADDED_TOKENS) for tokens in chat_tokens(CHAT_EXAMPLES)]
        else:
            draw = random.Random(0).lognormvariate
            self.lengths = [round(LENGTH * draw(*LOG_LENGTH)) if uneven else LENGTH for _ in range(EXAMPLES)]
        self.seconds = 0.0

    def __len__(self) -> int:
        return len(self.lengths)

    def __getitem__(self, index: int) -> Tensor:
        time.sleep(self.seconds)
        # With equal values, a job would warn that mini-batches of one length are identical.
        return torch.full((self.lengths[index],), 1 + index / len(self))


def pad(sequences: list[Tensor]) -> Tensor:
    """Collate sequences, and pad them to the longest."""
    return pad_sequence(sequences, batch_first=True)


def cost(inputs: Tensor) -> float:
    """Return the time that a healthy machine needs for a mini-batch, in steps."""
    return inputs.numel() / (BATCH * LENGTH)


def rank_batches(
    dataset: Sequences, rank: int, ranks: int, *, balanced: bool = False, grouped: bool = False
) -> Iterator[tuple[Tensor, float]]:
    """Yield the mini-batches of a DDP rank, each with the weight of its loss."""
    if grouped:
        sampler = similar_length_sampler(dataset.lengths, BATCH, rank, ranks)
        loader: Any = DataLoader(dataset, batch_sampler=sampler, collate_fn=pad)
    else:
        sampler = DistributedSampler[Tensor](dataset, ranks, rank)
        loader = DataLoader(dataset, BATCH, sampler=sampler, collate_fn=pad, drop_last=True)
    if balanced:
        loader = backupsync.ddp.balance(loader, max_batch_size=MAX_BATCH)
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        for inputs in loader:
            yield inputs, loader.weight if balanced else 1.0


def in_ddp_order(dataset: Sequences, ranks: int, seed: int) -> Subset[Tensor]:
    """Rearrange the dataset so that a job with this seed draws the mini-batches of DDP's first epoch."""
    samplers = [list(DistributedSampler[Tensor](dataset, ranks, rank)) for rank in range(ranks)]
    tickets, order = Batches(dataset, BATCH, seed), [0] * len(dataset)
    for ticket in range(len(dataset) // BATCH):
        step, rank = divmod(ticket, ranks)
        for place, index in enumerate(tickets.indices(ticket)):
            order[index] = samplers[rank][step * BATCH + place]
    return Subset(dataset, order)


class Machine:
    """The model and the dataset of one machine, which are as slow as the schedule says."""

    def __init__(self, work: Workload, number: int) -> None:
        self.model = Paced(work.parameters, work.step_seconds).model()
        self.dataset = Sequences(uneven=work.schedule.setup.uneven, chats=work.schedule.setup.chats)
        self._work, self._number = work, number

    def pace_loading(self, iteration: int) -> None:
        """Set the time for loading an example."""
        steps = self._work.schedule.at(iteration, self._number).loading
        self.dataset.seconds = steps * self._work.step_seconds / BATCH

    def pace_computing(self, iteration: int, inputs: Tensor) -> None:
        """Set the time of the forward and backward pass for these inputs."""
        steps = self._work.schedule.at(iteration, self._number).factor * cost(inputs)
        set_step_seconds(self.model, steps * self._work.step_seconds)


def log_file(directory: Path, machine: int) -> Path:
    """Return a machine's log, which exists once the machine is ready to train."""
    return directory / f"machine-{machine}.jsonl"


def read_batches(directory: Path, machine: int) -> list[Batch]:
    """Return the mini-batches that a machine has logged so far."""
    lines = log_file(directory, machine).read_text().splitlines(keepends=True)
    return [Batch(*json.loads(line)) for line in lines if line.endswith("\n")]


@contextmanager
def _started(directory: Path, machine: int) -> Iterator[IO[str]]:
    with log_file(directory, machine).open("w", buffering=1) as log:
        while not (directory / START).exists():
            time.sleep(0.2)
        yield log


def train_ddp(directory: Path, work: Workload) -> None:
    """Run one rank, in the environment that torchrun provides."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    machine = Machine(work, rank := dist.get_rank())
    model = DistributedDataParallel(machine.model, bucket_cap_mb=work.bucket_bytes / 2**20)
    optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE, momentum=MOMENTUM)
    ranks = dist.get_world_size()
    loader = rank_batches(machine.dataset, rank, ranks, balanced=work.balanced, grouped=work.grouped)
    with _started(directory, rank) as log:
        for iteration in itertools.count():
            machine.pace_loading(iteration)
            batches = []
            for remaining in reversed(range(work.schedule.setup.micro_batches)):
                with model.no_sync() if remaining else nullcontext():
                    batches.append(_ddp_pass(machine, model, iteration, *next(loader)))
            optimizer.step()
            optimizer.zero_grad()
            log.write("".join(json.dumps(one._replace(end=time.time())) + "\n" for one in batches))


def _ddp_pass(machine: Machine, model: nn.Module, iteration: int, inputs: Tensor, weight: float) -> Batch:
    machine.pace_computing(iteration, inputs)
    before = backward_passes(machine.model)
    (model(inputs).mean() * weight).backward()
    return Batch(iteration, cost(inputs), trained=backward_passes(machine.model) > before)


def _lengths(dataset: Dataset[Tensor]) -> list[int]:
    assert isinstance(dataset, Subset)
    assert isinstance(dataset.dataset, Sequences)
    return [dataset.dataset.lengths[index] for index in dataset.indices]


def train_session(directory: Path, work: Workload) -> None:
    """Run one worker of a parameter server."""
    with backupsync.join() as session:
        machine = Machine(work, session.rank)
        dataset = in_ddp_order(machine.dataset, work.schedule.setup.machines, session.seed)
        with _started(directory, session.rank) as log:
            model = session.attach(machine.model, dataset, collate=pad, lengths=_lengths)
            for step in session:
                inputs = session.batch()
                print(json.dumps(Batch(step.iteration, cost(inputs))), file=log)
                machine.pace_computing(step.iteration, inputs)
                session.push(model(inputs).mean())
                # The session loads a mini-batch before the loop learns its iteration.
                machine.pace_loading(step.iteration + 1)


if __name__ == "__main__":
    train = {"ddp": train_ddp, "session": train_session}[sys.argv[1]]
    train(Path(sys.argv[2]), Workload(*json.loads(sys.argv[3])))
