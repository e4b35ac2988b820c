"""The Secret in which `submit` stores a job's secret values."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from backupsync.planner.kube import names
from backupsync.spec.pods import value_at
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection, Object, with_retries
from backupsync_client.cluster.errors import Conflict, Forbidden, NotFound
from backupsync_client.cluster.project_upload.program_configmap import MANAGER
from backupsync_client.cluster.references import find_object, references_of


def secret_of(job: Object, data: Mapping[str, str] | None = None) -> Object:
    """Return a job's Secret, with `data` in base64 if that is given."""
    name = job["metadata"]["name"]
    metadata = {
        "name": names.variables_name(name),
        "namespace": job["metadata"]["namespace"],
        "labels": {names.MANAGED_BY_LABEL: MANAGER, names.JOB_LABEL: name},
    }
    secret: Object = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}
    return secret if data is None else secret | {"data": dict(data)}


def is_printed_secret(document: Object, job: Object) -> bool:
    """Whether an object in a job's manifest file is its Secret as `--dry-run` prints it, without values."""
    is_empty = not (document.get("data") or document.get("stringData"))
    has_name = value_at(document, "metadata", "name") == names.variables_name(job["metadata"]["name"])
    return document["kind"] == "Secret" and has_name and is_empty and _is_from_submit(document)


def complete_data(connection: Connection, job: Object, data: Mapping[str, str]) -> dict[str, str]:
    """Return `data` with the values that the job takes from the Secret of an earlier job with its name.

    A manifest that was read from a cluster refers to them, and they are deleted with that job. Raises
    NotFound if one is missing. A Secret that the user has created is left to the user.
    """
    name = names.variables_name(job["metadata"]["name"])
    references = (each for each in references_of(job) if (each.kind, each.name) == ("Secret", name))
    missing = sorted({reference.key for reference in references if reference.key} - data.keys())
    if not missing:
        return dict(data)
    earlier = find_object(connection, job["metadata"]["namespace"], "Secret", name)
    if earlier is not None and not _is_from_submit(earlier):
        return dict(data)
    stored = (earlier or {}).get("data") or {}
    if absent := [key for key in missing if key not in stored]:
        raise NotFound(
            f"Secret {name}: has no value for {', '.join(absent)}, to which the manifest refers; pass "
            f"--env {absent[0]}=VALUE, or submit the original manifest"
        )
    return {key: stored[key] for key in missing} | dict(data)


def check_secret(connection: Connection, job: Object, data: Mapping[str, str]) -> Object | None:
    """Raise a ClusterError if the job's Secret cannot be created. Return an earlier job's, if it exists."""
    namespace = job["metadata"]["namespace"]
    name = names.variables_name(job["metadata"]["name"])
    what = f"Secret {name} in namespace {namespace}"
    create = partial(connection.request, "POST", paths.core(namespace, "secrets"), what)
    try:
        with_retries(partial(create, query=(("dryRun", "All"),), body=secret_of(job, data)))
    except Forbidden as error:
        raise Forbidden(
            f"{error}\nThat Secret would hold {', '.join(data)}. Without it, ask for a Secret with your "
            "variables, pass --secret NAME instead of --env, and write ${VARIABLE} in place of a "
            "requirement's password. A value that is not secret can go into `env` in spec.worker.template"
        ) from error
    except Conflict:
        earlier = find_object(connection, namespace, "Secret", name)
        if earlier is not None and not _is_from_submit(earlier):
            raise Conflict(
                f"{what}: exists but was not created by `submit`; delete it, or pass another --name"
            ) from None
        return earlier
    return None


def delete_earlier_secret(connection: Connection, job: Object, data: Mapping[str, str]) -> None:
    """Delete the Secret of an earlier job with this name, which the garbage collector may not have done."""
    if earlier := check_secret(connection, job, data):
        meta = earlier["metadata"]
        path = paths.core(job["metadata"]["namespace"], "secrets", meta["name"])
        body = {"preconditions": {"uid": meta["uid"]}}
        with suppress(NotFound):
            with_retries(partial(connection.request, "DELETE", path, f"Secret {meta['name']}", body=body))


def _is_from_submit(secret: Object) -> bool:
    return bool(value_at(secret, "metadata", "labels", names.MANAGED_BY_LABEL) == MANAGER)
