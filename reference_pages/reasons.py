"""Writes docs/reference/reasons.md from the declared reasons."""

import ast
import inspect
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

from backupsync.reasons import groups
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.markdown import markdown_table

PAGE: Final = Path("docs/reference/reasons.md")
_HEAD: Final = """\
<!-- Made by `python -m reference_pages.reasons`; do not edit. -->

# Reasons

Every condition, event and warning of a job has a reason, which is one CamelCase word, and a message. Read the
message first, because it names the field, the value and the fix. Then look up the reason here. An entry
without a remedy needs no action. If you have no reason to look up, start with
[Slow, stuck or failed](../guide/troubleshooting.md).
"""
_EXIT_CODES: Final = "Exit codes of a job's processes"
_EXIT_HEAD: Final = """\
A process that is killed by signal S has the code 128 + S. The `backupsync` command has
[exit codes of its own](cli.md#exit-codes)."""


def page() -> str:
    """Return the Markdown of docs/reference/reasons.md, which explains every reason and exit code."""
    contents = "\n".join(
        f"- {_link(title)}" for title in (*(group.title for group in groups.ALL), _EXIT_CODES)
    )
    blocks = [block for group in groups.ALL for block in _section(group)]
    blocks += [f"## {_EXIT_CODES}", _EXIT_HEAD, _exit_table()]
    return "\n\n".join(filter(None, (_HEAD.rstrip(), contents, *blocks))) + "\n"


def _section(group: groups.Group) -> Iterator[str]:
    yield f"## {group.title}"
    yield group.introduction
    if group.shared:
        yield f"Explained in other sections: {', '.join(map(_link, sorted(group.shared)))}."
    for entry in group.entries:
        yield f"### {entry.reason}"
        yield entry.meaning
        if entry.remedy:
            yield f"**Remedy:** {entry.remedy}"


def _exit_table() -> str:
    """Return a Markdown table of the exit codes in `Exit`, with their docstrings as their meanings."""
    meanings = {}
    for statement, after in pairwise(ast.iter_child_nodes(ast.parse(inspect.getsource(Exit)).body[0])):
        match statement, after:
            case ast.Assign(targets=[ast.Name(id=name)]), ast.Expr(value=ast.Constant(value=str(text))):
                meanings[name] = text
    return markdown_table(("code", "meaning"), ((code, meanings[code.name]) for code in sorted(Exit)))


def _link(heading: str) -> str:
    anchor = heading.lower().replace(" ", "-").replace("'", "")
    return f"[{heading}](#{anchor})"


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
