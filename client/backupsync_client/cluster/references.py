"""Checks the Secrets, the claims and the program's ConfigMap that a job's pods refer to."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from backupsync.planner.kube.names import claim_name
from backupsync.planner.kube.shared_claims import permission_warnings
from backupsync.spec.pods import value_at
from backupsync_client.cluster import paths
from backupsync_client.cluster.checkpoint_volume import submitted_job
from backupsync_client.cluster.connection import Connection, Object, with_retries
from backupsync_client.cluster.errors import ClusterError, Forbidden, NotFound

_SECRET = "Secret"  # noqa: S105 (the name of a kind)
_CLAIM = "PersistentVolumeClaim"
_CONFIG_MAP = "ConfigMap"
_FIELDS: Final = {
    "secretRef": (_SECRET, "name"),
    "secretKeyRef": (_SECRET, "name"),
    "secret": (_SECRET, "secretName"),
    "persistentVolumeClaim": (_CLAIM, "claimName"),
}


class Reference(NamedTuple):
    """A Secret (or one key of it), ConfigMap or PersistentVolumeClaim that a job's pods need to start."""

    kind: str
    name: str
    key: str | None = None


def references_in(template: Any) -> Iterator[Reference]:
    """Yield the Secrets and PersistentVolumeClaims that a pod template, or a list of them, requires."""
    if isinstance(template, list):
        for item in template:
            yield from references_in(item)
    if not isinstance(template, Mapping):
        return
    for field, value in template.items():
        if field in _FIELDS and isinstance(value, Mapping):
            kind, name_field = _FIELDS[field]
            name = value.get(name_field) or value.get("name")
            if name and not value.get("optional"):
                yield Reference(kind, str(name), str(value["key"]) if "key" in value else None)
        else:
            yield from references_in(value)


def references_of(job: Object) -> Iterator[Reference]:
    """Yield the Secrets and PersistentVolumeClaims that a job's pod templates require."""
    for role in ("worker", "aggregator", "shard"):
        yield from references_in(value_at(job, "spec", role, "template"))


def check_references(
    connection: Connection, job: Object, others: Sequence[Object], required: Sequence[Reference]
) -> list[str]:
    """Check that the objects which a job's pods use exist, or are among the `others` created with it.

    Raises NotFound for one in `required`. Any other only adds a warning, because it may be created later.
    """
    references = list(references_of(job))
    if config_map := value_at(job, "spec", "program", "configMap"):
        references.append(Reference(_CONFIG_MAP, config_map))
    created = {(other["kind"], (other.get("metadata") or {}).get("name")) for other in others}
    created.add((_CLAIM, claim_name(job["metadata"]["name"])))
    namespace = job["metadata"]["namespace"]
    errors = []
    warnings = []
    for reference in dict.fromkeys(references):
        if (reference.kind, reference.name) in created:
            continue
        what = f"{reference.kind} {reference.name} in namespace {namespace}"
        try:
            document = find_object(connection, namespace, reference.kind, reference.name)
        except ClusterError as error:
            if reference in required:
                why = "you may not read it" if isinstance(error, Forbidden) else str(error)
                warnings.append(f"{what}: was not checked: {why}")
            continue
        problem = _problem(reference, document, namespace)
        if problem and reference in required:
            errors.append(f"{what}: {problem}")
        elif problem:
            warnings.append(f"the pods will wait for {what}: {problem}")
        elif document and reference in required and (mode := _exclusive_mode(document)):
            warnings.append(
                f"{what}: is {mode}, so pods on several nodes cannot share it; if pods do not start, use a "
                "claim that is ReadOnlyMany or ReadWriteMany"
            )
    if errors:
        raise NotFound("\n".join(errors))
    return warnings


def claim_warnings(job: Object) -> list[str]:
    """Return warnings about pods that write both to one of the user's volumes and to a new one."""
    return [warning.message for warning in permission_warnings(submitted_job(job))]


def find_object(connection: Connection, namespace: str, kind: str, name: str) -> Object | None:
    """Return an object of a core kind, such as a Secret, or None if it does not exist."""
    path = paths.core(namespace, f"{kind.lower()}s", name)
    return with_retries(partial(connection.find, path, f"{kind} {name}"))


def _problem(reference: Reference, document: Object | None, namespace: str) -> str:
    if document is None and reference.kind == _SECRET:
        arguments = f"{reference.name} -n {namespace} --from-literal {reference.key or 'KEY'}=VALUE"
        return f"not found; create it with `kubectl create secret generic {arguments}`"
    if document is None and reference.kind == _CONFIG_MAP:
        return (
            f"not found; create it with `kubectl create configmap {reference.name} -n {namespace} "
            "--from-file FILE`, or submit the job without spec.program.configMap to upload the code"
        )
    if document is None or (reference.kind == _CLAIM and "deletionTimestamp" in document["metadata"]):
        return f"not found; create it, or name one that `kubectl get pvc -n {namespace}` lists"
    keys = sorted(document.get("data") or ())
    if reference.key is not None and reference.key not in keys:
        return f"has no key {reference.key}; add it, or use one of its keys: {', '.join(keys) or 'none'}"
    return ""


def _exclusive_mode(document: Object) -> str:
    modes = (document.get("spec") or {}).get("accessModes") or ()
    return "" if any(mode.endswith("Many") for mode in modes) else " and ".join(modes)
