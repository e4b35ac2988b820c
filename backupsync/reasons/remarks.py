"""A warning: its reason, the fact behind it and the remedy.

A function that finds a fact with a remedy returns a `Remark`. The similar types are formats with fields of
their own: `Finding` and `Hang` are measurements in a job's status, `Problem` is an error in one field of a
document, and `Noticed` carries a remark in the trace and on the wire.
"""

from collections.abc import Callable

from msgspec import Struct

from backupsync.reasons.groups import Reason

Notice = Callable[[Reason, str, str], None]
"""Reports a warning, given its reason, fact and remedy. Each reason is reported only once."""


class Remark(Struct, frozen=True):
    """A warning about a run."""

    reason: Reason
    fact: str
    """The part of a warning that says what happened, with any numbers, and without the suggested fix."""
    remedy: str

    @property
    def message(self) -> str:
        """The full text of the warning: what happened, and the remedy as a second sentence."""
        return f"{self.fact.removesuffix('.')}. {self.remedy[:1].upper()}{self.remedy[1:]}"
