"""The files of all workers of a DDP job, on a volume that only worker 0 mounts."""

from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.state_dict_loader import load

from backupsync.planner.kube import names
from support.cli import Cli
from support.job import Job, alive, rank_of
from support.namespace import Namespace

pytestmark = [pytest.mark.full, pytest.mark.filterwarnings("ignore:torch.distributed is")]

SCRIPT = """
import os, sys, time, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp

dist.init_process_group("gloo")
net = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(4)))
model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for _ in range(20):
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
dcp.save(net.state_dict(), checkpoint_id="out")
with open("rank.txt", "w") as file:
    file.write(os.environ["RANK"])
dist.barrier()
dist.destroy_process_group()
if os.environ["RANK"] == "0":
    torch.save(net.state_dict(), "whole.pt")
    if "--block-the-copy" in sys.argv:
        os.chmod("out", 0o555)
"""


def submit(ns: Namespace, cli: Cli, *argv: str) -> Job:
    (cli.folder / "train.py").write_text(SCRIPT)
    options = ("--workers", "2", "--backup-workers", "0", "--storage", "1Gi")
    submitted = cli("submit", *options, script=("train.py", *argv))
    assert submitted.code == 0, submitted.err
    return ns.job("train")


def assert_downloads_whole(cli: Cli, out: Path) -> None:
    downloaded = cli("get-files", "train", "--out", str(out), "-o", "json")
    assert downloaded.code == 0, downloaded.err
    parts = ["out/.metadata", "out/__0_0.distcp", "out/__1_0.distcp"]
    paths = ["from-worker-1/rank.txt", *parts, "rank.txt", "whole.pt"]
    assert [file["path"] for file in downloaded.json] == paths
    assert [(out / path).read_text() for path in ("rank.txt", "from-worker-1/rank.txt")] == ["0", "1"]
    whole = torch.load(out / "whole.pt")
    loaded = {name: torch.zeros_like(tensor) for name, tensor in whole.items()}
    load(loaded, checkpoint_id=out / "out", no_dist=True)
    torch.testing.assert_close(loaded, whole, rtol=0, atol=0)


def test_a_distributed_checkpoint_on_a_read_write_once_volume_loads_whole(ns: Namespace, cli: Cli) -> None:
    job = submit(ns, cli)

    job.wait_until_succeeded()

    claim = ("get", "pvc", names.claim_name(job.name), "-o", "jsonpath={.spec.accessModes[*]}")
    assert ns.api.kubectl("--namespace", ns.name, *claim).split() == ["ReadWriteOnce"]
    assert_downloads_whole(cli, cli.folder / "got")


@pytest.mark.allow_warnings("FilesNotCopied")
def test_after_a_failed_copy_the_checkpoint_is_completed_from_the_waiting_pod(
    ns: Namespace, cli: Cli
) -> None:
    job = submit(ns, cli, "--block-the-copy")

    failed = job.wait_until_failed(timeout=300)

    assert failed["reason"] == "FilesNotCopied"
    for part in ("worker 1", "Permission denied", "get-files train"):
        assert part in failed["message"]
    job.wait(lambda: list(map(rank_of, filter(alive, job.pods("worker")))) == [1], failure=lambda: False)
    assert_downloads_whole(cli, cli.folder / "got")
