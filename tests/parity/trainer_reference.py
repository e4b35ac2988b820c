"""What Transformers' own Trainer does in one process. The tests call these functions in a fork."""

from itertools import chain
from pathlib import Path
from typing import Any

import torch
import trainer_cases
import transformers
from torch.utils.data import DataLoader
from training_cases.accepted_batches import accepted_batches, accepted_tickets

from backupsync.errors import ProgramError
from backupsync.runtime.patches import replaced
from backupsync.trace import read_trace
from backupsync_worker.chief.worker_training import script_seed
from backupsync_worker.runtime.local_rank import LocalRank
from backupsync_worker.tensors.seeding import seed_everything


def train(case: str, trace_file: Path, processes: int) -> None:
    """Accumulate over all accepted micro-batches of each step, with the random numbers of their tickets."""
    trainer, trace = trainer_cases.build(case, lambda kind: kind), list(read_trace(trace_file))
    args, accumulate = trainer.args, trainer.args.gradient_accumulation_steps
    with replaced(trainer.accelerator, "prepare", lambda loader: loader):
        steps = accepted_batches(trace, trainer.get_train_dataloader(), args.seed, accumulate, processes)
    args.gradient_accumulation_steps *= len(steps[0])
    args.max_steps = args.max_steps if args.max_steps > 0 else len(steps)
    batches = [batch for step in steps for share in step for batch in share]
    trainer.get_train_dataloader = lambda: DataLoader(
        batches, batch_size=None, collate_fn=lambda batch: batch
    )
    streams = [
        (script_seed(0, args.seed), "compute", ticket, *LocalRank(process, processes).stream)
        for ticket in chain.from_iterable(accepted_tickets(trace))
        for process in range(processes)
    ]
    trainer.training_step = AsProcesses(trainer, streams, accumulate)
    trainer_cases.train(trainer)


class AsProcesses:
    """A `training_step` in which each share has its own seed and buffers, like a process of DDP."""

    def __init__(self, trainer: Any, streams: list[tuple[Any, ...]], accumulate: int) -> None:
        self.trainer, self.training_step = trainer, trainer.training_step
        self.streams, self.accumulate, self.calls = iter(streams), accumulate, 0
        self.before: list[torch.Tensor] = []
        self.after: list[list[torch.Tensor]] = []

    def __call__(self, model: Any, *arguments: Any) -> torch.Tensor:
        if not self.calls % self.accumulate:
            seed_everything(*next(self.streams))
            self.before = self.before or [buffer.clone() for buffer in model.buffers()]
            for buffer, before in zip(model.buffers(), self.before, strict=True):
                buffer.copy_(before)
        loss = self.training_step(model, *arguments)
        self.calls += 1
        if not self.calls % self.accumulate:
            self.after.append([buffer.clone() for buffer in model.buffers()])
        if self.trainer.accelerator.sync_gradients:
            for buffer, *values in zip(model.buffers(), *self.after, strict=True):
                buffer.copy_(sum(values) / len(values))
            self.before, self.after = [], []
        return loss


def train_without_job(case: str, converted: bool) -> None:
    extend = trainer_cases.with_backup_workers if converted else lambda kind: kind
    trainer_cases.train(trainer_cases.build(case, extend))


def refusals(rows: list[dict[str, Any]]) -> list[str]:
    """Return the error for each row of arguments; empty if they are accepted."""
    from backupsync_worker.integrations.transformers.arguments import check_arguments

    messages = []
    for row in rows:
        args = transformers.TrainingArguments("out")
        for name, value in row.items():  # some need a package, or exist only in one version or in TRL
            setattr(args.accelerator_config if name == "split_batches" else args, name, value)
        try:
            check_arguments(args)
            messages.append("")
        except ProgramError as error:
            messages.append(str(error))
    return messages
