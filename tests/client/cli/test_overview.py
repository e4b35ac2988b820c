"""`explain` begins with the answer, and `status` shows only what needs attention."""

import shlex
from datetime import UTC, datetime

import pytest
from message_facts import mentions
from msgspec import structs
from rich.console import Console
from typer.testing import CliRunner

from backupsync import reasons
from backupsync.analysis.waiting.causes import CAUSES
from backupsync.analysis.waiting.totals import waiting_for
from backupsync.checkpoints.layout import NOT_WRITTEN
from backupsync.planner.lifecycle.types.quota_order import NamespaceJobs, QuotaWait, describe_wait
from backupsync.protocol.status_fields import Workers
from backupsync.reasons import groups
from backupsync_client.cli.app import app
from backupsync_client.cli.cluster_status import job_line, render_job
from backupsync_client.cli.local_backend import LocalBackend
from backupsync_client.cluster.types import job_of
from backupsync_client.job_details import JobDetails
from backupsync_client.overview import overview

NORMAL = [
    ("Accepted", "True", "Accepted", "the manifest is valid"),
    ("Ready", "True", "Training", "3 live workers; an iteration needs 2"),
    ("Failed", "False", "NotFinished", ""),
    ("StragglersPresent", "False", "NoStragglers", "no worker is persistently slow"),
    ("MetricsAvailable", "True", "MetricsFresh", "the metrics are available"),
    ("CrashLooping", "False", "NotLooping", "no replica is crashing repeatedly"),
    ("SlowShards", "False", "NoneSlow", "no shard delays iterations"),
    ("ShardsRedundant", "False", "CopiesOnOneNode", "both copies are on one node; " * 6),
]
SUCCEEDED = ("Succeeded", "True", "Completed", "400 iterations")
FINDING = {
    "cause": "compute",
    "ranks": [2],
    "ratio": 0.4,
    "message": "slow machine",
    "remedy": CAUSES["compute"].remedy,
}
PAST = {"findings": [FINDING]}
SLOW = PAST | {"slowWorkers": [{"rank": 2, "slowdown": 9, "seconds": 100, "lostSeconds": 40}]}


def job(*conditions, state="Running", mode="Enforce", last_worker=None, remarks=(), spec=(), **progress):
    by_type = {
        c[0]: dict(zip(("type", "status", "reason", "message"), c, strict=True))
        for c in (*NORMAL, *conditions)
    }
    pod = {"attempt": 1, "phase": "Running", "node": "n1"}
    ranks = [pod | {"rank": rank, "device": "cpu"} for rank in range(3)]
    ranks[2] |= last_worker or {}
    metrics = {"loss": 0.3385, "gradientNorm": 0.4413, "evaluation": {"accuracy": 0.987, "test_loss": 0.0328}}
    status = {
        "state": state,
        "conditions": [*by_type.values()],
        "ranks": ranks,
        "remarks": list(remarks),
        "shards": [pod | {"index": index, "state": "Live"} for index in range(3)],
        "aggregator": {"epoch": 1, "pod": "first-job-aggregator-1", "ready": True, "node": "n1"},
        "progress": {"iteration": 212, "iterations": 400, "etaSeconds": 600} | metrics | progress,
        "jobTime": {"trainingSeconds": 100},
        "stragglerRule": {"name": "BreakEven", "priceSeconds": 30},
    }
    aggregation = {"workers": 2, "backupWorkers": 1, "shards": "Auto"}
    spec = {"stragglers": {"mode": mode}, "aggregation": aggregation, **dict(spec)}
    return job_of({"metadata": {"name": "first-job", "namespace": "default"}, "spec": spec, "status": status})


def facts_of(job, flags, events=()):
    return JobDetails(job=job, now=datetime.now(UTC), flags=flags, events=events)


def answer(*conditions, **changes):
    return overview(facts_of(job(*conditions, **changes), "-n team"))


def status_text(*conditions, **changes):
    console = Console(width=80, color_system=None)
    with console.capture() as capture:
        console.print(render_job(job(*conditions, **changes)))
    return capture.get()


def test_a_healthy_job_fits_one_screen_and_needs_nothing():
    breakdown = {"findings": [{"message": "unknown cause", "ratio": 0.2}]}
    how, _, next_step = answer(timeBreakdown=breakdown)
    assert mentions(how, "normally", "212 of 400")
    assert mentions(next_step, "nothing to do", "10 min")
    text = status_text(timeBreakdown=breakdown)
    assert len(text.splitlines()) <= 24
    assert "unknown cause" not in text


def test_a_slow_worker_has_its_gain_and_the_time_of_its_replacement():
    _, why, next_step = answer(timeBreakdown=SLOW)
    assert mentions(why, "worker 2", "n1", "9 times", "67%")
    assert mentions(next_step, "replaced automatically", "60 s", "4 min", FINDING["remedy"])


def answer_after_hidden_slowdown(waiting_ratio):
    message = waiting_for([2], ["n1"], "worker") + "slow machine, 3.00 times slower"
    finding = FINDING | {"message": message, "ratio": waiting_ratio, "hiddenRatio": 0.22}
    return answer(SUCCEEDED, state="Succeeded", timeBreakdown={"findings": [finding]})


@pytest.mark.parametrize(
    ("ratio", "waiting"), [(0.0, "did not wait"), (0.004, "only <1%"), (0.03, "only 3%")]
)
def test_a_succeeded_job_says_that_a_hidden_slow_worker_has_cost_work_rather_than_time(ratio, waiting):
    how, why, _ = answer_after_hidden_slowdown(ratio)
    assert mentions(how, "succeeded", "lost work")
    assert mentions(why, "worker 2 on node n1", "3.00 times slower", waiting, "22%", "backup worker")
    assert "waiting" not in why


def test_a_succeeded_job_that_has_also_waited_long_for_a_hidden_slow_worker_says_so():
    how, why, _ = answer_after_hidden_slowdown(0.1)
    assert "more slowly" in how
    assert "waiting for worker 2" in why


def test_the_answer_does_not_deny_a_slowdown_that_is_not_confirmed():
    how, why, next_step = answer(timeBreakdown=PAST)
    assert "lost time" in how
    assert FINDING["message"] in why
    assert FINDING["remedy"] in next_step
    assert "normally" in answer(timeBreakdown=PAST, last_worker={"attempt": 2})[0]


@pytest.mark.parametrize(("conditions", "advice"), [((), "shuffle"), ((SUCCEEDED,), "get-model")])
def test_a_warning_has_its_fact_and_a_next_step_in_the_answer(conditions, advice):
    remark = {"reason": "MostPassesSkipped", "message": "worker 2 skipped 99% of its passes. " + "And " * 199}
    how, why, next_step = answer(*conditions, remarks=[remark])
    assert "1 warning" in how
    assert mentions(why, "worker 2", "99%")
    assert len(why) <= 3 * 80
    assert advice in next_step


@pytest.mark.parametrize(("ratio", "is_named"), [(0.09, False), (0.1, True)])
def test_a_finished_job_names_what_has_cost_it_a_tenth_of_its_time(ratio, is_named):
    _, why, next_step = answer(SUCCEEDED, timeBreakdown={"findings": [FINDING | {"ratio": ratio}]})
    assert (FINDING["message"] in why) == is_named
    assert "get-model" in next_step


def test_no_replacement_is_promised_that_will_not_come():
    assert "set stragglers.mode" in answer(timeBreakdown=SLOW, mode="Observe")[2]
    refused = {"decision": "a replacement waits for a node"}
    assert answer(timeBreakdown=SLOW, last_worker=refused)[2].startswith(
        "next: a replacement waits for a node;"
    )
    no_metrics = ("MetricsAvailable", "Unknown", "NotConfigured", "")
    assert "not replaced" in answer(no_metrics, timeBreakdown=SLOW)[2]


def test_a_machine_that_the_job_has_left_needs_no_check():
    assert "clock speeds" in status_text(timeBreakdown=SLOW)
    assert "clock speeds" not in status_text(timeBreakdown=PAST, last_worker={"attempt": 2})
    assert "clock speeds" not in status_text(timeBreakdown=SLOW, state="Succeeded")
    assert "normally" in answer(timeBreakdown=SLOW, last_worker={"attempt": 2})[0]


def test_the_remedy_for_a_quota_has_its_own_line():
    quota = "exceeded quota: team, requested: pods=1, used: pods=1, limited: pods=1"
    wait = QuotaWait(refusal=f'pods "x" is forbidden: {quota}', demand="", since=0)
    message = describe_wait("first-job", wait, NamespaceJobs())
    _, why, next_step = answer(("Ready", "False", "Forbidden", message), state="Pending")
    assert quota in why
    assert "raise the quota" in next_step


def test_a_hang_and_a_full_disk_come_before_a_slow_worker():
    hang = {"seconds": 180, "message": "rank 1 is out of data", "remedy": "use join()"}
    assert mentions(" ".join(answer(hang=hang, timeBreakdown=SLOW)), "3 min", "rank 1", "use join()")
    full = ("Ready", "True", "CheckpointFailed", f"a checkpoint {NOT_WRITTEN}no room")
    assert answer(full, timeBreakdown=SLOW)[1] == f"why:  {full[3]}"


REDISTRIBUTED = ("Ready", "True", "Redistributed", "2 of 3 workers are missing; it takes 2 times as long")
BELOW_QUORUM = ("Ready", "False", "BelowQuorum", "1 live worker; an iteration needs 2")
PENDING = {"phase": "Pending"}


def test_a_job_that_redistributes_is_training_and_says_what_the_missing_workers_cost():
    how, why, next_step = answer(REDISTRIBUTED, timeBreakdown=PAST, last_worker=PENDING)
    assert mentions(how, "is training", "workers are missing")
    assert REDISTRIBUTED[3] in why
    assert mentions(next_step, "`backupsync events first-job -n team`", "add or free nodes")
    assert "2 of 3 workers are missing" in status_text(REDISTRIBUTED)


def test_crashes_come_before_the_redistribution_that_they_cause():
    looping = ("CrashLooping", "True", reasons.WORKERS_CRASH, "worker 2 crashed")
    how, why, _ = answer(REDISTRIBUTED, looping)
    assert "crashed repeatedly" in how
    assert mentions(why, REDISTRIBUTED[3], "worker 2 crashed")


@pytest.mark.parametrize(("ready", "says_so"), [(REDISTRIBUTED, True), (BELOW_QUORUM, False)])
def test_the_progress_line_gives_the_work_of_the_live_workers(ready, says_so):
    line = job_line(structs.replace(job(ready), workers=Workers(live=1, desired=3)))
    assert "1 of 3 workers live" in line
    assert ("2× the usual work" in line) == says_so


def test_a_crash_shows_its_error_and_its_log():
    failed = ("Failed", "True", "BackoffLimitExceeded", f"worker 2 {'x' * 500}\n  File\nKeyError: 'label'")
    _, why, next_step = answer(failed, state="Failed", last_worker={"crashes": 3, "crashesTotal": 3})
    assert mentions(why, "worker 2", "KeyError")
    assert len(why) <= 3 * 80
    assert "`backupsync logs first-job -n team --rank 2`" in next_step


@pytest.mark.parametrize(("crashes", "says_so"), [((0, 0, 3), False), ((2, 0, 3), True)])
def test_a_crash_loop_says_if_the_suggested_log_is_one_of_several(crashes, says_so):
    facts = facts_of(job(("CrashLooping", "True", reasons.WORKERS_CRASH, "worker 0 crashed")), "-n team")
    workers = [
        structs.replace(worker, crashes=count, crashes_total=count)
        for worker, count in zip(facts.job.ranks, crashes, strict=True)
    ]
    next_step = overview(structs.replace(facts, job=structs.replace(facts.job, ranks=workers)))[2]
    assert "--rank 2 -p" in next_step
    assert ("2 workers have crashed" in next_step) == says_so


def test_a_suggested_command_finds_a_job_in_another_state_directory(tmp_path):
    backend = LocalBackend(tmp_path / "NAME of mine")
    succeeded = job(("Succeeded", "True", "Completed", ""), state="Succeeded")
    next_step = overview(facts_of(succeeded, backend.flags))[2]
    assert f"`backupsync get-model first-job {backend.flags}`" in next_step
    listed = CliRunner().invoke(app, ["list", *shlex.split(backend.flags)])
    assert listed.exit_code == 0, listed.output
    assert str(backend.root) in shlex.split(backend.flags)


@pytest.mark.parametrize(
    ("group", "kind", "status"), [(groups.FAILED, "Failed", "True"), (groups.PODS, "Ready", "False")]
)
def test_every_reason_has_a_remedy_in_plain_text(group, kind, status):
    for entry in group.entries:
        next_step = answer((kind, status, entry.reason, "details"))[2]
        assert not any(text in next_step for text in ("](", "NAME", "backupsync events")), entry.reason


def test_a_long_cause_keeps_its_facts_and_leaves_out_its_remedy():
    fact = f"errors have cost 9 examples (latest cause: {'a long path ' * 12})"
    _, why, _ = answer(("Failed", "True", "TooMuchLeftOut", f"{fact}; {'repair the data ' * 8}"))
    assert fact in why
    assert "repair" not in why
