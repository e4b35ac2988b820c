"""The shard advisor: predicts the time of an exchange for any number of shards (S), and recommends one.

Each of P workers sends a gradient and receives the parameters in every iteration. All links are assumed to be
equally fast and full duplex, so an exchange lasts as long as the busiest link needs for its copies of both.
"""

import math
from typing import Final

from msgspec import Struct

from backupsync.spec.aggregation import MAX_SHARDS
from backupsync.trace import Traffic

MIN_PART_BYTES: Final = 128 * 1024
"""With fewer bytes of a gradient per shard, latency matters more than bandwidth."""
_EQUAL_TIME_RATIO: Final = 1.05
"""A number of shards is as good as the best if its iteration time is within this factor."""


class ShardCount(Struct, frozen=True, kw_only=True, rename="camel"):
    """The predicted performance of one number of shards."""

    shards: int
    exchange_seconds: float
    iteration_seconds: float


class ShardAdvice(Struct, frozen=True, kw_only=True, rename="camel"):
    """The recommended number of shards, and the predictions behind it."""

    recommended: ShardCount
    current: ShardCount
    counts: tuple[ShardCount, ...]
    """The prediction for each number of shards that was considered, in ascending order from 1."""
    dedicated: bool
    """Whether the shards have machines of their own, and do not run beside the workers."""

    @property
    def speed(self) -> float:
        """The training speed with the recommended number of shards, relative to the current number."""
        return self.current.iteration_seconds / self.recommended.iteration_seconds


def link_load(machines: int, shards: int, *, dedicated: bool = False) -> float:
    """Return the traffic per iteration on the busiest link, in units of one gradient plus the parameters.

    Several `shards` share the workers' machines unless they are `dedicated`. A single server has its own.
    """
    if shards == 1 or dedicated:
        return max(1.0, machines / shards)
    # A shard exchanges with the worker on its own machine without the link.
    return max(1, machines - 1) * math.ceil(shards / machines) / shards


class ExchangeModel(Struct, frozen=True, kw_only=True):
    """Predicts the time to exchange gradients and parameters with `machines` workers, by shard count."""

    traffic: Traffic
    machines: int
    copy_seconds: float
    """Time that a link needs for one gradient and one copy of the parameters."""
    update_seconds: float = 0.0
    """The time that a single process needs to average the gradients and step the whole model."""
    dedicated: bool = False

    @classmethod
    def of_link(
        cls, traffic: Traffic, machines: int, gigabits: float, update: float, *, dedicated: bool = False
    ) -> "ExchangeModel":
        """Build the model from a link speed in Gbit/s. `update` is the seconds of the optimizer step."""
        return cls(
            traffic=traffic,
            machines=machines,
            copy_seconds=traffic.worker_bytes * 8 / (gigabits * 1e9),
            update_seconds=update if traffic.shards == 1 else 0.0,
            dedicated=dedicated,
        )

    @classmethod
    def of_measurement(
        cls, traffic: Traffic, machines: int, exchange: float, update: float, *, dedicated: bool = False
    ) -> "ExchangeModel":
        """Build the model from the measured seconds of one `exchange`, which include those of `update`."""
        # Shards step while the workers wait for the parameters, so their update counts as transfer.
        update = min(update, exchange) if traffic.shards == 1 else 0.0
        return cls(
            traffic=traffic,
            machines=machines,
            copy_seconds=(exchange - update) / link_load(machines, traffic.shards, dedicated=dedicated),
            update_seconds=update,
            dedicated=dedicated,
        )

    @property
    def useful_shards(self) -> tuple[int, ...]:
        """The shard counts worth comparing, in ascending order: a maximum, and the powers of two below it."""
        most = max(1, min(self.machines, MAX_SHARDS, self.traffic.gradient_bytes // MIN_PART_BYTES))
        return (*(2**power for power in range((most - 1).bit_length())), most)

    def seconds(self, shards: int) -> float:
        """Predict the time to send the gradients, step the optimizer and return the parameters."""
        load = link_load(self.machines, shards, dedicated=self.dedicated)
        return load * self.copy_seconds + self.update_seconds / shards

    def advise(self, working: float, shortest_working: float = math.inf) -> ShardAdvice:
        """Recommend the current number of shards if it is about as fast as the best, or else the lowest that
        is.

        Workers compute for `working` seconds per iteration, which may be going to fall to `shortest_working`.
        """

        def count(shards: int) -> ShardCount:
            exchange = self.seconds(shards)
            return ShardCount(shards=shards, exchange_seconds=exchange, iteration_seconds=working + exchange)

        current = count(self.traffic.shards)
        counts = tuple(map(count, self.useful_shards))
        step = min(working, shortest_working)
        max_seconds = _EQUAL_TIME_RATIO * (step + min(candidate.exchange_seconds for candidate in counts))
        best = next(
            candidate for candidate in (current, *counts) if step + candidate.exchange_seconds <= max_seconds
        )
        return ShardAdvice(recommended=best, current=current, counts=counts, dedicated=self.dedicated)
