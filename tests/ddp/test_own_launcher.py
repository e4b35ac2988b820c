"""DDP mode under the real torchrun: `-m backupsync.ddp`, and one call in the script."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

pytestmark = pytest.mark.integration

EXAMPLE = Path(__file__).parents[2] / "examples" / "ddp_digits.py"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
SCRIPT = """
import sys, time, torch, torch.distributed as dist
import backupsync.ddp

class Model(torch.nn.Linear):
    def forward(self, x):
        time.sleep(0.1 * rank)
        return super().forward(x)

dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(Model(1, 1))
backupsync.ddp.enable(backup_workers=1, trace="trace.jsonl")
gradients = []
for collective in (False, True):
    goal = gradients.count(1) + 3
    while gradients.count(1) < goal:
        model.zero_grad()
        loss = model(torch.tensor([[1.0 + 2 * rank]])).sum()
        if collective:
            dist.barrier()
        loss.backward()
        gradients.append(model.module.weight.grad.item())
torch.save(gradients, f"{rank}.pt")
dist.barrier()
dist.destroy_process_group()
"""


def run(directory, *command, **variables):
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"} | variables
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def torchrun(directory, *arguments):
    result = run(directory, *TORCHRUN, "--nproc-per-node=2", *arguments)
    assert result.returncode == 0, result.stderr
    return result


def test_a_late_rank_skips_and_the_trace_and_summary_say_so(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    result = torchrun(tmp_path, "train.py")
    gradients = torch.load(tmp_path / "0.pt")
    assert gradients == torch.load(tmp_path / "1.pt")
    lines = [json.loads(line) for line in (tmp_path / "trace.jsonl").read_text().splitlines()]
    accepted = [line for line in lines if line.get("outcome") == "accepted"]
    for iteration, gradient in enumerate(gradients):
        inputs = [1 + 2 * line["rank"] for line in accepted if line["iteration"] == iteration]
        assert gradient == sum(inputs) / len(inputs)
    assert f"worker 1 skipped 6 of {len(gradients)}" in result.stderr


@pytest.mark.slow
def test_the_example_trains_bit_for_bit_as_under_torchrun_when_nothing_is_skipped(tmp_path):
    torchrun(tmp_path, EXAMPLE, "--steps=20", "--out=plain")
    ours = torchrun(tmp_path, "-m", "backupsync.ddp", "--backup-workers", "0", EXAMPLE, "--steps=20")
    expected, found = (torch.load(tmp_path / name / "model.pt") for name in ("plain", "out"))
    torch.testing.assert_close(found, expected, atol=0, rtol=0)
    assert "one backup worker would" in ours.stderr


@pytest.mark.parametrize("target", [["package/show.py"], ["-m", "package.show"]])
def test_a_script_starts_as_under_python_and_is_told_that_it_never_used_ddp(tmp_path, target):
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "show.py").write_text(
        "import sys; print(sys.argv, sys.path, __name__, __file__, __package__, 'torch' in sys.modules)"
    )
    arguments = [*target, "--port", "1", "-m", "--", "a b"]
    ours = run(tmp_path, sys.executable, "-m", "backupsync.ddp", *arguments, RANK="0")
    assert (ours.returncode, ours.stdout) == (0, run(tmp_path, sys.executable, *arguments).stdout)
    assert "independent copies" in ours.stderr


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["--backup-workers", "2", EXAMPLE], "--backup-workers 2: must be less"),
        (["--backup-workers", "-1", EXAMPLE], "--backup-workers -1"),
        (["--processes-per-worker", "3", EXAMPLE], "--processes-per-worker 3: must divide"),
        (["missing.py"], "no file missing.py"),
    ],
)
def test_bad_options_are_refused_before_the_script_starts(tmp_path, arguments, error):
    nodes = {"TORCHELASTIC_RUN_ID": "a", "WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4", "GROUP_WORLD_SIZE": "2"}
    result = run(tmp_path, sys.executable, "-m", "backupsync.ddp", *arguments, RANK="0", **nodes)
    assert result.returncode == 2
    assert error in result.stderr


def test_the_module_needs_a_launcher(tmp_path):
    result = run(tmp_path, sys.executable, "-m", "backupsync.ddp", EXAMPLE)
    assert result.returncode == 2
    assert "RANK is not set" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "fork"])
def test_a_script_that_starts_its_own_ranks_gets_one_summary(tmp_path, method):
    (tmp_path / "train.py").write_text(f"""
import backupsync.ddp, torch
backupsync.ddp.enable()

def train(rank):
    torch.distributed.init_process_group("gloo", "file://{tmp_path}/store", rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    for _ in range(2):
        model(torch.ones(1, 1)).sum().backward()
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()

if __name__ == "__main__":
    torch.multiprocessing.start_processes(train, nprocs=2, start_method="{method}")
""")
    result = run(tmp_path, sys.executable, "train.py", MASTER_ADDR="localhost")
    assert result.returncode == 0, result.stderr
    assert result.stderr.count("2 iterations") == 1
    assert "independent copies" not in result.stderr
