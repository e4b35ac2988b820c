"""Which processes `BACKUPSYNC_OBSERVE` observes. A torch that is too old makes each of them say so."""

import os
import subprocess
import sys

import pytest
from backupsync_startup import observation
from message_facts import mentions

from backupsync_worker import bootstrap

pytestmark = pytest.mark.integration

TRIED = "the script trains without observation"
CHILD = "import os, sys; os.environ.update({}); os.system(sys.executable + ' -c \"import torch\"')"


@pytest.fixture
def python(tmp_path):
    """Run Python with the variable, and return its error output."""
    (tmp_path / "torch" / "distributed").mkdir(parents=True)
    (tmp_path / "torch" / "__init__.py").write_text("import os; __version__ = os.getenv('TORCH', '2.5.1')")
    (tmp_path / "torch" / "distributed" / "run.py").touch()
    (tmp_path / "torchrun").write_text("import torch")

    def run(*arguments, **variables):
        environment = os.environ | {"BACKUPSYNC_OBSERVE": "1"} | variables
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stderr

    return run


@pytest.mark.parametrize("name", ["RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK"])
def test_a_rank_with_an_old_torch_prints_one_line_and_its_child_none(python, name):
    output = python("-c", "import torch; " + CHILD, **{name: "0"})
    assert mentions(output, TRIED, "torch 2.5.1", "2.6 or newer")
    assert output.count("\n") == 1


@pytest.mark.parametrize(
    ("arguments", "variables"),
    [
        (["-c", "import torch"], {}),
        (["-c", "import torch"], {"RANK": "0", "BACKUPSYNC_OBSERVE": "0"}),
        (["-c", "import torch"], {"RANK": "1", "LOCAL_RANK": "1"}),
        (["-c", "import torch"], {"RANK": "0", "BACKUPSYNC_WORKER": "{}"}),
        (["-c", "import backupsync_client, torch"], {"SLURM_PROCID": "0"}),
        (["-c", "from multiprocessing.spawn import spawn_main; import torch"], {"RANK": "0"}),
        (["-u", "./torchrun", "train.py"], {"RANK": "0"}),
        (["-m", "torch.distributed.run", "train.py"], {"SLURM_PROCID": "0"}),
    ],
)
def test_other_processes_print_nothing(python, arguments, variables):
    assert python(*arguments, **variables) == ""


def test_a_forkserver_is_not_observed(python):
    code = (
        "import multiprocessing as mp; context = mp.get_context('forkserver'); "
        "context.set_forkserver_preload(['torch']); child = context.Process(); child.start(); child.join()"
    )
    assert python("-c", code, "--lr=1", RANK="0") == ""


def test_a_wrapper_without_torch_leaves_the_rank_to_its_child(python):
    assert python("-c", CHILD, RANK="0").count(TRIED) == 1


def test_the_ranks_of_a_torchrun_that_an_observed_process_starts_are_observed(python):
    code = "import torch; " + CHILD.format({"TORCHELASTIC_RUN_ID": "none"})
    assert python("-c", code, RANK="0").count(TRIED) == 2


@pytest.mark.parametrize(
    ("code", "variables", "facts"),
    [
        ("", {"BACKUPSYNC_OBSERVE": "on"}, ("BACKUPSYNC_OBSERVE", "'on'", "1 or 0")),
        ("sys.version_info = (3, 10, 0)", {}, ("Python 3.10", "3.11 to 3.15")),
        ("sys.modules['zmq'] = None", {"TORCH": "2.6.0a0"}, ("zmq", "[worker]")),
        ("", {"TORCH": "unknown"}, ("ValueError", "report")),
    ],
)
def test_any_obstacle_is_one_line(python, code, variables, facts):
    output = python("-c", f"import sys\n{code}\nimport torch", RANK="0", **variables)
    assert mentions(output, TRIED, *facts)
    assert output.count("\n") == 1


SPAWNS_ITS_RANKS = """
import sys, torch, torch.distributed as dist

def train(rank):
    dist.init_process_group("gloo", init_method=f"file://{__file__}.store", rank=rank, world_size=2)
    if sys.argv[2] == "enabled":
        import backupsync.ddp
        backupsync.ddp.enable(backup_workers=0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        model(torch.ones(1, 1)).sum().backward()
        optimizer.step()
    dist.barrier()
    del model
    dist.destroy_process_group()

if __name__ == "__main__":
    torch.multiprocessing.start_processes(train, nprocs=2, start_method=sys.argv[1])
"""


@pytest.mark.parametrize(("method", "mode", "lines"), [("spawn", "plain", 1), ("fork", "enabled", 0)])
def test_ranks_that_a_script_starts_are_told_once_to_call_enable(tmp_path, method, mode, lines):
    (tmp_path / "train.py").write_text(SPAWNS_ITS_RANKS)
    environment = os.environ | {"BACKUPSYNC_OBSERVE": "1", "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    environment["MASTER_ADDR"] = "127.0.0.1"
    command = [sys.executable, str(tmp_path / "train.py"), method, mode]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count(TRIED) == done.stderr.count("call backupsync.ddp.enable(") == lines


def test_it_supports_the_versions_that_a_worker_does():
    assert (
        tuple(f"{major}.{minor}" for major, minor in observation.PYTHON_VERSIONS) == bootstrap.PYTHON_VERSIONS
    )
    assert observation.MINIMUM_TORCH == bootstrap.MINIMUM_TORCH
