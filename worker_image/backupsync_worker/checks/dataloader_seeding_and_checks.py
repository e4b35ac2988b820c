"""Seeds user-defined DataLoaders per worker, and checks their batch size and that workers' data differs.

A loader counts as the training loader if consecutive pushes each follow the same number of its mini-batches.
An evaluation loader is read only occasionally, without gradients, or alongside `session.batch()`.
"""

import hashlib
import itertools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import repeat
from typing import Any, Final, NamedTuple, Self

import torch
from torch.utils.data import BatchSampler, DataLoader, SequentialSampler

from backupsync import reasons
from backupsync.launch_config import WorkerLaunch
from backupsync.reasons import Notice
from backupsync.runtime.patches import Patch
from backupsync.spec import JobSpec
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS, LocalRank
from backupsync_worker.tensors.seeding import Stream, seed_everything, stream_seed

_IN_ORDER: Final = (
    reasons.SAME_MINI_BATCHES,
    "a DataLoader that does not shuffle gives the same mini-batches to every worker",
    "set shuffle=True, or use session.batch(dataset), which assigns each mini-batch to one worker",
)
_SAME_SEED: Final = (
    reasons.SAME_MINI_BATCHES,
    "the program's DataLoader gives different workers the same mini-batches in the same order",
    "shuffle without a seeded generator or sampler, add session.rank and session.process to the seed, or "
    "use session.batch(dataset)",
)
_WHOLE_BATCHES: Final = 4
"""How many distinct mini-batches two workers must read in the same order before the job warns that they train
on the same data."""
_FIELD_BATCHES: Final = 16
"""In how many distinct batches one field, such as the labels, must match in order between two workers before
the job warns that they train on the same data. That is more than for whole batches, since a single field
matches by chance more easily."""
_MAX_BATCHES: Final = 64
"""How many of a process's first mini-batches are hashed, to detect workers that read the same data. After
them, the check costs nothing."""
_MAX_FIELDS: Final = 8
"""How many fields of a mini-batch, such as images and labels, are also hashed one by one, to detect workers
that read the same data."""
_SAMPLED_ELEMENTS: Final = 4096
"""About how many evenly spaced elements of each tensor go into the hash with which workers' mini-batches are
compared."""
_original_iter: Final = DataLoader.__iter__
_shared: list[bool] = []
"""Non-empty within `shared_loader_seed()`, where DataLoaders get no seed per process, because every worker
must read the same data."""


class LoaderSource(NamedTuple):
    """The identity, order and batch size of a DataLoader from which the program has read a batch.

    It is kept instead of the loader, because a reference to that would keep its processes alive.
    """

    identity: int
    in_order: bool
    batch_size: int | None
    """The loader's batch size; None if it has a custom batch sampler."""


def source_of(loader: DataLoader[Any]) -> LoaderSource:
    """Return a DataLoader's `id()`, whether it reads its dataset in order, and its batch size."""
    batch_sampler = loader.batch_sampler
    if type(batch_sampler) is BatchSampler:
        in_order = isinstance(batch_sampler.sampler, SequentialSampler)
        return LoaderSource(id(loader), in_order, batch_sampler.batch_size)
    # With a custom batch sampler, torch still sets a sequential sampler that is never used.
    in_order = batch_sampler is None and isinstance(loader.sampler, SequentialSampler)
    return LoaderSource(id(loader), in_order, None)


class ObservedIterator:
    """Wraps a DataLoader iterator and reports each mini-batch to callbacks."""

    def __init__(
        self,
        iterator: Iterator[Any],
        drawn: Callable[[], None],
        on_batch: Callable[[Any], None] = lambda _: None,
    ) -> None:
        self._iterator = iterator
        self._drawn = drawn
        self._on_batch = on_batch

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        batch = next(self._iterator)
        self._drawn()
        self._on_batch(batch)
        return batch

    def __len__(self) -> int:
        return len(self._iterator)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)


class BatchFingerprints:
    """Hashes a process's first mini-batches, so that the aggregator can warn if workers read the same data.

    Whole sequences are compared, because backup workers do not stay in step. Fields are also compared
    separately, because random augmentation changes the images but not the labels.
    """

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send
        self._pushes = 0
        self._newest: list[bytes] = []
        self._sequences: dict[int, dict[bytes, None]] = {}
        """By the index of a mini-batch's field, such as its images or labels, the distinct hashes that the
        field has had in this process so far, in order. The key -1 has the hashes of entire mini-batches."""

    def drew(self, batch: Any) -> None:
        """Hash a mini-batch that the program has read, to detect workers that train on the same data.

        All mini-batches since the last `session.push()` go into one hash, because any of them may be the one
        that the program trains on.
        """
        if self._pushes < _MAX_BATCHES:
            pairs = zip(self._newest or repeat(b""), sample_fields(batch), strict=False)
            self._newest = [hashlib.sha256(before + field).digest() for before, field in pairs]

    def pushed(self, *, trained: bool) -> None:
        """At a `session.push()`, append the hashes of the batch just read to those of the earlier batches.

        They are discarded unless the program `trained` on that batch. Once there are enough, their digest
        goes to the aggregator, which warns if another worker sends the same one.
        """
        fields = self._newest
        self._newest = []
        if not trained or not fields:
            return
        self._pushes += 1
        for index, digest in ((-1, b"".join(fields)), *enumerate(fields[:_MAX_FIELDS])):
            sequence = self._sequences.setdefault(index, {})
            if digest not in sequence:
                sequence[digest] = None
                if len(sequence) == (_WHOLE_BATCHES if index < 0 else _FIELD_BATCHES):
                    self._send(hashlib.sha256(b"".join(sequence)).digest())


def sample_fields(batch: Any) -> Iterator[bytes]:
    """Yield bytes that sample each tensor or list of strings in a mini-batch, for hashing it.

    Other objects are ignored.
    """
    if isinstance(batch, torch.Tensor):
        if batch.layout is torch.strided and not (batch.is_nested or batch.is_meta or batch.is_quantized):
            flat = batch.detach().flatten()
            odd_stride = (len(flat) // _SAMPLED_ELEMENTS) | 1
            yield repr(flat[::odd_stride].tolist()).encode()
    elif isinstance(batch, list | tuple) and batch and all(isinstance(item, str) for item in batch):
        yield repr(batch).encode()
    elif isinstance(batch, Mapping | list | tuple):
        for part in batch.values() if isinstance(batch, Mapping) else batch:
            yield from sample_fields(part)


class DataLoaderCheck:
    """Warns if the program's own DataLoader has the wrong batch size, or gives all workers the same data."""

    def __init__(self, spec: JobSpec, notice: Notice) -> None:
        self._training = spec.training
        self._workers = spec.aggregation.workers
        self._notice = notice
        self._processes = spec.worker.process_count
        self._drawn: list[LoaderSource] = []
        self._before: list[LoaderSource] = []
        """The DataLoaders that the program read for its previous `session.push()`, with one entry per
        batch."""
        self._has_several_processes = spec.aggregation.total * self._processes > 1
        self._fingerprints = BatchFingerprints(
            lambda digest: NOTE_SENDER.send(*_SAME_SEED, fingerprint=digest)
        )
        self.knows_rank = False
        """Whether the program has read its rank or process number. It may then shard the data itself, so a
        loader that does not shuffle gives no warning."""

    def record_content(self, batch: Any) -> None:
        """Hash a mini-batch that the program has read, to detect workers that train on the same data."""
        if self._has_several_processes and torch.is_grad_enabled():
            self._fingerprints.drew(batch)

    def drew(self, source: LoaderSource) -> None:
        """Record that the program has read a mini-batch from the DataLoader that `source` describes.

        A read without gradients enabled, as in an evaluation, does not count.
        """
        if torch.is_grad_enabled():
            self._drawn.append(source)

    def pushed(self, *, handed_out: bool) -> None:
        """At a `session.push()`, warn if the program's DataLoader is unshuffled or has a wrong batch size.

        A loader is checked only if it was also read for the previous push. `handed_out` means that the data
        came from `session.batch()` instead, which needs no check.
        """
        drawn = [] if handed_out else self._drawn
        self._drawn = []
        before = self._before
        self._before = drawn
        self._fingerprints.pushed(trained=bool(drawn))
        if drawn and drawn == before and len(set(drawn)) == 1:
            self._check(drawn[0], len(drawn))

    def _check(self, source: LoaderSource, count: int) -> None:
        if source.in_order and not self.knows_rank and self._workers * self._processes > 1:
            self._notice(*_IN_ORDER)
        size = source.batch_size
        accumulate = self._training.accumulate
        expected = self._training.batch_size
        if size is None:
            return
        examples = size * count * accumulate * self._processes
        if examples == expected:
            return
        factors = [f"batch_size={size}"]
        if count > 1:
            factors.append(f"{count} mini-batches per session.push()")
        if accumulate > 1:
            factors.append(f"spec.training.accumulate={accumulate}")
        if self._processes > 1:
            factors.append(f"spec.worker.processes={self._processes}")
        self._notice(
            reasons.BATCH_SIZE_DIFFERS,
            f"each gradient covers {examples} examples from the program's DataLoader "
            f"({', '.join(factors)}), but epochs, the schedule and example counts use "
            f"spec.training.batchSize, which is {expected}",
            f"set spec.training.batchSize to {examples}",
        )


def seed_loaders_per_process(
    launch: WorkerLaunch,
    spec: JobSpec,
    check: Callable[[], DataLoaderCheck | None],
    between_tickets: Callable[[], bool],
    local_rank: LocalRank = SINGLE_PROCESS,
) -> None:
    """Patch DataLoader so that a loader without a generator gets one that is unique to this process.

    All workers start from the job's seed to build the same model, so their loaders would otherwise shuffle
    identically. If a loader starts while no mini-batch is being computed (`between_tickets`), the global
    generators are also reseeded, because streams and samplers may use them.

    `launch` identifies the worker, and `local_rank` the process within it. Each batch that is read is
    reported to the `DataLoaderCheck` that `check` returns, if any.
    """
    identity: tuple[Stream, ...] = ("loader", launch.rank, launch.attempt, launch.start, *local_rank.stream)
    numbers = itertools.count()

    def begin(loader: DataLoader[Any]) -> Any:
        if not _shared and loader.generator is None:
            stream = (*identity, next(numbers))
            seed = spec.training.seed
            _set_generator(loader, torch.Generator().manual_seed(stream_seed(seed, *stream)))
            if between_tickets():
                seed_everything(seed, *stream)
        iterator = _original_iter(loader)
        if _shared:
            return iterator
        return ObservedIterator(iterator, partial(on_read, source_of(loader)), on_batch)

    def on_read(source: LoaderSource) -> None:
        if (loaders := check()) is not None:
            loaders.drew(source)

    def on_batch(batch: Any) -> None:
        if (loaders := check()) is not None:
            loaders.record_content(batch)

    Patch.SEEDING.replace(DataLoader, "__iter__", begin)


@contextmanager
def shared_loader_seed() -> Iterator[None]:
    """Within the block, give DataLoaders no seed per process, so that all workers read the same data.

    This is for evaluation, and for reading the job's dataset.
    """
    _shared.append(True)
    try:
        yield
    finally:
        _shared.pop()


def _set_generator(loader: DataLoader[Any], generator: torch.Generator) -> None:
    loader.generator = generator
    for sampler in (loader.sampler, getattr(loader.batch_sampler, "sampler", None)):
        if getattr(sampler, "generator", generator) is None:
            sampler.generator = generator  # type: ignore[union-attr]
