"""A loader that divides each global batch among the ranks by their speed, and checks how it is used."""

import copy
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, MutableMapping
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import islice
from numbers import Integral
from typing import Any, ClassVar, Final

import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader
from torch.utils.weak import WeakIdKeyDictionary

from backupsync import reasons
from backupsync.analysis.balancing import GUIDE, Limits
from backupsync.errors import BackupSyncError
from backupsync.reasons import Remark
from backupsync_worker.ddp.balancing.balancer import Balancer, TrainedBatch
from backupsync_worker.ddp.balancing.global_batches import checked_batch_sampler, global_order, shuffles
from backupsync_worker.ddp.start import Rank

_BATCHES_PER_LOOKUP: Final = 4
"""For how many batches the sizes stay fixed, so that they need only one lookup in torch's store."""
_FIRST_STEPS: Final = 4
"""After this many steps with `loader.weight`, one without is an error, even while the weight is 1."""
_USE_WEIGHT: Final = (
    "multiply a mean loss by the weight of its own batch, as in (loss * loader.weight).backward(); if the "
    "loop fetches ahead or leaves out batches, iterate over ((batch, loader.weight) for batch in loader) in "
    "the training thread, and use that weight. That is wrong for a loss that is divided by a count over all "
    f"ranks, as in the Trainer: {GUIDE} has the steps for it, and for Accelerate and Lightning"
)
_TRIAL_BATCHES: Final = 1
"""How many batches a script may train on to check its model, and begin the epoch again without a warning."""
_balancer: Final = cache(Balancer)
"""It is cached, so that a script that makes a new loader in each epoch keeps its batch sizes."""
_recent_epochs: Final[MutableMapping[object, list["_Epoch"]]] = WeakIdKeyDictionary()
"""The last shuffled epochs. They are kept by dataset, as a script may make a new loader in each epoch."""


@dataclass
class _Batch:
    size: int
    weight: float | None
    """The batch's size over the mean size in all ranks; None if torch's store has failed."""
    key: str  # of all ranks' sizes in torch's store
    is_first_of_epoch: bool
    usual_size: int
    """The size for this rank's speed, of which only an epoch's last batch falls short."""
    loading: float = 0.0
    """The seconds that a loader process took for the batch, divided by the number of those processes."""
    iteration_at_fetch: int = 0
    passes_at_fetch: int = 0
    has_read_weight: bool = False
    abandoned: bool = False
    """Whether the script left its loop over the loader without a backward pass on this batch."""


@dataclass
class _Epoch:
    number: int
    """How many epochs were trained before this one. The number identifies the epoch in all ranks."""
    skipped: int  # by `skip_first_batches`
    order: str = ""  # its name, once a batch is drawn
    first_indices: list[int] | None = None
    """The first global batch, by which a repeated order is noticed; None unless the sampler shuffles."""
    trained_batches: int = 0
    drawn: deque[_Batch] = field(default_factory=deque)  # and not delivered yet
    in_step: bool = True
    """Whether the script trains on the batch that it fetched last. If not, the batches are not timed."""


class BalancedLoader:
    """The loader that `backupsync.ddp.balance` returns, whose batches are smaller on slower ranks.

    The script iterates over it on the thread that called `balance`; fetching on another thread causes a
    warning or an error. All ranks must divide the examples of a step among themselves in the same way, so
    that each example is read by exactly one of them. Attributes such as `sampler` are the original loader's.
    """

    def __init__(self, loader: DataLoader[Any], max_batch_size: int, multiple_of: int = 1) -> None:
        self._loader = loader
        self._batches = _Batches(checked_batch_sampler(loader))
        self._limits = _limits(self._batches.original.batch_size, max_batch_size, multiple_of)
        self._thread = threading.get_ident()
        self._balancer: Balancer | None = None
        self._current: tuple[_Epoch, _Batch] | None = None
        self._end_iteration: Callable[[], None] = lambda: None
        self._ended_at: int | None = None
        """The backward passes when the loader was last exhausted. Any later one uses a stored batch."""
        self._first_read_at: int | None = None
        """The backward passes when `loader.weight` was first read without a batch, as for another loader."""
        self._skip = 0
        self._weight: float | None = 1.0
        self._divided = copy.copy(loader)
        self._divided._iterator = None
        self._start()

    @property
    def weight(self) -> float:
        """The factor on each loss of the latest batch: this rank's batch size over the mean of all ranks."""
        if self._weight is None:
            raise BackupSyncError(
                "the ranks cannot agree on their batch sizes, because torch's store has failed; "
                "see why rank 0 or its launcher has ended, and restart the script"
            )
        if self._current and self._balancer:
            epoch, batch = self._current
            if batch.passes_at_fetch == self._balancer.reporter.backward_passes:
                batch.has_read_weight = True
                self._balancer.on_weight(epoch.number)
        elif self._balancer:
            self._check_read_without_batch(self._balancer)
        return self._weight

    def set_epoch(self, epoch: int) -> None:
        """Tell the sampler which epoch comes next, and also the dataset if it has a `set_epoch`."""
        targets: list[Any] = [self._batches.original.sampler, self._loader.dataset]
        if hasattr(self._loader, "set_epoch"):
            targets = [self._loader]
        for target in targets:
            if hasattr(target, "set_epoch"):
                target.set_epoch(epoch)

    def skip_first_batches(self, count: int) -> None:
        """Make the next loop skip `count` batches without loading them. `len()` is unchanged."""
        if not isinstance(count, Integral) or not 0 <= count <= len(self):
            raise BackupSyncError(
                f"skip_first_batches({count!r}): pass the number of this epoch's batches that have been "
                f"trained, from 0 to {len(self)}"
            )
        self._skip = int(count)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("_") or name == "weight":
            super().__setattr__(name, value)
        else:
            setattr(self._loader, name, value)

    def __iter__(self) -> Iterator[Any]:
        skipped = self._skip
        self._skip = 0
        balancer = self._start()
        if balancer is None:
            return iter(_without_first_batches(self._loader, skipped))
        size = self._batches.original.batch_size
        if size != self._limits.batch_size:
            raise BackupSyncError(
                f"loader.batch_sampler.batch_size = {size}: it was {self._limits.batch_size} when balance() "
                "was called; after a change, call balance() again with the original loader"
            )
        # The script may have changed attributes. Only the iterator, with its persistent workers, is ours.
        collate = partial(_TimedIndices.collate, self._loader.collate_fn)
        overrides = {
            "batch_sampler": self._batches,
            "collate_fn": collate,
            "_iterator": self._divided._iterator,
        }
        vars(self._divided).update(vars(self._loader) | overrides)
        epoch = _Epoch(balancer.trained_epochs(), skipped)
        self._batches.next_epoch = balancer, epoch
        return self._iterate(iter(self._divided), balancer, epoch)

    def _start(self) -> Balancer | None:
        """Create the balancer late: a script may enable DDP mode or form its group after its loader."""
        if self._balancer:
            return self._balancer
        rank = Rank.current
        if rank is None or rank.hooks is None or rank.is_passive:
            return None
        if not dist.is_initialized() or dist.get_world_size() <= 1:
            return None
        sampler: Any = checked_batch_sampler(self._loader).sampler
        if (sampler.rank, sampler.num_replicas) != (dist.get_rank(), dist.get_world_size()):
            raise BackupSyncError(
                f"loader.sampler has rank = {sampler.rank} and num_replicas = {sampler.num_replicas}, but "
                f"this is rank {dist.get_rank()} of {dist.get_world_size()}; leave out both arguments, as "
                "balance() divides each batch among all ranks"
            )
        if rank.backups:
            raise BackupSyncError(
                f"backup workers = {rank.backups}: balance() trains on every example, so no rank can skip a "
                "pass; set --backup-workers, aggregation.backupWorkers or enable(backup_workers=...) to 0"
            )
        rank.hooks.uses_balance = True
        self._end_iteration = rank.hooks.steps.end_if_due
        examples = len(getattr(sampler, "dataset", sampler))
        reporter = rank.hooks.reporter
        self._balancer = _balancer(reporter, examples, self._limits, sampler.rank, sampler.num_replicas)
        return self._balancer

    def _iterate(self, batches: Iterator[Any], balancer: Balancer, epoch: _Epoch) -> Iterator[Any]:
        reporter = balancer.reporter
        processes = self._loader.num_workers
        self._end_batch(balancer, None)
        reporter.fetched_ahead.clear()
        for examples, seconds in batches:
            batch = epoch.drawn.popleft()
            batch.loading = seconds / processes if processes else 0.0
            batch.iteration_at_fetch = reporter.iteration
            batch.passes_at_fetch = reporter.backward_passes
            epoch.in_step &= threading.get_ident() == self._thread
            self._current = (epoch, batch)
            self._weight = batch.weight
            reporter.set_batch_size(batch.size, batch.usual_size)
            try:
                yield examples
            except GeneratorExit:  # after next(iter(loader)), the script may still train on the first batch
                if not batch.is_first_of_epoch and self._current and self._current[1] is batch:
                    batch.abandoned = batch.passes_at_fetch == reporter.backward_passes
                raise
            self._end_batch(balancer, epoch)
        self._ended_at = reporter.backward_passes

    def _end_batch(self, balancer: Balancer, fetching: _Epoch | None) -> None:
        """Time the last batch, and check its loss's weight. `fetching` is None at an epoch's start."""
        if self._current is None:
            return
        epoch, batch = self._current
        self._current = None
        reporter = balancer.reporter
        if threading.get_ident() == self._thread:
            self._end_iteration()
        reporter.set_batch_size(0)
        epoch.in_step &= fetching is None or fetching.in_step
        trained = not batch.abandoned and batch.passes_at_fetch != reporter.backward_passes
        if not trained:
            if batch.has_read_weight:
                reporter.fetched_ahead.append(batch.size)
            was_left_out = fetching is epoch and not batch.is_first_of_epoch
            epoch.in_step &= batch.has_read_weight or was_left_out
            return

        reporter.fetched_ahead.clear()
        self._check_order(balancer, epoch)
        if batch.has_read_weight and epoch.in_step:
            iterations = range(batch.iteration_at_fetch, reporter.iteration)
            balancer.add(TrainedBatch(batch.size, iterations, batch.loading, batch.key, epoch.order))
            return
        if threading.get_ident() != self._thread:
            cause = "fetches batches in another thread than the one that called balance()"
        elif not epoch.in_step:
            cause = "fetched a batch before it had read loader.weight for the previous one"
        else:
            cause = "ran a backward pass without reading loader.weight for its batch"
        epoch.in_step = False
        self._report_misuse(balancer, cause)

    def _check_order(self, balancer: Balancer, epoch: _Epoch) -> None:
        epoch.trained_batches += 1
        if epoch.trained_batches != _TRIAL_BATCHES + 1 or epoch.first_indices is None:
            return
        try:
            recent = _recent_epochs.setdefault(self._loader.dataset, [])
        except TypeError:  # a dataset such as a list allows no weak reference
            recent = _recent_epochs.setdefault(self._loader, [])
        # Loaders that are iterated together, as with zip(), have epochs with the same number.
        previous = max((other.number for other in recent if other.number < epoch.number), default=-1)
        previous_orders = [other.first_indices for other in recent if other.number == previous]
        recent[:] = [*(other for other in recent if other.number >= previous), epoch]
        if epoch.first_indices in previous_orders and not epoch.skipped:
            fact = "an epoch has the same batches as the one before, although the sampler shuffles"
            remedy = f"call loader.set_epoch(epoch) before each epoch, as {GUIDE} shows"
            balancer.reporter.connection.warn(Remark(reasons.EPOCH_ORDER_REPEATED, fact, remedy))

    def _check_read_without_batch(self, balancer: Balancer) -> None:
        passes = balancer.reporter.backward_passes
        if self._ended_at is not None:
            if self._ended_at != passes:
                self._report_misuse(balancer, "trains on stored batches, as with itertools.cycle(loader)")
        elif self._first_read_at is None:
            self._first_read_at = passes
        elif self._first_read_at != passes:
            fact = (
                "all ranks keep equal batches while the script trains on another loader than the balanced "
                "one, such as the copy that Accelerate's skip_first_batches makes"
            )
            remedy = "iterate over the result of balance(); to resume, first call its skip_first_batches(n)"
            balancer.reporter.connection.warn(Remark(reasons.BATCHES_NOT_BALANCED, fact, remedy))

    def _report_misuse(self, balancer: Balancer, cause: str) -> None:
        if self._weight != 1 or balancer.measurements >= _FIRST_STEPS:
            raise BackupSyncError(f"the script {cause}; {_USE_WEIGHT}")
        fact = f"all ranks keep equal batches, because the script {cause}"
        balancer.reporter.connection.warn(Remark(reasons.BATCHES_NOT_BALANCED, fact, _USE_WEIGHT))


class _Batches:
    next_epoch: tuple[Balancer, _Epoch]

    def __init__(self, original: BatchSampler) -> None:
        self.original = original

    def __iter__(self) -> Iterator[list[int]]:
        return self._draw(*self.next_epoch)

    def _draw(self, balancer: Balancer, epoch: _Epoch) -> Iterator[list[int]]:
        sampler: Any = self.original.sampler
        rank = sampler.rank
        ranks = sampler.num_replicas
        size = self.original.batch_size
        # With the sampler's epoch, an evaluation on this loader does not fix the next epoch's sizes.
        sampler_epoch = getattr(sampler, "epoch", 0)
        prefix = f"sizes/{epoch.number}/{sampler_epoch if shuffles(sampler) else 0}"
        order = global_order(sampler)
        epoch.order = order.name
        balancer.announce_order(order.name)
        for number, indices in enumerate(BatchSampler(order.indices, ranks * size, self.original.drop_last)):
            if number == 0 and shuffles(sampler):
                epoch.first_indices = indices
            if number < epoch.skipped:
                continue
            is_first = number == epoch.skipped
            if is_first or number % _BATCHES_PER_LOOKUP == 0:
                key = f"{prefix}/{number - number % _BATCHES_PER_LOOKUP}"
                agreed = balancer.sizes(key)
            equal_size = len(indices) // ranks
            is_full = equal_size == size  # a short last batch is divided equally
            sizes = agreed if agreed and is_full else [equal_size] * ranks
            weight = sizes[rank] / equal_size if agreed else None
            usual_size = agreed[rank] if agreed else sizes[rank]
            epoch.drawn.append(_Batch(sizes[rank], weight, key, is_first, usual_size))
            start = sum(sizes[:rank])
            # `indices` takes one example of each rank's original batch in turn. `place` counts through these
            # batches one after the other, so equal sizes give each rank the batch of its original loader.
            yield _TimedIndices(
                indices[place % equal_size * ranks + place // equal_size]
                for place in range(start, start + sizes[rank])
            )


class _TimedIndices(list[int]):
    """A batch's indices, timed from unpickling to collating, so that the dataset needs no wrapper."""

    _received: ClassVar[float] = 0.0

    def __reduce__(self) -> tuple[Any, ...]:
        return self._receive, (list(self),)

    @classmethod
    def _receive(cls, indices: list[int]) -> list[int]:
        cls._received = time.monotonic()
        return indices

    @classmethod
    def collate(cls, original: Callable[[Any], Any], examples: Any) -> tuple[Any, float]:
        return original(examples), time.monotonic() - cls._received


def _without_first_batches(loader: DataLoader[Any], count: int) -> DataLoader[Any]:
    if not count:
        return loader
    rest = copy.copy(loader)
    batches: Any = loader.batch_sampler
    vars(rest).update(batch_sampler=list(islice(batches, count, None)), _iterator=None)
    return rest


def _limits(size: int, maximum: int, multiple_of: int) -> Limits:
    if size == 1:
        raise BackupSyncError("loader.batch_size = 1: a slow rank cannot get fewer examples; use at least 2")
    if type(maximum) is not int or maximum <= size:
        raise BackupSyncError(
            f"max_batch_size = {maximum!r}: must be a whole number above the loader's batch size, {size}, as "
            f"the faster ranks take over examples; use the most that fits in memory, such as {size * 3 // 2}"
        )
    if type(multiple_of) is not int or not 0 < multiple_of < size or size % multiple_of:
        raise BackupSyncError(
            f"multiple_of = {multiple_of!r}: must be a whole number that divides the loader's batch size, "
            f"{size}, and is below it, so that a slow rank can get fewer examples; change one of them"
        )
    if maximum < size + multiple_of:
        raise BackupSyncError(
            f"max_batch_size = {maximum}: with multiple_of = {multiple_of}, the next size above {size} is "
            f"{size + multiple_of}; allow at least that many examples"
        )
    minimum = max(multiple_of, min(2, size - 1))  # BatchNorm may need two examples
    return Limits(size, minimum, maximum, multiple_of=multiple_of)
