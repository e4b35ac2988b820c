"""When the aggregator estimates the job's memory, and how the estimate outlives it."""

from types import SimpleNamespace

import pytest
from documents import job_document

from backupsync.analysis.memory_needs import MemoryNeeds
from backupsync.protocol.wire.messages import TensorEntry, Welcome
from backupsync.protocol.wire.schema import Schema
from backupsync.runtime.termination_message import VARIABLE
from backupsync.spec import BackupSyncJob
from backupsync_aggregator.memory_reporter import MESSAGE_SECONDS, MemoryReporter

MODEL_MEBIBYTES = 1024
LARGE = Schema((TensorEntry("w", "float32", (MODEL_MEBIBYTES << 18,), "trainable"),))
TRAINING = {"iterations": 1, "batchSize": 1, "optimizer": {"name": "AdamW", "lr": 0.1}}


@pytest.fixture(autouse=True)
def termination_log(tmp_path, monkeypatch):
    file = tmp_path / "termination-log"
    file.touch()
    monkeypatch.setenv(VARIABLE, str(file))
    return file


def reporter_for(schema=LARGE, shards="Auto", **sections) -> MemoryReporter:
    spec = {"aggregation": {"workers": 2, "backupWorkers": 1, "shards": shards}, "training": TRAINING}
    job = BackupSyncJob.model_validate(job_document({}, spec | sections))
    reporter = MemoryReporter(job, shards_on_cluster=shards == "Auto")
    reporter.on_schema(schema)
    return reporter


@pytest.mark.parametrize(("shards", "on_a_cluster"), [(None, 0), ("Auto", 3)])
def test_the_termination_message_has_the_estimate_until_the_status_has_been_polled(
    termination_log, shards, on_a_cluster
):
    reporter = reporter_for(shards=shards)
    reporter.refresh(LARGE, 3, now=1000.0)
    assert MemoryNeeds.parse(termination_log.read_text()) == reporter.needs
    assert reporter.needs.shards == on_a_cluster

    reporter.refresh(LARGE, 3, now=1000.0 + MESSAGE_SECONDS)
    assert not termination_log.read_text()


@pytest.mark.parametrize(("parameters", "is_tiny"), [(2, True), (2_000_000, True), (4_000_000, False)])
@pytest.mark.parametrize("shards", [None, "Auto"])
def test_a_model_that_fits_the_default_request_is_tiny(termination_log, parameters, is_tiny, shards):
    schema = Schema((TensorEntry("w", "float32", (parameters,), "trainable"),))
    assert reporter_for(schema, shards).needs.is_tiny is is_tiny
    assert bool(termination_log.read_text()) is not is_tiny


def test_an_aggregator_has_the_estimate_before_it_receives_any_weights(start, join, termination_log):
    aggregator = start()
    worker = join(aggregator, joined=False, entries=(TensorEntry("w", "float32", (10**7,), "trainable"),))
    worker.prove()
    assert worker.expect(Welcome).send_initial

    left_behind = MemoryNeeds.parse(termination_log.read_text())
    status = aggregator.until_status(lambda status: status.memory_needs is not None, "the estimate")
    assert left_behind == status.memory_needs


def test_another_worker_adds_a_gradient():
    reporter = reporter_for(shards=None)
    before = reporter.needs.aggregator_mebibytes
    reporter.refresh(LARGE, 4, now=0.0)
    assert MODEL_MEBIBYTES < reporter.needs.aggregator_mebibytes - before < 1.1 * MODEL_MEBIBYTES


def test_a_second_mirror_adds_a_part_also_while_a_shard_is_missing():
    reporter = reporter_for()
    before = reporter.needs.shard_mebibytes
    reporter.placement = SimpleNamespace(most_mirrors=iter([2, 0]).__next__)
    for _ in range(2):
        reporter.refresh(LARGE, 3, now=0.0)
        assert reporter.needs.shard_mebibytes > before + MODEL_MEBIBYTES  # a third of AdamW's three tensors


def with_tmp(volume):
    container = {"name": "aggregator", "volumeMounts": [{"name": "fast", "mountPath": "/tmp"}]}
    pod = {"containers": [container], "volumes": [{"name": "fast", "emptyDir": volume}]}
    return {"aggregator": {"template": {"spec": pod}}}


@pytest.mark.parametrize(
    ("sections", "added"),
    [
        (with_tmp({}), 0),
        (with_tmp({"medium": "Memory"}), 3 * MODEL_MEBIBYTES),
        ({"training": TRAINING | {"initFrom": "weights.safetensors"}}, 0),
        ({"training": TRAINING | {"initFrom": "weights.pt"}}, MODEL_MEBIBYTES),
        ({"checkpoint": {"path": "s3://bucket/job"}}, 150),
    ],
)
def test_files_count_only_if_they_are_held_in_memory(sections, added):
    growth = reporter_for(**sections).needs.aggregator_mebibytes - reporter_for().needs.aggregator_mebibytes
    assert added <= growth <= 1.3 * added


def test_an_optimizer_that_does_not_fit_the_model_is_left_to_the_store():
    optimizer = {"name": "Muon", "lr": 0.1}  # it needs matrices
    assert reporter_for(training=TRAINING | {"optimizer": optimizer}).needs is None
