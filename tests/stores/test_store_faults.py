"""A store that fails for a moment, replaces a file that is being read, or allows only one prefix."""

import asyncio
import socket
import threading
import tracemalloc
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import fsspec
import pytest
import torch
from aiobotocore.endpoint import AioEndpoint
from fsspec.implementations.local import LocalFileSystem
from safetensors.torch import load_file, save_file
from werkzeug.wrappers import Response

from backupsync.checkpoints import object_store
from backupsync.checkpoints.object_store import ObjectStore, StoreError
from backupsync.errors import BackupSyncError, Fenced
from backupsync_aggregator.checkpoints.model_files import write_models
from backupsync_client.cluster.download import ModelRequest, fetch_stored
from backupsync_client.local import checkpoint_ownership as ownership
from support.s3 import BUCKET, error_response

from .test_checkpoints_in_a_store import claimed, model, saver_of, spec, weight_at

MIB = 2**20


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Backoff advances this clock instead of sleeping."""

    async def no_sleep(*_):
        pass

    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, waits=[], meanwhile=lambda: None)

    def sleep(seconds):
        clock.now += seconds
        clock.waits.append(seconds)
        clock.meanwhile()

    clock.sleep = sleep
    monkeypatch.setattr(object_store, "time", clock)
    monkeypatch.setattr(AioEndpoint, "_sleep", no_sleep)
    monkeypatch.setattr("s3fs.core.asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": no_sleep}))
    return clock


def fail(s3, status, code, *, when=lambda _: True, times=10**6, landed=False):
    """Answer the matching requests with an error, after serving them if `landed`; return those requests."""
    failed = []

    def around(request, serve):
        if len(failed) == times or not when(request):
            return serve()
        failed.append(request)
        if landed:
            serve()
            return Response(f"<Error><Code>{code}</Code></Error>", status)
        return error_response(request, status, code)

    s3.around = around
    return failed


@pytest.mark.parametrize("landed", [False, True])
def test_a_job_survives_when_every_other_request_fails(s3, address, tmp_path, landed):
    seen = []
    failed = fail(s3, 500, "InternalError", when=lambda r: seen.append(r) or len(seen) % 2, landed=landed)
    ownership.claim_store(address, "job", "uid")
    first = claimed(address)
    first.save(1, model(1), {})
    first.save_files(partial(write_models, model(1)))

    assert claimed(address, 2).load_newest(spec()).model_state.digest() == model(1).digest()
    assert weight_at(f"{address}/model.safetensors") == 1
    assert load_file(*fetch_stored(address, "finished", ModelRequest(tmp_path)))["w"][0] == 1
    assert {request.method for request in failed} == {"GET", "HEAD", "PUT", "DELETE"}


@pytest.mark.parametrize(
    ("status", "code"),
    [
        (400, "RequestTimeout"),
        (409, "ConditionalRequestConflict"),
        (429, "TooManyRequests"),
        (502, "BadGateway"),
        (503, "SlowDown"),
        (504, "GatewayTimeout"),
    ],
)
def test_a_transient_error_is_retried_with_backoff(s3, address, clock, status, code):
    store = ObjectStore(address)
    fail(s3, status, code, when=lambda request: request.method == "PUT", times=7)
    assert store.create("file", b"mine")
    assert store.read("file") == b"mine"
    assert clock.waits[1] >= clock.waits[0] > 0


@pytest.mark.parametrize(("status", "code"), [(403, "AccessDenied"), (501, "NotImplemented"), (507, "Full")])
def test_a_permanent_error_is_not_retried(s3, address, status, code):
    failed = fail(s3, status, code)
    with pytest.raises(StoreError, match=code):
        ObjectStore(address).write("file", b"")
    assert len(failed) == 1


def test_a_claim_is_not_taken_for_ours_when_a_twin_wins_it_during_our_retry(s3, address):
    def twin_claims(request):
        if "If-None-Match" not in request.headers:
            return False
        s3.around = lambda _, serve: serve()
        claimed(address)
        return True

    fail(s3, 500, "InternalError", when=twin_claims)
    with pytest.raises(Fenced):
        claimed(address)


def test_a_refused_connection_stalls_only_the_first_operation(s3, address, clock, monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        store = ObjectStore(address)
        for _ in range(2):
            with pytest.raises(StoreError, match=r"listed.*Could not connect.*retrying"):
                store.names()
            assert clock.now == pytest.approx(object_store.RETRY_SECONDS)


def test_the_final_model_waits_out_an_outage_that_a_checkpoint_does_not(s3, address, clock):
    saver = saver_of(claimed(address))
    fail(s3, 503, "ServiceUnavailable", when=lambda _: clock.now < 3 * object_store.RETRY_SECONDS)
    assert not saver.save(1, model(1))
    saver.prepare_final_writes()
    assert saver.save_model(model(2))
    assert weight_at(address + "/model.safetensors") == 2


STEPS = {
    "create": lambda request: "uploads" in request.args,
    "part": lambda request: request.args.get("partNumber") == "2",
    "complete": lambda request: request.method == "POST" and "uploadId" in request.args,
}


@pytest.mark.parametrize("step", STEPS)
def test_each_step_of_a_multipart_upload_is_retried(s3, address, tmp_path, monkeypatch, step):
    monkeypatch.setattr(object_store, "_PART_BYTES", 2**10)
    monkeypatch.setattr("moto.s3.models.S3_UPLOAD_PART_MIN_SIZE", 1)
    (file := tmp_path / "file").write_bytes(bytes(range(250)) * 12)
    failed = fail(s3, 500, "InternalError", when=STEPS[step], times=1, landed=True)
    store = ObjectStore(address)
    store.upload(file, "file")
    assert failed
    assert store.read("file") == file.read_bytes()


def test_an_upload_needs_no_more_memory_than_documented(s3, address, tmp_path):
    def discard(request, _):
        while request.stream.read(2**16):
            pass
        body = "<R><UploadId>1</UploadId></R>" if request.method == "POST" else ""
        return Response(body, headers={"ETag": '"1"'})

    s3.around, store = discard, ObjectStore(address)
    store.write("warm-up", b"")
    with (tmp_path / "file").open("wb") as file:
        file.truncate(200 * MIB)
    tracemalloc.start()
    try:
        store.upload(tmp_path / "file", "file")
        assert tracemalloc.get_traced_memory()[1] < 150 * MIB
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("cut", [False, True])
def test_a_download_is_one_version_of_a_file_that_is_replaced(s3, address, tmp_path, monkeypatch, cut):
    monkeypatch.setattr("s3fs.S3FileSystem.default_block_size", MIB if cut else 2**16)
    store, size, gets = ObjectStore(address), 2**18, []
    store.write("file", b"1" * size)

    def replace(request, serve):
        response = serve()
        if request.method == "GET":
            gets.append(request)
            if len(gets) == (1 if cut else 2):
                ObjectStore(address).write("file", b"2" * size)
            if cut and len(gets) == 1:
                response.response = [response.get_data()[: size // 2]]
        return response

    def in_turn(request, serve):
        with lock if request.method == "GET" else nullcontext():
            return replace(request, serve)

    s3.around, lock = in_turn, threading.Lock()
    store.download("file", tmp_path / "file")
    assert (tmp_path / "file").read_bytes() in (b"1" * size, b"2" * size)


def test_starting_weights_on_a_volume_are_one_version_of_a_file_that_is_replaced(tmp_path, monkeypatch):
    file, better = tmp_path / "model-best.safetensors", tmp_path / "better"
    save_file({"w": torch.ones(16)}, file)
    save_file({"w": torch.full([16], 2.0)}, better, {"a": "longer header"})
    map_file = torch.UntypedStorage.from_file

    def replace_after_the_header(*arguments, **keywords):
        if better.exists():
            better.rename(file)
        return map_file(*arguments, **keywords)

    monkeypatch.setattr(torch.UntypedStorage, "from_file", replace_after_the_header)
    assert weight_at(file) == 1
    assert not better.exists()


def test_get_model_takes_the_next_checkpoint_when_its_own_is_deleted(s3, address, tmp_path):
    job = claimed(address)
    job.save(1, model(1), {})

    def train_on(request):
        if request.path.endswith("checkpoint.json"):
            s3.before = lambda _: None
            job.save(2, model(2), {})
            job.save(3, model(3), {})

    s3.before = train_on
    assert load_file(*fetch_stored(address, "newest", ModelRequest(tmp_path)))["w"][0] == 3


def test_credentials_for_one_prefix_are_enough(s3, address, tmp_path):
    prefix = address.removeprefix(f"s3://{BUCKET}/") + "/"

    def policy(request, serve):
        key = request.path.removeprefix(f"/{BUCKET}").lstrip("/") or request.args.get("prefix", "")
        response = serve() if key.startswith(prefix) else None
        # Without permission to list the bucket, a client cannot tell that a key is missing.
        hidden = response is None or response.status_code == 404
        return error_response(request, 403, "AccessDenied") if hidden else response

    s3.around = policy
    ownership.check_store(address, "job", replace=False)
    ownership.claim_store(address, "job", "uid")
    job = claimed(address)
    assert job.load_newest(spec()) is None
    assert saver_of(job).save_model(model(1))
    assert weight_at(address) == weight_at(f"{address}/model.safetensors") == 1
    assert ownership.delete_from_store(address, "job", "uid")
    with pytest.raises(StoreError, match="cannot be listed: AccessDenied"):
        ObjectStore(f"s3://{BUCKET}/another").names()


def test_a_file_is_found_without_the_right_to_list(s3, address):
    ObjectStore(address).write("file", b"1")
    s3.before = lambda request: "AccessDenied" if "prefix" in request.args else None
    assert ObjectStore(f"{address}/file").names() == [""]


class LazyFileSystem(LocalFileSystem):
    """A store that reads a file in two requests, and only starts a copy."""

    protocol = "lazy"
    between_reads = finish_copy = staticmethod(lambda: None)

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(str(path).removeprefix("lazy://"))

    def get_file(self, path1, path2, **_):
        first = self.cat_file(path1, end=2)
        self.between_reads()
        Path(path2).write_bytes(first + self.cat_file(path1, start=2))

    def cp_file(self, path1, path2, **_):
        self.finish_copy = partial(super().cp_file, path1, path2)


@pytest.fixture
def lazy(tmp_path):
    fsspec.register_implementation("lazy", LazyFileSystem, clobber=True)
    store = ObjectStore(f"lazy://{tmp_path}/store")
    store.write("old", b"1111")
    store.write("new", b"2222")
    return store


def test_a_download_from_another_store_is_repeated_when_the_file_was_replaced(lazy, tmp_path):
    def replace():
        del lazy._files.between_reads
        (tmp_path / "store/new").rename(tmp_path / "store/old")

    lazy._files.between_reads = replace
    lazy.download("old", tmp_path / "file")
    assert (tmp_path / "file").read_bytes() == b"2222"


@pytest.mark.parametrize("target", ["old", "absent"])
def test_a_copy_that_is_only_started_is_awaited(lazy, clock, target):
    clock.meanwhile = lambda: lazy._files.finish_copy()
    lazy.copy("new", target)
    assert lazy.read(target) == b"2222"


def test_a_copy_that_never_ends_is_an_error(lazy):
    with pytest.raises(StoreError, match="has not finished copying"):
        lazy.copy("new", "absent")


@pytest.fixture
def azure(s3, monkeypatch):
    """The test server as Azure's endpoint; a test answers its requests in `around`."""
    pytest.importorskip("adlfs")
    endpoint = s3.environment["AWS_ENDPOINT_URL"]
    monkeypatch.setenv(
        "AZURE_STORAGE_CONNECTION_STRING",
        f"AccountName=tests;AccountKey=dGVzdHM=;BlobEndpoint={endpoint}/tests",
    )
    return s3


@pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")  # from aiohttp, for each block
def test_an_upload_to_azure_does_not_hold_the_file_in_memory(azure, tmp_path, monkeypatch):
    received = []

    def discard(request, _):
        while piece := request.stream.read(2**16):
            received.append(len(piece))
        return Response(status=201)

    monkeypatch.setitem(fsspec.config.conf, "gather_batch_size", 1000)  # as with a high limit on open files
    azure.around = discard
    store = ObjectStore("az://models/run")
    with (tmp_path / "file").open("wb") as file:
        file.truncate(200 * MIB)
    tracemalloc.start()
    try:
        store.upload(tmp_path / "file", "file")
        assert tracemalloc.get_traced_memory()[1] < 150 * MIB
    finally:
        tracemalloc.stop()
    assert sum(received) >= 200 * MIB


@pytest.mark.parametrize("scheme", ["az", "abfs", "abfss"])
def test_the_user_may_choose_how_many_blocks_go_to_azure_at_once(azure, monkeypatch, scheme):
    assert ObjectStore(f"{scheme}://models/run")._files.max_concurrency == 8
    monkeypatch.setitem(fsspec.config.conf, "abfs", {"max_concurrency": 16})
    assert ObjectStore(f"{scheme}://models/run")._files.max_concurrency == 16


@pytest.mark.parametrize("first_end", ["success", "failed", "aborted"])
def test_a_copy_in_azure_is_awaited_and_repeated_if_it_fails(azure, first_end):
    ends, statuses = [first_end, "success"], []

    def blob_service(request, _):
        if "x-ms-copy-source" in request.headers:
            statuses[:] = ["pending", "pending", ends.pop(0)]
            return Response(status=202, headers={"x-ms-copy-status": "pending"})
        return Response(headers={"x-ms-copy-status": statuses.pop(0), "x-ms-blob-type": "BlockBlob"})

    azure.around = blob_service
    ObjectStore("az://models/run").copy("aside", "model")
    assert (statuses, len(ends)) == ([], first_end == "success")


def test_a_location_that_another_run_has_taken_over_is_not_read_as_the_jobs(address):
    ownership.claim_store(address, "job", "first")
    ownership.check_not_taken_over(address, "first", "job job")
    ownership.claim_store(address, "job", "second")
    with pytest.raises(BackupSyncError, match="checkpoints of another run"):
        ownership.check_not_taken_over(address, "first", "job job")
