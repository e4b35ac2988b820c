"""Make the CRD: `python charts/crd.py`.

The fields of `spec` come from the model in `backupsync/spec`, with their descriptions, bounds and defaults.
What only an API server knows comes from `crd-frame.yaml`: columns, rules over several fields, the status.
"""

from pathlib import Path
from typing import Any, Final

import yaml

from backupsync.spec import BackupSyncJob

HERE: Final = Path(__file__).parent
FRAME: Final = HERE / "crd-frame.yaml"
CRD: Final = HERE / "backupsync" / "files" / "crd.yaml"
_MADE: Final = (
    "# Made by `python charts/crd.py` from backupsync/spec and charts/crd-frame.yaml; do not edit.\n"
)
_AS_THEY_ARE: Final = (
    "type", "enum", "pattern", "minimum", "maximum", "multipleOf", "minLength", "maxLength", "minItems",
    "maxItems", "required", "x-kubernetes-int-or-string",
)  # fmt: skip

Schema = dict[str, Any]


def text() -> str:
    """Return the CRD as the chart holds it."""
    crd = yaml.safe_load(FRAME.read_text(encoding="utf-8"))
    top = crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]
    model = BackupSyncJob.model_json_schema(by_alias=True)
    top["spec"] = _structural(model["properties"]["spec"], model["$defs"], top["spec"])
    return _MADE + yaml.dump(crd, Dumper=_Readable, sort_keys=False, allow_unicode=True, width=100)


def _structural(told: Schema, definitions: Schema, framed: Schema) -> Schema:
    """Return a field as an API server takes it (no references, no unions), with what the frame adds."""
    told = _resolved(told, definitions)
    made: Schema = {"description": " ".join(told["description"].split())} if "description" in told else {}
    made |= {key: told[key] for key in _AS_THEY_ARE if key in told} | _bounds(told)
    if (default := told.get("default")) is not None:
        made["default"] = {} if isinstance(default, dict) else default  # its fields bring their own
    made |= framed
    spelt_out = "properties" in framed and "properties" not in told  # templates: any mapping to the model
    if told.get("additionalProperties") is True and not spelt_out:
        made["x-kubernetes-preserve-unknown-fields"] = True
    if "items" in told:
        made["items"] = _structural(told["items"], definitions, framed.get("items", {}))
    if "properties" in told:
        inside = made.pop("properties", {})
        if unknown := inside.keys() - told["properties"].keys():
            raise SystemExit(f"{FRAME}: {sorted(unknown)} are no fields of {told['title']}: take them out")
        made["properties"] = {
            name: _structural(field, definitions, inside.get(name, {}))
            for name, field in told["properties"].items()
        }
    return made


def _resolved(told: Schema, definitions: Schema) -> Schema:
    told = dict(told)
    if "anyOf" in told:
        (one,) = (part for part in told.pop("anyOf") if part.get("type") != "null")
        told = one | told
    return definitions[told["$ref"].rpartition("/")[2]] | told if "$ref" in told else told


def _bounds(told: Schema) -> Schema:
    """Exclusive bounds as OpenAPI 3.0 says them; an integer without an upper one has 64 bits."""
    made: Schema = {}
    for end in ("minimum", "maximum"):
        exclusive = f"exclusive{end.title()}"
        if told.get(exclusive) not in (None, 2**63):
            made |= {end: told[exclusive], exclusive: True}
    if told.get("type") == "integer" and "maximum" not in told | made:
        made["format"] = "int64"
    return made


class _Readable(yaml.SafeDumper):
    """Folds long texts, and writes no anchors."""

    def ignore_aliases(self, _: Any) -> bool:
        return True

    def represent_scalar(self, tag: str, value: str, style: str | None = None) -> yaml.ScalarNode:
        if value in ("y", "Y", "n", "N"):  # truth values to Kubernetes' parser
            style = '"'
        return super().represent_scalar(tag, value, ">" if len(value) > 70 else style)


if __name__ == "__main__":
    CRD.write_text(text(), encoding="utf-8")
