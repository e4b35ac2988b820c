"""Benchmark `loaders`: the time of a step with slow data, vs. a `DataLoader` with as many processes."""

import time
from pathlib import Path
from typing import Final

from harness.local_runs import manifest, running
from harness.measurement import Config, Row, Trial, ratio, run_trials, write
from programs.slow_loading import (
    BATCH_SIZE,
    EXAMPLES,
    RARE_SLOW_READS,
    SLOW_COLLATE,
    STEP_SECONDS,
    SlowLoading,
)
from torch.utils.data import DataLoader

from backupsync.trace import Iteration
from backupsync_worker.data.order import EpochOrder

GOAL: Final = "<= 1.1"
CASES: Final = (SLOW_COLLATE, RARE_SLOW_READS)
PROCESSES: Final = 4
SEED: Final = 0
WARM_UP_STEPS: Final = 8
STEPS: Final = 48


def job_step_ends(case: str, directory: Path) -> list[float]:
    """Return when each iteration of a job with one worker has ended."""
    program = {"entrypoint": "programs.slow_loading:SlowLoading", "args": {"case": case}}
    training = {"batchSize": BATCH_SIZE, "seed": SEED, "loader": {"workers": PROCESSES}}
    directory.mkdir()
    with running(manifest("loaders", program, {"workers": 1}, STEPS, **training), directory) as run:
        return [line.at for line in run.finish() if isinstance(line, Iteration)][:STEPS]


def dataloader_step_ends(case: str) -> list[float]:
    """Return when each step of a plain loop over the job's mini-batches has ended."""
    program = SlowLoading(case)
    indices = EpochOrder(EXAMPLES, SEED).indices(0, 0, STEPS * BATCH_SIZE)
    loader = DataLoader(
        program.dataset(), BATCH_SIZE, sampler=indices, num_workers=PROCESSES, collate_fn=program.collate
    )
    ends = []
    for _ in loader:
        time.sleep(STEP_SECONDS)
        ends.append(time.monotonic())
    return ends


def trial(directory: Path) -> Trial:
    """Time the steps after the warm-up, on both sides and in each case."""
    seconds = {}
    for number, case in enumerate(CASES):
        sides = {
            "job": job_step_ends(case, directory / str(number)),
            "DataLoader": dataloader_step_ends(case),
        }
        for side, ends in sides.items():
            seconds[f"{side}, {case}"] = (ends[-1] - ends[WARM_UP_STEPS - 1]) / (STEPS - WARM_UP_STEPS)
    return seconds


def measure(config: Config) -> list[Row]:
    """Compare both cases."""
    trials = run_trials(trial, config)
    peer = f"`DataLoader`, {PROCESSES} processes each"
    found = [
        ratio(f"step with {case} / DataLoader", trials, f"job, {case}", f"DataLoader, {case}", peer, GOAL)
        for case in CASES
    ]
    write(config, "loaders", found, trials)
    return found
