"""Reads from the user's source code how it uses a name, which a changed value does not tell."""

import ast
import inspect
import linecache
import re
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple

from backupsync_worker.chief.process import script_line
from backupsync_worker.chief.script_source import TESTS_ROLE, source_of
from backupsync_worker.runtime.program_digests import is_user_file

PER_BATCH: Final = (
    *("forward", "training_step", "compute_loss"),
    *("__call__", "__getitem__", "__getitems__", "__iter__", "__next__"),
)
_ADDING: Final = frozenset({"append", "extend", "add_", "index_add_", "scatter_add_"})
_COLLECTING: Final = frozenset({"update", "add", "add_batch"})
_MUTATING: Final = (
    _ADDING | _COLLECTING | {"pop", "popleft", "clear", "setdefault", "insert", "remove", "copy_"}
)
_PER_PROCESS: Final = re.compile(r"rand(?!n)|rng|time\b|perf_counter|monotonic|rank|getpid|sample\(")
_ROLE: Final = re.compile(r"(not )?[\w.]*(is_chief|main_process|rank|process_index|_zero)(\(\))?( [=!]= 0)?")
_LOCAL: Final = re.compile(r"\b(getpid|gethostname|mkdtemp|os\.open|fileno|current_device)\(")
_REDUCES: Final = re.compile(r"reduce_fx=\S*sum|all_gather|accelerator\.gather|reduce\(")

Chain = tuple[str, ...]
"""The names and string keys of an expression, such as `("self", "sums", "loss")` for `self.sums["loss"]`."""


class Usage(NamedTuple):
    """The names that one of the user's functions uses and writes, according to its source.

    `chains` has its expressions such as `self.a.b` as tuples of names, and `lines` the file and number of
    each of its lines.
    """

    chains: frozenset[Chain]
    names: frozenset[str]
    written: frozenset[str]
    lines: frozenset[tuple[str, int]]


class NameIndex:
    """An index of how the user's source files use each variable, attribute and string key.

    It goes by the bare name, whatever object that belongs to. Every process runs the same script, and the
    index is used to guess how a changed attribute should be synchronized between them.
    """

    def __init__(self) -> None:
        self.files: dict[str, ast.Module] = {}
        self.read: dict[str, set[tuple[str, int]]] = defaultdict(set)
        self.assigned: set[str] = set()
        """The names of the attributes and string keys that the user's source assigns to anywhere."""
        self.reassigned: set[str] = set()
        """The names of the attributes and string keys that the user's source assigns to outside an
        `__init__`."""
        self.added: set[str] = set()
        """The names of the attributes, keys and containers that the user's source adds to, subtracts from or
        appends to, as in `self.total += x`."""
        self.sum_lines: set[tuple[str, int]] = set()
        """The file and line of each statement like `a = a + b` in the user's source. Its read of `a` only
        continues the sum, and does not count as a use of the value."""
        self.accumulated: set[str] = set()
        """The names of the plain variables that the user's source adds to, and of the objects whose `update`
        or `add` it calls, such as a metric."""
        self.updated: set[str] = set()
        """The names of the attributes that the user's source computes from their own value other than by
        adding, such as a maximum or a moving average."""
        self.counters: set[str] = set()
        """The names of the attributes that one of the user's functions changes by a constant in every call,
        as in `self.steps += 1`."""
        self.restarted: set[str] = set()
        """The names of the attributes that a per-batch method such as `forward` both resets and adds to, so
        that they are no running sums across batches."""
        self.reduced: set[str] = set()
        """The names that occur in a statement of the user's source that combines values across processes,
        such as with `all_reduce` or `all_gather`."""
        self.per_process: set[str] = set()
        """The names that the user's source computes from the time, the rank or a random number, and whose
        values may therefore differ between processes."""
        self.roles: dict[str, bool] = {}
        """The names of the attributes that hold something specific to one process, such as its rank or PID.
        The value is True if that is only a guess from the name of the assigned variable."""
        self.conditional: set[str] = set()
        """The names that the user's source assigns to inside an `if` that tests the rank, or whether this is
        the main process (the chief)."""
        self.loop_variables: set[str] = set()
        self.divisors: dict[str, list[ast.expr]] = defaultdict(list)
        self.intervals: set[object] = set()
        """The right operands of `%` in the user's source, such as 100 for `step % 100`: a literal's value, or
        else the expression's text."""
        self.copies: dict[str, set[str]] = defaultdict(set)
        """For each attribute name, the variables that the user's source copies it into, as in `total =
        model.loss.item()`."""
        self.ratios: dict[str, tuple[str, str]] = {}
        """For each attribute that is assigned a quotient, as in `self.avg = self.sum / self.count`, the names
        of the dividend and the divisor."""
        self.called: dict[type, set[str]] = defaultdict(set)
        """For each class, the names of the methods that the user's per-batch code calls on an object of that
        class, such as one in a global variable. Those methods run for each batch too."""

    def add(self, filename: str) -> ast.Module:
        """Index the names in one of the user's source files, unless that has been done, and return its AST.

        The tree is empty if the file has no valid source.
        """
        if filename not in self.files:
            self.files[filename] = source_of(filename).tree
            self._index(filename)
        return self.files[filename]

    @cache  # noqa: B019 -- there is one index
    def line_of(self, names: frozenset[Any]) -> str:
        """Return the file and line at which the user's source changes an attribute in `names`, for a warning.

        A line with an augmented assignment such as `+=` is preferred, and then the last one. If there is no
        such change, the script's current line is returned.
        """
        places = []
        for file, tree in self.files.items():
            for node in ast.walk(tree):
                line = vars(node).get("lineno")
                if line and names.intersection(_written(getattr(node, "target", node))):
                    adds = isinstance(node, ast.AugAssign)
                    places.append((adds, line, f"{Path(file).name}, line {line}"))
        if not places:
            return script_line()
        _, _, description = max(places)
        return description

    def _index(self, filename: str) -> None:
        in_constructors: set[ast.AST] = set()
        for node in ast.walk(self.files[filename]):
            match node:
                case ast.FunctionDef(name="__init__"):
                    in_constructors.update(ast.walk(node))
                case ast.FunctionDef():
                    self.counters.update(_counters(node.body))
                    self.restarted.update(_restarted(node))
                    self._index_reductions(node, filename)
                case ast.Name(name, ast.Load()) | ast.Attribute(_, name, ast.Load()):
                    self.read[name].add((filename, node.lineno))
                case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                    self.assigned.update(name_of(node))
                    if node not in in_constructors:
                        self.reassigned.update(name_of(node))
                case _:
                    self._index_operation(node, filename)

    def _index_reductions(self, function: ast.FunctionDef, filename: str) -> None:
        for statement in function.body:
            text = "".join(linecache.getlines(filename)[statement.lineno - 1 : statement.end_lineno])
            if _REDUCES.search(text):
                self.reduced.update(names_of(statement))

    def _index_operation(self, node: ast.AST, filename: str) -> None:
        match node:
            case ast.BinOp(left, ast.Div() | ast.FloorDiv(), right) | ast.AugAssign(left, ast.Div(), right):
                for name in names_of(left):
                    self.divisors[name].append(right)
            case ast.BinOp(left, ast.Mod(), right) if not isinstance(left, ast.Constant):
                self.intervals.add(value_of(right))
            case ast.AugAssign(ast.Name(name)):
                self.accumulated.add(name)
            case ast.Call(ast.Attribute(target, method)) if method in _COLLECTING:
                self.accumulated.update(name_of(target))
            case ast.AugAssign(target, operator):
                names = self.added if isinstance(operator, ast.Add | ast.Sub) else self.updated
                names.update(name_of(target))
            case ast.Call(ast.Attribute(target, method)) if method in _ADDING:
                self.added.update(name_of(target))
            case ast.For(target):
                self.loop_variables.update(names_of(target))
            case ast.If(test) if TESTS_ROLE.search(ast.unparse(test)):
                targets = (inner.targets[0] for inner in ast.walk(node) if isinstance(inner, ast.Assign))
                self.conditional.update(name for target in targets for name in name_of(target))
            case ast.Assign([target], value):
                self._index_assignment(target, value, filename)

    def _index_assignment(self, target: ast.expr, value: ast.expr, filename: str) -> None:
        chain = chain_of(target)
        if isinstance(target, ast.Name):
            for name in _copied(value):
                self.copies[name].update(chain)
        if _PER_PROCESS.search(ast.unparse(value)):
            self.per_process.update(chain[-1:])
        if _ROLE.fullmatch(ast.unparse(value)) or _LOCAL.search(ast.unparse(value)):
            self.roles.update(dict.fromkeys(_attribute_of(target), not isinstance(value, ast.Call)))
        match value:
            case ast.BinOp(left, ast.Add(), right) if chain in (chain_of(left), chain_of(right)):
                names = self.accumulated if isinstance(target, ast.Name) else self.added
                names.update(chain[-1:])
                self.sum_lines.add((filename, value.lineno))
            case ast.BinOp(ast.Attribute(attr=total), ast.Div(), ast.Attribute(attr=count)) if chain[1:]:
                self.ratios[chain[-1]] = total, count
            case ast.Call(ast.Attribute(attr="to" | "cuda" | "cpu" | "detach" | "zeros_like" | "item")):
                pass
            case _ if chain[1:] and chain in _chains(value):
                self.updated.add(chain[-1])


SOURCE: Final = NameIndex()


@cache
def set_from_batch(trees: tuple[ast.Module, ...]) -> frozenset[str]:
    """Return the names of the attributes that the user's source computes from a `for` loop's items.

    Each process sets those from its own batch. Functions that the loop calls are searched too, but not code
    that only the main process (the chief) runs.
    """
    nodes = [node for tree in trees for node in ast.walk(tree)]
    attributes: set[str] = set()
    called: set[str] = set()
    for node in nodes:
        if isinstance(node, ast.For) and names_of(node.iter).isdisjoint({"range", "trange"}):
            item = node.target
            if isinstance(item, ast.Tuple) and "enumerate" in names_of(node.iter):
                item = item.elts[-1]
            attributes.update(_dependent(node.body, names_of(item), called))
    functions = {node for node in nodes if isinstance(node, ast.FunctionDef)}
    while reached := {function for function in functions if function.name in called}:
        functions -= reached
        for function in reached:
            parameters = {parameter.arg for parameter in function.args.args} - {"self"}
            attributes.update(_dependent(function.body, parameters, called))
    return frozenset(attributes)


def _dependent(
    nodes: Iterable[ast.AST], variables: set[str], called: set[str], *, always: bool = False
) -> Iterator[str]:
    """Yield the names of the attributes that the statements in `nodes` compute from `variables`.

    Variables that depend on those are added to `variables`, and the functions that are called with them to
    `called`. With `always`, every statement counts as dependent, as inside an `if` that tests one of them.
    """
    for node in nodes:
        decides = False
        match node:
            case ast.If(test):
                if TESTS_ROLE.search(ast.unparse(test)):
                    continue
                decides = bool(variables & names_of(test))
            case ast.Assign(targets, value) if always or variables & names_of(value):
                for whole in targets:
                    for target in getattr(whole, "elts", [whole]):  # the parts of a tuple
                        variables.update(name_of(target))
                        yield from _attribute_of(target)
            case ast.Call(function) if always or variables & names_of(node):
                called.update(name_of(function))
        yield from _dependent(ast.iter_child_nodes(node), variables, called, always=always or decides)


def value_of(node: ast.expr) -> object:
    """Return the value of an AST expression if it is a literal, and else its source text."""
    return node.value if isinstance(node, ast.Constant) else ast.unparse(node)


def _copied(node: ast.expr) -> Chain:
    match node:
        case ast.Call(ast.Name("float" | "int"), [inner]) | ast.Call(
            ast.Attribute(inner, "item" | "cpu" | "clone")
        ):
            return _copied(inner)
    return _attribute_of(node)


def _counters(body: list[ast.stmt]) -> Iterator[str]:
    for statement in body:
        match statement:
            case ast.AugAssign(target, ast.Add() | ast.Sub(), ast.Constant()):
                if not isinstance(target, ast.Subscript) or isinstance(target.slice, ast.Constant):
                    yield from _attribute_of(target)
            case ast.Assign([target], ast.BinOp(_, ast.Add(), ast.Constant())):
                yield from _attribute_of(target)
            case ast.If(test, inner) if "training" in names_of(test):
                yield from _counters(inner)


def _restarted(function: ast.FunctionDef) -> Iterator[str]:
    added = {chain_of(node.target) for node in ast.walk(function) if isinstance(node, ast.AugAssign)}
    pending = list(function.body) if function.name in PER_BATCH else []
    while pending:
        match pending.pop():
            case ast.Assign(targets):
                for target in targets:
                    yield from (chain[-1] for chain in _chains(target) & added if chain[1:])
            case ast.If(test, body) if not re.search("hasattr|is None|not in", ast.unparse(test)):
                pending += body


def chain_of(node: ast.AST) -> Chain:
    """Return the names in an expression such as `self.sums["loss"]`, here `("self", "sums", "loss")`.

    The tuple is empty unless the expression is a variable with attributes and subscripts.
    """
    match node:
        case ast.Name(name):
            return (name,)
        case (
            ast.Attribute(owner, name)
            | ast.Subscript(owner, ast.Constant(str(name)))
            | ast.Call(ast.Attribute(owner, "get" | "setdefault"), [ast.Constant(str(name)), *_])
        ):
            start = chain_of(owner)
            return (*start, name) if start else ()
        case ast.Subscript(owner) | ast.Call(ast.Attribute(owner, "get" | "setdefault")):
            return chain_of(owner)
    return ()


def name_of(node: ast.AST) -> Chain:
    """Return the last name or string key of an expression: `("loss",)` for `self.sums["loss"]`.

    The tuple is empty unless the expression is a variable, with or without attributes and subscripts.
    """
    return chain_of(node)[-1:]


def _attribute_of(node: ast.AST) -> Chain:
    """Return an expression's last attribute or string key: `("b",)` for `a.b`, and `()` for a plain `a`."""
    return chain_of(node)[1:][-1:]


def names_of(node: ast.AST) -> set[str]:
    """Return the names of all the variables, attributes and string keys in an AST node."""
    return {name for inner in ast.walk(node) for name in name_of(inner)}


def _chains(node: ast.AST) -> set[Chain]:
    nodes = list(ast.walk(node))
    owners = {inner.value for inner in nodes if isinstance(inner, ast.Attribute | ast.Subscript)}
    return {chain_of(inner) for inner in nodes if inner not in owners} - {()}


@cache
def is_users_file(filename: str) -> bool:
    """Return whether a file is the script, or another one that the user has written."""
    return filename in SOURCE.files or (Path(filename).is_file() and is_user_file(Path(filename).absolute()))


def users_function(member: Any) -> FunctionType | None:
    """Return the function behind a method, a property or a decorator, if the user has written it."""
    if isinstance(member, property):
        member = member.fget
    elif inspect.ismethod(member) or isinstance(member, staticmethod | classmethod):
        member = member.__func__
    member = inspect.unwrap(member) if isinstance(member, FunctionType) else None
    return member if isinstance(member, FunctionType) and is_users_file(member.__code__.co_filename) else None


@cache
def is_users_class(kind: type) -> bool:
    """Return whether the user has written this class, as opposed to a library."""
    return _users_file_of(kind) is not None or kind.__module__ == "__main__"


@cache
def index_class(kind: type) -> None:
    """Add the file that defines a class to the index `SOURCE`, if the user has written that file."""
    if (filename := _users_file_of(kind)) is not None:
        SOURCE.add(filename)


def _users_file_of(kind: type) -> str | None:
    filename = getattr(sys.modules.get(kind.__module__), "__dict__", {}).get("__file__")
    return str(filename) if filename and is_users_file(filename) else None


@cache
def usage_of(code: CodeType) -> Usage:
    """Return the names that one of the user's functions uses and writes, by parsing its source."""
    chains: set[Chain] = set()
    written: set[str] = set()
    lines: set[tuple[str, int]] = set()
    for node in ast.walk(SOURCE.add(code.co_filename)):
        if isinstance(node, ast.FunctionDef | ast.Lambda):
            first = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
            if first == code.co_firstlineno:
                chains |= _chains(node)
                written.update(_written_in(node))
                lines.update((code.co_filename, line) for line in range(first, (node.end_lineno or 0) + 1))
    names = frozenset(code.co_names).union(*chains)
    return Usage(frozenset(chains), names, frozenset(written), frozenset(lines))


def _written_in(function: ast.AST) -> set[str]:
    """Return the names of the attributes that a function changes, according to its AST.

    A move such as `self.x = self.x.to(device)` does not count, since it keeps the value.
    """
    nodes = set(ast.walk(function))
    for node in ast.walk(function):
        match node:
            case ast.Assign([target], ast.Call(ast.Attribute(source, "to" | "cuda" | "type_as"))):
                if chain_of(target) == chain_of(source):
                    nodes.discard(target)
    return {name for node in nodes for name in _written(node)}


def _written(node: ast.AST) -> Chain:
    match node:
        case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
            return _attribute_of(node)
        case ast.Call(ast.Attribute(_, "register_buffer"), [ast.Constant(str(name)), *_]):
            return (name,)
        case ast.Call(ast.Attribute(target, method)) if method in _MUTATING:
            return _attribute_of(target)
    return ()


@cache
def batch_methods(kind: type, first: tuple[str, ...] = PER_BATCH) -> tuple[FunctionType, ...]:
    """Return the user's methods of a class that run for each batch, and the methods that those call.

    `first` has the names to start from, by default `forward`, `__getitem__` and the like.
    """
    for base in kind.__mro__:
        index_class(base)
    bases = [vars(base) for base in kind.__mro__ if is_users_class(base)]
    methods = {}
    pending = list(first)
    while pending:
        name = pending.pop()
        for function in filter(None, (users_function(base.get(name)) for base in bases)):
            if function not in methods:
                methods[function] = name
                pending += sorted(usage_of(function.__code__).names)
    return tuple(methods)
