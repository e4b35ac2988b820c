"""Invariants of every parameter update, checked against the aggregator's trace."""

from collections import defaultdict
from collections.abc import Iterable

from backupsync.trace import Gradient, Header, Iteration, Line


def check_rounds(lines: Iterable[Line]) -> int:
    """Check one aggregator's trace: each update averages N gradients, never two of one rank.

    Only with `adaptiveWait` may there be more.
    Returns the number of updates. Raises AssertionError naming the first one that is wrong.
    """
    accepted: dict[int, list[Gradient]] = defaultdict(list)
    updates: list[Iteration] = []
    waits = False
    for line in lines:
        if isinstance(line, Header):
            waits = bool(line.manifest["spec"]["aggregation"].get("adaptiveWait"))
        elif isinstance(line, Gradient) and line.outcome == "accepted":
            assert line.applied_at == line.iteration, f"a stale gradient was applied: {line}"
            accepted[line.iteration].append(line)
        elif isinstance(line, Iteration):
            updates.append(line)
            _check_update(line, accepted.pop(line.iteration, []), waits=waits)
    numbers = [u.iteration for u in updates]
    assert numbers == list(range(numbers[0], numbers[0] + len(numbers))) if numbers else True, numbers
    return len(updates)


def _check_update(update: Iteration, gradients: list[Gradient], *, waits: bool) -> None:
    output = f"update {update.iteration}: {update}, accepted {gradients}"
    assert update.accepted == len(gradients), output
    assert (
        update.accepted == update.required or update.note or (waits and update.accepted > update.required)
    ), output
    assert len({g.rank for g in gradients}) == len(gradients), f"two gradients of one rank in {output}"
    assert sorted(g.place for g in gradients if g.place is not None) == list(range(len(gradients))), output


def accepted_by(lines: Iterable[Line], rank: int, attempt: int) -> list[int]:
    """Return the iterations in which a gradient of this (rank, attempt) was accepted."""
    return [
        line.iteration
        for line in lines
        if isinstance(line, Gradient)
        and (line.rank, line.attempt, line.outcome) == (rank, attempt, "accepted")
    ]
