"""Packs the user's program into a ConfigMap and mounts it in the worker pods."""

import base64
import copy
from collections.abc import Container
from pathlib import Path
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import ADDED_ANNOTATION
from backupsync.runtime.file_status import is_dir, is_file
from backupsync.runtime.import_path import program_directory_of
from backupsync.spec import ProgramSpec
from backupsync.spec.pods import has_program_volume, program_mount_in, value_at

MAX_BYTES: Final = 1024 * 1024
"""The API server's size limit for a ConfigMap, in bytes."""
MANAGER: Final = "backupsync-cli"
"""The managed-by label's value on a ConfigMap or Secret, which shows that `submit` created it."""


def find_program(manifest: Path, program: ProgramSpec) -> Path | None:
    """Return the file or package next to the manifest that `spec.program` names, if it exists."""
    folder = program_directory_of(manifest)
    if program.script is not None:
        script = folder / program.script
        inside = is_file(script) and script.resolve().is_relative_to(folder.resolve())
        return script if inside else None
    head = (program.entrypoint or program.module or "").partition(":")[0].partition(".")[0]
    for path in (folder / head, folder / f"{head}.py"):
        if (is_dir(path) and any(path.glob("**/*.py"))) or is_file(path):
            return path
    return None


def config_map(job: str, namespace: str, files: dict[str, bytes]) -> dict[str, Any]:
    """Build the ConfigMap that holds a job's uploaded code. It is named after the job, as `JOB-program`."""
    text: dict[str, str] = {}
    binary: dict[str, str] = {}
    for path, key in keys_of(files).items():
        try:
            text[key] = files[path].decode("utf-8")
        except UnicodeDecodeError:
            binary[key] = base64.b64encode(files[path]).decode("ascii")
    labels = {
        "app.kubernetes.io/name": "backupsync",
        "app.kubernetes.io/part-of": "backupsync",
        "app.kubernetes.io/component": "program",
        names.MANAGED_BY_LABEL: MANAGER,
        names.JOB_LABEL: job,
    }
    document: dict[str, Any] = {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": names.program_name(job), "namespace": namespace, "labels": labels},
        "data": text,
    }
    if binary:
        document["binaryData"] = binary
    return document


def keys_of(files: dict[str, bytes]) -> dict[str, str]:
    """Map each path to a unique ConfigMap key. Keys allow only a few characters, and no slash."""
    keys: dict[str, str] = {}
    for path in files:
        plain = "".join(c if c.isascii() and (c.isalnum() or c in "-._") else "_" for c in path)
        key = plain
        number = 1
        while key in keys.values():
            number += 1
            key = f"{plain}.{number}"
        keys[path] = key
    return keys


def mounts_program(template: dict[str, Any] | None) -> bool:
    """Whether a worker template provides the program itself, by a mount at /program or a custom image."""
    return "image" in _worker(template) or program_mount_in(template) is not None


def with_program(
    job: dict[str, Any], files: dict[str, bytes], executables: Container[str] = ()
) -> dict[str, Any]:
    """Return a copy of the manifest whose workers mount the ConfigMap of `files` at /program."""
    name = job["metadata"]["name"]
    check_volume_name(job)
    worker = copy.deepcopy(job["spec"].get("worker") or {})
    template = ensure_field(worker, "template", {})
    container = worker_container(template)
    mount = {"name": names.PROGRAM_VOLUME, "mountPath": names.PROGRAM_DIRECTORY, "readOnly": True}
    ensure_field(container, "volumeMounts", []).append(mount)
    items = []
    for path, key in keys_of(files).items():
        item: dict[str, Any] = {"key": key, "path": path}
        if path in executables:
            item["mode"] = 0o755
        items.append(item)
    volume = {"name": names.PROGRAM_VOLUME, "configMap": {"name": names.program_name(name), "items": items}}
    ensure_field(template["spec"], "volumes", []).append(volume)
    return job | {"spec": job["spec"] | {"worker": worker}}


def check_volume_name(job: dict[str, Any]) -> None:
    """Raise BackupSyncError if the worker template uses the volume name reserved for uploaded code."""
    if has_program_volume(value_at(job, "spec", "worker", "template")):
        raise BackupSyncError(
            f"spec.worker.template.spec.volumes: the name {names.PROGRAM_VOLUME!r} is reserved for the "
            "uploaded program; rename that volume, or mount the program yourself and pass --no-program"
        )


def worker_container(template: dict[str, Any]) -> dict[str, Any]:
    """Return the container `worker` of a template, after adding it if necessary."""
    if not _worker(template):
        spec = ensure_field(template, "spec", {})
        containers = ensure_field(spec, "containers", [])
        if containers:  # lets the operator warn that one of them may have been meant as the worker
            metadata = ensure_field(template, "metadata", {})
            annotations = ensure_field(metadata, "annotations", {})
            annotations[ADDED_ANNOTATION] = "worker"
        containers.append({"name": "worker"})
    return _worker(template)


def ensure_field(parent: dict[str, Any], key: str, empty: Any) -> Any:
    """Return `parent[key]` for editing, as a copy since a YAML alias may share it; by default `empty`."""
    parent[key] = copy.copy(parent.get(key) or empty)
    return parent[key]


def _worker(template: dict[str, Any] | None) -> dict[str, Any]:
    containers = ((template or {}).get("spec") or {}).get("containers") or []
    workers = (c for c in containers if isinstance(c, dict) and c.get("name") == "worker")
    return next(workers, {})
