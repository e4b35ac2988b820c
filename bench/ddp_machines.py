"""Benchmarks of DDP mode on the eight machines of `shards`: iteration time vs. plain DDP, with N = 7, b = 1.

The aggregator decides from recent step times, which a pause would distort. So the sides run one after the
other, and a trial is a series of consecutive iterations. Plain DDP decides nothing, and runs one series.
"""

import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

import network_namespaces as network
from ddp_script import Workload
from ddp_sides import PEER, ddp_on_machines, job_on_machines, skipped_passes, training
from measurement import Config, Row, row, write
from shard_links import BUCKETS, FAST, FAST_ONE, MACHINES, MTU, WARM_UP, Scale
from straggler_speedup import ONE_SLOW

TRIALS: Final = 3


class Scenario(NamedTuple):
    """The machines' speeds, and the iterations of a trial."""

    title: str
    goal: str
    iterations: int
    work: Workload
    scale: Scale = FAST
    skipped_goal: str = ""


_SLOW: Final = Workload(slowdown=ONE_SLOW["factor"])
SCENARIOS: Final = {
    "ddp-healthy": Scenario("no slow machine", "<= 1.02", 10, Workload(), skipped_goal="<= 2"),
    "ddp-straggler": Scenario("one slow machine", "<= 0.50", 5, _SLOW),
    # Steps and links are four times as fast, so that an iteration takes as long as in the other rows.
    "ddp-accumulate": Scenario(
        "one slow machine, four micro-batches", "<= 0.55", 5, _SLOW._replace(micro_batches=4), FAST_ONE
    ),
    "ddp-changing": Scenario(
        "the slow machine changes every ten steps", "<= 0.55", 10, _SLOW._replace(change_every=10)
    ),
}


def trial_means(values: Sequence[float], iterations: int) -> list[float]:
    """Return the mean of each complete series of iterations after the warm-up."""
    starts = range(WARM_UP, len(values) - iterations + 1, iterations)
    return [statistics.fmean(values[start : start + iterations]) for start in starts]


def rows(scenario: Scenario, plain: list[float], ours: list[float], skips: list[dict[int, int]]) -> list[Row]:
    """Compare the sides' iteration times. The skipped share is that of all trials together."""
    baseline = statistics.fmean(plain[WARM_UP:])
    ratios = [mean / baseline for mean in trial_means(ours, scenario.iterations)]
    skipped = statistics.fmean(sum(step.values()) for step in skips[WARM_UP:])
    percent = 100 * skipped / (MACHINES * scenario.work.micro_batches)
    return [
        row(f"DDP mode: iteration / DDP, {scenario.title}", ratios, PEER, scenario.goal),
        row(f"DDP mode: passes skipped, {scenario.title}", [percent], "", scenario.skipped_goal, "%"),
    ]


def measure(name: str, config: Config) -> list[Row]:
    """Measure one scenario. Raises RuntimeError without network namespaces."""
    network.require()
    scenario = SCENARIOS[name]
    scale, steps = scenario.scale, WARM_UP + min(TRIALS, config.repeats) * scenario.iterations
    work = scenario.work._replace(
        parameters=scale.parameters,
        step_seconds=scale.step_seconds,
        bucket_megabytes=4 * scale.parameters / BUCKETS / 2**20,
    )
    with network.machines(MACHINES, scale.gigabits, MTU, config.congestion):
        with training(ddp_on_machines, MACHINES, work) as (side, _):
            side.wait(WARM_UP + scenario.iterations, side.timings)
            plain = [timing.seconds for timing in side.timings()]
        with training(job_on_machines, MACHINES, work) as (side, directory):
            side.wait(steps, side.timings)
            skips = skipped_passes(side, directory, steps)
            ours = [timing.seconds for timing in side.timings()[:steps]]
    found = rows(scenario, plain, ours, skips)
    write(config, name, found, {"workload": work._asdict(), "DDP": plain, "ours": ours, "skipped": skips})
    return found
