"""Finds out whether the aggregator's link or its CPU limits a job, and what removes the limit."""

from statistics import median
from typing import Final, NamedTuple

from msgspec import Struct

from backupsync import reasons
from backupsync.reasons import Remark
from backupsync.shard_advisor import ExchangeModel
from backupsync.spec import features, suggestions
from backupsync.trace import Gradient, Iteration, Traffic

_KEPT_ITERATIONS: Final = 100
"""How many of the latest iterations' timings are kept. Their medians are used to find a bottleneck, and they
are stored in each checkpoint."""
_MIN_ITERATIONS: Final = 20
"""The fewest timed iterations on which a warning about a bottleneck may be based."""
_MIN_EXCHANGE_SECONDS: Final = 0.05
"""Shards are advised only if workers wait at least this long per iteration for transfers and the update. A
shorter wait may be caused by latency or by a busy node, which shards do not remove."""
_MIN_SPEEDUP: Final = 1.3
"""A job is warned that it needs more shards if they are predicted to make it at least this many times as
fast."""
_CHANGED_PACE: Final = 2.0
"""If the latest iterations' median time differs from that of all kept iterations by more than this factor,
the job's speed has changed, and only the latest ones are used to find a bottleneck."""


class IterationTimes(NamedTuple):
    """The parts of one iteration, in seconds."""

    working: float
    """The seconds of data loading and computing of the slowest worker whose gradient was used."""
    transfer: float
    """The seconds for sending parameters and gradients: the longest time from sending the parameters to
    receiving an accepted gradient, minus that of data loading and computing (`working`)."""
    update: float
    other: float
    """The seconds of an iteration that go to neither computing, transfers nor the update: the aggregator's
    other work, such as decoding and summing, and any pause in training."""


class RecentIterations(Struct, omit_defaults=True):
    """The times of the latest iterations of a job that runs on several machines."""

    traffic: Traffic | None = None
    machines: int = 0
    times: list[IterationTimes] = []
    working: float = 0.0
    busy: float = 0.0
    """The most seconds from sending the parameters to receiving the gradient, among the gradients accepted so
    far in the current iteration."""

    def accepted(self, line: Gradient) -> None:
        """Record the times in an accepted gradient's trace line, unless the job runs on one machine."""
        if self.traffic is not None and not self.traffic.one_host:
            self.working = max(self.working, (line.compute_seconds or 0.0) + (line.data_seconds or 0.0))
            self.busy = max(self.busy, line.busy_seconds or 0.0, self.working)

    def forget(self) -> None:
        """Drop the recorded times of all completed iterations."""
        self.times.clear()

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
    """Return a warning if more shards would make the job much faster, and else None.

    Medians ignore occasional pauses for a checkpoint, an evaluation or a missing worker. If the job
    `pauses_often`, only the transfers and the update count as waiting. With `needs_mirrors`, the warning also
    advises mirrors, which are standby copies of the shards.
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
        rate = f"{moved / 1e6:,.0f} MB at about {moved * 8 / usual.transfer / 1e9:.2g} Gbit/s"
        fact = (
            f"the aggregator's link limits the job: {times}, while the aggregator sends and receives {rate}"
        )
    return Remark(reasons.EXCHANGE_BOTTLENECK, fact, remedy)
