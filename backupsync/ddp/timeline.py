"""How long an iteration of a DDP job takes, depending on which backward passes are skipped. Pure.

The decision to skip, the reported saving and the prediction without backup workers all use this one model.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from itertools import zip_longest
from typing import NamedTuple

from backupsync.waiting.steps import Step
from backupsync.wire.ddp_messages import Done, Wait

Skips = Mapping[int, Collection[int]]
"""The indexes of the skipped passes, by rank."""


class Pass(NamedTuple):
    """A reported pass, with estimates for what the rank did not do."""

    done: Done
    backward: float = 0.0
    """The time of the backward pass if it is computed."""
    avoidable: float = 0.0
    """The part of `backward` that a skip saves."""


@dataclass
class Work:
    """What one rank did in one iteration."""

    passes: list[Pass] = field(default_factory=list)

    @property
    def other_seconds(self) -> float:
        """Its time outside forward and backward."""
        return sum(pass_.done.other for pass_ in self.passes)

    @property
    def compute_seconds(self) -> float:
        """Its time in forward and backward, if it had skipped nothing."""
        return sum(pass_.done.forward + pass_.backward for pass_ in self.passes)

    @property
    def full_seconds(self) -> float:
        """Its time without the waits for other ranks, if it had skipped nothing."""
        return self.other_seconds + self.compute_seconds

    @property
    def is_whole(self) -> bool:
        """False if reports are missing, as when the rank connected in the middle of the iteration."""
        return self.passes[-1].done.index in (None, len(self.passes) - 1)

    def step(self) -> Step:
        """Divide its time by cause. A host's delay counts only as far as its GPU can have been idle."""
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
    """By rank."""
    avoidable: list[float]
    ends_with: Wait | None
    """None for DDP's all-reduce."""


class Timeline:
    """One iteration of all ranks, without the time of DDP's all-reduce."""

    def __init__(self, work: list[Work]) -> None:
        self.work = work
        """By rank."""
        self.stages = list[Stage]()
        self.forward_stage: list[int] = []
        """For each pass, the index of the stage that has its forward pass."""
        self.backward_stage: list[int] = []
        self._open_stage = self._empty_stage()
        missing = Pass(Done(iteration=0))  # for a rank with fewer passes than the others
        for row in zip_longest(*(rank_work.passes for rank_work in work), fillvalue=missing):
            self._add_pass(row)
        self._close_stage(None)
        self._slowest_first = [
            sorted(enumerate(stage.seconds), key=lambda entry: -entry[1]) for stage in self.stages
        ]
        """For each stage, the pairs of a rank and its time."""
        self._examples = sum(_examples_in(pass_) for rank_work in work for pass_ in rank_work.passes)
        self.passes = len(self.forward_stage)
        self.seconds = sum(max(stage.seconds) for stage in self.stages)
        """The time of the iteration if nothing is skipped."""

    def saved(self, skips: Skips, lost_overlap: float = 0.0) -> float:
        """Return the time that these skips save.

        The all-reduce overlaps the last backward pass. A rank that skips it cannot begin the all-reduce any
        earlier than it finishes, which adds `lost_overlap` to its time.
        """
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
        """Return the ranks' times, made comparable.

        While a GPU waits for a late rank, its host launches kernels, and the passes then run faster than the
        host could launch them. The late rank's GPU has no such queue, and must not seem slow for that.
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
        """Return the share of the iteration's examples that these skips leave out."""
        skipped_examples = 0
        for rank, indexes in skips.items():
            for index, pass_ in enumerate(self.work[rank].passes):
                if index in indexes and pass_.avoidable:
                    skipped_examples += _examples_in(pass_)
        return skipped_examples / self._examples

    def _stage_seconds(self, rank: int, skipped: Collection[int], lost_overlap: float) -> list[float]:
        """Return a rank's time in each stage if it skips these passes."""
        seconds = [stage.seconds[rank] for stage in self.stages]
        for index, pass_ in enumerate(self.work[rank].passes):
            if index in skipped and pass_.avoidable:
                extra = lost_overlap if pass_.done.last else 0.0
                seconds[self.backward_stage[index]] -= pass_.avoidable - extra
        return seconds

    def _add_pass(self, row: tuple[Pass, ...]) -> None:
        """Add every rank's pass at one position. Each collective in which all have waited ends a stage."""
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
    """A pass whose examples could not be counted has the weight of one."""
    return pass_.done.examples or 1
