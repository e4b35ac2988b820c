"""What keeps a straggler from being remedied, each with the scar that it comes from, in the order asked.

Too few peers, warm-up, and metrics that are missing or stale stand before these: without a measure there is
no straggler.

The circuit breaker: what slows many workers at once is not cured by replacing one of them.

It opens when more workers are slow than max(b + 1, share of N + b), or when an iteration takes `slowdown`
times the job's own usual time while nobody stands out, as when a network or a file system is slow for all. It
closes after `recovery.windows` windows in a row without either.
"""

import math
from collections.abc import Iterator
from typing import Final

from msgspec import Struct, structs

from backupsync.spec.stragglers import StragglerMode, StragglerSpec
from backupsync.stragglers.measures import WindowView
from backupsync.stragglers.samples import Samples
from backupsync.stragglers.steps import cool_at, recent, successor
from backupsync.stragglers.types import Scene, StragglerHistory
from backupsync.stragglers.verdicts import Look

LEARNED: Final = 3
"""Windows that the usual time must rest on before anything is compared with it."""
MEMORY: Final = 8
"""Windows after which the usual time forgets: it moves by 1/8 of the difference with each calm one."""
ACCEPTANCE: Final = 0.02
"""With each window that is slow for all the usual time moves by this share: a job that stays slower (longer
sequences, a busier network) becomes its own measure in time, after some 50 windows."""


class GuardRefusal(Struct, frozen=True):
    """A guard that says no."""

    guard: str
    """CamelCase."""
    reason: str


def refusal(look: Look, history: StragglerHistory, rank: int) -> GuardRefusal | None:
    """Return the first guard that keeps a named straggler from being remedied now; None where none does."""
    for guards in (
        _of_job(look, history),
        _under_way(look.scene, history, rank),
        _of_rank(look, history, rank),
    ):
        for found in guards:
            return found
    return None


def _of_job(look: Look, history: StragglerHistory) -> Iterator[GuardRefusal]:
    scene, ahead = look.scene, look.ahead
    if look.spec.mode is StragglerMode.OBSERVE:
        yield GuardRefusal("Observe", "nothing is done about it: mode is Observe")
    if scene.paused:
        yield GuardRefusal("Paused", "nothing is done about it: the job is annotated to pause that")
    if scene.progress_phase != "Training":
        yield GuardRefusal(
            "Phase", f"nothing is done while the job is in phase {scene.progress_phase or 'unknown'}"
        )
    if scene.starving:
        yield GuardRefusal(
            "CPUOversubscribed",
            "nothing is done: the workers of this machine keep each other from running, so nobody can tell "
            "who is slow by itself",
        )
    if history.breaker_open:
        yield GuardRefusal("CircuitBreaker", "nothing is done: the slowness is that of the whole job")
    if ahead is not None and ahead < look.spec.warm_up_windows:
        yield GuardRefusal("EndsSoon", f"nothing is done: training ends in about {ahead:.1f} windows")


def _under_way(scene: Scene, history: StragglerHistory, rank: int) -> Iterator[GuardRefusal]:
    candidate, step = successor(scene), history.under_way
    if step is not None:
        whose = "its" if step.rank == rank else f"worker {step.rank}'s"
        what = "restart" if step.kind == "Restart" else "replacement"
        yield GuardRefusal("OneAtATime", f"{whose} {what} is under way")
    elif candidate is not None:
        whose = "its" if candidate.rank == rank else f"worker {candidate.rank}'s"
        yield GuardRefusal("OneAtATime", f"{whose} successor is to take over first")


def _of_rank(look: Look, history: StragglerHistory, rank: int) -> Iterator[GuardRefusal]:
    spec, now, places = look.spec, look.now, look.records[rank].places
    if len(places) > 1:
        yield GuardRefusal(
            "FollowsRank",
            f"nothing more is done: it was slow on {' and on '.join(places)}: the cause moves with the rank",
        )
    steps = recent(spec, history, now)
    hours = f"{spec.budget.period_seconds / 3600:.3g} h"
    if (used := sum(s.rank == rank for s in steps)) >= spec.budget.per_rank:
        yield GuardRefusal("RankBudget", f"nothing more is done: {used} steps for this rank within {hours}")
    if len(steps) >= spec.budget.per_job:
        yield GuardRefusal(
            "JobBudget", f"nothing more is done: {len(steps)} steps for this job within {hours}"
        )
    if (wait := cool_at(spec, history, rank, now) - now) > 0:
        yield GuardRefusal("Cooldown", f"the next step for this rank may be taken in {wait:.0f} s")


def breaker_judged(
    spec: StragglerSpec, scene: Scene, samples: Samples, window: WindowView, history: StragglerHistory
) -> tuple[StragglerHistory, str]:
    """Return the history with breaker and usual time taken to the newest window, and why it trips, if so."""
    why = _too_many(spec, scene, window) or _all_slow(spec, samples, window, history)
    history = _learned(samples, window, history, slowed=bool(why))
    if why:
        return structs.replace(history, breaker_open=True, breaker_calm=0), why
    if not history.breaker_open or not window.measures:
        return history, ""
    calm = history.breaker_calm + 1
    if calm >= spec.recovery.windows:
        return structs.replace(history, breaker_open=False, breaker_calm=0), ""
    return structs.replace(history, breaker_calm=calm), ""


def _too_many(spec: StragglerSpec, scene: Scene, window: WindowView) -> str:
    total = scene.workers + scene.backups
    most = max(scene.backups + 1, spec.breaker.share * total)
    if window.slow <= most:
        return ""
    return f"{window.slow} of {total} workers are slow at once, more than {most:g}"


def _all_slow(spec: StragglerSpec, samples: Samples, window: WindowView, history: StragglerHistory) -> str:
    usual = history.baseline
    known = window.measures and history.baseline_windows >= LEARNED and _is_time(samples.iteration_p50)
    if window.slow or not known or samples.iteration_p50 <= spec.breaker.slowdown * usual:
        return ""
    times = samples.iteration_p50 / usual
    return f"an iteration takes {times:.1f} times its usual {usual:.3g} s, and no worker stands out"


def _learned(
    samples: Samples, window: WindowView, history: StragglerHistory, *, slowed: bool
) -> StragglerHistory:
    """Move the usual time: by the windows in which workers were judged, and none was slow."""
    if window.slow or not window.measures or not _is_time(samples.iteration_p50):
        return history
    windows = history.baseline_windows if slowed else min(MEMORY, history.baseline_windows + 1)
    pace = ACCEPTANCE if slowed else 1 / windows
    moved = history.baseline + (samples.iteration_p50 - history.baseline) * pace
    return structs.replace(history, baseline=moved, baseline_windows=windows)


def _is_time(seconds: float) -> bool:
    return math.isfinite(seconds) and seconds > 0
