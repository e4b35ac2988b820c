"""Benchmark `trainer`: a Trainer script on one host, with N = 3, b = 1 and one slow worker vs. torchrun.

Both run the same script with the same injected step times. The time to a loss is the iteration time
multiplied by the steps that the benchmark `trainer-steps` counts.
"""

import json
import statistics
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

from baselines.ddp_baseline import free_port
from harness.interleaving import Start, job, medians, printed_timings, process_group, record_trials
from harness.local_runs import WARM_UP, baseline_environment, chief_program
from harness.measurement import Config, Row, Trial, ratio, row, write
from harness.side_processes import Command

from figures import trainer_steps
from figures.straggler_speedup import ONE_SLOW
from figures.trainer_steps import MACHINES, MODEL, SCRIPT, N

STEP_SECONDS: Final = 5.0
"""Several times the CPU time of a step, so that a few cores behave like four machines."""
SLOW: Final = {**ONE_SLOW, "ranks": [MACHINES - 1]}
GOAL: Final = "<= 0.65"


def torchrun(profile: Path, out: Path) -> Start:
    """Start the script with one process per machine."""
    argv = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={MACHINES}"]
    argv += [f"--master-port={free_port()}", str(SCRIPT), MODEL, f"--inject={profile}", f"--out={out}"]
    command = Command(argv, baseline_environment() | {"OMP_NUM_THREADS": "1"})
    return process_group([command], partial(printed_timings, "torchrun"))


def run_trials(config: Config) -> list[Trial]:
    """Return both sides' iteration times."""
    sizes = {"mode": "BackupSync", "workers": N, "backupWorkers": MACHINES - N}
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory:
        profile, out = Path(directory, "profile.yaml"), Path(directory, "out")
        profile.write_text(json.dumps({"stepSeconds": STEP_SECONDS, "rules": [SLOW]}))
        ours = job("ours", chief_program(SCRIPT, MODEL, f"--out={out}"), sizes, profile=profile)
        taken = record_trials([torchrun(profile, out), ours], config, config.seconds, warm_up=WARM_UP)
    return [medians(trial) for trial in taken.trials()]


def rows(trials: list[Trial], more_steps: list[float]) -> list[Row]:
    """Compare the sides with each other and with their injected step times; `more_steps` is by seed."""
    peer, steps = f"torchrun, gloo, {MACHINES} processes", statistics.fmean(more_steps)
    what = f"distilgpt2 on one host, one of {MACHINES} workers {SLOW['factor']} times slower"
    slowest = STEP_SECONDS * SLOW["factor"]
    to_loss = [steps * trial["ours"] / trial["torchrun"] for trial in trials]
    return [
        ratio(f"iteration / torchrun, {what}", trials, "ours", "torchrun", peer),
        row(f"time to the same held-out loss / torchrun, {what}", to_loss, peer, GOAL),
        row(
            f"time to the same held-out loss / torchrun without overhead, {what}",
            [steps * trial["ours"] / slowest for trial in trials],
            "slowest injected step",
        ),
        row(
            f"iteration / ideal, {what}", [t["ours"] / STEP_SECONDS for t in trials], "healthy injected step"
        ),
        row(
            f"torchrun's iteration / its ideal, {what}",
            [trial["torchrun"] / slowest for trial in trials],
            "slowest injected step",
        ),
    ]


def measure(config: Config) -> list[Row]:
    """Time both sides. The first run downloads the model from the Hugging Face Hub."""
    more_steps = trainer_steps.counted(config)
    trials = run_trials(config)
    found = rows(trials, more_steps)
    write(config, "trainer", found, {"seconds": trials, "steps relative to torchrun": more_steps})
    return found
