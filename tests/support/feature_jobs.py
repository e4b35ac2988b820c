"""Manifests with any combination of features, for tests of the table and of the advice."""

from typing import Any

from documents import job_document
from hypothesis import strategies as st
from pydantic import ValidationError

from backupsync.spec.job import NewJob
from backupsync.spec.overrides import Override, Overrides

EIGHT_GPUS = {"spec": {"containers": [{"name": "worker", "resources": {"limits": {"nvidia.com/gpu": 8}}}]}}
VALUES: dict[str, list[Any]] = {
    "aggregation.mode": ["Sync", "Async"],
    "aggregation.backupWorkers": [1, 2],
    "aggregation.localSteps": [1, 8],
    "aggregation.localState": ["Reset"],
    "aggregation.outerOptimizer": [{"lr": 1}],
    "aggregation.shards": [1, 2, "Auto"],
    "aggregation.mirrorShards": [True, False],
    "aggregation.adaptiveWait": [True, False],
    "aggregation.overlapForward": [True, False],
    "aggregation.choose": ["Recommend", "Adapt"],
    "aggregation.droppedBatches": ["Discard", "Requeue"],
    "aggregation.wire.compression": ["None", "Int8"],
    "aggregation.wire.dtype": ["float64"],
    "worker.template": [EIGHT_GPUS],
    "worker.processes": [1, 2, "Auto"],
    "training.batchSize": [2, 16, 100, 65536],
    "training.accumulate": [2, 3],
    "training.minBatchSize": [16],
    "training.scaling": ["Linear", "Adaptive"],
}
"""By field, the values that `valid_documents` tries."""


def document_with(settings: dict[str, Any]) -> dict[str, Any]:
    """Return a manifest with these fields, which is valid unless they conflict."""
    spec: dict[str, Any] = {"program": {"script": "train.py"}, "aggregation": {"workers": 4}, "training": {}}
    if "program.ddp" not in settings:
        spec["training"] = {"iterations": 100, "batchSize": 48, "optimizer": {"lr": 0.1}}
    return changed(job_document({}, spec), settings)


def changed(document: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a manifest with the changes, as `--set` applies them."""
    return Overrides(tuple(Override.of(path, value) for path, value in changes.items())).applied(document)


def is_valid(document: dict[str, Any]) -> bool:
    try:
        NewJob.model_validate(document)
    except ValidationError:
        return False
    return True


@st.composite
def valid_documents(draw: st.DrawFn) -> dict[str, Any]:
    """Draw a kind of job, and add random fields to it, except those that validation refuses."""
    document = document_with(draw(st.sampled_from([{}, {}, {"program.ddp": True}])))
    for path in draw(st.permutations(list(VALUES))):
        value = draw(st.none() | st.sampled_from(VALUES[path]))
        if value is not None and is_valid(candidate := changed(document, {path: value})):
            document = candidate
    return document
