"""Starts `ddp_script.py` as plain DDP and in DDP mode, and reads which passes were skipped.

A side's timings come from the script, so both sides are timed by the same code.
"""

import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from baselines.ddp_baseline import free_port
from programs.ddp_script import Workload, read_steps

from backupsync.trace import Gradient, Iteration, read_trace
from harness import network_namespaces as network
from harness.interleaving import Side, Start, Timing, job, process_group
from harness.local_runs import BENCH, environment
from harness.side_processes import Command

SCRIPT: Final = BENCH / "programs/ddp_script.py"
PEER: Final = "plain DDP, gloo"

Way = Callable[[int, Workload, Path], Start]
"""Starts the script with this many ranks, which log their steps in the directory."""


def torchrun(ranks: int, work: Workload, directory: Path) -> Start:
    """Start the script under torchrun. Like the ranks of a DDP job, it gets no allocator tuning."""
    argv = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={ranks}"]
    argv += [f"--master-port={free_port()}", str(SCRIPT), *_program(work, directory)["argv"]]
    return process_group([Command(argv, environment() | {"OMP_NUM_THREADS": "1"})], _timings)


def local_job(ranks: int, work: Workload, directory: Path) -> Start:
    """Start a DDP job with one backup worker, with `backupsync run`."""
    aggregation = {"mode": "BackupSync", "workers": ranks - 1, "backupWorkers": 1}
    if work.late:  # that rank must skip, although this does not lower the time per trained example
        aggregation["skipPolicy"] = "IterationTime"
    return job("", _program(work, directory), aggregation)


def _program(work: Workload, directory: Path) -> dict[str, Any]:
    return {"script": str(SCRIPT), "ddp": True, "argv": [str(directory), json.dumps(work)]}


def _timings(directory: Path) -> list[Timing]:
    return [Timing("", step.end, step.seconds, number) for number, step in enumerate(read_steps(directory))]


@contextmanager
def training(way: Way, ranks: int, work: Workload) -> Iterator[tuple[Side, Path]]:
    """Run the script in one of these ways, and yield the side and its directory."""
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as name:
        directory = Path(name)
        with way(ranks, work, directory)(directory) as side:
            side.timings = partial(_timings, directory)
            yield side, directory


def skipped_passes(side: Side, directory: Path, steps: int) -> list[dict[int, int]]:
    """Wait until the trace has this many steps. Return each step's skipped passes by rank."""
    side.wait(steps, partial(_read_skips, directory))
    return _read_skips(directory)[:steps]


def _read_skips(directory: Path) -> list[dict[int, int]]:
    steps: list[dict[int, int]] = [{}]
    for trace in directory.rglob(network.TRACE):
        for line in read_trace(trace):
            if isinstance(line, Gradient):
                steps[-1][line.rank] = line.skipped or 0
            elif isinstance(line, Iteration):
                steps.append({})
    return steps[:-1]
