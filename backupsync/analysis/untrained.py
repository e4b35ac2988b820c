"""How much data a DDP job has not trained on, as its status, its report and its summary give it."""

from msgspec import Struct

from backupsync.runtime.formatting import percent


class Untrained(Struct, frozen=True, kw_only=True):
    """The data of the backward passes that a DDP job's slow workers have skipped."""

    count: int = 0
    """The examples that were not trained on. An example counts each time that it is skipped."""
    total: int = 0
    """The examples of all backward passes, including the skipped ones."""
    unit: str = "examples"
    """What `count` and `total` count: examples, or mini-batches if their number of examples is unknown."""
    incomplete: bool = False
    """Whether earlier iterations are missing, because the job's trace was lost with an aggregator."""

    def describe(self) -> str:
        """Return the line of the summary and of `backupsync explain`."""
        period = " since the aggregator was replaced" if self.incomplete else ""
        if not self.count:
            return f"examples not trained on{period}: 0"
        amount = f"{self.count:,} of {self.total:,} ({percent(self.count / self.total)})"
        return f"{self.unit} not trained on{period}: {amount}, because their backward passes were skipped"
