"""Benchmark `trainer-steps`: how many more steps a fine-tuning needs with three gradients than with four.

That does not depend on step times. A single process with the examples of all accepted gradients in one batch
makes the same steps as torchrun or a job does, and needs a fraction of their CPU time.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Final

from harness.local_runs import BENCH, baseline_environment
from harness.measurement import Config, Row, row, write

SCRIPT: Final = BENCH / "programs/trainer_script.py"
MODEL: Final = "distilbert/distilgpt2"
N: Final = 3
MACHINES: Final = 4
STEPS: Final = 40
"""Steps with four gradients, whose lowest held-out loss is each seed's target."""
EVAL_STEPS: Final = 8
SEEDS: Final = 3

Curve = list[tuple[int, float]]
"""The step and the held-out loss of each evaluation."""


def train(gradients: int, seed: int, steps: int, *options: str) -> Curve:
    """Run the script as a single process with one thread. Raises RuntimeError if it fails."""
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as out:
        command = [sys.executable, str(SCRIPT), MODEL, f"--out={out}", f"--eval-steps={EVAL_STEPS}"]
        command += [f"--batch={gradients}", f"--seed={seed}", f"--steps={steps}", *options]
        variables = baseline_environment() | {"OMP_NUM_THREADS": "1"}
        answer = subprocess.run(command, check=False, capture_output=True, text=True, env=variables)
    if answer.returncode:
        raise RuntimeError(f"{' '.join(command)} failed:\n{answer.stderr}")
    return [(step, loss) for step, loss in map(json.loads, answer.stdout.splitlines())]


def lowest(curve: Curve) -> float:
    """Return the lowest loss."""
    return min(loss for _, loss in curve)


def steps_to(curve: Sequence[tuple[float, float]], target: float) -> float:
    """Return when the loss first fell to `target`, between two evaluations. Raises RuntimeError for never."""
    for (before, above), (after, below) in pairwise(curve):
        if above > target >= below:
            return before + (after - before) * (above - target) / (above - below)
    raise RuntimeError(f"the held-out loss never fell to {target}: {curve}")


def curves(seed: int) -> dict[str, Curve]:
    """Train with four gradients, and then with three until the same loss."""
    theirs = train(MACHINES, seed, STEPS)
    return {"torchrun": theirs, "ours": train(N, seed, 3 * STEPS, f"--until={lowest(theirs)!r}")}


def more_steps(seed: dict[str, Curve]) -> float:
    """Return our steps to a seed's target, relative to torchrun's."""
    target = lowest(seed["torchrun"])
    return steps_to(seed["ours"], target) / steps_to(seed["torchrun"], target)


def measure(config: Config) -> list[Row]:
    """Count the steps of every seed."""
    count = min(SEEDS, config.repeats)
    with ThreadPoolExecutor(min(count, os.cpu_count() or 1)) as pool:
        seeds = list(pool.map(curves, range(count)))
    name = f"steps to the same held-out loss, N={N} / N={MACHINES}, distilgpt2"
    found = [row(name, [more_steps(seed) for seed in seeds], f"{MACHINES} gradients per step")]
    write(config, "trainer-steps", found, seeds)
    return found


def counted(config: Config) -> list[float]:
    """Return each seed's relative steps, from the result file if an earlier benchmark has written it."""
    file = config.out / "trainer-steps.json"
    if not file.exists():
        measure(config)
    return [more_steps(seed) for seed in json.loads(file.read_text())["details"]]
