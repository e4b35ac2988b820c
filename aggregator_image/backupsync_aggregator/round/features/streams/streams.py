"""Handles what workers report about a stream: its states, and that they are catching up with it."""

from itertools import chain

from backupsync_aggregator.round import events
from backupsync_aggregator.round.data.tickets import GivenUp
from backupsync_aggregator.round.features.streams import shard_reports, shard_tickets
from backupsync_aggregator.round.features.streams.stream_states import SavedState, SavedStream, StreamStart
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.workers.worker_state import Assignment, WorkerState


def on_state(state: State, event: events.StreamStateTaken) -> None:
    """Store a stream's `state_dict` that a worker has sent, for workers that join later and checkpoints."""
    if state.roster.get(event.member) is None:
        return
    if event.is_shard:
        shard_reports.on_state(state, event)
    else:
        state.streams.shared.add(SavedState(event.first, event.data), _first_unfinished(state))


def _first_unfinished(state: State) -> int:
    """Return the lowest mini-batch index that may still be assigned, even after the job resumes."""
    given_up = chain.from_iterable(state.current.given_up)
    return min((state.tickets.next, *state.unfinished_tickets(), *given_up))


def saved(state: State, given_up: GivenUp) -> SavedStream:
    """Return the states and positions of a streamed dataset for a checkpoint.

    `given_up` has the mini-batches that were left out since the last update, which a resumed job tries again.
    """
    shards = state.streams.shards
    if shards is None:
        return SavedStream(state.streams.shared.before(_first_unfinished(state)))
    unfinished = {*state.unfinished_tickets(), *chain.from_iterable(given_up)}
    return SavedStream(None, shards.positions.saved(unfinished), shards.positions.total, shards.is_exact)


def start_for(state: State, worker: WorkerState, assignment: Assignment) -> StreamStart | None:
    """Return the saved state from which a newly joined worker should continue a streamed dataset.

    Return None if there is no such state, or the worker has already sent a gradient since it joined.
    """
    if not state.batching.streamed or worker.has_computed:
        return None
    if assignment.data_shards:
        return shard_tickets.start_for_older_worker(state, assignment)
    shared = state.streams.shared.before(_first_unfinished(state))
    return None if shared is None else StreamStart(shared.data)


def on_catching_up(state: State, event: events.CatchingUp) -> None:
    """Note how far a worker has skipped ahead in a streamed dataset towards its assigned mini-batch."""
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
    """Note that a worker no longer skips ahead in a streamed dataset: its step has ended, or it left."""
    if state.streams.catching_up.pop(member, None) is not None:
        state.needs_check = True
        state.needs_assignment = True
