"""The examples that a job loses to errors, and the mini-batches that are trained without them."""

from collections.abc import Iterable

from backupsync.protocol.batch_ranges import ExampleRanges
from backupsync.trace import LeftOut
from backupsync_aggregator.round.data.data_position import count_examples, slice_ranges


class LostExamples:
    """Counts the examples of unreadable, crashing and non-finite mini-batches, for `training.maxLeftOut`.

    An example is named by its position in the shuffled order, counted from the start of the first epoch.
    """

    def __init__(self, final: int) -> None:
        self.final = final
        """The examples that were lost before the last update. A resumed job tries the others again."""
        self.in_mini_batches = 0
        """The examples of the whole mini-batches that were left out since the last update."""
        self.unreadable: dict[int, bool] = {}
        """The unreadable examples of unfinished mini-batches, and whether another example takes each one's
        place."""
        self.unrecorded: dict[int, LeftOut] = {}
        """The trace line of each of them, which is written once its loss is final."""
        self.cause = ""

    @property
    def total(self) -> int:
        """All examples that were lost so far."""
        return self.final + self.in_mini_batches + len(self.unreadable)

    def unreadable_in(self, ranges: ExampleRanges) -> list[int]:
        """Return the unreadable examples in these ranges, in ascending order."""
        return sorted(
            position
            for position in self.unreadable
            if any(start <= position < stop for start, stop in ranges)
        )

    def readable(self, ranges: ExampleRanges) -> ExampleRanges:
        """Return a mini-batch's ranges without its unreadable examples, and with any padding for them."""
        positions = self.unreadable_in(ranges)
        if not positions:
            return ranges
        kept: ExampleRanges = ()
        for start, stop in ranges:
            gaps = [position for position in positions if start <= position < stop]
            parts = zip([start, *(gap + 1 for gap in gaps)], [*gaps, stop], strict=True)
            kept += tuple((first, end) for first, end in parts if first < end)
        padding = sum(self.unreadable[position] for position in positions)
        return slice_ranges(kept * (padding + 1), 0, count_examples(kept) + padding)

    def note_update(self, unfinished: Iterable[ExampleRanges]) -> list[LeftOut]:
        """Make the losses final, apart from the unreadable examples in the `unfinished` mini-batches.

        Returns the trace lines of the other unreadable examples.
        """
        total = self.total
        if self.unreadable:
            positions = (position for ranges in unfinished for position in self.unreadable_in(ranges))
            self.unreadable = {position: self.unreadable[position] for position in positions}
        self.in_mini_batches = 0
        self.final = total - len(self.unreadable)
        return [
            self.unrecorded.pop(position)
            for position in sorted(self.unrecorded.keys() - self.unreadable.keys())
        ]
