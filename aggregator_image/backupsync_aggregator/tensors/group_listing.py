"""Tells the user which tensors each parameter group of the optimizer has, and at which rate."""

from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.optim.optimizer import KIND, assign_groups
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema
from backupsync.reasons import Remark
from backupsync.runtime.formatting import format_count
from backupsync.spec import OptimizerSpec
from backupsync_aggregator.tensors.optimizer_checks import FIELD

_SUMMARIZED_GROUPS: Final = 6
"""The most groups that an event names. With usual names, they fit into its 1,024 bytes."""


class ListedGroup(NamedTuple):
    """A parameter group as the user sees it."""

    optimizer: str
    rate: float
    """Its `lr`, before any schedule, warmup and scaling."""
    tensors: list[str]
    """The names of its trainable tensors."""

    def __str__(self) -> str:
        text = f"{self.optimizer} with lr {self.rate:g} for {format_count(len(self.tensors), 'tensor')}"
        if not self.tensors:
            return text
        more = ", ..." if len(self.tensors) > 1 else ""
        return f"{text} ({self.tensors[0]}{more})"


def listed_groups(optimizer: OptimizerSpec | OptimizerDescription, schema: Schema) -> list[ListedGroup]:
    """Return the optimizer's groups in order, without that of the unmatched parameters if there are none."""
    names = [entry.name for entry in schema.trainable]
    if isinstance(optimizer, OptimizerDescription):
        trainable = set(names)
        return [
            ListedGroup(
                optimizer.optimizers[group.optimizer].name,
                group.settings["lr"],
                [name for name in group.parameters if name in trainable],
            )
            for group in optimizer.groups
        ]
    unmatched, *matched = (
        ListedGroup(
            group.keywords.get(KIND, optimizer.name),
            group.keywords["lr"],
            [names[position] for position in group.positions],
        )
        for group in assign_groups(optimizer, schema.trainable)
    )
    return [unmatched, *matched] if unmatched.tensors else matched


def summarize_groups(groups: list[ListedGroup]) -> str:
    """Describe the groups in one line, which leaves out the later ones if there are many."""
    parts = [str(group) for group in groups[:_SUMMARIZED_GROUPS]]
    if len(groups) > _SUMMARIZED_GROUPS:
        parts.append(f"and {len(groups) - _SUMMARIZED_GROUPS} more, which `backupsync logs` lists")
    return "; ".join(parts)


def unused_rate(optimizer: OptimizerSpec, schema: Schema) -> Remark | None:
    """Return a warning if every trainable tensor is in a group with an `lr` of its own."""
    inherits = [True, *("lr" not in group.overrides for group in optimizer.groups)]
    groups = assign_groups(optimizer, schema.trainable)
    if any(group.positions and is_inherited for group, is_inherited in zip(groups, inherits, strict=True)):
        return None
    fact = (
        f"{FIELD}.lr = {optimizer.lr:g} applies to no parameter, because all are in groups with their own lr"
    )
    remedy = "to change a rate, edit the groups; remove lr from one of them to let it take optimizer.lr"
    return Remark(reasons.RATE_UNUSED, fact, remedy)
