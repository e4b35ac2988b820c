"""Finds out from a script's source what its running loops are going to call."""

import ast
import inspect
import linecache
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import FrameType
from typing import Final

_LOOPS: Final = (ast.For, ast.While)


def receivers_in_running_loops(method: str) -> Iterator[object]:
    """Yield the objects whose `method` a loop of this thread calls in every pass, without any condition."""
    frame = inspect.currentframe()
    while frame is not None:
        if method in frame.f_code.co_names:
            variables = {**frame.f_globals, **frame.f_locals}
            for call in _calls_in_loops_around(frame):
                if isinstance(call.func, ast.Attribute) and call.func.attr == method:
                    yield _value_of(call.func.value, variables)
        frame = frame.f_back


def _calls_in_loops_around(frame: FrameType) -> Iterator[ast.Call]:
    with suppress(SyntaxError):  # the file has been edited meanwhile
        tree = ast.parse("".join(linecache.getlines(frame.f_code.co_filename)))
        for node in ast.walk(tree):
            if isinstance(node, _LOOPS) and node.lineno <= frame.f_lineno <= (node.end_lineno or 0):
                yield from _unconditional_calls(node)


def _unconditional_calls(block: ast.For | ast.While | ast.With | ast.Try) -> Iterator[ast.Call]:
    for statement in block.body:
        if isinstance(statement, ast.With | ast.Try):
            yield from _unconditional_calls(statement)
        elif isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
            yield statement.value


def _value_of(node: ast.expr, variables: Mapping[str, object]) -> object:
    """Return the value of a name such as `self.scheduler`, without running any code; else None."""
    if isinstance(node, ast.Attribute):
        return inspect.getattr_static(_value_of(node.value, variables), node.attr, None)
    return variables.get(node.id) if isinstance(node, ast.Name) else None
