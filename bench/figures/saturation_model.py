"""A model of when one aggregator or its shards saturate, for up to hundreds of workers.

Each worker and the aggregator have their own machine. The aggregator's CPU cost comes from the `growth`
benchmark, and the slower of CPU and link is the limit. All copies of the parameters share the link and arrive
together; gradients are received one at a time as workers finish.
Shards also have their own machines, and each does the same for its part of the model.
"""

import math
import statistics
from collections.abc import Sequence
from typing import Final, NamedTuple

from harness.measurement import Config, Row, row, write

from backupsync.inject import Place, ideal_step_seconds

STEP_SECONDS: Final = 1.0
TAIL: Final = {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115}
BACKUPS: Final = 0.04
"""Fraction of the workers that are backups, as in the paper."""
ITERATIONS: Final = 20
WORKERS: Final = (8, 16, 32, 50, 75, 100, 125, 150, 175, 200)
BOUND: Final = 2.0
"""The aggregator is saturated when an iteration takes this many times the step time."""
MAX_WORKERS: Final = 1000


class Cost(NamedTuple):
    """The aggregator's CPU seconds per iteration and million parameters."""

    worker: float
    """Per worker: receiving its gradient and sending it the parameters."""
    update: float
    """Per iteration: the optimizer step."""


class Server(NamedTuple):
    """The machine that the aggregator runs on, or that each shard runs on."""

    cost: Cost
    gigabits: float
    gradient_bytes: int = 4
    """Bytes per parameter on the wire."""
    shards: int = 1
    coordination: Cost = Cost(0.0, 0.0)
    """With shards: the aggregator's CPU seconds per iteration, which do not depend on the model's size."""

    def transfer_seconds(self, million: float, parameter_bytes: int) -> float:
        """Return the seconds to transfer one worker's tensors one way; link and CPU overlap."""
        return million * max(self.cost.worker / 2, parameter_bytes * 8e6 / (self.gigabits * 1e9))


def fit(points: Sequence[tuple[int, float, float]]) -> Cost:
    """Fit the cost to (workers, millions, CPU seconds per iteration) points by least squares."""
    per_million = [seconds / million for _, million, seconds in points]
    line = statistics.linear_regression([workers for workers, _, _ in points], per_million)
    return Cost(max(0.0, line.slope), max(0.0, line.intercept))


def iteration(server: Server, workers: int, million: float) -> tuple[float, float]:
    """Return the mean iteration time and the mean N-th fastest step time."""
    needed = workers - math.ceil(BACKUPS * workers)
    profile = {"stepSeconds": STEP_SECONDS, "rules": [TAIL]}
    places = [Place(rank) for rank in range(workers)]
    part = million / server.shards
    own_link = Server(Cost(0.0, 0.0), server.gigabits)  # a worker's link carries the whole model
    parameters = max(workers * server.transfer_seconds(part, 4), own_link.transfer_seconds(million, 4))
    update = part * server.cost.update + workers * server.coordination.worker + server.coordination.update
    total, alone = [], []
    for number in range(ITERATIONS):
        done = ideal_step_seconds(profile, number, places)
        assert done is not None
        free = 0.0
        for arrival in done[:needed]:
            free = max(free, arrival) + server.transfer_seconds(part, server.gradient_bytes)
        free = max(free, done[needed - 1] + own_link.transfer_seconds(million, server.gradient_bytes))
        total.append(parameters + free + update)
        alone.append(done[needed - 1])
    return statistics.fmean(total), statistics.fmean(alone)


def saturated(server: Server, million: float) -> int:
    """Return the smallest worker count at which the aggregator is saturated."""
    low, high = 1, MAX_WORKERS
    while low < high:
        middle = (low + high) // 2
        total, alone = iteration(server, middle, million)
        low, high = (low, middle) if total >= BOUND * alone else (middle + 1, high)
    return low


def servers(cost: Cost) -> dict[str, Server]:
    """Return the variants to compare: faster links, fewer bytes and a faster CPU."""
    return {
        "10 Gbit": Server(cost, 10),
        "10 Gbit, bfloat16": Server(cost, 10, 2),
        "25 Gbit": Server(cost, 25),
        "100 Gbit": Server(cost, 100),
        "100 Gbit, CPU twice as fast": Server(Cost(cost.worker / 2, cost.update / 2), 100),
    }


def simulate(config: Config, points: Sequence[tuple[int, int, float]]) -> list[Row]:
    """Return the saturation point of each variant, and save the curves up to 200 workers."""
    measured = fit(points)
    found, curves = [], {}
    for name, server in servers(measured).items():
        what = f"simulated: workers that saturate one aggregator, {config.million} M parameters, {name}"
        found.append(row(what, [saturated(server, config.million)], "steps of 1 s", unit="workers"))
        curves[name] = [iteration(server, workers, config.million)[0] for workers in WORKERS]
    alone = [
        iteration(next(iter(servers(measured).values())), workers, config.million)[1] for workers in WORKERS
    ]
    details = {"cost": measured._asdict(), "workers": WORKERS, "iteration": curves, "step": alone}
    write(config, "saturation", found, details)
    return found
