"""Real jobs train on the examples of a DataLoader, or say that they do not."""

import shutil
from collections import Counter
from pathlib import Path

import pytest
from message_facts import mentions
from real_jobs.threaded_job import failed_with
from torch.utils.data import DataLoader

from backupsync.report.trace_history import History
from backupsync.spec import load_manifest
from backupsync.trace import Resumed, read_trace
from backupsync_client.local.replay import ReplayError, replay

from .programs import data_cases
from .programs.data_cases import LENGTH
from .test_shards import assert_replays

BATCH = 16
STORED = Path(__file__).parents[1] / "versions" / "data" / "seeded-stream"
"""Commit 388f4247 wrote this checkpoint after 10 iterations of the case "shuffle buffer", and this trace."""
ABOUT_DATA = {
    *("DataDiffers", "SameMiniBatches", "DataSetUnseen", "ShareTakenOver"),
    *("MiniBatchesSkipped", "DataEndedEarly", "ScheduleDiffers", "DataLoadingChanged"),
}
COSINE = {"name": "CosineAnnealingLR"}


@pytest.fixture
def job(jobs, programs):
    made = jobs("cases")
    programs(made.directory)
    return made


def write(job, case, *, loaders=0, aggregation=(), processes=1, skips=False, **training):
    if "split" in case or "skip" in case or "filter" in case:
        pytest.importorskip("datasets", reason="datasets is not installed")
    args = {"case": case, "directory": str(job.directory), "skips": skips}
    return job.write(
        program={"entrypoint": "data_cases:Train", "args": args},
        aggregation=dict(aggregation),
        training={"batchSize": BATCH, "iterations": None, "epochs": 2, "loader": {"workers": loaders}}
        | training,
        worker={"processes": processes},
    )


def trained(job, since=0) -> list[int]:
    computed = {}
    for log in job.directory.glob("computed-*.log"):
        for line in log.read_text().splitlines():
            iteration, ticket, *numbers = map(int, line.split())
            computed[iteration, ticket] = numbers
    applied = [one for one in History.read(job.trace).gradients if one.outcome == "accepted"]
    return sorted(n for one in applied if one.iteration >= since for n in computed[one.iteration, one.ticket])


def remarks(job) -> dict[str, str]:
    """Other warnings, such as those about speed, depend on the machine."""
    return {one["reason"]: one["fact"] for one in job.report["remarks"] if one["reason"] in ABOUT_DATA}


@pytest.mark.parametrize(
    ("case", "loaders"),
    [
        ("columns", 0),
        ("columns", 2),
        ("module setting", 2),
        ("augmentation from entropy", 2),
        ("loads lazily", 1),
        ("creates its generator", 0),
        ("creates its generator", 2),
        ("own iterator", 0),
        ("seed in a stream", 1),
        ("reused buffer", 0),
        ("seeded shuffle", 0),
        ("shuffle by SystemRandom", 0),
        ("shuffle by SystemRandom", 1),
        ("shuffle before skip", 0),
        ("split for one node", 0),
        ("collate in place", 0),
    ],
)
def test_two_epochs_have_the_examples_of_a_dataloader_and_no_warning(job, case, loaders):
    write(job, case, loaders=loaders, aggregation={"backupWorkers": 1})
    assert job.run() == 0, job.explain()
    program = data_cases.Train(case)
    loader = DataLoader(program.dataset(), BATCH, collate_fn=data_cases.COLLATE.get(case))
    batches = [batch["x"] if isinstance(batch, dict) else batch for _ in range(2) for batch in loader]
    assert trained(job) == sorted(number for batch in batches for number in batch.long().tolist())
    assert remarks(job) == {}
    assert job.report["coverage"] is not None


@pytest.mark.parametrize(
    ("case", "settings", "reason"),
    [
        ("shuffle from entropy", {"epochs": None, "iterations": 40}, "DataDiffers"),
        ("shuffle from entropy", {"aggregation": {"workers": 1}, "processes": 2}, "DataDiffers"),
        ("replay buffer", {"loaders": 1}, "DataSetUnseen"),
    ],
)
def test_a_job_whose_data_differs_or_repeats_succeeds_with_a_warning(job, case, settings, reason):
    write(job, case, **settings)
    assert job.run() == 0, job.explain()
    assert list(remarks(job)) == [reason]
    assert (job.report["coverage"] is None) == (reason == "DataDiffers")


@pytest.mark.parametrize(("case", "offset"), [("forgets when pickled", 1000), ("library setting", 3)])
def test_a_job_trains_on_the_workers_values_if_its_loader_processes_get_others(job, case, offset):
    assert write(job, case, loaders=1, epochs=1).run() == 0, job.explain()
    assert trained(job) == list(range(offset, offset + LENGTH))
    assert list(remarks(job)) == ["DataSetUnseen"]


@pytest.mark.parametrize(
    ("case", "loaders", "words"),
    [
        ("shuffle from entropy", 0, "different orders"),
        ("shuffle from entropy", 1, "different orders"),
        ("one failed read", 0, "different orders"),
        ("ignores its rank", 0, "have the same examples"),
        ("ignores its index", 0, "depends on the reads before it"),
        ("ignores its index", 2, "depends on the reads before it"),
        ("masks and ignores its index", 0, "depends on the reads before it"),
        ("only one worker fills a cache", 0, "different examples at the same indices"),
        ("only one worker fills a cache", 1, "different examples at the same indices"),
    ],
)
def test_a_job_whose_data_is_surely_wrong_fails_early_with_a_checkpoint_and_no_model(
    job, case, loaders, words
):
    assert write(job, case, loaders=loaders).run() == 1
    reason, message = failed_with(job)
    assert reason == "WrongData"
    assert words in message
    assert len(job.updates()) <= LENGTH // BATCH + 1
    assert list(job.home.checkpoints.glob("checkpoint-*"))
    assert not (job.home.checkpoints / "model.safetensors").exists()


@pytest.mark.parametrize("loaders", [0, 1])
def test_a_random_filter_before_a_hugging_face_shuffle_keeps_the_same_examples_in_all_workers(job, loaders):
    write(job, "random filter before shuffle", loaders=loaders, aggregation={"backupWorkers": 1}, epochs=1)
    assert job.run() == 0, job.explain()
    numbers = trained(job)
    assert len(numbers) == len(set(numbers)) == pytest.approx(0.9 * LENGTH, rel=0.07)
    assert remarks(job) == {}


def test_a_stream_that_was_split_for_other_workers_is_refused(job):
    assert write(job, "split for others").run() == 1
    assert mentions(job.explain(), "world_size=4", "of 2", "shard(self, rank, total)")


def test_skipped_mini_batches_are_counted_and_the_schedule_still_ends_also_in_a_replay(job):
    write(job, "numbers", skips=True, schedule=COSINE)
    assert job.run() == 0, job.explain()
    assert mentions(remarks(job)["MiniBatchesSkipped"], "32 mini-batches", "50.0% of all")
    assert mentions(job.call("explain", job.name, "--local").stdout, "32 mini-batches", "50.0%")
    assert (job.report["dropped_ratio"], job.report["coverage"]) == (0, 0.5)
    assert job.updates()[-1].learning_rate < 0.03 * job.updates()[0].learning_rate
    assert_replays(job)


@pytest.mark.parametrize("case", ["stream", "collate in place"], ids=["shared", "sharded"])
def test_a_stream_that_ends_before_the_job_begins_again_and_the_schedule_ends(job, case):
    write(job, case, epochs=None, examples=3 * LENGTH, schedule=COSINE)
    assert job.run() == 0, job.explain()
    assert (job.report["reason"], job.report["examples"]) == ("Completed", 3 * LENGTH)
    assert Counter(Counter(trained(job)).values()) == {3: LENGTH}
    assert job.updates()[-1].learning_rate < 0.01 * job.updates()[0].learning_rate
    assert remarks(job) == {}
    assert_replays(job)


def test_the_documented_schedule_spans_several_epochs_of_a_stream(job):
    write(job, "stream", epochs=3, schedule=COSINE | {"T_max": 3 * LENGTH // (BATCH * 2)})
    assert job.run() == 0, job.explain()
    assert trained(job) == sorted([*range(LENGTH)] * 3)
    assert job.updates()[-1].learning_rate < 0.01 * job.updates()[0].learning_rate
    assert remarks(job) == {}


def test_a_job_of_an_earlier_version_resumes_with_todays_examples_and_says_so(job):
    write(job, "shuffle buffer", epochs=None, iterations=1)
    assert job.run() == 0, job.explain()  # only to have a job that can be resumed
    (checkpoint,) = STORED.glob("checkpoint-*")
    shutil.copytree(checkpoint, job.home.checkpoints / checkpoint.name)
    write(job, "shuffle buffer", epochs=None, iterations=LENGTH // (2 * BATCH))
    assert job.run(resume=True) == 0, job.explain()
    assert job.lines(Resumed)[-1].iteration == 10
    before = list(map(int, (STORED / "trained.txt").read_text().split()))
    loader = DataLoader(data_cases.Train("shuffle buffer").dataset(), BATCH)
    todays = [number for batch in loader for number in batch.long().tolist()]
    assert trained(job, since=10) == sorted(todays[len(before) :])
    assert sorted(before) != sorted(todays[: len(before)])
    assert list(remarks(job)) == ["DataLoadingChanged"]


def test_the_replay_of_a_stream_that_was_read_differently_is_refused(job, monkeypatch):
    # A replay refuses other libraries or another CPU, but this program's arithmetic is the same on all.
    recorded = next(read_trace(STORED / "trace.jsonl")).versions
    monkeypatch.setattr("backupsync_client.local.replay.versions", lambda: recorded)
    job.write(
        program={"entrypoint": "data_cases:Train", "args": {"case": "shuffle buffer"}},
        training={"batchSize": BATCH, "iterations": 10, "optimizer": {"name": "SGD", "lr": 0.0625}},
    )
    with pytest.raises(ReplayError) as refused:
        replay(load_manifest(job.manifest), job.manifest, STORED / "trace.jsonl", STORED)
    assert mentions(str(refused.value), "the loss", "read some datasets", "replay it with that version")
