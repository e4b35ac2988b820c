"""Mini-batches by ticket: which examples, in which order, with which random numbers, on which device.

The mini-batch is a pure function of (seed, ticket), for any number of workers and of loader processes.

Map-style data (a length and items: torch datasets, lists, tuples): every pass over the data is a permutation
of its own; the last, short mini-batch of a pass is kept, unless the loader drops it. Augmentation is seeded
per ticket and block of `BLOCK` examples.

Streams (`IterableDataset`): the ticket is the number of the mini-batch in the stream, which is read as often
as there are epochs (`streams`). One with a method `shard(rank, total)` returns this worker's own share by it:
that is less to read, but nobody else reads it, and who starts again goes on only about where it was.
"""

import functools
import logging
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch.utils.data import IterableDataset, default_collate

from backupsync.errors import ProgramError
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.collating import Collate, Collated, Collator
from backupsync_worker.data.loader import LoaderDied, LoaderPool, Unsendable
from backupsync_worker.data.readers import BLOCK, MapReader, Task, length_of
from backupsync_worker.data.streams import Reading, Share, StreamReader, own_share
from backupsync_worker.seat import ALONE, ProcessSeat
from backupsync_worker.tensors.device import to_device
from backupsync_worker.tensors.seeding import preserved, stream_seed

_GRAVE: Final = (ProgramError, MemoryError, torch.OutOfMemoryError, LoaderDied)
"""What another mini-batch would raise, too."""
_MOST_UNREADABLE: Final = 4
"""Different mini-batches in a row: more of them are no accident."""
_ABOUT_WHERE: Final = (
    "ShareTakenOver",
    "a successor guesses where its share of the stream stood: some examples repeat or are skipped",
    "where every example counts, take the stream's method shard() away",
)

_log = logging.getLogger(__name__)


class EndOfData(Exception):  # noqa: N818 -- a state, not a fault
    """The stream has no further mini-batch for this worker."""


@dataclass(frozen=True)
class MicroBatch:
    """Part of a mini-batch, on the device."""

    data: Any
    examples: int
    weight: float
    """Its share of the mini-batch's examples."""


class Batches:
    """Reads mini-batches of `batch_size` examples, each split into `micro_batches` as evenly as can be.

    `collate` joins a list of examples into a batch (torch's `default_collate` by default). `passes`, `rank`,
    `total` and `reading` matter for streams alone; `progress` is called while one is read up to a ticket,
    `notice` once with each reason, fact and remedy that people should know. Raises ProgramError for data of
    no known kind, or without examples.
    """

    def __init__(
        self,
        dataset: Any,
        batch_size: int,
        seed: int,
        collate: Collate | None = None,
        loader: LoaderSpec | None = None,
        device: torch.device | None = None,
        micro_batches: int = 1,
        rank: int = 0,
        total: int = 1,
        passes: int = 1,
        progress: Callable[[], None] = lambda: None,
        notice: Callable[[str, str, str], None] = lambda *_: None,
        reading: Reading = "again",
        steps: int = 1,
        seat: ProcessSeat = ALONE,
    ) -> None:
        """With local `steps` a ticket has so many mini-batches; of each, `seat` has `micro_batches`."""
        self._step_size, batch_size = batch_size, batch_size * steps
        self._batch_size, self._seed, self._progress, self._notice = batch_size, seed, progress, notice
        self._told: set[str] = set()
        self._dataset = dataset
        self._loader, self._device = loader or LoaderSpec(), device or torch.device("cpu")
        custom = None if collate is default_collate else collate
        self._collator = Collator(custom, seed, micro_batches, self._step_size, seat)
        self._length = None if isinstance(dataset, IterableDataset) else length_of(dataset)
        self._share: Share | None = None
        self._read: Callable[[Any], list[Any] | None]
        if self._length is None:
            own = own_share(dataset, *((0, 1) if reading == "all" else (rank, total)))
            if own is not None and reading != "all":
                self._share = Share(total, unread=reading == "first")
            if own is not None and reading == "again":
                notice(*_ABOUT_WHERE)
            self._read = StreamReader(
                dataset if own is None else own,
                seed,
                batch_size,
                passes=passes,
                drop_last=self._loader.drop_last,
                rank=None if self._share is None else rank,
                steps=steps,
            )
        elif not self.batches_per_epoch:
            raise ProgramError(
                f"spec.training.batchSize = {self._step_size}: the data set has {self._length} examples, and "
                "loader.dropLast leaves out what is less than a mini-batch; lower batchSize"
            )
        else:
            self._read = MapReader(dataset, seed)
        self._joins_there = custom is not None or self._length is None
        """Whether loader processes join the examples: torch's own way is quick, and is done here."""
        # Started at once: their start takes seconds, and data that cannot be sent to them is better told now.
        self._pool = self._start_pool() if self._loader.workers else None
        self._pending: dict[int, list[Future[Any]]] = {}
        self._pass = 0
        """The latest pass over the data that was begun."""
        self._reads = False
        """Some mini-batch has been read."""
        self._unreadable: set[int] = set()
        """Tickets since then that could not be."""
        self._order = functools.lru_cache(maxsize=2)(self._permutation)

    @property
    def batches_per_epoch(self) -> int | None:
        """Tickets of one pass over the data; None for a stream."""
        if self._length is None:
            return None
        return -(-self._used(self._length) // self._batch_size)

    def _used(self, length: int) -> int:
        return length - length % self._step_size if self._loader.drop_last else length

    def indices(self, ticket: int) -> list[int]:
        """Return the examples of the mini-batch of `ticket`, in order (map-style data only)."""
        assert self.batches_per_epoch is not None
        epoch, number = divmod(ticket, self.batches_per_epoch)
        return self._order(epoch)[number * self._batch_size : (number + 1) * self._batch_size].tolist()

    def get(self, ticket: int, next_ticket: int | None = None) -> list[MicroBatch]:
        """Return the mini-batch of `ticket` on the device, and start to read that of `next_ticket`.

        With loader processes, a hint that comes true makes the next call return at once; a wrong one costs
        nothing but its reading. Raises EndOfData at the end of a stream, and whatever the data set raises.
        """
        number = ticket
        if self._share is not None:
            number, next_ticket = self._share.take(ticket)
        with preserved():
            while (joined := self._joined(number, next_ticket)) is None:
                self._progress()
        if not joined:
            raise EndOfData
        self._reads = True
        self._unreadable.clear()
        return [
            MicroBatch(to_device(data, self._device, self._loader.pin_memory), count, share)
            for data, count, share in joined
        ]

    def bearable(self, ticket: int, error: Exception) -> bool:
        """Whether `error`, raised by `get`, concerns one mini-batch: others were read, and not long ago.

        A stream has no way past what it raises.
        """
        if isinstance(error, _GRAVE) or not self._reads or self._length is None:
            return False
        self._unreadable.add(ticket)
        return len(self._unreadable) <= _MOST_UNREADABLE

    def lost(self, tickets: Iterable[int]) -> None:
        """Note whose gradients were not applied: those of its own share a worker reads again."""
        if self._share is not None:
            self._share.lost(tickets)

    def close(self) -> None:
        """End the loader processes."""
        if self._pool is not None:
            self._pool.close()
        self._pool = None
        self._pending.clear()

    def __enter__(self) -> "Batches":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _joined(self, number: int, ahead: int | None) -> list[Collated] | None:
        """Return the micro-batches of a mini-batch: none at a stream's end, None if it is yet to come."""
        if self.batches_per_epoch is not None:
            self._begin_pass(number // self.batches_per_epoch)
        if not self._loader.workers:
            return self._collator(number, [self._read(task) for task in self._tasks(number)])
        wanted = self._pending.pop(number, None) or self._submit(number)
        self._drop([n for n in self._pending if n != ahead])
        if ahead is not None and ahead not in self._pending:
            self._pending[ahead] = self._submit(ahead)
        if not self._joins_there:
            return self._collator(number, [future.result() for future in wanted])
        try:
            joined: list[Collated] | None = wanted[-1].result()
        except Unsendable as error:
            self._join_here(str(error))
            return None
        return joined

    def _tasks(self, number: int) -> list[Any]:
        if self._length is None:
            return [number]
        indices = self.indices(number)
        tasks = [
            Task(number, block, tuple(indices[start : start + BLOCK]))
            for block, start in enumerate(range(0, len(indices), BLOCK))
        ]
        if self._collator.seat == ALONE:
            return tasks
        blocks = [place // BLOCK for place in range(len(indices))]
        needed = {block for part, _, _ in self._collator.own_parts(blocks) for block in part}
        return [task._replace(needed=task.block in needed) for task in tasks]

    def _begin_pass(self, number: int) -> None:
        """Take up what the program has changed of its data since the last pass, as torch does."""
        if number <= self._pass:
            return
        self._pass = number
        if len(self._dataset) != self._length:
            self._tell(
                "DataSetResized",
                f"the data set has {len(self._dataset)} examples by now, and had {self._length} when the job "
                f"began: every pass goes over {self._length}",
                "have dataset() return all of them, or stop the job and go on",
            )
        if self._pool is None:
            return
        try:
            changed = self._renew(self._pool)
        except ProgramError as error:
            self._tell(
                "DataSetUnseen",
                "loader processes read the data set as it was at first, as it cannot be sent to them again: "
                f"{error.__context__}",
                "keep open files and locks out of it, or set spec.training.loader.workers to 0",
            )
            return
        if changed:
            self._drop(list(self._pending))

    def _tell(self, reason: str, fact: str, remedy: str) -> None:
        if reason not in self._told:
            self._told.add(reason)
            self._notice(reason, fact, remedy)

    def _renew(self, pool: LoaderPool) -> bool:
        """Send loader processes the data as it is now. Raises ProgramError where it cannot be sent."""
        if self._joins_there:
            try:
                return pool.renew(self._read, self._collator)
            except ProgramError as error:
                changed = pool.renew(self._read)  # unless it is the data that cannot be sent
                self._join_here(str(error.__context__))
                return changed
        return pool.renew(self._read)

    def _drop(self, numbers: list[int]) -> None:
        """Forget mini-batches that are being read."""
        for number in numbers:
            for future in self._pending.pop(number):
                future.cancel()

    def _submit(self, number: int) -> list["Future[Any]"]:
        if self._pool is None:
            self._pool = self._start_pool()
        tasks = self._tasks(number)
        if self._joins_there:
            return self._pool.submit_whole(number, tasks)
        return [self._pool.submit(task) for task in tasks]

    def _start_pool(self) -> LoaderPool:
        # A stream has one position, hence one process.
        processes = self._loader.workers if self._length is not None else 1
        if self._joins_there:
            try:
                return LoaderPool(self._read, processes, self._collator)
            except ProgramError as error:
                pool = LoaderPool(self._read, processes)  # unless it is the data that cannot be sent
                self._join_here(str(error.__context__))
                return pool
        return LoaderPool(self._read, processes)

    def _join_here(self, why: str) -> None:
        _log.warning("collate: runs in the worker itself, as it cannot be sent to loader processes: %s", why)
        self._joins_there = False
        self._pending = {}

    def _permutation(self, epoch: int) -> torch.Tensor:
        generator = torch.Generator().manual_seed(stream_seed(self._seed, "permutation", epoch))
        assert self._length is not None
        return torch.randperm(self._length, generator=generator)[: self._used(self._length)]
