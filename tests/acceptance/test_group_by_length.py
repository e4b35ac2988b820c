"""Jobs with `training.loader.groupByLength`, judged by the examples that their weights show."""

import json

import pytest
import torch
from message_facts import mentions
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file

from backupsync.checkpoints.layout import DOCUMENT, MODEL
from backupsync.spec import load_manifest
from backupsync.trace import Ended, Gradient
from backupsync_client.local.replay import replay
from backupsync_worker.data.order import EpochOrder

from .programs.varying_lengths import lengths_of_texts

COUNT = 203
LENGTHS = torch.tensor(lengths_of_texts(COUNT))
SCRIPT = {"entrypoint": None, "script": "varying_lengths.py"}


@pytest.fixture
def job(jobs):
    return jobs("grouped")


def write(job, kind="Texts", *, grouped=True, **sections):
    defaults = {
        "program": {"entrypoint": f"varying_lengths:{kind}"},
        "aggregation": {"workers": 2},
        "training": {
            "iterations": None,
            "epochs": 1,
            "batchSize": 4,
            "optimizer": {"name": "SGD", "lr": 1.0},
        },
    }
    spec = {name: defaults.get(name, {}) | sections.get(name, {}) for name in defaults | sections}
    spec["training"]["loader"] = spec["training"].get("loader", {}) | {"groupByLength": grouped}
    return job.write(**spec)


def marks(job):
    return load_file(job.home.checkpoints / MODEL)["marks"]


def accepted(job):
    return [line for line in job.lines(Gradient) if line.outcome == "accepted"]


def reasons_of(job):
    return {remark["reason"] for remark in job.report["remarks"]}


def replays(job):
    return replay(load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints) == 0


@pytest.mark.parametrize(
    "sections",
    [
        {},
        {"program": SCRIPT},
        {"worker": {"processes": 2}},
        {"training": {"loader": {"workers": 1}}},
    ],
    ids=["program", "script", "processes", "loader"],
)
def test_the_first_update_has_the_longest_examples_of_the_first_window(job, sections):
    training = sections.get("training", {}) | {"epochs": None, "iterations": 40}
    write(job, **sections | {"training": training, "checkpoint": {"everyIterations": 1, "keep": 50}})
    assert job.run() == 0, job.explain()
    first = min(job.home.checkpoints.glob("checkpoint-00000001-*"))
    (trained,) = [
        tensor for name, tensor in load_file(first / "state.safetensors").items() if "marks" in name
    ]
    shuffled = EpochOrder(COUNT, 0).indices(0, 0, 20)  # 50 mini-batches, in nine windows of up to 6
    assert sorted(LENGTHS[trained > 0].tolist()) == sorted(LENGTHS[shuffled].tolist())[-8:]
    assert json.loads((first / DOCUMENT).read_text())["format"] == 4


def test_late_batches_are_requeued_without_epochs_and_the_run_replays(job):
    write(
        job,
        program={"entrypoint": "with_late_backup:Texts", "args": {"token_seconds": 2e-5}},
        aggregation={"backupWorkers": 1},
        training={"epochs": None, "iterations": 40},
    )
    assert job.run() == 0, job.explain()
    assert any(line.outcome == "dropped" for line in job.lines(Gradient))
    tickets = {line.ticket for line in accepted(job)}
    assert max(tickets) < len(tickets) + 6, "only those of the last steps are left"
    assert replays(job)


@pytest.mark.parametrize(
    "resumed",
    [
        {"aggregation": {"workers": 1, "backupWorkers": 1, "shards": 2}},
        {"aggregation": {"workers": 3, "shards": 2}, "training": {"batchSize": 7}},
    ],
    ids=["workers", "batchSize"],
)
def test_every_example_is_trained_once_across_a_resume(job, resumed):
    gate = job.gate("resumed")
    program = {"args": {"count": 1603, "gate": str(gate)}}
    write(job, program=program, aggregation={"shards": 2}).start().wait_for_iteration(3)
    job.engine.request_stop()
    job.wait(lambda: job.lines(Ended))
    gate.touch()
    assert job.finish() == 130, job.explain()

    assert write(job, program=program, aggregation={"shards": 2}, grouped=False).run(resume=True) == 2
    assert mentions(job.engine.error, "groupByLength = false", "training.initFrom")

    assert write(job, program=program, **resumed).run(resume=True) == 0, job.explain()
    assert (marks(job) > 0).all()
    assert job.report["examples"] == 1603
    assert not reasons_of(job) & {"DataChanged", "DataDiffers"}


def test_other_lengths_after_a_resume_are_reported(job):
    assert write(job, training={"epochs": None, "iterations": 2}).run() == 0, job.explain()
    (job.directory / "other lengths").touch()
    assert write(job, training={"epochs": None, "iterations": 4}).run(resume=True) == 0, job.explain()
    assert reasons_of(job) == {"DataChanged"}


def test_workers_with_different_lengths_fail_the_job(job):
    assert write(job, "LengthsOfItsOwn").run() == 1
    reason, message = failed_with(job)
    assert (reason, "other lengths" in message) == ("WrongData", True)


@pytest.mark.parametrize(
    ("kind", "program", "facts"),
    [
        ("WithoutLengths", {}, ("WithoutLengths has no method lengths(self, dataset)",)),
        ("Streamed", {}, ("is a stream (Numbers)",)),
        ("Texts", SCRIPT | {"args": {"has_lengths": False}}, ("attach()", "lengths(dataset)")),
    ],
    ids=["no method", "stream", "script"],
)
def test_a_job_without_lengths_is_refused(job, kind, program, facts):
    assert write(job, kind, program=program, aggregation={"workers": 1}).run() != 0
    _, message = failed_with(job)
    assert mentions(message, "groupByLength = true", *facts, "remove groupByLength")


def test_without_the_field_lengths_mean_nothing_and_the_trace_shows_the_padding(job):
    assert write(job, "UnusedLengths", grouped=False, aggregation={"workers": 1}).run() == 0, job.explain()
    assert not reasons_of(job)
    batches = LENGTHS[EpochOrder(COUNT, 0).indices(0, 0, COUNT)].split(4)
    expected = [len(batch) * float(batch.max() / batches[0].max()) for batch in batches]
    assert [line.size or line.examples for line in accepted(job)] == pytest.approx(expected, rel=1e-3)


def test_the_report_advises_grouping_and_then_calls_no_worker_slow(jobs):
    findings = {}
    for grouped in (False, True):
        job = write(
            jobs(f"grouped-{grouped}".lower()),
            grouped=grouped,
            program={"args": {"count": 2000, "token_seconds": 1e-4}},
            aggregation={"workers": 3},
            training={"epochs": None, "iterations": 60},
        )
        assert job.run() == 0, job.explain()
        breakdown = job.report["time_breakdown"]
        assert not breakdown["slowWorkers"]
        findings[grouped] = {finding["cause"]: finding["remedy"] for finding in breakdown["findings"]}
    assert mentions(findings[False]["batches"], "training.loader.groupByLength: true", "lengths(dataset)")
    assert not any("groupByLength: true" in remedy for remedy in findings[True].values())
