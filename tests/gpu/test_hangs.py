"""Hung and healthy ranks on NCCL, where the host runs ahead of its GPU."""

import os
import socket
import sys

import forked_python
import pytest
from ddp_scripts.impatient import impatient_environment
from message_facts import mentions

SCRIPT = """
import os, pathlib, threading, time, mock_cuda, torch, torch.distributed as dist
from backupsync_worker.ddp.start import Rank

def wait_for(text):
    while text not in pathlib.Path("0.log").read_text().partition("a message is progress")[2]:
        time.sleep(0.1)

def step(hook=lambda: None):
    loss = model(torch.ones(1, 2, device="cuda")).sum()
    hook()
    loss.backward()
    loss.item()

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
dist.all_reduce(torch.ones(1), group=dist.new_group(backend="gloo"))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2).cuda())
for _ in range(4):
    step()

def progress():
    time.sleep(1)
    return Rank.current.monitor.last_heartbeat().progress

x = torch.ones(2, device="cuda")
before = progress()
(dist.recv if rank else dist.send)(x, 1 - rank)
while progress() == before:
    pass
print("a message is progress", flush=True)

ring = [dist.P2POp(dist.isend, x, 1 - rank), dist.P2POp(dist.irecv, x.clone(), 1 - rank)]
for work in dist.batch_isend_irecv(ring):
    work.wait()
parts = [torch.ones(1 + other, device="cuda") for other in range(2)]
dist.all_gather(parts, parts[rank].clone())
torch.cuda.synchronize()
wait_for("no rank has moved")

list(torch.utils.data.DataLoader([1], collate_fn=lambda _: rank and wait_for("stands still")))
step()
wait_for("making progress again")

threading.Thread(target=lambda: (wait_for("the GPU of"), os._exit(0))).start()
step(lambda: rank and mock_cuda.busy(600))
"""


@pytest.fixture
def output(mock_cuda, two_gpus, tmp_path, fork_server):
    (tmp_path / "train.py").write_text(SCRIPT)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    shared = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo"}
    shared |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"} | impatient_environment(tmp_path)
    ranks = []
    try:
        for rank in range(2):
            command = [sys.executable, "-m", "backupsync.ddp", "--backup-workers=0", "train.py"]
            environment = os.environ | shared | {"RANK": str(rank)}
            with (tmp_path / f"{rank}.log").open("w") as log:
                ranks.append(
                    forked_python.Popen(command, cwd=tmp_path, env=environment, stdout=log, stderr=log)
                )
        ranks[0].wait(400)
    finally:
        for process in ranks:
            process.kill()
            process.wait()
    return (tmp_path / "0.log").read_text()


def test_only_real_hangs_are_reported_and_each_with_its_rank(output):
    assert "flight recorder" not in output
    _, loader, gpu = output.partition("a message is progress")[2].split("training stands still: ")
    assert mentions(loader, "rank 1", "waiting for the data loader")
    assert mentions(loader, "rank 0 has waited", "in all_reduce")
    assert mentions(gpu.partition(";")[0], "the GPU of rank 1", "has not finished")
