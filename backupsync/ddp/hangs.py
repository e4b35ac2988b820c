"""Finds out from heartbeats for which ranks a DDP job waits when it stands still. Pure."""

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass
from itertools import combinations, permutations
from typing import Final

from backupsync.ddp.totals import format_duration
from backupsync.status_fields import Hang
from backupsync.waiting.totals import name_ranks
from backupsync.wire.ddp_messages import IDLE_SECONDS, Heartbeat, Position

HANG_SECONDS: Final = 60.0
_HANG_ITERATIONS: Final = 10
_STANDSTILL_SECONDS: Final = IDLE_SECONDS + 3
"""By then, every rank that can answer has sent its position."""
_MAX_STACKS: Final = 8
_SAME_STEPS: Final = (
    "give all ranks the same number of batches, as DistributedSampler does, or use DDP's join()"
)
_CAUSES: Final = {
    "Stuck": (
        "still in the script's own code",
        "this is normal during a long evaluation or save; otherwise, read its stack in the log",
    ),
    "DataLoader": (
        "waiting for the data loader",
        "check its storage and its loader processes; DataLoader(timeout=...) turns such a wait into an error",
    ),
    "OutOfData": ("out of data", _SAME_STEPS),
    "Exited": ("no longer running the script", f"read its output; if it has finished early, {_SAME_STEPS}"),
    "Mismatch": (
        "in a different collective",
        "all ranks must call the same collectives in the same order; look for a condition that depends on "
        "the rank or on its data",
    ),
    "Unresponsive": (
        "not responding",
        "check whether its process is stopped, its machine is down, or a library holds Python's GIL",
    ),
    "Silent": (
        "frozen or unreachable",
        "check that machine and its network; with program.resumes, the workers are restarted",
    ),
    "Unknown": (
        "",
        "if the ranks wait at different lines, compare their collectives; otherwise, check the network and "
        "the GPUs, for example with NCCL_DEBUG=INFO",
    ),
}
"""The state of the missing ranks, and the remedy."""


@dataclass
class _Rank:
    heard: float = 0.0
    progress: int = -1
    node: str = ""
    position: Position | None = None
    gone: bool = False
    """Whether its connection has closed."""


class HangDetector:
    """Follows one start of a job's ranks, of which `processes` consecutive ones are a worker.

    Its clock runs only while heartbeats arrive, so an aggregator that was paused or cut off blames nobody.
    """

    def __init__(self, ranks: int, processes: int, timeout: float) -> None:
        self._ranks = [_Rank() for _ in range(ranks)]
        self._processes, self._timeout = processes, timeout
        self._agents: dict[int, float] = {}
        """When any process of a worker was heard, for the workers whose agent has been."""
        self._clock = self._progressed = self._nobody_waited = self._now = 0.0
        self._missing: list[int] = []
        self._has_trained = False

    def on_heartbeat(self, rank: int, beat: Heartbeat, now: float) -> None:
        """Note a rank's heartbeat."""
        own, worker = self._ranks[rank], rank // self._processes
        own.heard, own.node, own.gone = self._advance(now), beat.node, False
        if worker in self._agents:
            self._agents[worker] = self._clock
        if beat.progress != own.progress:
            own.progress = beat.progress
            self.on_progress()
        # While a rank is missing, only a timeout can end the wait of another, which is then not to blame.
        if not (self._missing and own.position and own.position.collective):
            own.position = beat.position

    def on_agent(self, worker: int, now: float) -> None:
        """Note the heartbeat of a worker's agent."""
        self._agents[worker] = self._advance(now)

    def on_progress(self, *, trained: bool = False) -> None:
        """Note that some rank has made progress, or even `trained` a pass."""
        self._progressed, self._missing = self._clock, []
        self._has_trained |= trained

    def on_stack(self, rank: int, position: Position | None) -> None:
        """Note the position of a rank that cannot answer, which its agent has read; None once it finishes."""
        self._ranks[rank].position = position

    def on_exit(self, rank: int) -> None:
        """Note that a rank's connection has closed."""
        self._ranks[rank].gone = True

    def on_agent_exit(self, worker: int) -> None:
        """Note that a worker ends, so that its silence is expected."""
        self._agents.pop(worker, None)

    def silent_workers(self) -> dict[int, float]:
        """Return for how long each silent worker has not been heard."""
        return {
            at: gap for at, heard in self._agents.items() if (gap := self._clock - heard) >= self._timeout
        }

    def is_hang(self, standstill: Hang, iteration_seconds: float) -> bool:
        """Whether to tell the user about a standstill."""
        long = standstill.seconds >= max(HANG_SECONDS, _HANG_ITERATIONS * iteration_seconds)
        return long or standstill.cause == "Silent"

    def standstill(self) -> Hang | None:
        """Return who waits for whom, if no rank has made progress for a few seconds."""
        if self._clock - self._progressed < _STANDSTILL_SECONDS:
            return None
        silent = self.silent_workers()  # their connections time out, but their ranks have not exited
        exited = {
            at for at, own in enumerate(self._ranks) if own.gone and at // self._processes not in silent
        }
        known = {
            rank: own.position
            for rank, own in enumerate(self._ranks)
            if own.position and (rank in exited or self._clock - own.heard < _STANDSTILL_SECONDS - 1)
        }
        waiting = _waiting(known)
        if not waiting and len(exited.union(known)) < len(self._ranks):
            waiting = {rank: one for rank, one in known.items() if not one.recorded}  # nothing shows it
        # Before training, a rank cannot tell one long wait for its loader from many short ones.
        all_loading = self._has_trained and sum(one.in_loader for one in known.values()) == len(self._ranks)
        if not (waiting or all_loading):
            self._nobody_waited = self._clock
        if (seconds := self._clock - max(self._progressed, self._nobody_waited)) < _STANDSTILL_SECONDS:
            return None
        cause, self._missing = self._find_missing(known, waiting) if waiting else ("DataLoader", list(known))
        unseen = {rank for rank, one in known.items() if not one.recorded}
        others = _grouped(sorted((waiting.keys() | unseen) - set(self._missing)), self._place)
        parts = [
            f"{self._name(ranks)} {'are' if len(ranks) > 1 else 'is'} {_CAUSES[cause][0]}"
            + (f",{place}" if (place := self._place(ranks[0])) else "")
            for ranks in _grouped(self._missing, self._place)[:2]
        ] or ["the ranks have called different collectives" if cause == "Mismatch" else "no rank is missing"]
        parts += [
            f"{name_ranks(ranks)} {'have' if len(ranks) > 1 else 'has'} waited for "
            f"{format_duration(seconds)}{self._place(ranks[0])}"
            for ranks in others[:2]
        ] or [f"no rank has made progress for {format_duration(seconds)}"]
        return Hang(
            cause=cause,
            seconds=round(seconds, 1),
            ranks=tuple(self._missing[:16]),
            workers=tuple(sorted({rank // self._processes for rank in self._missing})[:16]),
            message="; ".join(parts)[:1000],
            remedy=_CAUSES[cause][1],
        )

    def stacks(self) -> str:
        """Return the ranks' stacks, those of the missing ranks first, and equal ones only once."""
        stacks = {rank: own.position.stack for rank, own in enumerate(self._ranks) if own.position}
        groups = sorted(_grouped(stacks, stacks.__getitem__), key=lambda ranks: ranks[0] not in self._missing)
        return "\n".join(
            f"stack of {self._name(ranks)} (most recent call last):\n{stacks[ranks[0]]}"
            for ranks in groups[:_MAX_STACKS]
        )

    def _advance(self, now: float) -> float:
        self._clock += min(max(0.0, now - self._now), self._timeout / 2, 2.0)
        self._now = now
        return self._clock

    def _find_missing(
        self, known: dict[int, Position], waiting: dict[int, Position]
    ) -> tuple[str, list[int]]:
        """A rank that answers comes first, because one that does not may only have lost the aggregator."""
        groups, most = {one.group for one in waiting.values()}, _extreme(max, known.values())
        stuck = [rank for rank, one in known.items() if rank not in waiting and _is_behind(one, groups, most)]
        if stuck:
            return "DataLoader" if all(known[rank].in_loader for rank in stuck) else "Stuck", stuck
        absent, silent = (
            [rank for rank in range(len(self._ranks)) if rank not in known],
            self.silent_workers(),
        )
        for cause, ranks in (
            ("Silent", [rank for rank in absent if rank // self._processes in silent]),
            ("Unresponsive", [rank for rank in absent if not self._ranks[rank].gone]),
            ("Exited", absent),
        ):
            if ranks:
                return cause, ranks
        return _mismatch({rank: one for rank, one in known.items() if rank in waiting or not one.recorded})

    def _name(self, ranks: list[int]) -> str:
        return name_ranks(ranks, sorted({self._ranks[rank].node for rank in ranks} - {""}))

    def _place(self, rank: int) -> str:
        at = self._ranks[rank].position or Position()
        return (f" in {at.collective}" if at.collective else "") + (f" at {at.line}" if at.line else "")


def _extreme(choose: Callable[[int, int], int], positions: Iterable[Position]) -> dict[str, int]:
    """Return the fewest or the most collectives that a rank has started in each process group."""
    counts: dict[str, int] = {}
    for one in positions:
        counts |= {group: choose(count, counts.get(group, count)) for group, count in one.started.items()}
    return counts


def _waiting(known: dict[int, Position]) -> dict[int, Position]:
    """Without the flight recorder, a rank also waits if it has started more collectives than another."""
    fewest = _extreme(min, known.values())
    return {
        rank: one
        for rank, one in known.items()
        if one.collective or (not one.recorded and any(one.started[at] > fewest[at] for at in one.started))
    }


def _is_behind(own: Position, awaited: set[str], most: dict[str, int]) -> bool:
    if own.recorded or not own.started:
        return "" in awaited or not own.started or not awaited.isdisjoint(own.started)
    return any(count < most[group] for group, count in own.started.items())


def _mismatch(waiting: dict[int, Position]) -> tuple[str, list[int]]:
    """Blame the ranks whose data has ended, or else those that differ from a majority."""
    ended = [rank for rank, one in waiting.items() if one.out_of_data]
    for common, *rest in _conflicts(waiting):
        if rest and 0 < len(ended) < len(waiting):
            return "OutOfData", ended
        if rest and waiting[common[0]].recorded:
            odd = sorted(rank for ranks in rest for rank in ranks)
            return "Mismatch", odd if len(odd) < len(common) else []
    return "Unknown", []


def _conflicts(waiting: dict[int, Position]) -> Iterator[list[list[int]]]:
    """Yield ranks that should be in the same collective, grouped by the one that they are in."""
    numbered = [rank for rank, one in waiting.items() if one.number is not None]
    for ranks in _grouped(numbered, lambda rank: (waiting[rank].group, waiting[rank].number)):
        yield _grouped(ranks, lambda rank: waiting[rank].collective)
    for ranks, others in combinations(_grouped(numbered, lambda rank: waiting[rank].group), 2):
        pair = permutations((waiting[ranks[0]], waiting[others[0]]))
        if all(b.started.get(a.group, math.inf) < a.started.get(a.group, 0) for a, b in pair):
            yield [ranks, others]  # each waits for the other, in different process groups
    if unrecorded := [rank for rank, one in waiting.items() if not one.recorded]:
        yield _grouped(unrecorded, lambda rank: waiting[rank].line)


def _grouped(ranks: Iterable[int], key: Callable[[int], Hashable]) -> list[list[int]]:
    """Group ranks, the largest group first."""
    groups = defaultdict[Hashable, list[int]](list)
    for rank in ranks:
        groups[key(rank)].append(rank)
    return sorted(groups.values(), key=len, reverse=True)
