"""A mean reaches only the chief whose parameters it was computed from, and workers read only its values."""

import hashlib
from contextlib import closing

import pytest
import zmq
from documents import job_document
from msgspec import UNSET, structs

from backupsync.connector import expect
from backupsync.errors import Refused
from backupsync.launch_config import WorkerLaunch
from backupsync.spec import BackupSyncJob
from backupsync.wire import chief_messages as chief
from backupsync.wire import store_messages
from backupsync.zmq_client import Address, ConnectionLost, Link
from backupsync_worker.chief.chief_training import report_end
from backupsync_worker.chief.connection import ChiefConnection
from backupsync_worker.chief.store import StoreReader

from .running_aggregator import CHUNK, SIZE, UID, desired, entries


@pytest.fixture
def running(start):
    aggregation = {"workers": 1, "backupWorkers": 0, "wire": {"chunkBytes": CHUNK, "timeoutSeconds": 60}}
    spec = {"program": {"script": "train.py", "chief": True}, "aggregation": aggregation, "training": {}}
    job = BackupSyncJob.model_validate(job_document({"name": "quadratic"}, spec))
    manifest = job.model_dump(mode="json", by_alias=True)
    aggregator = start(state=desired((0, 1), workers=1, backups=0, chief=1), manifest=manifest)
    place = {name: getattr(aggregator.launch, name) for name in ("job", "key_file", "endpoint")}
    launch = WorkerLaunch(**place, uid=UID, manifest=manifest, rank=0, attempt=1, chief=True)
    return aggregator, launch, job


def publish(connection, **fields):
    connection.send(chief.Model(entries(), 6, chief.DataPosition(0, 0), maps=False))
    connection.send(chief.ParameterChunk("moving", 0), bytes(4 * SIZE))
    connection.send(chief.Publish(6, hashlib.sha256().digest(), **fields))


def test_a_chief_that_connects_during_an_iteration_does_not_get_its_mean(running, join):
    aggregator, launch, job = running
    with (
        closing(ChiefConnection(launch, job.spec)) as first,
        closing(ChiefConnection(launch, job.spec)) as second,
    ):
        first.connect(lambda: None)
        publish(first)
        worker = join(aggregator)
        assign = worker.assigned()
        second.connect(lambda: None)
        worker.answer(assign)
        aggregator.until_status(lambda status: status.iteration == 7, "the update")
        report_end(second, job.spec)
        assert second.leave is not None
        assert (second.mean, second.chunks) == (None, [])


def test_a_reader_sees_the_values_of_the_chiefs_newest_connection(running, join):
    aggregator, launch, job = running
    large = bytes(range(251)) * 20_000
    with (
        closing(ChiefConnection(launch, job.spec)) as first,
        closing(ChiefConnection(launch, job.spec)) as second,
        closing(StoreReader(launch, job.spec, lambda: None)) as reader,
    ):
        first.set_value("large", large)
        first.set_value("deleted", b"")
        first.connect(lambda: None)
        assert reader.ask("other")[0].status == "pending"
        first.set_value("deleted", None)
        publish(first)
        join(aggregator).assigned()
        assert reader.ask("large") == (store_messages.Value("found", chief=1), large)
        assert reader.ask("deleted")[0].status == "missing"
        second.connect(lambda: None)
        assert reader.ask("large")[0].status == "pending"
        report_end(second, job.spec)
        assert reader.ask("large")[0].leave.why == "succeeded"


def test_a_reader_needs_the_jobs_key(running, tmp_path):
    _, launch, job = running
    (key := tmp_path / "other-key").write_text("ab" * 32)
    stranger = StoreReader(structs.replace(launch, key_file=str(key)), job.spec, lambda: None)
    with closing(stranger), pytest.raises(Refused, match="key"):
        stranger.ask("value")
    settings = Address(launch.endpoint), job.spec.aggregation.wire, 0, store_messages.TO_READER
    with zmq.Context() as context, closing(Link(context, *settings)) as link:
        link.send(store_messages.GetValue("value"))
        with pytest.raises(ConnectionLost, match="authenticated"):
            expect(link, store_messages.Value, 60)


@pytest.mark.parametrize(
    ("chiefs", "workers", "state", "status"),
    [((6, 8, 99), 8, {"a": b"1"}, "found"), ((6, 8), 7, UNSET, "found"), ((6,), 8, UNSET, "unsupported")],
)
def test_state_and_values_reach_only_peers_of_version_8(
    running, join, monkeypatch, chiefs, workers, state, status
):
    aggregator, launch, job = running
    monkeypatch.setattr(chief, "SUPPORTED_CHIEF_PROTOCOLS", chiefs)
    with (
        closing(ChiefConnection(launch, job.spec)) as connection,
        closing(StoreReader(launch, job.spec, lambda: None)) as reader,
    ):
        connection.set_value("a", b"1")
        connection.connect(lambda: None)
        publish(connection, state={"a": b"1"})
        assert join(aggregator, protocol=workers).assigned().state == state
        assert reader.ask("a")[0].status == status
