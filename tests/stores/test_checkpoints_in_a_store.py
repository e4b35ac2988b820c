"""An object store gives the same guarantees as a directory: atomic checkpoints and a single writer."""

import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from message_facts import mentions
from real_jobs.local_job import LocalJob
from safetensors.torch import load_file

from backupsync.checkpoints.background_write import BackgroundWrite, WriteCancelled
from backupsync.checkpoints.object_store import ObjectStore, StoreError
from backupsync.errors import CheckpointError, Fenced
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec
from backupsync.spec.storage import BestSpec
from backupsync.spec.store_urls import store_url_problem
from backupsync.trace import Evaluation, Iteration
from backupsync_aggregator.checkpoints import saver as saving
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.evaluated_model import EvaluatedModelFile
from backupsync_aggregator.checkpoints.model_files import state_dict, write_models
from backupsync_aggregator.checkpoints.object_store import CheckpointStore
from backupsync_aggregator.checkpoints.warm_start import StartingWeights, load_warm_start
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.tensors.model_state import ModelState

each_server = pytest.mark.parametrize("s3", ["moto", "seaweed"], indirect=True)


def spec(**training):
    training |= {"iterations": 1, "batchSize": 1, "optimizer": {"lr": 1}}
    return JobSpec(program={"entrypoint": "a:B"}, aggregation={"workers": 1}, training=training)


def model(value):
    schema = Schema((TensorEntry("w", "float32", (16,), "trainable"),))
    return ModelState.initial(schema, spec(), torch.full([16], float(value)).numpy().tobytes(), b"")


def claimed(address, epoch=1):
    store = CheckpointStore(address, 2)
    store.claim(epoch, f"uid on {epoch}")
    return store


def weight_at(place):
    return load_warm_start(spec(initFrom=str(place)), None).tensors["w"][0]


@each_server
def test_a_cancelled_upload_leaves_neither_a_file_nor_its_parts(address, tmp_path):
    (tmp_path / "state").write_bytes(bytes(96 << 20))
    store = ObjectStore(address)
    cancelled = threading.Event()

    def upload():
        cancelled.wait()
        store.upload(tmp_path / "state", "state")

    write = BackgroundWrite(upload)
    write.cancel()
    cancelled.set()
    with pytest.raises(WriteCancelled):
        write.result()
    bucket = address.split("/")[2]
    assert (store.names(), store._files.list_multipart_uploads(bucket)) == ([], [])


@each_server
def test_a_successor_resumes_from_the_newest_intact_checkpoint_and_fences_its_predecessor(address):
    first = claimed(address)
    for iteration in (1, 2, 3):
        first.save(iteration, model(iteration), {})
    assert sum(name.startswith("checkpoint-") for name in first.store.names()) == 2 * 3
    assert weight_at(address) == 3
    first.store.write("checkpoint-00000003-epoch-00000001/state.safetensors", b"rot")

    loaded = claimed(address, 2).load_newest(spec())

    assert (loaded.model_state.digest(), len(loaded.skipped)) == (model(2).digest(), 1)
    before = first.store.names()
    with pytest.raises(Fenced):
        first.save(4, model(4), {})
    with pytest.raises(Fenced):
        first.save_files(partial(write_models, model(4)))
    assert first.store.names() == before


@pytest.mark.parametrize("s3", ["seaweed"], indirect=True)
def test_concurrent_claims_have_one_winner(address):
    with ThreadPoolExecutor(6) as pool:
        errors = [attempt.exception() for attempt in [pool.submit(claimed, address) for _ in range(6)]]
    assert sorted(type(error).__name__ for error in errors) == ["Fenced"] * 5 + ["NoneType"]


def test_a_last_moment_takeover_keeps_a_model_from_being_published(s3, address):
    first = claimed(address)

    def take_over(request):
        if "x-amz-copy-source" in request.headers:
            claimed(address, 2)

    s3.before = take_over
    with pytest.raises(CheckpointError):
        first.save_files(partial(write_models, model(1)))
    assert "model.safetensors" not in first.store.names()


def test_a_writer_that_is_replaced_deletes_nothing_of_the_new_run(s3, address):
    first, begun = claimed(address), "checkpoint-00000001-epoch-00000001/state.safetensors"

    def replace(request):
        if request.path.endswith("checkpoint.json"):
            s3.before = lambda _: None
            first.store.remove(*first.store.names())
            CheckpointStore(address, 2).claim(1, "another run")
            first.store.write(begun, b"its first part")

    s3.before = replace
    with pytest.raises(Fenced):
        first.save(9, model(9), {})
    assert begun in first.store.names()


@pytest.mark.parametrize("part", ["state.safetensors", "checkpoint.json", "SHA256SUMS"])
def test_a_store_that_fills_up_keeps_what_it_had(s3, address, part):
    store = claimed(address)
    store.save(1, model(1), {})
    before = store.store.names()
    s3.before = lambda request: "QuotaExceeded" if request.method == "PUT" and part in request.path else None
    with pytest.raises(StoreError, match=r"spec.checkpoint.path s3://.*QuotaExceeded.*has free space"):
        store.save(2, model(2), {})
    assert store.store.names() == before


def test_a_store_that_denies_access_is_considered_neither_empty_nor_damaged(s3, address):
    store = claimed(address)
    store.save(1, model(1), {})
    for refused in ("", "state.safetensors"):
        s3.before = lambda request, refused=refused: "AccessDenied" if refused in request.path else None
        with pytest.raises(StoreError, match="credentials"):
            store.load_newest(spec())


def test_a_store_without_conditional_writes_is_refused(s3, address):
    s3.before = lambda request: request.environ.pop("HTTP_IF_NONE_MATCH", None) and None
    with pytest.raises(CheckpointError, match="conditional writes"):
        claimed(address)


def test_a_mistyped_bucket_is_not_created(s3):
    with pytest.raises(StoreError, match="bucket must exist"):
        claimed("s3://modles/run")


@pytest.mark.parametrize("text", ["s3://key:hunter2@bucket/a", "az://a/b?sig=hunter2", "s3://", "memory://a"])
def test_an_address_is_refused_without_its_password(text):
    assert store_url_problem(text)
    assert "hunter2" not in store_url_problem(text)


def saver_of(place):
    return saving.Saver(place, 1, Metrics(), best=BestSpec(metric="wer", direction="Minimize"))


def evaluate(saver, value):
    state = model(value)
    saver.best.hold(lambda: state_dict(state, averaged=False))
    saver.best.record_evaluation(Evaluation(at=0, iteration=1, rank=0, metrics={"wer": float(value)}))
    return saver.save_best()


@pytest.mark.parametrize("stored", [False, True])
def test_a_successor_never_replaces_the_best_model_with_a_worse_one(address, tmp_path, stored):
    for epoch, values in enumerate(([5, 3, 4], [4]), 1):
        place = CheckpointStore(address, 2) if stored else CheckpointDirectory(tmp_path, 2)
        place.claim(epoch, "uid")
        saver = saver_of(place)
        for value in values:
            evaluate(saver, value)
        assert saver.best.written.value == weight_at(f"{place.path}/model-best.safetensors") == 3


def test_a_best_model_that_was_refused_is_written_with_the_next_checkpoint(s3, address):
    saver = saver_of(claimed(address))
    s3.before = lambda _: "AccessDenied"
    assert not evaluate(saver, 1)
    assert not evaluate(saver, 2)
    assert mentions(saver.best.missing().fact, "best model", "wer 1", "iteration 1")
    s3.before = lambda _: None
    saver.save_when_due(1, model(9))
    assert weight_at(f"{address}/model-best.safetensors") == 1
    assert saver.best.missing() is None


def test_parameters_under_evaluation_are_stored_only_while_the_newest_checkpoint_needs_them(address):
    place = claimed(address)
    saver = saver_of(place)
    evaluated = model(3)
    saver.best.hold(lambda: state_dict(evaluated, averaged=False), 1)
    saver.save_when_due(2, model(9))
    assert EvaluatedModelFile(place).load(1, evaluated.schema)["w"][0] == 3
    saver.best.record_evaluation(Evaluation(at=0, iteration=1, rank=0, metrics={"wer": 1.0}))
    saver.save_when_due(3, model(9))
    assert not EvaluatedModelFile(place).holds(1)


def test_a_slow_store_is_named(address, monkeypatch):
    saver = saver_of(claimed(address))
    monkeypatch.setattr(
        saving, "time", SimpleNamespace(perf_counter=itertools.count(0, 4).__next__, monotonic=lambda: 0)
    )
    saver.save_when_due(1, model(1))
    assert not saver.slow
    saver.save_when_due(2, model(2))
    assert mentions(saver.slow, f"{address}:", "12 s", "75%")


def test_weights_saved_by_torch_are_read_and_code_is_not_run(tmp_path):
    class Harmful:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "ran"),)

    torch.save({"epoch": 3, "model_state_dict": {"w": torch.full([16], 7.0)}}, tmp_path / "good.pt")
    torch.save(Harmful(), tmp_path / "bad.pt")
    assert weight_at(tmp_path / "good.pt") == 7
    with pytest.raises(CheckpointError, match=r"spec.training.initFrom: .*bad.pt is not a safetensors"):
        weight_at(tmp_path / "bad.pt")
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("named", ["", "/model.safetensors.index.json"])
def test_a_sharded_model_is_read_from_a_store_and_kept_with_the_checkpoints(address, tmp_path, named):
    source = ObjectStore(f"{address}/source")
    for name in "vw":
        torch.save({name: torch.full([2], 7.0)}, tmp_path / name)
        source.upload(tmp_path / name, f"shard-{name}")
    source.write("model.safetensors.index.json", b'{"weight_map": {"v": "shard-v", "w": "shard-w"}}')
    job, own = spec(initFrom=source.address + named), claimed(f"{address}/own")
    StartingWeights(job, own, load_warm_start(job, None)).save()
    source.remove(*source.names())
    header, data = StartingWeights(job, own, None).message(bytes(32))
    assert header.source == f"{source.address}/model.safetensors.index.json"
    assert [entry.name for entry in header.tensors] == ["v", "w"]
    assert [one.cast("f").tolist() for one in data] == [[7.0, 7.0]] * 2


@each_server
@pytest.mark.integration
def test_a_job_survives_its_aggregator_and_another_starts_from_its_best_model(
    address, tmp_path, request, fork_server
):
    job, best = LocalJob(tmp_path, "tiny"), {"metric": "mse", "direction": "Minimize"}
    request.addfinalizer(job.clean)
    training = {"iterations": 10**6, "evaluation": {"everyIterations": 20}}
    job.write(checkpoint={"path": address, "best": best, "everyIterations": 50}, training=training).start()
    job.wait(lambda: job.iteration > 100)
    job.kill(job.aggregator_pid())
    job.wait(lambda: job.status.progress.epoch == 2 and job.status.progress.phase == "Training")
    job.interrupt()
    assert job.finish() == 130, job.explain()
    assert job.report["iterations"] >= 100

    assert job.call("get-model", "tiny", "--best").returncode == 0
    assert load_file(tmp_path / "model-best.safetensors")["weight"][0, 2] == pytest.approx(3, abs=0.01)
    assert load_warm_start(spec(initFrom=str(tmp_path)), None).tensors["weight"][0, 2] == pytest.approx(
        3, abs=0.01
    )
    assert "is not a writable directory" in job.call("get-model", "tiny", "--out", "job.yaml").stderr
    for setting in ("checkpoint.best.direction=Maximize", "training.initFrom=model-best.safetensors"):
        assert job.run("--set", setting) == 2
    assert "chose its best model by Minimize mse" in job.output
    assert "started from its own initial weights" in job.output
    other = LocalJob(tmp_path, "other").write(checkpoint={"path": address})
    assert other.run("--replace") == 2
    assert "contains the checkpoints of job tiny" in other.output
    assert other.write(training={"initFrom": f"{address}/model-best.safetensors"}).run() == 0, other.explain()
    assert next(line.loss for line in other.trace if isinstance(line, Iteration)) < 1e-3

    ObjectStore(address).write("notes.txt", b"mine")
    assert job.call("delete", "tiny", "--local", "--checkpoints").returncode == 0
    assert ObjectStore(address).names() == ["notes.txt"]
