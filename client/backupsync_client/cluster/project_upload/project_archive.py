"""Packs a project: as the files of a ConfigMap, as an archive in a ConfigMap, or as an archive to upload."""

import gzip
import hashlib
import io
import json
import tarfile
from typing import Any, Final, NamedTuple

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync_client.cluster.project_upload.program_configmap import (
    MAX_BYTES,
    check_volume_name,
    config_map,
    with_program,
)
from backupsync_client.cluster.project_upload.project_scan import Project, ProjectFile

_APPLY_BYTES: Final = 255 * 1024
"""Client-side `kubectl apply` copies an object into an annotation, which holds 256 KiB."""
_MAX_ITEMS: Final = 200
"""More files go into an archive, because each item of a ConfigMap is listed in every pod."""
_PATH_LENGTH_LIMIT: Final = 248
"""A ConfigMap's key has at most 253 characters, and `keys_of` may append a number."""
_FAST_COMPRESSION_BYTES: Final = 16 * MAX_BYTES
"""A larger project gets the fastest gzip level, as it would hardly fit into a ConfigMap at any."""


class PackedProject(NamedTuple):
    """A job's manifest, with its code either in a ConfigMap or in an archive that must be uploaded."""

    job: dict[str, Any]
    config_map: dict[str, Any] | None = None
    archive: bytes | None = None


def pack_project(job: dict[str, Any], project: Project) -> PackedProject:
    """Pack a project, and return it with a manifest that refers to it. Raises BackupSyncError.

    In order of preference, it becomes the keys of a ConfigMap, an archive in one, or an archive to upload.
    """
    name = job["metadata"]["name"]
    namespace = job["metadata"]["namespace"]
    check_volume_name(job)
    job = _with_archive(job, None)  # a manifest that was read from a cluster may name an earlier archive
    archive = build_archive(project)
    reference = {"sha256": hashlib.sha256(archive).hexdigest()}
    choices = []
    if _fits_items(project) and not _builds_a_package(job):
        files = {file.path: _read(file) for file in project.files}
        mounted = with_program(job, files, {file.path for file in project.files if file.executable})
        choices.append(PackedProject(mounted, config_map(name, namespace, files)))
    if len(archive) <= MAX_BYTES:
        unpacking = _with_archive(job, reference | {"configMap": names.program_name(name)})
        choices.append(PackedProject(unpacking, config_map(name, namespace, {names.ARCHIVE_KEY: archive})))
    if not choices:
        return PackedProject(_with_archive(job, reference), archive=archive)
    return next((choice for choice in choices if fits_client_side_apply(choice.config_map)), choices[0])


def fits_manifest(project: Project) -> bool:
    """Whether a project fits into a ConfigMap, so that `--dry-run` can print it."""
    return _fits_items(project) or len(build_archive(project, MAX_BYTES)) <= MAX_BYTES


def fits_client_side_apply(document: dict[str, Any] | None) -> bool:
    """Whether `kubectl apply` accepts an object without `--server-side`."""
    text = json.dumps(document)
    escaped = sum(map(text.count, "<>&"))  # kubectl writes each of these as \u00XX, which is 5 bytes longer
    return len(text) + 5 * escaped <= _APPLY_BYTES


def build_archive(project: Project, limit: int | None = None) -> bytes:
    """Pack a project as a reproducible tar.gz. Packing stops early once it exceeds `limit` bytes."""
    buffer = io.BytesIO()
    level = 6 if project.size < _FAST_COMPRESSION_BYTES else 1
    with (
        gzip.GzipFile(fileobj=buffer, mode="wb", compresslevel=level, mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w", encoding="utf-8") as archive,
    ):
        for path in sorted(project.empty_directories):
            member = tarfile.TarInfo(path)
            member.type = tarfile.DIRTYPE
            member.mode = 0o755
            archive.addfile(member)
        for file in sorted(project.files, key=lambda file: file.path):
            content = _read(file)
            member = tarfile.TarInfo(file.path)
            member.size = len(content)
            member.mode = 0o755 if file.executable else 0o644
            archive.addfile(member, io.BytesIO(content))
            if limit is not None and buffer.tell() > limit:
                break
    return buffer.getvalue()


def _fits_items(project: Project) -> bool:
    paths = [file.path for file in project.files]
    has_valid_paths = all(
        path.isprintable() and len(path) < _PATH_LENGTH_LIMIT and not path.startswith("..") for path in paths
    )
    has_few_files = len(paths) <= _MAX_ITEMS
    return has_valid_paths and has_few_files and project.size <= MAX_BYTES and not project.empty_directories


def _builds_a_package(job: dict[str, Any]) -> bool:
    """Whether pip must build a local package, for which it cannot write into a ConfigMap volume."""
    requirements = job["spec"]["program"].get("requirements") or ()
    return any(
        requirement.startswith(".") and not requirement.endswith(".whl") for requirement in requirements
    )


def _with_archive(job: dict[str, Any], reference: dict[str, str] | None) -> dict[str, Any]:
    program = {key: value for key, value in job["spec"]["program"].items() if key != "archive"}
    if reference:
        program["archive"] = reference
    return job | {"spec": job["spec"] | {"program": program}}


def _read(file: ProjectFile) -> bytes:
    try:
        return file.source.read_bytes()
    except OSError as error:
        raise BackupSyncError(
            f"{file.source}: cannot be read: {error.strerror}; make it readable, or pass --exclude"
        ) from error
