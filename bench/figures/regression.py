"""Benchmark `regression`: the iteration time of a job without shards, relative to an earlier commit."""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from harness.interleaving import alternate, job
from harness.local_runs import BENCH
from harness.measurement import Config, Row, Trial, ratio, split_budget, write

from figures import iteration_time

WORKERS: Final = 4
TRANSPORTS: Final = ("Tcp", "Auto")


@contextmanager
def checkout(commit: str) -> Iterator[Path]:
    """Yield a temporary directory with the files of `commit`."""
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory:
        files = subprocess.check_output(["git", "archive", commit], cwd=BENCH.parent)
        subprocess.run(["tar", "-x", "-C", directory], input=files, check=True)
        yield Path(directory)


def measure(config: Config) -> list[Row]:
    """Run the job of the benchmark `cost` from both checkouts. Needs the repository's history."""
    program, found, details = iteration_time.model_program(config.million), [], dict[str, list[Trial]]()
    size = f"{WORKERS} workers, {config.million} M parameters"
    with checkout(config.against) as earlier:
        for transport, seconds in zip(TRANSPORTS, split_budget(config.seconds, [1.5, 1]), strict=True):
            sizes = {"workers": WORKERS, "wire": {"transport": transport}}
            sides = [job("now", program, sizes), job("earlier", program, sizes, source=earlier)]
            trials = details[transport] = alternate(sides, config, seconds)
            name = f"iteration / {config.against}, {transport}, {size}"
            found.append(ratio(name, trials, "now", "earlier", f"commit {config.against}", "<= 1"))
    write(config, "regression", found, details)
    return found
