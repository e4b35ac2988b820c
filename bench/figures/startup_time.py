"""Benchmark `startup`: time from `backupsync run` to the first iteration, vs. one `import torch`."""

import subprocess
import sys
import time
from pathlib import Path

from harness.local_runs import manifest, running
from harness.measurement import Config, Row, Trial, ratio, row, run_trials, write

from backupsync.trace import Header, Iteration
from figures import iteration_time

GOAL = "<= 3"


def trial(workers: int, directory: Path) -> Trial:
    """Time both, with a small model so that its size does not matter."""
    started_at = time.time()
    subprocess.run([sys.executable, "-c", "import torch"], check=True)
    bare = time.time() - started_at
    job = manifest("startup", iteration_time.model_program(1), {"workers": workers}, 3)
    started_at = time.time()
    with running(job, directory) as run:
        lines = run.finish()
    started = next(line.started for line in lines if isinstance(line, Header))
    first = next(line.at for line in lines if isinstance(line, Iteration))
    return {"import torch": bare, "first iteration": started + first - started_at}


def measure(config: Config) -> list[Row]:
    """Run the trials with the highest configured worker count."""
    workers = max(config.workers)
    trials = run_trials(lambda directory: trial(workers, directory), config)
    what = f"from `backupsync run` to the first iteration, {workers} workers"
    found = [
        ratio(f"{what} / import torch", trials, "first iteration", "import torch", "import torch", GOAL),
        row(what, [sample["first iteration"] for sample in trials], "", unit="s"),
    ]
    write(config, "startup", found, trials)
    return found
