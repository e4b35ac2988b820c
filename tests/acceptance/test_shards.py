"""A job with shards trains as one without, and writes the same files. Faults are in test_shards_faults.py."""

import shutil
from pathlib import Path

import pytest
import torch
from msgspec import structs
from real_jobs.threaded_job import ThreadedJob, failed_with
from safetensors.torch import load_file

from backupsync.spec import load_manifest
from backupsync.trace import Gradient, Header, Iteration, Resumed
from backupsync_aggregator.checkpoints.directory import read_checkpoint
from backupsync_client.cluster.download import ModelRequest, write_model_files
from backupsync_client.local.launch_config import LaunchBuilder
from backupsync_client.local.replay import replay

EXAMPLES = Path(__file__).parents[2] / "examples"
ADAMW = {"name": "AdamW", "lr": 0.01, "foreach": True, "groups": [{"match": ["*.bias"], "lr": 0.002}]}
MUON = {"name": "AdamW", "lr": 0.01, "groups": [{"match": ["spectral.*"], "name": "Muon", "lr": 0.02}]}
ADAFACTOR = {"name": "Adafactor", "lr": 0.02}
SGD = {"name": "SGD", "lr": 0.1, "momentum": 0.9, "foreach": True}


def write(
    job: ThreadedJob, shards, *, args=None, aggregation=None, checkpoint=None, security=None, **training
):
    return job.write(
        program={"entrypoint": None, "script": "every_role.py", "args": args or {}},
        aggregation={"shards": shards, "wire": {"chunkBytes": 4096}} | (aggregation or {}),
        training={"iterations": 8, "optimizer": ADAMW, "emaDecay": 0.9} | training,
        checkpoint={"everyIterations": 4, "keep": 3} | (checkpoint or {}),
        security=security or {},
        runPolicy={"backoffLimit": 0},
    )


def checkpoint_of(job: ThreadedJob, iteration: int):
    (folder,) = job.home.checkpoints.glob(f"checkpoint-{iteration:08d}-*")
    document, tensors = read_checkpoint(folder)
    kept = ("format", "optimizer", "updates", "schema", "optimizer_scalars")
    return tensors, {key: document[key] for key in kept}


def assert_same_files(one: ThreadedJob, other: ThreadedJob, iteration: int = 8) -> None:
    (tensors, document), (theirs, their_document) = (checkpoint_of(job, iteration) for job in (one, other))
    assert document == their_document
    torch.testing.assert_close(tensors, theirs, atol=2e-5, rtol=1e-4)
    files = [sorted(path.name for path in job.home.checkpoints.glob("model*")) for job in (one, other)]
    assert files[0] == files[1]
    for name in files[0]:
        models = [load_file(job.home.checkpoints / name) for job in (one, other)]
        torch.testing.assert_close(*models, atol=2e-5, rtol=1e-4)


def assert_replays(job: ThreadedJob) -> None:
    assert replay(load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints) == 0


def test_roles_that_change_clipping_and_the_best_model_are_the_same_with_shards(jobs):
    settings = {
        "args": {"changes": True},
        "optimizer": SGD,
        "clipMeanNorm": 0.2,
        "evaluation": {"everyIterations": 8},
        "checkpoint": {"best": {"metric": "loss", "direction": "Minimize"}},
    }
    plain, sharded = write(jobs("plain"), 1, **settings), write(jobs("sharded"), 3, **settings)
    for job in (plain, sharded):
        assert job.run() == 0, job.explain()
    assert_same_files(plain, sharded)
    assert (sharded.home.checkpoints / "model-best.safetensors").exists()
    roles = {entry["name"]: entry["role"] for entry in checkpoint_of(sharded, 8)[1]["schema"]}
    assert (roles["body.weight"], roles["teacher.weight"]) == ("trainable", "trained-and-written")
    scales = [[line.scale for line in job.lines(Iteration)] for job in (plain, sharded)]
    assert max(scales[1]) < 1
    assert scales[1] == pytest.approx(scales[0], rel=1e-4)
    assert sharded.report["final"] == pytest.approx(plain.report["final"], rel=1e-4)
    assert sharded.lines(Header)[0].initial_digest == plain.lines(Header)[0].initial_digest
    assert_replays(sharded)


@pytest.mark.parametrize("optimizer", [MUON, ADAFACTOR], ids=["some whole tensors", "only whole tensors"])
def test_a_checkpoint_resumes_with_any_number_of_shards(jobs, optimizer):
    """One job trains without shards throughout. The other goes from none to 3 and from there to 2."""
    if optimizer is MUON and not hasattr(torch.optim, "Muon"):
        pytest.skip("this torch has no Muon")
    plain, moved = jobs("plain"), jobs("moved")
    settings = {"optimizer": optimizer, "aggregation": {"workers": 1}}
    assert write(plain, 1, iterations=12, **settings).run() == 0, plain.explain()
    for shards, iterations in ((1, 4), (3, 8), (2, 12)):
        assert write(moved, shards, iterations=iterations, **settings).run(resume=shards > 1) == 0, (
            moved.explain()
        )
    assert_same_files(plain, moved, 12)


def test_a_warm_start_fills_the_shards_with_parameters_and_optimizer_state(jobs):
    source = write(jobs("source"), 2, aggregation={"workers": 1})
    assert source.run() == 0, source.explain()
    start = shutil.copytree(source.home.checkpoints, source.directory / "start")
    settings = {"aggregation": {"workers": 1}, "checkpoint": {"from": {"path": str(start)}}, "iterations": 4}
    plain, sharded = write(jobs("plain"), 1, **settings), write(jobs("sharded"), 3, **settings)
    for job in (plain, sharded):
        assert job.run() == 0, job.explain()
    assert checkpoint_of(sharded, 4)[0]["optimizer.0.step"] == 12
    assert sharded.lines(Header)[0].initial_digest == plain.lines(Header)[0].initial_digest
    assert_same_files(plain, sharded, 4)


@pytest.mark.smoke
def test_backups_int8_and_encryption_replay_and_every_script_gets_the_final_parameters(jobs):
    job = jobs("encrypted")
    aggregation = {
        "backupWorkers": 1,
        "wire": {"compression": "Int8", "transport": "Tcp", "chunkBytes": 4096},
    }
    write(
        job, 2, args={"keep": str(job.directory)}, aggregation=aggregation, security={"encryption": "Curve"}
    )
    assert job.run() == 0, job.explain()
    model = load_file(job.home.checkpoints / "model.safetensors")
    copies = list(job.directory.glob("after-loop-*"))
    assert len(copies) >= 2
    for path in copies:
        torch.testing.assert_close(load_file(path), model, atol=0, rtol=0)
    assert_replays(job)


def test_shards_write_their_own_files_and_a_damaged_one_spoils_only_its_checkpoint(jobs):
    job = write(jobs("files"), 2, aggregation={"workers": 1, "wire": {"compression": "BFloat16"}})
    assert job.run() == 0, job.explain()
    (newest,) = job.home.checkpoints.glob("checkpoint-00000008-*")
    assert sorted(path.name for path in newest.glob("state*")) == [
        "state-00000-of-00002.safetensors",
        "state-00001-of-00002.safetensors",
        "state-aggregator.safetensors",
    ]
    downloaded = shutil.copytree(newest, job.directory / "downloaded")
    for path in write_model_files(downloaded, ModelRequest(job.directory, averaged=True)):
        torch.testing.assert_close(
            load_file(path), load_file(job.home.checkpoints / path.name), atol=0, rtol=0
        )
    before = checkpoint_of(job, 8)[0]
    shutil.move(newest / "state-00001-of-00002.safetensors", job.directory)
    write(
        job,
        1,
        iterations=12,
        aggregation={"workers": 1, "wire": {"compression": "BFloat16"}},
        checkpoint={"keep": 9},
    )
    assert job.run(resume=True) == 0, job.explain()
    assert [line.iteration for line in job.lines(Resumed)] == [4]
    shutil.rmtree(newest)
    torch.testing.assert_close(
        checkpoint_of(job, 8)[0]["trainable.table.weight"],
        before["trainable.table.weight"],
        atol=1e-4,
        rtol=0,
    )


@pytest.mark.parametrize("location", [None, "elsewhere"], ids=["no access", "a volume that is not mounted"])
def test_the_aggregator_writes_one_file_for_shards_that_cannot(jobs, monkeypatch, location):
    """As with a ReadWriteOnce volume. The checkpoint is the same as the one that the shards would write."""
    settings = {"aggregation": {"workers": 1, "wire": {"compression": "Int8"}}, "iterations": 4}
    direct, relayed = write(jobs("direct"), 2, **settings), write(jobs("relayed"), 2, **settings)
    assert direct.run() == 0, direct.explain()
    real = LaunchBuilder.shard

    def second_without_access(builder, job, replica):
        config = real(builder, job, replica)
        path = location and str(relayed.directory / location)
        return (
            config._replace(launch=structs.replace(config.launch, checkpoint_directory=path))
            if replica.rank
            else config
        )

    monkeypatch.setattr(LaunchBuilder, "shard", second_without_access)
    assert relayed.run() == 0, relayed.explain()
    assert {path.name for path in relayed.home.checkpoints.glob("checkpoint-*/state*")} == {
        "state.safetensors"
    }
    torch.testing.assert_close(checkpoint_of(relayed, 4)[0], checkpoint_of(direct, 4)[0], atol=0, rtol=0)


def test_virtual_time_drops_the_same_gradients_with_shards(jobs):
    settings = {"aggregation": {"workers": 3, "backupWorkers": 2}, "optimizer": SGD}
    plain, sharded = write(jobs("plain"), 1, **settings), write(jobs("sharded"), 2, **settings)
    for job in (plain, sharded):
        assert job.run(EXAMPLES / "profiles" / "gumbel.yaml", virtual=True, processes=2) == 0, job.explain()
    outcomes = [[(g.rank, g.ticket, g.outcome) for g in job.lines(Gradient)] for job in (plain, sharded)]
    assert outcomes[0] == outcomes[1]
    assert "dropped" in {outcome for *_, outcome in outcomes[1]}
    assert_same_files(plain, sharded)


def test_a_manifest_with_short_forms_runs_without_shards_and_replays_a_run_with_them(jobs):
    job = jobs("short").write(aggregation={"workers": 1, "shards": 2})
    assert job.run() == 0, job.explain()
    job.write(
        program={"configMap": "my-code"},
        aggregation={"workers": 2, "shards": "Auto"},
        checkpoint={"storage": "1Gi"},
    )
    assert_replays(job)
    assert job.run(replace=True) == 0, job.explain()
    assert not job.home.read_status().shard_histories


def test_more_shards_than_the_model_can_be_divided_into_are_refused(jobs):
    job = jobs("tiny").write(aggregation={"workers": 1, "shards": 3})
    assert job.run() == 1, job.explain()
    _, message = failed_with(job)
    assert "spec.aggregation.shards" in message
    assert "set it to at most 2" in message
