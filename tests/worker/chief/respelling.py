"""Rewrites a script without changing what plain Python does with it."""

import ast
import builtins
import symtable

HELPERS = "moved_helpers"


def rename_variables(text):
    """Give variables, parameters and functions meaningless names, unless other code may refer to them."""
    tree = ast.parse(text)
    bound, kept = set(), {"main", *dir(builtins)}
    for node in ast.walk(tree):
        match node:
            case ast.Name(name, ast.Store()) | ast.arg(name) | ast.FunctionDef(name):
                bound.add(name)
            case ast.alias(name, alias):
                kept.add(alias or name)
            case ast.keyword(name) | ast.ExceptHandler(_, name):
                kept.add(name)
            case ast.Constant(str(name)) if name in ("labels", name.title()):  # a column, or a namedtuple
                kept.add(name)
            case ast.Global(names) | ast.Nonlocal(names):
                kept.update(names)
            case ast.ClassDef():
                kept.update(name for member in node.body for name in _interface(member))
    new = {name: f"v{number}" for number, name in enumerate(sorted(bound - kept))}
    for node in ast.walk(tree):
        if field := {ast.Name: "id", ast.arg: "arg", ast.FunctionDef: "name"}.get(type(node)):
            setattr(node, field, new.get(getattr(node, field), getattr(node, field)))
    return ast.unparse(tree)


def _interface(member):
    if isinstance(member, ast.FunctionDef):  # a framework may pass its arguments by name
        return [member.name, *(one.arg for one in member.args.args)]
    return [node.id for node in ast.walk(member) if isinstance(node, ast.Name)]


def move_helpers(text):
    """Return the script without its functions, and a module that has them."""
    body = ast.parse(text).body
    imports = [node for node in body if isinstance(node, ast.Import | ast.ImportFrom)]
    symbols = symtable.symtable(text, "script", "exec").get_symbols()
    variables = {one.get_name() for one in symbols if one.is_assigned()}
    script, helpers = [], [ast.unparse(node) for node in imports]
    for node in body:
        if not _is_movable(node):
            script.append(ast.unparse(node))
            continue
        scopes = symtable.symtable(ast.unparse(node), "helper", "exec").get_children()
        (scope,) = (one for one in scopes if one.get_name() == node.name)  # Python 3.14 adds `__annotate__`
        outer = variables & _globals(scope)
        for part in ast.walk(node):
            if isinstance(part, ast.Name) and part.id in outer:
                part.id = f"script.{part.id}"
        helpers.append(ast.unparse(node))
        script.append(f"import {HELPERS}; {HELPERS}.script = sys.modules[__name__]")
        script.append(f"from {HELPERS} import {node.name}")
    start = "import os, sys; sys.path.insert(0, os.path.dirname(__file__))"
    return "\n".join([start, *script]), "\n".join(helpers)


def _is_movable(node):
    return (
        isinstance(node, ast.FunctionDef)
        and not node.decorator_list
        and all(isinstance(default, ast.Constant) for default in node.args.defaults)
        and not any(isinstance(part, ast.Global) for part in ast.walk(node))
    )


def _globals(scope):
    own = {one.get_name() for one in scope.get_symbols() if one.is_global()}
    return own.union(*map(_globals, scope.get_children()))
