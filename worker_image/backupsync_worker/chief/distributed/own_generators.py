"""Finds in the source whether the rank seeds a generator of the script's own, which cannot be patched."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from typing import Final

from backupsync_worker.chief.script_source import Source, all_sources, name_of

_RANK: Final = re.compile(r"(\w*_)?(rank|process_index)", re.IGNORECASE)
_GENERATOR: Final = re.compile(
    r"\b(default_rng|RandomState|Random|SeedSequence|PCG64|MT19937|Philox)$"
    r"|(?<!torch)(?<!cuda)(?<!random)(?<!mps)(?<!xpu)\.(manual_)?seed$"
)

_Expression = tuple[Source, ast.expr]


@cache
def rank_seeds_own_generator(running: frozenset[Source]) -> bool:
    """Return whether the script's source seeds a random generator of its own with the rank.

    Examples are `torch.Generator().manual_seed(rank)` and `default_rng(seed + rank)`. It searches `running`,
    the user's files that are on the call stack, and the user's imported files.
    """
    sources = running | all_sources()
    calls = [(source, node) for source in sources for node in source.nodes if isinstance(node, ast.Call)]
    pending = [(source, seed) for source, call in calls for seed in _seeds(call)]
    seen = set(pending)
    while pending:
        source, node = pending.pop()
        name = str(node.value) if isinstance(node, ast.Constant) else name_of(node)
        if _RANK.fullmatch(name):
            return True
        inputs = {(source, operand) for operand in _operands(source, node)}
        inputs.update(_arguments(source, node, calls))
        pending += inputs - seen
        seen |= inputs
    return False


def _seeds(call: ast.Call) -> list[ast.expr]:
    if _GENERATOR.search(ast.unparse(call.func)):
        return [*call.args, *(keyword.value for keyword in call.keywords)]
    names = () if "seed" in name_of(call) else ("seed", "random_state")  # set_seed(seed=...) is global
    return [keyword.value for keyword in call.keywords if keyword.arg in names]


def _operands(source: Source, node: ast.expr) -> Iterator[ast.expr]:
    """Yield the expressions that `node`, in the parsed file `source`, gets its value from.

    Those are its subexpressions, the values assigned to its name, and the return values of a function with
    that name.
    """
    if not isinstance(node, ast.Attribute | ast.Compare):
        yield from (part for part in ast.iter_child_nodes(node) if isinstance(part, ast.expr))
    for value in source.values.get(name_of(node), ()):
        if isinstance(value, ast.FunctionDef):
            yield from (
                inner.value for inner in ast.walk(value) if isinstance(inner, ast.Return) and inner.value
            )
        elif isinstance(value, ast.expr):
            targets = ast.unparse(source.around(value.lineno)[0]).partition("=")[0]
            if not isinstance(node, ast.Attribute) or f".{node.attr}" in targets:  # args.seed is not seed
                yield value


def _arguments(source: Source, node: ast.expr, calls: list[tuple[Source, ast.Call]]) -> Iterator[_Expression]:
    """If `node` names a parameter of its function, yield the arguments that `calls` pass for it.

    Each call and each yielded argument is paired with the parsed file that contains it, as `source` contains
    `node`.
    """
    if not isinstance(node, ast.Name):
        return
    function = source.scope(node.lineno)
    if not isinstance(function, ast.FunctionDef):
        return
    parameters = [parameter.arg for parameter in function.args.args if parameter.arg not in ("self", "cls")]
    classes = (outer.name for outer in source.around(node.lineno) if isinstance(outer, ast.ClassDef))
    name = next(classes, None) if function.name == "__init__" else function.name
    for caller, call in calls:
        if name_of(call) == name:
            given: list[tuple[str | None, ast.expr]] = list(zip(parameters, call.args, strict=False))
            given += [(keyword.arg, keyword.value) for keyword in call.keywords]
            yield from ((caller, value) for parameter, value in given if parameter == node.id)
