"""Divides the time by which one step is longer than a healthy step among the causes that explain it.

A cause comes with a remedy, so it is named only if the time could not be the side effect of another one.
Whatever is in doubt is `UNEXPLAINED`.
"""

import math
from collections.abc import Iterator
from typing import Final

from backupsync.analysis.busy_threads import count_extra_threads
from backupsync.analysis.waiting.slow_ranks import UNEXPLAINED, Slowness
from backupsync.analysis.waiting.steps import MAX_SIZE_EXPONENT, NOISE_SECONDS, SLICE_SECONDS, Step

_NOISE_SHARE: Final = 0.03
"""The fraction of a healthy step that counts as noise. It is relative, as longer steps vary by more."""
_MIN_SIZE_EXPONENT: Final = 0.2
"""A larger input can explain a delay only if compute time grows with a higher power of the size."""
_LARGER_INPUT: Final = 1.02
"""How much larger an input must be to explain a delay. A slightly larger one is often chance."""
_MAX_CPU_WAIT_SHARE: Final = 0.5
"""The most CPU waiting, as a fraction of a healthy step, that can excuse slow loading or other work. The
waits of all threads add up, so without a limit they could hide a loader that really stalls.
"""
_OTHER_WORK_NOISE: Final = 0.1
"""Ranks that run the same code differ by this fraction in their time outside forward and backward."""
_OTHER_WORK_GROWTH: Final = 1.5
"""The time outside the passes may grow by this multiple of their growth before it counts as extra work. Such
work, as for the loss or a frozen model, grows with whatever has lengthened the passes.
"""


def causes_of(own: Step, usual: Step, slowness: Slowness, exponent: float) -> Iterator[tuple[str, float]]:
    """Yield each cause with the seconds that it has added to a step.

    The seconds may be 0 or negative, and `UNEXPLAINED` may occur several times.
    """
    noise_seconds = max(NOISE_SECONDS, _NOISE_SHARE * usual.busy)
    compute_excess = max(0.0, own.compute - usual.compute)
    other_excess = max(0.0, own.other - usual.other)

    # A slow machine explains only as much as its known slowdown, both in the passes and between them.
    machine_in_compute = min(compute_excess, (1 - 1 / slowness.slowdown) * own.compute)
    machine_in_other = min(other_excess, (slowness.slowdown - 1) * usual.other)
    yield slowness.cause, machine_in_compute + machine_in_other

    remaining_compute = compute_excess - machine_in_compute
    input_seconds = min(remaining_compute, _max_input_seconds(own, usual, exponent, noise_seconds))
    yield "batches", input_seconds
    yield UNEXPLAINED, remaining_compute - input_seconds

    yield _named_above(noise_seconds, "gc", own.gc - usual.gc)

    # A rank that had to wait for a CPU is late in whichever part it happened to be.
    cpu_wait_seconds = min(own.contention + own.throttling, _MAX_CPU_WAIT_SHARE * usual.busy)
    excused_seconds = noise_seconds + cpu_wait_seconds
    if count_extra_threads(own.threads, usual.threads):  # so is one that had to wait for the GIL
        excused_seconds = math.inf
    yield _named_above(excused_seconds, "data", (own.data or 0.0) - (usual.data or 0.0))
    # All workers share the server's link, so a transfer must take more than twice the usual time.
    yield _named_above(excused_seconds + usual.push, "push", own.push - usual.push)

    compute_growth = compute_excess / max(usual.compute, NOISE_SECONDS)
    expected_in_other = usual.other * (_OTHER_WORK_NOISE + compute_growth * _OTHER_WORK_GROWTH)
    excused_in_other = excused_seconds + max(0.0, expected_in_other - machine_in_other)
    cause = "unknown" if own.data is None else "extra"  # a loader that cannot be seen may be the cause
    yield _named_above(max(SLICE_SECONDS, excused_in_other), cause, other_excess - machine_in_other)


def _max_input_seconds(own: Step, usual: Step, exponent: float, noise_seconds: float) -> float:
    size = own.size / own.batch_size  # a larger batch that balancing has assigned is not uneven
    is_larger = usual.size > 0 and size > _LARGER_INPUT * usual.size
    has_compiled = own.compilations > usual.compilations  # compiling for a new shape is no cost of the size
    if exponent > _MIN_SIZE_EXPONENT and is_larger and not has_compiled:
        growth: float = (size / usual.size) ** MAX_SIZE_EXPONENT - 1
        return growth * usual.compute + noise_seconds
    return 0.0


def _named_above(min_seconds: float, cause: str, seconds: float) -> tuple[str, float]:
    """Name `cause` only above `min_seconds`, since a shorter delay does not prove it."""
    return (cause if seconds > min_seconds else UNEXPLAINED), seconds
