"""Real jobs on a stream are stopped, resumed and lose a worker."""

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL
from backupsync.report.trace_history import History
from backupsync.trace import Noticed, Resumed

ROWS = 2400
STORED = Path(__file__).parents[1] / "versions" / "data" / "stream"
"""Commit e0e37409 wrote this checkpoint in the second epoch, and the model after the third."""


def write(job, programs, kind, aggregation, **training):
    programs(job.directory)
    return job.write(
        program={"entrypoint": "long_stream:Train", "args": {"directory": str(job.directory), "kind": kind}},
        aggregation=aggregation,
        training={"batchSize": 8, **training},
    )


def trained_rows(job) -> list[int]:
    rows = {}
    for line in (job.directory / "computed.log").read_text().splitlines():
        iteration, ticket, *batch = map(int, line.split())
        rows[iteration, ticket] = batch
    applied = [one for one in History.read(job.trace).gradients if one.outcome == "accepted"]
    return sorted(row for one in applied for row in rows[one.iteration, one.ticket])


@pytest.mark.parametrize(
    ("kind", "from_the_start", "warnings"),
    [("unshuffled", 2, set()), ("shuffled", 5, {"StreamReadAgain"}), ("sharded", 2, set())],
)
def test_every_example_is_trained_on_once(jobs, programs, kind, from_the_start, warnings):
    pytest.importorskip("datasets", reason="datasets is not installed")
    job = write(jobs("stream"), programs, kind, {"workers": 2}, iterations=None, epochs=1)
    (job.directory / "crawl.50").touch()
    job.start().wait_for_iteration(50)
    job.stop()
    (job.directory / "crawl.50").rename(job.directory / "crawl.100")
    job.start(resume=True).wait_for_iteration(100)
    job.kill(job.worker_pid(1))
    (job.directory / "crawl.100").unlink()
    assert job.finish() == 0, job.explain()
    assert trained_rows(job) == list(range(ROWS))
    first_rows = [int(path.read_text().split()[0]) for path in job.directory.glob("read-*.log")]
    starts = {first_rows[0]} if kind == "shuffled" else {0, ROWS // 8}
    assert (len(first_rows), sum(row in starts for row in first_rows)) == (5, from_the_start), first_rows
    assert {line.reason for line in job.lines(Noticed)} & {"StreamReadAgain", "ShareTakenOver"} == warnings


def test_the_workers_shards_return_to_the_checkpoint_with_a_new_aggregator(jobs, programs):
    pytest.importorskip("datasets", reason="datasets is not installed")
    job = write(jobs("stream"), programs, "sharded", {"workers": 2}, iterations=None, epochs=1)
    (job.directory / "crawl.50").touch()
    job.start().wait_for_iteration(50)
    job.stop()
    (job.directory / "crawl.50").rename(job.directory / "crawl.75")
    job.start(resume=True).wait_for_iteration(75)
    job.kill(job.aggregator_pid())
    (job.directory / "crawl.75").unlink()
    assert job.finish() == 0, job.explain()
    assert job.lines(Resumed)[-1].iteration < 75
    assert trained_rows(job) == list(range(ROWS))


def test_a_replacement_that_catches_up_is_shown_and_the_others_train_without_it(jobs, programs):
    aggregation = {"workers": 2, "belowQuorum": {"policy": "Redistribute"}}
    job = write(jobs("stream"), programs, "stateless", aggregation, iterations=100_000)
    job.start().wait_for_iteration(30)
    (job.directory / "hold").touch()
    job.kill(job.worker_pid(1))
    job.wait(lambda: bool(job.status.progress and job.status.progress.catching_up))
    job.wait_for_iteration(job.traced_iterations() + 20)
    for command in (["explain", "stream", "--local"], ["status", "stream", "--local"]):
        output = job.call(*command).stdout
        assert "worker 1 is catching up with the stream: at mini-batch" in " ".join(output.split()), output
        assert "nothing to do" not in output
    job.wait(lambda: "the gap is not closing" in (job.status.progress.catching_up or ""))
    assert "waiting will not help" in " ".join(job.call("explain", "stream", "--local").stdout.split())
    (job.directory / "hold").unlink()
    job.wait(
        lambda: any(one.attempt + one.start > 1 and one.commits > 20 for one in job.status.progress.members)
    )
    assert job.status.progress.catching_up is None
    assert "loader processes" not in job.call("explain", "stream", "--local").stdout


def test_an_older_checkpoint_continues_to_the_same_weights(jobs, programs):
    job = jobs("older")
    programs(job.directory)
    sections = {"program": {"entrypoint": "long_stream:Places"}, "aggregation": {"workers": 1}}
    training = {"iterations": None, "optimizer": {"name": "SGD", "lr": 1.0}}
    job.write(training=training | {"epochs": 1}, **sections)
    assert job.run() == 0, job.explain()  # only to have a job that can be resumed
    (checkpoint,) = STORED.glob("checkpoint-*")
    shutil.copytree(checkpoint, job.home.checkpoints / checkpoint.name)
    job.write(training=training | {"epochs": 3}, **sections)
    assert job.run(resume=True) == 0, job.explain()
    assert job.lines(Resumed)[-1].iteration == 20
    assert torch.equal(load_file(job.home.checkpoints / MODEL)["weight"], load_file(STORED / MODEL)["weight"])
