"""Slow and hung ranks on NCCL, where the host runs ahead of its GPU."""

import re
import sys

import forked_python
import pytest
from ddp_scripts.pipeline_script import two_stages
from message_facts import mentions

pytestmark = pytest.mark.usefixtures("fork_server")

SCRIPT = """
import os, sys, mock_cuda, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard

class Layer(torch.nn.Linear):
    def forward(self, x):
        mock_cuda.busy(0.01 + 0.05 * rank)
        output = super().forward(x).tanh()
        output.register_hook(lambda _: mock_cuda.busy(0.01 + 0.05 * rank))
        return output

kind, rank = sys.argv[1], int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
model, x = torch.nn.Sequential(Layer(2, 2), Layer(2, 2)).cuda(), torch.ones(1, 2, device="cuda")
if kind == "DDP":
    model = torch.nn.parallel.DistributedDataParallel(model)
if kind == "FSDP2":
    for module in (*model, model):
        fully_shard(module)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
side = torch.cuda.Stream()
if kind == "engine":  # as Megatron-LM does, which also communicates during backward
    model[0].weight.register_post_accumulate_grad_hook(lambda weight: dist.all_reduce(weight.grad))
for step in range(43):
    loss = model(x).sum()
    if kind == "engine":
        engine = torch.autograd.Variable._execution_engine
        engine.run_backward((loss,), (torch.ones_like(loss),), False, False, (), True, True)
    else:
        loss.backward()
    for one in model.parameters() if kind == "manual" else ():
        dist.all_reduce(one.grad)
    if kind == "all-to-all":
        dist.all_to_all([x.clone(), x.clone()], [x, x])
    if kind == "side-stream":  # as DeepSpeed's ZeRO does with overlap_comm
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            dist.all_reduce(model[0].weight.grad)
        torch.cuda.synchronize()
    optimizer.step()
    optimizer.zero_grad()
torch.cuda.synchronize()
dist.destroy_process_group()
"""
LOADER = """
import os, sys, time, mock_cuda, torch, torch.distributed as dist

class Layer(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.05 if case == "late" else 0)  # launching the kernels takes longer than running them
        mock_cuda.busy(0.02)
        return super().forward(x)

def load(examples):
    time.sleep(0.4 * rank if case == "late" else 0.1)
    return torch.rand(1, 2)

case, rank = sys.argv[1], int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
module = torch.nn.Sequential(*(Layer(2, 2) for _ in range(4))).cuda()
if case == "late":
    module.register_buffer("mean", torch.zeros(2, device="cuda"))
model = torch.nn.parallel.DistributedDataParallel(module)
for x in torch.utils.data.DataLoader(range(22), collate_fn=load, pin_memory=True):
    loss = model(x.cuda(non_blocking=True)).sum()
    loss.backward()
    if case == "late":
        loss.item()
    else:
        mock_cuda.busy(0.4)  # the optimizer's kernels
torch.cuda.synchronize()
dist.destroy_process_group()
"""
PIPELINE = f"""
import os, torch, torch.distributed as dist

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
{two_stages("cuda", steps=10)}
torch.cuda.synchronize()
dist.destroy_process_group()
"""
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]


def observe(directory, script, *arguments):
    """Run two ranks of a script, and return the report."""
    (directory / "train.py").write_text(script)
    command = [sys.executable, *TORCHRUN, "-m", "backupsync.ddp", "--backup-workers=0", "train.py"]
    result = forked_python.run([*command, *arguments], cwd=directory, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stderr


@pytest.mark.parametrize(
    "kind",
    [
        "DDP",
        "FSDP2",
        "manual",
        "engine",
        pytest.param("all-to-all", marks=pytest.mark.parity),
        pytest.param("side-stream", marks=pytest.mark.parity),
    ],
)
def test_a_slow_gpu_is_named_although_its_host_is_not_slow(mock_cuda, two_gpus, tmp_path, kind):
    (finding,) = (line for line in observe(tmp_path, SCRIPT, kind).splitlines() if "waiting for rank" in line)
    assert mentions(finding, "for rank 1", "slow machine")


def test_a_loader_that_the_queue_of_the_gpu_hides_is_no_loss(mock_cuda, two_gpus, tmp_path):
    (account,) = re.findall("the job's time: .*", observe(tmp_path, LOADER, "hidden"))
    loading = re.search(r"(\d+)% loading data", account)  # a part below 1 % is left out
    assert loading is None or int(loading[1]) < 5


@pytest.mark.parity
def test_a_rank_with_late_data_is_not_also_called_a_slow_machine(mock_cuda, two_gpus, tmp_path):
    report = observe(tmp_path, LOADER, "late")
    assert re.search("waiting for rank 1.*: data loading", report)
    assert "times slower" not in report


def test_a_pipeline_records_its_iterations(mock_cuda, two_gpus, tmp_path):
    report = observe(tmp_path, PIPELINE)
    assert mentions(report, "backupsync: 10 iterations")
    assert "did not communicate" not in report


def test_a_collective_that_the_gpu_has_not_finished_is_found_although_the_host_has_gone_on(mock_cuda):
    script = """
import os, mock_cuda, torch, torch.distributed as dist
from backupsync_worker.ddp.measurement import heartbeat, host_times
from concurrent.futures import ThreadPoolExecutor

dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
heartbeat.IDLE_SECONDS, x = 0, torch.ones(3, device="cuda")
monitor = heartbeat.RankMonitor("", host_times.HostTimes(), print)
dist.broadcast(x, 0)
torch.cuda.synchronize()
mock_cuda.busy(600)
dist.all_reduce(x)
print(ThreadPoolExecutor().submit(monitor.heartbeat).result().position.collective, flush=True)
os._exit(0)
"""
    result = forked_python.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.stdout == "all_reduce of 3 elements\n", result.stderr
