"""Identifies a call by its place in the script, so that a worker can find the chief's matching call."""

import ast
import linecache
from functools import cache
from typing import NamedTuple

from backupsync_worker.chief.process import script_frames


class Line(NamedTuple):
    """One frame of a call stack."""

    file: str
    function: str
    number: int


CallSite = tuple[Line, ...]
"""The script's own frames, the innermost first."""


def call_site() -> CallSite:
    """Return the place in the script that has led to this call."""
    return tuple(Line(f.f_code.co_filename, f.f_code.co_qualname, f.f_lineno) for f in script_frames())


def loop_counters() -> tuple[int, ...]:
    """Return the integer variables of the loops around this call, such as `epoch`, the outermost first."""
    values = [
        frame.f_locals.get(name)
        for frame in reversed(list(script_frames()))
        for name in _loop_variables(frame.f_code.co_filename, frame.f_lineno)
    ]
    return tuple(value for value in values if type(value) is int and value.bit_length() < 64)


@cache
def are_alternatives(first: CallSite, second: CallSite) -> bool:
    """Return whether two calls are in opposite branches of an `if`, such as `if is_chief()`."""
    for one, other in zip(reversed(first), reversed(second), strict=False):
        if one != other:
            return one[:2] == other[:2] and any(
                _separates(node, *sorted((one.number, other.number)))
                for node in _statements(one.file)
                if isinstance(node, ast.If)
            )
    return False


@cache
def decides_exit(site: CallSite) -> bool:
    """Return whether a call is in, or just before, the condition of an `if` that leaves a loop."""
    return any(
        isinstance(node, ast.If)
        and isinstance(node.body[-1], ast.Break | ast.Return)
        and node.lineno - 1 <= line.number <= (node.test.end_lineno or 0)
        for line in site[:1]
        for node in _statements(line.file)
    )


def _separates(node: ast.If, earlier: int, later: int) -> bool:
    if not _contain(node.body, earlier) or _contain(node.body, later):
        return False
    return _contain(node.orelse, later) or isinstance(node.body[-1], ast.Return)


@cache
def _loop_variables(file: str, line: int) -> list[str]:
    heads = (
        node.target if isinstance(node, ast.For) else node.test
        for node in _statements(file)
        if isinstance(node, ast.For | ast.While) and _contain(node.body, line)
    )
    return [name.id for head in heads for name in ast.walk(head) if isinstance(name, ast.Name)]


def _contain(block: list[ast.stmt], line: int) -> bool:
    return bool(block) and block[0].lineno <= line <= (block[-1].end_lineno or 0)


@cache
def _statements(file: str) -> list[ast.stmt]:
    """Return a file's statements, outer ones first; none if its source cannot be read."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except (SyntaxError, ValueError):
        return []
    return [node for node in ast.walk(tree) if isinstance(node, ast.stmt)]
