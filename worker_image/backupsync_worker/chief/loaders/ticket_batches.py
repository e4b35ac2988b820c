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
"""The cap on the `num_workers` of the script's DataLoader, which is the most that `LoaderSpec.workers`
accepts."""


class TicketBatches(Batches):
    """Reads one worker's mini-batch from the script's dataset, given the mini-batch's index (ticket).

    A mini-batch consists of `accumulate` consecutive DataLoader batches for each process of the worker. If
    `order` has the example indices from the script's own sampler, that order starts again after its end.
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
        """The number of the workers' mini-batches in one pass over the loader; None for a stream."""
        if self._sampled_order is None:
            return super().batches_per_epoch
        return -(-len(self._sampled_order) // self._batches_per_ticket)

    def indices(self, ticket: int) -> list[int]:
        """Return the dataset indices of the examples in the mini-batch with the index `ticket`, in order."""
        if self._sampled_order is None:
            return super().indices(ticket)
        return list(chain(*self._batches_of(ticket)))

    def _sample(self, number: int, count: int) -> list[int]:
        """Return up to `count` dataset indices for a spot check of the dataset. `number` selects which.

        With a custom sampler they come from its output, because the dataset's keys may be of any kind.
        """
        if self._sampled_order is None:
            return super()._sample(number, count)
        first = number % len(self._sampled_order)
        batches = chain(self._sampled_order[first:], self._sampled_order[:first])
        return list(islice(chain.from_iterable(batches), count))

    def _start_epoch(self, number: int) -> None:
        """Do nothing at a new epoch, because each pass over the script's loader gets new loader processes."""

    def _used_examples(self, length: int) -> int:
        """Return how many examples of a dataset of this length an epoch uses.

        With `drop_last`, only the DataLoader's last incomplete batch is dropped, and not the whole last
        mini-batch of a worker, which may consist of several batches.
        """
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
    """Loads the mini-batches that the aggregator assigns to a worker, from the script's dataset.

    Like a DataLoader, it starts new loader processes for each pass over the data.
    """

    def __init__(self, loop: WorkerLoop, steps: StepRunner, accumulate: int) -> None:
        self._loop = loop
        self._steps = steps
        self._accumulate = accumulate
        self.outdated = True
        """Whether the script may have changed its dataset since the loader processes started, so that they
        must be started again."""
        self._dataset: Any = None
        self._pass: int | None = None
        self._last: Assign | None = None
        """The assignment whose mini-batch was loaded last; None if there is none yet, or the last load
        failed."""
        self._has_read = False

    def has_read(self, task: GradientTask, data: TrainingData) -> bool:
        """Return whether the task's mini-batch need not be loaded again.

        That is so if it was loaded from the dataset as it is now, or if its computation has already begun.
        """
        is_current = task.assign is self._last and data.dataset is self._dataset and not self.outdated
        return is_current or task.pushed > 0

    def read(self, task: GradientTask, data: TrainingData, step: Step | None) -> bool:
        """Load the mini-batch that the task assigns to this worker, and return whether to compute it.

        `data` describes the script's DataLoader. `step` is the record of this step by the chief (the process
        that runs the optimizer), which says what pass over the loader it is in. After False, the worker has
        left the step, and the aggregator may skip the mini-batch or assign it again.
        """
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
        """Reopen this worker's dataset if it has changed, or if `step` is in a new pass over the loader.

        `step` is recorded by the chief, the copy of the script that runs the optimizer and any custom
        sampler. Returns False if the pass needs that sampler's indices, and the chief has already discarded
        them.
        """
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
    """Return whether a worker's loader (`data`) can read the batches that were chosen for `step`.

    They were chosen with the loader of the chief, the copy of the script that runs the optimizer. The result
    is True if neither loader has a custom sampler, or if both have one and their datasets are equally long.
    """
    return step.sampled == (data.sampler is not None) and (not step.sampled or step.examples == data.examples)


def _check_sampler(step: Step | None, data: TrainingData) -> None:
    if data.sampler is not None and (step is None or not step.sampled):
        raise ProgramError(
            f"{script_line()}: a worker's DataLoader has a sampler of its own, but the chief's has none; "
            "create the same loader in every process"
        )
