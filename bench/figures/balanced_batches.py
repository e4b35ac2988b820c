"""Benchmark `balance-loss`: time to the same held-out loss with balanced batches, with real computing.

It has the machines and the model of `overlap-loss`, but two of the four machines have half the CPU quota.
"""

from typing import Any, Final

from harness.measurement import Config, Row, row, steps_to, write
from harness.pattern_sides import BOTH_FIELDS
from programs.real_script import CHARACTERS

from figures.overlap import loss_curve, quota_machines

CPUS: Final = (0.4, 0.4, 0.2, 0.2)
SEEDS: Final = 3
STEPS: Final = 80
"""Steps of DDP, whose lowest held-out loss is each seed's target. The time to adapt is included."""
ROUNDING: Final = 0.002
"""Added to the target of all sides, as `balance` repeats DDP's losses only up to rounding."""
SIDES: Final[dict[str, dict[str, Any] | None]] = {
    "balance()": None,
    "minBatchSize": BOTH_FIELDS | {"workers": len(CPUS) - 1, "backupWorkers": 1},
}
"""The fields of `spec.aggregation`, or None for the DDP script."""


def measure(config: Config) -> list[Row]:
    """Train plain DDP and both modes with every seed. Raises RuntimeError without root."""
    ratios, details = {name: list[float]() for name in SIDES}, []
    with quota_machines(CHARACTERS, config, CPUS) as (work, _):
        for seed in range(min(SEEDS, config.repeats)):
            curves = {"DDP": loss_curve(work._replace(seed=seed), None, STEPS)}
            target = min(loss for _, loss in curves["DDP"]) + ROUNDING
            seconds = steps_to(curves["DDP"], target)
            for name, fields in SIDES.items():
                curves[name] = loss_curve(work._replace(seed=seed, balanced=True), fields, 3 * STEPS, target)
                ratios[name].append(steps_to(curves[name], target) / seconds)
            details.append(curves)
    what = "time to the same held-out loss / DDP, two of four machines 2 times slower"
    found = [row(f"{name}: {what}", each, "DDP", "<= 0.85") for name, each in ratios.items()]
    write(config, "balance-loss", found, details)
    return found
