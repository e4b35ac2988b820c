"""Decides which checkpoints a job keeps: the newest ones, and a sparser series that reaches further back."""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from backupsync.checkpoints.layout import CheckpointKey

WrittenAt = Callable[[CheckpointKey], float | None]
"""Returns when a checkpoint was written, in seconds on the job's clock; None if that cannot be read."""


class Retention(NamedTuple):
    """Keeps the newest `keep` checkpoints, and up to `keep` more that are `keep_every_seconds` apart."""

    keep: int
    keep_every_seconds: float | None = None

    @property
    def most_checkpoints(self) -> int:
        """The most checkpoints kept: `keep` recent ones, and as many more with `keepEverySeconds`."""
        return self.keep if self.keep_every_seconds is None else 2 * self.keep

    def kept(self, keys: Iterable[CheckpointKey], written_at: WrittenAt) -> set[CheckpointKey]:
        """Return the checkpoints to keep."""
        distinct = _distinct(keys)
        return {*distinct[-self.keep :], *self.sparse_series(distinct, written_at)}

    def sparse_series(self, keys: Iterable[CheckpointKey], written_at: WrittenAt) -> list[CheckpointKey]:
        """Return up to `keep` checkpoints that are at least `keep_every_seconds` apart, oldest first.

        After pruning, the oldest remaining checkpoint is one of them, so the same ones are found again
        without any stored state.
        """
        if self.keep_every_seconds is None:
            return []
        series = []
        next_due = float("-inf")
        for key in _distinct(keys):
            seconds = written_at(key)
            if seconds is not None and seconds >= next_due:
                series.append(key)
                next_due = seconds + self.keep_every_seconds
        return series[-self.keep :]


def _distinct(keys: Iterable[CheckpointKey]) -> list[CheckpointKey]:
    """Return the checkpoints oldest first, keeping only the last that one aggregator wrote per iteration."""
    return list({(key.claim, key.iteration): key for key in sorted(keys)}.values())
