"""Parses the script's files, and finds their loops, branches and assignments.

The analysis goes by names and ignores scopes and branches, so it is only an estimate.
"""

import ast
import linecache
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache, cached_property
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

from backupsync_worker.chief.process import script_frames
from backupsync_worker.runtime.program_digests import imported_user_files

TESTS_ROLE: Final = re.compile(r"chief|main_process|master|rank|_zero")


def name_of(node: ast.AST) -> str:
    """Return the last name in a variable, attribute or call, such as `c` for `a.b.c()`; else ""."""
    node = node.func if isinstance(node, ast.Call) else node
    return str(getattr(node, "id", None) or getattr(node, "attr", ""))


def lines_of(*nodes: ast.stmt | ast.expr) -> range:
    """Return the source line numbers from the start of the first AST node to the end of the last."""
    return range(nodes[0].lineno, (nodes[-1].end_lineno or 0) + 1)


class Loop(NamedTuple):
    """The lines and variables of a `for` or `while` statement in the user's script."""

    header: range
    body: range
    variables: list[str]
    """The names of a `for` loop's target variables, or of the variables in a `while` loop's condition."""
    items: list[str]
    """The target variables of a `for` loop that its body never reassigns; empty for a `while` loop."""
    counts: bool
    """Whether the loop's first variable is a counter that only rises, as with `range` or `enumerate`."""


def _describe(loop: ast.For | ast.While) -> Loop:
    if isinstance(loop, ast.While):
        return Loop(range(0), lines_of(*loop.body), _variables(ast.Load, loop.test), [], counts=False)
    targets = _variables(ast.Store, loop.target)
    reassigned = _variables(ast.Store, *loop.body)
    items = [name for name in targets if name not in reassigned]
    # A third argument of `range` is its step, which may be negative.
    call = loop.iter if isinstance(loop.iter, ast.Call) and len(loop.iter.args) < 3 else None
    counts = call is not None and ast.unparse(call.func) in ("range", "trange", "enumerate")
    has_counter = bool(items) and items[0] == targets[0]
    return Loop(lines_of(loop, loop.iter), lines_of(*loop.body), targets, items, counts and has_counter)


def _variables(context: type, *nodes: ast.AST) -> list[str]:
    parts = (part for node in nodes for part in ast.walk(node))
    return [part.id for part in parts if isinstance(part, ast.Name) and isinstance(part.ctx, context)]


class Source:
    """The parsed source of one of the user's Python files; empty if the file cannot be read or parsed."""

    def __init__(self, text: str) -> None:
        try:
            self.tree = ast.parse(text)
        except (SyntaxError, ValueError):  # it has been edited since the script started
            self.tree = ast.parse("")
        self.nodes = list(ast.walk(self.tree))
        self.loops = [_describe(node) for node in self.nodes[::-1] if isinstance(node, ast.For | ast.While)]
        """The file's `for` and `while` loops, inner ones before outer ones."""
        self.values: defaultdict[str, list[ast.AST]] = defaultdict(list)
        """For each variable, attribute or function name in the file, the expressions that are assigned to it,
        or its function definitions."""
        for node in self.nodes:
            if isinstance(node, ast.FunctionDef):
                self.values[node.name].append(node)
            elif isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign) and node.value:
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                self._assign(target, node.value)

    @cached_property
    def code(self) -> str:
        """The file's code as `ast.unparse` formats it, for searches with regular expressions.

        Comments are removed, and strings that contain a space, such as docstrings and messages, are emptied.
        """
        copy = ast.parse(ast.unparse(self.tree))
        for part in ast.walk(copy):
            if isinstance(part, ast.Constant) and isinstance(part.value, str) and " " in part.value:
                part.value = ""
        return ast.unparse(copy)

    def around(self, line: int) -> list[ast.AST]:
        """Return the AST statements that contain a line, the innermost first, and then the module."""
        statements = (node for node in self.nodes[::-1] if isinstance(node, ast.stmt))
        return [*(statement for statement in statements if line in lines_of(statement)), self.tree]

    def scope(self, line: int) -> ast.FunctionDef | ast.Module:
        """Return the innermost function that contains a line, or else the module."""
        return next(node for node in self.around(line) if isinstance(node, ast.FunctionDef | ast.Module))

    def alternatives(self, line: int) -> Iterator[tuple[ast.If, range]]:
        """Yield each `if` whose body is an alternative to the code at `line`, with the lines of that code.

        `line` is then in the `else` branch, or comes after an `if` whose body ends with `return`.
        """
        scope = self.scope(line)
        for node in (node for node in ast.walk(scope) if isinstance(node, ast.If)):
            if node.orelse and line in lines_of(*node.orelse):
                yield node, lines_of(*node.orelse)
            elif isinstance(node.body[-1], ast.Return) and self.scope(node.lineno) is scope:
                rest = range(lines_of(node).stop, lines_of(*scope.body).stop)
                if line in rest:
                    yield node, rest

    def inputs(self, expression: ast.AST) -> Iterator[ast.AST]:
        """Yield the AST nodes of an expression, and of the values assigned to the variables it uses.

        It does not descend into the object of an attribute, or the argument of `len`.
        """
        pending = [expression]
        seen = set()
        while pending:
            node = pending.pop()
            if node not in seen:
                seen.add(node)
                yield node
                pending += self.values.get(name_of(node), ())
                if not isinstance(node, ast.Attribute) and name_of(node) != "len":
                    pending += ast.iter_child_nodes(node)

    def _assign(self, target: ast.AST, value: ast.AST) -> None:
        if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple):
            for pair in zip(target.elts, value.elts, strict=False):
                self._assign(*pair)
        elif name := name_of(target):
            self.values[name].append(value)


@cache
def source_of(filename: str) -> Source:
    """Return the parsed source of one of the user's files. The result is cached."""
    return Source("".join(linecache.getlines(filename)))


def running_sources() -> set[Source]:
    """Return the parsed sources of the user's files that are on the current call stack."""
    return {source_of(frame.f_code.co_filename) for frame in script_frames()}


def all_sources() -> set[Source]:
    """Return the parsed sources of the user's files that are on the call stack or have been imported."""
    folders = {Path(frame.f_code.co_filename).absolute().parent for frame in script_frames()}
    imported = (path for folder in folders | {Path.cwd()} for path in imported_user_files(folder))
    return running_sources() | {source_of(str(path)) for path in imported}


def script_contains(pattern: str) -> bool:
    """Return whether a user's file on the current call stack matches a regex, ignoring case."""
    return any(_contains(source, pattern) for source in running_sources())


@cache
def _contains(source: Source, pattern: str) -> bool:
    return re.search(pattern, source.code, re.IGNORECASE) is not None


def catches_errors(frame: FrameType, *, directly: bool = False) -> bool:
    """Return whether a frame's current statement is inside a `try` with an `except`, or a `suppress`.

    With `directly`, only the statement that immediately encloses it counts.
    """
    depth = 2 if directly else None  # the statement itself, and the one around it
    return _catches_errors(frame.f_code.co_filename, frame.f_lineno, depth)


@cache
def _catches_errors(filename: str, line: int, depth: int | None) -> bool:
    return any(
        (isinstance(node, ast.Try) and node.handlers)
        or (isinstance(node, ast.With) and any("suppress" in ast.unparse(item) for item in node.items))
        for node in source_of(filename).around(line)[:depth]
    )


def guarded_calls(frame: FrameType, conditions: frozenset[str]) -> frozenset[str]:
    """Return what the script does depending on a test such as `if dist.is_initialized():`.

    `frame` is calling one of the functions named in `conditions`. The result comes from the innermost
    conditional expression or statement around that call that also calls other functions. It has their names,
    and the text of the assignments there that may set a flag, such as `distributed = True`. If the function
    with the test has neither, its caller is examined instead.
    """
    caller: FrameType | None = frame
    while caller is not None:
        if calls := _nearest_calls(caller.f_code.co_filename, caller.f_lineno, conditions):
            return calls
        # This function only returns the condition.
        conditions |= {caller.f_code.co_name}
        caller = caller.f_back
    return frozenset()


@cache
def _nearest_calls(filename: str, line: int, conditions: frozenset[str]) -> frozenset[str]:
    statements = source_of(filename).around(line)
    while statements[1:] and getattr(statements[1], "lineno", 0) == line:  # the body is on its header's line
        del statements[0]
    expressions: list[ast.AST] = [
        node
        for node in ast.walk(statements[0])
        if isinstance(node, ast.IfExp | ast.BoolOp) and line in lines_of(node)
    ]
    scopes = [expressions, *([statement] for statement in statements)]
    for scope in scopes:
        parts = [part for node in scope for part in ast.walk(node)]
        calls = {name_of(part) for part in parts if isinstance(part, ast.Call)}
        if calls - conditions or any(isinstance(node, ast.FunctionDef) for node in scope):
            flags = {ast.unparse(part) for part in parts if _sets_flag(part, conditions)}
            return frozenset((calls - conditions) | flags)
    return frozenset()


def _sets_flag(node: ast.AST, conditions: frozenset[str]) -> bool:
    if not isinstance(node, ast.Assign):
        return False
    calls = {name_of(part) for part in ast.walk(node) if isinstance(part, ast.Call)}
    return calls <= conditions and ast.unparse(node.value) != "0"
