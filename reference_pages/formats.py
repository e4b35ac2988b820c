"""Generates the reference pages for manifest, profile, trace and report from their models.

Run `python -m reference_pages.formats`. A test fails when a committed page is out of date.
"""

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Final

from pydantic import BaseModel

from backupsync import trace
from backupsync.inject.profile import Profile
from backupsync.report import model
from backupsync.runtime.markdown import markdown_table
from backupsync.spec.job import BackupSyncJob
from backupsync.trace import records

Schema = dict[str, Any]
_Row = tuple[str, str, str, str]

_BOUNDS: Final = {
    "minimum": "≥ {}",
    "exclusiveMinimum": "> {}",
    "maximum": "≤ {}",
    "exclusiveMaximum": "< {}",
    "multipleOf": "multiple of {}",
    "minLength": "{} or more characters",
    "maxLength": "at most {} characters",
    "minItems": "{} or more",
    "maxItems": "at most {}",
}
_KINDS: Final = {"integer": "whole number", "boolean": "true or false", "object": "mapping", None: "anything"}
_HEADINGS: Final = ("field", "type", "default", "description")
_COMMON_FIELDS: Final = {
    "`spec.stragglers`": (
        "mode",
        "rule",
        "replacementSeconds",
        "budget.perJob",
    )
}
"""The commonly used fields of large sections of the manifest, which its reference page lists before the
others."""
_PREFERRED_PATHS: Final = {"OptimizerSpec": "`spec.training.optimizer`"}
"""Where a model that occurs several times is described, if not at its first path."""
_MANIFEST: Final = """# The manifest

`backupsync run` and `backupsync validate` read this file. Fields are camelCase. Unknown fields are rejected
with a suggestion, and types are never converted (`"4"` and `true` are not numbers). All problems are reported
at once. Not [all features combine](features.md).
"""
_PROFILE: Final = """# The injection profile

`backupsync run --inject` reads this file; see [Test with stragglers](../advanced/test-with-stragglers.md).

In a DDP job, a step is a whole iteration. Its forward passes take one third of `stepSeconds`, and its
backward passes two thirds, which a worker saves by skipping them.
"""
_REPORT: Final = "# The report\n\n"
_TRACE: Final = "# The trace\n\n"


def pages() -> dict[str, str]:
    """Return the generated reference pages of the file formats, keyed by file name in docs/reference."""
    return {
        "manifest.md": _page(_MANIFEST, model_sections(BackupSyncJob)),
        "report.md": _page(_REPORT + str(model.__doc__), reversed(list(struct_sections(model)))),
        "profile.md": _page(_PROFILE, model_sections(Profile)),
        "trace.md": _page(_TRACE + str(trace.__doc__), struct_sections(records)),
    }


def model_sections(root: type[BaseModel]) -> Iterator[str]:
    """Yield a Markdown section on the fields of a pydantic model, and one for each nested model.

    The outermost model comes first.
    """
    schema = root.model_json_schema(by_alias=True)
    definitions = schema.get("$defs", {})
    yield from _section("The document", schema, definitions, dict(_PREFERRED_PATHS))


def struct_sections(module: ModuleType, *, defaults: bool = True) -> Iterator[str]:
    """Yield a Markdown section on the fields of each public struct in a module.

    The text comes from the docstrings of the struct and of its public base classes.
    """
    body = ast.parse(inspect.getsource(module)).body
    public = {n.name: n for n in body if isinstance(n, ast.ClassDef) and not n.name.startswith("_")}
    bases = {
        node: [public[b] for b in map(ast.unparse, node.bases) if b in public] for node in public.values()
    }
    for node in public.values():
        if any(node in others for others in bases.values()):
            continue
        tags = [keyword.value for keyword in node.keywords if keyword.arg == "tag"]
        title = ast.literal_eval(tags[0]) if tags else node.name
        rows = [row for part in (*bases[node], node) for row in _struct_rows(part)]
        if rows:
            headings, *cells = (row if defaults else (*row[:2], row[3]) for row in (_HEADINGS, *rows))
            yield f"## `{title}`\n\n{ast.get_docstring(node)}\n\n{markdown_table(headings, cells)}\n"


def _page(head: str, sections: Iterator[str]) -> str:
    banner = "<!-- Made by `python -m reference_pages.formats`; do not edit. -->\n\n"
    return banner + head.strip() + "\n\n" + "\n".join(sections)


def _section(
    path: str, schema: Schema, definitions: dict[str, Schema], described: dict[str, str]
) -> Iterator[str]:
    """Yield the sections of a model. `described` has the one path at which each model is described."""
    first_path = described.setdefault(schema["title"], path)
    if first_path != path:
        yield f"## {path}\n\nIt has the same fields as {first_path}.\n"
        return
    required = schema.get("required", [])
    rows = []
    inner = {}
    common = _COMMON_FIELDS.get(path, ())
    for name, field in schema.get("properties", {}).items():
        inner[name] = _children(field, definitions)
        if "const" in field and name == "kind" and "apiVersion" not in schema["properties"]:
            continue  # already in the heading
        if name not in common:
            rows.append(_row(name, field, definitions, required=name in required))
    if schema.get("additionalProperties") is True:
        rows.append(("any other", "anything", "", "Passed to the class as a keyword argument."))
    text = schema.get("description", "")
    if common:
        first = (_row(name, _below(schema, name, definitions), definitions) for name in common)
        text += f"\n\n{markdown_table(_HEADINGS, first)}\n\nRarely needed:"
    yield f"## {path}\n\n{text}\n\n{markdown_table(_HEADINGS, rows)}\n"
    for name, children in inner.items():
        below = name if path == "The document" else f"{path.strip('`')}.{name}"
        if len(children) > 1:
            yield from _kind_sections(below, children, definitions, described)
        elif children:
            yield from _section(f"`{below}`", children[0], definitions, described)


def _kind_sections(
    path: str, kinds: list[Schema], definitions: dict[str, Schema], described: dict[str, str]
) -> Iterator[str]:
    """Yield a section on the fields that all kinds share, and one on the other fields of each kind."""
    shared = {
        name: field
        for name, field in kinds[0]["properties"].items()
        if name != "kind" and all(name in kind["properties"] for kind in kinds)
    }
    section = {
        "title": path,
        "description": "Every kind has these fields, unless its own table describes one differently.",
        "properties": shared,
    }
    yield from _section(f"`{path}`", section, definitions, described)
    first_kinds: dict[str, str] = {}  # by a field's description, which only that kind's table has
    for kind in kinds:
        kind_name = kind["properties"]["kind"]["const"]
        own = {name: field for name, field in kind["properties"].items() if field != shared.get(name)}
        for name, field in own.items():
            first_kind = first_kinds.setdefault(field.get("description", ""), kind_name)
            if first_kind != kind_name:
                own[name] = field | {"description": f"As for `{first_kind}`."}
        title = f"`{path}`, `kind: {kind_name}`"
        yield from _section(title, kind | {"properties": own}, definitions, described)


def _row(name: str, field: Schema, definitions: dict[str, Schema], *, required: bool = False) -> _Row:
    default = "required" if required else _default(field)
    doc = field.get("description") or _resolve(field, definitions).get("description", "")
    return f"`{name}`", _type(field, definitions), default, doc


def _below(schema: Schema, path: str, definitions: dict[str, Schema]) -> Schema:
    """Return the schema of a nested field, given its dotted path."""
    for name in path.split("."):
        schema = _resolve(schema, definitions)["properties"][name]
    return schema


def _children(field: Schema, definitions: dict[str, Schema]) -> list[Schema]:
    """Return the JSON schemas of the pydantic models that a field may hold, directly or in a list."""
    if "$ref" in field:
        definition = _resolve(field, definitions)
        return [definition] if "properties" in definition else []
    parts: list[Schema] = [field[key] for key in ("items",) if key in field]
    parts += [part for key in ("allOf", "anyOf", "oneOf") for part in field.get(key, [])]
    return [child for part in parts for child in _children(part, definitions)]


def _resolve(field: Schema, definitions: dict[str, Schema]) -> Schema:
    return definitions[field["$ref"].rsplit("/", 1)[-1]] if "$ref" in field else field


def _type(field: Schema, definitions: dict[str, Schema]) -> str:
    field = _resolve(field, definitions)
    choices: list[Schema] = field.get("anyOf") or field.get("oneOf") or []
    if choices:
        parts = [_type(part, definitions) for part in choices]
        return " or ".join(dict.fromkeys(part for part in parts if part != "null"))
    if "const" in field:
        return f"`{field['const']}`"
    if "enum" in field:
        return ", ".join(f"`{value}`" for value in field["enum"])
    bounds = ", ".join(text.format(_number(field[key])) for key, text in _BOUNDS.items() if key in field)
    kind = field.get("type")
    name = _list(field["items"], definitions) if kind == "array" else _KINDS.get(kind, str(kind))
    return f"{name}, {bounds}" if bounds else name


def _list(items: Schema, definitions: dict[str, Schema]) -> str:
    item = _type(items, definitions)
    return f"list of ({item})" if "," in item else f"list of {item}"


def _default(field: Schema) -> str:
    value = field.get("default")
    if value is None:
        return "none"
    if value in ({}, []):
        return "empty"
    if isinstance(value, dict):
        return "see below"
    return f"`{str(value).lower()}`" if isinstance(value, bool) else f"`{_number(value)}`"


def _number(value: object) -> str:
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return "2^63" if value == 2**63 else str(value)


def _struct_rows(node: ast.ClassDef) -> Iterator[_Row]:
    for statement, after in zip(node.body, [*node.body[1:], None], strict=True):
        if not isinstance(statement, ast.AnnAssign):
            continue
        doc = after.value if isinstance(after, ast.Expr) else None
        description = str(doc.value) if isinstance(doc, ast.Constant) else ""
        default = f"`{ast.unparse(statement.value)}`" if statement.value else "always"
        default = re.sub(r"`[\w.]*field\(default_factory=(dict|list|set)\)`", "empty", default)
        default = default.replace("`UNSET`", "omitted")
        kind = ast.unparse(statement.annotation).replace("reasons.Reason", "str").removesuffix(" | UnsetType")
        yield f"`{ast.unparse(statement.target)}`", kind, default, description


def main(directory: Path, write: Callable[[str], object] = sys.stdout.write) -> None:
    """Write the reference pages of the file formats into `directory`, and pass each path to `write`.

    The formats are the manifest, the profile of injected stragglers, the trace and the report.
    """
    for name, text in pages().items():
        (directory / name).write_text(text, encoding="utf-8")
        write(f"{directory / name}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]) if len(sys.argv) > 1 else Path("docs/reference"))
