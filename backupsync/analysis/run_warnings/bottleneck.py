"""Finds out whether the aggregator's link or its CPU limits a job, and what removes the limit."""

from statistics import median
from typing import Final, NamedTuple

from msgspec import Struct

from backupsync import reasons
from backupsync.analysis.shard_advisor import ExchangeModel
from backupsync.reasons import Remark
from backupsync.runtime.formatting import format_size
from backupsync.spec import features, suggestions
from backupsync.trace import Gradient, Iteration, Traffic

_KEPT_ITERATIONS: Final = 100
"""How many iterations' timings are kept for the medians. Each checkpoint stores them."""
_MIN_ITERATIONS: Final = 20
"""The fewest timed iterations on which a warning about a bottleneck may be based."""
_MIN_EXCHANGE_SECONDS: Final = 0.05
"""A shorter wait for transfers and the update may be latency or a busy node, which shards do not remove."""
_MIN_SPEEDUP: Final = 1.3
"""The predicted speedup from which a job is warned that it needs more shards."""
_CHANGED_PACE: Final = 2.0
"""If the latest iterations differ from all kept ones by this factor, only the latest are used."""


class IterationTimes(NamedTuple):
    """The parts of one iteration, in seconds."""

    working: float
    """The seconds of data loading and computing of the slowest worker whose gradient was used."""
    transfer: float
    """The longest accepted step time, less the `working` seconds."""
    update: float
    other: float
    """The rest: the aggregator's other work, such as decoding and summing, and any pause."""


class RecentIterations(Struct, omit_defaults=True):
    """The times of the latest iterations of a job that runs on several machines."""

    traffic: Traffic | None = None
    machines: int = 0
    times: list[IterationTimes] = []
    working: float = 0.0
    busy: float = 0.0
    """The longest step among the gradients accepted so far in the current iteration."""

    def accepted(self, line: Gradient) -> None:
        """Record the times in an accepted gradient's trace line, unless the job runs on one machine."""
        if self.traffic is not None and not self.traffic.one_host:
            self.working = max(self.working, (line.compute_seconds or 0.0) + (line.data_seconds or 0.0))
            self.busy = max(self.busy, line.busy_seconds or 0.0, self.working)

    def updated(self, line: Iteration) -> None:
        """Record how much of a finished iteration went to computing, transfers, the update and the rest."""
        if self.working:
            other = max(0.0, line.seconds - self.busy - line.apply_seconds)
            self.times.append(
                IterationTimes(self.working, self.busy - self.working, line.apply_seconds, other)
            )
            del self.times[:-_KEPT_ITERATIONS]
        self.machines = line.live
        self.working = 0.0
        self.busy = 0.0


def _usual_times(times: list[IterationTimes]) -> IterationTimes:
    """Return the median of each part of an iteration; only of the latest ones if the speed has changed."""
    overall = IterationTimes(*map(median, zip(*times, strict=True)))
    latest = IterationTimes(*map(median, zip(*times[-_MIN_ITERATIONS:], strict=True)))
    shorter, longer = sorted((sum(overall), sum(latest)))
    return latest if longer > _CHANGED_PACE * shorter else overall


def find_bottleneck(
    recent: RecentIterations, *, pauses_often: bool, needs_mirrors: bool = True
) -> Remark | None:
    """Return a warning if more shards would make the job much faster.

    Medians ignore occasional pauses. If the job `pauses_often`, only transfers and the update count.
    """
    traffic = recent.traffic
    if traffic is None or len(recent.times) < _MIN_ITERATIONS or recent.machines < 2:
        return None
    usual = _usual_times(recent.times)
    cpu = usual.update + (0.0 if pauses_often else usual.other)
    exchange = usual.transfer + cpu
    if exchange < _MIN_EXCHANGE_SECONDS:
        return None
    model = ExchangeModel.of_measurement(traffic, recent.machines, exchange, cpu)
    advice = model.advise(usual.working)
    if advice.speed < _MIN_SPEEDUP:
        return None
    times = f"workers compute for {usual.working:.2g} s and wait for {exchange:.2g} s in each iteration"
    changes = {features.SHARDS.path: advice.recommended.shards}
    if needs_mirrors:  # also if the job has them through Auto, which the number replaces
        changes[features.MIRRORS.path] = True
    remedy = f"{suggestions.instruction(changes)} to train about {advice.speed:.1f} times as fast"
    if traffic.shards > 1:
        fact = f"{traffic.shards} shards are too few for {recent.machines} workers: {times}"
    elif cpu > usual.transfer:
        fact = (
            f"the aggregator's CPU limits the job: {times}, and {cpu:.2g} s of that wait is the "
            "aggregator's own work"
        )
        remedy += ", or give the aggregator more CPUs"
    else:
        moved = recent.machines * traffic.worker_bytes
        rate = f"{format_size(moved)} at about {moved * 8 / usual.transfer / 1e9:.2g} Gbit/s"
        fact = (
            f"the aggregator's link limits the job: {times}, while the aggregator sends and receives {rate}"
        )
    return Remark(reasons.EXCHANGE_BOTTLENECK, fact, remedy)
