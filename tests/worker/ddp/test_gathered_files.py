"""Worker 0 fetches what the scripts of the other workers have written."""

import errno
import hashlib
import json
import os
import socket
import sys
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import forked_python
import pytest
import torch
import torch.distributed.checkpoint as dcp
from documents import job_document
from message_facts import mentions
from msgspec import structs
from torch.distributed import HashStore
from waiting import eventually

from backupsync.protocol.launch_config import WorkerLaunch, to_environment
from backupsync.runtime import termination_message
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.working_directory import link_program
from backupsync_worker.ddp.gathering import roles
from backupsync_worker.ddp.gathering.transfer import Peer
from backupsync_worker.ddp.gathering.working_files import Entry, WorkingFiles
from backupsync_worker.ddp.stopping.stop_agreement import FAILED_KEY

KEY = bytes(range(32))
SCRIPT = """
import os, sys, time, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp

dist.init_process_group("gloo")
model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4)))
torch.nn.parallel.DistributedDataParallel(model)(torch.ones(8)).sum().backward()
dcp.save(model.state_dict(), checkpoint_id="out")
if dist.get_rank() == 0:
    torch.save(model.state_dict(), "whole.pt")
dist.barrier()
dist.destroy_process_group()
while os.environ["RANK"] in sys.argv:
    time.sleep(1)
"""


def launches(tmp_path, workers, **program):
    """Return the launch of each worker, with a working directory of its own."""
    (tmp_path / "key").write_text(KEY.hex())
    spec = {
        "program": {"script": "train.py", "ddp": True, **program},
        "training": {},
        "aggregation": {
            "workers": workers,
            "backupWorkers": 0,
            "wire": {"timeoutSeconds": 0.5, "heartbeatSeconds": 0.1},
        },
    }
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    first = WorkerLaunch(
        job="digits",
        uid="u-1",
        manifest=job_document({}, spec),
        key_file=str(tmp_path / "key"),
        endpoint=f"ipc://{tmp_path}/none",
        rank=0,
        attempt=1,
        rendezvous=f"127.0.0.1:{port}",
        program_directory=str(tmp_path / "program"),
        gathers_files=True,
    )
    return [
        structs.replace(first, rank=rank, working_directory=str(tmp_path / str(rank)))
        for rank in range(workers)
    ]


def write(directory, texts):
    for name, text in texts.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def contents(directory):
    return {
        str(file.relative_to(directory)): file.read_text() for file in directory.rglob("*") if file.is_file()
    }


class Job:
    """The parts of three workers in the copy, on threads. Their scripts count as started at `start`."""

    def __init__(self, tmp_path):
        self.launches = launches(tmp_path, 3)
        self.directories = [tmp_path / str(rank) for rank in range(3)]
        self.volume = self.directories[0]
        self.store = HashStore()
        self.roles = []
        for directory in self.directories:
            directory.mkdir()

    def start(self, *written):
        self.roles = [roles.role_of(launch) for launch in self.launches]
        for directory, texts in zip(self.directories, written, strict=False):
            write(directory, texts)
        return self

    def finish(self, *ranks):
        """End the scripts of these workers, by default of all, and return the problem of each worker."""
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda rank: self.roles[rank].finish(self.store), ranks or range(3)))
        return [role.problem for role in self.roles]


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setattr(roles, "FILES_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(roles, "_POLL_SECONDS", 0.005)
    return Job(tmp_path)


def test_the_lowest_rank_keeps_a_name_and_only_different_files_get_another(job, caplog):
    job.start(
        {"log": "0", "same": "equal", "file": "0", "folder/a": "0"},
        {
            "log": "1",
            "same": "equal",
            "file/a": "1",
            "folder": "1",
            "out/part-1": "1",
            "late": "1",
            "empty": "",
        },
        {"log": "0", "late": "2", "out/part-1": "1"},
    )
    inode = (job.volume / "same").stat().st_ino
    assert job.finish() == [""] * 3
    assert contents(job.volume) == {
        "log": "0",
        "same": "equal",
        "file": "0",
        "folder/a": "0",
        "out/part-1": "1",
        "late": "1",
        "empty": "",
        "from-worker-1/log": "1",
        "from-worker-1/file/a": "1",
        "from-worker-1/folder": "1",
        "from-worker-2/late": "2",
    }
    assert (job.volume / "same").stat().st_ino == inode
    assert mentions(caplog.text, "3 files of worker 1", "from-worker-1", "file/a")


def test_the_other_name_replaces_nothing_either(job):
    job.start({"log": "0", "from-worker-1/log": "0"}, {"log": "1"}).finish()
    assert contents(job.volume) == {"log": "0", "from-worker-1/log": "0", "from-worker-1-2/log": "1"}


def test_only_what_the_script_has_written_is_copied(job, tmp_path):
    own = job.directories[1]
    write(tmp_path / "program", {"linked.py": ""})
    link_program(tmp_path / "program", own)
    write(own, {"uploaded.py": "", "edited.json": "old"})
    job.start({}, {"edited.json": "newer", ".backupsync/logs/1.log": "", "a/__pycache__/b.pyc": ""})
    os.mkfifo(own / "pipe")
    write(own, {"run.sh": "", os.fsdecode(b"\xff"): ""})
    (own / "run.sh").chmod(0o755)
    assert job.finish() == [""] * 3
    assert contents(job.volume) == {"edited.json": "newer", "run.sh": "", os.fsdecode(b"\xff"): ""}
    assert [os.access(job.volume / name, os.X_OK) for name in ("run.sh", "edited.json")] == [True, False]


def test_the_files_of_an_earlier_run_give_way_as_in_a_shared_directory(job):
    write(job.volume, {"part-0": "old", "part-1": "old", "unchanged": "old", "other": "old"})
    job.start({"part-0": "newer"}, {"part-0": "1", "part-1": "new", "unchanged": "old"}, {"unchanged": "2"})
    job.finish()
    assert contents(job.volume) == {
        "part-0": "newer",
        "part-1": "new",
        "unchanged": "old",
        "other": "old",
        "from-worker-1/part-0": "1",
        "from-worker-2/unchanged": "2",
    }


def test_links_lead_to_their_own_workers_files_and_never_out_of_the_directory(job, tmp_path):
    write(tmp_path / "outside", {"a": "untouched"})
    (job.volume / "data").symlink_to(tmp_path / "outside")
    job.start({"model": "0"}, {"model": "1", "data/a": "1", "run/b": "1"})
    (job.directories[1] / "best").symlink_to(job.directories[1] / "model")
    (job.directories[1] / "latest").symlink_to("run")
    (job.directories[1] / "away").symlink_to("../outside")
    assert job.finish() == [""] * 3
    links = {name: str((job.volume / name).readlink()) for name in ("best", "latest")}
    assert links == {"best": "from-worker-1/model", "latest": "run"}
    assert not os.path.lexists(job.volume / "away")
    assert contents(tmp_path / "outside") == {"a": "untouched"}
    assert (job.volume / "from-worker-1/data/a").read_text() == "1"


@pytest.mark.parametrize("name", ["../a", "/a", "a/../../b", ".", ".backupsync/uploaded.log"])
@pytest.mark.parametrize("field", ["name", "link_target"])
def test_a_worker_cannot_name_a_file_outside_the_directory(job, name, field):
    entry = {"name": "a", "sha256": hashlib.sha256().hexdigest(), field: name}
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        closing(Peer(listener.accept()[0])) as peer,
    ):
        sender.sendall(json.dumps({"entries": [entry], "problems": []}).encode() + b"\n")
        with pytest.raises(ValueError, match="not a name inside"):
            peer.fetch(WorkingFiles(job.volume), 1, 60.0)


def test_a_large_file_is_never_whole_in_memory(job):
    job.start()
    with (job.directories[1] / "large").open("wb") as file:
        file.truncate(32 << 20)
    tracemalloc.start()
    try:
        job.finish()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (job.volume / "large").stat().st_size == 32 << 20
    assert peak_bytes < 16 << 20


def test_a_file_that_has_changed_gets_no_name(job):
    with pytest.raises(ValueError, match="changed during the copy"):
        WorkingFiles(job.volume).store(Entry("a", 3, hashlib.sha256(b"old").hexdigest()), "a", [b"new"])
    assert contents(job.volume) == {}


def test_a_full_volume_keeps_no_partial_or_outdated_file_and_the_next_worker_gets_its_turn(job, monkeypatch):
    def fsync(descriptor):
        if os.fstat(descriptor).st_size == 10_000:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", fsync)
    write(job.volume, {"part": "old"})
    problems = job.start({}, {"large": "1" * 10_000, "part": "new"}, {"small": "2"}).finish()
    assert mentions(problems[0], "worker 1", "full", "spec.checkpoint.storage")
    assert ("worker 2" in problems[0], bool(problems[1]), problems[2]) == (False, True, "")
    assert contents(job.volume) == {"small": "2"}


def test_an_unreadable_file_fails_the_copy_after_the_others_are_stored(job, monkeypatch):
    def digest(file, algorithm):
        if file.name.endswith("broken"):
            raise OSError(errno.EIO, os.strerror(errno.EIO), file.name)
        return hashlib.new(algorithm, file.read())

    monkeypatch.setattr(hashlib, "file_digest", digest)
    problems = job.start({}, {"broken": "1", "whole": "1"}).finish()
    assert mentions(problems[0], "worker 1", "broken")
    assert contents(job.volume) == {"whole": "1"}


def test_a_worker_without_files_does_not_wait_for_worker_0(job):
    assert job.start().finish(1, 2)[1:] == ["", ""]
    assert job.finish(0) == [""] * 3


def test_a_worker_does_not_stay_after_the_script_of_another_has_failed(job, monkeypatch):
    monkeypatch.setattr(roles.Sender, "_stay", None)
    job.store.set(FAILED_KEY, "1")
    assert job.start({}, {"part-1": "1"}).finish(1)[1]


def test_the_wait_for_a_download_begins_only_when_worker_0_has_ended(job, monkeypatch, caplog):
    caplog.set_level("INFO")
    job.start({}, {"part-1": "1"})
    monkeypatch.setattr(roles, "SILENCE_SECONDS", 0.0)
    job.store.set(roles._PORT_KEY, job.launches[0].rendezvous.rpartition(":")[2])  # nothing listens there
    sender = threading.Thread(target=job.finish, args=[1], daemon=True)
    sender.start()
    eventually(lambda: "has not stored" in caplog.text)
    sender.join(0.05)
    assert "get-files" not in caplog.text
    job.store.set(roles._ENDED_KEY, "1")
    sender.join()
    assert "get-files digits" in caplog.text


def test_a_lost_worker_is_named_after_the_others_files_are_stored(job, monkeypatch):
    job.start({}, {"part-1": "1"}, {"part-2": "2"})
    monkeypatch.setattr(roles, "SILENCE_SECONDS", 3.0)
    job.roles[2].begin(job.store)
    assert mentions(job.finish(0, 2)[0], "worker 1", "lost")
    assert contents(job.volume) == {"part-2": "2"}


def test_worker_0_waits_for_a_living_worker_however_long_its_script_takes(job, monkeypatch):
    job.start({}, {"part-1": "1"}).finish(2)
    monkeypatch.setattr(roles, "SILENCE_SECONDS", 3.0)
    job.roles[1].begin(job.store)
    receiver = threading.Thread(target=job.finish, args=[0], daemon=True)
    receiver.start()
    eventually(lambda: job.store.add(roles._beats_key(1), 0) > 80)  # at least 4 s
    assert receiver.is_alive()
    job.finish(1)
    receiver.join()
    assert (job.roles[0].problem, contents(job.volume)) == ("", {"part-1": "1"})


def test_a_stranger_is_refused_and_the_copy_goes_on(job, caplog):
    job.start({}, {"part-1": "1"})
    receiver = threading.Thread(target=job.finish, args=[0], daemon=True)
    receiver.start()
    eventually(lambda: job.store.check([roles._PORT_KEY]))
    address = ("127.0.0.1", int(job.store.get(roles._PORT_KEY)))
    with (
        closing(Peer(socket.create_connection(address))) as peer,
        pytest.raises(ConnectionError, match="key"),
    ):
        peer.authenticate(bytes(32), 1)
    job.finish(1, 2)
    receiver.join()
    assert "refused a connection" in caplog.text
    assert (job.roles[0].problem, contents(job.volume)) == ("", {"part-1": "1"})


@pytest.fixture
def start_workers(fork_server, tmp_path):
    """Start two real workers, as on a cluster. The ranks in `argv` never end their script."""
    write(tmp_path / "program", {"train.py": SCRIPT})
    with ExitStack() as stack:

        def start(*argv):
            return [start_one(launch) for launch in launches(tmp_path, 2, argv=list(argv))]

        def start_one(launch):
            message = tmp_path / f"{launch.rank}.message"
            message.touch()
            variables = {termination_message.VARIABLE: str(message), "GLOO_SOCKET_IFNAME": "lo"}
            environment = os.environ | to_environment(launch) | variables
            log = stack.enter_context((tmp_path / f"{launch.rank}.log").open("w"))
            command = [sys.executable, "-m", "backupsync_worker"]
            worker = stack.enter_context(
                forked_python.Popen(command, env=environment, stdout=log, stderr=log)
            )
            stack.callback(worker.kill)
            return worker

        yield start


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_distributed_checkpoint_loads_whole_from_the_directory_of_worker_0(start_workers, tmp_path):
    codes = [worker.wait() for worker in start_workers()]
    assert codes == [0, 0], [log.read_text() for log in tmp_path.glob("*.log")]
    whole = torch.load(tmp_path / "0" / "whole.pt")
    loaded = {name: torch.zeros_like(tensor) for name, tensor in whole.items()}
    dcp.load(loaded, checkpoint_id=tmp_path / "0" / "out", no_dist=True)
    torch.testing.assert_close(loaded, whole, rtol=0, atol=0)
    assert (tmp_path / "0" / "out" / "__1_0.distcp").stat().st_size > 0


@pytest.mark.integration
def test_a_worker_stays_with_its_files_and_does_not_succeed_if_it_is_stopped(start_workers, tmp_path):
    first, second = start_workers("0")
    log = tmp_path / "1.log"
    eventually(
        lambda: "waiting for worker 0 to fetch" in log.read_text(), lambda: second.poll() and log.read_text()
    )
    first.kill()
    eventually(lambda: "get-files digits" in log.read_text())
    assert second.poll() is None
    second.terminate()
    assert second.wait() == Exit.NOT_COPIED
    assert "worker 1" in (tmp_path / "1.message").read_text()
