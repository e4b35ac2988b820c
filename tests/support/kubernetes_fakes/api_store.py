"""The fake API server's storage: resource versions, preconditions, generations and cascading deletion.

It has no schemas, admission or finalizers, and only the validation that our patches can trigger.
"""

import base64
import copy
import uuid
from bisect import bisect_right
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from documents import merged

from kubernetes_fakes.api_errors import already_exists, bad_request, conflict, invalid, not_found
from kubernetes_fakes.api_resources import RESOURCES, Key, Object

CONDITIONAL = frozenset({"leases", "backupsyncjobs"})
"""Kinds whose updates must name a resource version."""


class Change(NamedTuple):
    """One entry of the history that watches replay."""

    version: int
    key: Key
    old: Object | None
    new: Object
    deleted: bool = False


class ApiStore:
    """All objects and their change history."""

    def __init__(self, uid: Callable[[str], str] = lambda _: str(uuid.uuid4())) -> None:
        self.objects: dict[Key, Object] = {}
        """Never changed in place: each change puts another object here."""
        self.version = 0
        self.oldest = 0
        """The history up to this version is compacted."""
        self.changed: Callable[[], None] = lambda: None
        """Called after every change."""
        self._uid = uid
        self._history: list[Change] = []

    # ---- client requests

    def get(self, key: Key) -> Object:
        """Return an object. Raises Refusal."""
        found = self.objects.get(key)
        if found is None:
            raise not_found(RESOURCES[key[0]], key[2])
        return found

    def create(self, key: Key, body: Object, *, dry_run: bool = False) -> Object:
        """Create an object. Raises Refusal."""
        plural, namespace, name = key
        resource = RESOURCES[plural]
        meta = body.get("metadata") or {}
        if not name:
            raise invalid(resource, "", "metadata.name", "Required value: name or generateName is required")
        if meta.get("namespace", namespace) != namespace:
            raise bad_request("the namespace of the provided object does not match that of the request")
        if meta.get("resourceVersion"):
            raise bad_request("resourceVersion should not be set on objects to be created")
        if key in self.objects:
            raise already_exists(resource, name)
        body = copy.deepcopy(body)
        if "status" in resource.subresources:
            body.pop("status", None)
        if plural == "pods":
            body["status"] = {"phase": "Pending"}
        given = {"uid": self._uid(name), "creationTimestamp": _time(), "generation": 1}
        body["metadata"] = {**meta, **given}
        _check(key, body)
        if dry_run:
            return _complete(key, body)
        made = self._commit(key, body, None)
        if self._is_orphan(made):  # created for a job that was deleted meanwhile
            self.remove(key)
        return made

    def replace(self, key: Key, body: Object, sub: str = "") -> Object:
        """Replace an object or its status. Raises Refusal."""
        if key[0] in CONDITIONAL and not body["metadata"].get("resourceVersion"):
            why = "Invalid value: 0x0: must be specified for an update"
            raise invalid(RESOURCES[key[0]], key[2], "metadata.resourceVersion", why)
        return self._update(key, body, body, sub)

    def patch(self, key: Key, patch: Object, sub: str = "") -> Object:
        """Apply a JSON merge patch to an object or its status. Raises Refusal."""
        return self._update(key, merged(self.get(key), patch), patch, sub)

    def delete(self, key: Key, options: Object) -> Object:
        """Delete an object (a pod gracefully) and its orphaned dependents. Raises Refusal."""
        old = self.get(key)
        wanted, uid = (options.get("preconditions") or {}).get("uid"), old["metadata"]["uid"]
        if wanted not in (None, uid):
            why = f"Precondition failed: UID in precondition: {wanted}, UID in object meta: {uid}"
            raise conflict(RESOURCES[key[0]], key[2], why)
        left = self._take_leave(key, options.get("gracePeriodSeconds", 30))
        return left if key[0] == "pods" else {"kind": "Status", "apiVersion": "v1", "status": "Success"}

    # ---- changes by other actors

    def place(self, key: Key, body: Object) -> Object:
        """Create or replace an object with its status; uid, time and generation may be given."""
        return self._commit(key, copy.deepcopy(body), self.objects.get(key))

    def remove(self, key: Key, *, unseen: bool = False) -> None:
        """Remove an object and its dependents at once; with `unseen`, no watch is notified."""
        self._drop(key, lambda child: self.remove(child, unseen=unseen), unseen=unseen)

    def since(self, version: int) -> list[Change]:
        """The changes after `version`, oldest first."""
        return self._history[bisect_right(self._history, version, key=lambda change: change.version) :]

    def forget(self) -> None:
        """Forget the history, as by compaction."""
        self._history.clear()
        self.oldest = self.version

    # ---- implementation

    def _update(self, key: Key, wanted: Object, message: Object, sub: str) -> Object:
        old = self.get(key)
        meta = message.get("metadata") or {}
        for field in ("resourceVersion", "uid"):
            if meta.get(field) not in (None, old["metadata"].get(field)):
                raise conflict(RESOURCES[key[0]], key[2])
        if sub == "status":
            wanted = _with_status(old, wanted)
        elif "status" in RESOURCES[key[0]].subresources:
            wanted = _with_status(wanted, old)
        _check(key, wanted)
        kept = {k: old["metadata"][k] for k in ("uid", "creationTimestamp", "generation")}
        return self._commit(key, {**wanted, "metadata": {**wanted["metadata"], **kept}}, old)

    def _commit(self, key: Key, body: Object, old: Object | None) -> Object:
        before = old["metadata"] if old else {"uid": "", "creationTimestamp": "", "generation": 0}
        given = body["metadata"]
        changed = old is None or body.get("spec") != old.get("spec")
        reported = given.get("generation", before["generation"])
        meta = {
            **given,
            "uid": given.get("uid") or before["uid"] or self._uid(key[2]),
            "creationTimestamp": given.get("creationTimestamp") or before["creationTimestamp"] or _time(),
            "generation": before["generation"] + changed if reported == before["generation"] else reported,
        }
        stored = _complete(key, {**body, "metadata": meta})
        if old is not None and _still(stored) == _still(old):
            return old
        version = self.version + 1
        stored["metadata"]["resourceVersion"] = str(version)
        self.objects[key] = stored
        self._note(Change(version, key, old, stored))
        return stored

    def _take_leave(self, key: Key, grace: int) -> Object:
        """Delete like the API server, and its dependents like the garbage collector."""
        old = self.objects[key]
        ended = old.get("status", {}).get("phase") in ("Succeeded", "Failed")
        if key[0] == "pods" and not ended and grace > 0:
            if "deletionTimestamp" in old["metadata"]:
                return old
            reported = {"deletionTimestamp": _time(grace), "deletionGracePeriodSeconds": grace}
            return self._commit(key, {**old, "metadata": {**old["metadata"], **reported}}, old)
        self._drop(key, lambda child: self._take_leave(child, 30))
        return old

    def _drop(self, key: Key, orphaned: Callable[[Key], object], *, unseen: bool = False) -> None:
        """Remove an object, and delete the dependents that have no other owner."""
        old = self.objects.pop(key)
        last = {**old, "metadata": {**old["metadata"], "resourceVersion": str(self.version + 1)}}
        self._note(Change(self.version + 1, key, old, last, deleted=True), unseen=unseen)
        owned = [child for child, held in self.objects.items() if old["metadata"]["uid"] in _owners(held)]
        for child in owned:
            if child in self.objects and self._is_orphan(self.objects[child]):
                orphaned(child)

    def _is_orphan(self, held: Object) -> bool:
        owners = _owners(held)
        return bool(owners) and owners.isdisjoint(o["metadata"]["uid"] for o in self.objects.values())

    def _note(self, change: Change, *, unseen: bool = False) -> None:
        self.version = change.version
        if not unseen:
            self._history.append(change)
        self.changed()


def _owners(held: Object) -> set[str]:
    return {owner["uid"] for owner in held["metadata"].get("ownerReferences") or []}


def _check(key: Key, body: Object) -> None:
    """Refuse a PodDisruptionBudget with both minAvailable and maxUnavailable."""
    spec = body.get("spec") or {}
    if key[0] == "poddisruptionbudgets" and {"minAvailable", "maxUnavailable"} <= spec.keys():
        why = "Invalid value: minAvailable and maxUnavailable cannot be both set"
        raise invalid(RESOURCES[key[0]], key[2], "spec", why)


def _with_status(body: Object, other: Object) -> Object:
    """`body` with the status of `other`, or without a status if that has none."""
    kept = {field: value for field, value in body.items() if field != "status"}
    return {**kept, **({"status": other["status"]} if "status" in other else {})}


def _complete(key: Key, body: Object) -> Object:
    plural, namespace, name = key
    resource = RESOURCES[plural]
    place = {"namespace": namespace} if namespace else {}
    made = {"apiVersion": resource.api_version, "kind": resource.kind, **body}
    made["metadata"] = {**body["metadata"], "name": name, **place}
    if "stringData" in made:
        plain = made.pop("stringData").items()
        coded = {k: base64.b64encode(v.encode()).decode() for k, v in plain}
        made["data"] = {**made.get("data", {}), **coded}
    return made


def _still(body: Object) -> Object:
    return {**body, "metadata": {k: v for k, v in body["metadata"].items() if k != "resourceVersion"}}


def _time(seconds_from_now: float = 0) -> str:
    return (datetime.now(UTC) + timedelta(seconds=seconds_from_now)).strftime("%Y-%m-%dT%H:%M:%SZ")
