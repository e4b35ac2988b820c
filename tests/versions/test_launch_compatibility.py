"""A job keeps its images when the operator is upgraded, so older images must understand new launches."""

import typing
from pathlib import Path

import pytest
from kubernetes_fakes.pod_rendering import environment, render
from pydantic import BaseModel

from backupsync.launch_config import AggregatorLaunch, WorkerLaunch
from backupsync.lifecycle.types import ReplicaId
from backupsync.spec import BackupSyncJob

KNOWN = set((Path(__file__).parent / "data" / "fields-1.txt").read_text().split())
"""Fields of `spec` in the CRD of 04bab85."""
FREE = ("program.args", "training.optimizer", "training.schedule")
"""Fields that also hold keys defined by the program or by torch."""
SPEC = {
    "stragglers": {"rule": "BreakEven", "replacementSeconds": 45},
    "training": {
        "iterations": 10,
        "batchSize": 8,
        "optimizer": {"name": "SGD", "lr": 0.1, "foreach": None, "groups": [{"match": ["a"], "lr": 0.2}]},
        "schedule": {"name": "StepLR", "step_size": 3},
    },
}


def paths(value, at=""):
    """Every field below a mapping; of lists, those of their items."""
    for item in value if isinstance(value, list) else []:
        yield from paths(item, at)
    for key, item in value.items() if isinstance(value, dict) else []:
        yield f"{at}{key}"
        yield from paths(item, f"{at}{key}.")


@pytest.mark.parametrize(("role", "launch"), [("worker", WorkerLaunch), ("aggregator", AggregatorLaunch)])
def test_pods_get_no_field_that_their_images_do_not_know(role, launch):
    spec = environment(render(ReplicaId(role, 0, 1), SPEC), launch).manifest["spec"]
    reported = {path for path in paths(spec) if not path.startswith(FREE)}
    assert reported
    assert reported <= KNOWN
    assert "name" not in spec["training"]["optimizer"]["groups"][0]
    assert spec["training"]["optimizer"]["foreach"] is None, "torch's own names stay as they are"


def test_only_the_aggregator_needs_an_image_that_knows_every_seconds():
    spec = {"checkpoint": {"everySeconds": 600}}
    worker = environment(render(ReplicaId("worker", 0, 1), spec), WorkerLaunch)
    assert "everySeconds" not in worker.manifest["spec"]["checkpoint"]
    aggregator = environment(render(ReplicaId("aggregator", 0, 1), spec), AggregatorLaunch)
    checkpoint = BackupSyncJob.model_validate(aggregator.manifest).spec.checkpoint
    assert (checkpoint.every_seconds, checkpoint.every_iterations) == (600, None)


@pytest.mark.parametrize(("field", "value"), [("keepEverySeconds", 3600), ("resumeIteration", 0)])
def test_an_older_aggregator_gets_a_checkpoint_field_to_refuse_and_a_worker_does_not(field, value):
    spec = {"checkpoint": {field: value}}
    assert f"checkpoint.{field}" not in KNOWN
    worker = environment(render(ReplicaId("worker", 0, 1), spec), WorkerLaunch)
    assert field not in worker.manifest["spec"]["checkpoint"]
    aggregator = environment(render(ReplicaId("aggregator", 0, 1), spec), AggregatorLaunch)
    assert aggregator.manifest["spec"]["checkpoint"][field] == value


def models(model, seen):
    """The model and all nested models."""
    seen.append(model)
    for field in model.model_fields.values():
        for one in (field.annotation, *typing.get_args(field.annotation)):
            for inner in (one, *typing.get_args(one)):
                if isinstance(inner, type) and issubclass(inner, BaseModel) and inner not in seen:
                    models(inner, seen)
    return seen


def test_a_null_field_equals_a_missing_one():
    """Otherwise omitting the field would change its meaning."""
    fields = [(m, name, field) for m in models(BackupSyncJob, []) for name, field in m.model_fields.items()]
    assert len(fields) > 100
    nullable = [entry for entry in fields if type(None) in typing.get_args(entry[2].annotation)]
    assert not [(model, name) for model, name, field in nullable if field.default is not None]
