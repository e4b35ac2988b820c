"""Benchmark `tail`: BackupSync with N = 6 and b = 2 vs. DDP on eight machines with stragglers.

Both train the same Program with the same seeded step times, injected between the loss and backward. A step is
mostly sleep, so eight processes on a few CPUs behave like eight machines. The learning rate scales with the
number of gradients averaged.
"""

import json
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import yaml
from baselines import ddp_baseline
from harness.interleaving import Timing, job, program, record_trials
from harness.local_runs import MOMENTUM, WARM_UP
from harness.measurement import Config, Row, Trial, ratio, split_budget, write

from backupsync.inject import Place, Profile, ideal_step_seconds

N: Final = 6
B: Final = 2
MACHINES: Final = N + B
ITERATIONS: Final = 10
"""Complete iterations per side and trial."""
STEP_SECONDS: Final = 0.4
BATCH: Final = 32
LEARNING_RATE: Final = 0.025
"""Per averaged gradient."""
PROGRAM: Final = {"entrypoint": "digits:Digits"}
GUMBEL: Final = {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115}
ONE_SLOW: Final = {"kind": "Persistent", "factor": 2.36, "ranks": [MACHINES - 1]}
LOSS: Final = 0.5
"""The target loss, if both sides reach it."""
LEARNING: Final = 80
"""Iterations that DDP needs to reach it."""
SMOOTHED: Final = 8
"""Window of the running mean of the loss."""
GOALS: Final = {
    "Gumbel tail and one 2.36 times slower": ("<= 0.526", "<= 0.667"),
    "Gumbel tail alone": ("", ""),
}
"""Goals for the time relative to DDP's, per iteration and per applied example."""
RULES: Final = dict(zip(GOALS, ([GUMBEL, ONE_SLOW], [GUMBEL]), strict=True))
SHARES: Final = (1.4, 1.0)
"""Shares of the time budget; DDP takes longer with a persistent straggler."""


class Measured(NamedTuple):
    """A trial and its iteration times."""

    turn: Trial
    iterations: dict[str, list[float]]


def ddp(iterations: int, profile: Path | None = None) -> ddp_baseline.Task:
    """Return the DDP task for all machines."""
    rate, path = LEARNING_RATE * MACHINES, str(profile) if profile else None
    return ddp_baseline.Task(MACHINES, iterations, PROGRAM, batch=BATCH, learning_rate=rate, profile=path)


def until(losses: Sequence[float], loss: float) -> int:
    """Return the iterations until the running mean of `losses` reaches `loss`, or their total."""
    ends = range(SMOOTHED, len(losses))
    return next((end for end in ends if statistics.fmean(losses[end - SMOOTHED : end]) <= loss), len(losses))


def lowest(losses: Sequence[float]) -> float:
    """Return the lowest running mean."""
    ends = range(SMOOTHED, len(losses) + 1)
    return min(statistics.fmean(losses[end - SMOOTHED : end]) for end in ends)


def ideal_seconds(profile: dict[str, Any], iterations: Sequence[int], required: int) -> list[float]:
    """Return the time after which `required` of the machines have finished each iteration's injected step."""
    parsed = Profile.model_validate(profile)
    places = [Place(rank) for rank in range(MACHINES)]
    ideal = []
    for iteration in iterations:
        step_seconds = ideal_step_seconds(parsed, iteration, places)
        assert step_seconds is not None
        ideal.append(step_seconds[required - 1])
    return ideal


def measured(timings: Sequence[Timing], profile: dict[str, Any], needed: dict[str, int]) -> Measured:
    """Summarise a trial. `needed` is each side's number of iterations to the target loss."""
    mine = [timing for timing in timings if timing.side == "ours"]
    theirs = [timing for timing in timings if timing.side == "DDP"]
    ideal = ideal_seconds(profile, [timing.number for timing in mine], N)
    slowest = ideal_seconds(profile, [timing.number for timing in theirs], MACHINES)
    iterations = {
        "DDP": [timing.seconds for timing in theirs],
        "DDP, ideal": slowest,
        "ours": [timing.seconds for timing in mine],
        "ideal": ideal,
    }
    trial = {side: statistics.fmean(seconds) for side, seconds in iterations.items()}
    for side, machines in (("DDP", MACHINES), ("ours", N)):
        trial[f"{side}, example"] = trial[side] / (machines * BATCH)
        trial[f"{side}, loss"] = needed[side] * trial[side]
    return Measured(trial, iterations)


def under(
    rules: list[dict[str, Any]], theirs: Sequence[float], config: Config, seconds: float
) -> list[Measured]:
    """Run the trials under one straggler profile; `theirs` are DDP's losses."""
    profile = {"seed": 1, "stepSeconds": STEP_SECONDS, "rules": rules}
    sizes = {"mode": "BackupSync", "workers": N, "backupWorkers": B}
    optimizer = {"name": "SGD", "lr": LEARNING_RATE * N, "momentum": MOMENTUM}
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory:
        file = Path(directory, "profile.yaml")
        file.write_text(yaml.safe_dump(profile))
        sides = [
            program("DDP", "baselines/ddp_baseline.py", json.dumps(ddp(0, file)._asdict())),
            job("ours", PROGRAM, sizes, profile=file, batchSize=BATCH, optimizer=optimizer),
        ]
        taken = record_trials(sides, config, seconds, ITERATIONS)
    mine = [timing.loss or 0.0 for timing in taken.timings[1][WARM_UP:]]
    loss = max(LOSS, lowest(mine), lowest(theirs))
    needed = {"DDP": until(theirs, loss), "ours": until(mine, loss)}
    return [measured(trial, profile, needed) for trial in taken.trials()]


def rows(trials: Sequence[Trial], name: str) -> list[Row]:
    """Return the times relative to DDP's and to the ideal."""
    peer = f"torch DDP, gloo, {MACHINES} workers"
    iteration, examples = GOALS[name]
    what = f"{name}, N={N}, b={B}"
    return [
        ratio(f"iteration / DDP, {what}", trials, "ours", "DDP", peer, iteration),
        ratio(f"time per example / DDP, {what}", trials, "ours, example", "DDP, example", peer, examples),
        ratio(f"time to the same loss / DDP, {what}", trials, "ours, loss", "DDP, loss", peer),
        ratio(
            f"iteration / ideal, {what}", trials, "ours", "ideal", f"{N}th fastest injected step", "<= 1.05"
        ),
        ratio(f"DDP's iteration / its ideal, {name}", trials, "DDP", "DDP, ideal", "slowest injected step"),
    ]


def measure(config: Config) -> list[Row]:
    """Run the trials under each straggler profile."""
    found, details = [], {}
    # DDP's losses do not depend on step times, so take them from a run without delays.
    theirs = ddp_baseline.run(ddp(LEARNING))["losses"]
    times = split_budget(config.seconds, SHARES)
    for (name, rules), share in zip(RULES.items(), times, strict=True):
        taken = under(rules, theirs, config, share)
        found += rows([each.turn for each in taken], name)
        details[name] = [each._asdict() for each in taken]
    write(config, "tail", found, details)
    return found
