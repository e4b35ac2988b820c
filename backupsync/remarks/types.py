"""A remark, and what of a run it depends on beside the account."""

from collections.abc import Callable, Mapping
from typing import Any, Self

from msgspec import Struct

from backupsync.spec.aggregation import AggregationSpec, DroppedBatches

Notice = Callable[[str, str, str], None]
"""Tells people, once for each reason (one word), a fact and a remedy."""


class Remark(Struct, frozen=True):
    """One thing to mention."""

    reason: str
    """CamelCase word."""
    fact: str
    """What happened, in figures."""
    remedy: str
    """What to do about it."""

    @property
    def message(self) -> str:
        """Both."""
        return f"{self.fact}: {self.remedy}"


class Standing(Struct, frozen=True, kw_only=True):
    """What was asked for, and how far the run is."""

    workers: int = 1
    """N."""
    epochs: int | None = None
    evaluates_every: int = 0
    """Iterations between evaluations that were asked for; 0: none but the last."""
    requeues: bool = False
    """Whether mini-batches of dropped gradients are handed out again."""
    handed_out: int = 0
    """Mini-batches that were handed out, and are not any more."""
    length: int | None = None
    """Mini-batches of one pass over the data; None where it has no length."""
    over: bool = False
    """Whether the run has ended."""
    steps: int = 1
    """H. With local steps, what is counted here are tickets of so many mini-batches."""

    @classmethod
    def of(cls, manifest: Mapping[str, Any], **known: Any) -> Self:
        """Return what a manifest with its defaults filled in asks for, and what is `known` of the run."""
        spec = manifest.get("spec", {})
        training, aggregation = spec.get("training", {}), spec.get("aggregation", {})
        said = aggregation.get("droppedBatches")
        dropping = AggregationSpec(workers=1, dropped_batches=DroppedBatches(said) if said else None)
        return cls(
            workers=aggregation.get("workers", 1),
            epochs=training.get("epochs"),
            evaluates_every=training.get("evaluation", {}).get("everyIterations", 0),
            requeues=dropping.requeues(every_example=training.get("epochs") is not None),
            steps=aggregation.get("localSteps") or 1,
            **known,
        )


def counted(count: int, one: str, many: str = "") -> str:
    """`1 gradient`, `1,200 gradients`."""
    return f"{count:,} {one if count == 1 else many or one + 's'}"


def was(count: int) -> str:
    """The verb that goes with it."""
    return "was" if count == 1 else "were"
