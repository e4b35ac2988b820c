"""Handles what workers report about a stream: its states, and that they are catching up with it."""

from itertools import chain

from backupsync_aggregator.round import events
from backupsync_aggregator.round.features.streams.stream_states import SavedState, StreamStart
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.workers.worker_state import WorkerState


def on_state(state: State, event: events.StreamStateTaken) -> None:
    """Keep a state for later workers and for checkpoints."""
    if state.roster.get(event.member) is None:
        return
    saved = SavedState(event.first, event.data)
    if event.is_shard:
        state.streams.states.add_shard(event.member.rank, saved)
    else:
        state.streams.states.add_shared(saved, first_unfinished(state))


def on_shard_read(state: State, event: events.ShardRead) -> None:
    """Note a worker's position in its shard."""
    if state.roster.get(event.member) is not None:
        state.streams.states.note_read(event.member.rank, event.ticket, event.position)


def first_unfinished(state: State) -> int:
    """Return the lowest ticket that this aggregator, or one that resumes from it, may still assign."""
    given_up = chain.from_iterable(state.current.given_up)
    return min((state.tickets.next, *state.unfinished_tickets(), *given_up))


def start_for(state: State, worker: WorkerState) -> StreamStart | None:
    """Return where a worker continues the stream, until it has computed a gradient since it joined."""
    if not state.batching.streamed or worker.has_computed:
        return None
    return state.streams.states.start_of(worker.member.rank, first_unfinished(state))


def on_catching_up(state: State, event: events.CatchingUp) -> None:
    """Note how far a worker has read on the way to its ticket."""
    worker = state.roster.get(event.member)
    if worker is None or worker.assignment is None:
        return
    if event.member not in state.streams.catching_up:
        # This also keeps the step from counting as a wait for data.
        detail = f"the worker reads its stream from mini-batch {event.position} up to {event.target}"
        state.note_member(worker, "catching-up", detail)
        state.needs_check = True
    state.streams.catching_up[event.member] = (event.position, event.target)


def end_catching_up(state: State, member: events.MemberId) -> None:
    """Note that a worker has answered its ticket, or has left."""
    if state.streams.catching_up.pop(member, None) is not None:
        state.needs_check = True
        state.needs_assignment = True


def note_applied(state: State) -> None:
    """Advance the shards whose gradients are in the current iteration's update."""
    applied = ((part.member.rank, part.ticket) for part in state.current.contributions)
    state.streams.states.note_applied(applied)
