"""How long an iteration of a DDP job takes, depending on which backward passes are skipped. Pure.

The decision to skip, the reported saving and the prediction without backup workers all use this one model.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import NamedTuple

from backupsync.analysis.waiting.steps import Step
from backupsync.protocol.wire.ddp_messages import Done, Wait

Skips = Mapping[int, Collection[int]]
"""By rank, the indexes within an iteration of the backward passes that are skipped."""


class Pass(NamedTuple):
    """A rank's report of one forward and backward pass, with estimates of what skipping backward saves."""

    done: Done
    backward: float = 0.0
    """The seconds of the backward pass: measured if it was computed, and estimated if it was skipped."""
    avoidable: float = 0.0
    """The seconds of `backward` that skipping this backward pass saves; 0 if it cannot be skipped."""


@dataclass
class Work:
    """The forward and backward passes that one rank has reported for one iteration."""

    passes: list[Pass] = field(default_factory=list)

    @property
    def other_seconds(self) -> float:
        """The rank's time in this iteration outside its forward and backward passes, as for loading data."""
        return sum(pass_.done.other for pass_ in self.passes)

    @property
    def compute_seconds(self) -> float:
        """The rank's time in forward and backward, if it had skipped no backward pass."""
        return sum(pass_.done.forward + pass_.backward for pass_ in self.passes)

    @property
    def full_seconds(self) -> float:
        """The rank's time in the iteration without waits for other ranks, had it skipped no backward pass."""
        return self.other_seconds + self.compute_seconds

    @property
    def is_whole(self) -> bool:
        """Whether the rank reported all its passes of the iteration; False if it connected midway."""
        return self.passes[-1].done.index == len(self.passes) - 1

    def step(self) -> Step:
        """Divide the rank's time by phase. Loading and GC count only as far as its GPU can have been idle."""
        reports = [pass_.done for pass_ in self.passes]
        compute = self.compute_seconds
        other = self.other_seconds
        gc_compute = min(compute, sum(done.gc_compute for done in reports))
        gc_other = min(other, sum(done.gc_other for done in reports))
        loading = [done.loading for done in reports if done.loading is not None]
        data = min(other - gc_other, sum(loading))
        throttled = sum(done.throttled for done in reports)
        after_model = max(0.0, sum(done.after_model for done in reports) - gc_compute)
        forward = sum(done.forward - done.after_model for done in reports)
        backward = sum(pass_.backward for pass_ in self.passes)
        return Step(
            compute=max(0.0, compute - gc_compute - after_model),
            data=data if loading else None,
            gc=gc_compute + gc_other,
            other=other - gc_other - data + after_model,
            skipped=sum(pass_.avoidable for pass_ in self.passes if pass_.done.skipped),
            size=sum(done.size for done in reports),
            batch_size=sum(done.examples for done in reports if done.balanced_size) or 1.0,
            contention=max(0.0, sum(done.run_queue for done in reports) - throttled),
            throttling=throttled,
            system=sum(done.system for done in reports if done.device == "cpu"),
            line=max(reports, key=lambda done: done.other).line,
            forward_share=forward / (forward + backward) if forward + backward > 0 else None,
            forward_line=max(reports, key=lambda done: done.forward).forward_line,
            backward_line=max(reports, key=lambda done: done.backward).backward_line,
            loader_start=min(data, sum(done.loader_start for done in reports)),
            worker_start=min(data, sum(done.worker_start for done in reports)),
            compilations=sum(done.compilations for done in reports),
            hooks=reports[-1].hooks,
            modules=reports[-1].modules,
            threads=reports[-1].threads,
        )


class Stage(NamedTuple):
    """The part of an iteration up to a collective, in which all ranks wait for the last one."""

    seconds: list[float]
    """By rank, the time that it worked between the previous collective and the one that ends this stage."""
    avoidable: list[float]
    ends_with: Wait | None
    """None for DDP's final all-reduce of the gradients."""


class Timeline:
    """A model of one iteration of all ranks, without DDP's all-reduce, which predicts what skips save."""

    def __init__(self, work: list[Work]) -> None:
        self.work = work
        self.stages = list[Stage]()
        self.forward_stage: list[int] = []
        """For each micro-batch, the index of the stage that has its forward pass."""
        self.backward_stage: list[int] = []
        self._open_stage = self._empty_stage()
        missing = Pass(Done(iteration=0))  # for a rank with fewer passes than the others
        for row in zip_longest(*(rank_work.passes for rank_work in work), fillvalue=missing):
            self._add_pass(row)
        self._close_stage(None)
        self._slowest_first = [
            sorted(enumerate(stage.seconds), key=lambda entry: -entry[1]) for stage in self.stages
        ]
        """For each period between two collectives, (rank, seconds) pairs with the slowest rank first."""
        self._examples = sum(_examples_in(pass_) for rank_work in work for pass_ in rank_work.passes)
        self.passes = len(self.forward_stage)
        self.seconds = sum(max(stage.seconds) for stage in self.stages)
        """The time of the iteration if no backward pass is skipped, without DDP's all-reduce."""

    def saved(self, skips: Skips, lost_overlap: float = 0.0) -> float:
        """Return what `skips` save. A rank that skips its last pass needs `lost_overlap` seconds more."""
        stage_seconds = {
            rank: self._stage_seconds(rank, indexes, lost_overlap) for rank, indexes in skips.items()
        }
        longest_by_stage = []
        for stage_index, ranked in enumerate(self._slowest_first):
            slowest_computing = next((seconds for rank, seconds in ranked if rank not in skips), 0.0)
            skipping = [seconds[stage_index] for seconds in stage_seconds.values()]
            longest_by_stage.append(max([slowest_computing, *skipping]))
        return self.seconds - sum(longest_by_stage)

    def steps(self) -> dict[int, Step]:
        """Return each rank's step time divided by cause, corrected so that the ranks can be compared.

        While a GPU waits for a late rank, its host queues kernels, so its passes then run faster than the
        host could launch them. The late rank's GPU has no such queue, and must not seem slow for that. So the
        launch time that the wait has hidden is added to the other ranks' compute time.
        """
        steps = {rank: work.step() for rank, work in enumerate(self.work)}
        late = max(self.work, key=lambda work: work.other_seconds)
        for rank, work in enumerate(self.work):
            head_start = late.other_seconds - work.other_seconds
            launching = min(sum(pass_.done.launching for pass_ in work.passes), late.compute_seconds)
            hidden = min(head_start, launching - work.compute_seconds)
            if hidden > 0:
                step = steps[rank]
                steps[rank] = step._replace(compute=step.compute + hidden, skipped=step.skipped + hidden)
        return steps

    def skipped_share(self, skips: Skips) -> float:
        """Return the fraction of the iteration's examples that the backward passes in `skips` contain."""
        skipped_examples = 0
        for rank, indexes in skips.items():
            for index, pass_ in enumerate(self.work[rank].passes):
                if index in indexes and pass_.avoidable:
                    skipped_examples += _examples_in(pass_)
        return skipped_examples / self._examples

    def _stage_seconds(self, rank: int, skipped: Collection[int], lost_overlap: float) -> list[float]:
        seconds = [stage.seconds[rank] for stage in self.stages]
        for index, pass_ in enumerate(self.work[rank].passes):
            if index in skipped and pass_.avoidable:
                extra = lost_overlap if pass_.done.last else 0.0
                seconds[self.backward_stage[index]] -= pass_.avoidable - extra
        return seconds

    def _add_pass(self, row: tuple[Pass, ...]) -> None:
        """Add one micro-batch of every rank. Each collective in which all ranks waited ends a stage."""
        counted = [0.0] * len(row)  # the part of each rank's pass that is in earlier stages
        self.forward_stage.append(len(self.stages))
        for waits in zip(*(pass_.done.waits for pass_ in row), strict=False):
            for rank, wait in enumerate(waits):
                self._open_stage.seconds[rank] += wait.after - counted[rank]
                counted[rank] = wait.after
            self._close_stage(waits[0])
            if waits[0].place != "forward":
                self.forward_stage[-1] = len(self.stages)
        self.backward_stage.append(len(self.stages))
        for rank, (done, backward, avoidable) in enumerate(row):
            self._open_stage.seconds[rank] += done.other + done.forward + backward - counted[rank]
            self._open_stage.avoidable[rank] += avoidable

    def _close_stage(self, ends_with: Wait | None) -> None:
        self.stages.append(self._open_stage._replace(ends_with=ends_with))
        self._open_stage = self._empty_stage()

    def _empty_stage(self) -> Stage:
        return Stage([0.0] * len(self.work), [0.0] * len(self.work), None)


def _examples_in(pass_: Pass) -> int:
    return pass_.done.examples or 1
