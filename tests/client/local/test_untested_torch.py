"""A job whose torch is newer than the tested ones succeeds, and says so in one line."""

import os
import sys

import forked_python
import pytest
import yaml
from documents import job_document

NEWER = "2.99.0"
PRETENDS = f"import torch\ntorch.__version__ = type(torch.__version__)({NEWER!r})\n"
DDP_SCRIPT = """
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
for _ in range(5):
    model(torch.ones(1, 1)).sum().backward()
dist.barrier()
dist.destroy_process_group()
"""


def lines_about_torch(output):
    return [line for line in output.splitlines() if NEWER in line]


def test_a_job_with_a_parameter_server(job):
    program = job.directory / "tiny.py"
    program.write_text(program.read_text() + PRETENDS)
    assert job.write(program={"args": {"step_seconds": 0.1}}).run() == 0, job.output
    assert len(lines_about_torch(job.output)) == 1, job.output
    assert [remark["reason"] for remark in job.report["remarks"]] == ["TorchNotTested"]


def test_a_ddp_job(job):
    (job.directory / "train.py").write_text(PRETENDS + DDP_SCRIPT)
    spec = {
        "program": {"script": "train.py", "ddp": True},
        "aggregation": {"workers": 2, "backupWorkers": 0},
        "training": {},
    }
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    assert job.run() == 0, job.output
    assert len(lines_about_torch(job.output)) == 1, job.output


@pytest.mark.integration
def test_a_ddp_job_under_torchrun(tmp_path, fork_server):
    (tmp_path / "train.py").write_text(PRETENDS + DDP_SCRIPT)
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    command = [sys.executable, *torchrun, "-m", "backupsync.ddp", "--backup-workers=0", "train.py"]
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    result = forked_python.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert len(lines_about_torch(result.stderr)) == 1, result.stderr
