"""`Iteration` and `Step`, which tell a program where in the job it is."""

from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from backupsync.errors import ProgramError


class _Fields(NamedTuple):
    iteration: int
    """The optimizer update that this gradient is for, counted from 0. The model holds its parameters."""
    ticket: int
    """The mini-batch index, counted across epochs. With the job's seed it determines the examples and all
    random numbers. It counts mini-batches of the current `batchSize`. If `minBatchSize` lets a mini-batch be
    smaller, it has the index of the full mini-batch in which it starts, so several can share an index."""
    micro_batch: int = 0
    """The micro-batch's index within its ticket, from 0 to `accumulate` × `localSteps` − 1."""


class Iteration(_Fields):
    """Identifies the micro-batch that one pass of the training loop computes.

    It unpacks and compares as the tuple `(iteration, ticket, micro_batch)`, where `ticket` is the mini-batch
    index. It also has the attributes `epoch` and `progress`.
    """

    _epoch: int | None = 0
    _progress: float | None = None

    def __new__(
        cls,
        iteration: int,
        ticket: int,
        micro_batch: int = 0,
        epoch: int | None = 0,
        progress: float | None = None,
    ) -> Self:
        """Create the tuple of the three fields, with two more values as attributes; None means unknown."""
        self = super().__new__(cls, iteration, ticket, micro_batch)
        self._epoch = epoch
        self._progress = progress
        return self

    @property
    def epoch(self) -> int:
        """The pass over the dataset that the mini-batch belongs to, counted from 0.

        A late mini-batch keeps its epoch when another worker repeats it, so a worker's epoch can go back.
        For a stream with a `shard` method, it is the pass over this worker's data shard.

        Raises:
            ProgramError: The job has read no mini-batch, as in `evaluate` or with your own `DataLoader`.
        """
        if self._epoch is None:
            raise ProgramError(
                "Iteration.epoch: only a mini-batch of the job's dataset has an epoch; in evaluate(), use "
                ".iteration or test model.training first, in before_iteration() and schedule(), use "
                ".progress, and in a custom loop, pass the dataset to attach()"
            )
        return self._epoch

    @property
    def progress(self) -> float:
        """The share of the job that is done, from 0 to 1, as in `Step`. It is 1 in the final evaluation.

        Raises:
            ProgramError: The job's length is unknown.
        """
        return _known(self._progress)

    def _replace(self, **changes: Any) -> Self:
        fields: dict[str, Any] = self._asdict() | {"epoch": self._epoch, "progress": self._progress} | changes
        return type(self)(**fields)

    def __repr__(self) -> str:
        return f"{super().__repr__().removesuffix(')')}, epoch={self._epoch})"


@dataclass(frozen=True, slots=True)
class Step:
    """The `step` that a program's `before_iteration` and `schedule` get. It is the same in all workers."""

    iteration: int
    """The optimizer update that is about to be computed, counted from 0."""
    _progress: float | None

    @property
    def progress(self) -> float:
        """The share of the job that precedes this update: 0 in the first, and just below 1 in the last.

        It advances as a manifest's schedule that ends with the job does, in steps of `referenceWorkers`
        mini-batches. By default it is `iteration / iterations` in a job with `training.iterations`. With
        `epochs` or `examples` it follows the data, however many gradients an update has.

        Raises:
            ProgramError: The job's length is unknown.
        """
        return _known(self._progress)


def _known(progress: float | None) -> float:
    if progress is None:
        raise ProgramError(
            "progress: the job's length is unknown, as with spec.training.epochs and a dataset without a "
            "length; set spec.training.iterations or spec.training.examples, or use .iteration instead"
        )
    return progress
