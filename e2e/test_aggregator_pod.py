"""Deleting the aggregator's pod: training resumes from the checkpoint, or the job fails with a reason."""

import pytest

from backupsync.planner.kube import names
from backupsync.trace import Header, Resumed, Summary
from support.api import name_of
from support.job import alive, attempt_of, uids
from support.manifest import endless, pod_template
from support.namespace import Namespace
from support.trace_invariants import check_rounds
from support.traces import read_traces
from support.warning_events import LOST_AGGREGATOR


@pytest.mark.allow_warnings(*LOST_AGGREGATOR)
@pytest.mark.acceptance
def test_a_deleted_aggregator_resumes_from_its_checkpoint(ns: Namespace) -> None:
    job = ns.start_durable("resuming", **endless(), checkpoint={"everyIterations": 5})
    job.wait_for_iteration(12)
    before, workers, old = job.iteration(), job.pods("worker"), job.aggregator()
    assert old is not None

    ns.api.delete("pod", ns.name, name_of(old))

    job.wait(lambda: (a := job.answer()) is not None and a.epoch == 2 and a.iteration > before)
    job.wait(lambda: check_rounds(read_traces(job)[2]) > 0)  # the trace is written once a second
    traces = read_traces(job)
    resumed = next(line for line in traces[2] if isinstance(line, Resumed))
    assert resumed.iteration >= before - 5, "at most everyIterations are lost"
    assert check_rounds(traces[1]) >= before
    pod = job.aggregator()
    assert pod is not None
    assert attempt_of(pod) == 2
    crashes = {r["rank"]: r["crashes"] for r in job.status["ranks"]}
    assert set(crashes.values()) == {0}, "the workers get no crash counted"
    assert uids(workers) == uids(p for p in job.pods("worker") if alive(p)), "they waited and joined again"
    job.wait(lambda: job.has_event("AggregatorReplaced"))


@pytest.mark.full
@pytest.mark.allow_warnings("NoCheckpoint")
def test_without_a_durable_checkpoint_the_job_fails_instead_of_restarting(ns: Namespace) -> None:
    job = ns.start("forgetful", **endless())
    job.wait(lambda: (job.status.get("progress") or {}).get("iteration", 0) > 0)
    assert "deleted with the aggregator's pod" in job.condition("Accepted")["message"]
    pod = job.aggregator()
    assert pod is not None
    ns.api.delete("pod", ns.name, name_of(pod))
    condition = job.wait_until_failed()
    assert condition["reason"] == "NoCheckpoint"
    assert "checkpoint.storage" in condition["message"]


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.allow_warnings("NoCheckpoint", "TraceIncomplete")
def test_the_trace_does_not_fill_the_pods_disk_and_an_eviction_is_reported(ns: Namespace) -> None:
    little = {"resources": {"limits": {"ephemeral-storage": "8Mi"}}}
    job = ns.start(
        "roomy",
        **endless(step_seconds=0.0),
        aggregation={"workers": 2, "backupWorkers": 1},
        checkpoint={"everyIterations": 200},
        aggregator={"template": pod_template("aggregator", container=little)},
    )
    job.wait(lambda: job.has_event("TraceSummedUp"), timeout=300.0)
    header, summary, *_ = read_traces(job)[1]
    assert isinstance(header, Header)
    assert isinstance(summary, Summary)
    assert summary.iteration > 0

    pod = job.aggregator()
    assert pod is not None
    file = f"{names.SCRATCH_DIRECTORY}/large"
    fill = ("dd", "if=/dev/zero", f"of={file}", "bs=1M", "count=16")
    ns.api.kubectl("--namespace", ns.name, "exec", name_of(pod), "-c", "aggregator", "--", *fill)
    condition = job.wait_until_failed()
    assert condition["reason"] == "NoCheckpoint"
    assert "evicted: " in condition["message"]
    assert "ephemeral" in condition["message"]
