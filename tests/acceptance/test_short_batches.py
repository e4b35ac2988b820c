"""An epoch's short last mini-batch crashes no worker, and is blamed only for errors that its size causes."""

import pytest
from message_facts import mentions
from real_jobs.threaded_job import failed_with

from backupsync.trace import LeftOut, Membership

SCRIPT = """
import backupsync
from short_batches import Short

program = Short()
with backupsync.join() as session:
    model = session.attach(program.model(), program.dataset())
    for _ in session:
        session.push(program.loss(model, session.batch()))
"""
LOADER = {"loader": {"workers": 1}}
BACKUP = {"backupWorkers": 1, "adaptiveWait": True, "overlapForward": True}


def write(job, args, training=None, **sections):
    program = {"entrypoint": "short_batches:Short", "args": args}
    training = {"iterations": None, "epochs": 3} | (training or {})
    return job.write(**{"program": program, "training": training} | sections)


def warnings(job):
    return {remark["reason"]: f"{remark['fact']}; {remark['remedy']}" for remark in job.report["remarks"]}


def case(name, args, size=3, per_epoch=32, **sections):
    return pytest.param(args, size, per_epoch, sections, id=name)


@pytest.mark.parametrize(
    ("args", "size", "per_epoch", "sections"),
    [
        case("loss", {}, aggregation=BACKUP),
        case("shards", {}, aggregation=BACKUP | {"shards": 2}),
        case("backward", {"fault": "backward"}),
        case("batch-norm", {"fault": "", "rows": 33}, size=1),
        case("collate", {"fault": "collate"}),
        case("loader", {"fault": "collate"}, training=LOADER),
        case("accumulate", {"fault": "", "part": 4}, training={"accumulate": 2}),
        case("leader", {"part": 4}, worker={"processes": 2}),
        case("follower", {"fault": "", "part": 4}, worker={"processes": 2}),
        case("local-steps", {"rows": 43}, aggregation={"localSteps": 2}),
        case("min-batch-size", {}, training={"minBatchSize": 8}),
        case("stream", {"data": "stream"}),
        case("stream-loader", {"data": "stream", "fault": "collate"}, training=LOADER),
        case("sharded-stream", {"data": "sharded", "rows": 38}),
    ],
)
def test_it_is_left_out_without_a_crash(jobs, args, size, per_epoch, sections):
    job = write(jobs("short"), args, **sections)
    assert job.run() == 0, job.explain()
    assert mentions(warnings(job)["ShortBatchLeftOut"], f"{size} of 8", "training.loader.dropLast")
    assert "MiniBatchesLeftOut" not in warnings(job)
    assert {line.attempt for line in job.lines(Membership)} == {1}
    assert job.updates()[-1].examples == 3 * per_epoch
    assert {update.logged["size"] for update in job.updates()} == {args.get("part", 8)}


def test_a_faulty_item_in_it_is_reported_as_one(jobs):
    args = {"fault": "item", "data": "stream"}
    job = write(jobs("item"), args, {"epochs": 1, "maxLeftOut": 1}, aggregation={"maxRequeues": 1})
    assert job.run() == 0, job.explain()
    assert mentions(warnings(job)["MiniBatchesLeftOut"], "a wrong label", "dataset items")
    assert "dropLast" not in job.explain()


def test_a_transient_error_in_it_costs_no_example(jobs):
    job = write(jobs("once"), {"fault": "once"})
    assert job.run() == 0, job.explain()
    assert (job.directory / "has-failed").exists()
    assert job.updates()[-1].examples == 3 * 35
    assert "dropLast" not in job.explain()


def test_a_job_with_no_other_mini_batch_fails(jobs):
    job = write(jobs("only"), {"rows": 3}, {"epochs": None, "iterations": 5})
    assert job.run() == 1, job.explain()
    assert mentions(failed_with(job)[1], "batchSize = 8", "3 of 8", "dropLast")


@pytest.mark.parametrize(("data", "examples"), [("list", 96), ("stream", 88)])
def test_the_job_resumes_with_drop_last(jobs, data, examples):
    job = write(jobs("resumed"), {"data": data}, {"epochs": 1}, aggregation={"workers": 1})
    assert job.run() == 0, job.explain()
    write(job, {"data": data}, {"loader": {"dropLast": True}}, aggregation={"workers": 1})
    assert job.run(resume=True) == 0, job.explain()
    assert [update.examples for update in job.updates()] == list(range(8, examples + 1, 8))
    assert ("DataChanged" in warnings(job)) == (data == "stream")
    if data == "list":
        assert "ShortBatchLeftOut" not in warnings(job)


def test_the_crash_of_a_script_names_drop_last(jobs):
    program = {"entrypoint": None, "script": "loop.py"}
    job = write(
        jobs("script"), {}, {"epochs": 1, "maxLeftOut": 1}, program=program, aggregation={"maxRequeues": 1}
    )
    (job.directory / "loop.py").write_text(SCRIPT)
    assert job.run() == 0, job.explain()
    (left_out,) = job.lines(LeftOut)
    assert mentions(left_out.error, "RuntimeError", "short last mini-batch", "loader.dropLast")
