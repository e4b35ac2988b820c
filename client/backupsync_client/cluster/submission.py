"""Submits a job: validates the manifest, packs the program, and creates the objects on the cluster."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from msgspec import Struct, structs

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import checkpoint_location, resume_problem, sharing_problem
from backupsync.planner.kube.cluster_backend import expected_job
from backupsync.planner.kube.template_validation import (
    check_fields,
    gpu_warnings,
    template_problems,
    template_warnings,
)
from backupsync.spec import BackupSyncJob, ManifestError
from backupsync.spec.manifest import NO_OVERRIDES, parse_manifest_file
from backupsync.spec.overrides import Overrides
from backupsync.spec.pods import value_at
from backupsync.spec.validation import read_text
from backupsync_client.cluster import job_secret, paths
from backupsync_client.cluster.checkpoint_volume import owned_by
from backupsync_client.cluster.connection import (
    APPLY_PATCH,
    FIELD_MANAGER,
    MERGE_PATCH,
    Connection,
    Object,
    with_retries,
)
from backupsync_client.cluster.deletion import request_deletion
from backupsync_client.cluster.errors import ClusterError, Conflict, Invalid, NotFound, Unreachable
from backupsync_client.cluster.project_upload import program_configmap
from backupsync_client.cluster.project_upload.project_archive import PackedProject, pack_project
from backupsync_client.cluster.project_upload.project_scan import Project
from backupsync_client.cluster.project_upload.project_selection import (
    Selection,
    brings_its_program,
    select_project,
)
from backupsync_client.cluster.project_upload.upload import UploadProgress, check_permissions, upload
from backupsync_client.cluster.secret_values import move_secret_values
from backupsync_client.cluster.types import job_of
from backupsync_client.job_types import Job

_MAX_NAMED_FILES = 5
_CREATE: Final = (("fieldManager", FIELD_MANAGER), ("fieldValidation", "Strict"))
_DRY_RUN: Final = (*_CREATE, ("dryRun", "All"))


class Submission(Struct, frozen=True, kw_only=True):
    """A validated job with its packed code, ready to be created on the cluster."""

    job: dict[str, Any]
    """The user's manifest with its overrides and namespace, and a reference to any uploaded code."""
    program: dict[str, Any] | None = None
    """The ConfigMap with the job's code, or None if no code is uploaded in a ConfigMap."""
    others: tuple[dict[str, Any], ...]
    """The other Kubernetes objects in the manifest file, which are applied before the job."""
    program_source: str
    note: str = ""
    """Warnings, such as a possibly misspelt field or a model that will not outlive its pod."""
    archive: bytes | None = None
    """The tar.gz of the job's code, if it is too large for a ConfigMap."""
    remarks: tuple[str, ...] = ()
    """What the user is told before the job is sent, such as the files that are left out."""
    secret_data: dict[str, str] = {}
    """The `data` of the job's Secret, which is created only if there is any."""

    @property
    def name(self) -> str:
        """Name of the job."""
        return str(self.job["metadata"]["name"])


def read_submission(
    manifest: Path,
    namespace: str | None,
    default_namespace: str,
    program: Path | None = None,
    pack: bool = True,
    changes: Overrides = NO_OVERRIDES,
    text: str | None = None,
    project: Project | None = None,
    secret_variables: Collection[str] = (),
) -> Submission:
    """Read a manifest, apply `changes` and pack the program. Raises BackupSyncError listing every problem.

    `program` is the file or directory to pack, by default the one that `spec.program` names. `project`
    replaces it. If `pack` is false, nothing is packed unless `program` or `project` is given.

    `text` replaces the content of the manifest file. `namespace` must not contradict the manifest's, and
    `default_namespace` applies if neither is set. `secret_variables` names those of the worker's variables
    whose values belong into the job's Secret.
    """
    text = read_text(manifest, ManifestError) if text is None else text
    checked, document, others = parse_manifest_file(text, str(manifest), changes)
    manifest_namespace = checked.metadata.namespace
    if namespace is not None and manifest_namespace is not None and manifest_namespace != namespace:
        raise BackupSyncError(
            f"{manifest}: metadata.namespace is {manifest_namespace}, but --namespace is {namespace}; "
            "remove one of them"
        )
    target = namespace or manifest_namespace or default_namespace
    document = document | {"metadata": document["metadata"] | {"namespace": target}}
    invalid, warnings = check_fields(checked)
    warnings += [*gpu_warnings(checked), *(warning.message for warning in template_warnings(checked))]
    if problems := [*template_problems(checked), *invalid]:
        raise ManifestError(str(manifest), problems)
    document, secret_data = move_secret_values(document, secret_variables)
    others = tuple(other for other in others if not job_secret.is_printed_secret(other, document))
    expected = expected_job(checked)
    if problem := sharing_problem(expected) or resume_problem(expected):
        raise BackupSyncError(f"{manifest}: {problem}")
    place = checkpoint_location(expected, "UID")
    if not place.durable:
        warnings.append(place.message)
    without_code = Submission(
        job=document,
        others=others,
        program_source=_where_expected(checked, pack),
        note="; ".join(warnings),
        secret_data=secret_data,
    )
    selection = Selection(program=program, work_tree=False)
    if project is None and (pack or program):
        project = select_project(manifest, checked, selection)
    if project is None:
        return without_code
    result = pack_project(document, project)
    name = names.program_name(checked.metadata.name)
    if result.config_map is not None and _contains(others, "ConfigMap", name):
        raise BackupSyncError(
            f"{manifest}: contains a ConfigMap {name}, but `submit` needs that name to upload the program; "
            f"set spec.program.configMap to {name}, or pass --no-program"
        )
    return structs.replace(
        without_code,
        job=result.job,
        program=result.config_map,
        archive=result.archive,
        program_source=_describe(project, result),
        remarks=project.omissions,
    )


def _describe(project: Project, packed: PackedProject) -> str:
    more = len(project.files) - _MAX_NAMED_FILES
    shown = ", ".join(file.path for file in project.files[:_MAX_NAMED_FILES])
    if more > 0:
        shown += f" and {more} more"
    place = f"in ConfigMap {packed.config_map['metadata']['name']}" if packed.config_map else "on a volume"
    return f"{shown} ({project.size:,} bytes) {place}"


def _contains(objects: Sequence[Object], kind: str, name: str) -> bool:
    return any(other["kind"] == kind and value_at(other, "metadata", "name") == name for other in objects)


def _where_expected(job: BackupSyncJob, pack: bool) -> str:
    """Say where the workers will find a program that is not uploaded; `--no-program` clears `pack`."""
    program = job.spec.program
    if program.config_map:
        return f"the files in ConfigMap {program.config_map}; nothing is uploaded"
    if program.archive and program.archive.config_map:
        return f"the archive in ConfigMap {program.archive.config_map}"
    if brings_its_program(job) or not pack:
        return "not uploaded; it is expected in the worker's image or in a volume of its template"
    return (
        f"not uploaded; it is expected in the worker's image, because {program.target or program.entrypoint} "
        "is not next to the manifest"
    )


def with_stored_values(connection: Connection, submission: Submission) -> Submission:
    """Return the submission with the values that it takes over from an earlier job's Secret."""
    name = names.variables_name(submission.name)
    if _contains(submission.others, "Secret", name):
        return submission  # the manifest's file has its own
    data = job_secret.complete_data(connection, submission.job, submission.secret_data)
    return structs.replace(submission, secret_data=data)


def check_on_server(connection: Connection, submission: Submission) -> bool:
    """Validate a job with a dry run, and return False if it is valid but its name is taken."""
    namespace = str(submission.job["metadata"]["namespace"])
    what = f"job {submission.name} in namespace {namespace}"
    if submission.archive is not None:
        check_permissions(connection, namespace, submission.name)
    if submission.secret_data:
        job_secret.check_secret(connection, submission.job, submission.secret_data)
    try:
        connection.request("POST", paths.jobs(namespace), what, query=_DRY_RUN, body=submission.job)
    except Conflict:
        return False
    return True


def send(connection: Connection, submission: Submission, progress: UploadProgress | None = None) -> Job:
    """Create a job with its code, its Secret and its other objects. Raises Conflict if it exists."""
    submission = with_stored_values(connection, submission)
    namespace = str(submission.job["metadata"]["namespace"])
    what = f"job {submission.name} in namespace {namespace}"
    if not check_on_server(connection, submission):
        raise Conflict(
            f"{what}: already exists; pass --resume to continue it, pass --replace to start over and keep "
            "its files, choose another metadata.name (--name), or delete it first (`backupsync delete "
            f"{submission.name} --cluster -n {namespace}`)"
        )
    for document in submission.others:
        with_retries(partial(_apply, connection, document, namespace))
    if submission.archive is not None:
        created = _create_job(connection, submission, what)
        return job_of(upload(connection, created, submission.archive, progress))
    packed = submission.program
    if packed is None:
        return job_of(_create_job(connection, submission, what))
    with_retries(partial(_create_config_map, connection, packed))
    try:
        created = _create_job(connection, submission, what)
    except Unreachable:
        raise  # the job may have been created anyway, and then needs its program
    except ClusterError:
        _delete_config_map(connection, packed["metadata"])
        raise
    with_retries(partial(_set_owner, connection, packed, created))
    return job_of(created)


def _create_job(connection: Connection, submission: Submission, what: str) -> Object:
    """Create the job and its Secret, or neither, and return the job."""
    job = submission.job
    namespace = job["metadata"]["namespace"]
    if not submission.secret_data:
        return _create(connection, job, paths.jobs(namespace), what)
    job_secret.delete_earlier_secret(connection, job, submission.secret_data)
    created = _create(connection, job, paths.jobs(namespace), what)
    # The Secret comes second, so that it never exists without its owner. Pods wait for it.
    secret = job_secret.secret_of(job, submission.secret_data)
    secret["metadata"] |= owned_by(created)
    try:
        _create(connection, secret, paths.core(namespace, "secrets"), f"Secret {secret['metadata']['name']}")
    except BaseException:
        with suppress(ClusterError):
            request_deletion(connection.within(namespace), job_of(created))
        raise
    return created


def _create(connection: Connection, document: Object, path: str, what: str) -> Object:
    """Create an object whose name was just free, so that a conflict on a retry means success."""
    tries = 0

    def create() -> Object:
        nonlocal tries
        tries += 1
        try:
            return connection.request("POST", path, what, query=_CREATE, body=document)
        except Conflict:
            if tries == 1:
                raise
            # An earlier try created it, but the response was lost.
            return connection.request("GET", f"{path}/{document['metadata']['name']}", what)

    return with_retries(create)


def _apply(connection: Connection, document: dict[str, Any], namespace: str) -> Object:
    version = str(document.get("apiVersion"))
    kind = str(document.get("kind"))
    name = str((document.get("metadata") or {}).get("name"))
    what = f"{kind} {name}"
    resources = (connection.find(paths.discovery(version), what) or {}).get("resources") or []
    resource = next((r for r in resources if r["kind"] == kind and "/" not in r["name"]), None)
    if resource is None:
        raise Invalid(f"{what}: this cluster has no resource {kind} in {version}")
    target_namespace = (
        str(document["metadata"].get("namespace") or namespace) if resource["namespaced"] else None
    )
    path = paths.of_kind(version, resource["name"], target_namespace, name)
    query = (("fieldManager", FIELD_MANAGER), ("force", "true"))
    return connection.request("PATCH", path, what, query=query, body=document, content_type=APPLY_PATCH)


def _create_config_map(connection: Connection, config_map: Object) -> None:
    """Create the program's ConfigMap, first deleting one left by an older job with the same name."""
    meta = config_map["metadata"]
    what = f"ConfigMap {meta['name']}"
    if existing := connection.find(_path(meta), what):
        if value_at(existing, "metadata", "labels", names.MANAGED_BY_LABEL) != program_configmap.MANAGER:
            raise Conflict(
                f"{what}: exists in namespace {meta['namespace']} but was not created by `submit`; rename "
                "it, name it in spec.program.configMap, or pass --no-program"
            )
        # An updated one might still be garbage-collected with its owner.
        _delete_config_map(connection, existing["metadata"])
    path = paths.core(meta["namespace"], "configmaps")
    connection.request("POST", path, what, query=_CREATE, body=config_map)


def _delete_config_map(connection: Connection, meta: Object) -> None:
    body = {"preconditions": {"uid": meta["uid"]}} if "uid" in meta else {}
    with suppress(NotFound):
        connection.request("DELETE", _path(meta), f"ConfigMap {meta['name']}", body=body)


def _set_owner(connection: Connection, config_map: Object, job: Object) -> None:
    body = {"metadata": owned_by(job)}
    what = f"ConfigMap {config_map['metadata']['name']}"
    connection.request("PATCH", _path(config_map["metadata"]), what, body=body, content_type=MERGE_PATCH)


def _path(meta: Object) -> str:
    return paths.core(meta["namespace"], "configmaps", meta["name"])
