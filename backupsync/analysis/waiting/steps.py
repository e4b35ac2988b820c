"""What a rank has measured in one iteration, and how that compares with the other ranks."""

from collections.abc import Iterable, Mapping
from itertools import chain
from statistics import fmean
from typing import Final, NamedTuple

from backupsync.analysis.busy_threads import Threads, count_extra_threads, extra_thread_line
from backupsync.trace import Excess

NOISE_SECONDS: Final = 0.002
"""A difference between two ranks' times that is smaller than this is treated as measurement noise."""
SLICE_SECONDS: Final = 0.02
"""A shorter delay in a phase may be due to the OS scheduler, or to another thread that has the GIL."""
MAX_SIZE_EXPONENT: Final = 2.0
"""The highest power of the input's size with which compute time may grow. Attention is quadratic."""


class Step(NamedTuple):
    """The times of one rank in one iteration, in seconds, without its waits for other ranks.

    The phases `compute`, `data`, `gc`, `other` and `push` do not overlap.
    """

    compute: float
    """Forward and backward, including an estimate for a backward pass that was skipped."""
    data: float | None = None
    """None if loading cannot be measured, and is therefore included in `other`."""
    gc: float = 0.0
    other: float = 0.0
    push: float = 0.0
    skipped: float = 0.0
    """The part of the step for which nobody waited, such as a skipped pass or a dropped gradient."""
    size: float = 0.0
    """The size of the step's input data, in any unit that is the same for all ranks; 0 if unknown."""
    contention: float = 0.0
    """The seconds that the worker's threads waited for a CPU, during any phase of the step."""
    throttling: float = 0.0
    system: float = 0.0
    """The worker's CPU seconds in the kernel during the step, if it computes on the CPU."""
    line: str = ""
    """The script's line at which the rank spent most of `other`; empty if unknown."""
    batch_size: float = 1.0
    """The step's batch size in any unit, if slower ranks get smaller batches; 1 otherwise."""
    forward_share: float | None = None
    """The fraction of the step's compute time that forward took; None if unknown."""
    forward_line: str = ""
    backward_line: str = ""
    loader_start: float = 0.0
    """The part of the data loading time (`data`) from `iter(loader)` to the first batch."""
    worker_start: float = 0.0
    """The seconds spent starting the DataLoader's worker processes, which are part of `loader_start`."""
    compilations: int = 0
    hooks: int = 0
    modules: int = 0
    """The number of modules in the rank's model. `hooks` is the number of its hooks."""
    threads: Threads = ()
    """The CPU load of each background thread of the rank's script that is not idle, the busiest first."""

    @property
    def busy(self) -> float:
        """The seconds from the start of the step until the rank was ready for the others."""
        return self.compute + (self.data or 0.0) + self.gc + self.other + self.push - self.skipped

    @property
    def whole(self) -> float:
        """The step's full time in seconds, including work for which no other rank waited."""
        return self.busy + self.skipped

    def part(self, cause: str) -> float:
        """Return the seconds of transfer if `cause` is "push", and else those of data loading."""
        if cause == "push":
            return self.push
        return self.data or 0.0

    @property
    def forward(self) -> float:
        """The step's time in forward; 0 if unknown."""
        return 0.0 if self.forward_share is None else self.compute * self.forward_share

    @property
    def backward(self) -> float:
        """The step's time in backward; 0 if unknown."""
        return 0.0 if self.forward_share is None else self.compute - self.forward


Steps = Mapping[int, Step]


def with_equal_batches(steps: Steps) -> Steps:
    """Scale each rank's step to the mean batch size, so that ranks are compared by time per example."""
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
    """Return the index of the lower quartile, a healthy rank even if three quarters of them are slow."""
    return (count - 1) // 4


def lower_quartile(values: Iterable[float]) -> float:
    """Return the lower quartile of the ranks' values, which stands for a healthy rank."""
    ordered = sorted(values)
    return ordered[lower_quartile_index(len(ordered))]


def usual_threads(steps: Iterable[Step]) -> Threads:
    """Return the busy background threads of a healthy rank: the one at the lower quartile of step time."""
    by_time = sorted(steps, key=lambda step: step.whole)
    return by_time[lower_quartile_index(len(by_time))].threads


def usual_step(steps: Steps) -> Step:
    """Return a reference step for an iteration, with the lower quartile of the ranks' times per phase."""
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
    """Return by how much a late rank's step exceeds a healthy one, in each phase's time and each count."""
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
