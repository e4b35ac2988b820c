"""Follows the heartbeats of a DDP job's ranks, and describes the job when it stands still. Pure."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec import structs

from backupsync.analysis.waiting.totals import name_ranks
from backupsync.ddp.hang_causes import (
    CAUSES,
    Positions,
    Verdict,
    are_in_one_collective,
    compare_waiting_ranks,
    find_late_ranks,
    grouped,
    unfinished_gpu_work,
    waiting_ranks,
)
from backupsync.protocol.silence import SilenceTimer
from backupsync.protocol.status_fields import Hang
from backupsync.protocol.wire.ddp_messages import IDLE_SECONDS, Counts, Heartbeat, Position
from backupsync.runtime.formatting import format_count, format_duration

HANG_SECONDS: Final = 60.0
"""The shortest hang. A shorter wait is common in a healthy job, as while one rank saves."""
MAY_BE_NORMAL: Final = "this is normal during a long download, compilation, evaluation or save"
_FORKSERVER_FRAME: Final = "multiprocessing/forkserver.py"
_NEEDS_MAIN_GUARD: Final = (
    "a new process is running the script's top level again; move that code under "
    '`if __name__ == "__main__":`, or pass multiprocessing_context="fork" to the DataLoader'
)
_HANG_ITERATIONS: Final = 10
"""A hang must also last this many iterations."""
_STANDSTILL_SECONDS: Final = IDLE_SECONDS + 3
"""When a job without progress is examined. By then, every rank that can answer has said where it is."""
_UNHEARD_SECONDS: Final = _STANDSTILL_SECONDS - 1
"""A rank counts as unresponsive one heartbeat before the job is examined, so that a freeze shows at once."""
_LONGEST_GAP_SECONDS: Final = 2.0
"""Heartbeats come every second, so a longer gap may be a pause of the aggregator itself."""
_MAX_RANKS: Final = 16
"""The most ranks, and the most workers, that a job's status lists as the cause of a hang."""
_MAX_STACKS: Final = 8
"""The most distinct stack traces that are logged for a hang."""
_MAX_PLACES: Final = 4
"""The most groups of ranks, at the same line or with the same counts, that a message lists."""
_MAX_MESSAGE: Final = 1000
"""The longest description of a hang. A job's status allows 1,024 characters."""
_SAME_COLLECTIVE: Final = (
    "this report cannot tell a fault of the network from a stuck GPU, or from tensors that do not match"
)
_COUNTS_MATTER: Final = ("OutOfData", "Exited", "Mismatch", "Unknown")
"""The causes whose message has the ranks' counts. With others, these differ only by the current step."""


class Note(NamedTuple):
    """A message on where each rank is while none makes progress and none waits for another (not a hang)."""

    message: str
    places: frozenset[str]
    """The distinct places identify a recurring pause, such as an evaluation, so that it is logged once."""
    unresponsive: list[int]


@dataclass
class _Rank:
    heard_at: float = 0.0
    progress: int = -1
    """The heartbeat's counter, which changes with any progress; negative before the first."""
    node: str = ""
    position: Position | None = None
    counts: Counts | None = None
    gone: bool = False
    """Whether the rank's script has finished, or its connection has closed."""
    at_exit: Position | None = None
    """Where the rank waits for the threads and exit functions of its finished script."""


class HangDetector:
    """Finds out from heartbeats whether a DDP job stands still, and which ranks the others wait for.

    `RankServer` creates one for each start of the ranks. It only describes a hang, and the planner decides
    about a restart. A worker counts as unreachable after `timeout` seconds without a heartbeat. The clock
    runs only while heartbeats arrive, so an aggregator that was paused or cut off blames nobody.
    """

    def __init__(self, ranks: int, processes: int, timeout: float) -> None:
        self._ranks = [_Rank() for _ in range(ranks)]
        self._processes = processes
        self._timeout = timeout
        self._workers_heard_at: dict[int, float] = {}
        """When any process of a worker was last heard, from the first heartbeat of its agent on."""
        self._timer = SilenceTimer()
        """It is never reset, and all times in this class are its readings."""
        self._progressed_at = 0.0
        self._nobody_waited_at = 0.0
        """The last time at which no rank progressed but none waited either. A hang counts from then."""
        self._missing: list[int] = []
        """The ranks that the others wait for, while the job makes no progress."""
        self._waiting: set[int] = set()
        """Without the flight recorder, the heartbeats of waiting ranks name no collective."""
        self._has_trained = False
        self._batches_differ_since: int | None = None

    @property
    def _clock(self) -> float:
        return self._timer.seconds

    def on_heartbeat(self, rank: int, beat: Heartbeat, now: float) -> None:
        """Record from a rank's heartbeat that it is alive, where in its code it is, and any progress."""
        state = self._ranks[rank]
        worker = rank // self._processes
        state.heard_at = self._advance(now)
        state.node = beat.node
        state.gone = False
        state.counts = beat.counts
        if worker in self._workers_heard_at:
            self._workers_heard_at[worker] = self._clock
        if beat.progress != state.progress:
            state.progress = beat.progress
            self.on_progress()
        # While a rank is missing, only a timeout can end the wait of another, which is then not to blame.
        was_in_collective = state.position is not None and bool(state.position.collective)
        was_waiting = was_in_collective or rank in self._waiting
        if not (self._missing and was_waiting):
            state.position = beat.position

    def on_heartbeat_at_exit(self, rank: int, beat: Heartbeat, now: float) -> None:
        """Record the heartbeat of a rank whose script has finished, but whose process has yet to exit."""
        self._ranks[rank].heard_at = self._advance(now)
        self._ranks[rank].at_exit = beat.position

    def on_agent(self, worker: int, now: float) -> None:
        """Record that a heartbeat from a worker's torchrun agent arrived at the time `now`, in seconds."""
        self._workers_heard_at[worker] = self._advance(now)

    def on_progress(self, *, trained: bool = False) -> None:
        """Record that some rank has made progress. `trained` says that it was a training pass."""
        self._progressed_at = self._clock
        self._missing = []
        self._has_trained |= trained

    def on_iteration(self, iteration: int, batches: Sequence[int]) -> None:
        """Note how many batches each rank had fetched by the end of an iteration."""
        if len(set(batches)) == 1 or not all(batches):  # in a pipeline, only some stages fetch batches
            self._batches_differ_since = None
        elif self._batches_differ_since is None:
            self._batches_differ_since = iteration

    def on_stack(self, rank: int, position: Position | None) -> None:
        """Record where an unresponsive rank is, as its agent has read; None once its script has finished."""
        self._ranks[rank].position = position

    def on_exit(self, rank: int) -> None:
        """Note that a rank's connection has closed."""
        self._ranks[rank].gone = True

    def on_agent_exit(self, worker: int) -> None:
        """Record that a worker's torchrun agent is exiting, so that the worker is not reported as silent."""
        self._workers_heard_at.pop(worker, None)

    def silent_workers(self) -> dict[int, float]:
        """Map each worker that has sent no heartbeat within the timeout to its seconds of silence."""
        silences = {worker: self._clock - heard_at for worker, heard_at in self._workers_heard_at.items()}
        return {worker: seconds for worker, seconds in silences.items() if seconds >= self._timeout}

    def is_hang(self, standstill: Hang, iteration_seconds: float) -> bool:
        """Whether a standstill counts as a hang: it is long, or a worker is unreachable."""
        return standstill.seconds >= _patience(iteration_seconds) or standstill.cause == "Silent"

    def check_standstill(self) -> Hang | None:
        """Return which ranks wait for which, once none has made progress for a few seconds; else None."""
        if self._clock - self._progressed_at < _STANDSTILL_SECONDS:
            return None
        positions = self._positions()
        waiting = waiting_ranks(positions)
        self._waiting = set(waiting)
        has_absent_ranks = len(self._exited().union(positions)) < len(self._ranks)
        if not waiting and has_absent_ranks:
            # Without the flight recorder, nothing shows that a rank waits for one that does not answer.
            waiting = {rank: position for rank, position in positions.items() if not position.recorded}
        # Before training, a loader may take long to start, and ranks that all wait for it only get a note.
        loading_ranks = sum(position.in_loader for position in positions.values())
        all_loading = self._has_trained and loading_ranks == len(self._ranks)
        if not (waiting or all_loading):
            self._nobody_waited_at = self._clock
        seconds = self._clock - max(self._progressed_at, self._nobody_waited_at)
        if seconds < _STANDSTILL_SECONDS:
            return None
        verdict = (
            self._find_missing(positions, waiting) if waiting else Verdict("DataLoader", list(positions))
        )
        self._missing = verdict.ranks
        return self._describe_standstill(verdict, positions, waiting, seconds)

    def note(self, iteration_seconds: float) -> Note | None:
        """Describe where each rank is, if none has made progress for long and none waits for another."""
        exiting = {}
        for rank in range(len(self._ranks)):
            if position := self._exit_position(rank):
                exiting[rank] = position
        exited = self._exited() - exiting.keys()
        running = [rank for rank in range(len(self._ranks)) if rank not in exited]
        unresponsive = [rank for rank in running if not self._is_heard(rank)]
        if not running or waiting_ranks(self._positions()):
            return None
        if any(self._ranks[rank].progress < 0 for rank in unresponsive):
            return None  # it has not started yet, which the job's status explains
        seconds = min(self._clock - self._progressed_at, *map(self._still_seconds, running))
        if seconds < _patience(iteration_seconds):
            return None

        states = {rank: self._place(rank).strip() or "running" for rank in running}
        states |= {rank: f"exiting, {describe_place(position)}" for rank, position in exiting.items()}
        states |= {rank: f"not responding{self._place(rank, ',')}" for rank in unresponsive}
        states |= dict.fromkeys(exited, CAUSES["Exited"].state)
        groups = grouped(sorted(states), states.__getitem__)
        parts = [f"{self._name(ranks)} {_to_be(ranks)} {states[ranks[0]]}" for ranks in groups[:_MAX_PLACES]]
        message = f"no rank has moved for {format_duration(seconds)}: {'; '.join(parts)}"
        ending = f"; {standstill_advice(self._positions().values())}"
        return Note(message[: _MAX_MESSAGE - len(ending)] + ending, frozenset(states.values()), unresponsive)

    def describe_early_finish(self, finished: Collection[int]) -> str:
        """Return a message if the script has finished in some ranks while others trained on; else ""."""
        passes = {rank: counts.backward_passes for rank, counts in self._counts().items()}
        most_passes = max((count for rank, count in passes.items() if rank not in finished), default=0)
        early = sorted(rank for rank, count in passes.items() if rank in finished and count < most_passes)
        if not early:
            return ""
        parts = [f"the script finished in {self._name(early)} while others were training"]
        return "; ".join([*parts, *self._describe_counts()])[:_MAX_MESSAGE]

    def stacks(self) -> str:
        """Return the ranks' stack traces as text: the awaited ranks first, and equal stacks only once."""
        positions = {
            rank: self._exit_position(rank) or state.position for rank, state in enumerate(self._ranks)
        }
        stacks = {rank: position.stack for rank, position in positions.items() if position}
        groups = sorted(grouped(stacks, stacks.__getitem__), key=lambda ranks: ranks[0] not in self._missing)
        return "\n".join(
            f"stack of {self._name(ranks)} (most recent call last):\n{stacks[ranks[0]]}"
            for ranks in groups[:_MAX_STACKS]
        )

    def _advance(self, now: float) -> float:
        # Half of the timeout, so that a single gap never makes a worker silent.
        self._timer.advance(now, longest_gap=min(self._timeout / 2, _LONGEST_GAP_SECONDS))
        return self._clock

    def _is_heard(self, rank: int) -> bool:
        return self._clock - self._ranks[rank].heard_at < _UNHEARD_SECONDS

    def _still_seconds(self, rank: int) -> float:
        state = self._ranks[rank]
        if not self._is_heard(rank):
            return self._clock - state.heard_at
        position = state.at_exit or state.position
        return position.still_seconds if position else 0.0

    def _exit_position(self, rank: int) -> Position | None:
        return self._ranks[rank].at_exit if self._is_heard(rank) else None

    def _exited(self) -> set[int]:
        silent = self.silent_workers()  # their connections time out, but their ranks have not exited
        gone = (rank for rank, state in enumerate(self._ranks) if state.gone)
        return {rank for rank in gone if rank // self._processes not in silent}

    def _positions(self) -> dict[int, Position]:
        """Return where each rank is stuck or has exited, without those that progress or are unresponsive."""
        exited = self._exited()
        return {
            rank: state.position
            for rank, state in enumerate(self._ranks)
            if state.position and (rank in exited or self._is_heard(rank))
        }

    def _counts(self) -> dict[int, Counts]:
        return {rank: state.counts for rank, state in enumerate(self._ranks) if state.counts}

    def _find_missing(self, positions: Positions, waiting: Positions) -> Verdict:
        # Late ranks come first, as a silent one may only have lost its connection to the aggregator.
        if late := find_late_ranks(positions, waiting):
            return late
        absent = [rank for rank in range(len(self._ranks)) if rank not in positions]
        silent = self.silent_workers()
        if on_silent_workers := [rank for rank in absent if rank // self._processes in silent]:
            return Verdict("Silent", on_silent_workers)
        if connected := [rank for rank in absent if not self._ranks[rank].gone]:
            return Verdict("Unresponsive", connected)
        if absent:
            return Verdict("Exited", absent)
        compared = {
            rank: position for rank, position in positions.items() if rank in waiting or not position.recorded
        }
        return compare_waiting_ranks(compared, self._counts())

    def _describe_standstill(
        self, verdict: Verdict, positions: Positions, waiting: Positions, seconds: float
    ) -> Hang:
        unrecorded = {rank for rank, position in positions.items() if not position.recorded}
        others = sorted((waiting.keys() | unrecorded) - set(verdict.ranks))
        parts = self._describe_missing(verdict, positions) + self._describe_waiting(others, seconds)
        if verdict.cause in _COUNTS_MATTER:
            parts += self._describe_counts()
        left_out_batches = verdict.cause == "Mismatch" and self._batches_differ_since is not None
        has_remedy = verdict.has_remedy and not left_out_batches
        workers = sorted({rank // self._processes for rank in verdict.ranks})
        return Hang(
            cause=verdict.cause,
            seconds=round(seconds, 1),
            ranks=tuple(verdict.ranks[:_MAX_RANKS]),
            workers=tuple(workers[:_MAX_RANKS]),
            message="; ".join(parts)[:_MAX_MESSAGE],
            remedy=CAUSES[verdict.cause].remedy if has_remedy else "",
        )

    def _describe_missing(self, verdict: Verdict, positions: Positions) -> list[str]:
        if verdict.cause == "StuckGpu":
            work = {rank: unfinished_gpu_work(positions[rank]) for rank in verdict.ranks}
            return [
                f"the GPU of {self._name(ranks)} has not finished {work[ranks[0]]}"
                + self._place(ranks[0], ", and its host is")
                for ranks in grouped(work, work.__getitem__)[:_MAX_PLACES]
            ]
        state = CAUSES[verdict.cause].state
        if verdict.ranks:
            return [
                f"{self._name(ranks)} {_to_be(ranks)} {_describe_state(state, self._position(ranks[0]))}"
                for ranks in grouped(verdict.ranks, self._place)[:_MAX_PLACES]
            ]
        if verdict.cause == "Mismatch":
            return ["the ranks have called different collectives"]
        waiting = waiting_ranks(positions)
        if are_in_one_collective(waiting.values()):
            return [f"no rank is missing, and {_SAME_COLLECTIVE}"]
        if len({self._place(rank) for rank in waiting}) > 1:
            return ["all ranks are waiting, but in different places"]
        return ["no rank is missing"]

    def _describe_waiting(self, ranks: list[int], seconds: float) -> list[str]:
        duration = format_duration(seconds)
        if not ranks:
            return [f"no rank has made progress for {duration}"]
        return [
            f"{name_ranks(group)} {_to_have(group)} waited for {duration}{self._place(group[0])}"
            for group in grouped(ranks, self._place)[:_MAX_PLACES]
        ]

    def _describe_counts(self) -> list[str]:
        """Describe the ranks' counts, the smallest group first; empty if all are equal."""
        counts = self._counts()
        groups = grouped(counts, counts.__getitem__)
        if len(groups) < 2:
            return []
        parts = [
            f"{name_ranks(ranks)} {_to_have(ranks)} {_describe_work(counts[ranks[0]], counts.values())}"
            for ranks in groups[:_MAX_PLACES][::-1]
        ]
        if self._batches_differ_since is not None:
            parts.append(f"these counts began to differ in iteration {self._batches_differ_since:,}")
        return parts

    def _name(self, ranks: list[int]) -> str:
        return name_ranks(ranks, sorted({self._ranks[rank].node for rank in ranks} - {""}))

    def _position(self, rank: int) -> Position:
        return self._ranks[rank].position or Position()

    def _place(self, rank: int, separator: str = "") -> str:
        place = describe_place(self._position(rank))
        return f"{separator} {place}" if place else ""


def standstill_advice(positions: Iterable[Position]) -> str:
    """Return what to make of ranks that stand still at these positions, and wait for no other rank."""
    awaits_forkserver = any(_FORKSERVER_FRAME in position.stack for position in positions)
    return _NEEDS_MAIN_GUARD if awaits_forkserver else MAY_BE_NORMAL


def describe_place(position: Position) -> str:
    """Say where a rank is, as in `in barrier at train.py, line 15`; empty if nothing is known."""
    parts = (("in", position.collective), ("at", position.line), ("while handling", position.exception))
    return " ".join(f"{word} {value}" for word, value in parts if value)


def _describe_state(state: str, position: Position) -> str:
    """Say what a rank is doing and where. An exception replaces `state`, as the likeliest reason for it."""
    if position.exception:
        place = describe_place(structs.replace(position, exception=""))
        return f"handling {position.exception}" + (f", now {place}" if place else "")
    place = describe_place(position)
    return f"{state}, {place}" if place else state


def _describe_work(counts: Counts, everyone: Collection[Counts]) -> str:
    """Describe the counts that differ, as in "fetched 9 batches and begun 8 backward passes"."""
    parts = []
    if len({(count.batches, count.backward_passes) for count in everyone}) > 1:
        if any(count.batches for count in everyone):
            parts.append(f"fetched {format_count(counts.batches, 'batch', 'batches')}")
        parts.append(f"begun {format_count(counts.backward_passes, 'backward pass', 'backward passes')}")
    if len({count.process_groups for count in everyone}) > 1:
        parts.append(f"begun to create {format_count(counts.process_groups, 'process group')}")
    return " and ".join(parts)


def _patience(iteration_seconds: float) -> float:
    return max(HANG_SECONDS, _HANG_ITERATIONS * iteration_seconds)


def _to_be(ranks: list[int]) -> str:
    return "are" if len(ranks) > 1 else "is"


def _to_have(ranks: list[int]) -> str:
    return "have" if len(ranks) > 1 else "has"
