"""Fixes the order in which a job's workers read their dataset: its kind, and its grouping by length.

Only workers know the dataset, and a script may pass it as late as in its first step. So the tickets of a new
job say `by-size`, and its first gradient fixes the kind for good.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

from backupsync.batch_ranges import LengthGrouping, OrderKind
from backupsync.checkpoints.layout import GROUPING, ORDER
from backupsync.spec import JobSpec, Mode
from backupsync.trace import Gradient, Header
from backupsync.wire.messages import Commit

_WINDOW_STEPS: Final = 3
"""With `groupByLength`, the number of training steps whose examples are sorted by length together. With
more, the model sees only long or only short examples for many updates in a row, which raises its held-out
loss. The benchmark `lengths-loss` stays within 2 % of a shuffled run with three, but not with four."""
_MIN_WINDOWS_PER_JOB: Final = 4
"""With `groupByLength`, the fewest separately sorted windows of examples that a job with a set number of
iterations or examples must span. A job that ended within its first window would train on only the longest or
the shortest examples."""


def choose_grouping(
    spec: JobSpec, progress: Mapping[str, Any], header: Header | None
) -> LengthGrouping | None:
    """Return how many examples a job with `groupByLength` sorts by length together; None for other jobs.

    A job keeps the grouping that is saved in its checkpoint's `progress`, or in the `header` of a trace that
    it continues or replays. The order of its examples thus stays the same if the number of workers or the
    batch size changes.
    """
    training = spec.training
    if not training.loader.group_by_length:
        return None
    if GROUPING in progress:
        return LengthGrouping(*progress[GROUPING])
    if header is not None and header.grouping:
        return LengthGrouping(*header.grouping)
    ticket_size = training.batch_size * spec.aggregation.steps
    window = _WINDOW_STEPS * spec.aggregation.total * ticket_size
    planned_examples = training.examples
    if training.iterations is not None:
        gradients_per_update = 1 if spec.aggregation.mode is Mode.ASYNC else spec.aggregation.workers
        planned_examples = training.iterations * gradients_per_update * ticket_size
    if planned_examples is not None:
        window = min(window, planned_examples // _MIN_WINDOWS_PER_JOB)
    batches = max(1, window // training.batch_size)
    return LengthGrouping(batches * training.batch_size, training.batch_size)


class JobOrder:
    """Tracks how a job's workers shuffle their dataset, and whether they group its examples by length.

    They use a shuffled list of indices ("list") or, for a very large dataset, a keyed permutation ("keyed").
    A new job leaves the choice to the dataset's size ("by-size") until its first gradient.
    """

    def __init__(self, progress: Mapping[str, Any], grouping: LengthGrouping | None = None) -> None:
        """Take the dataset's shuffling method from a checkpoint's `progress`; a new job has none yet.

        `grouping` says how many examples are sorted by length together, and is None without `groupByLength`.
        """
        self.kind: OrderKind = progress.get(ORDER, "list") if "iteration" in progress else "by-size"
        self.grouping = grouping

    def follow_trace(self, gradients: Iterable[Gradient]) -> None:
        """For a replay, use the shuffling method that the recorded run's `gradients` were computed with."""
        self.kind = "keyed" if any(gradient.keyed for gradient in gradients) else "list"

    def take(self, commit: Commit) -> bool:
        """Check a gradient against the dataset's shuffling method, which the job's first gradient decides.

        Returns False if its examples were chosen by a keyed permutation, although another worker's gradient
        has since made the job use a plain list of indices. The gradient must then be refused.
        """
        if self.kind == "by-size":
            self.kind = "keyed" if commit.keyed else "list"
        return self.kind == "keyed" or not commit.keyed

    def saved(self) -> dict[str, Any]:
        """Return the checkpoint entries that record the job's shuffling method and its grouping by length.

        A job that shuffles a plain list of indices gets no entry for its method.
        """
        entries: dict[str, Any] = {} if self.kind == "list" else {ORDER: self.kind}
        if self.grouping is not None:
            entries[GROUPING] = list(self.grouping)
        return entries
