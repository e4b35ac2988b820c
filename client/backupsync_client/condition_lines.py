"""The conditions of a job in a terminal: the same for local jobs and for those on a cluster."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from rich.console import Console, ConsoleOptions, RenderableType
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

_BAD: Final = (("Failed", "True"), ("Accepted", "False"))
_NARROW: Final = 80
"""In a narrower terminal a message stands below its condition."""


class _Condition(Protocol):
    @property
    def type(self) -> str: ...
    @property
    def status(self) -> str: ...
    @property
    def reason(self) -> str: ...
    @property
    def message(self) -> str: ...


@dataclass(frozen=True)
class ConditionLines:
    """The conditions that say something: not that a job has not failed, or has no stragglers once over."""

    conditions: Sequence[_Condition]
    suspending: bool = False
    """Then it is news that the job is not suspended yet."""

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[RenderableType]:
        """Yield them."""
        usual = {"Succeeded", "Failed"} | (set() if self.suspending else {"Suspended"})
        news = [c for c in self.conditions if c.status != "False" or c.type not in usual]
        rows = [_cells(c) for c in news if c.reason != "Finished" or c.type == "Ready"]
        if options.max_width < _NARROW:
            for head, reason, message in rows:
                yield Text("  ").join((head, reason))
                yield from [Padding(message, (0, 0, 0, 2), expand=False)] if message else []
            return
        table = Table.grid(padding=(0, 2, 0, 0))
        for overflow in ("ellipsis", "ellipsis", "fold"):
            table.add_column(overflow=overflow, no_wrap=overflow == "ellipsis")
        for row in rows:
            table.add_row(*row)
        yield table


def _cells(condition: _Condition) -> tuple[Text, Text, Text]:
    said = condition.type, condition.status
    message = Text(condition.message, style="" if said in _BAD else "dim")
    if said == ("Accepted", "True"):  # `explain` has all of it
        message.no_wrap, message.overflow = True, "ellipsis"
    return Text("=".join(said), style="bold red" if said in _BAD else "bold"), Text(condition.reason), message
