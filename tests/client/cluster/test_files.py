"""Listing and downloading the files of a job's script."""

import io
import os
import shutil
import subprocess
import sys
from contextlib import nullcontext

import pytest
from typer.testing import CliRunner

from backupsync.planner.kube.checkpoint_storage import checkpoint_location
from backupsync_client.cli.app import app
from backupsync_client.cluster import ClusterError, Conflict, Invalid, NotFound, files
from backupsync_client.cluster.checkpoint_volume import RUNS_SCRIPT, parse_job, read_runs, reader_pod
from backupsync_client.cluster.events import belongs_to_job
from backupsync_client.cluster.files import FILES_SCRIPT, receive
from backupsync_client.cluster.pod_exec import Container
from backupsync_client.cluster.types import job_of

from .cluster_objects import JOB, job_object, pod_object, pod_path

WEIGHTS = os.urandom(3 << 19)


@pytest.fixture
def run(tmp_path):
    """A script's working directory on a claim."""
    folder = tmp_path / "claim" / "uid-1"
    (folder / ".backupsync" / "claims").mkdir(parents=True)
    (folder / ".backupsync" / "trace-epoch-00000001.jsonl").touch()
    (folder / "out").mkdir()
    (folder / "out" / "model.pt").write_bytes(WEIGHTS)
    (folder / "out" / "last.pt").symlink_to("model.pt")
    (folder / "output [1].json").touch()
    (folder / "train.py").symlink_to(__file__)
    return folder


def command(root, *arguments):
    return [sys.executable, "-I", "-c", FILES_SCRIPT, str(root), *arguments]


def script(root, *arguments):
    return subprocess.run(command(root, *arguments), capture_output=True, check=False, timeout=60)


def ddp_job(state, **sections):
    job = job_object(state, images={"aggregator": "a:1"})
    job["spec"] |= {"program": {"script": "train.py", "ddp": True}, "training": {}, **sections}
    return job


@pytest.mark.parametrize(
    ("paths", "listed"),
    [
        ((), ["out/last.pt", "out/model.pt", "output [1].json"]),
        (("./out/",), ["out/last.pt", "out/model.pt"]),
        (("*/m*.pt", "output [1].json"), ["out/model.pt", "output [1].json"]),
    ],
)
def test_only_what_the_script_wrote_is_listed(run, paths, listed):
    output = script(run.parent, "newest", "list", *paths).stdout
    assert [file.path for file in receive(io.BytesIO(output), None)] == listed


def test_a_path_that_selects_nothing_is_an_error(run):
    assert b"../uid-2: no such file" in script(run, "this", "send", "out", "../uid-2").stderr


def test_files_arrive_whole_or_not_at_all(run, tmp_path):
    output = script(run, "this", "send").stdout
    with pytest.raises(ClusterError, match=r"out/last\.pt was truncated"):
        list(receive(io.BytesIO(output[:5000]), tmp_path / "got"))
    assert list((tmp_path / "got" / "out").iterdir()) == []
    assert not any(file.changed for file in receive(io.BytesIO(output), tmp_path / "got"))
    assert (tmp_path / "got" / "out" / "last.pt").read_bytes() == WEIGHTS


def download(root, out, run, which="this", **options):
    return list(receive(io.BytesIO(script(root, which, "send").stdout), out, run, **options))


def test_only_files_that_came_from_the_same_run_are_replaced(run, tmp_path):
    out = tmp_path / "got"
    result = "output [1].json"
    for text in ("first", "second"):
        (run / result).write_text(text)
        download(run, out, "a")
    download(run, out, "b")  # equal files
    (run / result).write_text("third")
    (run / "added").touch()
    with pytest.raises(Conflict, match=r"json: already exists.*--overwrite"):
        download(run, out, "c")
    assert ((out / result).read_text(), (out / "added").exists()) == ("second", False)
    (out / result).write_text("edited")
    with pytest.raises(Conflict):
        download(run, out, "a")
    download(run, out, "c", overwrite=True)
    assert (out / result).read_text() == "third"


def test_the_run_of_a_deleted_job_is_known_only_from_a_directory_named_after_its_uid(run, tmp_path):
    uid = "0b5f2c1e-7d3a-4e59-9a41-6c8e2f0d7b13"
    download(run, tmp_path / "got", uid)
    (run / "output [1].json").write_text("later")
    with pytest.raises(Conflict):
        download(run.parent, tmp_path / "got", None, "newest")
    download(run.rename(run.with_name(uid)).parent, tmp_path / "got", None, "newest")
    assert (tmp_path / "got" / "output [1].json").read_text() == "later"


def test_a_file_that_is_overwritten_during_the_download_is_marked(run, tmp_path):
    with subprocess.Popen(command(run, "this", "send", "out/model.pt"), stdout=subprocess.PIPE) as sender:
        sender.stdout.peek(1)  # it has opened the file, and the pipe cannot hold all of it
        (run / "out" / "model.pt").write_bytes(b"new")
        assert [file.changed for file in receive(sender.stdout, tmp_path / "got")] == [True]


@pytest.mark.parametrize("path", ["../x", "/x", ""])
def test_a_pod_cannot_write_outside_the_directory(tmp_path, path):
    sent = f'{{"path": "{path}", "size": 0, "written": 0}}\nsame\n'.encode()
    with pytest.raises(ClusterError, match="a path outside its directory"):
        list(receive(io.BytesIO(sent), tmp_path / "got"))


@pytest.mark.parametrize("path", [r"..\\x", "C:/x", "logs/12:30.txt", "out/NUL"])
def test_a_name_that_windows_would_misread_is_refused_only_there(tmp_path, monkeypatch, path):
    sent = f'{{"path": "{path}", "size": 0, "written": 0}}\nsame\n'.encode()
    assert list(receive(io.BytesIO(sent), tmp_path))
    with monkeypatch.context() as patch, pytest.raises(ClusterError, match="WSL"):
        patch.setattr(sys, "platform", "win32")
        list(receive(io.BytesIO(sent), tmp_path))


@pytest.mark.parametrize(("first", "second"), [("Logs", "logs"), ("e\u0301", "\u00e9")])
def test_names_that_the_disk_does_not_distinguish_are_reported(tmp_path, first, second):
    paths = (f"{first}/a", f"{second}/a", "z")
    sent = "".join(f'{{"path": "{p}", "size": 1, "written": 0}}\n{i}same\n' for i, p in enumerate(paths))
    assert len(list(receive(io.BytesIO(sent.encode()), tmp_path / "exact"))) == 3
    (tmp_path / second).symlink_to(first)  # one directory with both names, as on macOS
    with pytest.raises(ClusterError, match=f"{second}/a would overwrite {first}/a.*--out"):
        list(receive(io.BytesIO(sent.encode()), tmp_path))
    assert [(tmp_path / path).read_text() for path in paths[::2]] == ["0", "2"]


@pytest.mark.parametrize("is_ddp", [False, True])
def test_only_a_job_without_ddp_is_said_to_have_only_checkpoints(fake, kubeconfig, is_ddp):
    job = ddp_job("Succeeded") if is_ddp else job_object("Succeeded")
    job["status"]["startTime"] = "2026-01-01T00:00:00Z"
    fake.put(JOB, job)
    result = CliRunner().invoke(app, ["get-files", "digits", "data.bin"])
    assert "emptyDir" in result.stderr
    assert ("--mount" in result.stderr) is not is_ddp


def test_the_directory_of_a_script_is_one_run_on_the_claim(run):
    output = subprocess.check_output([sys.executable, "-I", "-c", RUNS_SCRIPT, str(run.parent), "uid-1"])
    assert [(one.uid, one.script_files, one.current) for one in read_runs(output)] == [("uid-1", True, True)]


def test_the_reader_pod_runs_where_and_as_whom_the_script_ran():
    main = {"name": "worker", "securityContext": {"runAsUser": 0}}
    worker = {"template": {"spec": {"nodeSelector": {"pool": "gpu"}, "containers": [main]}}}
    job = ddp_job("Succeeded", worker=worker, checkpoint={"volumeClaimTemplate": {"spec": {}}})
    spec = reader_pod(job, checkpoint_location(parse_job(job), "u"), "x", "a:1")["spec"]
    assert (spec["nodeSelector"], spec["securityContext"]["runAsUser"]) == ({"pool": "gpu"}, 0)
    assert not {"runAsUser", "runAsNonRoot"} & spec["containers"][0]["securityContext"].keys()


def test_what_a_ddp_job_does_not_keep_is_explained(client, fake, tmp_path):
    fake.put(JOB, ddp_job("Succeeded"))
    with pytest.raises(NotFound, match="the script's files were in an emptyDir"):
        client.files("digits")
    with pytest.raises(NotFound, match="ReadWriteMany"):
        client.get_trace("digits", tmp_path / "trace")
    with pytest.raises(Invalid, match="`backupsync get-files digits`"):
        client.get_model("digits", tmp_path)


@pytest.mark.parametrize(
    ("pod", "belongs"),
    [("digits-aggregator-2", True), ("digits-shard-0-1", True), ("digits-b-aggregator-2", False)],
)
def test_the_events_of_every_role_belong_to_the_job(pod, belongs):
    event = {"involvedObject": {"kind": "Pod", "name": pod}}
    assert belongs_to_job(event, job_of(ddp_job("Running"))) is belongs


def write(directory, texts):
    for path, text in texts.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(text)


def contents(directory):
    found = (file for file in directory.rglob("*") if file.is_file() and not file.name.startswith("."))
    return {str(file.relative_to(directory)): file.read_text() for file in found}


@pytest.fixture
def pods(fake, tmp_path, monkeypatch):
    """The directories of a job whose copy has failed: `reader` is its volume, and workers 1 and 2 wait."""
    job = ddp_job("Failed", checkpoint={"storage": "1Gi"})
    job["status"]["conditions"] = [{"type": "Failed", "status": "True", "reason": "FilesNotCopied"}]
    fake.put(JOB, job)
    for rank, state in enumerate(("terminated", "running", "running", "terminated")):
        fake.put(pod_path(rank=rank), pod_object(rank=rank, state=state))
    directories = {pod: tmp_path / pod for pod in ("reader", "digits-worker-1-1", "digits-worker-2-1")}
    for rank, directory in enumerate(directories.values()):
        write(directory, {f"out/part-{rank}": str(rank), "same": "equal", "log": f"of {rank}"})

    class LocalOutput(io.BytesIO):
        def __init__(self, container, sent):
            pod = container.pod
            if not directories[pod].exists():
                raise ClusterError(f"pod {pod}: the connection was lost")
            self.result = script(directories[pod], *sent[4:])
            super().__init__(self.result.stdout)

        def finish(self):
            assert self.result.returncode == 0, self.result.stderr

    monkeypatch.setattr(files, "CommandOutput", LocalOutput)
    reader = Container(None, "reader", "reader")
    monkeypatch.setattr(files, "pod_with_checkpoints", lambda *_: nullcontext(reader))
    return list(directories.values())


def test_after_a_failed_copy_the_waiting_workers_files_complete_those_of_the_volume(client, pods, tmp_path):
    write(pods[1], {"out/new/a": "a"})
    (pods[2] / "same").unlink()
    write(pods[2], {"out/new": "a file", "same/b": "b"})
    expected = {f"out/part-{rank}": str(rank) for rank in range(3)}
    expected |= {"same": "equal", "log": "of 0", "out/new/a": "a", "from-worker-2/out/new": "a file"}
    expected |= {"from-worker-1/log": "of 1", "from-worker-2/log": "of 2"}
    expected |= {"from-worker-2/same/b": "b"}
    for _ in range(2):
        downloaded = client.get_files("digits", tmp_path / "got")
        assert contents(tmp_path / "got") == expected
        assert [file.path for file in downloaded] == sorted(expected)


def test_a_pattern_needs_to_match_in_only_one_of_those_pods(client, pods):
    assert [file.path for file in client.files("digits", ["*-2"])] == ["out/part-2"]
    with pytest.raises(NotFound, match="part-3: no such file"):
        client.files("digits", ["part-3"])


@pytest.mark.parametrize(("lost", "saved"), [(0, "from-worker-2/out/part-2"), (1, "out/part-2")])
def test_one_unreadable_pod_does_not_keep_back_the_files_of_the_others(client, pods, tmp_path, lost, saved):
    shutil.rmtree(pods[lost])
    with pytest.raises(ClusterError, match="the connection was lost"):
        client.get_files("digits", tmp_path / "got")
    assert contents(tmp_path / "got")[saved] == "2"


def test_a_waiting_workers_file_does_not_replace_one_of_another_run(client, pods, tmp_path):
    write(tmp_path / "got", {"out/part-1": "mine"})
    with pytest.raises(Conflict, match="part-1: already exists"):
        client.get_files("digits", tmp_path / "got")
    assert contents(tmp_path / "got").items() >= {("out/part-1", "mine"), ("from-worker-1/out/part-1", "1")}
