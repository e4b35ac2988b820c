"""Real jobs on a sharded stream lose workers, and their models show how often each example was trained on."""

import shutil
from collections import Counter
from pathlib import Path

import pytest
import yaml
from message_facts import mentions
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL
from backupsync.trace import Resumed

from .programs.counted_shards import EXAMPLES, OPTIMIZER
from .test_shards import assert_replays

BATCH = 8
REDISTRIBUTE = {"policy": "Redistribute"}
STORED = Path(__file__).parents[1] / "versions" / "data" / "data-shards"
"""Commit 388f4247 wrote this checkpoint with N = 2 and b = 1, after 30 iterations of the kind "state"."""
ABOUT_DATA = {"ShareTakenOver", "DataShardBehind", "DataChanged", "NotRedistributed", "StreamReadAgain"}


@pytest.fixture
def job(jobs, programs):
    made = jobs("shards")
    programs(made.directory)
    return made


def write(job, aggregation, *, args=(), processes=1, **training):
    return job.write(
        program={
            "entrypoint": "counted_shards:Train",
            "args": {"directory": str(job.directory), **dict(args)},
        },
        aggregation=aggregation,
        training={"batchSize": BATCH, "iterations": None, "epochs": 1, "optimizer": OPTIMIZER} | training,
        worker={"processes": processes},
    )


def times_trained(job) -> list[int]:
    return load_file(job.home.checkpoints / MODEL)["seen"].round().int().tolist()


def warnings(job) -> set[str]:
    return {remark["reason"] for remark in job.report["remarks"]} & ABOUT_DATA


def test_parquet_files_are_trained_on_twice_although_two_of_four_workers_are_lost_for_good(job):
    datasets = pytest.importorskip("datasets", reason="datasets is not installed")
    rows = datasets.Dataset.from_dict({"row": range(EXAMPLES)})
    for index in range(8):
        rows.shard(8, index).to_parquet(job.directory / f"{index}.parquet")
    aggregation = {"workers": 4, "belowQuorum": REDISTRIBUTE}
    write(job, aggregation, args={"kind": "parquet"}, epochs=2)
    for name in ("kill.24.first", "kill.32.second", "crawl.45"):
        (job.directory / name).touch()
    job.start().wait_for_iteration(45)
    job.stop()
    for name in ("no-machine", "crawl.45"):
        (job.directory / name).unlink()
    write(job, aggregation | {"workers": 2}, args={"kind": "parquet"}, epochs=2)
    assert job.run(resume=True) == 0, job.explain()
    assert Counter(times_trained(job)) == {2: EXAMPLES}
    assert warnings(job) == set()
    assert job.report["data_shards"]["shares"] == pytest.approx([0.25] * 4, abs=0.01)
    assert job.report["data_shards"]["handovers"] >= 2


@pytest.mark.parametrize(("loaders", "processes"), [(0, 1), (1, 1), (0, 2)])
def test_an_epoch_includes_the_data_shard_of_a_worker_that_is_away_at_its_end(job, loaders, processes):
    aggregation = {"workers": 2, "backupWorkers": 1, "adaptiveWait": True, "belowQuorum": REDISTRIBUTE}
    write(job, aggregation, processes=processes, loader={"workers": loaders})
    (job.directory / "kill.20.once").touch()
    assert job.run() == 0, job.explain()
    assert Counter(times_trained(job)) == {1: EXAMPLES}
    assert job.report["data_shards"]["handovers"] >= 1
    assert job.report["data_shards"]["inexact_handovers"] == 0


def test_a_run_with_handovers_replays(job):
    write(job, {"workers": 3, "belowQuorum": REDISTRIBUTE})
    (job.directory / "kill.20.once").touch()
    assert job.run() == 0, job.explain()
    (job.directory / "no-machine").unlink()
    assert_replays(job)


def test_a_job_waits_for_the_worker_of_a_data_shard_without_a_state(job):
    write(job, {"workers": 2, "backupWorkers": 1}, args={"kind": "no state"})
    (job.directory / "kill.20.once").touch()
    job.start().wait(lambda: "data shard" in str(job.status.conditions))
    assert mentions(str(job.status.conditions), "is unfinished", "state_dict()")
    (job.directory / "no-machine").unlink()
    assert job.finish() == 0, job.explain()
    assert Counter(times_trained(job)) == {1: EXAMPLES}
    assert job.report["coverage"] is None  # only this test knows that the order repeats


def test_a_slow_workers_data_shard_is_taken_over(job):
    write(job, {"workers": 2, "backupWorkers": 1}, epochs=None, iterations=45)
    profile = {"stepSeconds": 0.1, "rules": [{"kind": "Persistent", "factor": 2.4, "ranks": [1]}]}
    (job.directory / "slow.yaml").write_text(yaml.safe_dump(profile))
    assert job.run(job.directory / "slow.yaml") == 0, job.explain()
    times = times_trained(job)
    assert max(times) == 1
    assert sum(times[EXAMPLES // 3 : 2 * EXAMPLES // 3]) >= 10 * BATCH


def test_a_mini_batch_that_runs_out_of_memory_is_left_out_once(job):
    write(job, {"workers": 1, "maxRequeues": 1}, args={"too_long": 333})
    assert job.run() == 0, job.explain()
    assert [row for row, times in enumerate(times_trained(job)) if times != 1] == list(range(328, 336))


@pytest.mark.parametrize("aggregation", [{"workers": 2, "backupWorkers": 1}, {"workers": 1}])
def test_a_job_that_an_earlier_version_stopped_resumes_exactly_also_with_fewer_workers(job, aggregation):
    write(job, aggregation, epochs=None, iterations=1)
    assert job.run() == 0, job.explain()  # only to have a job that can be resumed
    (checkpoint,) = STORED.glob("checkpoint-*")
    shutil.copytree(checkpoint, job.home.checkpoints / checkpoint.name)
    write(job, aggregation)
    assert job.run(resume=True) == 0, job.explain()
    assert job.lines(Resumed)[-1].iteration == 30
    assert Counter(times_trained(job)) == {1: EXAMPLES}
