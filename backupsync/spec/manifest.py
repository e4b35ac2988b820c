"""Loads a manifest file into a validated `BackupSyncJob`.

The file may contain other Kubernetes objects, such as the program's ConfigMap, so that it works with both
`kubectl apply` and `backupsync run`, which ignores them.
"""

from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync.spec.job import KIND, BackupSyncJob, NewJob
from backupsync.spec.overrides import Overrides
from backupsync.spec.retired import retired_field
from backupsync.spec.validation import DocumentError, Problem, check, read_text
from backupsync.spec.yaml_limits import YamlProblem
from backupsync.spec.yaml_loader import kubectl_warnings, load_documents

NO_OVERRIDES: Final = Overrides()


class ManifestError(DocumentError):
    """An invalid manifest; `problems` lists every error."""


def load_manifest(path: Path, changes: Overrides = NO_OVERRIDES) -> BackupSyncJob:
    """Load and validate a manifest file. Raises ManifestError."""
    return parse_manifest_file(read_text(path, ManifestError), str(path), changes).job


class ManifestFile(NamedTuple):
    """The contents of a manifest file."""

    job: BackupSyncJob
    document: dict[str, Any]
    """The job as it was written, with any overrides but without defaults."""
    others: tuple[dict[str, Any], ...]


def manifest_warnings(path: Path) -> list[str]:
    """Warn of YAML values that `kubectl` and BackupSync read differently. Raises ManifestError."""
    return list(kubectl_warnings(read_text(path, ManifestError)))


def parse_manifest(text: str, source: str = "manifest") -> BackupSyncJob:
    """Parse and validate a manifest, which errors call `source`. Raises ManifestError."""
    return parse_manifest_file(text, source).job


def parse_manifest_file(
    text: str, source: str = "manifest", changes: Overrides = NO_OVERRIDES
) -> ManifestFile:
    """Like `parse_manifest`, but apply `changes` first, and also return the other Kubernetes objects."""
    try:
        documents = load_documents(text, source)
    except YamlProblem as cause:
        raise ManifestError(source, [Problem("yaml", "", str(cause))]) from cause
    written = documents[0] if documents else None
    if len(documents) > 1:
        written = _only_job(documents, source)
    document = changes.applied(written)
    if problem := retired_field(document):
        raise ManifestError(source, [problem])  # any other error would only follow from this one
    check(document, source, NewJob, ManifestError)
    job = check_manifest(document, source)
    return ManifestFile(job, document, tuple(other for other in documents if other is not written))


def _only_job(documents: list[Any], source: str) -> Any:
    """Return the only job among Kubernetes objects. Raises ManifestError for anything else."""
    invalid = [
        Problem(f"document {number}", "", "must be a Kubernetes object: a mapping with apiVersion and kind")
        for number, document in enumerate(documents, 1)
        if not (isinstance(document, dict) and {"apiVersion", "kind"} <= document.keys())
    ]
    if invalid:
        raise ManifestError(source, invalid)
    jobs = [document for document in documents if document["kind"] == KIND]
    if len(jobs) == 1:
        return jobs[0]
    if jobs:
        remedy = f"{len(jobs)} are of kind {KIND}; put each job in its own file"
    else:
        kinds = ", ".join(str(document["kind"]) for document in documents)
        remedy = f"none of them ({kinds}) is of kind {KIND}"
    raise ManifestError(source, [Problem("documents", "", remedy)])


def check_manifest(document: Any, source: str = "manifest") -> BackupSyncJob:
    """Validate an existing job, without the checks that apply only to new ones. Raises ManifestError."""
    return check(document, source, BackupSyncJob, ManifestError)
