"""Adds up how long a rank waits for its data loaders, and tells training data from other data."""

from dataclasses import dataclass
from typing import Final, NamedTuple

from backupsync.ddp.decisions import WARM_UP

RECENT_ITERATIONS: Final = 4
"""Training data recurs within these. They are several, as each model of a step counts as an iteration."""


class Loading(NamedTuple):
    """How long a rank has waited for training data for one forward and backward pass."""

    seconds: float | None = None  # None if no loader has delivered training data lately
    loader_start: float = 0.0
    worker_start: float = 0.0
    datasets: tuple[int, ...] = ()  # by `id()`


@dataclass
class _Reading:
    seconds: float = 0.0
    loader_start: float = 0.0
    worker_start: float = 0.0
    batches: int = 0
    has_ended: bool = False


class LoadingTimes:
    """Adds up the waits for each dataset, by its `id()`, and tells training data from evaluation data."""

    def __init__(self) -> None:
        self._readings: dict[int, _Reading] = {}
        self._read_last = 0
        self._read_in: dict[int, int] = {}  # each dataset's last iteration
        self._trained_in = -RECENT_ITERATIONS - 1  # the last iteration with training data
        self._starting: dict[int, int] = {}
        """For each loader without a batch so far, the new processes whose start may delay that batch."""
        self._running_seconds = 0.0
        """The time after the warm-up without the starts of loaders, which gives the usual time per batch."""
        self._running_batches = 0

    def was_read_before(self, dataset: int) -> bool:
        """Whether the dataset with this `id()` was read in one of the last few iterations."""
        return dataset in self._read_in

    def add_start(self, dataset: int, seconds: float, worker_seconds: float, new_workers: int) -> None:
        """Record a call of `iter(loader)`. A slow first batch is blamed on the start of `new_workers`."""
        reading = self._reading(dataset)
        reading.seconds += seconds
        reading.loader_start += seconds
        reading.worker_start += worker_seconds
        self._starting[dataset] = new_workers

    def add_fetch(self, dataset: int, seconds: float, *, has_ended: bool) -> None:
        """Record the time of one fetch. `has_ended` means that there was no batch left."""
        reading = self._reading(dataset)
        reading.seconds += seconds
        reading.has_ended |= has_ended
        if not has_ended:
            reading.batches += 1
        if (workers := self._starting.pop(dataset, None)) is not None:
            reading.loader_start += seconds
            if workers and self._running_batches:
                # Running workers take turns, so each needs no longer than this for a batch.
                batch_seconds = workers * self._running_seconds / self._running_batches
                reading.worker_start += max(0.0, seconds - batch_seconds)

    def take(self, iteration: int, pass_seconds: float) -> Loading:
        """Return and reset the waits for training data in a pass that took `pass_seconds` in all."""
        self._read_in = {
            dataset: read_in
            for dataset, read_in in self._read_in.items()
            if iteration - read_in <= RECENT_ITERATIONS
        }
        training = {
            dataset: reading for dataset, reading in self._readings.items() if dataset in self._read_in
        }
        # A script may create a new dataset for each epoch.
        needs_new_data = all(reading.has_ended or not reading.batches for reading in training.values())
        last = self._readings.get(self._read_last)
        has_trained_lately = iteration - self._trained_in <= RECENT_ITERATIONS
        if last and not last.has_ended and needs_new_data and has_trained_lately:
            training[self._read_last] = last
        self._read_in |= dict.fromkeys(self._readings, iteration)
        self._readings = {}
        if training:
            self._trained_in = iteration
        elif not has_trained_lately:
            return Loading()
        loader_start = sum(reading.loader_start for reading in training.values())
        if iteration >= WARM_UP:
            self._running_seconds += max(0.0, pass_seconds - loader_start)
            self._running_batches += sum(reading.batches for reading in training.values())
        return Loading(
            seconds=sum(reading.seconds for reading in training.values()),
            loader_start=loader_start,
            worker_start=sum(reading.worker_start for reading in training.values()),
            datasets=tuple(training),
        )

    def _reading(self, dataset: int) -> _Reading:
        self._read_last = dataset
        return self._readings.setdefault(dataset, _Reading())
