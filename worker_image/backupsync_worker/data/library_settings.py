"""Finds the variables of installed packages that the program assigns, such as PIL's `MAX_IMAGE_PIXELS`.

The assignments are taken from the program's source. A package's other variables may describe the state of
one process, so they must not be copied to another.
"""

import ast
import functools
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

from backupsync.runtime.inherited_attributes import is_plain
from backupsync_worker.tensors.references import attributes_of, is_library


def assigned_library_variables() -> dict[ModuleType | type, dict[str, Any]]:
    """Return the plain values of the library variables that the program assigns, by module or class."""
    namespaces = map(attributes_of, list(sys.modules.values()))
    files = {namespace["__file__"] for namespace in namespaces if not is_library(namespace)}
    variables: dict[ModuleType | type, dict[str, Any]] = {}
    for path in sorted({path for file in files for path in _assigned_paths(file)}):
        owner_path, _, name = path.rpartition(".")
        owner = _library_owner(owner_path)
        if owner is not None and name in vars(owner) and is_plain(vars(owner)[name]):
            variables.setdefault(owner, {})[name] = vars(owner)[name]
    return variables


@functools.cache
def _assigned_paths(file: str) -> frozenset[str]:
    try:
        nodes = list(ast.walk(ast.parse(Path(file).read_bytes())))
    except (OSError, SyntaxError, ValueError, RecursionError):  # such as a compiled module
        return frozenset()
    imports = [pair for node in nodes for pair in _imported_names(node)]
    paths = set()
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            root, _, attributes = ast.unparse(node).partition(".")
            paths |= {f"{full_name}.{attributes}" for name, full_name in imports if name == root}
    return frozenset(paths)


def _imported_names(node: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield each name that an import statement defines, with the full name that it stands for."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            package, _, _ = alias.name.partition(".")
            yield (alias.asname, alias.name) if alias.asname else (package, package)
    elif isinstance(node, ast.ImportFrom) and not node.level:
        for alias in node.names:
            yield alias.asname or alias.name, f"{node.module}.{alias.name}"


def _library_owner(path: str) -> ModuleType | type | None:
    owner: Any = sys.modules.get(path)
    parent_path, _, name = path.rpartition(".")
    if owner is None and parent_path and (parent := _library_owner(parent_path)) is not None:
        owner = vars(parent).get(name)
    module = sys.modules.get(owner.__module__) if issubclass(type(owner), type) else owner
    if not issubclass(type(module), ModuleType) or module is sys or not is_library(attributes_of(module)):
        return None
    found: ModuleType | type = owner
    return found
