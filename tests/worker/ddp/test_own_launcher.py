"""DDP mode under the real torchrun: `-m backupsync.ddp`, and one call in the script."""

import json
import os
import subprocess
import sys
from pathlib import Path

import forked_python
import pytest
import torch
from message_facts import mentions

from backupsync_worker.ddp.launch import own_launcher

pytestmark = pytest.mark.integration

EXAMPLE = Path(__file__).parents[3] / "examples" / "ddp_digits.py"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
RANK_VARIABLES = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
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
backupsync.ddp.enable(backup_workers=1, trace="trace.jsonl", skip_policy="IterationTime")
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
    environment = os.environ | RANK_VARIABLES | variables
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
        (["--skip-policy", "Fast", EXAMPLE], "--skip-policy 'Fast': must be Throughput or IterationTime"),
        (["missing.py"], "no file missing.py"),
    ],
)
def test_bad_options_are_refused_before_the_script_starts(tmp_path, arguments, error):
    nodes = {"TORCHELASTIC_RUN_ID": "a", "WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "4", "GROUP_WORLD_SIZE": "2"}
    result = run(tmp_path, sys.executable, "-m", "backupsync.ddp", *arguments, RANK="0", **nodes)
    assert result.returncode == 2
    assert error in result.stderr


@pytest.mark.parametrize(
    ("variables", "refused"),
    [
        ({}, True),
        ({"SLURM_PROCID": "0"}, True),  # sbatch without srun
        ({"SLURM_PROCID": "0", "SLURM_NTASKS": "1", "SLURM_STEP_ID": "0"}, False),
        ({"SLURM_PROCID": "0", "SLURM_NTASKS": "2"}, False),
    ],
)
def test_the_module_needs_a_launcher(tmp_path, variables, refused):
    (tmp_path / "train.py").touch()
    result = run(tmp_path, sys.executable, "-m", "backupsync.ddp", "train.py", **variables)
    assert result.returncode == 2 * refused
    assert mentions(result.stderr, "RANK is not set", "srun", "enable()") == refused


@pytest.mark.parametrize(
    ("variables", "backups", "processes"),
    [
        ({"SLURM_NNODES": "2", "SLURM_TASKS_PER_NODE": "4(x2)"}, 1, 4),
        ({"SLURM_NNODES": "2", "SLURM_TASKS_PER_NODE": "4(x2)"}, 2, 1),
        ({"SLURM_NNODES": "2", "SLURM_TASKS_PER_NODE": "5,3"}, 1, 1),
        ({"SLURM_NNODES": "3"}, 1, 1),
        ({"SLURM_NNODES": "1"}, 1, 1),
        ({"LOCAL_WORLD_SIZE": "4"}, 1, 4),  # Ray
        ({"LOCAL_WORLD_SIZE": "4", "GROUP_WORLD_SIZE": "2", "SLURM_TASKS_PER_NODE": "64,32"}, 1, 4),
        ({"LOCAL_WORLD_SIZE": "4", "GROUP_WORLD_SIZE": "3"}, 1, 1),
    ],
)
def test_a_worker_is_a_node_if_the_launcher_has_several_equal_ones(
    monkeypatch, variables, backups, processes
):
    monkeypatch.setattr(os, "environ", variables)
    options = own_launcher.Options(backups, None, 0, None, "Throughput")
    assert own_launcher._processes_per_worker(8, options) == processes


@pytest.mark.parametrize("variables", [{}, {"RANK": "0"}], ids=["by hand", "PyTorchJob"])
def test_a_script_whose_children_lack_ddp_mode_is_told_so(tmp_path, variables):
    script = "import backupsync.ddp, subprocess; backupsync.ddp.enable(); subprocess.run(['true'])"
    result = run(tmp_path, sys.executable, "-c", script, **variables)
    assert mentions(result.stderr, "no effect", "enable() in each", "torchrun -m backupsync.ddp")


@pytest.mark.parametrize(
    ("launcher", "variables", "is_refused"),
    [
        (["-m", "backupsync.ddp", "--backup-workers", "1"], {}, True),
        (["-m", "backupsync.ddp", "--backup-workers", "0"], {}, False),
        ([], {"BACKUPSYNC_OBSERVE": "1"}, False),
    ],
    ids=["backups", "no-backups", "observed"],
)
def test_separate_copies_fail_unless_they_are_only_observed(tmp_path, launcher, variables, is_refused):
    (tmp_path / "train.py").write_text("""
import os, torch
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for _ in range(200):
    model(torch.ones(2)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
open(f"trained-{os.environ['RANK']}", "w")
""")
    result = run(tmp_path, *TORCHRUN, "--nproc-per-node=2", *launcher, "train.py", **variables)
    assert (result.returncode != 0) == is_refused, result.stderr
    assert ("rank 1 trains without a process group" in result.stderr) == is_refused
    assert (tmp_path / "trained-1").exists() != is_refused


def test_a_second_call_names_the_options_that_it_ignores(tmp_path):
    script = "from backupsync.ddp import enable; enable(1); enable(1); enable(2)"
    result = run(tmp_path, sys.executable, "-c", script)
    assert mentions(result.stderr, "ignores backup_workers = 2", "already on with 1", "only once")
    assert result.stderr.count("ignores") == 1


def test_a_job_tells_a_script_without_ddp_and_ignores_its_call(tmp_path):
    (tmp_path / "train.py").write_text("""
import backupsync.ddp, torch
backupsync.ddp.enable(3)
for _ in range(10):
    torch.ones(1, requires_grad=True).sum().backward()
raise SystemExit(1)
""")
    backupsync = Path(sys.executable).with_name("backupsync")
    result = run(tmp_path, backupsync, "run", "--ddp", "--workers=1", "--backup-workers=0", "train.py")
    output = result.stdout + result.stderr
    assert mentions(output, "enable() changes nothing", "already")
    assert mentions(" ".join(output.split()), "first 10 backward passes", "independent copies")


@pytest.mark.parametrize(
    ("method", "guard", "enabled"),
    [("spawn", "True", True), ("fork", "True", True), ("spawn", "__name__ == '__main__'", False)],
)
def test_a_script_that_starts_its_own_ranks_gets_one_summary_or_warning(tmp_path, method, guard, enabled):
    (tmp_path / "train.py").write_text(f"""
import backupsync.ddp, torch
if {guard}:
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
    result = run(tmp_path, sys.executable, "train.py", MASTER_ADDR="localhost", TMPDIR=str(tmp_path))
    assert result.returncode == 0, result.stderr
    assert result.stderr.count("2 iterations") == enabled
    assert result.stderr.count("no effect") == (not enabled)
    assert not list(tmp_path.glob("backupsync-*"))


TAKES_RANK_0 = """
import torch, torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
data = torch.ones(12, 1)
sampler = torch.utils.data.DistributedSampler(data, num_replicas=2, rank=0)
for batch in torch.utils.data.DataLoader(data, sampler=sampler):
    model(batch).sum().backward()
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("backups", [0, 1])
def test_ranks_that_read_the_same_part_are_refused_unless_they_are_only_observed(
    tmp_path, fork_server, backups
):
    (tmp_path / "train.py").write_text(TAKES_RANK_0)
    options = ["-m", "backupsync.ddp", f"--backup-workers={backups}", "--script-shuffles"]
    command = [*TORCHRUN, "--nproc-per-node=2", *options, "train.py"]
    environment = os.environ | RANK_VARIABLES
    result = forked_python.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert bool(result.returncode) == bool(backups), result.stderr
    assert mentions(result.stderr, "ranks 0 and 1", "same examples", "get_rank()") == bool(backups)
