"""Explaining a job's state from its status, pods and Events."""

from datetime import UTC, datetime, timedelta

import pytest
from documents import terminated
from kubernetes_fakes.api_errors import status
from message_facts import mentions
from sample_runs.explanations import cluster_status_lines

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_client.cluster import Client
from backupsync_client.cluster.events import belongs_to_job
from backupsync_client.cluster.explain import explain_pods
from backupsync_client.cluster.pods import state_of
from backupsync_client.cluster.types import event_of, job_of

from .cluster_objects import JOB, job_object, pod_object, pod_path

NOW = datetime(2026, 1, 2, 3, 5, tzinfo=UTC)
EVENTS = "/api/v1/namespaces/team/events"
UNSCHEDULABLE = {
    "phase": "Pending",
    "conditions": [
        {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/2 nodes"}
    ],
}


def event(kind, name, reason="Created", moment="2026-01-02T03:04:06Z", **fields):
    return {
        "involvedObject": {"kind": kind, "name": name},
        "reason": reason,
        "message": "said",
        "lastTimestamp": moment,
    } | fields


def test_an_unreconciled_job_is_reported():
    job = job_of(job_object())
    lines = list(cluster_status_lines(job, NOW))
    assert mentions(lines[1], "no operator", "55 s", "namespace team")
    assert len(list(cluster_status_lines(job, job.created + timedelta(seconds=2)))) == 1, "give it a moment"


def test_an_unreconciled_change_is_reported():
    lines = list(cluster_status_lines(job_of(job_object("Running", observedGeneration=1)), NOW))
    assert mentions(lines, "not reconciled", "generation 2")


def test_conditions_counters_and_decisions_are_reported(client, fake):
    reported = job_object(
        "Running",
        conditions=[{"type": "Ready", "status": "False", "reason": "BelowQuorum", "message": "1 of 2"}],
        ranks=[
            {"rank": 1, "attempt": 4, "pod": "digits-worker-1-4", "crashes": 2, "crashesTotal": 3},
            {"rank": 0, "attempt": 1},
        ],
        decisions=[{"text": f"decision {i}"} for i in range(12)],
        aggregator={"epoch": 2, "crashes": 1},
        remarks=[{"reason": "LeftOut", "message": "2 mini-batches were left out: look at item 7"}],
    )
    fake.put(JOB, reported)
    lines = client.explain("digits")
    assert "condition Ready=False (BelowQuorum): 1 of 2" in lines
    assert mentions(lines, "worker 1", "digits-worker-1-4", "3 crashes", "2", "backoffLimit")
    assert mentions(lines, "aggregator", "1 crash", "0 disruptions")
    assert "LeftOut: 2 mini-batches were left out: look at item 7" in lines
    assert next(line for line in lines if "decision" in line) == "operator decision: decision 4"
    assert lines[-1] == "operator decision: decision 11"


def straggling(**changes):
    ranks = [
        {"rank": 0, "attempt": 1, "verdict": "Healthy"},
        {"rank": 1, "attempt": 1, "verdict": "Straggler", "slow": True, "reason": "busy for 0.3 s"},
        {"rank": 2, "attempt": 1, "verdict": "Healthy"},
    ]
    decisions = [{"text": "replace worker 1: busy for 0.3 s"}, {"text": "phase Running"}]
    progress = {"iterationsPerSecond": 2.0, "windowIterations": 60, "windowSeconds": 120}
    given = {"ranks": ranks, "decisions": decisions, "progress": progress}
    job = job_object("Running", **{**given, **changes})
    job["spec"]["aggregation"] = {"workers": 5, "backupWorkers": 1}  # enough peers for straggler detection
    return job


def test_straggler_events_are_listed_in_order(client, fake):
    reported = straggling()
    reported["spec"]["stragglers"] = {"mode": "Enforce"}
    fake.put(JOB, reported)
    for index, (reason, message) in enumerate(
        [
            ("StragglerDetected", "worker 1 (attempt 1): busy for 0.3 s"),
            ("StragglerSurged", "replace worker 1: busy for 0.3 s"),
        ]
    ):
        moment = f"2026-01-02T03:05:0{index}Z"
        fake.put(f"{EVENTS}/s{index}", event("BackupSyncJob", "digits", reason, moment, message=message))
    lines = client.explain("digits")
    about = lines[lines.index("the job's state is Running") + 1 :]
    assert mentions(about[0], "Enforce", "2 min", "0.5 s")
    assert "detected within 14 min" in about[1]
    assert about[2:] == [
        "workers 0, 2: Healthy",
        "worker 1 (attempt 1): Straggler: busy for 0.3 s",
        "2026-01-02 03:05:00 UTC StragglerDetected: worker 1 (attempt 1): busy for 0.3 s",
        "2026-01-02 03:05:01 UTC StragglerSurged: replace worker 1: busy for 0.3 s",
        "operator decision: phase Running",
    ], "no decision repeats an event"


def test_the_window_in_use_is_shown_until_an_edit_is_applied(client, fake):
    reported = straggling()
    reported["spec"]["stragglers"] = {"window": {"seconds": 20, "iterations": 30, "samples": 2}}
    fake.put(JOB, reported)
    lines = client.explain("digits")
    assert mentions(lines, "windows of 2 min", "60 iterations")
    assert mentions(lines, "not confirmed", "stragglers.window")


def test_paused_remediation_is_reported(client, fake):
    reported = straggling()
    reported["metadata"]["annotations"] = {"backupsync.dev/pause-stragglers": "true"}
    fake.put(JOB, reported)
    assert mentions(client.explain("digits"), "Observe", "paused", "annotation")


def test_a_rule_of_a_newer_operator_does_not_hide_the_findings(client, fake):
    reported = straggling()
    reported["spec"]["stragglers"] = {"mode": "Telepathy"}
    fake.put(JOB, reported)
    lines = client.explain("digits")
    assert not any("detected within" in line for line in lines)
    assert "workers 0, 2: Healthy" in lines


@pytest.mark.parametrize(
    ("state", "message"),
    [
        (UNSCHEDULABLE, "Unschedulable: 0/2 nodes"),
        ({"phase": "Failed", "reason": "Evicted", "message": "disk"}, "Evicted: disk"),
        (
            {"containerStatuses": [{"name": "worker", "state": {"waiting": {"reason": "ImagePullBackOff"}}}]},
            "ImagePullBackOff",
        ),
        (
            {
                "phase": "Failed",
                "containerStatuses": [
                    {
                        "name": "worker",
                        "state": {
                            "terminated": {"exitCode": 137, "reason": "OOMKilled", "message": "a\nb\n"}
                        },
                    }
                ],
            },
            "OOMKilled (exit code 137): b",
        ),
        (
            {
                "initContainerStatuses": [
                    {"name": "init", "state": {"waiting": {"reason": "Err", "message": "m"}}}
                ]
            },
            "init container init: Err: m",
        ),
    ],
)
def test_the_reason_that_a_pod_is_not_running_is_reported(state, message):
    pod = {"metadata": {"name": "p"}, "status": state}
    assert state_of(ReplicaId("worker", 0, 1), pod).problem == message


def test_only_the_latest_pod_of_a_rank_is_reported():
    old = pod_object(state="terminated") | {"metadata": {"name": "digits-worker-0-1"}}
    new = pod_object(attempt=2) | {"metadata": {"name": "digits-worker-0-2"}}
    pods = [(ReplicaId("worker", 0, 1), old), (ReplicaId("worker", 0, 2), new)]
    assert list(explain_pods(pods)) == []
    assert list(explain_pods(pods[:1])) == ["pod digits-worker-0-1: Failed: Error (exit code 1)"]


def test_pods_with_the_same_problem_are_grouped(client, fake):
    fake.put(JOB, job_object("Pending"))
    for rank in range(3):
        stuck = {"status": {"phase": "Pending", "conditions": UNSCHEDULABLE["conditions"]}}
        fake.put(pod_path(rank=rank), pod_object(rank=rank, state="waiting") | stuck)
        reported = event(
            "Pod", f"digits-worker-{rank}-1", "FailedScheduling", type="Warning", message="0/2 nodes"
        )
        fake.put(f"{EVENTS}/e{rank}", reported)
        other = event("Pod", f"digits-worker-{rank}-1", "BackOff", type="Warning", message="again", count=2)
        fake.put(f"{EVENTS}/f{rank}", other)
    assert client.explain("digits")[1:] == [
        "pod digits-worker-0-1 and 2 more: Pending: Unschedulable: 0/2 nodes",
        "2026-01-02 03:04:06 UTC event Pod/digits-worker-0-1 and 2 more: BackOff: again (6×)",
    ], "events do not repeat the pods' problems"


CAUSE = 'rpc error: code = NotFound desc = "worker:9": not found'
PULLING = (
    ("Failed", "Error: ErrImagePull"),
    ("Failed", "Error: ImagePullBackOff"),
    ("BackOff", 'Back-off pulling image "worker:9"'),
    ("Failed", f'Failed to pull image "worker:9": {CAUSE}'),
)
"""The kubelet's message for a missing image."""


@pytest.mark.parametrize(
    ("waiting", "events"),
    [
        ({"reason": "ErrImagePull", "message": CAUSE}, []),
        (
            {"reason": "ImagePullBackOff", "message": f'Back-off pulling image "w": ErrImagePull: {CAUSE}'},
            [],
        ),
        (
            {"reason": "ImagePullBackOff", "message": 'Back-off pulling image "w"'},
            [
                "2026-01-02 03:04:06 UTC event Pod/digits-worker-0-1: Failed: "
                f'Failed to pull image "worker:9": {CAUSE}'
            ],
        ),
    ],
)
def test_a_missing_image_is_reported_once_with_its_cause(client, fake, waiting, events):
    fake.put(JOB, job_object("Pending"))
    stuck = {"containerStatuses": [{"name": "worker", "state": {"waiting": waiting}}]}
    fake.put(pod_path(), pod_object() | {"status": {"phase": "Pending", **stuck}})
    for index, (reason, message) in enumerate(PULLING):
        reported = event("Pod", "digits-worker-0-1", reason, type="Warning", message=message)
        fake.put(f"{EVENTS}/e{index}", reported)
    pod = f"pod digits-worker-0-1: Pending: {waiting['reason']}: {waiting['message']}"
    assert client.explain("digits")[1:] == [pod, *events]


def test_a_decision_that_repeats_an_event_is_omitted(client, fake):
    step = "restart worker 1 in place: busy for 0.3 s"
    fake.put(JOB, straggling(decisions=[{"text": f"Restart for worker 1 (attempt 1): {step}"}]))
    fake.put(f"{EVENTS}/s", event("BackupSyncJob", "digits", "StragglerRestarted", message=step))
    lines = client.explain("digits")
    assert [line for line in lines if step in line] == [f"2026-01-02 03:04:06 UTC StragglerRestarted: {step}"]


def test_a_sidecar_does_not_keep_a_pod_from_having_ended():
    pod = pod_object(state="terminated")
    pod["status"]["phase"] = "Running"
    pod["status"]["containerStatuses"].append({"name": "side", "state": {"running": {}}})
    found = state_of(ReplicaId("worker", 0, 1), pod)
    assert found.ended
    assert found.started


def test_events_are_those_of_the_job_its_pods_and_its_claim(client: Client, fake):
    fake.put(JOB, job_object("Running"))
    other = {"involvedObject": {"kind": "BackupSyncJob", "name": "digits", "uid": "an-earlier-one"}}
    for index, document in enumerate(
        [
            event("BackupSyncJob", "digits", "Running", "2026-01-02T03:04:09Z"),
            event("BackupSyncJob", "digits") | other,
            event("BackupSyncJob", "digits-2"),
            event("Pod", "digits-worker-0-1", "Started", "2026-01-02T03:04:07Z", type="Warning", count=3),
            event("Pod", "digits-worker-0-1", "Old", "2026-01-02T02:00:00Z"),
            event("Pod", "digits-2-worker-0-1"),
            event("Pod", "digits-worker-x"),
            event("PersistentVolumeClaim", "digits-checkpoint", "Bound", "2026-01-02T03:04:08Z"),
        ]
    ):
        fake.put(f"{EVENTS}/e{index}", document)
    found = client.events("digits")
    assert [e.reason for e in found] == ["Started", "Bound", "Running"]
    assert (found[0].kind, found[0].count, found[0].object) == ("Warning", 3, "Pod/digits-worker-0-1")


def test_events_of_one_second_are_in_the_order_in_which_they_were_written(client: Client, fake):
    fake.put(JOB, job_object("Running"))
    for name, reason in (("a", "Created"), ("b", "StragglerDetected"), ("a", "StragglerSurged")):
        fake.put(f"{EVENTS}/{name}", event("BackupSyncJob", "digits", reason))
    assert [e.reason for e in client.events("digits")] == ["StragglerDetected", "StragglerSurged"]


def test_events_of_the_newer_api_are_read_too():
    document = event("Pod", "p", lastTimestamp=None) | {
        "eventTime": "2026-01-02T03:04:05.678901Z",
        "series": {"count": 7, "lastObservedTime": "2026-01-02T03:09:00.000000Z"},
        "reportingComponent": "operator",
    }
    found = event_of(document)
    assert (found.count, found.source, found.time.minute) == (7, "operator", 9)
    assert not belongs_to_job({"involvedObject": "nonsense"}, job_of(job_object()))


def test_explain_works_without_permission_to_read_pods(client, fake):
    fake.put(JOB, job_object("Running"))
    for path in ("/api/v1/namespaces/team/pods", EVENTS):
        fake.refusals.append(("GET", path, 403, status(403, "Forbidden", "no")))
    lines = client.explain("digits")
    assert lines[0] == "the job's state is Running"
    assert [line.partition(":")[0] for line in lines[1:]] == [
        "cannot read pods",
        "cannot read events",
    ]


def test_pod_problems_and_the_latest_warnings_come_last(client, fake):
    fake.put(JOB, job_object("Pending"))
    fake.put(pod_path(), pod_object(state="waiting") | {"status": UNSCHEDULABLE})
    fake.put(f"{EVENTS}/e", event("Pod", "digits-worker-0-1", "FailedScheduling", type="Warning", count=2))
    assert client.explain("digits")[1:] == [
        "pod digits-worker-0-1: Pending: Unschedulable: 0/2 nodes",
        "2026-01-02 03:04:06 UTC event Pod/digits-worker-0-1: FailedScheduling: said (2×)",
    ]


def test_pods_of_an_earlier_job_and_their_late_events_are_left_out(client, fake):
    fake.put(JOB, job_object("Pending"))  # created at 03:04:05
    earlier = pod_object(state="terminated")
    earlier["metadata"]["labels"][names.UID_LABEL] = "an-earlier-job"
    fake.put(pod_path(), earlier)
    for index, (rank, uid, reason, first) in enumerate(
        [
            (0, "older", "FailedMount", "03:00:00"),
            (1, "its-start-expired", "Killing", "03:04:06"),
            (2, "same-second", "Failed", "03:04:05"),
            (2, "ours", "Scheduled", "03:04:08"),
            (2, "ours", "Killing", "03:04:08"),
        ]
    ):
        document = event("Pod", f"digits-worker-{rank}-1", reason, "2026-01-02T03:04:09Z", message=uid)
        document["involvedObject"]["uid"] = uid
        fake.put(f"{EVENTS}/e{index}", document | {"metadata": {"creationTimestamp": f"2026-01-02T{first}Z"}})
    assert [e.message for e in client.events("digits")] == ["ours", "ours"]
    assert client.explain("digits") == ["the job's state is Pending"]


@pytest.mark.parametrize(
    ("code", "message", "expected"),
    [
        (1, '{"level": "ERROR", "message": "no data"}\n', "Error (exit code 1): no data"),
        (
            1,
            '{"job":"d","uid":"u","epoch":1,"phase":"Failed","message":"diverged"}',
            "(exit code 1): diverged",
        ),
        (134, 'Fatal Python error: Aborted\n  File "a.py", line 2 in loss', "(SIGABRT)"),
    ],
)
def test_an_exit_is_described_with_its_message_and_signal(code, message, expected):
    pod = {"metadata": {}, "status": terminated("aggregator", code, "Error", message)}
    assert expected in state_of(ReplicaId("aggregator", 0, 1), pod).problem
