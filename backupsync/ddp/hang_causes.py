"""Finds the ranks that the others wait for, and a cause only if their positions show one. Pure."""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from itertools import chain, combinations
from typing import Final, NamedTuple

from backupsync.protocol.wire.ddp_messages import Counts, Position

Positions = Mapping[int, Position]

_GPU_HAS_ARRIVED: Final = ("all_reduce", "waiting")
"""The values of `Position.gpu_phase` which show that a GPU has reached the collective."""
_GPU_WORK: Final = {
    "other": "the work before its forward pass",
    "forward": "its forward pass",
    "backward": "its backward pass",
}


class Cause(NamedTuple):
    """The wording and the advice that messages use for one cause of a hang (a value of `Hang.cause`)."""

    state: str
    """Words that follow "rank 3 is", such as "out of data"."""
    remedy: str = ""


CAUSES: Final = {
    "Stuck": Cause(
        "still in the script's own code",
        "this is normal during a long evaluation or save; otherwise, read its stack in the log",
    ),
    "DataLoader": Cause(
        "waiting for the data loader",
        "check its storage and its loader processes; DataLoader(timeout=...) turns such a wait into an error",
    ),
    "OutOfData": Cause(
        "out of data",
        "give all ranks the same number of batches, as DistributedSampler does, or use DDP's join()",
    ),
    "Exited": Cause("no longer running the script", "read its output"),
    "Mismatch": Cause(
        "in a different collective",
        "all ranks must call the same collectives in the same order; look for a condition that depends on "
        "the rank or on its data",
    ),
    "StuckGpu": Cause(""),
    "Unresponsive": Cause(
        "not responding",
        "check whether its process is stopped, its machine is down, or a library holds Python's GIL",
    ),
    "Silent": Cause(
        "frozen or unreachable",
        "check that machine and its network; with program.resumes, the workers are restarted",
    ),
    "Unknown": Cause(""),
}


class Verdict(NamedTuple):
    """The diagnosis of a hung DDP job: the cause, and the ranks that the others wait for."""

    cause: str
    ranks: list[int]
    """The ranks that the others wait for; empty if that cannot be told from where each rank is."""
    has_remedy: bool = True
    """False if something else, such as an exception, may have led to this cause."""


def waiting_ranks(positions: Positions) -> dict[int, Position]:
    """Return the ranks that wait in a collective or, without the flight recorder, are ahead of another."""
    fewest = _extreme(min, positions.values())
    waiting = {}
    for rank, position in positions.items():
        is_ahead = any(count > fewest[group] for group, count in position.started.items())
        if position.collective or (is_ahead and not position.recorded):
            waiting[rank] = position
    return waiting


def find_late_ranks(positions: Positions, waiting: Positions) -> Verdict | None:
    """Return the ranks, if any, that have not reached the collective in which the others wait."""
    groups = {position.group for position in waiting.values()}
    most = _extreme(max, positions.values())
    late = [
        rank
        for rank, position in positions.items()
        if rank not in waiting and _is_behind(position, groups, most)
    ]
    if not late:
        return None
    if all(unfinished_gpu_work(positions[rank]) for rank in late):
        return Verdict("StuckGpu", late)
    cause = "DataLoader" if all(positions[rank].in_loader for rank in late) else "Stuck"
    return Verdict(cause, late, has_remedy=not any(positions[rank].exception for rank in late))


def compare_waiting_ranks(waiting: Positions, counts: Mapping[int, Counts]) -> Verdict:
    """Diagnose a hang in which every rank waits in a collective, such as a mismatch or a stuck GPU."""
    conflicts = [groups for groups in _conflicts(waiting) if len(groups) > 1]
    if not conflicts:
        stuck = _ranks_with_stuck_gpus(waiting)
        return Verdict("StuckGpu" if stuck else "Unknown", stuck)
    failed = [rank for rank, position in waiting.items() if position.exception]
    if failed:
        return Verdict("Mismatch", failed if len(failed) < len(waiting) else [], has_remedy=False)
    ended = [rank for rank, position in waiting.items() if position.out_of_data]
    if 0 < len(ended) < len(waiting):
        if _had_fewer_batches(ended, counts):
            return Verdict("OutOfData", ended)
        return Verdict("Mismatch", ended, has_remedy=False)  # as after leaving out a backward pass
    for largest_group, *other_groups in conflicts:
        if waiting[largest_group[0]].recorded:
            deviating = sorted(chain.from_iterable(other_groups))
            is_minority = len(deviating) < len(largest_group)
            return Verdict("Mismatch", deviating if is_minority else [])
    return Verdict("Unknown", [])


def unfinished_gpu_work(position: Position) -> str:
    """Name what a GPU must finish before it can join a collective, if anything, as in "its forward pass"."""
    return _GPU_WORK.get(position.gpu_phase, "")


def are_in_one_collective(positions: Iterable[Position]) -> bool:
    """Whether the flight recorder shows all these ranks in the same collective."""
    collectives = {(position.group, position.number, position.collective) for position in positions}
    return len(collectives) == 1 and all(number is not None for _, number, _ in collectives)


def grouped(ranks: Iterable[int], key: Callable[[int], Hashable]) -> list[list[int]]:
    """Group the ranks by their value of `key`, and return the groups, the largest first."""
    groups = defaultdict[Hashable, list[int]](list)
    for rank in ranks:
        groups[key(rank)].append(rank)
    return sorted(groups.values(), key=len, reverse=True)


def _extreme(choose: Callable[[int, int], int], positions: Iterable[Position]) -> dict[str, int]:
    """Return, by process group, the fewest or most collectives that a rank started (`choose`: min or max)."""
    counts: dict[str, int] = {}
    for position in positions:
        for group, count in position.started.items():
            counts[group] = choose(count, counts.get(group, count))
    return counts


def _is_behind(position: Position, awaited_groups: set[str], most_started: dict[str, int]) -> bool:
    """Whether a rank that is in no collective may be awaited. The process group "" is an unknown one."""
    if not position.started:  # it has no process group yet
        return True
    if not position.recorded:
        return any(count < most_started[group] for group, count in position.started.items())
    is_group_unknown = "" in awaited_groups
    return is_group_unknown or not awaited_groups.isdisjoint(position.started)


def _had_fewer_batches(ended: list[int], counts: Mapping[int, Counts]) -> bool:
    """Whether the ranks whose data has `ended` fetched fewer batches. Without counts, that is likeliest."""
    ended_batches = [counts[rank].batches for rank in ended if rank in counts]
    other_batches = [count.batches for rank, count in counts.items() if rank not in ended]
    if not ended_batches or not other_batches:
        return True
    return max(ended_batches) < max(other_batches)


def _ranks_with_stuck_gpus(waiting: Positions) -> list[int]:
    """Return the ranks whose GPU still computes, although their host has queued the same collective."""
    if not are_in_one_collective(waiting.values()):
        return []
    if not any(position.gpu_phase in _GPU_HAS_ARRIVED for position in waiting.values()):
        return []
    return [rank for rank, position in waiting.items() if unfinished_gpu_work(position)]


def _conflicts(waiting: Positions) -> Iterator[list[list[int]]]:
    """Yield each set of ranks that should be in one collective, grouped by the one that they are in."""
    numbered = [rank for rank, position in waiting.items() if position.number is not None]
    for ranks in grouped(numbered, lambda rank: (waiting[rank].group, waiting[rank].number)):
        yield grouped(ranks, lambda rank: waiting[rank].collective)
    by_process_group = grouped(numbered, lambda rank: waiting[rank].group)
    for ranks, others in combinations(by_process_group, 2):
        first = waiting[ranks[0]]
        second = waiting[others[0]]
        if _waits_for(first, second) and _waits_for(second, first):
            yield [ranks, others]  # each waits for the other, in different process groups
    unrecorded = [rank for rank, position in waiting.items() if not position.recorded]
    if unrecorded:
        yield grouped(unrecorded, lambda rank: waiting[rank].line)


def _waits_for(waiter: Position, other: Position) -> bool:
    group = waiter.group
    return group in other.started and other.started[group] < waiter.started.get(group, 0)
