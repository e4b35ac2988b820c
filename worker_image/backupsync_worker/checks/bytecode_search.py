"""Finds out from a program's bytecode or source what it is going to call, before it has done so."""

import ast
import dis
import inspect
import linecache
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from types import FrameType, FunctionType, ModuleType
from typing import Any, Final

from torch.utils.data import Sampler, default_collate

from backupsync.runtime.program_digests import is_user_file
from backupsync_worker.data.module_settings import nested_codes

_READS: Final = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR")
_FRAMEWORKS: Final = frozenset({"torch", "lightning", "pytorch_lightning", "backupsync_worker"})
_LIGHTNING: Final = ("lightning", "pytorch_lightning")
"""Packages whose base classes define methods such as `configure_optimizers` as placeholders."""
_LOOPS: Final = (ast.For, ast.While)


def defines(owner: object, name: str) -> bool:
    """Whether `owner` has a real method of this name. It runs no property, and ignores other objects."""
    member = inspect.getattr_static(owner, name, None)
    if str(getattr(member, "__module__", "")).partition(".")[0] in _LIGHTNING:
        return False
    if getattr(member, "__func__", member) is default_collate:
        return False
    if isinstance(member, Sampler):
        return True
    is_method = inspect.isfunction(member) or isinstance(member, staticmethod | classmethod)
    return is_method or (name == "collate_fn" and callable(member))  # collators are often objects


def used_attributes(
    program: object, methods: Iterable[str], objects: Iterable[object], unless_called: Collection[str]
) -> set[str]:
    """Return the attribute names that are read by `methods` of `program`, and by all code that they reach.

    Every method of `objects` and of a class that is reached counts as called, except those that
    `unless_called` names. Other installed packages than those of the program and `objects` are not searched.
    """
    return {name for _, read in _reached(program, methods, objects, unless_called) for name in read}


def mentions_text(text: str, program: object, methods: Iterable[str], objects: Iterable[object]) -> bool:
    """Whether `text` is a constant in the code that `used_attributes` would search."""
    functions = (function for function, _ in _reached(program, methods, objects, ()))
    return any(text in code.co_consts for function in functions for code in nested_codes(function.__code__))


def _reached(
    program: object, methods: Iterable[str], objects: Iterable[object], unless_called: Collection[str]
) -> Iterator[tuple[FunctionType, set[str]]]:
    kinds = {type(each) for each in objects}
    packages = {
        base.__module__.partition(".")[0] for kind in (type(program), *kinds) for base in kind.__mro__
    }
    packages -= _FRAMEWORKS | sys.stdlib_module_names
    names: set[str] = set()
    waiting: list[Any] = [*kinds, *(member for name in methods for member in _members(program, name))]
    seen: dict[int, object] = {}
    while waiting:
        value = waiting.pop()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        waiting += _inner_values(value, unless_called)
        if isinstance(value, FunctionType) and _is_searched(value, packages):
            read, referenced = _references(value)
            waiting += referenced
            waiting += [member for name in read - names for member in _members(program, name)]
            names |= read
            yield value, read


def _members(program: object, name: str) -> list[object]:
    """Return all definitions of an attribute, because a method may call the one that it overrides."""
    holders = [getattr(program, "__dict__", {}), *map(vars, type(program).__mro__)]
    return [holder[name] for holder in holders if name in holder]


def _is_searched(function: FunctionType, packages: set[str]) -> bool:
    package = str(function.__module__).partition(".")[0]
    return package in packages or is_user_file(Path(function.__code__.co_filename))


def _inner_values(value: Any, unless_called: Collection[str]) -> Iterator[object]:
    if isinstance(value, type):
        for base in value.__mro__:
            yield from (member for name, member in vars(base).items() if name not in unless_called)
    elif isinstance(value, property):
        yield value.fget
    elif isinstance(value, partial | cached_property):
        yield value.func
    elif isinstance(value, staticmethod | classmethod) or inspect.ismethod(value):
        yield value.__func__
    elif callable(value):
        yield inspect.getattr_static(value, "__wrapped__", None)
        if not isinstance(value, FunctionType):
            yield type(value)


def _references(function: FunctionType) -> tuple[set[str], list[object]]:
    """Return the attributes that a function reads, and its outer variables and members of modules."""
    read: set[str] = set()
    referenced: list[object] = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # it is still empty
            referenced.append(cell.cell_contents)
    for code in nested_codes(function.__code__):
        if "getattr" in code.co_names:
            read.update(constant for constant in code.co_consts if isinstance(constant, str))
        imported = [vars(sys.modules[name]) for name in code.co_names if sys.modules.get(name)]
        referenced += [members[name] for members in imported for name in code.co_names if name in members]
        latest: object = None
        for step in dis.get_instructions(code):
            if step.opname == "LOAD_GLOBAL":
                latest = function.__globals__.get(step.argval)
            elif step.opname in _READS and isinstance(latest, ModuleType):
                latest = vars(latest).get(step.argval)
            elif step.opname != "EXTENDED_ARG":
                latest = None
                if step.opname in _READS:
                    read.add(step.argval)
            referenced.append(latest)
    return read, referenced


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
