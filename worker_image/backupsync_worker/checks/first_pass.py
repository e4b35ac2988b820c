"""Tells the aggregator which examples a process draws in its first pass over the program's own DataLoader."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from torch.utils.data import Subset

from backupsync.protocol.wire.messages import MAX_OWN_EXAMPLES, OwnExamples
from backupsync_worker.checks.dataset_digest import dataset_digest
from backupsync_worker.checks.loader_passes import LoaderPass, is_sized


class DrawnExamples(NamedTuple):
    """The examples of one mini-batch, as `example_hashes` describes them."""

    indices: list[int]
    hashes: list[bytes]
    is_complete: bool


class FirstPass:
    """Reports a process's examples up to its share of an epoch, after which they rightly repeat."""

    def __init__(self, process: int, processes: int, send: Callable[[OwnExamples], None]) -> None:
        """`process` is this one's index in its worker, and `processes` counts those of the whole job."""
        self._process = process
        self._processes = processes
        self._send = send
        self._pass: LoaderPass | None = None
        self._batches_of_pass = 0
        self._subsets: list[Sequence[int]] = []
        self._length = 0
        self._digest = b""
        self._reported: set[int] = set()
        self._examples_left = MAX_OWN_EXAMPLES // processes

    @property
    def is_done(self) -> bool:
        """Whether no further examples are reported."""
        return self._examples_left <= 0

    def trained(self, source: LoaderPass, drawn: DrawnExamples, began_at: int) -> None:
        """Report a mini-batch. Only processes with the same `began_at` are taken to be in the same epoch."""
        if source.has_one_batch:  # such a loader may be made for one ticket, which two workers can get
            return
        if self._pass is None:
            self._begin(source)
        if not self._follow(source, drawn.indices):
            self._examples_left = 0
        count = self._examples_left
        if count <= 0:
            return
        indices = drawn.indices[:count]
        self._examples_left -= len(drawn.indices)
        self._reported.update(indices)
        for subset in self._subsets:
            indices = [int(subset[index]) for index in indices]
        self._send(
            OwnExamples(
                process=self._process,
                began_at=began_at,
                sampler_epoch=source.epoch,
                dataset_length=self._length,
                dataset_digest=self._digest,
                padding=self._processes * (1 if source.is_plain else len(drawn.indices)),
                indices=tuple(index % self._length for index in indices),
                hashes=tuple(drawn.hashes[:count]),
                is_complete=drawn.is_complete,
            )
        )

    def _begin(self, source: LoaderPass) -> None:
        self._pass = source
        dataset = source.dataset
        while type(dataset) is Subset and is_sized(dataset.dataset) and _are_distinct(dataset.indices):
            self._subsets.append(dataset.indices)
            dataset = dataset.dataset
        self._length = len(dataset)
        self._digest = dataset_digest(dataset)
        # A custom sampler may go on into the next epoch without ending its pass.
        epoch_length = self._length if source.is_plain else len(source.dataset)
        self._examples_left = min(self._examples_left, epoch_length // self._processes)

    def _follow(self, source: LoaderPass, indices: list[int]) -> bool:
        """Move on to the next mini-batch, and return whether it still belongs to the first epoch."""
        assert self._pass is not None
        if source is not self._pass:
            # `next(iter(loader))` begins a pass in every step, and no epoch ever ends.
            is_alike = source.is_plain and source.dataset is self._pass.dataset
            if not is_alike or self._batches_of_pass > 1:
                return False
            self._pass = source
            self._batches_of_pass = 0
        self._batches_of_pass += 1
        may_be_endless = not source.is_plain and not source.has_length
        return not may_be_endless or self._reported.isdisjoint(indices)


def _are_distinct(indices: Sequence[int]) -> bool:
    """Whether a Subset has each example once. Otherwise it repeats them on purpose."""
    return isinstance(indices, range) or len(np.unique(np.asarray(indices))) == len(indices)
