"""Seeds user-defined DataLoaders per worker, and checks their batch size and that workers' data differs.

A loader counts as the training loader if consecutive pushes each follow the same number of its mini-batches.
An evaluation loader is read only occasionally, without gradients, or alongside `session.batch()`.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from backupsync import reasons
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire.messages import OwnBatches, OwnExamples
from backupsync.reasons import Notice
from backupsync.runtime.patches import Patch
from backupsync.spec import JobSpec
from backupsync_worker.checks import batch_hashes
from backupsync_worker.checks.loader_passes import (
    DrawnExamples,
    FirstPass,
    LoaderPass,
    ObservedIterator,
    iterate_with_indices,
)
from backupsync_worker.checks.validation_loader import ValidationLoader
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS, LocalRank
from backupsync_worker.tensors.seeding import Stream, seed_everything, stream_seed

_IN_ORDER: Final = (
    reasons.SAME_MINI_BATCHES,
    "a DataLoader that does not shuffle gives the same mini-batches to every worker",
    "set shuffle=True, or use session.batch(dataset), which assigns each mini-batch to one worker",
)
_MAX_HASHED_PER_PUSH: Final = 64
"""How many mini-batches are hashed between two pushes, which bounds the cost for a long evaluation."""
_original_iter: Final = DataLoader.__iter__
_shared: list[bool] = []
"""Non-empty within `shared_loader_seed()`."""


class _Draw(NamedTuple):
    source: LoaderPass
    size: int | None
    hashes: list[bytes | None]
    examples: DrawnExamples | None


class _Push(NamedTuple):
    draws: list[_Draw]
    loss: float | None = None
    """The loss, if equal mini-batches prove nothing without it."""

    @property
    def loaders(self) -> list[int]:
        return [draw.source.loader_id for draw in self.draws]


class DataLoaderCheck:
    """Checks the batch size of the program's own DataLoader, and reports its data to the aggregator."""

    def __init__(
        self,
        spec: JobSpec,
        process: int,
        notice: Notice,
        send: Callable[[OwnBatches | OwnExamples], None],
    ) -> None:
        self._training = spec.training
        self._workers = spec.aggregation.workers
        self._processes = spec.worker.process_count
        self._notice = notice
        self._is_compared = _has_several_processes(spec)
        self._drawn: list[_Draw] = []
        self._previous = _Push([])
        self._was_training = False
        """Whether the previous push is already known to have trained on the program's own loader."""
        self._was_handed_out = False
        self._first_iteration: int | None = None
        self._divided_loaders: set[int] = set()
        """The loaders of whose data the program may keep only its rank's part."""
        self._fingerprints = batch_hashes.BatchFingerprints(
            lambda digest, is_proof: send(OwnBatches(process, digest, is_proof))
        )
        self._first_pass = FirstPass(process, spec.aggregation.total * self._processes, send)
        self.knows_rank = False
        """Whether the program has read its rank or process number, and so may divide the data itself."""
        self.attached_dataset: Any = None
        self.validation = ValidationLoader()

    def drew(self, source: LoaderPass, batch: Any, indices: list[int] | None) -> None:
        """Record a mini-batch that the program has read, unless gradients are off, as in an evaluation."""
        if not torch.is_grad_enabled():
            return
        if not self._drawn and source.loader_id in self._previous.loaders:  # it may now count as training
            is_attached = any(draw.source.dataset is self.attached_dataset for draw in self._previous.draws)
            self.validation.watch(set(self._previous.loaders), reads_attached_dataset=is_attached)
        hashes: list[bytes | None] = []
        examples = None
        if self._is_compared and not self._was_handed_out and len(self._drawn) < _MAX_HASHED_PER_PUSH:
            if not self._fingerprints.is_done:
                hashes = batch_hashes.field_hashes(list(batch_hashes.fields_of(batch)))
            if indices and not self._first_pass.is_done:
                examples = self._describe(source, batch, indices)
        size = source.batch_size or (len(indices) if indices else None)
        self._drawn.append(_Draw(source, size, hashes, examples))

    def _describe(self, source: LoaderPass, batch: Any, indices: list[int]) -> DrawnExamples:
        fields = list(batch_hashes.fields_of(batch))
        is_undivided = source.in_order or source.shuffles_all
        may_have_own_data = self.knows_rank and is_undivided and source.dataset is not self.attached_dataset
        if may_have_own_data and batch_hashes.are_only_indices(fields, indices):
            fields = [None]  # the program may look them up in the data of its rank
        return DrawnExamples(indices, *batch_hashes.example_hashes(fields, len(indices)))

    def pushed(self, iteration: int, loss: Tensor | None, *, handed_out: bool) -> None:
        """Check what was read for a `session.push()`, unless it was `handed_out` by `session.batch()`."""
        self.validation.stop()
        push = _Push([] if handed_out else self._drawn)
        self._drawn = []
        self._was_handed_out = handed_out
        if self._first_iteration is None:
            self._first_iteration = iteration
        self._note_divided_loaders(push)
        if loss is None:
            return
        if any(draw.hashes for draw in push.draws):
            self._fingerprints.read([draw.hashes for draw in push.draws if draw.hashes])
            if (self.knows_rank or self._may_be_validation(push)) and isinstance(loss, Tensor):
                push = push._replace(loss=loss.detach().sum().item())
        is_training = bool(push.draws) and push.loaders == self._previous.loaders
        if is_training:
            if not self._was_training:
                self._report(self._previous)
            self._report(push)
            self._check_loader(push)
        self._previous = push
        self._was_training = is_training

    def _may_be_validation(self, push: _Push) -> bool:
        return self.validation.may_be(set(push.loaders))

    def _examples_per_gradient(self, examples_per_push: int) -> int:
        return examples_per_push * self._training.accumulate * self._processes

    def _note_divided_loaders(self, push: _Push) -> None:
        if not self.knows_rank:
            return
        examples: Counter[LoaderPass] = Counter()
        for draw in push.draws:
            examples[draw.source] += draw.size or 1
        for source, count in examples.items():
            if self._examples_per_gradient(count) > self._training.batch_size:
                self._divided_loaders.add(source.loader_id)

    def _report(self, push: _Push) -> None:
        examples = sum(draw.size or 1 for draw in push.draws)
        if all(draw.hashes for draw in push.draws):
            self._fingerprints.trained([draw.hashes for draw in push.draws], examples, push.loss)
        is_whole_batch = self._examples_per_gradient(examples) == self._training.batch_size
        uses_all = len(push.draws) == 1 or (is_whole_batch and len(set(push.loaders)) == 1)
        if not uses_all or push.loaders[0] in self._divided_loaders:
            return
        # A script may derive its epoch from the iteration at which it starts. That matters only if it divides
        # the data by rank.
        began_at = (self._first_iteration or 0) if self.knows_rank else 0
        for draw in push.draws:
            drawn = draw.examples
            if drawn is None:
                continue
            if self._may_be_validation(push):  # equal indices alone cause only a warning
                drawn = DrawnExamples(drawn.indices, [b""] * len(drawn.indices), is_complete=False)
            self._first_pass.trained(draw.source, drawn, began_at)

    def _check_loader(self, push: _Push) -> None:
        if len(set(push.loaders)) > 1:
            return
        source = push.draws[0].source
        if source.in_order and not self.knows_rank and self._workers * self._processes > 1:
            self._notice(*_IN_ORDER)
        self._check_batch_size(source, len(push.draws))

    def _check_batch_size(self, source: LoaderPass, count: int) -> None:
        size = source.batch_size
        if size is None:
            return
        accumulate = self._training.accumulate
        expected = self._training.batch_size
        examples = self._examples_per_gradient(size * count)
        if examples == expected:
            return
        factors = [f"batch_size={size}"]
        if count > 1:
            factors.append(f"{count} mini-batches per session.push()")
        if accumulate > 1:
            factors.append(f"spec.training.accumulate={accumulate}")
        if self._processes > 1:
            factors.append(f"spec.worker.processes={self._processes}")
        remedy = f"set spec.training.batchSize to {examples}"
        may_be_divided = source.loader_id in self._divided_loaders
        if may_be_divided:
            remedy = f"unless each worker trains on only its part of them, {remedy}"
        # Of several mini-batches the program may use only one, a single item may be a whole mini-batch, and a
        # loader with one mini-batch may serve for validation.
        is_sure = count == 1 and size > 1 and not source.has_one_batch and not may_be_divided
        is_sure = is_sure and not self.validation.may_be({source.loader_id})
        fails = is_sure and self._training.iterations is None
        self._notice(
            reasons.WRONG_DATA if fails else reasons.BATCH_SIZE_DIFFERS,
            f"each gradient covers {examples} examples from the program's DataLoader "
            f"({', '.join(factors)}), but epochs, the schedule and example counts use "
            f"spec.training.batchSize, which is {expected}",
            remedy,
        )


def _has_several_processes(spec: JobSpec) -> bool:
    return spec.aggregation.total * spec.worker.process_count > 1


def observe(
    loader: DataLoader[Any], spec: JobSpec, check: Callable[[], DataLoaderCheck | None]
) -> ObservedIterator:
    """Begin a pass over `loader`, whose mini-batches go to the check that `check` returns, if any."""
    source = LoaderPass.of(loader)

    def drew(batch: Any, indices: list[int] | None) -> None:
        if (loaders := check()) is not None:
            loaders.drew(source, batch, indices)

    needs_indices = spec.training.iterations is None and _has_several_processes(spec)
    iterator = iterate_with_indices(loader, _original_iter) if needs_indices else _original_iter(loader)
    return ObservedIterator(iterator, drew)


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
    """
    identity: tuple[Stream, ...] = (
        "loader",
        launch.rank,
        launch.attempt,
        launch.start,
        *local_rank.seed_labels,
    )
    numbers = itertools.count()

    def begin(loader: DataLoader[Any]) -> Any:
        if not _shared and loader.generator is None:
            stream = (*identity, next(numbers))
            seed = spec.training.seed
            _set_generator(loader, torch.Generator().manual_seed(stream_seed(seed, *stream)))
            if between_tickets():
                seed_everything(seed, *stream)
        return _original_iter(loader) if _shared else observe(loader, spec, check)

    Patch.SEEDING.replace(DataLoader, "__iter__", begin)


@contextmanager
def shared_loader_seed() -> Iterator[None]:
    """Let all workers' DataLoaders read the same data, as for an evaluation or the job's dataset."""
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
