"""Fixes the order in which a job's workers read their dataset: its kind, and its grouping by length.

Only workers know the dataset, and a script may pass it as late as in its first step. So the tickets of a new
job say `by-size`, and its first gradient fixes the kind for good. An older worker has only the list: if it
comes before that gradient, the job uses the list, and if the job is already keyed, it is refused.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from msgspec import UNSET, UnsetType

from backupsync.batch_ranges import OrderKind
from backupsync.checkpoints.layout import ORDER
from backupsync.trace import Gradient
from backupsync.wire.frames import Rejected
from backupsync.wire.messages import KEYED_ORDER, Commit, Hello, RefusalCode


class JobOrder:
    """The job's kind of order."""

    def __init__(self, progress: Mapping[str, Any]) -> None:
        """`progress` is what an earlier aggregator has stored; it has no iteration in a new job."""
        self.kind: OrderKind = progress.get(ORDER, "list") if "iteration" in progress else "by-size"
        self.on_keyed: Callable[[], None] = lambda: None
        """Called when the job becomes keyed, before its first gradient is used."""

    def follow_trace(self, gradients: Iterable[Gradient]) -> None:
        """Use the order of the run that is replayed."""
        self.kind = "keyed" if any(gradient.keyed for gradient in gradients) else "list"

    def use_list_unless_fixed(self) -> None:
        """Make the job shuffle its dataset as a plain list of indices, unless its method is decided."""
        if self.kind == "by-size":
            self.kind = "list"

    def admit(self, hello: Hello) -> None:
        """Note that a worker joins. Raises Rejected if it is too old for the job's order."""
        if hello.protocol >= KEYED_ORDER:
            return
        if self.kind == "keyed":
            detail = (
                "this job shuffles its large dataset with a keyed permutation, but this worker runs an older "
                "version of BackupSync that would read the examples in another order; upgrade the worker's "
                "image"
            )
            raise Rejected(RefusalCode.UNSUPPORTED, detail)
        self.use_list_unless_fixed()

    def for_ticket(self) -> OrderKind | UnsetType:
        """Return the dataset's shuffling method, to name in a mini-batch assignment to a worker.

        For a plain list of indices, this is UNSET, so that workers of older versions never receive the field.
        """
        return UNSET if self.kind == "list" else self.kind

    def take(self, commit: Commit) -> bool:
        """Check a gradient against the dataset's shuffling method, which the job's first gradient decides.

        Returns False if its examples were chosen by a keyed permutation, although a worker of an older
        version has since made the job use a plain list of indices. The gradient must then be refused.
        """
        if self.kind == "by-size" and commit.keyed:
            self.kind = "keyed"
            self.on_keyed()
        self.use_list_unless_fixed()
        return self.kind == "keyed" or not commit.keyed

    def saved(self) -> dict[str, OrderKind]:
        """Return the entry for the job's progress. A job with the list has none, as in older versions."""
        return {} if self.kind == "list" else {ORDER: self.kind}
