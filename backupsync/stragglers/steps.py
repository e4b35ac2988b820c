"""Steps that were taken: what came of the one under way, budgets, and cool-downs.

One step at a time: a restart is over when the worker has started anew and is live, a surge when the successor
has taken over or was withdrawn. Steps count against the budgets whether they helped or not.

Nodes suspected of slowing workers down: suspicion grows with each straggler, and halves with time.
"""

import math
from collections.abc import Sequence
from typing import Final

from msgspec import Struct, structs

from backupsync.spec.stragglers import CooldownSpec, StragglerSpec
from backupsync.stragglers.types import MemberView, Notice, Remedy, Scene, Step, StragglerHistory, Suspicion

RUNNING_FACTOR: Final = 2.0
"""A successor that runs may take this many times surge.pendingSeconds until its first whole gradient."""
HALF_LIFE_SECONDS: Final = 3600.0
"""Suspicion halves in this time: neighbours come and go, and a node must not be shunned for ever."""
AVOIDED_ABOVE: Final = 0.25
"""Nodes suspected more than this are avoided: two hours after one straggler, three after two."""
MOST_NODES: Final = 16
"""As many are remembered, and as many avoided: a job must find room somewhere."""


class Settled(Struct, frozen=True, kw_only=True):
    """What has become of the step under way."""

    history: StragglerHistory
    notice: Notice | None = None
    remedy: Remedy | None = None


def settled(spec: StragglerSpec, scene: Scene, history: StragglerHistory, now: float) -> Settled:
    """Look after the step under way: over, still under way, or to be cancelled."""
    step = history.under_way
    if step is None:
        return Settled(history=history)
    member = _member(scene, step.rank, candidate=False)
    over = structs.replace(history, under_way=None)
    if member is None and step.rank >= scene.workers + scene.backups:
        return Settled(history=over)
    if member is not None and member.attempt != step.attempt:
        return Settled(history=over, notice=_replaced(step, member) if step.kind == "Surge" else None)
    if step.kind == "Restart":
        again = member is not None and member.start > step.start and member.ready
        late = now - step.at >= spec.surge.pending_seconds
        return Settled(history=over if again or late else history)
    return _surge(spec, scene, step, over, now) or Settled(history=history)


def taken(history: StragglerHistory, step: Step) -> StragglerHistory:
    """Return the history with a step taken: under way, and counted."""
    ranks = tuple(
        structs.replace(r, restarted=True) if r.rank == step.rank and step.kind == "Restart" else r
        for r in history.ranks
    )
    return structs.replace(history, ranks=ranks, steps=(*history.steps, step), under_way=step)


def forgotten(spec: StragglerSpec, history: StragglerHistory, now: float) -> StragglerHistory:
    """Return the history without the steps that are older than the period of the budgets."""
    kept = tuple(recent(spec, history, now))
    return history if kept == history.steps else structs.replace(history, steps=kept)


def recent(spec: StragglerSpec, history: StragglerHistory, now: float) -> list[Step]:
    """Steps that count against the budgets at `now`."""
    return [s for s in history.steps if now - s.at < spec.budget.period_seconds]


def set_back(history: StragglerHistory, by: float) -> StragglerHistory:
    """Return the history with its times `by` seconds earlier: a clock was set back by as much."""
    step = history.under_way
    return structs.replace(
        history,
        steps=tuple(structs.replace(s, at=s.at - by) for s in history.steps),
        under_way=step and structs.replace(step, at=step.at - by),
        nodes=tuple(structs.replace(n, at=n.at - by) for n in history.nodes),
    )


def remaining(spec: StragglerSpec, history: StragglerHistory, now: float) -> int:
    """How many steps the budget of the job has left at `now`."""
    return max(0, spec.budget.per_job - len(recent(spec, history, now)))


def cool_at(spec: StragglerSpec, history: StragglerHistory, rank: int, now: float) -> float:
    """Unix seconds from which another step may be taken for `rank`; 0 where none was taken lately."""
    steps = [s.at for s in recent(spec, history, now) if s.rank == rank]
    return max(steps) + cooldown_after(spec.cooldown, len(steps)) if steps else 0.0


def cooldown_after(cooldown: CooldownSpec, steps: int) -> float:
    """Seconds that a rank is left alone after its `steps`-th step within the period."""
    return min(cooldown.maximum_seconds, cooldown.seconds * cooldown.factor ** (steps - 1))


def successor(scene: Scene) -> MemberView | None:
    """A successor that runs beside its predecessor, whoever asked for it."""
    return next((m for m in scene.members if m.candidate), None)


def _surge(
    spec: StragglerSpec, scene: Scene, step: Step, over: StragglerHistory, now: float
) -> Settled | None:
    candidate = _member(scene, step.rank, candidate=True)
    if candidate is None:
        return Settled(history=over)
    limit = spec.surge.pending_seconds * (RUNNING_FACTOR if candidate.ready else 1.0)
    if now - step.at < limit or (candidate.ready and scene.silent):
        return None
    state = "runs, but has computed no whole gradient" if candidate.ready else "has not started"
    reason = (
        f"the successor of worker {step.rank} {state} for {now - step.at:.0f} s: it is withdrawn, and the "
        f"slow worker kept"
    )
    return Settled(
        history=over,
        notice=Notice(kind="Warning", reason="SurgeCancelled", message=reason),
        remedy=Remedy(kind="CancelSurge", rank=step.rank, attempt=candidate.attempt, reason=reason),
    )


def _replaced(step: Step, member: MemberView) -> Notice:
    where = f" on node {member.node}" if member.node else ""
    message = (
        f"worker {step.rank}: attempt {member.attempt}{where} has taken the place of attempt {step.attempt}"
    )
    return Notice(kind="Normal", reason="StragglerReplaced", message=message)


def _member(scene: Scene, rank: int, *, candidate: bool) -> MemberView | None:
    return next((m for m in scene.members if m.rank == rank and m.candidate == candidate), None)


def weight_of(suspicion: Suspicion, now: float) -> float:
    """How much a node is suspected at `now`, in stragglers."""
    return float(suspicion.weight * 0.5 ** (max(0.0, now - suspicion.at) / HALF_LIFE_SECONDS))


def decayed_at(suspicions: Sequence[Suspicion]) -> float:
    """Unix time at which `suspicions` of one node, taken together, no longer have it avoided; 0 of none."""
    if not suspicions:
        return 0.0
    latest = max(s.at for s in suspicions)
    weight = sum(weight_of(s, latest) for s in suspicions)
    return latest + HALF_LIFE_SECONDS * math.log2(weight / AVOIDED_ABOVE) if weight > AVOIDED_ABOVE else 0.0


def suspected(history: StragglerHistory, node: str, now: float, weight: float = 1.0) -> StragglerHistory:
    """Return the history with a node suspected more by `weight`, or less where that is negative."""
    if not node:
        return history
    before = {s.node: weight_of(s, now) for s in history.nodes}
    after = before | {node: max(0.0, before.get(node, 0.0) + weight)}
    kept = sorted(((w, n) for n, w in after.items() if w > AVOIDED_ABOVE), key=lambda p: (-p[0], p[1]))
    nodes = (Suspicion(node=n, weight=w, at=now) for w, n in kept[:MOST_NODES])
    return structs.replace(history, nodes=tuple(nodes))


def avoided(scene: Scene, history: StragglerHistory, node: str, now: float) -> tuple[str, ...]:
    """Nodes that a successor of a worker on `node` keeps off: that one first, then the most suspected."""
    return suspects(history, scene.suspect_nodes, now, first=node) if scene.nodes_known else ()


def suspects(
    history: StragglerHistory, of_others: Sequence[str], now: float, *, first: str = ""
) -> tuple[str, ...]:
    """Nodes that this job's stragglers, then those `of_others`, have cast suspicion on: the worst first."""
    weights = sorted(((weight_of(s, now), s.node) for s in history.nodes), key=lambda p: (-p[0], p[1]))
    own = [name for weight, name in weights if weight > AVOIDED_ABOVE]
    named = dict.fromkeys(name for name in (first, *own, *of_others) if name)
    return tuple(named)[:MOST_NODES]
