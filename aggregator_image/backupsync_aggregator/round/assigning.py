"""Who gets a ticket, when; and what becomes of a ticket whose holder is gone."""

from backupsync.wire.messages import Outcome, Reason
from backupsync_aggregator.round import evaluating
from backupsync_aggregator.round.effects import AssignTicket, TellOutcome
from backupsync_aggregator.round.lines import gradient_line, left_out_line
from backupsync_aggregator.round.members import Assignment, Seat
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.tickets import runs_to_the_end


def ready(state: State, seat: Seat, holds: int) -> None:
    """A member can compute. Idempotent: one that has an assignment, or evaluates, goes on with it."""
    if seat.assignment is not None or seat.evaluating:
        return
    seat.holds = holds
    state.roster.waiting[seat.member] = seat
    if evaluating.may_begin(state):
        evaluating.begin(state)
    offer(state, seat)


def hand_out(state: State) -> None:
    """Look again at everyone who waits."""
    state.reopen = False
    if evaluating.may_begin(state):
        evaluating.begin(state)
    for seat in list(state.roster.waiting.values()):
        offer(state, seat)


def offer(state: State, seat: Seat) -> None:
    """Hand the member a ticket of the running iteration, if it may compute and there is one."""
    if not may_compute(state, seat):
        return
    first = seat.reserved is None
    ticket = _take(state, seat)
    if ticket is None:
        return
    state.roster.waiting.pop(seat.member, None)
    if not seat.exhausted:
        seat.reserved = state.tickets.reserve(seat.member.rank, _empty_handed(state, seat) if first else 0)
    to_the_end = runs_to_the_end(state.spec.training.seed, ticket)
    seat.assignment = Assignment(state.iteration, ticket, state.now, state.iteration_began, to_the_end)
    send = seat.holds != state.iteration
    seat.holds = state.iteration
    state.emit(
        AssignTicket(
            seat.member, state.iteration, ticket, seat.reserved, to_the_end, send, state.quorum.nominal
        )
    )


def _empty_handed(state: State, seat: Seat) -> int:
    """How many others have no ticket yet: theirs come before the second of `seat`."""
    return sum(
        other is not seat
        and other.assignment is None
        and other.reserved is None
        and not (other.exhausted or state.has_contributed(other.member.rank))
        for other in state.roster.live_seats()
    )


def may_compute(state: State, seat: Seat) -> bool:
    """Whether the member may be handed a ticket of the running iteration."""
    return (
        state.begun
        and state.verdict is None
        and state.suspending_since is None
        and not state.evaluations.pausing
        and seat.live
        and seat.assignment is None
        and not seat.evaluating
        and not state.has_contributed(seat.member.rank)
    )


def void(state: State, seat: Seat, *, tell: bool, why: str = "") -> None:
    """What the member holds is no longer its own: it left (`why`) or was sent away. Its tickets come back."""
    release_reserved(state, seat)
    assignment = seat.assignment
    if assignment is None:
        return
    seat.assignment = None
    seat.dropped += 1
    seat.last_outcome = Outcome.DROPPED.value
    if tell:
        if not assignment.requeued:
            state.tickets.give_back(assignment.ticket)
    elif not state.tickets.lost_with(assignment.ticket, requeued=assignment.requeued):
        state.record(left_out_line(state, assignment.ticket, why))
    state.reopen = True
    if tell:
        state.emit(
            TellOutcome(
                seat.member,
                assignment.iteration,
                assignment.ticket,
                Outcome.DROPPED,
                reason=Reason.NOT_LIVE,
            )
        )
    state.record(gradient_line(state, seat, assignment, Outcome.DROPPED, reason=Reason.NOT_LIVE))


def requeue_late(state: State) -> None:
    """The running iteration has its N: whoever still computes for it will be dropped.

    Its mini-batch need not wait for that: at the end of the data nobody would have anything to do meanwhile.
    """
    if state.is_async or not state.tickets.requeues:
        return
    for seat in state.computing():
        if seat.assignment is not None and not seat.assignment.requeued:
            state.tickets.dropped(seat.assignment.ticket, seat.member.rank)
            seat.assignment = seat.assignment._replace(requeued=True)


def release_reserved(state: State, seat: Seat) -> None:
    """The member will not compute what was reserved for it."""
    if seat.reserved is not None:
        state.tickets.give_back(seat.reserved)
        seat.reserved = None
        state.reopen = True


def _take(state: State, seat: Seat) -> int | None:
    """The member's reserved ticket, or a new one; at the end of the data also one reserved for another."""
    if seat.reserved is not None:
        ticket, seat.reserved = seat.reserved, None
        return ticket
    end = seat.ends_at
    found = state.tickets.take(seat.member.rank, end)
    if found is not None:
        return found
    for other in state.roster.seats.values():
        if other.reserved is not None and (end is None or other.reserved < end):
            state.tickets.give_back(other.reserved)
            other.reserved = None
    return state.tickets.take(seat.member.rank, end)
