"""Output and exit codes of the commands against a fake API server."""

import json
import re

import pytest
from kubernetes_fakes.api_errors import status
from message_facts import mentions
from typer.testing import CliRunner

from backupsync_client.cli import cluster_status
from backupsync_client.cli.app import app
from backupsync_client.cli.cluster_status import follow_job
from backupsync_client.cluster import ClusterError, Unreachable, connection
from backupsync_client.cluster.download import ModelRequest, fetch_model

from .cluster_objects import JOB, job_object, pod_object, pod_path

MANIFEST = json.dumps(
    {key: value for key, value in job_object().items() if key != "metadata"}
    | {"metadata": {"name": "digits"}}
)
EVENTS = "/api/v1/namespaces/team/events"


@pytest.fixture
def call(kubeconfig, tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_TARGET", "cluster")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.yaml").write_text(MANIFEST)
    (tmp_path / "digits.py").write_text("class Digits: ...\n")
    return lambda *arguments: CliRunner().invoke(app, list(arguments))


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(cluster_status, "_POLL_SECONDS", 0.01)


def failed(**fields):
    reported = {"type": "Failed", "status": "True", "reason": "BackoffLimitExceeded", "message": "rank 1"}
    return job_object("Failed", conditions=[reported], **fields)


def event(name, reason, **fields):
    about = {"kind": "BackupSyncJob" if name == "digits" else "Pod", "name": name}
    when = {"lastTimestamp": "2026-01-02T03:05:00Z", "message": "said"}
    return {"involvedObject": about, "reason": reason} | when | fields


def test_submit_prints_the_namespace_and_a_next_step(call, fake):
    answer = call("submit", "job.yaml")
    assert answer.exit_code == 0, answer.stderr
    where = answer.stderr.splitlines()[-1]
    assert mentions(where, "submitted", "namespace team", "digits.py", "18 bytes", "ConfigMap digits-program")
    assert "`backupsync logs digits --all -f -n team`" in answer.stdout
    again = call("submit", "job.yaml")
    assert again.exit_code == 2
    assert "already exists" in again.stderr


def test_submit_prints_the_job_as_json(call, fake):
    reported = json.loads(call("submit", "job.yaml", "-o", "json").stdout)
    assert (reported["name"], reported["state"], reported["aggregation"]["backupWorkers"]) == (
        "digits",
        "Pending",
        1,
    )
    contradiction = call("submit", "job.yaml", "--program", "digits.py", "--no-program")
    assert contradiction.exit_code == 2
    assert "are mutually exclusive" in contradiction.stderr


def test_a_program_without_the_class_is_not_sent(call, fake, tmp_path):
    (tmp_path / "digits.py").write_text("class Digit: ...\n")
    refused = call("submit", "job.yaml")
    assert refused.exit_code == 2
    assert "spec.program.entrypoint = 'digits:Digits'" in refused.stderr
    assert "did you mean" in refused.stderr
    assert call("status", "digits").exit_code == 2, "nothing was sent"


def test_following_ends_with_the_job_and_shows_each_event_once(client, fake, capfd):
    reads = []

    def advance(request):
        reads.append(request)
        if len(reads) == 3:
            fake.put(JOB, failed())

    fake.put(JOB, job_object("Running"))
    fake.put(f"{EVENTS}/a", event("digits", "Running"))
    fake.put(f"{EVENTS}/b", event("digits-worker-0-1", "BackOff", type="Warning"))
    fake.put(f"{EVENTS}/c", event("digits-worker-0-1", "Pulled"))
    for probe, count in (("Startup", 9), ("Liveness", 1), ("Readiness", 2)):
        warning = {"message": f"{probe} probe failed", "type": "Warning", "count": count}
        fake.put(f"{EVENTS}/{probe.lower()}", event("digits-aggregator-1", "Unhealthy", **warning))
    fake.refusals.append(("GET", JOB, 503, status(503, "ServiceUnavailable", "starting")))
    get = client.get
    client.get = lambda name: (advance(name), get(name))[1]
    assert follow_job(client, "digits").state == "Failed"
    message = capfd.readouterr().err
    assert message.count("Running: said") == 1
    assert message.count("warning: BackOff: said  (pod/digits-worker-0-1)") == 1
    assert "Pulled" not in message
    assert re.findall(r"(\w+) probe failed", message) == ["Readiness"]
    assert "digits: Failed" in message


def test_following_works_without_permission_to_read_events(client, fake, capfd):
    fake.put(JOB, job_object("Succeeded"))
    fake.refusals.append(("GET", EVENTS, 403, status(403, "Forbidden", "no")))
    assert follow_job(client, "digits").state == "Succeeded"
    (line,) = capfd.readouterr().err.splitlines()
    assert "digits: Succeeded" in line


def test_a_long_api_server_outage_ends_following(client, fake, monkeypatch):
    monkeypatch.setattr(connection, "UNREACHABLE_SECONDS", -1.0)
    fake.refusals.append(("GET", JOB, 503, status(503, "ServiceUnavailable", "starting")))
    with pytest.raises(Unreachable):
        follow_job(client, "digits")


def test_a_followed_job_that_fails_is_exit_code_1(call, fake):
    fake.put(JOB, failed())
    answer = call("status", "digits", "--follow")
    assert answer.exit_code == 1
    assert "Failed=True" in answer.stdout
    fake.put(JOB, job_object("Succeeded"))
    assert call("status", "digits", "-f").exit_code == 0
    local = call("status", "digits", "-f", "--local")
    assert local.exit_code == 2
    assert "works only on a cluster" in local.stderr


def test_the_exit_code_of_wait_reflects_the_outcome(call, fake):
    fake.put(JOB, job_object("Succeeded"))
    assert call("wait", "digits").exit_code == 0
    assert json.loads(call("wait", "digits", "-o", "json").stdout)["state"] == "Succeeded"
    assert call("wait", "digits", "--for", "FAILED").exit_code == 1
    fake.put(JOB, failed())
    answer = call("wait", "digits")
    assert answer.exit_code == 1
    assert mentions(answer.stderr, "digits", "Failed", "succeeded", "BackoffLimitExceeded: rank 1")
    fake.put(JOB, job_object("Running"))
    assert call("wait", "digits", "--timeout", "0").exit_code == 124
    answer = call("wait", "digits", "--for", "lunch")
    assert answer.exit_code == 2
    assert mentions(answer.stderr, "--for 'lunch'", "accepted, running")


def test_list_prints_jobs_or_a_note_that_there_are_none(call, fake):
    answer = call("list")
    assert (answer.exit_code, answer.stdout, answer.stderr) == (0, "", "no jobs in namespace team\n")
    assert call("list", "-A").stderr == "no jobs in any namespace\n"
    fake.put(JOB, job_object("Running"))
    assert call("list").stdout.splitlines()[1].split()[:2] == ["digits", "Running"]
    assert [job["name"] for job in json.loads(call("list", "-o", "json").stdout)] == ["digits"]
    assert "local jobs have no namespace" in call("list", "--local", "-A").stderr


def test_events_and_reasons_are_lines_or_json(call, fake):
    fake.put(JOB, job_object("Running"))
    fake.put(f"{EVENTS}/a", event("digits", "Running"))
    assert call("events", "digits").stdout.endswith("Running: said\n")
    [reported] = json.loads(call("events", "digits", "-o", "json").stdout)
    assert (reported["reason"], reported["object"], reported["time"]) == (
        "Running",
        "BackupSyncJob/digits",
        "2026-01-02T03:05:00Z",
    )
    assert call("explain", "digits").stdout.startswith("digits is running\nwhy:")
    reported = json.loads(call("explain", "digits", "-o", "json").stdout)
    assert reported == {"job": "digits", "reasons": ["the job's state is Running"]}


def test_logs_of_all_pods_prefix_each_line_with_its_source(call, fake):
    fake.put(JOB, job_object("Running"))
    fake.put(pod_path(), pod_object())
    fake.put(pod_path("aggregator"), pod_object("aggregator"))
    fake.write(pod_path(), "2026-01-02T03:04:05.000000002Z", "second")
    fake.write(pod_path("aggregator"), "2026-01-02T03:04:05.000000001Z", "first")
    assert call("logs", "digits").stdout == "first\n"
    assert call("logs", "digits", "--rank", "0").stdout == "second\n"
    assert call("logs", "digits", "--all").stdout.splitlines() == [
        "aggregator-1   | first",
        "worker-0-1     | second",
    ]
    line = json.loads(call("logs", "digits", "--rank", "0", "-o", "json").stdout)
    assert (line["pod"], line["text"], line["attempt"]) == ("digits-worker-0-1", "second", 1)


def test_changing_a_job_prints_the_result_and_a_next_step(call, fake):
    fake.put(JOB, job_object("Running"))
    assert mentions(call("scale", "digits", "--workers", "3").stdout, "digits", "N = 3, b = 1")
    assert "not suspended" in call("resume", "digits").stdout
    message = call("suspend", "digits", "-n", "team").stdout
    assert mentions(message, "suspended", "`backupsync resume digits -n team`")
    assert json.loads(call("resume", "digits", "-o", "json").stdout)["suspend"] is False
    fake.put("/api/v1/namespaces/team/persistentvolumeclaims/digits-checkpoint", {})
    message = call("delete", "digits").stdout
    assert mentions(message, "deleted", "kept", "PersistentVolumeClaim digits-checkpoint")
    assert call("delete", "digits").exit_code == 2


def test_changing_a_finished_job_reports_no_effect(call, fake):
    fake.put(JOB, failed())
    for change in (("suspend",), ("resume",), ("scale", "--workers", "3")):
        message = call(change[0], "digits", *change[1:]).stdout
        assert mentions(message, "Failed", "no effect")


def test_metrics_of_running_pods_are_targets(call, fake):
    fake.put(JOB, job_object("Running"))
    assert "has no running pods" in call("metrics", "digits").stderr
    pod = pod_object()
    pod["status"]["podIP"] = "fd00::7"
    fake.put(pod_path(), pod)
    assert call("metrics", "digits").stdout == "http://[fd00::7]:8081/metrics  worker 0\n"
    [target] = json.loads(call("metrics", "digits", "-o", "json").stdout)
    assert target["labels"] == {
        "namespace": "team", "job_name": "digits", "pod": "digits-worker-0-1",
        "role": "worker", "rank": "0", "attempt": "1",
    }  # fmt: skip


def test_a_model_in_the_empty_dir_of_a_finished_job_is_reported_as_gone(call, fake):
    fake.put(JOB, job_object("Succeeded", images={"aggregator": "a:1"}))
    answer = call("get-model", "digits")
    assert answer.exit_code == 2
    assert mentions(answer.stderr, "emptyDir", "deleted")
    gone = call("get-model", "other")
    assert mentions(gone.stderr, "not found", "PersistentVolumeClaim other-checkpoint")
    fake.put("/api/v1/namespaces/team/persistentvolumeclaims/other-checkpoint", {})
    assert "--image IMAGE" in call("get-model", "other").stderr
    assert fake.asked("POST") == [], "no pod was made"


def test_delete_says_that_it_keeps_the_files_in_an_object_store(call, fake):
    job = job_object("Succeeded")
    fake.put(JOB, job | {"spec": job["spec"] | {"checkpoint": {"path": "s3://models/digits"}}})
    assert mentions(call("delete", "digits", "--checkpoints").stdout, "kept in s3://models/digits")
    assert JOB not in fake.objects


def test_a_reader_pod_that_fails_is_reported_and_deleted(call, fake):
    claim = {"volumeClaimTemplate": {"spec": {}}}
    job = job_object("Succeeded", images={"aggregator": "a:1"})
    fake.put(JOB, job | {"spec": job["spec"] | {"checkpoint": claim}})
    state = {"terminated": {"reason": "StartError", "message": "no python3"}}
    reported = {"phase": "Failed", "containerStatuses": [{"name": "reader", "state": state}]}

    def end_it(method, what, name):
        if (method, what) == ("POST", "pods"):
            fake.api.store.patch(("pods", "team", name), {"status": reported}, "status")

    fake.api.after = end_it
    answer = call("get-model", "digits")
    assert answer.exit_code == 2
    assert mentions(answer.stderr, "terminated", "StartError no python3")
    assert [path for path in fake.objects if "get-model" in path] == []


@pytest.mark.parametrize(
    ("checkpoint", "message"),
    [({}, "the model is gone"), ({"volumeClaimTemplate": {"spec": {}}}, "no reader")],
)
def test_get_model_turns_to_the_volume_when_the_job_ends_during_the_transfer(
    client, fake, tmp_path, checkpoint, message
):
    running, ended = (
        job | {"spec": job["spec"] | {"checkpoint": checkpoint}}
        for job in (job_object(state, images={"aggregator": "a:1"}) for state in ("Running", "Succeeded"))
    )
    fake.put(JOB, running)
    running = fake.objects[JOB]
    fake.put(JOB, ended)
    fake.put(pod_path("aggregator"), pod_object("aggregator"))

    def end(method, what, name):
        if (method, what) == ("POST", "pods"):
            fake.api.store.patch(
                ("pods", "team", name), {"status": {"phase": "Failed", "reason": "no reader"}}, "status"
            )

    fake.api.after = end
    with pytest.raises(ClusterError, match=message):
        fetch_model(client._connection, running, ModelRequest(tmp_path), None)
