"""Reads the batches of a script's DataLoader that a ticket stands for."""

from functools import partial
from itertools import chain, islice
from typing import Any, Final

from torch.utils.data import IterableDataset

from backupsync.errors import ProgramError
from backupsync.spec.training import LoaderSpec
from backupsync.wire.messages import Assign
from backupsync_worker.chief.loaders.passes import fetch_order
from backupsync_worker.chief.loaders.training_data import Order, TrainingData
from backupsync_worker.chief.process import script_line
from backupsync_worker.chief.step_history import Step
from backupsync_worker.data.batches import Batches
from backupsync_worker.data.forked_loader_pool import ForkedLoaderPool
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS, LocalRank
from backupsync_worker.training.gradient_task import GradientTask
from backupsync_worker.training.step_runner import StepRunner
from backupsync_worker.training.worker_loop import WorkerLoop

_MAX_LOADER_PROCESSES: Final = 64
"""The most that `LoaderSpec.workers` accepts."""


class TicketBatches(Batches):
    """A ticket is `accumulate` consecutive batches for each process of its worker.

    With the `order` of the script's own sampler, the tickets after the last one start that order again.
    """

    def __init__(
        self,
        data: TrainingData,
        order: Order | None,
        accumulate: int,
        *,
        seed: int,
        has_read: bool = False,
        local_rank: LocalRank = SINGLE_PROCESS,
        **settings: Any,
    ) -> None:
        self._data = data
        self._sampled_order = order
        self._batches_per_ticket = accumulate * local_rank.processes
        super().__init__(
            data.dataset,
            data.batch_size * self._batches_per_ticket,
            seed,
            data.collate,
            LoaderSpec(workers=min(data.workers, _MAX_LOADER_PROCESSES), drop_last=data.drop_last),
            micro_batches=accumulate,
            local_rank=local_rank,
            shuffle=data.shuffle,
            create_pool=partial(ForkedLoaderPool, dataset=data.dataset, initialize=data.worker_init_fn),
            sizes=self._sizes,
            **settings,
        )
        self._has_read = has_read

    @property
    def batches_per_epoch(self) -> int | None:
        """Tickets per pass; None for a stream."""
        if self._sampled_order is None:
            return super().batches_per_epoch
        return -(-len(self._sampled_order) // self._batches_per_ticket)

    def indices(self, ticket: int) -> list[int]:
        """Return the example indices of `ticket`, in order."""
        if self._sampled_order is None:
            return super().indices(ticket)
        return list(chain(*self._batches_of(ticket)))

    def _sample(self, number: int, count: int) -> list[int]:
        """Use a sampler's own indices, which may be keys of any kind."""
        if self._sampled_order is None:
            return super()._sample(number, count)
        first = number % len(self._sampled_order)
        batches = chain(self._sampled_order[first:], self._sampled_order[:first])
        return list(islice(chain.from_iterable(batches), count))

    def _start_epoch(self, number: int) -> None:
        """Do nothing: each of the script's passes gets new loader processes."""

    def _used_examples(self, length: int) -> int:
        """Drop only the loader's incomplete batch, and not the whole incomplete ticket."""
        return length - length % self._data.batch_size if self._data.drop_last else length

    def _batches_of(self, ticket: int) -> Order:
        assert self._sampled_order is not None
        tickets_per_pass = -(-len(self._sampled_order) // self._batches_per_ticket)
        first = (ticket % tickets_per_pass) * self._batches_per_ticket
        return self._sampled_order[first : first + self._batches_per_ticket]

    def _sizes(self, ticket: int, examples: int) -> list[int] | None:
        if self._sampled_order is not None:
            return list(map(len, self._batches_of(ticket)))
        size = self._data.batch_size
        return [size] * (examples // size) if self._data.drop_last else None


class TicketReader:
    """Reads a worker's tickets. Like a DataLoader, it starts new loader processes for each pass."""

    def __init__(self, loop: WorkerLoop, steps: StepRunner, accumulate: int) -> None:
        self._loop = loop
        self._steps = steps
        self._accumulate = accumulate
        self.outdated = True
        """Whether the script may have changed its dataset since the loader processes started."""
        self._dataset: Any = None
        self._pass: int | None = None
        self._last: Assign | None = None
        """The ticket that was last read from the open data."""
        self._has_read = False

    def has_read(self, task: GradientTask, data: TrainingData) -> bool:
        """Return whether the task has its mini-batch, and the data has not changed since."""
        is_current = task.assign is self._last and data.dataset is self._dataset and not self.outdated
        return is_current or task.pushed > 0

    def read(self, task: GradientTask, data: TrainingData, step: Step | None) -> bool:
        """Read the task's mini-batch. If that cannot be done, give the ticket back and return False."""
        self._last = None
        if not self._follow(data, step):
            self._steps.interrupt()
            return False
        if task.taken:  # it is read again during the forward pass, which needs its ticket
            self._loop.fetch(task)
        elif not self._loop.read(task):
            task.mark_abandoned()
            self._steps.end_step()
            return False
        self._last = task.assign
        self._has_read = True
        return True

    def _follow(self, data: TrainingData, step: Step | None) -> bool:
        """Open the data for the step's pass. Return False if the chief has already discarded its order."""
        pass_number = None if step is None else step.pass_number
        is_current = isinstance(data.dataset, IterableDataset) or (
            pass_number == self._pass and not self.outdated
        )
        if is_current and data.dataset is self._dataset:
            return True
        _check_sampler(step, data)
        order = None
        if step is not None and step.sampled:
            order = fetch_order(step.pass_number)
            if order is None:
                return False
        self._loop.open(partial(TicketBatches, data, order, self._accumulate, has_read=self._has_read))
        self._dataset = data.dataset
        self._pass = pass_number
        self.outdated = False
        return True


def reads_same(step: Step, data: TrainingData) -> bool:
    """Return whether the chief's order for a step, if it has one, is valid for this data."""
    return step.sampled == (data.sampler is not None) and (not step.sampled or step.examples == data.examples)


def _check_sampler(step: Step | None, data: TrainingData) -> None:
    if data.sampler is not None and (step is None or not step.sampled):
        raise ProgramError(
            f"{script_line()}: a worker's DataLoader has a sampler of its own, but the chief's has none; "
            "create the same loader in every process"
        )
