"""The client on the objects that three real jobs with a chief have left on a cluster."""

import io
import json
from pathlib import Path

import pytest
from message_facts import mentions
from typer.testing import CliRunner

from backupsync.planner.kube.checkpoint_storage import checkpoint_location
from backupsync.planner.kube.names import CHECKPOINT_DIRECTORY
from backupsync.spec.retired import UPGRADE_STEP
from backupsync_client.cli.app import app
from backupsync_client.cluster import Invalid, checkpoint_volume, download, files, pod_exec
from backupsync_client.cluster.checkpoint_volume import parse_job, reader_pod

from .cluster_objects import JOB, JOBS, PODS, job_object

STORED = Path(__file__).parents[2] / "versions" / "data" / "chief" / "cluster"
STATES = {"finished": "Succeeded", "running": "Running", "suspended": "Suspended"}
CORE = "/api/v1/namespaces/team"


def stored(name, part="job"):
    return json.loads((STORED / f"{name}.{part}.json").read_text())


def pods_of(fake, name):
    return [path for path in fake.objects if path.startswith(f"{PODS}/{name}-")]


def directory_of(name):
    return f"{CHECKPOINT_DIRECTORY}/{stored(name)['metadata']['uid']}"


@pytest.fixture(autouse=True)
def cluster(fake, kubeconfig, tmp_path, monkeypatch):
    for name in STATES:
        fake.put(f"{JOBS}/{name}", stored(name))
        for child in stored(name, "children")["items"]:
            if child["kind"] in ("Pod", "PersistentVolumeClaim"):
                fake.put(f"{CORE}/{child['kind'].lower()}s/{child['metadata']['name']}", child)
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("print(1)\n")


@pytest.fixture
def commands(monkeypatch):
    """The pod, container and arguments of each Python script that the client runs in a pod."""
    ran = []

    class Output(io.BytesIO):
        def __init__(self, container, command):
            super().__init__(b"[]" if command[2] == checkpoint_volume.RUNS_SCRIPT else b"")
            ran.append((container.pod, container.name, *command[3:]))

        def finish(self):
            pass

    for module in (pod_exec, download, files):
        monkeypatch.setattr(module, "CommandOutput", Output)
    monkeypatch.setattr(checkpoint_volume, "_await_running", lambda *_: None)
    return ran


def call(line):
    return CliRunner().invoke(app, line.split())


def printed(line):
    result = call(line)
    assert result.exit_code == 0, result.output
    return " ".join(result.stdout.split())


def test_the_jobs_are_listed_with_the_others(client, fake):
    fake.put(JOB, job_object("Running"))
    assert {job.name: job.retired for job in client.list()} == dict.fromkeys(STATES, True) | {"digits": False}
    assert mentions(printed("list --cluster"), "digits", *STATES)


@pytest.mark.parametrize("name", STATES)
def test_the_status_is_shown_and_explained(name):
    assert STATES[name] in printed(f"status {name} --cluster")
    advice = "the files that its script has saved" if name == "finished" else "CHANGELOG.md"
    assert advice in printed(f"explain {name} --cluster")


@pytest.mark.parametrize("name", ["finished", "running"])
def test_the_chiefs_log_is_among_the_logs(fake, name):
    for pod in pods_of(fake, name):
        fake.write(pod, "2027-01-05T18:00:00.000000000Z", "step 5: loss 0.9")
    assert "chief-1 | step 5: loss 0.9" in printed(f"logs {name} --cluster --all")


def test_the_events_of_the_chiefs_pod_belong_to_its_job(client, fake):
    for pod in ("running-chief-1", "running-b-chief-1"):
        fake.put(f"{CORE}/events/{pod}", {"involvedObject": {"kind": "Pod", "name": pod}, "reason": "Pulled"})
    assert [event.object for event in client.events("running")] == ["Pod/running-chief-1"]


def test_the_files_of_a_running_job_are_read_in_the_chiefs_pod(commands):
    assert "only its checkpoints" not in call("get-files running").stderr
    assert commands == [("running-chief-1", "chief", directory_of("running"), "this", "send")]


@pytest.mark.parametrize("name", ["finished", "suspended"])
def test_the_files_of_a_stopped_job_are_read_from_its_claim(client, fake, commands, name):
    client.files(name)
    client.checkpoints(name)
    listing, runs = commands
    assert listing[1:] == ("reader", directory_of(name), "this", "list")
    assert "/".join(runs[2:]) == directory_of(name)
    (volume,) = fake.asked("POST", "/pods")[0].body["spec"]["volumes"]
    assert volume["persistentVolumeClaim"]["claimName"] == f"{name}-checkpoint"


def test_a_volume_and_a_user_of_only_the_chiefs_template_are_used_to_read_its_files():
    job = stored("finished")
    volume = {"name": "out", "persistentVolumeClaim": {"claimName": "results"}}
    container = {
        "name": "chief",
        "volumeMounts": [{"name": "out", "mountPath": "/out"}],
        "securityContext": {"runAsUser": 7},
    }
    job["spec"]["chief"] = {"template": {"spec": {"containers": [container], "volumes": [volume]}}}
    job["spec"]["checkpoint"] = {"path": "/out/run"}
    place = checkpoint_location(parse_job(job), "uid")
    pod = reader_pod(job, place, "reader", "image")["spec"]
    assert (place.directory, place.durable) == ("/out/run", True)
    assert pod["volumes"][0]["persistentVolumeClaim"]["claimName"] == "results"
    assert pod["securityContext"]["runAsUser"] == 7


def test_the_trace_of_a_resumed_job_is_where_the_first_job_began_it(client, fake, commands):
    job = stored("finished")
    claim = {"spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}}
    job["spec"]["checkpoint"] = {"volumeClaimTemplate": claim, "resumeFrom": "first"}
    fake.put(f"{JOBS}/finished", job)
    client.get_trace("finished", Path("trace.jsonl"))
    assert commands[0][2:] == (f"{CHECKPOINT_DIRECTORY}/first/.backupsync",)


def test_get_model_points_to_the_files(client):
    with pytest.raises(Invalid, match="`backupsync get-files finished`"):
        client.get_model("finished", Path())


@pytest.mark.parametrize(
    "line",
    [
        "resume suspended --cluster",
        "suspend running --cluster",
        "scale running --cluster --backup-workers 2",
        "submit --resume --script-resumes --name suspended train.py",
        "submit --resume --name finished train.py",
        "submit --replace --name running train.py",
        "submit --replace --name finished --set program.chief=true train.py",
    ],
)
def test_nothing_is_resumed_or_changed(fake, line):
    before = fake.objects
    result = call(line)
    assert result.exit_code == 2 and UPGRADE_STEP in result.stderr
    assert fake.objects == before


@pytest.mark.parametrize("name", ["finished", "suspended"])
def test_a_ddp_job_that_replaces_a_stopped_job_runs_in_the_chiefs_directory(fake, name):
    for pod in pods_of(fake, name):  # no kubelet would end them
        fake.remove(pod)
    printed(f"submit --replace --storage 1Gi --name {name} train.py")
    job = parse_job(fake.objects[f"{JOBS}/{name}"])
    assert job.spec.program.chief is None
    assert checkpoint_location(job, "new").directory == directory_of(name)


@pytest.mark.parametrize("name", STATES)
def test_a_job_is_deleted_and_its_claim_is_kept(client, name):
    assert client.delete(name) == f"{name}-checkpoint"
    assert name not in [job.name for job in client.list()]
