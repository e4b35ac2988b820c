"""Divides the time by which one step is longer than a healthy step among the causes that explain it.

A cause comes with a remedy, so it is named only if the time could not be the side effect of another one.
Whatever is in doubt is `UNEXPLAINED`.
"""

import math
from collections.abc import Iterator
from typing import Final

from backupsync.busy_threads import count_extra_threads
from backupsync.waiting.slow_ranks import UNEXPLAINED, Slowness
from backupsync.waiting.steps import MAX_SIZE_EXPONENT, NOISE_SECONDS, SLICE_SECONDS, Step

_NOISE_SHARE: Final = 0.03
"""A difference below this share of a healthy step is noise, because longer steps vary by more."""
_MIN_SIZE_EXPONENT: Final = 0.2
"""If the time of a pass grows with a lower power of its input's size, a larger input explains no delay."""
_LARGER_INPUT: Final = 1.02
"""An input must exceed the usual one by this factor to explain a delay. The late rank of a job with nearly
equal batches often has a slightly larger one by chance."""
_MAX_CPU_WAIT_SHARE: Final = 0.5
"""Waiting for a CPU excuses at most this share of a healthy step. The waits of all threads add up, so they
could otherwise hide a loader that really stalls."""
_OTHER_WORK_NOISE: Final = 0.1
"""The share by which the work between passes may differ among ranks that run the same code."""
_OTHER_WORK_GROWTH: Final = 1.5
"""The work between passes, such as the loss or a frozen model, grows with whatever has lengthened the passes.
It may grow this many times as fast as they do before it counts as work that only one rank does."""


def causes_of(own: Step, usual: Step, slowness: Slowness, exponent: float) -> Iterator[tuple[str, float]]:
    """Yield each cause with the seconds by which it has lengthened a step, which may be 0 or negative.

    Args:
        own: The step of a late rank.
        usual: The step of a healthy rank in the same iteration.
        slowness: What the recent iterations show about the late rank's speed.
        exponent: The power of its input's size with which the time of a pass grows.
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
    """Return the most computing time that a larger input can explain."""
    size = own.size / own.batch_size  # a larger batch that balancing has assigned is not uneven
    is_larger = usual.size > 0 and size > _LARGER_INPUT * usual.size
    has_compiled = own.compilations > usual.compilations  # compiling for a new shape is no cost of the size
    if exponent > _MIN_SIZE_EXPONENT and is_larger and not has_compiled:
        growth: float = (size / usual.size) ** MAX_SIZE_EXPONENT - 1
        return growth * usual.compute + noise_seconds
    return 0.0


def _named_above(min_seconds: float, cause: str, seconds: float) -> tuple[str, float]:
    """Return a delay with its cause, or as unexplained if it is too short to prove that cause."""
    return (cause if seconds > min_seconds else UNEXPLAINED), seconds
