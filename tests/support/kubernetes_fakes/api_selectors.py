"""Namespace, label and field selectors of the fake API server."""

from collections.abc import Mapping
from typing import Any

from kubernetes_fakes.api_errors import bad_request
from kubernetes_fakes.api_resources import Object, Target


class Selection:
    """The objects that a list or a watch is about. Raises Refusal for a selector that is not understood."""

    def __init__(self, target: Target, query: Mapping[str, str]) -> None:
        self._namespace = target.namespace
        self._labels = [part for part in query.get("labelSelector", "").split(",") if part]
        self._fields = [part for part in query.get("fieldSelector", "").split(",") if part]
        if any(c in part for part in self._labels for c in "( )") or not all("=" in f for f in self._fields):
            raise bad_request(f"this fake understands no such selector: {dict(query)}")

    def __contains__(self, held: Object) -> bool:
        meta = held["metadata"]
        labels = meta.get("labels") or {}
        return (
            self._namespace in ("", meta.get("namespace"))
            and all(_holds(part, labels.get(_name_in(part))) for part in self._labels)
            and all(_holds(part, _field(held, _name_in(part))) for part in self._fields)
        )


def _name_in(part: str) -> str:
    return part.lstrip("!").partition("=")[0].rstrip("!")


def _holds(part: str, value: Any) -> bool:
    """Whether `name=wanted`, `name==wanted`, `name!=wanted`, `name` or `!name` holds of a name's value."""
    name, equals, wanted = part.partition("=")
    if not equals:
        return (value is None) == part.startswith("!")
    if name.endswith("!"):
        return bool(value != wanted)
    return bool(value == wanted.removeprefix("="))


def _field(held: Object, path: str) -> Any:
    found: Any = held
    for name in path.split("."):
        found = (found or {}).get(name)
    return found
