"""Classes as their source describes them, for the reference pages: signatures as they are written there."""

import ast
from collections.abc import Collection, Iterator
from itertools import pairwise


def methods(source: str, kind: str, names: Collection[str] | None = None) -> Iterator[str]:
    """Yield a section for every public method and property of class `kind`, or for those in `names`."""
    for method in _class(source, kind).body:
        if not isinstance(method, ast.FunctionDef):
            continue
        public = not method.name.startswith("_") or method.name == "__init__"
        if method.name in names if names is not None else public:
            yield f"### `{_signature(method, kind)}`\n\n{ast.get_docstring(method)}\n"


def function(source: str, name: str) -> str:
    """Return the section of a function of the module."""
    [node] = [n for n in ast.parse(source).body if isinstance(n, ast.FunctionDef) and n.name == name]
    return f"## `{_signature(node, name)}`\n\n{ast.get_docstring(node)}\n"


def fields(source: str, kind: str) -> Iterator[str]:
    """Yield a table of the fields of class `kind`, each with the words below it."""
    yield "| field | type | what |\n|---|---|---|\n"
    for field, words in pairwise(_class(source, kind).body):
        if isinstance(field, ast.AnnAssign) and isinstance(words, ast.Expr):
            assert isinstance(words.value, ast.Constant)
            text = " ".join(str(words.value.value).split())
            yield f"| `{ast.unparse(field.target)}` | {ast.unparse(field.annotation)} | {text} |\n"


def about(source: str, kind: str) -> str:
    """Return what class `kind` says of itself."""
    return ast.get_docstring(_class(source, kind)) or ""


def _class(source: str, kind: str) -> ast.ClassDef:
    [node] = [n for n in ast.parse(source).body if isinstance(n, ast.ClassDef) and n.name == kind]
    return node


def _signature(method: ast.FunctionDef, kind: str) -> str:
    if any(
        isinstance(decorator, ast.Name) and decorator.id == "property" for decorator in method.decorator_list
    ):
        return method.name
    method.args.args = [argument for argument in method.args.args if argument.arg != "self"]
    if method.name == "__init__":
        return f"{kind}({ast.unparse(method.args)})"
    returns = f" -> {ast.unparse(method.returns)}" if method.returns else ""
    return f"{method.name}({ast.unparse(method.args)}){returns}".removesuffix(" -> None")
