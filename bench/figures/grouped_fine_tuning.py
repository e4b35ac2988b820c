"""Benchmark `lengths-loss`: the time and the held-out loss of a real fine-tuning, with `groupByLength`.

Each seed trains on the same examples once shuffled and once grouped, as a local job that really computes.
"""

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from harness.local_runs import manifest, running
from harness.measurement import Config, Row, Trial, row, write

from backupsync.trace import Evaluation, Gradient, Iteration, Line

SEEDS: Final = 3
WORKERS: Final = 2
TRAINING: Final[dict[str, Any]] = {
    "epochs": 1,
    "batchSize": 8,
    "optimizer": {"name": "AdamW", "lr": 1e-4},
    "schedule": {"name": "get_linear_schedule_with_warmup", "num_warmup_steps": 0.1},
}
SHUFFLED: Final = "shuffled"
GROUPED: Final = "groupByLength"
SECONDS: Final = "training time"
CPU_SECONDS: Final = "CPU time of the workers' steps"
LOSS: Final = "held-out loss"
ACCURACY: Final = "held-out accuracy"
UNITS: Final = {SECONDS: "s", CPU_SECONDS: "s", LOSS: "nats", ACCURACY: "%"}


def job(side: str, seed: int) -> dict[str, Any]:
    """Return the manifest of one run."""
    program = {"entrypoint": "programs.docstring_classifier:DocstringClassifier"}
    document = manifest("fine-tune", program, {"workers": WORKERS}, iterations=0, seed=seed, **TRAINING)
    training = document["spec"]["training"]
    del training["iterations"]
    training["loader"] = {"groupByLength": side == GROUPED}
    return document


def measurements(trace: Sequence[Line]) -> Trial:
    """Return a run's results. Its time includes the first step, which has a grouped order's longest batch."""
    gradients = [line for line in trace if isinstance(line, Gradient)]
    updates = [line for line in trace if isinstance(line, Iteration)]
    *_, evaluation = (line for line in trace if isinstance(line, Evaluation))
    # The first iteration also waits for the workers to start, so only its longest step counts.
    first_step = max(line.busy_seconds or 0.0 for line in gradients if line.iteration == 0)
    return {
        SECONDS: first_step + updates[-1].at - updates[0].at,
        CPU_SECONDS: sum(line.cpu_seconds or 0.0 for line in gradients),
        LOSS: evaluation.metrics["held_out_loss"],
        ACCURACY: 100 * evaluation.metrics["accuracy"],
        "examples": updates[-1].examples,
        "iterations": len(updates),
    }


def _train(side: str, seed: int) -> Trial:
    with (
        tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory,
        running(job(side, seed), Path(directory)) as run,
    ):
        result = measurements(run.finish()) | {"load": os.getloadavg()[0]}
    print(f"seed {seed}, {side}: {result}", flush=True)
    return result


def result_rows(seeds: Sequence[dict[str, Trial]]) -> list[Row]:
    """Return each side's results, and compare the sides seed by seed."""
    rows = [
        row(f"{side}: {what}", [seed[side][what] for seed in seeds], "", unit=unit)
        for what, unit in UNITS.items()
        for side in (SHUFFLED, GROUPED)
    ]
    for what in (SECONDS, CPU_SECONDS, LOSS):
        ratios = [seed[GROUPED][what] / seed[SHUFFLED][what] for seed in seeds]
        rows.append(row(f"{GROUPED}: {what}, over {SHUFFLED}", ratios, SHUFFLED))
    return rows


def measure(config: Config) -> list[Row]:
    """Run both sides for every seed. They take turns at being first, in case the host's speed drifts."""
    seeds = []
    for seed in range(min(SEEDS, config.repeats)):
        order = (GROUPED, SHUFFLED) if seed % 2 else (SHUFFLED, GROUPED)
        seeds.append({side: _train(side, seed) for side in order})
    rows = result_rows(seeds)
    write(config, "lengths-loss", rows, {"manifest": job(GROUPED, 0), "seeds": seeds})
    return rows
