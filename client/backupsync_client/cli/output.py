"""Prints command results on stdout, and errors and progress on stderr."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec
import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text
from typer.core import TyperGroup

from backupsync.errors import BackupSyncError
from backupsync.spec.validation import LISTED_PROBLEMS, DocumentError
from backupsync_client.cli.backend import CommandResult
from backupsync_client.cli.help import Sections, write_sections
from backupsync_client.cli.options import Output
from backupsync_client.console import LiteralConsole, print_text
from backupsync_client.local.signals import SecondInterrupt

BAD_INPUT = 2
INTERRUPTED = 130
PROGRESS_INTERVAL_SECONDS: Final = 5.0


class CommandGroup(TyperGroup):
    """A command group that shows errors without a traceback."""

    def invoke(self, ctx: Any) -> Any:
        """Run the command, and print a BackupSyncError as a message."""
        try:
            return super().invoke(ctx)
        except BackupSyncError as error:
            console = LiteralConsole(stderr=True, soft_wrap=True)
            if isinstance(error, DocumentError):
                _show_problems(console, error)
            else:
                console.print(_error_text(str(error)))
            raise typer.Exit(BAD_INPUT) from None
        except (KeyboardInterrupt, SecondInterrupt):
            raise typer.Exit(INTERRUPTED) from None

    def format_commands(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002
        """List the commands by their `rich_help_panel`."""
        sections: Sections = {}
        command: Any
        for name, command in self.commands.items():
            sections.setdefault(command.rich_help_panel, []).append((name, command.help.partition("\n")[0]))
        write_sections(formatter, sections)


def print_message(text: str) -> None:
    """Print a message to stderr, keeping stdout for the result."""
    print_text(text, err=True)


def print_warning(text: str) -> None:
    """Print a warning to stderr."""
    print_message(f"warning: {text}")


def _error_text(message: str) -> Text:
    return Text.assemble(("error:", "bold red"), " ", message)


def _show_problems(console: Console, error: DocumentError) -> None:
    """Print a document's first problems: several on a terminal as a table, and otherwise as lines."""
    count = len(error.problems)
    listed = error.problems[:LISTED_PROBLEMS]
    summary = f"{count:,} problem{'s' * (count > 1)}"
    if count > len(listed):
        summary += f", of which these are the first {len(listed)}"
    console.print(_error_text(f"{error.source}: {summary}"))
    if not console.is_terminal or count == 1:
        for problem in listed:
            console.print(f"  {problem}")
        return
    table = Table(box=None, padding=(0, 2), show_edge=False, header_style="dim")
    for heading, style in (("field", "cyan"), ("value", "yellow"), ("problem", "")):
        table.add_column(heading, style=style, overflow="fold")
    for problem in listed:
        table.add_row(*problem)
    LiteralConsole(stderr=True).print(table)


def print_json(value: Any) -> None:
    """Print structs as indented JSON."""
    typer.echo(msgspec.json.format(msgspec.json.encode(value), indent=2).decode())


def print_result(result: CommandResult, output: Output) -> None:
    """Print a command's result as text or JSON, and exit if its exit code is not 0."""
    if output is Output.JSON:
        print_json(result.data)
    elif isinstance(result.text, list):
        for line in result.text:
            print_text(line)
    else:
        LiteralConsole().print(result.text)
    if result.note and output is Output.TEXT:
        print_message(result.note)
    if result.exit_code:
        raise typer.Exit(result.exit_code)


@contextmanager
def show_progress(what: str) -> Iterator[Callable[[float], None]]:
    """Yield a callback that takes the completed fraction of the task `what`, and shows it on stderr."""
    console = LiteralConsole(stderr=True)
    if console.is_terminal:
        with console.status(f"{what} …") as status:
            yield lambda fraction: status.update(f"{what} … {fraction:.0%}")
        return
    printed_at = time.monotonic()

    def report(fraction: float) -> None:
        nonlocal printed_at
        if time.monotonic() - printed_at > PROGRESS_INTERVAL_SECONDS:
            printed_at = time.monotonic()
            print_message(f"{what}: {fraction:.0%} done")

    yield report
