"""What a DataLoader of the program's own gives to `push`, held against what the job takes it to be.

Epochs, schedule and examples are counted by the manifest's batch size, and mini-batches are taken to differ
between workers. A loader trains where one push after the other follows the same number of its mini-batches.
One that evaluates is drawn from now and then, without gradients, or beside `session.batch()`.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple, Self

import torch
from torch.utils.data import BatchSampler, DataLoader, SequentialSampler

from backupsync.remarks.types import Notice
from backupsync.spec import JobSpec

_IN_ORDER: Final = (
    "SameMiniBatches",
    "a DataLoader that does not shuffle gives the same mini-batches to every worker",
    "shuffle=True, or session.batch(dataset), which hands out each once",
)


class LoaderSource(NamedTuple):
    """What matters of a DataLoader; it is not held itself, as that would keep its processes."""

    identity: int
    in_order: bool
    batch_size: int | None
    """None where a sampler of the program's own cuts mini-batches."""


def source_of(loader: DataLoader[Any]) -> LoaderSource:
    """Look at a DataLoader."""
    cutting = loader.batch_sampler
    if type(cutting) is BatchSampler:
        return LoaderSource(id(loader), isinstance(cutting.sampler, SequentialSampler), cutting.batch_size)
    # Beside a batch sampler of the program's own, torch names a sequential sampler that nobody asks.
    return LoaderSource(id(loader), cutting is None and isinstance(loader.sampler, SequentialSampler), None)


class Drawing:
    """The iterator of a DataLoader, which says when a mini-batch is drawn."""

    def __init__(self, plain: Iterator[Any], drawn: Callable[[], None]) -> None:
        self._plain, self._drawn = plain, drawn

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        batch = next(self._plain)
        self._drawn()
        return batch

    def __len__(self) -> int:
        return len(self._plain)  # type: ignore[arg-type]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._plain, name)


class OwnBatches:
    """Watches what the program draws between two pushes."""

    def __init__(self, spec: JobSpec, notice: Notice) -> None:
        self._training, self._workers, self._tell = spec.training, spec.aggregation.workers, notice
        self._processes = spec.worker.process_count
        self._drawn: list[LoaderSource] = []
        self._before: list[LoaderSource] = []
        """What the push before this one was made of."""

    def drew(self, source: LoaderSource) -> None:
        """Take note of a mini-batch that the program has drawn."""
        if torch.is_grad_enabled():
            self._drawn.append(source)

    def pushed(self, *, handed_out: bool) -> None:
        """Take note of a push; `handed_out`: of a mini-batch of the job's own."""
        drawn, self._drawn = [] if handed_out else self._drawn, []
        before, self._before = self._before, drawn
        if drawn and drawn == before and len(set(drawn)) == 1:
            self._judge(drawn[0], len(drawn))

    def _judge(self, source: LoaderSource, count: int) -> None:
        if source.in_order and self._workers * self._processes > 1:
            self._tell(*_IN_ORDER)
        size, accumulate, expected = source.batch_size, self._training.accumulate, self._training.batch_size
        if size is None or (examples := size * count * accumulate * self._processes) == expected:
            return
        made = [f"batch_size={size}"]
        made += [f"{count} mini-batches a push"] if count > 1 else []
        made += [f"accumulate: {accumulate}"] if accumulate > 1 else []
        made += [f"processes: {self._processes}"] if self._processes > 1 else []
        self._tell(
            "BatchSizeDiffers",
            f"gradients are of {examples} examples from the program's DataLoader ({', '.join(made)}), but "
            f"epochs, schedule and examples are counted by spec.training.batchSize, which is {expected}",
            f"set spec.training.batchSize to {examples}",
        )
