"""Generates the CRD: `python charts/crd.py`.

The fields of `spec` come from the models in `backupsync/spec`, and most of `status` from
`backupsync/protocol/status_fields.py`. `crd-frame.yaml` adds printer columns, validation rules and the rest,
and `crd_rules.py` the rules that are generated.
"""

import ast
import inspect
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import yaml
from msgspec import inspect as types

from backupsync.protocol.status_fields import (
    Aggregator,
    AppliedRule,
    JobTime,
    Member,
    Progress,
    Shard,
    Workers,
)
from backupsync.spec import BackupSyncJob, defaults
from charts import crd_rules

HERE: Final = Path(__file__).parent
FRAME: Final = HERE / "crd-frame.yaml"
CRD: Final = HERE / "backupsync" / "files" / "crd.yaml"
_HEADER: Final = (
    "# Made by `python charts/crd.py` from backupsync/spec and charts/crd-frame.yaml; do not edit.\n"
)
_COPIED_KEYS: Final = (
    "type", "enum", "pattern", "minimum", "maximum", "multipleOf", "minLength", "maxLength", "minItems",
    "maxItems", "required", "x-kubernetes-int-or-string",
)  # fmt: skip
_STATUS_TYPES: Final = {
    types.BoolType: {"type": "boolean"},
    types.IntType: {"type": "integer", "format": "int64"},
    types.FloatType: {"type": "number"},
    types.StrType: {"type": "string", "maxLength": 1024},
    types.EnumType: {"type": "string", "maxLength": 1024},
    types.DateTimeType: {"type": "string", "format": "date-time"},
    types.DictType: {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
    types.StructType: {"type": "object"},
    types.VarTupleType: {"type": "array", "maxItems": 16, "x-kubernetes-list-type": "atomic"},
}

Schema = dict[str, Any]


def text() -> str:
    """Return the text of the chart's CRD file."""
    crd = yaml.safe_load(FRAME.read_text(encoding="utf-8"))
    root = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    top = root["properties"]
    model = BackupSyncJob.model_json_schema(by_alias=True)
    top["spec"] = _structural(model["properties"]["spec"], model["$defs"], top["spec"])
    crd_rules.complete(root)
    status = top["status"]["properties"]
    status["defaults"]["properties"] = {
        rule.path: _recorded(top["spec"], rule.path) for rule in defaults.RULES
    }
    objects = {
        "workers": Workers,
        "aggregator": Aggregator,
        "progress": Progress,
        "jobTime": JobTime,
        "stragglerRule": AppliedRule,
    }
    for name, kind in objects.items():
        status[name] = _status_schema(types.type_info(kind), kind.__doc__, status[name])
    for name, item in (("ranks", Member), ("shards", Shard)):
        status[name]["items"] = _status_schema(types.type_info(item), item.__doc__, status[name]["items"])
    return _HEADER + yaml.dump(crd, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=100)


def _recorded(spec: Schema, path: str) -> Schema:
    """Return the schema of a field's entry in `status.defaults`."""
    field = spec
    for name in path.split("."):
        field = field["properties"][name]
    kept = {key: field[key] for key in ("type", "x-kubernetes-int-or-string") if key in field}
    length = {"maxLength": 32} if kept.get("type") == "string" else {}
    return {"description": f"The default of spec.{path}."} | kept | length


def _status_schema(kind: types.Type, description: str | None, frame: Schema) -> Schema:
    """Return the schema of a status field, with the frame's overrides."""
    if isinstance(kind, types.UnionType):
        (kind,) = (member for member in kind.types if not isinstance(member, types.NoneType))
    schema = {"description": description} | _STATUS_TYPES[type(kind)] | frame
    if isinstance(kind, types.VarTupleType):
        schema["items"] = _status_schema(kind.item_type, description, {})
    if isinstance(kind, types.StructType):
        docs = _field_docs(kind.cls)
        inner = dict(frame.get("properties", {}))
        schema["properties"] = {
            f.encode_name: _status_schema(f.type, docs.get(f.name), inner.pop(f.encode_name, {}))
            for f in kind.fields
        } | inner
    return {key: value for key, value in schema.items() if value is not None}


def _field_docs(kind: type) -> dict[str, str]:
    """Return the docstrings of a struct's fields, including inherited ones."""
    names = {base.__name__ for base in kind.__mro__}
    return {
        field.target.id: " ".join(doc.value.value.split())
        for node in ast.parse(inspect.getsource(inspect.getmodule(kind))).body
        if isinstance(node, ast.ClassDef) and node.name in names
        for field, doc in pairwise(node.body)
        if isinstance(field, ast.AnnAssign) and isinstance(doc, ast.Expr)
    }


def _structural(source: Schema, definitions: Schema, frame: Schema) -> Schema:
    """Return the structural schema (no references or unions) of a spec field, with the frame's additions."""
    source = _resolved(source, definitions)
    schema: Schema = (
        {"description": " ".join(source["description"].split())} if "description" in source else {}
    )
    schema |= {key: source[key] for key in _COPIED_KEYS if key in source} | _bounds(source)
    if (default := source.get("default")) is not None:
        schema["default"] = {} if isinstance(default, dict) else default  # its fields have their own
    schema |= frame
    explicit = "properties" in frame and "properties" not in source  # templates are plain mappings
    if source.get("additionalProperties") is True and not explicit:
        schema["x-kubernetes-preserve-unknown-fields"] = True
    if "items" in source:
        schema["items"] = _structural(source["items"], definitions, frame.get("items", {}))
    if "properties" in source:
        inside = schema.pop("properties", {})
        if unknown := inside.keys() - source["properties"].keys():
            raise SystemExit(f"{FRAME}: {sorted(unknown)} are not fields of {source['title']}; remove them")
        schema["properties"] = {
            name: _structural(field, definitions, inside.get(name, {}))
            for name, field in source["properties"].items()
        }
    return schema


def _resolved(source: Schema, definitions: Schema) -> Schema:
    source = dict(source)
    if "anyOf" in source:
        (not_null,) = (part for part in source.pop("anyOf") if part.get("type") != "null")
        source = not_null | source
    return definitions[source["$ref"].rpartition("/")[2]] | source if "$ref" in source else source


def _bounds(source: Schema) -> Schema:
    """Convert exclusive bounds to OpenAPI 3.0; an integer without a maximum is an int64."""
    schema: Schema = {}
    for end in ("minimum", "maximum"):
        exclusive = f"exclusive{end.title()}"
        if source.get(exclusive) not in (None, 2**63):
            schema |= {end: source[exclusive], exclusive: True}
    if source.get("type") == "integer" and "maximum" not in source | schema:
        schema["format"] = "int64"
    return schema


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that folds long strings and writes no anchors."""

    def ignore_aliases(self, _: Any) -> bool:
        return True

    def represent_scalar(self, tag: str, value: str, style: str | None = None) -> yaml.ScalarNode:
        if value in ("y", "Y", "n", "N"):  # booleans for the Kubernetes YAML parser
            style = '"'
        return super().represent_scalar(tag, value, ">" if len(value) > 70 else style)


if __name__ == "__main__":
    CRD.write_text(text(), encoding="utf-8")
