"""Generates docs/reference/api.md from the CRD: `python charts/api_page.py`.

The page covers names, columns, subresources, validation rules and `status`; `spec` has its own page.
"""

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import yaml

from backupsync.runtime.markdown import markdown_table

ROOT: Final = Path(__file__).parents[1]
CRD: Final = ROOT / "charts" / "backupsync" / "files" / "crd.yaml"
FRAME: Final = ROOT / "charts" / "crd-frame.yaml"
PAGE: Final = ROOT / "docs" / "reference" / "api.md"
_TITLE: Final = """# The BackupSyncJob API

The fields of `spec` are described in [the manifest](manifest.md), and are the same locally and on a cluster;
`kubectl explain bsj.spec --recursive` shows them, too. This page covers the Kubernetes-specific parts."""
_RULES: Final = """## What the API server refuses

The API server checks the types and bounds of [the manifest](manifest.md), [which features
combine](features.md), [which fields can be
edited](../advanced/kubernetes.md#what-can-be-changed-while-it-runs), and that a job has [enough workers for
the threshold rule](threshold-rule.md#guards-of-this-rule). It also enforces these rules."""
_KINDS: Final = {"integer": "whole number", "boolean": "true or false", "string": "text"}

Schema = dict[str, Any]


def page(crd: Schema) -> str:
    """Return the text of the page."""
    (version,) = crd["spec"]["versions"]
    schema = version["schema"]["openAPIV3Schema"]
    sections = [
        "<!-- Made by `python charts/api_page.py` from charts/backupsync/files/crd.yaml; do not edit. -->",
        _TITLE,
        _names(crd, version),
        "## Columns of `kubectl get`",
        _columns(version),
        _RULES,
        markdown_table(("field", "message"), _other_rules(schema)),
        *_sections("status", schema["properties"]["status"]),
    ]
    return "\n\n".join(sections) + "\n"


def _names(crd: Schema, version: Schema) -> str:
    names = crd["spec"]["names"]
    group = crd["spec"]["group"]
    scale = version["subresources"]["scale"]
    rows = {
        "apiVersion": f"`{group}/{version['name']}`",
        "kind": f"`{names['kind']}`",
        "names for kubectl": ", ".join(f"`{n}`" for n in (names["plural"], *names["shortNames"])),
        "category": ", ".join(f"`{c}` (`kubectl get {c}`)" for c in names["categories"]),
        "scope": crd["spec"]["scope"].lower(),
        "`/status`": "written only by the operator",
        "`/scale`": f"`{scale['specReplicasPath']}` (desired), `{scale['statusReplicasPath']}` (current)",
    }
    return markdown_table(("", ""), rows.items())


def _columns(version: Schema) -> str:
    rows = []
    for column in version["additionalPrinterColumns"]:
        wide = " Only with `-o wide`." if column.get("priority") else ""
        rows.append((column["name"], f"`{column['jsonPath']}`", column["description"] + wide))
    return markdown_table(("column", "source", "description"), rows)


def _other_rules(schema: Schema) -> list[tuple[str, str]]:
    """Return a table row for each handwritten rule. Other pages describe the generated ones."""
    (frame,) = yaml.safe_load(FRAME.read_text(encoding="utf-8"))["spec"]["versions"]
    handwritten = {message for _, message in _rules(frame["schema"]["openAPIV3Schema"], "")}
    return [(field, message) for field, message in _rules(schema, "") if message in handwritten]


def _rules(schema: Schema, path: str) -> Iterator[tuple[str, str]]:
    """Yield a table row for every validation rule of a schema that is not about edits, recursively."""
    for rule in schema.get("x-kubernetes-validations", []):
        if "oldSelf" in rule["rule"]:
            continue
        where = (path + rule.get("fieldPath", "")).lstrip(".")
        yield f"`{where}`" if where else "", rule["message"]
    for name, inside in schema.get("properties", {}).items():
        yield from _rules(inside, f"{path}.{name}")
    if "items" in schema:
        yield from _rules(schema["items"], f"{path}[]")


def _sections(path: str, schema: Schema) -> Iterator[str]:
    """Yield a section for an object and for each nested object."""
    inner = []
    rows = []
    for name, field in schema["properties"].items():
        items = field.get("items", field)
        if "properties" in items:
            inner.append((f"{path}.{name}" + ("[]" if items is not field else ""), items))
        rows.append((f"`{name}`", _type(field), field["description"]))
    yield f"## `{path}`\n\n{schema['description']}"
    yield markdown_table(("field", "type", "description"), rows)
    for below, field in inner:
        yield from _sections(below, field)


def _type(field: Schema) -> str:
    if "enum" in field:
        return ", ".join(f"`{value}`" for value in field["enum"])
    if "x-kubernetes-int-or-string" in field:
        return "whole number or `Auto`"
    if field["type"] == "array":
        return f"list, at most {field['maxItems']}" if "maxItems" in field else "list"
    if field.get("format") == "date-time":
        return "time"
    return _KINDS.get(field["type"], "mapping" if field["type"] == "object" else field["type"])


def main(say: Callable[[str], object] = sys.stdout.write) -> None:
    """Write the page."""
    PAGE.write_text(page(yaml.safe_load(CRD.read_text(encoding="utf-8"))), encoding="utf-8")
    say(f"{PAGE}\n")


if __name__ == "__main__":
    main()
