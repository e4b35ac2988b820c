"""The few real processes that compute for all workers of a job in virtual time.

Each takes its tasks in the order in which they were given, so what it computes never depends on who is first.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from backupsync_aggregator.round import events
from backupsync_aggregator.round.effects import AssignTicket, Effect, HaveEvaluated
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.round.members import MemberFigures, Seat

Answer = events.Committed | events.BatchAbandoned | events.DataExhausted | events.EvaluationDone


@dataclass(slots=True)
class Errand:
    """What the round has asked of a virtual worker, and what a process has answered in its place."""

    asked: AssignTicket | HaveEvaluated
    answer: Answer | None = None


@dataclass(slots=True)
class _Process:
    seat: Seat | None = None
    ready: bool = False
    doing: Errand | None = None
    todo: deque[Errand] = field(default_factory=deque)


class Processes:
    """Who has what to do."""

    def __init__(self, count: int) -> None:
        self._all = [_Process() for _ in range(count)]

    @property
    def members(self) -> dict[MemberId, MemberFigures]:
        """The newest attempt of each that has joined."""
        return {each.seat.member: each.seat.view() for each in self._all if each.seat is not None}

    @property
    def waiting(self) -> bool:
        """Whether an errand has not left yet: it needs the parameters as they are."""
        return any(each.todo for each in self._all)

    @property
    def busy(self) -> bool:
        """Whether an errand has left, and is not answered yet."""
        return any(each.doing is not None for each in self._all)

    def give(self, errand: Errand) -> None:
        """Queue it: a worker's tickets always with the same process, and every evaluation with the first."""
        rank = errand.asked.member.rank if isinstance(errand.asked, AssignTicket) else 0
        self._all[rank % len(self._all)].todo.append(errand)

    def call_off_tickets(self) -> None:
        """Training is over: only evaluations are still handed out."""
        for each in self._all:
            each.todo = deque(errand for errand in each.todo if isinstance(errand.asked, HaveEvaluated))

    def joined(self, event: events.MemberJoined, iteration: int) -> None:
        """A process is there, maybe again."""
        process = self._all[event.member.rank]
        _take_back(process, iteration)
        if process.seat is None or process.seat.member != event.member:
            process.seat = Seat(event.member)
        process.seat.start, process.seat.live, process.seat.ends_at = event.start, True, None

    def left(self, member: MemberId, iteration: int) -> None:
        """A process is gone: its errands wait for its successor."""
        process = self._all[member.rank]
        if process.seat is not None and process.seat.member == member:
            _take_back(process, iteration)
            process.seat.live = False

    def ready(self, event: events.MemberReady) -> None:
        """A process can compute; it says so again and again."""
        process = self._all[event.member.rank]
        if process.seat is not None and process.seat.member == event.member and process.doing is None:
            process.ready, process.seat.holds = True, event.holds

    def answered(self, answer: Answer, iteration: int) -> None:
        """Keep an answer with its errand."""
        process = self._all[answer.member.rank]
        seat, errand = process.seat, process.doing
        if seat is None or seat.member != answer.member or errand is None or not _fits(answer, errand):
            return
        if isinstance(answer, events.BatchAbandoned) and not answer.unreadable:  # its program left its loop
            _take_back(process, iteration)
            return
        errand.answer, process.doing = answer, None
        seat.commits += isinstance(answer, events.Committed)
        if isinstance(answer, events.DataExhausted):
            process.ready, seat.ends_at = True, answer.ticket

    def hand_out(self) -> Iterator[Effect]:
        """Yield the next errand of each that is ready."""
        for process in self._all:
            while process.ready and process.todo and (seat := process.seat) is not None:
                errand = process.todo.popleft()
                asked = errand.asked
                if isinstance(asked, AssignTicket):
                    if seat.ends_at is not None and asked.ticket >= seat.ends_at:  # it says so only once
                        errand.answer = events.DataExhausted(seat.member, asked.iteration, asked.ticket)
                        continue
                    send = seat.holds != asked.iteration
                    asked = replace(asked, next_ticket=None, to_the_end=True, send_parameters=send)
                    seat.holds = asked.iteration
                process.ready, process.doing = False, errand
                yield replace(asked, member=seat.member)


def _take_back(process: _Process, iteration: int) -> None:
    """Have done again what it had in hand; in Async its parameters may be gone, and then it is given up."""
    errand, process.doing, process.ready = process.doing, None, False
    if errand is None:
        return
    asked = errand.asked
    if isinstance(asked, AssignTicket) and asked.iteration != iteration:
        errand.answer = events.BatchAbandoned(asked.member, asked.iteration, asked.ticket)
    else:
        process.todo.appendleft(errand)


def _fits(answer: Answer, errand: Errand) -> bool:
    asked = errand.asked
    if isinstance(answer, events.EvaluationDone):
        return isinstance(asked, HaveEvaluated) and answer.iteration == asked.iteration
    said = answer.commit if isinstance(answer, events.Committed) else answer
    return isinstance(asked, AssignTicket) and (said.iteration, said.ticket) == (
        asked.iteration,
        asked.ticket,
    )
