"""Runs short scripts in several ranks, without a launcher of ours."""

import json
import os
import re
import subprocess
import sys
from textwrap import dedent

import pytest
from suites import TESTS
from torch_features import RECORDS_GLOO

LAUNCHER = """
import atexit, gc, json, os, sys, torch, torch._dynamo, torch.distributed.fsdp
import backupsync_worker.ddp.agreement, backupsync_worker.ddp.launch.own_launcher

atexit._clear()
gc.freeze()
for line in sys.stdin:
    directory, ranks = json.loads(line)
    children = []
    for rank, variables in enumerate(ranks):
        if not (child := os.fork()):
            os.chdir(directory)
            os.environ.update(variables)
            for stream in (1, 2):
                os.dup2(os.open(f"{rank}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
            with open("train.py") as script:
                exec(script.read(), {"rank": rank, "world": len(ranks)})
            atexit._run_exitfuncs()
            os._exit(0)
        children.append(child)
    print(json.dumps([os.waitpid(child, 0)[1] for child in children]), flush=True)
os._exit(0)
"""
"""Forks the ranks of each job, so that torch is imported only once."""
PRELUDE = """
import datetime, os, torch, torch.distributed as dist
from backupsync.ddp import enable

def wrap(**options):
    return torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1), **options)

def train(model, steps):
    for _ in range(steps):
        model.zero_grad()
        model(torch.tensor([[2.0 * rank]])).sum().backward()
        assert model.module.weight.grad.item() == world - 1

timeout = datetime.timedelta(seconds=60)
dist.init_process_group("gloo", f"file://{os.getcwd()}/store", timeout, rank=rank, world_size=world)
"""


@pytest.fixture(scope="module")
def launcher():
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-uc", LAUNCHER], env=environment, text=True, **pipes) as process:
        yield process


@pytest.fixture
def launch(launcher, tmp_path):
    """Run a script, and return what its ranks printed. `each` has the variables that differ by rank."""

    def run(script, each=({}, {}), **variables):
        ending = "\ndist.barrier()\ndist.destroy_process_group()\n"
        (tmp_path / "train.py").write_text(PRELUDE + dedent(script) + ending)
        ranks = [{"MASTER_ADDR": "127.0.0.1", "RANK": str(r)} | variables | own for r, own in enumerate(each)]
        print(json.dumps([str(tmp_path), ranks]), file=launcher.stdin, flush=True)
        codes = json.loads(launcher.stdout.readline())
        output = "".join(log.read_text() for log in sorted(tmp_path.glob("*.log")))
        assert codes == [0] * len(ranks), output
        tests_the_recorder = "TORCH_FR_BUFFER_SIZE" in variables
        if not RECORDS_GLOO and not tests_the_recorder:  # any pause of a few seconds then causes this warning
            return re.sub(r"backupsync: warning: torch's flight recorder has no records.*\n", "", output)
        return output

    return run


@pytest.fixture
def launch_case(launch):
    """Run a function of `script_cases` in two ranks, and return what they printed."""

    def run(case, **variables):
        support = str(TESTS / "support")
        script = f"""
        import sys
        sys.path.append({support!r})
        import script_cases
        script_cases.{case.__name__}(wrap, train)
        """
        return launch(script, **variables)

    return run
