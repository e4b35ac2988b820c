"""Divides typer's plain help into sections, and warns of repeated options."""

from collections import Counter
from typing import Any

from typer.core import TyperCommand

from backupsync_client.console import print_text

Sections = dict[str, list[tuple[str, str]]]
"""The names and descriptions in a help screen, by heading."""


class HelpCommand(TyperCommand):
    """A command whose options are listed by their `rich_help_panel`."""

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

    def collect_usage_pieces(self, ctx: Any) -> list[str]:
        """Write a required argument as JOB, without typer's braces."""
        return [piece.replace("{", "").replace("}", "") for piece in super().collect_usage_pieces(ctx)]

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write the arguments, the command's own options, and then the other sections."""
        sections: Sections = {"Arguments": [], "Options": []}
        parameter: Any
        for parameter in self.get_params(ctx):
            if parameter.param_type_name == "argument":  # typer would add its Python type
                sections["Arguments"].append((parameter.metavar, parameter.help))
            else:
                title = getattr(parameter, "rich_help_panel", None) or "Options"
                sections.setdefault(title, []).append(parameter.get_help_record(ctx))
        write_sections(formatter, sections)


def write_sections(formatter: Any, sections: Sections) -> None:
    """Write each section that has rows."""
    for title, rows in sections.items():
        if rows:
            with formatter.section(title):
                formatter.write_dl(rows)
