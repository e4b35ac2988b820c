"""Generates the list of pod and claim field names from the Kubernetes client's models."""

import json
import sys
import typing
from pathlib import Path
from typing import Any, Final

from kubernetes.client import models
from pydantic import BaseModel

TARGET: Final = Path(__file__).parents[1] / "backupsync" / "planner" / "kube" / "fields.json"
ROOTS: Final = (models.V1ObjectMeta, models.V1PodSpec, models.V1PersistentVolumeClaimSpec)


def fields() -> dict[str, dict[str, str]]:
    """Map each type to its fields and their types; the type is empty if it has no fields itself."""
    types: dict[str, dict[str, str]] = {}
    pending: list[type[BaseModel]] = list(ROOTS)
    while pending:
        model = pending.pop()
        if _name(model) in types:
            continue
        own_fields: dict[str, str] = {}
        types[_name(model)] = own_fields
        for attribute, field in model.model_fields.items():
            inner = _model_in(field.annotation)
            own_fields[field.serialization_alias or attribute] = "" if inner is None else _name(inner)
            if inner is not None:
                pending.append(inner)
    return {name: dict(sorted(type_fields.items())) for name, type_fields in sorted(types.items())}


def _model_in(annotation: Any) -> type[BaseModel] | None:
    """Return the model of a field, unwrapping lists and optionals."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    if typing.get_origin(annotation) is dict:
        return None
    return next(filter(None, map(_model_in, typing.get_args(annotation))), None)


def _name(model: type[BaseModel]) -> str:
    return model.__name__.removeprefix("V1")


def text() -> str:
    """Return the file's text, with one type per line."""
    lines = (f"{json.dumps(name)}: {json.dumps(type_fields)}" for name, type_fields in fields().items())
    return "{\n" + ",\n".join(lines) + "\n}\n"


if __name__ == "__main__":
    TARGET.write_text(text(), encoding="utf-8")
    sys.stdout.write(f"{TARGET}\n")
