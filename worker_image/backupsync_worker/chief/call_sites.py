"""Identifies a call by its place in the script, so that a worker can find the chief's matching call."""

import ast
import inspect
import zlib
from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from types import FrameType
from typing import Any, NamedTuple

from backupsync_worker.chief.process import script_frames
from backupsync_worker.chief.script_source import TESTS_ROLE, Loop, lines_of, source_of


class Line(NamedTuple):
    """One frame of a call stack: its file, function and line number."""

    file: str
    function: str
    number: int


CallSite = tuple[Line, ...]
"""The place of a call in the user's script: the frames of its call stack that are in the user's own code, the
innermost first."""


class Position(NamedTuple):
    """Identifies the training loop that a script is in, and the epoch or phase, by four checksums.

    A worker compares its own position with that of the chief, the copy of the script that runs the optimizer,
    to tell whether both are at the same place in the script.
    """

    loader: int
    """A checksum of the call stack at which the script passed its DataLoader to `backupsync.prepare`, which
    identifies that loader in every copy of the script; 0 without a loader."""
    lines: int
    """A checksum of the source lines of the training loop and of the calls that led to it."""
    outer: int
    """A checksum of the values of the variables of the script's outer loops around training, such as the fold
    or the phase. It shows whether two copies of the script are in the same round of those loops."""
    inner: int
    """A checksum of the variables of the loop directly around the loop over the loader, such as the epoch."""

    def differences(self, other: "Position") -> set[str]:
        """Return the names of the checksums in which this place in the script differs from `other`."""
        if self == other:
            return set()
        return {
            name
            for name, own_value, other_value in zip(self._fields, self, other, strict=True)
            if own_value != other_value
        }


def call_site(frames: Iterable[FrameType] | None = None) -> CallSite:
    """Return the current call stack's lines in the user's script, or the lines of `frames` if given."""
    frames = script_frames() if frames is None else frames
    return tuple(Line(frame.f_code.co_filename, frame.f_code.co_qualname, frame.f_lineno) for frame in frames)


@cache
def checksum_of(site: CallSite) -> int:
    """Return a checksum that identifies a call site of the script across processes.

    If both branches of an `if` make the same call, the two sites get the same checksum, because processes may
    take different branches, as with `if is_chief()`.
    """
    return _checksum([(line.function.rpartition(".")[2], _common_line(line)) for line in site])


def loop_counters() -> tuple[int, ...]:
    """Return the integer variables of the script's running loops, such as `epoch`, the outermost first."""
    counters = []
    for frame, loop in reversed(_loops(script_frames())):
        values = _values(frame, loop.variables)
        # msgpack cannot encode larger integers.
        counters += [value for value in values if type(value) is int and value.bit_length() < 64]
    return tuple(counters)


def position_of_pass(loader: int) -> Position | None:
    """Identify the script's `for` loop that is asking the loader for a batch, and its epoch or phase.

    `loader` is the checksum of the call that passed the DataLoader to `prepare`. Returns None if the script
    calls `next` itself.
    """
    frames = _frames()
    site = call_site(frames)
    if not site or not any(site[0].number in loop.header for loop in source_of(site[0].file).loops):
        return None
    values = [_values(frame, loop.items) for frame, loop in _loops(frames)]
    return Position(loader, checksum_of(site), outer=_checksum(values[1:]), inner=_checksum(values[:1]))


def position_of_step(loader: int) -> tuple[Position, int | None]:
    """Identify the innermost loop that the user's script is in, and return its position and its counter.

    Copies of the script compare positions to tell whether they are at the same place. The counter is the
    variable of a loop over `range` or `enumerate`, and None for other loops. `loader` is the checksum of the
    call that passed the script's DataLoader to `prepare`, or 0.
    """
    frames = _frames()
    loops = _loops(frames)
    if not loops:
        return Position(loader, 0, 0, 0), None
    inner, *outer = (_values(frame, loop.items) for frame, loop in loops)
    frame, loop = loops[0]
    callers = frames[frames.index(frame) + 1 :]
    lines = _checksum((loop.body.start, checksum_of(call_site(callers))))
    counter = inner[0] if loop.counts and type(inner[0]) is int else None
    return Position(loader, lines, _checksum(outer), 0), counter


@cache
def are_alternatives(first: CallSite, second: CallSite) -> bool:
    """Return whether two calls are in opposite branches of an `if`, such as `if is_chief()`."""
    for line, other_line in zip(reversed(first), reversed(second), strict=False):
        if line != other_line:
            earlier, later = sorted((line.number, other_line.number))
            branches = source_of(line.file).alternatives(later)
            same_function = line.file == other_line.file and line.function == other_line.function
            return same_function and any(earlier in lines_of(*node.body) for node, _ in branches)
    return False


@cache
def decides_exit(site: CallSite) -> bool:
    """Return whether a call may decide an `if` whose body ends with `break` or `return`.

    That is so if the call is in the condition, or on the line above the `if`.
    """
    if not site:
        return False
    line = site[0]
    return any(
        isinstance(node, ast.If)
        and isinstance(node.body[-1], ast.Break | ast.Return)
        and node.lineno - 1 <= line.number <= (node.test.end_lineno or 0)
        for node in source_of(line.file).nodes
    )


@cache
def _common_line(line: Line) -> int:
    """Return a call's line number, or that of the same call in the first branch of an enclosing `if`.

    A call that both branches make, such as with and without a profiler, thus gets one number.
    """
    for node, branch in source_of(line.file).alternatives(line.number):
        tests_role = TESTS_ROLE.search(ast.unparse(node.test)) is not None
        calls_in_body = _calls(line.file, lines_of(*node.body), arguments=not tests_role)
        for call, lines in _calls(line.file, branch, arguments=not tests_role).items():
            if line.number in lines and len(calls_in_body[call]) == len(lines):
                return sorted(calls_in_body[call])[sorted(lines).index(line.number)]
    return line.number


def _calls(file: str, branch: range, *, arguments: bool) -> dict[str, list[int]]:
    """Map the source text of each call within the lines `branch` of a file to its line numbers.

    Only calls that are a statement, or whose result is assigned or returned, count. The text includes the
    call's arguments only if `arguments` is true.
    """
    lines = defaultdict(list)
    for node in source_of(file).nodes:
        call = node.value if isinstance(node, ast.Expr | ast.Assign | ast.Return) else None
        if isinstance(call, ast.Call) and call.lineno in branch:
            lines[ast.unparse(call if arguments else call.func)].append(call.lineno)
    return lines


def _frames() -> list[FrameType]:
    """Return the frames of the user's code on the current call stack, except those of generators.

    A generator only passes batches on, and only one copy of the script may use it, as for a progress bar. The
    stacks of the copies must still match.
    """
    return [frame for frame in script_frames() if not frame.f_code.co_flags & inspect.CO_GENERATOR]


def _loops(frames: Iterable[FrameType]) -> list[tuple[FrameType, Loop]]:
    """Return the loops around the frames' current lines, the innermost first."""
    loops = []
    for frame in frames:
        source = source_of(frame.f_code.co_filename)
        loops += [(frame, loop) for loop in source.loops if frame.f_lineno in loop.body]
    return loops


def _values(frame: FrameType, names: list[str]) -> list[Any]:
    """Return the values of a frame's variables, with None for any that is not a number or a string."""
    # Since Python 3.13, a module's `f_locals` has only the variables of a comprehension while that runs.
    variables = frame.f_globals if frame.f_code.co_name == "<module>" else frame.f_locals
    values = map(variables.get, names)
    return [value if isinstance(value, int | float | str) else None for value in values]


def _checksum(value: Any) -> int:
    return zlib.crc32(ascii(value).encode())
