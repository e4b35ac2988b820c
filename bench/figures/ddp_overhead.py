"""Benchmarks `ddp-cpu` and `ddp-memory`: what DDP mode adds to a rank that trains a small transformer."""

import statistics
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from harness.ddp_sides import PEER, Way, local_job, skipped_passes, torchrun, training
from harness.interleaving import Side, Span, within
from harness.measurement import Config, Row, Trial, row, write
from programs.ddp_script import Workload, read_steps

CPU_RANKS: Final = (2, 4)
CPU_STEPS: Final = 30
"""Minimum steps per side and trial. They are so short that a pause affects few of the decisions."""
MEMORY_WORK: Final = Workload(batch=1024, late=True)
"""Its activations take more than a gigabyte, and its parameters 1.4 MB."""
MEMORY_STEPS: Final = 5


def cpu_milliseconds(directory: Path, ranks: int, numbers: Sequence[int]) -> float:
    """Return the mean CPU time of a rank in these steps."""
    logs = [read_steps(directory, rank) for rank in range(ranks)]
    return 1000 * statistics.fmean(log[n].cpu_seconds for log in logs for n in numbers if n < len(log))


def _steps_in(side: Side, span: Span) -> list[int]:
    return [timing.number for timing in within(side.timings(), span)]


def cpu_trials(ranks: int, repeats: int) -> list[Trial]:
    """Let torchrun and a DDP job take turns. Only steps in which no rank skipped count."""
    with training(torchrun, ranks, Workload()) as (plain, plain_directory):
        plain.warm_up(CPU_STEPS)
        with training(local_job, ranks, Workload()) as (ours, directory):
            ours.warm_up(CPU_STEPS)
            spans = [(plain.run_trial(CPU_STEPS), ours.run_trial(CPU_STEPS)) for _ in range(repeats)]
            ours.resume()
            skips, trials = skipped_passes(ours, directory, len(ours.timings())), []
            for plain_span, span in spans:
                if computed := [n for n in _steps_in(ours, span) if not any(skips[n].values())]:
                    theirs = cpu_milliseconds(plain_directory, ranks, _steps_in(plain, plain_span))
                    mine = cpu_milliseconds(directory, ranks, computed)
                    trials.append({"DDP": theirs, "ours": mine, "steps": len(computed)})
            return trials


def measure_cpu(config: Config) -> list[Row]:
    """Subtract plain DDP's CPU time per step. The difference is small, so it gets twice the trials."""
    details = {ranks: cpu_trials(ranks, 2 * config.repeats) for ranks in CPU_RANKS}
    found = []
    for ranks, trials in details.items():
        name = f"DDP mode: CPU time added to a rank's step, transformer of 0.35 M parameters, {ranks} ranks"
        found.append(row(name, [trial["ours"] - trial["DDP"] for trial in trials], PEER, "<= 1", "ms"))
    write(config, "ddp-cpu", found, details)
    return found


def peaks(way: Way) -> list[int]:
    """Return the peak memory of two ranks. Raises RuntimeError if the late one should skip, but does not."""
    with training(way, 2, MEMORY_WORK) as (side, directory):
        for rank in range(2):
            side.wait(MEMORY_STEPS, partial(read_steps, directory, rank))
        # Activations that a skip leaves behind raise the peak only in the next step.
        if way is local_job and not any(
            step.get(1) for step in skipped_passes(side, directory, MEMORY_STEPS - 1)
        ):
            raise RuntimeError("the late rank never skipped a backward pass")
        return [read_steps(directory, rank)[MEMORY_STEPS - 1].peak_bytes for rank in range(2)]


def measure_memory(config: Config) -> list[Row]:
    """Compare each rank's peak with that of the same rank under plain DDP."""
    plain, ours = peaks(torchrun), peaks(local_job)
    found = [
        row(f"DDP mode: peak memory / DDP, a rank that {what}", [ours[rank] / plain[rank]], PEER, "<= 1.05")
        for rank, what in enumerate(("computes", "skips"))
    ]
    write(config, "ddp-memory", found, {"DDP": plain, "ours": ours})
    return found
