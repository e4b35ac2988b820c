"""What a rank has measured in one iteration, and how that compares with the other ranks."""

from collections.abc import Iterable, Mapping
from itertools import chain
from statistics import fmean
from typing import Final, NamedTuple

from backupsync.busy_threads import Threads, count_extra_threads, extra_thread_line
from backupsync.trace import Excess

NOISE_SECONDS: Final = 0.002
"""A smaller difference between two ranks says nothing."""
SLICE_SECONDS: Final = 0.02
"""A shorter pause may be due to the scheduler, or to another thread that has the GIL."""
MAX_SIZE_EXPONENT: Final = 2.0
"""The time of a pass grows at most with this power of its input's size, as that of attention does."""


class Step(NamedTuple):
    """The time of one rank in one iteration, without its waits for other ranks.

    The first five fields do not overlap.
    """

    compute: float
    """Forward and backward, including an estimate for what it skipped."""
    data: float | None = None
    """None if its data loading cannot be seen, and is part of `other`."""
    gc: float = 0.0
    other: float = 0.0
    push: float = 0.0
    """Exchanging tensors with a parameter server."""
    skipped: float = 0.0
    """The part of all that for which nobody waited, as when it was skipped or dropped."""
    size: float = 0.0
    """The size of its input, in any unit; 0 if unknown."""
    contention: float = 0.0
    """How long its threads waited for a CPU, in any of the parts."""
    throttling: float = 0.0
    """How long its CPU limit has stopped it, in any of the parts."""
    system: float = 0.0
    """Its CPU time in the kernel, if it computes on the CPU."""
    line: str = ""
    """The line of the script at which it spent `other`, if known."""
    batch_size: float = 1.0
    """With balanced batches, its batch size in any unit."""
    forward_share: float | None = None
    """The fraction of `compute` that forward took, if known."""
    forward_line: str = ""
    backward_line: str = ""
    loader_start: float = 0.0
    """The part of `data` from the start of a loader to its first batch."""
    worker_start: float = 0.0
    """The part of `loader_start` in which the loader's processes started."""
    compilations: int = 0
    """The graphs that it compiled in this iteration."""
    hooks: int = 0
    modules: int = 0
    """The hooks and modules that its model has."""
    threads: Threads = ()
    """The other threads of its script that are not idle."""

    @property
    def busy(self) -> float:
        """The time after which it was ready."""
        return self.compute + (self.data or 0.0) + self.gc + self.other + self.push - self.skipped

    @property
    def whole(self) -> float:
        """Its time if it had skipped nothing."""
        return self.busy + self.skipped

    def part(self, cause: str) -> float:
        """Return its time in `data` or `push`."""
        if cause == "push":
            return self.push
        return self.data or 0.0

    @property
    def forward(self) -> float:
        """Its time in forward; 0 if unknown."""
        return 0.0 if self.forward_share is None else self.compute * self.forward_share

    @property
    def backward(self) -> float:
        """Its time in backward; 0 if unknown."""
        return 0.0 if self.forward_share is None else self.compute - self.forward


Steps = Mapping[int, Step]


def with_equal_batches(steps: Steps) -> Steps:
    """Undo balancing, so that ranks are compared by their time per example."""
    if len({step.batch_size for step in steps.values()}) == 1:
        return steps
    mean = fmean(step.batch_size for step in steps.values())
    equal = {}
    for rank, step in steps.items():
        factor = mean / step.batch_size
        equal[rank] = step._replace(
            compute=step.compute * factor,
            size=step.size * factor,
            contention=step.contention * factor,
            throttling=step.throttling * factor,
            system=step.system * factor,
        )
    return equal


def ranks_in(iterations: Iterable[Steps]) -> set[int]:
    """Return the ranks that have a step in any of the iterations."""
    return set(chain.from_iterable(iterations))


def lower_quartile_index(count: int) -> int:
    """Return a position among sorted ranks that, unlike the middle, is a healthy one's if most are slow."""
    return (count - 1) // 4


def lower_quartile(values: Iterable[float]) -> float:
    """Return the value of one of the faster ranks."""
    ordered = sorted(values)
    return ordered[lower_quartile_index(len(ordered))]


def usual_threads(steps: Iterable[Step]) -> Threads:
    """Return the threads of one of the faster ranks."""
    by_time = sorted(steps, key=lambda step: step.whole)
    return by_time[lower_quartile_index(len(by_time))].threads


def usual_step(steps: Steps) -> Step:
    """Return the step of a healthy rank: each part is that of one of the faster ranks."""
    by_compute = sorted(steps.values(), key=lambda step: step.compute)
    return by_compute[lower_quartile_index(len(steps))]._replace(
        data=lower_quartile(step.data or 0.0 for step in by_compute),
        gc=lower_quartile(step.gc for step in by_compute),
        other=lower_quartile(step.other for step in by_compute),
        push=lower_quartile(step.push for step in by_compute),
        skipped=0.0,
        threads=usual_threads(steps.values()),
        size=lower_quartile(step.size / step.batch_size for step in by_compute),
        batch_size=1.0,
        loader_start=lower_quartile(step.loader_start for step in by_compute),
        worker_start=lower_quartile(step.worker_start for step in by_compute),
    )


def excess_of(own: Step, usual: Step) -> Excess:
    """Return what was different in a late rank's step."""
    return Excess(
        iterations=1,
        compute_seconds=own.compute - usual.compute,
        forward_seconds=own.forward - usual.forward,
        backward_seconds=own.backward - usual.backward,
        other_seconds=(own.busy + own.skipped - own.compute) - (usual.busy - usual.compute),
        cpu_wait_seconds=(own.contention + own.throttling) - (usual.contention + usual.throttling),
        loader_start_seconds=own.loader_start - usual.loader_start,
        worker_start_seconds=own.worker_start - usual.worker_start,
        compilations=own.compilations - usual.compilations,
        hooks=own.hooks - usual.hooks,
        modules=own.modules - usual.modules,
        threads=count_extra_threads(own.threads, usual.threads),
        thread_line=extra_thread_line(own.threads, usual.threads),
    )
