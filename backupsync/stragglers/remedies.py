"""Which step to take, and for whom: restart in place where there was slack, else replacement by surge.

One step at a time, for the slowest first; in DryRun it is told once for each time that a worker is named, and
never taken.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Struct, structs

from backupsync.spec.stragglers import StragglerMode
from backupsync.stragglers.guards import GuardRefusal, refusal
from backupsync.stragglers.measures import Reading
from backupsync.stragglers.steps import avoided, taken
from backupsync.stragglers.types import Notice, Remedy, Step, StragglerHistory, Verdict
from backupsync.stragglers.verdicts import Look

NODES_SAID: Final = 3
"""Nodes to keep off that are named in words."""
_BUDGET: Final = "StragglerBudgetExhausted"
_DRY: Final = "StragglerDryRun"


class Decided(Struct, frozen=True, kw_only=True):
    """What is done about the stragglers of one window."""

    history: StragglerHistory
    refusals: Mapping[int, GuardRefusal]
    """Why nothing is done for a rank that is named."""
    remedy: Remedy | None = None
    notices: tuple[Notice, ...] = ()


def decided(look: Look, verdicts: Mapping[int, Verdict], history: StragglerHistory) -> Decided:
    """Choose at most one step among the workers that a window names, when it is seen for the first time."""
    refusals: dict[int, GuardRefusal] = {}
    notices: list[Notice] = []
    remedy: Remedy | None = None
    for reading in _suspects(look):
        rank = reading.member.rank
        why = _why_not(look, history, rank)
        if why is None and remedy is not None:  # in DryRun nothing is under way, and yet it takes turns
            why = GuardRefusal("OneAtATime", f"it waits for its turn after worker {remedy.rank}")
        if why is not None:
            refusals[rank] = why
            if why.guard.endswith("Budget") and not _was_told(history, rank, _BUDGET):
                message = f"worker {rank}: {why.reason}"
                notices.append(Notice(kind="Warning", reason=_BUDGET, message=message))
                history = _mark(history, rank, _BUDGET)
            continue
        remedy = _remedy(look, history, reading, verdicts[rank].reason)
        history = _noted(look, history, remedy, reading)
        notices.append(_notice(remedy))
    return Decided(history=history, refusals=refusals, remedy=remedy, notices=tuple(notices))


def refused(look: Look, history: StragglerHistory) -> Mapping[int, GuardRefusal]:
    """Return why nothing is done now for each rank that is named: between windows nothing is chosen."""
    reasons = ((r.member.rank, _why_not(look, history, r.member.rank)) for r in _suspects(look))
    return {rank: why for rank, why in reasons if why is not None}


def _suspects(look: Look) -> list[Reading]:
    named = [r for r in look.readings if look.named(r.member.rank)]
    return sorted(named, key=lambda r: (-look.window.measures[r.member.rank].ratio, r.member.rank))


def _why_not(look: Look, history: StragglerHistory, rank: int) -> GuardRefusal | None:
    why = refusal(look, history, rank)
    if why is None and look.spec.mode is StragglerMode.DRY_RUN and _was_told(history, rank, _DRY):
        return GuardRefusal("DryRun", "nothing is done about it: mode is DryRun, and what would be was told")
    return why


def _remedy(look: Look, history: StragglerHistory, reading: Reading, because: str) -> Remedy:
    rank, attempt = reading.member.rank, reading.member.attempt
    dry = look.spec.mode is StragglerMode.DRY_RUN
    record = look.records[rank]
    if not record.urgent and look.spec.restart_first and not record.restarted:
        reason = f"restart worker {rank} in place: {because}"
        return Remedy(kind="Restart", rank=rank, attempt=attempt, reason=reason, dry=dry)
    avoid = avoided(look.scene, history, reading.member.node, look.now)
    where = f", off {_some(avoid)}" if avoid else ""
    why = ", as its restart did not help" if record.restarted else ""
    if record.urgent:
        why = f", at once (more than b = {look.scene.backups} were slow)"
    reason = f"replace worker {rank}{where}{why}: {because}"
    return Remedy(kind="Surge", rank=rank, attempt=attempt, avoid=avoid, reason=reason, dry=dry)


def _noted(look: Look, history: StragglerHistory, remedy: Remedy, reading: Reading) -> StragglerHistory:
    if remedy.dry:
        return _mark(history, remedy.rank, _DRY)
    step = Step(
        kind="Restart" if remedy.kind == "Restart" else "Surge",
        rank=remedy.rank,
        attempt=remedy.attempt,
        start=reading.start,
        at=look.now,
    )
    return taken(history, step)


def _notice(remedy: Remedy) -> Notice:
    if remedy.dry:
        return Notice(kind="Normal", reason=_DRY, message=f"would {remedy.reason}")
    reason = "StragglerRestarted" if remedy.kind == "Restart" else "StragglerSurged"
    return Notice(kind="Normal", reason=reason, message=remedy.reason)


def _some(nodes: Sequence[str]) -> str:
    """Nodes in words: an Event has room for some names, not for sixteen."""
    more = f" and {len(nodes) - NODES_SAID} more" if len(nodes) > NODES_SAID else ""
    return ", ".join(nodes[:NODES_SAID]) + more


def _was_told(history: StragglerHistory, rank: int, what: str) -> bool:
    return any(what in r.told for r in history.ranks if r.rank == rank)


def _mark(history: StragglerHistory, rank: int, what: str) -> StragglerHistory:
    ranks = (structs.replace(r, told=(*r.told, what)) if r.rank == rank else r for r in history.ranks)
    return structs.replace(history, ranks=tuple(ranks))
