"""A local DDP job whose script chooses its GPU by RANK."""

import pytest
import yaml
from documents import job_document
from message_facts import mentions
from real_jobs.threaded_job import failed_with

from backupsync_client.local import launch_config

BY_RANK = """
import os, torch, torch.distributed as dist

torch.cuda.set_device(int(os.environ["RANK"]))
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).cuda())
model(torch.ones(1, 1, device="cuda")).sum().backward()
dist.destroy_process_group()
"""


@pytest.fixture
def by_rank(job, two_gpus, monkeypatch):
    monkeypatch.setattr(launch_config, "_DRIVERS", ("/",))  # the mock has no device file
    (job.directory / "train.py").write_text(BY_RANK)
    spec = {
        "program": {"script": "train.py", "ddp": True},
        "aggregation": {"workers": 1, "backupWorkers": 1},
        "training": {},
    }
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    return job


def test_with_standalone_it_trains(by_rank):
    assert by_rank.run(standalone=True) == 0, by_rank.explain()
    assert by_rank.iteration == 1


def test_without_standalone_its_failure_names_the_option(by_rank):
    assert by_rank.run() == 1, by_rank.explain()
    _, message = failed_with(by_rank)
    assert mentions(message.replace("\n", " "), "rank 1", "invalid device ordinal", "--standalone")
