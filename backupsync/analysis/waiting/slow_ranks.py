"""Finds the ranks that keep computing, loading or sending more slowly than the others, and the cause."""

import math
from collections import defaultdict
from collections.abc import Collection, Sequence
from itertools import chain
from operator import attrgetter
from statistics import fmean, median, median_low
from typing import Final, NamedTuple

from backupsync.analysis.busy_threads import count_extra_threads, typical_threads
from backupsync.analysis.waiting.steps import (
    MAX_SIZE_EXPONENT,
    NOISE_SECONDS,
    SLICE_SECONDS,
    Step,
    Steps,
    lower_quartile,
    lower_quartile_index,
    usual_threads,
)

UNEXPLAINED: Final = ""
"""The cause of a delay that no measurement explains. Reports call it `unknown`."""
ALLOCATOR_SHARE: Final = 0.3
"""The most that page faults from `malloc` are assumed to add to a healthy rank's compute time."""
MIN_PAIRS: Final = 5
"""The fewest iterations in which a rank must have been compared with a peer before it can be found slow."""
STANDS_OUT: Final = 4
"""A rank is blamed from this multiple of a typical rank's stalls. Random delays are seldom so uneven."""
_MIN_STALLS: Final = 8
"""Fewer stalled steps may be bad luck, unless all have stalled and there are at least `MIN_PAIRS`."""
_SLOWER: Final = math.log(1.08)
"""How much slower than a fast peer a rank must be. GPUs of one type differ by a few percent."""
_DEVIATIONS: Final = 3.7
"""The sign test's threshold. A rank must be slower than its peer in 19 of 20 iterations, or 57 of 80."""
_COUNTED_GAP: Final = _SLOWER / 2
"""The log ratio from which the sign test counts a step as slower. At 0, a machine that is a few percent
slower would pass, and noise could then lift its median above `_SLOWER`.
"""
_STEADY: Final = 2
"""A slowdown is also significant if its smallest log ratio exceeds this multiple of their range. That works
with five steps, which are too few for the sign test.
"""
_MIN_SIZE_VARIANCE: Final = 0.1
"""The least sum of squared deviations of the log sizes. With less, the fitted slope is mostly noise."""
_BOTTLENECK_SHARE: Final = 0.5
"""The fraction of a delay that CPU contention or throttling must explain to be named as the cause."""
_MIN_PHASE_SHARE: Final = 0.2
"""The share of compute time from which forward or backward is checked. A shorter one may be overhead."""
_MIN_PHASE_EXPONENT: Final = 0.25
"""A machine is blamed only if both passes show at least the slowdown to this power: 1.19 for 2. A part of
either may be bound by something else, such as launching kernels.
"""
_COMPILING_SHARE: Final = 0.5
"""The share of steps in which a rank must compile more than its peer. Fewer cannot move a median."""
_RECENT_SHARE: Final = 0.5
"""A rank must have stalled in this last part. Earlier stalls, as of a cold cache, need no remedy."""


class Slowness(NamedTuple):
    """Why a rank is slower than its peers, and by what factor."""

    cause: str = "compute"
    slowdown: float = 1.0


def size_exponent(iterations: Sequence[Steps]) -> float:
    """Fit the exponent within each rank, between 0 and 2. If the sizes hardly vary, it is 2."""
    points = defaultdict[int, list[tuple[float, float]]](list)
    for steps in iterations:
        for rank, step in steps.items():
            if step.size > 0 and step.compute > 0:
                points[rank].append((math.log(step.size), math.log(step.compute)))
    variance = 0.0
    covariance = 0.0
    for own in points.values():
        mean_size = fmean(log_size for log_size, _ in own)
        mean_seconds = fmean(log_seconds for _, log_seconds in own)
        variance += sum((log_size - mean_size) ** 2 for log_size, _ in own)
        covariance += sum(
            (log_size - mean_size) * (log_seconds - mean_seconds) for log_size, log_seconds in own
        )
    if variance > _MIN_SIZE_VARIANCE:
        return min(max(covariance / variance, 0.0), MAX_SIZE_EXPONENT)
    return MAX_SIZE_EXPONENT


def slow_ranks(
    iterations: Sequence[Steps], exponent: float, previously_slow: Collection[int] = ()
) -> dict[int, Slowness]:
    """Return the ranks that compute persistently slower than a fast peer, iteration by iteration.

    The ranks in `previously_slow` need not pass the test for significance again.
    """
    by_rank = defaultdict[int, dict[int, Step]](dict)
    for number, steps in enumerate(iterations):
        for rank, step in steps.items():
            if step.compute > 0:
                by_rank[rank][number] = step
    ranked = sorted(by_rank.values(), key=lambda own: median([step.compute for step in own.values()]))
    slow = {}
    for rank, own in by_rank.items():
        peer = ranked[lower_quartile_index(len(ranked))]
        pairs = [(step, peer[number]) for number, step in own.items() if number in peer]
        was_slow = rank in previously_slow
        slowdown = _slowdown(pairs, exponent, was_slow=was_slow)
        if slowdown > 1 and _slowdown(_without_extra_kernel_time(pairs), exponent, was_slow=was_slow) > 1:
            cause = _bottleneck(pairs)
            if _has_extra_thread(pairs) or (cause == "compute" and _may_do_more_work(pairs, slowdown)):
                cause = UNEXPLAINED
            slow[rank] = Slowness(cause, slowdown)
    return slow


def _has_extra_thread(pairs: Sequence[tuple[Step, Step]]) -> bool:
    """Whether a rank mostly has a busy thread that its peer lacks, which takes the GIL or its CPUs."""
    own_threads = typical_threads(own.threads for own, _ in pairs)
    peer_threads = typical_threads(peer.threads for _, peer in pairs)
    return count_extra_threads(own_threads, peer_threads) > 0


def _may_do_more_work(pairs: Sequence[tuple[Step, Step]], slowdown: float) -> bool:
    """Whether code that only this rank runs may be the cause. A slow machine slows both passes."""
    own, peer = pairs[-1]
    if own.hooks > peer.hooks or own.modules > peer.modules:
        return True
    compiling_steps = sum(own.compilations > peer.compilations for own, peer in pairs)
    if compiling_steps > _COMPILING_SHARE * len(pairs):
        return True
    if all(peer.forward_share is None for _, peer in pairs):
        return False
    forward = [(own.forward / own.compute, peer.forward, peer.compute) for own, peer in pairs]
    backward = [(own.backward / own.compute, peer.backward, peer.compute) for own, peer in pairs]
    for phase in (forward, backward):
        own_share = median(share for share, _, _ in phase)
        peer_share = median(seconds / compute for _, seconds, compute in phase)
        peer_seconds = median(seconds for _, seconds, _ in phase)
        if peer_seconds >= SLICE_SECONDS and peer_share >= _MIN_PHASE_SHARE:
            phase_slowdown = slowdown * own_share / peer_share
            if phase_slowdown < slowdown**_MIN_PHASE_EXPONENT:
                return True
    return False


def _without_extra_kernel_time(pairs: Sequence[tuple[Step, Step]]) -> Sequence[tuple[Step, Step]]:
    """Remove a rank's extra kernel time, since malloc may release memory in one rank and not in another."""
    extra = fmean([own.system - peer.system for own, peer in pairs])
    if extra <= 0:
        return pairs
    return [
        (own._replace(compute=max(own.compute - extra, own.compute / (1 + ALLOCATOR_SHARE))), peer)
        for own, peer in pairs
    ]


def _slowdown(pairs: Sequence[tuple[Step, Step]], exponent: float, *, was_slow: bool) -> float:
    """Return a rank's slowdown on equal inputs; 1 if in doubt. One that `was_slow` needs less evidence."""
    min_pairs = 1 if was_slow else MIN_PAIRS
    if len(pairs) < min_pairs:
        return 1.0
    if median([own.compute - peer.compute for own, peer in pairs]) < NOISE_SECONDS:
        return 1.0
    gaps = []
    for own, peer in pairs:
        gap = math.log(own.compute / peer.compute)
        if own.size != peer.size and own.size and peer.size:
            size_gap = math.log(own.size / peer.size)
            # In doubt, the rank is not slow: a smaller input is expected to save no more than its share.
            power = exponent if size_gap > 0 else min(exponent, 1)
            gap -= size_gap * power
        gaps.append(gap)
    gaps.sort()
    typical_gap = median(gaps)
    if typical_gap <= _SLOWER:
        return 1.0
    is_steady = gaps[0] > _STEADY * (gaps[-1] - gaps[0])
    slower_steps = sum(gap > _COUNTED_GAP for gap in gaps)
    other_steps = len(gaps) - slower_steps
    is_frequent = slower_steps - other_steps >= _DEVIATIONS * math.sqrt(len(gaps))
    return math.exp(typical_gap) if is_steady or is_frequent or was_slow else 1.0


def _bottleneck(pairs: Sequence[tuple[Step, Step]]) -> str:
    """Return `contention` or `throttling` if that explains most of a delay, and else `compute`."""
    candidates = {
        "compute": _BOTTLENECK_SHARE * sum(own.compute - peer.compute for own, peer in pairs),
        "contention": sum(own.contention - peer.contention for own, peer in pairs),
        "throttling": sum(own.throttling - peer.throttling for own, peer in pairs),
    }
    return max(candidates, key=candidates.__getitem__)


class _Stalls(NamedTuple):
    """Counts the steps in which one rank took clearly longer than others to load data, or to send tensors."""

    steps: int = 0
    stalled: int = 0
    share: float = 0.0
    """The sum of the rank's delays in loading or sending, each as a fraction of a healthy step's time."""
    last: int = -1
    """The index of the latest iteration with a stall; -1 for none."""


def stalling_ranks(iterations: Sequence[Steps]) -> dict[int, Slowness]:
    """Return the ranks that their data loader or network link keeps delaying, with the cause and factor."""
    stalling: dict[int, Slowness] = {}
    for cause in ("data", "push"):
        by_rank = _stalls(iterations, cause)
        if not by_rank:
            continue
        typical_rate = median_low(stalls.stalled / stalls.steps for stalls in by_rank.values())
        typical_share = median_low(stalls.share / stalls.steps for stalls in by_rank.values())
        for rank, stalls in by_rank.items():
            rate = stalls.stalled / stalls.steps
            share = stalls.share / stalls.steps
            is_frequent = stalls.stalled >= _MIN_STALLS or stalls.stalled == stalls.steps >= MIN_PAIRS
            stands_out = rate >= STANDS_OUT * typical_rate and share >= STANDS_OUT * typical_share
            continues = stalls.last >= (1 - _RECENT_SHARE) * len(iterations)
            min_slowdown = max(math.exp(_SLOWER), stalling.get(rank, Slowness()).slowdown)
            if is_frequent and stands_out and continues and 1 + share > min_slowdown:
                stalling[rank] = Slowness(cause, 1 + share)
    return stalling


def _stalls(iterations: Sequence[Steps], cause: str) -> dict[int, _Stalls]:
    """Count by rank the steps that stalled in `data` or `push`; empty if that takes no measurable time."""
    parts = map(attrgetter(cause), chain.from_iterable(steps.values() for steps in iterations))
    if max(filter(None, parts), default=0.0) <= NOISE_SECONDS:
        return {}
    by_rank = defaultdict[int, _Stalls](_Stalls)
    for index, steps in enumerate(iterations):
        if len(steps) < 2:
            continue
        usual = lower_quartile(step.part(cause) for step in steps.values())
        healthy_step = max(NOISE_SECONDS, lower_quartile(step.whole for step in steps.values()))
        noise = max(NOISE_SECONDS, math.expm1(_SLOWER) * healthy_step)
        threads = usual_threads(steps.values())
        for rank, step in steps.items():
            seen, stalled, share, last = by_rank[rank]
            excess = step.part(cause) - usual
            if excess > noise and not count_extra_threads(step.threads, threads):
                by_rank[rank] = _Stalls(seen + 1, stalled + 1, share + excess / healthy_step, index)
            else:
                by_rank[rank] = _Stalls(seen + 1, stalled, share, last)
    return by_rank
