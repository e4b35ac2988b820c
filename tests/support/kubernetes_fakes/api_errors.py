"""The error responses of a Kubernetes API server, as `Status` objects with its wording."""

import re
from collections.abc import Iterator
from typing import Any

from documents import Object

from backupsync.planner.kube.template_validation import unknown_fields_at
from kubernetes_fakes.api_resources import Resource

MODIFIED = "the object has been modified; please apply your changes to the latest version and try again"
SPECS = {"pods": "PodSpec", "persistentvolumeclaims": "PersistentVolumeClaimSpec"}


def status(code: int, reason: str, message: str, causes: list[Object] | None = None) -> Object:
    """A Kubernetes Status of a failure; each cause has a field and a message."""
    return {
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": message,
        "reason": reason,
        "details": {"causes": causes or []},
        "code": code,
    }


class Refusal(Exception):  # noqa: N818
    """A rejected request."""

    def __init__(self, code: int, reason: str, message: str, causes: list[Object] | None = None) -> None:
        super().__init__(message)
        self.code = code
        self.body = status(code, reason, message, causes)


def not_found(resource: Resource, name: str) -> Refusal:
    return Refusal(404, "NotFound", f'{resource.full_name} "{name}" not found')


def forbidden(resource: Resource, namespace: str) -> Refusal:
    """No Role allows it."""
    text = f'{resource.full_name} is forbidden: User "operator" cannot do that in the namespace "{namespace}"'
    return Refusal(403, "Forbidden", text)


def already_exists(resource: Resource, name: str) -> Refusal:
    return Refusal(409, "AlreadyExists", f'{resource.full_name} "{name}" already exists')


def conflict(resource: Resource, name: str, why: str = "") -> Refusal:
    """Another writer was faster, or a precondition failed."""
    why = why or MODIFIED
    text = f'Operation cannot be fulfilled on {resource.full_name} "{name}": {why}'
    return Refusal(409, "Conflict", text)


def invalid(resource: Resource, name: str, field: str, why: str) -> Refusal:
    text = f'{resource.kind}.{resource.group} "{name}" is invalid: {field}: {why}'
    cause = {"reason": "FieldValueInvalid", "field": field, "message": why}
    return Refusal(422, "Invalid", text, [cause])


def bad_request(why: str) -> Refusal:
    return Refusal(400, "BadRequest", why)


def refuse_strays(resource: Resource, body: Object, unknown: set[str]) -> None:
    """Reject unknown pod or claim fields, and those with these names, like `fieldValidation=Strict`."""
    if resource.plural not in SPECS:
        return
    found = [s.path for s in unknown_fields_at("metadata", body["metadata"], "ObjectMeta")]
    found += [s.path for s in unknown_fields_at("spec", body["spec"], SPECS[resource.plural])]
    found += [path for path in _paths("", body) if re.split(r"[.\[]", path)[-1] in unknown]
    if found:
        text = ", ".join(f'unknown field "{path}"' for path in found)
        what = f'{resource.kind} in version "v1" cannot be handled as a {resource.kind}'
        raise bad_request(f"{what}: strict decoding error: {text}")


def _paths(at: str, value: Any) -> Iterator[str]:
    """Every field of a body, as an API server writes its path."""
    if isinstance(value, dict):
        for key, inside in value.items():
            path = f"{at}.{key}" if at else key
            yield path
            yield from _paths(path, inside)
    elif isinstance(value, list):
        for index, inside in enumerate(value):
            yield from _paths(f"{at}[{index}]", inside)
