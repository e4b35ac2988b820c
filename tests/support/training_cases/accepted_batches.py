"""Rebuilds the micro-batches that a job with a chief has trained on, for a single process to repeat."""

from collections.abc import Iterable
from itertools import groupby
from typing import Any

from torch.utils.data import DataLoader

from backupsync.report.trace_history import History
from backupsync.trace import Line
from backupsync_worker.chief.loaders.ticket_batches import TicketBatches
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.worker_training import script_seed
from backupsync_worker.runtime.local_rank import LocalRank


def accepted_tickets(trace: Iterable[Line]) -> list[list[int]]:
    """Return each step's tickets in the order in which they were averaged, without rolled-back steps."""
    accepted = [line for line in History.read(trace).gradients if line.outcome == "accepted"]
    accepted.sort(key=lambda line: (line.iteration, line.place))
    steps = {at: [g.ticket for g in found] for at, found in groupby(accepted, lambda line: line.iteration)}
    assert list(steps) == list(range(len(steps))), "the trace lacks some steps"
    return list(steps.values())


def accepted_batches(
    trace: Iterable[Line], loader: DataLoader, torch_seed: int, accumulate: int = 1, processes: int = 1
) -> list[list[list[Any]]]:
    """Return, for each step, the micro-batches of each process that contributed to it.

    `torch_seed` is the script's `torch.initial_seed()` when it starts to train. The job's seed must be 0.
    """
    data = TrainingData.of(loader)
    readers = [
        TicketBatches(
            data,
            None,
            accumulate,
            seed=script_seed(0, torch_seed),
            local_rank=LocalRank(process, processes),
            passes=1_000_000,
        )
        for process in range(processes)
    ]
    return [
        [[one.data for one in reader.get(ticket) if one.examples] for ticket in tickets for reader in readers]
        for tickets in accepted_tickets(trace)
    ]
