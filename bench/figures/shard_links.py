"""Benchmark `shards`: iteration time vs. DDP on eight machines, each with a worker and a shard.

The aggregator shares the first machine. Both sides train `Paced` and send four buckets during its backward
pass. What matters is the time of an all-reduce relative to a step, so the links are slow and the steps long
enough that this machine's CPUs are not the limit; the result file has their load.
"""

import os
import statistics
from collections.abc import Sequence
from typing import Any, Final, Literal, NamedTuple

from harness import network_namespaces as network
from harness.interleaving import Recording, Start, record_trials, within
from harness.measurement import Config, Row, Trial, ratio, split_budget, write

from backupsync.protocol.wire.schema import ITEM_BYTES
from backupsync.spec import WireSpec
from figures import slow_networks
from figures.straggler_speedup import MACHINES

BUCKETS: Final = 4
SLOWDOWNS: Final = {MACHINES - 1: 2.36}
MTU: Final = 9000
"""Jumbo frames. The kernel forwards the packets of all machines, and with small ones that takes a CPU."""
WARM_UP: Final = 2
"""DDP has its final buckets after this many iterations."""


class Scale(NamedTuple):
    """A model and a link, and the iterations that each side runs in a trial."""

    all_reduce: float
    """The ideal time of a ring all-reduce in float32, in steps."""
    parameters: int
    gigabits: float
    iterations: int
    minutes: float
    """About how long seven trials of its rows take."""

    @property
    def step_seconds(self) -> float:
        """The step time that gives this ratio."""
        bits = 2 * (MACHINES - 1) / MACHINES * 32 * self.parameters
        return bits / (self.gigabits * 1e9) / self.all_reduce


class Variant(NamedTuple):
    """One side: DDP if it has no shards, and one aggregator if it has one."""

    shards: int = MACHINES
    compression: Literal["None", "BFloat16", "Int8"] = "None"
    slow: bool = False
    """Whether one machine is slow. BackupSync then has one backup worker."""

    def __str__(self) -> str:
        who = {0: "DDP", 1: "one aggregator"}.get(self.shards, f"{self.shards} shards")
        bits = [] if self.compression == "None" else [self.compression]
        return ", ".join([who, *bits, *(["one slow machine"] if self.slow else [])])

    @property
    def baseline(self) -> "Variant":
        """DDP on the same machines. It has a hook for 16 bits, but none for 8."""
        return Variant(0, "BFloat16" if self.compression == "BFloat16" else "None", self.slow)


FAST: Final = Scale(0.4, 896 * 1024, 0.0625, 2, 8)
SLOW: Final = Scale(3, 2560 * 1024, 0.125, 2, 1.5)
# Compression needs more CPU time per byte sent, so it gets slower links.
COMPRESSED: Final = SLOW._replace(gigabits=0.0625, minutes=6)
# One aggregator takes several times as long and leaves the CPUs idle, so it gets faster links.
FAST_ONE: Final = FAST._replace(gigabits=0.25, iterations=1, minutes=3)
SLOW_ONE: Final = SLOW._replace(gigabits=0.5, iterations=1, minutes=1)
ROWS: Final = {
    "fast": (FAST, Variant(), "<= 1.15"),
    "slow": (SLOW, Variant(), "<= 1.2"),
    "slow-16": (COMPRESSED, Variant(compression="BFloat16"), "<= 1.1"),
    "slow-8": (COMPRESSED, Variant(compression="Int8"), ""),
    "slow-8-straggler": (COMPRESSED, Variant(compression="Int8", slow=True), ""),
    "fast-one": (FAST_ONE, Variant(1), ""),
    "fast-one-straggler": (FAST_ONE, Variant(1, slow=True), ""),
    "slow-one": (SLOW_ONE, Variant(1), ""),
}
"""The scale, our side and the goal, by the name that `--rows` takes. Fast and slow refer to the links."""


def side(scale: Scale, variant: Variant, number: int) -> Start:
    """Return one side; `number` keeps its ports apart from those of the others."""
    arguments = {"parameters": scale.parameters, "seconds": scale.step_seconds}
    program = {"entrypoint": "programs.paced_model:Paced", "args": arguments}
    slowdowns, bucket = SLOWDOWNS if variant.slow else None, scale.parameters // BUCKETS
    dtype = WireSpec(compression=variant.compression).gradient_dtype
    if not variant.shards:
        return slow_networks.ddp(
            MACHINES,
            0,
            str(variant),
            slowdowns,
            program=program,
            dtype=dtype.value,
            bucket_megabytes=4 * bucket / 2**20,
            port=slow_networks.PORT + number,
            always_steps=True,
        )
    backups = int(variant.slow)
    aggregation = {
        "mode": "BackupSync",
        "workers": MACHINES - backups,
        "backupWorkers": backups,
        "shards": variant.shards,
        "wire": {
            "transport": "Tcp",
            "chunkBytes": ITEM_BYTES[dtype] * bucket,
            "compression": variant.compression,
        },
    }
    return network.start_job(
        str(variant),
        program,
        aggregation,
        port=network.PORT + number,
        aggregator_machine=0,
        slowdowns=slowdowns,
    )


def summarise(taken: Recording, variants: Sequence[Variant]) -> list[Trial]:
    """Return each side's mean iteration time and its share of this machine's CPUs, per trial."""
    trials = []
    for spans, used in zip(taken.spans, taken.cpu, strict=True):
        trial = Trial()
        for variant, timings, span, cpu in zip(variants, taken.timings, spans, used, strict=True):
            trial[str(variant)] = statistics.fmean(timing.seconds for timing in within(timings, span))
            trial[f"{variant}: CPU load"] = sum(cpu) / (span[1] - span[0]) / (os.cpu_count() or 1)
        trials.append(trial)
    return trials


def measure(config: Config) -> list[Row]:
    """Measure the chosen rows; those of one scale take turns. Raises RuntimeError without namespaces."""
    network.require()
    scales = dict[Scale, dict[Variant, str]]()
    for scale, ours, goal in (ROWS[name] for name in config.chosen_rows(ROWS)):
        scales.setdefault(scale, {})[ours] = goal
    found, details = list[Row](), list[dict[str, Any]]()
    times = split_budget(config.seconds, [scale.minutes for scale in scales])
    for (scale, goals), seconds in zip(scales.items(), times, strict=True):
        variants = list(dict.fromkeys(each for ours in goals for each in (ours.baseline, ours)))
        starts = [side(scale, variant, number) for number, variant in enumerate(variants)]
        with network.machines(MACHINES, scale.gigabits, MTU, config.congestion):
            trials = summarise(record_trials(starts, config, seconds, scale.iterations, WARM_UP), variants)
        for ours, goal in goals.items():
            name = f"iteration / DDP, all-reduce takes {scale.all_reduce:g} steps, {ours}"
            found.append(ratio(name, trials, str(ours), str(ours.baseline), str(ours.baseline), goal))
        details.append(
            scale._asdict() | {"step_seconds": scale.step_seconds, "tcp": config.congestion, "trials": trials}
        )
        write(config, "shards", found, details)
    return found
