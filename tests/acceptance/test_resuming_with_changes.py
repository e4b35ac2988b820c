"""Real jobs that resume with another batch size or dataset continue in their data and their schedule."""

import json
import math
from hashlib import sha256

import pytest
import yaml
from message_facts import mentions
from real_jobs.threaded_job import failed_with

from backupsync.trace import Noticed, Resumed
from backupsync_client.local.replay import ReplayError

from .test_shards import assert_replays

SCRIPT = """
import json, sys, time
import backupsync, torch

rows, kind, log = int(sys.argv[1]), sys.argv[2], sys.argv[3]

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(rows))

data = Stream() if kind == "stream" else list(range(rows))
with backupsync.join() as session:
    model = session.attach(torch.nn.Linear(1, 1), None if kind == "late" else data)
    for step in session:
        batch = session.batch(data)
        with open(log, "a") as file:
            file.write(json.dumps([step.iteration, step.ticket, batch.tolist()]) + "\\n")
        time.sleep(0.02)
        session.push(model(batch[:, None] / rows).square().mean())
"""
ROWS = 1600


def write(job, rows=ROWS, kind="list", aggregation=(), worker=(), **training):
    """Write the manifest of the next run, which logs its mini-batches to a file of its own."""
    (job.directory / "train.py").write_text(SCRIPT)
    log = job.directory / f"batches-{len(job.engines)}.jsonl"
    return job.write(
        program={"entrypoint": None, "script": "train.py", "argv": [str(rows), kind, str(log)]},
        aggregation={"workers": 1} | dict(aggregation),
        training={"iterations": None, "schedule": {"name": "CosineAnnealingLR"}} | training,
        worker=dict(worker),
    )


def stop_at(job, iteration):
    job.start().wait_for_iteration(iteration)
    assert job.stop() == 130, job.explain()


def applied_batches(job):
    """Return the (ticket, examples) that the runs have applied. Without backups, no other one is dropped."""
    ends = [line.iteration for line in job.lines(Resumed)] + [job.report["iterations"]]
    found = []
    for run, end in enumerate(ends):
        log = job.directory / f"batches-{run}.jsonl"
        steps = map(json.loads, log.read_text().splitlines() if log.exists() else [])
        found += [(ticket, examples) for iteration, ticket, examples in steps if iteration < end]
    return found


def applied_examples(job):
    return sorted(example for _, examples in applied_batches(job) for example in examples)


def remove_newer_fields(job):
    """Make the checkpoints those of a version that recorded neither batch size nor dataset length."""
    for path in job.home.checkpoints.glob("checkpoint-*/checkpoint.json"):
        document = json.loads(path.read_text())
        progress = document["progress"]
        del progress["batching"], progress["remainder"]
        del progress["schedule"]["batch_size"], progress["schedule"]["batches_per_epoch"]
        before = sha256(path.read_bytes()).hexdigest()
        path.write_text(json.dumps(document))
        sums = path.with_name("SHA256SUMS")
        sums.write_text(sums.read_text().replace(before, sha256(path.read_bytes()).hexdigest()))


@pytest.mark.parametrize(
    ("sizes", "settings", "older"),
    [
        ((16, 32, 12), {"examples": ROWS}, False),
        ((16, 24), {"epochs": 2, "loader": {"workers": 1}}, True),
        ((16, 24), {"examples": ROWS, "kind": "late"}, False),
        ((8, 12), {"epochs": 2, "aggregation": {"localSteps": 3}}, False),
        ((16, 24), {"epochs": 2, "aggregation": {"workers": 2, "shards": 2}}, False),
        ((16, 24), {"epochs": 1, "accumulate": 2, "worker": {"processes": 2}}, False),
    ],
)
def test_the_data_and_the_schedule_continue_with_another_batch_size(jobs, sizes, settings, older):
    job, epochs = jobs("resized"), settings.get("epochs", 1)
    for size in sizes[:-1]:
        stop_at(write(job, batchSize=size, **settings), job.traced_iterations() + 11)
    if older:
        remove_newer_fields(job)
    assert write(job, batchSize=sizes[-1], **settings).run() == 0, job.explain()

    assert applied_examples(job) == sorted(list(range(ROWS)) * epochs)
    for before, update in zip(job.updates(), job.updates()[1:], strict=False):
        expected = (1 + math.cos(math.pi * before.examples / (epochs * ROWS))) / 2
        assert update.learning_rate / 0.05 == pytest.approx(expected, abs=0.04)
    assert job.report["coverage"] == pytest.approx(1, abs=0.01)
    if settings.get("kind") is None:
        assert job.report["coverage_by_pass"] == pytest.approx([1] * epochs, abs=0.01)
    assert "DataChanged" not in {remark["reason"] for remark in job.report["remarks"]}
    with pytest.raises(ReplayError, match=f"batchSize changed from {sizes[0]} to {sizes[1]}"):
        assert_replays(job)


def test_a_stream_refuses_another_size_and_then_resumes_with_the_remedy(jobs):
    job = jobs("stream")
    assert write(job, kind="stream", iterations=5, batchSize=16).run() == 0, job.explain()
    assert write(job, kind="stream", iterations=9, batchSize=8).run(resume=True) == 1
    assert mentions(failed_with(job)[1], "spec.training.batchSize = 8", "batchSize 16", "accumulate")
    write(job, kind="stream", iterations=9, batchSize=16, accumulate=2)
    assert job.run(resume=True) == 0, job.explain()
    assert applied_examples(job) == list(range(9 * 16))


def test_an_epoch_refuses_data_with_a_row_less_and_then_resumes_with_the_remedy(jobs):
    job = jobs("shorter")
    settings = {"epochs": 1, "batchSize": 16}
    stop_at(write(job, **settings), 11)
    assert write(job, ROWS - 1, **settings).run() == 1
    assert failed_with(job)[0] == "DataChanged"
    assert write(job, **settings).run(resume=True) == 0, job.explain()
    assert applied_examples(job) == list(range(ROWS))


def test_a_balanced_job_shows_plain_tickets_and_trains_all_its_iterations_on_more_data(jobs):
    job = jobs("rows")
    rules = [{"kind": "Persistent", "factor": 3, "ranks": [1]}]
    (profile := job.directory / "slow.yaml").write_text(yaml.safe_dump({"stepSeconds": 0.1, "rules": rules}))
    settings = {"aggregation": {"workers": 2}, "batchSize": 32, "minBatchSize": 8}
    for rows, iterations in ((1000, 30), (1410, 100), (1410, 105)):
        write(job, rows, iterations=iterations, **settings)
        assert job.run(profile, virtual=True, resume=iterations > 30) == 0, job.explain()
        assert (job.report["reason"], job.report["iterations"]) == ("Completed", iterations)
    assert [line.iteration for line in job.lines(Noticed) if line.reason == "DataChanged"] == [30]

    first_run = applied_batches(job)[:60]
    assert min(len(examples) for _, examples in first_run) < 32
    epochs = [ticket // 32 for ticket, _ in first_run]  # `step.ticket` is a position, also in smaller batches
    first_epoch = [
        row for epoch, (_, rows) in zip(epochs, first_run, strict=True) if not epoch for row in rows
    ]
    assert (set(epochs), sorted(first_epoch)) == ({0, 1}, list(range(1000)))
