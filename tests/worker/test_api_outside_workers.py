"""What the training API does in DDP mode and in plain Python, where no session exists."""

import os

import pytest
import yaml
from documents import job_document
from message_facts import mentions
from real_jobs.local_job import LocalJob

import backupsync
from backupsync.protocol.launch_config import WORKER_VARIABLE

MANIFEST_FOR_JOIN = ("spec.training", "spec.program.script", "without ddp", "--template loop", "writes one")
JOINS_LATE = """
import pathlib, time, torch, torch.distributed as dist, backupsync

dist.init_process_group("gloo")
with open(f"starts-{dist.get_rank()}", "a") as file:
    file.write("started\\n")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).to(backupsync.device()))
while dist.get_rank() == 0 or not pathlib.Path("may-join").exists():
    model(torch.ones(2, 4)).sum().backward()
    time.sleep(0.01)
backupsync.join()
"""


@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("join", MANIFEST_FOR_JOIN),
        ("log", ("log()", "DDP mode")),
        ("finish", ("finish()", "DDP mode")),
        ("current_iteration", ("current_iteration()", "DDP mode")),
    ],
)
def test_a_call_that_needs_a_session_says_what_to_do(name, facts):
    assert WORKER_VARIABLE not in os.environ
    with pytest.raises(backupsync.ProgramError) as error:
        getattr(backupsync, name)()
    assert mentions(str(error.value), *facts)


@pytest.mark.integration
def test_join_fails_a_ddp_job_without_a_restart_even_if_its_script_resumes(tmp_path, fork_server):
    """The ranks train first, because a job never restarts a script that fails before its first step."""
    spec = {
        "program": {"script": "train.py", "ddp": True, "resumes": True},
        "aggregation": {"workers": 2, "backupWorkers": 0},
        "training": {"threads": 1},
    }
    with LocalJob(tmp_path, "joins") as job:
        (tmp_path / "train.py").write_text(JOINS_LATE)
        job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
        job.start(CUDA_VISIBLE_DEVICES="")
        job.wait_for_iteration(2)
        (tmp_path / "may-join").touch()

        assert job.finish() == 1, job.explain()
        (failed,) = (condition for condition in job.status.conditions if condition.type == "Failed")
        assert mentions(failed.message.partition("\n")[0], "rank 1", *MANIFEST_FOR_JOIN)
        assert [file.read_text() for file in tmp_path.glob("starts-*")] == ["started\n"] * 2
