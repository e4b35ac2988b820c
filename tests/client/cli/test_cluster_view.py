"""The status view of a cluster job is complete and fits the terminal."""

from datetime import UTC, datetime

import pytest
from message_facts import mentions
from rich.console import Console
from sample_runs.explanations import cluster_status_lines

from backupsync_client.cli.cluster_status import event_line, job_line, render_job, render_jobs
from backupsync_client.cluster.types import job_of
from backupsync_client.explain import explain_stragglers
from backupsync_client.formatting import age
from backupsync_client.job_types import Event

NOW = datetime(2026, 1, 2, 3, 7, 15, tzinfo=UTC)
OBJECT = {
    "metadata": {
        "name": "digits",
        "namespace": "team",
        "uid": "u",
        "generation": 1,
        "creationTimestamp": "2026-01-02T03:04:05Z",
    },
    "spec": {"aggregation": {"workers": 4, "backupWorkers": 2}},
}
RUNNING = {
    "state": "Running",
    "observedGeneration": 1,
    "startTime": "2026-01-02T03:04:06Z",
    "workers": {"desired": 6, "live": 5},
    "aggregator": {"epoch": 2, "pod": "digits-aggregator-2", "node": "node-b", "ready": True, "losses": 1},
    "progress": {
        "iteration": 212,
        "iterations": 400,
        "iterationsPerSecond": 8.92,
        "etaSeconds": 21,
        "loss": 0.2345,
        "examples": 27136,
        "evaluation": {"accuracy": 0.91},
        "checkpointIteration": 200,
    },
    "ranks": [
        {
            "rank": r,
            "attempt": 1 + (r == 3),
            "phase": "Running",
            "node": f"node-{r}",
            "crashesTotal": int(r == 3),
        }
        for r in range(6)
    ],
    "conditions": [
        {"type": "Accepted", "status": "True", "reason": "Accepted", "message": "checkpoints go to a claim"},
        {"type": "Ready", "status": "True", "reason": "Training", "message": "5 workers are live"},
        {"type": "Failed", "status": "False", "reason": "NotFinished"},
    ],
}


def job(**status):
    return job_of(OBJECT | {"status": RUNNING | status})


def drawn(renderable, width=100) -> str:
    console = Console(width=width, force_terminal=False, color_system=None, legacy_windows=False)
    with console.capture() as capture:
        console.print(renderable)
    return capture.get()


@pytest.mark.parametrize("width", [80, 100, 120])
def test_the_view_fits_and_shows_everything(width):
    text = drawn(render_job(job(), now=NOW), width)
    assert max(map(len, text.splitlines())) <= width
    for message in (
        "digits  Running  BackupSync  N=4 b=2  5/6 workers live  age 3m10s  in team",
        "iteration 212/400  8.92/s  0:21 left",
        "loss 0.2345   examples 27,136   accuracy 0.91",
        "digits-aggregator-2  ready  on node-b  1 disruption  checkpoint at",
        "iteration 200",
        "Ready=True",
    ):
        assert message in text


def test_local_steps_are_shown_next_to_n_and_b():
    asked = {"spec": {"aggregation": {"workers": 4, "backupWorkers": 2, "localSteps": 16}}}
    assert "N=4 b=2 localSteps=16  5/6 workers live" in drawn(
        render_job(job_of(OBJECT | asked | {"status": RUNNING}), now=NOW)
    )


def test_workers_are_grouped_by_their_device():
    assert "device" not in drawn(render_job(job(), now=NOW))
    ranks = [rank | {"device": "cpu" if rank["rank"] == 4 else "cuda:0 (L4)"} for rank in RUNNING["ranks"]]
    text = drawn(render_job(job(ranks=ranks), now=NOW))
    assert mentions(text, "cuda:0 (L4)", "workers 0-3, 5", "cpu", "worker 4")


def test_empty_columns_are_omitted():
    text = drawn(render_job(job(), now=NOW))
    assert "attempt" in text
    assert "crashes" in text
    assert "evictions" not in text
    assert "Failed=False" not in text
    quiet = [rank | {"attempt": 1, "crashesTotal": 0} for rank in RUNNING["ranks"]]
    assert "attempt" not in drawn(render_job(job(ranks=quiet), now=NOW))


def test_ranks_that_are_not_running_come_first_when_there_are_many():
    ranks = [{"rank": r, "phase": "Pending" if r == 90 else "Running"} for r in range(100)]
    text = drawn(render_job(job(ranks=ranks), rows=5, now=NOW))
    assert "90  pending" in text
    assert "… and 95 more" in text


def test_ranks_of_a_finished_job_without_pods_are_left_out():
    ranks = [{"rank": r, "phase": "Absent"} for r in range(3)]
    over = job(state="Succeeded", ranks=ranks, completionTime="2026-01-02T03:05:06Z")
    text = drawn(render_job(over, now=NOW))
    assert "absent" not in text
    assert "took 1:00" in text


def test_a_job_that_is_not_training_shows_no_eta():
    text = drawn(render_job(job(state="Pending"), now=NOW))
    assert "iteration 212/400" in text
    assert "8.92/s" not in text
    assert "left" not in text


def test_a_failure_and_a_refused_suspension_are_shown():
    conditions = [{"type": "Failed", "status": "True", "reason": "BackoffLimitExceeded", "message": "rank 1"}]
    assert "Failed=True  BackoffLimitExceeded  rank 1" in drawn(
        render_job(job(state="Failed", conditions=conditions), now=NOW)
    )
    refused = [{"type": "Suspended", "status": "False", "reason": "SuspendRefused", "message": "lost"}]
    document = OBJECT | {"spec": OBJECT["spec"] | {"runPolicy": {"suspend": True}}}
    asked = job_of(document | {"status": RUNNING | {"conditions": refused}})
    text = drawn(render_job(asked, now=NOW))
    assert "Suspending" in text
    assert "SuspendRefused" in text


def test_an_unreconciled_job_is_shown_as_such():
    assert "no operator has reconciled the job yet" in drawn(render_job(job_of(OBJECT), now=NOW))


def test_jobs_are_a_table():
    text = drawn(render_jobs([job(), job_of(OBJECT)], namespaces=True, now=NOW))
    headings, running, pending = (line.split() for line in text.splitlines())
    assert headings == ["NAMESPACE", "JOB", "STATE", "WORKERS", "ITERATION", "RATE", "REMAINING", "AGE"]
    assert running == ["team", "digits", "Running", "5/6", "212/400", "8.92/s", "21s", "3m10s"]
    assert pending == ["team", "digits", "Pending", "0/0", "–", "–", "–", "3m10s"]


def test_the_one_line_status():
    (line,) = job_line(job()).splitlines()
    assert mentions(line, "digits", "Running", "212/400", "8.92 it/s", "5 of 6", "eta 0:21")
    assert mentions(line, "loss 0.2345", "accuracy 0.91")
    assert job_line(job_of(OBJECT)) == "digits: Pending, 0 of 0 workers live"


def test_an_event_line_has_time_reason_and_object():
    event = Event(
        time=None, kind="Warning", reason="BackOff", message="m", object="Pod/digits-worker-0-1", count=3
    )
    assert event_line(event) == "--:--:-- warning: BackOff: m  (pod/digits-worker-0-1)  3×"


@pytest.mark.parametrize(
    ("seconds", "message"), [(0, "0s"), (119, "1m59s"), (7200, "2h0m"), (200_000, "2d7h"), (-5, "0s")]
)
def test_ages_are_formatted_like_kubectl(seconds, message):
    assert age(datetime.fromtimestamp(NOW.timestamp() - seconds, UTC), NOW) == message


def test_a_straggler_shows_its_slowdown_and_a_node_name_is_not_parsed_as_markup():
    ranks = [
        {"rank": 0, "attempt": 1, "phase": "Running", "node": "[red]a", "busyRatio": 1.02},
        {"rank": 1, "attempt": 1, "phase": "Running", "node": "b", "busyRatio": 2.36, "slow": True},
        {"rank": 2, "attempt": 1, "phase": "Pending", "slow": True},
    ]
    rows = [line.split() for line in drawn(render_job(job(ranks=ranks), now=NOW)).splitlines()]
    at = rows.index(["worker", "pod", "node"])
    assert rows[at + 1 : at + 4] == [
        ["0", "running", "[red]a"],
        ["1", "running", "b", "slow", "2.4×"],
        ["2", "pending", "–", "slow"],
    ]


def test_a_long_node_name_is_truncated_before_any_number():
    long = {"node": "gke-training-pool-a100-spot-7f3a9c1e-x2k9.europe-west4", "losses": 1}
    ranks = [RUNNING["ranks"][3] | long | {"slow": True, "busyRatio": 3.0}]
    rows = [line.split() for line in drawn(render_job(job(ranks=ranks), now=NOW), 80).splitlines()]
    row = rows[rows.index(["worker", "attempt", "pod", "node", "crashes", "disruptions"]) + 1]
    assert row[3].endswith("…")
    assert row[-4:] == ["1", "1", "slow", "3.0×"]


def test_the_view_lists_the_shards():
    shard = {"attempt": 1, "phase": "Running", "state": "Live", "node": "node-a", "parameterBytes": 2_000_000}
    shards = [shard | {"index": 0}, shard | {"index": 1, "node": "node-z", "slow": True, "evictions": 1}]
    spec = {"aggregation": {"workers": 4, "backupWorkers": 2, "shards": 2}}
    text = drawn(
        render_job(job_of(OBJECT | {"spec": spec, "status": RUNNING | {"shards": shards}}), now=NOW), 80
    )
    assert "N=4 b=2 shards=2" in text
    (slow,) = (line.split() for line in text.splitlines() if "node-z" in line)
    assert (slow[:3], slow[-2:]) == (["1", "live", "running"], ["1", "slow"])


def test_the_view_shows_the_number_of_shards_that_auto_stands_for():
    spec = {"aggregation": {"workers": 4, "backupWorkers": 2, "shards": "Auto"}}
    status = RUNNING | {"shards": [{"index": index} for index in range(3)]}
    text = drawn(render_job(job_of(OBJECT | {"spec": spec, "status": status}), now=NOW), 80)
    assert "N=4 b=2 shards=3" in text


def test_the_view_shows_who_serves_and_mirrors_each_part():
    places = [{"servedBy": 0}, {"servedBy": 2}, {"servedBy": 2, "mirroredBy": 0}]
    shards = [{"index": i, "phase": "Running", "node": "node-z", **place} for i, place in enumerate(places)]
    lines = drawn(render_job(job(shards=shards), now=NOW), 80).splitlines()
    shown = [line.split()[-2:] for line in lines if "node-z" in line]
    assert shown == [["0", "none"], ["2", "none"], ["2", "0"]]


def test_a_finding_without_a_remedy_is_shown_without_one():
    finding = {"ranks": [3], "ratio": 0.25, "message": "waiting for rank 3: unknown cause"}
    slow = job(state="Running", progress={"timeBreakdown": {"findings": [finding]}})
    for text in (drawn(render_job(slow, now=NOW)), "\n".join(cluster_status_lines(slow, NOW))):
        assert "25% waiting for rank 3" in text
        assert "remedy" not in text


@pytest.mark.parametrize("state", ["Running", "Suspended"])
def test_the_findings_are_always_shown_and_a_hang_only_while_the_job_runs(state):
    finding = {"ratio": 0.25, "message": "rank 3 on node [/a]", "remedy": "replace it"}
    hang = {"seconds": 75, "message": "rank 1 is at \x1b[2J.py:7", "remedy": "read its stack"}
    hung = job(state=state, progress={"timeBreakdown": {"findings": [finding]}, "hang": hang})
    for text in (drawn(render_job(hung, now=NOW)), "\n".join(cluster_status_lines(hung, NOW))):
        assert all(part in text for part in ("25% rank 3 on node [/a]", "replace it"))
        assert ("still: rank 1" in text) == ("read its stack" in text) == (state == "Running")
        assert "\x1b" not in text
    assert ("rank 1" in job_line(hung)) == (state == "Running")


@pytest.mark.parametrize(
    "progress",
    [
        {"hang": {"message": "rank 1 is at a.py, line 7"}},
        {"standstillNote": "rank 1 is at a.py, line 7"},
        {"catchingUp": "rank 1 is at a.py, line 7"},
    ],
    ids=["a hang", "a note", "catching up"],
)
def test_ranks_that_stand_still_are_shown_without_an_empty_remedy(progress):
    running = job(state="Running", progress=progress)
    for text in (drawn(render_job(running, now=NOW)), "\n".join(cluster_status_lines(running, NOW))):
        assert "rank 1 is at a.py, line 7" in text
        assert "remedy" not in text


def test_status_and_explain_divide_the_jobs_time():
    timed = job(
        jobTime={"trainingSeconds": 420, "slowWorkerSeconds": 120, "restartSeconds": 60, "hiddenSeconds": 75}
    )
    for text in (drawn(render_job(timed, now=NOW), 200), "\n".join(cluster_status_lines(timed, NOW))):
        assert "70% training, 20% waiting for slow workers, 10% restarting" in text
    assert "restarting" not in drawn(render_job(job(), now=NOW))


def test_status_and_explain_show_the_rule_its_price_and_what_a_slow_worker_has_cost():
    slow = {"slow": True, "verdict": "Straggler", "reason": "it has cost the job 130 s", "lostSeconds": 130}
    observed = job_of(
        OBJECT
        | {
            "spec": {"aggregation": {"workers": 2}},
            "status": RUNNING
            | {
                "ranks": [RUNNING["ranks"][0] | {"verdict": "Healthy"}, RUNNING["ranks"][1] | slow],
                "jobTime": {"trainingSeconds": 420},
                "stragglerRule": {
                    "name": "BreakEven",
                    "reason": "it is the default",
                    "priceSeconds": 40,
                    "missedSavingSeconds": 50,
                },
            },
        }
    )
    explanation = "\n".join([*cluster_status_lines(observed, NOW), *explain_stragglers(observed)])
    for text in (drawn(render_job(observed, now=NOW), 200), explanation):
        assert mentions(text, "1", "130 s")
        assert mentions(text, "Enforce", "0:50")
    assert mentions(explanation, "BreakEven", "40 s")
    assert "it is the default" not in explanation
    assert "minimumPeers" not in explanation


def test_the_loss_fits_beside_a_workers_failures():
    ranks = [RUNNING["ranks"][3] | {"slow": True, "busyRatio": 1.4, "lostSeconds": 130, "losses": 1}]
    assert mentions(drawn(render_job(job(ranks=ranks), now=NOW), 80), "node-3", "130 s", "slow 1.4×")


def test_status_and_explain_show_the_capacity_that_a_backup_worker_hides():
    finding = {"ratio": 0.0, "hiddenRatio": 0.12, "ranks": [2], "message": "waiting for rank 2"}
    hidden = job(progress={"timeBreakdown": {"findings": [finding]}})
    for text in (drawn(render_job(hidden, now=NOW), 200), "\n".join(cluster_status_lines(hidden, NOW))):
        assert mentions(text, "12%", "capacity", "backup worker")


def test_the_progress_shows_the_epoch_of_the_data_if_it_is_known():
    counted = job(progress=RUNNING["progress"] | {"dataEpochs": 4.5})
    assert "212/400  epoch 4.50" in drawn(render_job(counted, now=NOW), 80)
    assert "212/400  epoch 4.50" in job_line(counted)
    assert "epoch" not in job_line(job())
