"""A job with `program.configMap`, `checkpoint.storage` and `shards: Auto`, from its start to its model."""

import pytest
import torch
from safetensors.torch import load_file

from backupsync.trace import Resumed
from support.cli import Cli
from support.job import Job, uids
from support.manifest import PROGRAMS, endless, job_manifest, pod_template
from support.namespace import Namespace
from support.traces import read_traces

pytestmark = pytest.mark.full


def has_mirrored_shards(job: Job, count: int) -> bool:
    """Whether the status lists exactly this many shards, each live and with a mirror."""
    shards = job.status.get("shards", [])
    mirrored = [shard for shard in shards if shard.get("state") == "Live" and "mirroredBy" in shard]
    return len(shards) == len(mirrored) == count


def test_a_job_with_all_short_forms_keeps_its_shards_and_its_model(ns: Namespace, cli: Cli) -> None:
    manifest = job_manifest(
        "short",
        **endless(),
        aggregation={"shards": "Auto", "wire": {"timeoutSeconds": 15}},
        checkpoint={"storage": "64Mi"},
    )
    manifest["spec"]["program"]["configMap"] = PROGRAMS
    manifest["spec"]["worker"] = {"template": pod_template("worker")}
    job = ns.start("short", manifest)
    job.wait(lambda: has_mirrored_shards(job, 2))
    shards = uids(job.pods("shard"))

    job.patch(aggregation={"workers": 3})
    job.wait_until_live(3)
    reached = job.wait_for_more(50)
    assert uids(job.pods("shard")) == shards
    assert len(job.status["shards"]) == 2

    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.state == "Suspended" and not job.pods())
    job.patch(runPolicy={"suspend": False})
    job.wait(lambda: has_mirrored_shards(job, 3))  # the model has two tensors, so one shard is empty
    (resumed,) = job.wait(lambda: [line for line in read_traces(job)[2] if isinstance(line, Resumed)])
    assert resumed.iteration >= reached
    job.wait_for_more(5)

    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.state == "Suspended" and not job.pods())
    fetched = cli("get-model", "short", "--out", "model")
    assert fetched.code == 0, fetched.err
    weight = load_file(cli.folder / "model" / "model.safetensors")["weight"]
    torch.testing.assert_close(weight, torch.tensor([[1.0, -2.0, 3.0, 0.5]]), atol=0.1, rtol=0)
