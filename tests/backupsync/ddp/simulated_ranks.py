"""Runs the aggregator's side of DDP mode against ranks whose times are given, in virtual time."""

import heapq
from collections import defaultdict
from typing import NamedTuple

from backupsync.ddp.decisions import Decider
from backupsync.ddp.findings import Findings
from backupsync.protocol.wire.ddp_messages import Done, Ready, Wait
from backupsync.spec import SkipPolicy

WAIT = None


class Times(NamedTuple):
    """One pass of one rank."""

    forward: float = 1.0
    backward: float = 2.0
    other: float = 0.0
    size: int = 100
    examples: int = 1
    loss: float | None = None


def scaled(factor, **others):
    return Times(factor, 2 * factor, **others)


class Job:
    """`times(rank, iteration, index)` returns `Times`. The results are in the attributes.

    An all-reduce takes `all_reduce` seconds, and the last `exposed` of them never overlap backward.
    """

    def __init__(
        self, times, *, workers=4, backups=1, processes=1, passes=1, iterations=40,
        policy=SkipPolicy.THROUGHPUT, skippable=True, buffer="", collective="", collective_before="",
        all_reduce=0.0, exposed=0.0, skip_seconds=0.0, loader=lambda _: 0,
        data_flaw="", dataset_length=lambda _: 0,
    ):  # fmt: skip
        vars(self).update(locals())
        self.decider, self.findings = Decider(workers, backups, processes, policy), Findings()
        self.now, self.permitted, self.loaded = 0.0, set(), defaultdict(float)
        self.skipped, self.updates, self.warnings, self.first_warned = defaultdict(set), [], {}, {}
        self.computed, self.ends = [], []
        for iteration in range(iterations):
            self.reduced_at = 0.0
            self.run([self.train(rank, iteration) for rank in range(workers * processes)])
            self.ends.append(self.now)
        self.skipped = dict(self.skipped)

    def run(self, ranks):
        events, waiting = [(self.now, rank) for rank in range(len(ranks))], []
        while events:
            self.now, rank = heapq.heappop(events)
            self.permitted |= {
                (late, one.iteration, one.index) for late, one in self.decider.expire(self.now)
            }
            if (seconds := next(ranks[rank], "end")) is WAIT:
                waiting.append(rank)
                if len(waiting) == len(ranks):
                    events, waiting = [(self.now, one) for one in sorted(waiting)], []
            elif seconds != "end":
                heapq.heappush(events, (self.now + seconds, rank))

    def train(self, rank, iteration):
        passes = self.passes(rank, iteration) if callable(self.passes) else self.passes
        for index in range(passes):
            times, last, waits = self.times(rank, iteration, index), index == passes - 1, []
            # A loader that prefetches has a batch every `loader` seconds.
            other = max(times.other, self.loaded[rank] + self.loader(rank) - self.now)
            self.loaded[rank] = self.now + other
            yield other
            for place, name in (("other", self.collective_before), ("buffers", "" if index else self.buffer)):
                if name:
                    waits.append(Wait(place, other, name))
                    yield WAIT
            yield times.forward
            asks = self.decider.pace(rank).slow
            if self.collective:
                self.decider.on_ready(rank, Ready(iteration, index, times.forward), self.now)
                waits.append(Wait("forward", other + times.forward, self.collective))
                yield WAIT
            skips = (rank, iteration, index) in self.permitted
            ready = Ready(iteration, index, times.forward, waits=asks and not skips)
            answer = self.decider.on_ready(rank, ready, self.now)
            if skips := self.skippable and (skips or (answer is not None and answer.skip)):
                self.skipped[iteration, index].add(rank)
            else:
                self.computed.append((iteration, index, rank, times))
            backward = self.skip_seconds if skips else times.backward
            self.reduced_at = max(self.reduced_at, last * (self.now + self.all_reduce))
            yield backward
            finished = self.now
            if last:
                yield WAIT
                yield max(self.exposed, self.reduced_at - self.now)
            done = Done(
                iteration=iteration, index=index, last=last, skipped=skips, skippable=self.skippable,
                other=other, forward=times.forward, backward=backward, all_reduce=self.now - finished,
                size=times.size, loss=times.loss, examples=times.examples, waits=tuple(waits),
                data_flaw=self.data_flaw, dataset_length=self.dataset_length(rank),
            )  # fmt: skip
            self.report(rank, done)

    def report(self, rank, done):
        if update := self.decider.on_done(rank, done, self.now):
            self.updates.append(update)
            for warning in self.findings.take(update, self.decider):
                self.warnings[warning.reason] = warning.message
                self.first_warned.setdefault(warning.reason, update.iteration)

    @property
    def skipping_ranks(self):
        return set().union(*self.skipped.values())

    @property
    def saved(self):
        return sum(update.saved_seconds for update in self.updates)

    @property
    def work_left_out(self):
        skipped = sum(sum(update.skipped_costs) for update in self.updates)
        return skipped / sum(sum(map(sum, update.costs)) for update in self.updates)

    def per_example(self, start=0):
        """Return the time per computed pass, from an iteration on."""
        seconds = self.now - (self.ends[start - 1] if start else 0.0)
        return seconds / sum(iteration >= start for iteration, *_ in self.computed)
