"""The chief's choice of the tickets for each pass over a loader.

With T tickets per pass, ticket t is mini-batch t mod T of the order number t div T. So a pass starts at a
multiple of T, and the aggregator ends it with a shorter step if N does not divide T.
"""

from functools import lru_cache
from typing import Any, cast

import msgspec
from torch.utils.data import IterableDataset

from backupsync.wire.chief_messages import DataPosition
from backupsync_worker.chief.encoding import decode_exactly, encode_exactly
from backupsync_worker.chief.loaders.training_data import Order, TrainingData
from backupsync_worker.chief.store import STORE


@lru_cache(maxsize=1)
def fetch_order(pass_number: int) -> Order | None:
    """On a worker, fetch the example indices of each batch that the script's sampler chose for an epoch.

    The sampler runs in the chief, the copy of the script that runs the optimizer. Returns None if that has
    already gone on to a later pass over the loader.
    """
    if (stored := STORE.get(f"order/{pass_number}")) is None:
        return None
    order = msgspec.msgpack.decode(stored)
    return cast("Order", decode_exactly(order) if isinstance(order, bytes) else order)


class Passes:
    """Tracks a script's passes over its DataLoader, and says at which mini-batch each step must start.

    It runs in the chief, the copy of the script that runs the optimizer. The aggregator hands out
    mini-batches to the workers by a running index, the ticket. That index must jump when the script leaves an
    epoch early, skips batches or changes its loader.
    """

    def __init__(self, workers: int, processes: int, accumulate: int, seed: int) -> None:
        self._workers = workers
        self._processes = processes
        self._accumulate = accumulate
        self._seed = seed
        self.number = -1
        self.examples: int | None = None
        self.steps: int | None = None
        self.tickets: int | None = None
        """The number of mini-batches that the workers together compute in one pass (epoch) over the loader.
        None for an IterableDataset, or if the script has no loader."""
        self.first_ticket = 0
        """The index of the next mini-batch for the workers, as estimated from the script's count of optimizer
        steps. The job continues at that index if the aggregator does not know its position in the data."""
        self._data: TrainingData | None = None
        self._epoch = -1
        self._begins_pass = True
        self._given_epoch = -1
        self._continuous = True
        self._skipped: int | None = None
        self._began_late = False
        """Whether the current pass over the loader lacks its first batches, because the script has resumed or
        skipped them."""
        self._first_unused_ticket = 0
        """The index after the highest mini-batch that the job has used so far. A new pass over the loader
        starts at or after it."""

    def begin(self, epoch: int | None = None, *, continuous: bool = False) -> None:
        """Make the next training step begin a new pass over the script's loader, as epoch `epoch` if given.

        `continuous` means that the script draws an endless series of batches with `next`, and has no loop per
        epoch.
        """
        self._begins_pass = True
        self._given_epoch = -1 if epoch is None else epoch
        self._continuous = continuous

    def skip(self, steps: int | None) -> None:
        """Make the workers skip the mini-batches of `steps` optimizer steps before they compute the next.

        None means that the script has asked for no skip. Unlike 0, it lets the position in the epoch be
        estimated from the script's step count if the aggregator does not know it.
        """
        self._skipped = steps

    def next_step(self, data: TrainingData | None, step: int, position: DataPosition | None) -> int | None:
        """Return the mini-batch index (ticket) at which the workers must start the script's next step.

        This also opens a new pass over the loader if one is due. Returns None if the aggregator can simply
        continue from `position`, its last reported place in the data.
        """
        data_before = self._data
        tickets_before = self.tickets
        begins_pass = self._begins_pass or _dataset_of(data) is not _dataset_of(data_before)
        skipped_steps = self._skipped
        self._begins_pass = False
        self._skipped = None
        if begins_pass:
            self._open(data, step)
        if position is None:
            self._estimate(step, skipped_steps)
        if position is None or self.tickets is None:
            return None
        used_tickets = position.next_ticket - len(position.returned)
        returned = set(position.returned)
        first_unused = position.next_ticket
        while first_unused - 1 in returned:
            first_unused -= 1
        self._first_unused_ticket = max(self._first_unused_ticket, first_unused)
        at_end = not used_tickets % self.tickets
        skipped_tickets = (skipped_steps or 0) * self._workers
        if not begins_pass:
            if at_end and self._began_late and not self._continuous:
                # A whole pass includes the batches that it began without.
                return max(0, used_tickets - self.tickets)
            return used_tickets + skipped_tickets if skipped_tickets else None
        has_same_batches = (
            _same_batches(data_before, data) and self.tickets == tickets_before and not skipped_tickets
        )
        if has_same_batches and self._continuous and self._began_late:
            return None
        self._began_late = bool(skipped_tickets)
        if has_same_batches and at_end:
            return None  # late mini-batches stay for this pass, whose first ones have taken their place
        started_passes = -(-self._first_unused_ticket // self.tickets)
        return started_passes * self.tickets + skipped_tickets

    def _open(self, data: TrainingData | None, step: int) -> None:
        self.number += 1
        self._data = data
        self.steps = None
        self.tickets = None
        if data is None:
            return
        self.examples = data.examples
        self.steps = data.steps_per_epoch(self._workers * self._processes, self._accumulate)
        counted_epoch = self._epoch + 1 if self.number else step // (self.steps or 1)
        self._epoch = counted_epoch if self._given_epoch < 0 else self._given_epoch
        if data.sampler is not None:
            self._share(data.sample(self._seed, self._epoch))
        elif not isinstance(data.dataset, IterableDataset):
            self.tickets = data.steps_per_epoch(1, self._accumulate * self._processes)

    def _share(self, order: Order) -> None:
        are_integers = all(type(index) is int for batch in order for index in batch)  # much faster to decode
        encodable = order if are_integers else encode_exactly(order)
        STORE.set(f"order/{self.number}", msgspec.msgpack.encode(encodable))
        STORE.delete(f"order/{self.number - 1}")
        self.tickets = -(-len(order) // (self._accumulate * self._processes))
        self.steps = -(-self.tickets // self._workers)

    def _estimate(self, step: int, skipped: int | None) -> None:
        """Set `first_ticket` to the next mini-batch's index, estimated from the optimizer's `step` count.

        `skipped` is the number of steps that the script skips in the current pass over the loader, or None to
        derive that from `step`. This assumes that all earlier passes were as long as the current one.
        """
        if self.tickets is None or not self.steps:
            self.first_ticket = step * self._workers
        else:
            steps_in_pass = step % self.steps if skipped is None else skipped
            self.first_ticket = self._epoch * self.tickets + steps_in_pass * self._workers
            self._began_late = bool(step or skipped)


def _dataset_of(data: TrainingData | None) -> Any:
    return None if data is None else data.dataset


def _same_batches(before: TrainingData | None, data: TrainingData | None) -> bool:
    if before is None or data is None or before.sampler is not None or data.sampler is not None:
        return False
    return before.dataset is data.dataset and before.batch_size == data.batch_size
