"""Prints the text of all commands literally, since it may hold names that users chose.

Only JSON, YAML and a program's own output bypass this module.
"""

import sys
from collections.abc import Iterable
from typing import Any

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment
from rich.text import Text

from backupsync.runtime.logs import printable_lines


def print_text(text: str, *, err: bool = False) -> None:
    """Print lines to stdout, or to stderr if `err`, and show control characters as escapes."""
    print(printable_lines(text), file=sys.stderr if err else sys.stdout, flush=True)


class LiteralConsole(Console):
    """Prints text as it is: it reads no markup or emoji codes, and shows control characters as escapes."""

    def __init__(self, **options: Any) -> None:
        super().__init__(markup=False, emoji=False, highlight=False, **options)

    def render(self, renderable: RenderableType, options: ConsoleOptions | None = None) -> Iterable[Segment]:
        """Render an object. Rich calls this for each of its parts too, such as the cells of a table."""
        if isinstance(renderable, str):
            renderable = printable_lines(renderable)
        elif isinstance(renderable, Text):
            renderable = renderable.copy()
            renderable.plain = printable_lines(renderable.plain)
        return super().render(renderable, options)
