"""Runs short scripts in several ranks, without a launcher of ours."""

import os
import re
import sys
from contextlib import ExitStack, contextmanager
from textwrap import dedent

import forked_python
import pytest
from suites import TESTS
from torch_features import RECORDS_GLOO

RANK = """
from pathlib import Path
exec(Path("train.py").read_text(), {{"rank": {rank}, "world": {world}}})
"""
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


@contextmanager
def started_rank(directory, rank, world, variables):
    command = [sys.executable, "-c", RANK.format(rank=rank, world=world)]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    environment |= {"MASTER_ADDR": "127.0.0.1", "RANK": str(rank)} | variables
    with (
        (directory / f"{rank}.log").open("a") as log,
        forked_python.Popen(command, cwd=directory, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def launch(fork_server, tmp_path):
    """Run a script, and return what its ranks printed. `each` has the variables that differ by rank."""

    def run(script, each=({}, {}), **variables):
        ending = "\ndist.barrier()\ndist.destroy_process_group()\n"
        (tmp_path / "train.py").write_text(PRELUDE + dedent(script) + ending)
        with ExitStack() as stack:
            ranks = [
                stack.enter_context(started_rank(tmp_path, rank, len(each), variables | own))
                for rank, own in enumerate(each)
            ]
            codes = [process.wait() for process in ranks]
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
        from ddp_scripts import script_cases
        script_cases.{case.__name__}(wrap, train)
        """
        return launch(script, **variables)

    return run
