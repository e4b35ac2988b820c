"""Renders the `--help` screens alike with every version of typer, and warns of repeated options."""

import inspect
import re
from collections import Counter
from pathlib import Path
from typing import Any

from rich.padding import Padding
from rich.table import Table
from rich.text import Text
from typer.core import TyperCommand

from backupsync_client.console import LiteralConsole, print_text


class HelpCommand(TyperCommand):
    """A command whose help shows metavars instead of Python types."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments, and warn of each repeated option that takes only one value."""
        values, _, given = self.make_parser(ctx).parse_args(args=[*args])
        for option, times in Counter(given).items():
            takes_one_value = not option.multiple and not getattr(option, "is_flag", True)
            if times > 1 and takes_one_value and not ctx.resilient_parsing:
                # It is no error, because the last value may be meant to override that of a shell alias.
                name = max(option.opts, key=len)
                last = values[option.name or ""]
                print_text(f"warning: {name} is given {times} times; only {last!r} is used", err=True)
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:  # noqa: ARG002
        """Return the parts of the usage line after the command's name."""
        return ["[OPTIONS]", *(spelling(p) for p in self.params if p.param_type_name == "argument")]

    def format_help(self, ctx: Any, formatter: Any) -> None:  # noqa: ARG002
        """Print the help screen."""
        print_help(self, ctx)


def print_help(command: Any, ctx: Any) -> None:
    """Print a command's usage and description, then its subcommands and parameters by section."""
    sections: dict[str, list[tuple[str, str]]] = {}
    for name, subcommand in getattr(command, "commands", {}).items():
        sections.setdefault(subcommand.rich_help_panel, []).append((name, subcommand.help.partition("\n")[0]))
    for parameter in sorted(command.get_params(ctx), key=lambda p: bool(getattr(p, "rich_help_panel", None))):
        title = getattr(parameter, "rich_help_panel", None) or f"{parameter.param_type_name.title()}s"
        default = f" (default: {value})" if (value := default_of(parameter)) else ""
        sections.setdefault(title, []).append((spelling(parameter), parameter.help + default))
    console = LiteralConsole()
    console.print(
        Text.assemble(("Usage: ", "bold"), " ".join([ctx.command_path, *command.collect_usage_pieces(ctx)]))
    )
    console.print("\n" + re.sub(r"(?<=\S)\n(?=\S)", " ", inspect.cleandoc(command.help)))
    width = max(len(name) for rows in sections.values() for name, _ in rows)
    for title, rows in sections.items():
        table = Table.grid(padding=(0, 2))
        table.add_column(style="cyan", no_wrap=True)
        table.add_column(overflow="fold")
        for name, text in rows:
            table.add_row(name.ljust(width), text)
        console.print(f"\n{title}:", style="bold")
        console.print(Padding(table, (0, 0, 0, 2), expand=False))


def spelling(parameter: Any) -> str:
    """Return a command's option or argument as the help shows it, such as `-n, --namespace NAMESPACE`."""
    names = sorted(parameter.opts, key=len) if parameter.param_type_name == "option" else []
    return f"{', '.join(names)} {parameter.metavar or ''}".strip()


def default_of(parameter: Any) -> str:
    """Return the default of a command's option or argument as text; empty for a flag or if it has none."""
    value = parameter.default
    return str(value) if isinstance(value, str | int | float | Path) and not isinstance(value, bool) else ""
