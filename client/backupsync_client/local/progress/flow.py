"""Named figures side by side, as many in a line as there is room for; none is torn apart."""

from collections.abc import Iterator

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions
from rich.text import Text

_GAP = 3


class Flow:
    """Texts that are set one after the other."""

    def __init__(self) -> None:
        self._parts: list[Text] = []

    def add(self, name: str, value: str, style: str = "") -> None:
        """Append one figure."""
        self._parts.append(Text.assemble((f"{name} ", "dim"), (value, style)))

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> Iterator[Text]:
        """Yield the lines."""
        line, room = Text(overflow="fold"), 0
        for part in self._parts:
            width = cell_len(part.plain)
            if line and width > room:
                yield line
                line = Text(overflow="fold")
            if line:
                line.append(" " * _GAP)
            else:
                room = options.max_width
            line.append_text(part)
            room -= width + _GAP
        yield line
