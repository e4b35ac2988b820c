"""Fixes the order in which a job's workers read their dataset: its kind, and its grouping by length.

Only workers know the dataset, and a script may pass it as late as in its first step. So the tickets of a new
job say `by-size`, and its first gradient fixes the kind for good.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from backupsync.checkpoints.layout import GROUPING, ORDER
from backupsync.protocol.batch_ranges import LengthGrouping, OrderKind
from backupsync.protocol.wire.messages import Commit
from backupsync.spec import JobSpec, Mode
from backupsync.trace import Gradient, Header

_WINDOW_STEPS: Final = 3
"""The steps whose examples are sorted together. With more, many updates in a row see only long or only short
ones. The benchmark `lengths-loss` stays within 2 % of a shuffled run with three, but not with four.
"""
_MIN_WINDOWS_PER_JOB: Final = 4
"""A job that ended within its first window would train on only the longest or the shortest examples."""


def choose_grouping(
    spec: JobSpec, progress: Mapping[str, Any], header: Header | None
) -> LengthGrouping | None:
    """Return how many examples a job with `groupByLength` sorts together; None for other jobs."""
    training = spec.training
    if not training.loader.group_by_length:
        return None
    # A job keeps its grouping, so that the order of its examples survives a change of workers or batch size.
    if GROUPING in progress:
        return LengthGrouping(*progress[GROUPING])
    if header is not None and header.grouping:
        return LengthGrouping(*header.grouping)
    window = _WINDOW_STEPS * spec.aggregation.total * spec.ticket_size
    planned_examples = training.examples
    if training.iterations is not None:
        gradients_per_update = 1 if spec.aggregation.mode is Mode.ASYNC else spec.aggregation.workers
        planned_examples = training.iterations * gradients_per_update * spec.ticket_size
    if planned_examples is not None:
        window = min(window, planned_examples // _MIN_WINDOWS_PER_JOB)
    batches = max(1, window // training.batch_size)
    return LengthGrouping(batches * training.batch_size, training.batch_size)


class JobOrder:
    """Whether workers shuffle by a "list" of indices or a "keyed" permutation, and their grouping."""

    def __init__(self, progress: Mapping[str, Any], grouping: LengthGrouping | None = None) -> None:
        """Take the kind of order from a checkpoint's `progress`; a new job has none yet."""
        self.kind: OrderKind = progress.get(ORDER, "list") if "iteration" in progress else "by-size"
        self.grouping = grouping

    def follow_trace(self, gradients: Iterable[Gradient]) -> None:
        """For a replay, use the shuffling method that the recorded run's `gradients` were computed with."""
        self.kind = "keyed" if any(gradient.keyed for gradient in gradients) else "list"

    def take(self, commit: Commit) -> bool:
        """Let the first gradient fix the kind. Return False for a keyed one in a job that uses a list."""
        if self.kind == "by-size":
            self.kind = "keyed" if commit.keyed else "list"
        return self.kind == "keyed" or not commit.keyed

    def saved(self) -> dict[str, Any]:
        """Return the checkpoint's entries for the order and its grouping."""
        entries: dict[str, Any] = {} if self.kind == "list" else {ORDER: self.kind}
        if self.grouping is not None:
            entries[GROUPING] = list(self.grouping)
        return entries
