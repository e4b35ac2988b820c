"""Loads the mini-batch of a ticket, as a pure function of (seed, ticket) for any number of workers.

Map-style datasets are reshuffled every epoch, and the last short mini-batch is kept unless `dropLast` is set.
Augmentation is seeded per ticket and block of `BLOCK` examples. A dataset's own `__getitems__` gets whole
micro-batches instead, unless blocks are of use and give the same batch.

For an `IterableDataset` the ticket is the mini-batch's number in the stream. A stream with a `shard(rank,
total)` method is divided into data shards, and the job says which mini-batch of which one a ticket reads.
"""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, starmap
from typing import Any, Final, NamedTuple, Protocol

import torch
from msgspec import structs
from torch.utils.data import IterableDataset, default_collate

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.protocol.batch_ranges import BatchRange, ExampleRanges, LengthGrouping, OrderKind, batch_index
from backupsync.protocol.wire.messages import DataShard, DataShardBatch, Ending, Mobility, StreamStart
from backupsync.reasons import Notice
from backupsync.spec.training import LoaderSpec
from backupsync_worker.data.collate import Collate, Collated, Collator
from backupsync_worker.data.length_groups import Lengths
from backupsync_worker.data.loader_pool import LoaderDied, LoaderPool
from backupsync_worker.data.order import EpochOrder
from backupsync_worker.data.prefetching import BatchKey, Prefetcher, number_of
from backupsync_worker.data.readers import (
    BLOCK,
    UNREADABLE_INDEX,
    MapReader,
    MicroBatchTask,
    ReadTwice,
    Task,
    has_own_getitems,
    length_of,
)
from backupsync_worker.data.short_batch import ShortBatch
from backupsync_worker.data.streams.data_shard_stream import DataShardStream
from backupsync_worker.data.streams.stream_opening import Reading, open_stream
from backupsync_worker.data.streams.stream_progress import JobLink, StreamMessage, StreamProgress
from backupsync_worker.data.streams.stream_reader import StreamReader
from backupsync_worker.data.streams.stream_start import OTHER_START_OR_RANDOM, hash_changing_seeds
from backupsync_worker.data.worker_info import explain_missing_worker_info
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS, LocalRank
from backupsync_worker.tensors.device import to_device
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.seeding import fork_rng

_FATAL: Final = (ProgramError, MemoryError, torch.OutOfMemoryError, LoaderDied)
"""The errors for which a mini-batch is never skipped, because any other would raise them too."""
_MAX_UNREADABLE: Final = 4
"""How many mini-batches in a row may be skipped before the worker tests whether any example is readable."""
_PROBES: Final = 8
"""How many random examples that test tries. Even with a fifth of the examples bad, all eight fail only once
in 400,000 times."""
_TRIAL_EXAMPLES: Final = 32
"""The most examples with which a worker tests whether `__getitems__` treats each one independently."""
_TRIALS: Final = 3
"""How many groups of examples that test may try, since a group may have an unreadable example."""
_COMPARED_EXAMPLES: Final = 8
"""How many examples every worker reads twice, to check that the dataset is the same in all workers.
Augmentation with unseeded randomness rarely leaves so many unchanged."""


class EndOfData(Exception):  # noqa: N818 -- a state, not a fault
    """The stream has no further mini-batch for this worker."""

    def __init__(self, ending: Ending = "data") -> None:
        super().__init__(ending)
        self.ending = ending


@dataclass(frozen=True)
class MicroBatch:
    """One micro-batch: the part of a mini-batch for one forward pass, collated and on the device."""

    data: Any
    examples: int
    weight: float
    epoch: int = 0


class DataSource(NamedTuple):
    """The data that one worker process reads."""

    dataset: Any
    local_rank: LocalRank
    stream: Any = None
    """The stream or data shard that the worker reads; None for a map-style dataset."""
    data_shard: DataShard | None = None
    uses_state: bool = False


class ReadChecks(Protocol):
    """Looks for mistakes in the data while it is read. `checks/data_checks.py` implements it."""

    def open(self, source: DataSource, *, has_loaders: bool) -> None:
        """Start checking a newly opened dataset or stream."""

    def after_read(self, number: int, epoch: int, part: Collated, data_shard: DataShard | None) -> None:
        """Run the due checks on the first micro-batch of mini-batch `number`, counted in any `data_shard`."""

    def check_examples(
        self, reader: MapReader, task: ReadTwice, pool: LoaderPool | None, *, compares_workers: bool
    ) -> bool:
        """Read a few examples twice, and return whether a loader process gets other values."""


class Batches:
    """Reads mini-batches of `batch_size` examples, each split as evenly as possible into `micro_batches`.

    A worker has one for its dataset, and calls it on the training thread. Loader processes and prefetching
    must never change what a ticket reads, because any worker may be asked to compute it again.

    A stream is read `passes` times. If it is sharded, this worker's data shard is number `rank` of `total`.
    `progress` is called while it is read up to a ticket. Prefetched mini-batches are pinned for a GPU in
    `pin_for`. Raises ProgramError for an unsupported or empty dataset.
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
        notice: Notice = lambda *_: None,
        reading: Reading = "again",
        steps: int = 1,
        local_rank: LocalRank = SINGLE_PROCESS,
        pin_for: torch.device | None = None,
        balanced: bool = False,
        send: Callable[[StreamMessage], None] = lambda _: None,
        checks: ReadChecks | None = None,
        is_other_dataset: bool = False,
        lengths: Lengths | None = None,
    ) -> None:
        """A ticket covers `steps` mini-batches, and this process gets `micro_batches` of each.

        `balanced` is for a job with `minBatchSize`, whose tickets also encode an offset and a size. `send`
        tells the job about a stream, including its `state_dict`. `checks` look for mistakes such as repeated
        batches, and outlive this object; with them, `begin` must come before the first `get`.
        `is_other_dataset` means that a script has switched to this dataset from another. `lengths` are those
        of the examples, for `groupByLength`.
        """
        self._checks = checks
        self._balanced = balanced
        self._step_size = batch_size
        self._batch_size = batch_size * steps  # over all local steps
        self._micro_batch_size = max(1, batch_size // (micro_batches * local_rank.processes))
        self._progress = progress
        self._notice = notice
        self._warned: set[str] = set()
        self._dataset = dataset
        self._loader = loader or LoaderSpec()
        self._device = device or torch.device("cpu")
        custom = None if collate is default_collate else collate
        self._collator = Collator(custom, seed, micro_batches, self._step_size, local_rank)
        self.length = None if isinstance(dataset, IterableDataset) else length_of(dataset)
        KEPT_GENERATORS.collect(dataset=dataset, collate=custom)
        self._wrong_split: reasons.Remark | None = None
        self._source = DataSource(dataset, local_rank)
        self.stream: StreamProgress | DataShardStream | None = None
        self._read: Callable[[Any], Any]
        if self.length is None:
            link = JobLink(lambda message: send(self._with_seeds(message)), notice, progress, total)
            own = DataShard(rank, total)
            self._open_stream(link, own, reading, passes, is_other_dataset=is_other_dataset)
        elif not self.batches_per_epoch:
            raise ProgramError(
                f"spec.training.batchSize = {self._step_size}: the dataset has only {self.length} "
                "examples, and loader.dropLast drops incomplete mini-batches; lower batchSize"
            )
        else:
            self._read = MapReader(dataset, seed, isolates=custom is not None and self._loader.workers > 0)
        # Start now: it takes seconds, and an unpicklable dataset should be reported early.
        self._prefetcher = self._start_prefetcher(pin_for) if self._loader.workers else None
        self._ranges: Mapping[int, ExampleRanges] = {}
        self._epoch = 0  # the latest that was requested
        self._latest: BatchKey = 0
        self._is_first = reading == "first"
        self._is_example_check_due = True
        self._compares_workers = self._is_first and total * local_rank.processes > 1
        self._has_begun = False
        self._has_read = False
        self._may_need_whole = self.length is not None and has_own_getitems(dataset)
        self._in_blocks: bool | None = None if self._may_need_whole else True
        """Whether to read blocks, and not whole micro-batches; None until a trial read has decided."""
        self._unreadable: set[int] = set()  # the tickets since the last successful read
        self._order = EpochOrder(self.length or 0, seed)
        self._lengths = lengths
        self._grouping: LengthGrouping | None = None

    def _open_stream(
        self, link: JobLink, own: DataShard, reading: Reading, passes: int, *, is_other_dataset: bool
    ) -> None:
        create_reader = partial(
            StreamReader,
            seed=self._collator.seed,
            batch_size=self._batch_size,
            passes=passes,
            drop_last=self._loader.drop_last,
            steps=self._batch_size // self._step_size,
            micro_batch_size=self._micro_batch_size,
            has_own_collate=self._collator.collate is not None,
        )
        stream, self._read, self.stream, uses_state, self._wrong_split = open_stream(
            self._dataset, create_reader, self._submit, link, own, reading, is_other_dataset=is_other_dataset
        )
        data_shard = own if isinstance(self.stream, DataShardStream) else None
        self._source = self._source._replace(stream=stream, data_shard=data_shard, uses_state=uses_state)
        self._seeds = hash_changing_seeds(stream)  # before a read advances its generators

    def _start_prefetcher(self, pin_for: torch.device | None) -> Prefetcher:
        start = partial(Prefetcher, self._read, self._collator, self._tasks, self._loader, pin_for)
        try:
            return start()
        except ProgramError:
            # The whole stream may not be picklable, although its data shard is.
            if not isinstance(self.stream, DataShardStream) or not self.stream.give_up_other_data_shards():
                raise
        return start()

    def _with_seeds(self, message: StreamMessage) -> StreamMessage:
        return structs.replace(message, seeds=self._seeds) if isinstance(message, StreamStart) else message

    def has_stream_changed(self, saved: StreamStart) -> bool | None:
        """Whether the stream surely begins with other examples than before; None if that was not compared."""
        assert self.stream is not None
        result = self.stream.compare_start(saved)
        if result == "unsure" or (result == "other" and saved.seeds != self._seeds):
            self._notice(*OTHER_START_OR_RANDOM)
            return False
        return None if result is None else result == "other"

    @property
    def batches_per_epoch(self) -> int | None:
        """The mini-batches per epoch, with those of a gradient's local steps as one; None for a stream."""
        if self.length is None:
            return None
        return -(-self._used_examples(self.length) // self._batch_size)

    @property
    def mobility(self) -> Mobility | None:
        """For a sharded stream, "movable" if this worker can take over data shards, or else why not."""
        return self.stream.mobility if isinstance(self.stream, DataShardStream) else None

    @property
    def is_keyed(self) -> bool:
        """Whether shuffling computes indices on demand (`KeyedPermutation`), without a full list."""
        return self.length is not None and self._order.is_keyed

    def begin(self, *, job_has_trained: bool, may_have_changed: bool = False) -> None:
        """Start the checks of the dataset before the first mini-batch is read; later calls do nothing.

        `may_have_changed` means that the script may have modified the dataset since it handed it over. A
        stream that was split wrongly fails the job: with a ProgramError, unless the job is under way.
        """
        if self._has_begun:
            return
        if (problem := self._wrong_split) is not None:
            if not job_has_trained:
                raise ProgramError(f"dataset: {problem.fact}; {problem.remedy}")
            self._warn_once(problem.reason, problem.fact, problem.remedy)  # the job fails with a checkpoint
        self._has_begun = True
        if may_have_changed:
            if isinstance(self.stream, DataShardStream):
                self.stream.follow_changes()
            self._update_loaders()
            if job_has_trained:  # the other workers have read it before the change
                self._compares_workers = False
        if self._checks is not None:
            self._checks.open(self._source, has_loaders=self._prefetcher is not None)

    def set_order(self, kind: OrderKind, grouping: LengthGrouping | None = None) -> None:
        """Set how a map-style dataset is shuffled and grouped. A change drops the prefetched mini-batches."""
        was_keyed = self.is_keyed
        self._order.kind = kind
        if self.is_keyed == was_keyed and grouping == self._grouping:
            return
        self._grouping = grouping
        if grouping is not None:
            assert self._lengths is not None
            self._order.group_by(self._lengths, grouping)
        if self._prefetcher is not None:
            self._prefetcher.drop(self._prefetcher.pending)

    def greatest_length(self, ticket: int) -> float | None:
        """Return the length of the mini-batch's longest example, or None without `groupByLength`."""
        return None if self._lengths is None else float(self._lengths[self.indices(ticket)].max())

    def set_ranges(self, ranges: Mapping[int, ExampleRanges]) -> None:
        """Make these tickets read the given ranges of the shuffled order, and all others their usual ones."""
        if self._prefetcher is not None:
            tickets = (key for key in self._prefetcher.pending if isinstance(key, int))
            self._prefetcher.drop(key for key in tickets if ranges.get(key) != self._ranges.get(key))
        self._ranges = ranges

    def _used_examples(self, length: int) -> int:
        return length - length % self._step_size if self._loader.drop_last else length

    def indices(self, ticket: int) -> list[int]:
        """Return the dataset indices of the mini-batch with index `ticket` (map-style datasets only)."""
        assert self.length is not None
        if ticket in self._ranges:
            return self._order.indices_in(self._ranges[ticket])
        epoch, places = self._locate(ticket)
        return self._order.indices(epoch, places.start, places.stop)

    def position_of(self, ticket: int, index: int | None) -> int | None:
        """Return where in the shuffled order of all epochs a mini-batch has `dataset[index]`, if it has."""
        assert self.length is not None
        if index is None:
            return None
        epoch, places = self._locate(ticket)
        usual = ((epoch * self.length + places.start, epoch * self.length + places.stop),)
        positions = chain.from_iterable(starmap(range, self._ranges.get(ticket, usual)))
        return dict(zip(self.indices(ticket), positions, strict=True)).get(index)

    def _epoch_of(self, ticket: int) -> int:
        assert self.length is not None
        if ranges := self._ranges.get(ticket):
            start, _ = ranges[0]
            return start // self.length
        epoch, _ = self._locate(ticket)
        return epoch

    def _locate(self, ticket: int) -> tuple[int, slice]:
        assert self.batches_per_epoch is not None
        assert self.length is not None
        full_size = self._batch_size
        start, size = BatchRange.of(ticket, full_size) if self._balanced else (ticket * full_size, full_size)
        epoch, first = divmod(start, self.batches_per_epoch * full_size)
        used = self._used_examples(self.length)
        if first >= used:  # the range was cut for a longer dataset, but only a stream can end
            first = max(0, used - size)
        return epoch, slice(first, min(first + size, used))

    def get(
        self, ticket: int, next_tickets: Sequence[int] = (), first: int | None = None
    ) -> list[MicroBatch]:
        """Return a ticket's micro-batches on the device, and prefetch `next_tickets`. Raises EndOfData.

        If one gradient covers several tickets and this is a later one, `first` is the first.
        """
        key: BatchKey = ticket
        next_keys: Sequence[BatchKey] = next_tickets
        if isinstance(self.stream, DataShardStream):
            key, next_keys = self.stream.take(ticket, next_tickets, first)
        self._latest = key
        number = number_of(key)
        try:
            with fork_rng():
                # The first checks must not wait for many reads, nor fail by one that crashes its process.
                collated = self._wait_for(key, next_keys if self._has_read else next_keys[:1])
                if self._check_examples(number):
                    self._read_in_worker("a loader process lacks a setting, and gets other values")
                    collated = self._wait_for(key, next_keys)
        except Exception as error:
            explain_missing_worker_info(error)
            raise
        if self.stream is not None:
            self.stream.reached(ticket if first is None else first)
        if not collated:
            raise EndOfData("data" if self.stream is None else self.stream.ended())
        epoch = collated[0].stream_epoch if self.length is None else self._epoch_of(ticket)
        if isinstance(self.stream, DataShardStream) and not self.stream.may_read(epoch):
            raise EndOfData("pass")
        if self._checks is not None:
            data_shard = key.shard if isinstance(key, DataShardBatch) else None
            self._checks.after_read(number, epoch, collated[0], data_shard)
        batches = [
            MicroBatch(to_device(data, self._device, self._loader.pin_memory), count, share, epoch)
            for data, count, share, _, _ in collated
        ]
        if not self._has_read and self._prefetcher is not None:
            self._prefetcher.prefetch(next_keys)
        self._has_read = True
        self._unreadable.clear()
        return batches

    def _check_examples(self, ticket: int) -> bool:
        """Once, check a few examples. Return whether a loader process gets other values than the worker."""
        if self._checks is None or not self._is_example_check_due or not isinstance(self._read, MapReader):
            return False
        self._is_example_check_due = False
        # A replacement checks only its own examples, so that one which crashes a worker cannot crash it too.
        indices = self._sample(0, _COMPARED_EXAMPLES) if self._is_first else self.indices(ticket)
        task = ReadTwice(ticket, tuple(indices[:_COMPARED_EXAMPLES]))
        pool = None if self._prefetcher is None else self._prefetcher.pool
        return self._checks.check_examples(self._read, task, pool, compares_workers=self._compares_workers)

    def _read_in_worker(self, cause: str) -> None:
        self.close()
        self._loader = self._loader.model_copy(update={"workers": 0})
        self._warn_once(
            reasons.DATA_SET_UNSEEN,
            f"the worker reads its data itself, which may be slower, because {cause}",
            "keep open files and locks out of the dataset, and its settings in its attributes; or set "
            "spec.training.loader.workers to 0",
        )

    def _wait_for(self, key: BatchKey, next_keys: Sequence[BatchKey]) -> list[Collated]:
        number = number_of(key)
        while True:
            with nullcontext() if self.stream is None else self.stream.reading(number):
                collated = self._collated(key, next_keys)
            if collated is not None:
                return collated
            self._progress()
            if self.stream is not None:
                self.stream.not_reached(number)

    def _submit(self, task: Any) -> "Future[Any]":
        if self._prefetcher is not None:
            return self._prefetcher.pool.submit(task)
        answer: Future[Any] = Future()
        answer.set_result(self._read(task))
        return answer

    def read_again_if_short(self) -> ShortBatch | None:
        """Read the last mini-batch again if it is an epoch's short one, to test its size as the cause."""
        number = number_of(self._latest)
        is_reduced = self._balanced and BatchRange.of(number, self._batch_size).size < self._batch_size
        is_full = self.length is not None and len(self.indices(number)) % self._step_size == 0
        if self._loader.drop_last or is_reduced or is_full:
            return None
        try:
            with fork_rng():
                examples = self._read_for_collate(self._latest)
        except Exception:  # the caller reports the first error
            return None
        size = len(examples) % self._step_size
        if not size:
            return None
        collator = self._collator
        return ShortBatch(
            size,
            self._step_size,
            parts=[part for part, _, _ in collator.own_parts(examples)],
            full_part_size=self._step_size // (collator.parts * collator.local_rank.processes),
            collate=partial(self._collate_part, number),
            is_whole_epoch=self.batches_per_epoch == 1,
        )

    def _read_for_collate(self, key: BatchKey) -> list[Any]:
        if not self._in_blocks:
            return self.indices(number_of(key))
        return [example for task in self._tasks(key) for example in self._read_block(task)]

    def _read_block(self, task: Any) -> Any:
        while (block := self._submit(task).result()) is None:
            self._progress()
        return block

    def _collate_part(self, number: int, examples: list[Any]) -> Any:
        with fork_rng():
            if not self._in_blocks:
                task = MicroBatchTask(number, 0, tuple(examples), len(examples), 1.0, is_only_one=True)
                examples = self._read_block(task).data
            return self._collator.seeded(number)(examples)

    def try_skip(self, ticket: int, error: Exception, *, job_has_trained: bool = False) -> bool:
        """Record that `get` has raised `error`, and return whether the job may skip this mini-batch.

        Returns False for a stream. It also does if other mini-batches would fail too, as in an outage of the
        storage, so that the worker backs off instead of using up the data.
        """
        if isinstance(error, _FATAL) or self.length is None:
            return False
        self._unreadable.add(ticket)
        has_worked = self._has_read or job_has_trained
        if has_worked and len(self._unreadable) <= _MAX_UNREADABLE:
            return True
        is_from_example = getattr(error, UNREADABLE_INDEX, None) is not None
        return (has_worked or is_from_example) and self._has_usable_example(ticket)

    def _has_usable_example(self, ticket: int) -> bool:
        for index in self._sample(ticket, _PROBES):
            with suppress(Exception), fork_rng():
                examples = self._read_block(Task(ticket, 0, (index,))) if self._in_blocks else [index]
                to_device(self._collate_part(ticket, examples), self._device)
                return True
        return False

    def lost(self, tickets: Iterable[int]) -> None:
        """Have a sharded stream repeat these mini-batches, whose gradients were not applied."""
        if isinstance(self.stream, DataShardStream):
            self.stream.lost(tickets)

    def close(self) -> None:
        """Stop the loader processes."""
        if self._prefetcher is not None:
            self._prefetcher.close()
        self._prefetcher = None

    def __enter__(self) -> "Batches":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _collated(self, key: BatchKey, next_keys: Sequence[BatchKey]) -> list[Collated] | None:
        """Return a mini-batch's micro-batches, [] at a stream's end, or None if the call must be repeated."""
        number = number_of(key)
        if self.batches_per_epoch is not None:
            epoch, _ = self._locate(batch_index(number) if number in self._ranges else number)
            self._start_epoch(epoch)
        if self._in_blocks is None:
            self._in_blocks = self._prefers_blocks(number)
        try:
            if self._prefetcher is not None:
                return self._prefetcher.get(key, next_keys)
            return self._collator(number, [self._read(task) for task in self._tasks(key)])
        except Exception as error:
            is_from_example = getattr(error, UNREADABLE_INDEX, None) is not None
            if not (self._may_need_whole and self._in_blocks) or is_from_example:
                raise
        # The trial misses a dependence on the other examples that shows only rarely, such as their padding.
        return self._collator(number, [self._read_block(task) for task in self._micro_batch_tasks(number)])

    def _prefers_blocks(self, ticket: int) -> bool:
        size = min(max(BLOCK, self._micro_batch_size), _TRIAL_EXAMPLES)
        samples = [self._sample(trial, size) for trial in range(_TRIALS)]
        is_parallel = self._loader.workers > 1
        task = partial(MapReader.prefers_blocks, ticket=ticket, samples=samples, is_parallel=is_parallel)
        return bool(self._submit(task).result())

    def _sample(self, number: int, count: int) -> list[int]:
        """Return up to `count` random dataset indices. `number` is the seed, so all workers get the same."""
        assert self.length is not None
        return random.Random(number).sample(range(self.length), min(self.length, count))

    def _tasks(self, key: BatchKey) -> list[Any]:
        if self.length is None:
            return [key]
        number = number_of(key)
        if not self._in_blocks:
            return self._micro_batch_tasks(number)
        indices = self.indices(number)
        tasks = [
            Task(number, block, tuple(indices[start : start + BLOCK]))
            for block, start in enumerate(range(0, len(indices), BLOCK))
        ]
        if self._collator.local_rank == SINGLE_PROCESS:
            return tasks
        blocks = [place // BLOCK for place in range(len(indices))]
        needed = {block for part, _, _ in self._collator.own_parts(blocks) for block in part}
        return [task._replace(needed=task.block in needed) for task in tasks]

    def _micro_batch_tasks(self, number: int) -> list[MicroBatchTask]:
        indices = self.indices(number)
        parts = self._collator.own_parts(list(range(len(indices))))
        tasks = []
        for places, count, mini_batch_size in parts:
            own = tuple(indices[place] for place in places)
            tasks.append(
                MicroBatchTask(number, places[0], own, count, count / mini_batch_size, len(parts) == 1)
            )
        return tasks

    def _start_epoch(self, number: int) -> None:
        """At a new epoch, pick up the program's changes to its dataset, as DataLoader does."""
        if number <= self._epoch:
            return
        self._epoch = number
        if len(self._dataset) != self.length:
            self._warn_once(
                reasons.WRONG_DATA,
                f"the dataset now has {len(self._dataset)} examples, but had {self.length} when the job "
                "started, and a running job cannot change the length of its epochs",
                "make dataset() return all examples from the start, or return an IterableDataset; a resumed "
                "job reads the length again",
            )
        self._update_loaders()

    def _update_loaders(self) -> None:
        if self._prefetcher is None:
            return
        try:
            changed = self._prefetcher.renew()
        except ProgramError as error:
            self._read_in_worker(f"the changed dataset cannot be pickled: {error.__context__}")
            changed = True
        if changed and self._may_need_whole:
            self._in_blocks = None

    def _warn_once(self, reason: reasons.Reason, fact: str, remedy: str) -> None:
        if reason not in self._warned:
            self._warned.add(reason)
            self._notice(reason, fact, remedy)
