"""Reads from the stack where a script is in its loops, so that two processes can compare that."""

import ast
import inspect
import linecache
import zlib
from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from types import FrameType
from typing import Any, NamedTuple

from backupsync_worker.chief.process import script_frames
from backupsync_worker.chief.state.source import TESTS_ROLE


class Position(NamedTuple):
    """A place in the run of a script, as checksums."""

    loader: int
    """The calls that led to `prepare`."""
    lines: int
    """The calls that led to the training loop."""
    outer: int
    """The variables of the outer loops, such as the fold or the phase."""
    inner: int
    """The variables of the innermost loop, such as the epoch."""

    def differences(self, other: "Position") -> set[str]:
        """Return the names of the fields that differ."""
        if self == other:
            return set()
        return {name for name, own, its in zip(self._fields, self, other, strict=True) if own != its}


class _Loop(NamedTuple):
    header: range
    body: range
    variables: tuple[str, ...]
    """Those that only the `for` statement assigns."""
    counts: bool
    """Whether its first variable only rises."""


def call_site() -> int:
    """Return a checksum of the script's lines that have led to this call."""
    return _lines(script_frames())


def position_of_pass(loader: int) -> Position | None:
    """Return the position of the `for` statement that asks for a batch; None if the script calls `next`."""
    frames = _frames()
    if frames and any(frames[0].f_lineno in loop.header for loop in _loops_in(frames[0].f_code.co_filename)):
        values = [_values(frame, loop) for frame in frames for loop in _loops_around(frame)]
        return Position(loader, _lines(frames), _checksum(values[1:]), _checksum(values[:1]))
    return None


def position_of_step(loader: int) -> tuple[Position, int | None]:
    """Return the position of the innermost loop around this call, and its counter if it has one."""
    frames = _frames()
    if not (loops := [(frame, loop) for frame in frames for loop in _loops_around(frame)]):
        return Position(loader, 0, 0, 0), None
    (frame, loop), *outer = loops
    lines = _checksum((loop.body.start, _lines(frames[frames.index(frame) + 1 :])))
    counter = _values(frame, loop)[0] if loop.counts else None
    position = Position(loader, lines, _checksum([_values(*one) for one in outer]), 0)
    return position, counter if type(counter) is int else None


def _frames() -> list[FrameType]:
    """Generators only pass batches on, and only the chief may use one, for example to show progress."""
    return [frame for frame in script_frames() if not frame.f_code.co_flags & inspect.CO_GENERATOR]


def _lines(frames: Iterable[FrameType]) -> int:
    return _checksum([(f.f_code.co_name, _common_line(f.f_code.co_filename, f.f_lineno)) for f in frames])


@cache
def _common_line(filename: str, line: int) -> int:
    """Return one line for a call that both branches of an `if` make, such as with and without a profiler."""
    for node in ast.walk(_tree(filename)):
        if isinstance(node, ast.If) and node.orelse and node.lineno < line <= (node.end_lineno or 0):
            by_role = TESTS_ROLE.search(ast.unparse(node.test)) is not None
            first, second = (_calls(block, arguments=not by_role) for block in (node.body, node.orelse))
            for call, lines in second.items():
                if line in lines and len(first[call]) == len(lines):
                    return first[call][lines.index(line)]
    return line


def _calls(block: list[ast.stmt], *, arguments: bool) -> dict[str, list[int]]:
    """Return the lines of each call that is a statement, or whose result is assigned or returned."""
    lines = defaultdict(list)
    for node in (node for statement in block for node in ast.walk(statement)):
        if isinstance(node, ast.Expr | ast.Assign | ast.Return) and isinstance(call := node.value, ast.Call):
            lines[ast.unparse(call if arguments else call.func)].append(call.lineno)
    return lines


def _checksum(value: Any) -> int:
    return zlib.crc32(ascii(value).encode())


def _values(frame: FrameType, loop: _Loop) -> list[Any]:
    variables = frame.f_locals
    values = [variables.get(name) for name in loop.variables]
    return [value if isinstance(value, int | float | str) else None for value in values]


def _loops_around(frame: FrameType) -> list[_Loop]:
    return [loop for loop in _loops_in(frame.f_code.co_filename) if frame.f_lineno in loop.body]


@cache
def _loops_in(filename: str) -> list[_Loop]:
    """Return the loops of a file, inner ones before outer ones."""
    nodes = ast.walk(_tree(filename))
    return [_describe(node) for node in nodes if isinstance(node, ast.For | ast.While)][::-1]


@cache
def _tree(filename: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(filename)))
    except (SyntaxError, ValueError):  # it is being edited
        return ast.Module([], [])


def _describe(loop: ast.For | ast.While) -> _Loop:
    body = range(loop.body[0].lineno, (loop.body[-1].end_lineno or 0) + 1)
    if isinstance(loop, ast.While):
        return _Loop(range(0), body, (), counts=False)
    targets, reassigned = _assigned([loop.target]), _assigned(loop.body)
    variables = tuple(name for name in targets if name not in reassigned)
    call = loop.iter if isinstance(loop.iter, ast.Call) and len(loop.iter.args) < 3 else None
    counts = call is not None and ast.unparse(call.func) in ("range", "trange", "enumerate")
    has_counter = bool(variables) and variables[0] == targets[0]
    return _Loop(range(loop.lineno, (loop.iter.end_lineno or 0) + 1), body, variables, counts and has_counter)


def _assigned(nodes: Iterable[ast.AST]) -> list[str]:
    names = (node for top in nodes for node in ast.walk(top) if isinstance(node, ast.Name))
    return [name.id for name in names if isinstance(name.ctx, ast.Store)]
