"""Handles what workers report about a stream: its states, its end, and that they are catching up with it."""

from collections.abc import Collection
from copy import copy
from itertools import chain
from typing import Final

from backupsync import reasons
from backupsync.protocol.wire.messages import DataShard, Ending, StreamStart
from backupsync.protocol.wire.stream_start import is_other_order, overlap
from backupsync_aggregator.round import events
from backupsync_aggregator.round.features.states import StreamPosition, StreamsState
from backupsync_aggregator.round.features.streams import data_shard_reports
from backupsync_aggregator.round.features.streams.stream_states import SHARED, SavedState, SavedStream
from backupsync_aggregator.round.job.termination import on_wrong_data
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.trace_lines import warn_once
from backupsync_aggregator.round.workers.worker_state import Assignment, WorkerState

_NO_STATE: Final = "the stream has no saved state"
_ORDER_REMEDY: Final = (
    "give every shuffle a fixed seed, sort lists of files, and filter a Hugging Face stream at random only "
    "after its shuffle(); or give each worker its own part with a method shard(rank, total), which may "
    "return self if the stream samples at random"
)
_DATA_SHARD_REMEDY: Final = (
    "let shard(rank, total) divide the data by its arguments, and shuffle before that only with a generator "
    "that has its own seed; if the stream samples at random, return self"
)


def on_state(state: State, event: events.StreamStateTaken) -> None:
    """Store a stream's `state_dict` that a worker has sent, for workers that join later and checkpoints."""
    if state.roster.get(event.member) is None:
        return
    if event.is_data_shard:
        data_shard_reports.on_state(state, event)
    else:
        state.streams.shared.add(SavedState(event.first, event.data), _first_unfinished(state))


def on_start(state: State, event: events.StreamStarted) -> None:
    """Record the hashes of a stream's first examples, and compare them with those of another worker."""
    starts = state.streams.starts
    data_shards = state.streams.data_shards
    if event.data_shard is not None and (
        data_shards is None or event.data_shard.total != data_shards.positions.total
    ):
        return
    starts.add(SHARED if event.data_shard is None else event.data_shard.index, event.digests, event.seeds)
    if event.extent == "growing" or not starts.is_comparable:
        return
    other = starts.latest
    starts.latest = event
    if other is None:
        return
    if event.data_shard is None:
        _compare_orders(state, other, event)
    elif data_shards is not None and data_shards.obstacle != "samples":
        _compare_data_shards(state, other, event)


def _compare_orders(state: State, first: events.StreamStarted, second: events.StreamStarted) -> None:
    # Without `epochs`, workers that each draw files at random cannot be told from this, and are correct.
    if state.spec.training.epochs is None or first.member.rank == second.member.rank:
        return
    if is_other_order(first.digests, second.digests, are_whole=first.extent == second.extent == "whole"):
        fact = (
            f"workers {first.member.rank} and {second.member.rank} read the stream's examples in different "
            "orders, so an epoch would repeat some and leave out others"
        )
        on_wrong_data(state, events.WrongData(fact, _ORDER_REMEDY))


def _compare_data_shards(state: State, first: events.StreamStarted, second: events.StreamStarted) -> None:
    if first.data_shard is None or second.data_shard is None or first.data_shard == second.data_shard:
        return
    shared = overlap(first.digests, second.digests)
    fact = f"data shards {first.data_shard.index} and {second.data_shard.index} have"
    if shared == "most" and state.spec.training.epochs is not None:
        fact += " the same examples, so an epoch would train on them several times"
        on_wrong_data(state, events.WrongData(fact, _DATA_SHARD_REMEDY))
    elif shared != "none":
        fact += " examples in common, so some are repeated, and others may never be used"
        warn_once(state, reasons.DATA_DIFFERS, fact, f"unless they repeat on purpose, {_DATA_SHARD_REMEDY}")


def unchecked_start(state: State, rank: int) -> StreamStart | None:
    """Return the checkpoint's hashes of the stream, or of the data shard `rank`, unless they were checked."""
    unchecked = state.streams.starts.unchecked
    saved = state.origin.stream
    if SHARED in unchecked:
        return StreamStart(
            unchecked[SHARED], has_state=saved.shared is not None, seeds=saved.seeds.get(SHARED, b"")
        )
    if not saved.total or rank not in unchecked:
        return None
    has_state = saved.shards[rank].state is not None
    return StreamStart(
        unchecked[rank], DataShard(rank, saved.total), has_state=has_state, seeds=saved.seeds.get(rank, b"")
    )


def note_checked(state: State, event: events.MemberReady) -> bool:
    """Note that a worker has compared its stream with the checkpoint's; return whether it has changed."""
    if event.stream_changed is None:
        return False
    key = SHARED if event.mobility is None else event.member.rank
    was_unchecked = state.streams.starts.unchecked.pop(key, None) is not None
    return was_unchecked and event.stream_changed


def forget_stream(state: State) -> None:
    """Forget all that the checkpoint says about a stream, because the job has other data now."""
    state.streams = StreamsState(SavedStream())


def _first_unfinished(state: State) -> int:
    """Return the lowest mini-batch index that may still be assigned, even after the job resumes."""
    given_up = chain.from_iterable(state.current.given_up)
    return min((state.tickets.next, *state.unfinished_tickets(), *given_up))


def saved(state: State, unfinished: Collection[int]) -> SavedStream:
    """Return a stream's states and positions for a checkpoint, which has these `unfinished` tickets."""
    data_shards = state.streams.data_shards
    starts = copy(state.streams.starts.digests)
    seeds = dict(state.streams.starts.seeds)
    if data_shards is None:
        return SavedStream(state.streams.shared.before(_first_unfinished(state)), starts=starts, seeds=seeds)
    progress = data_shards.positions.saved(unfinished)
    return SavedStream(None, progress, len(progress), data_shards.is_exact, data_shards.passes, starts, seeds)


def position_loss(state: State) -> str:
    """Return why a new worker could not continue exactly where its predecessor is in the data, or ""."""
    if not state.dataset_reported:
        is_script = state.spec.program.entrypoint is None
        return "the script reads its own data" if is_script and state.iteration else ""
    if not state.batching.streamed:
        return ""
    data_shards = state.streams.data_shards
    if data_shards is None:
        return "" if state.streams.shared.before(_first_unfinished(state)) else _NO_STATE
    positions = data_shards.positions
    unfinished = (positions.progress[index] for index in positions.unfinished())
    if any(progress.position and not progress.states.before(progress.position) for progress in unfinished):
        return _NO_STATE
    if not data_shards.is_exact:
        return "the state of a data shard is not known to restore its examples exactly"
    return ""


def start_for(state: State, worker: WorkerState, assignment: Assignment) -> bytes | None:
    """Return the state from which a worker that has just joined should continue a shared stream."""
    if not state.batching.streamed or worker.has_computed or assignment.data_shards:
        return None
    shared = state.streams.shared.before(_first_unfinished(state))
    return None if shared is None else shared.data


def on_commit(state: State, worker: WorkerState, assignment: Assignment) -> None:
    """Note that a worker could read its mini-batch of a shared stream, and whether another could not."""
    if not _is_shared(state) or assignment.unusual_share is not None:
        return
    furthest = state.streams.furthest_read
    if furthest is None or assignment.ticket > furthest.ticket:
        state.streams.furthest_read = StreamPosition(assignment.ticket, worker.member.rank)
        _compare_lengths(state)


def note_ending(state: State, ending: Ending) -> None:
    """Note whether the stream, or a data shard, that has ended in a worker can begin again."""
    if ending == "no-restart":
        state.streams.cannot_restart = True
    elif ending == "pass" and state.streams.data_shards is not None:
        state.streams.data_shards.has_next_pass = True


def on_exhausted(state: State, worker: WorkerState, assignment: Assignment) -> None:
    """Note that a shared stream has ended before a worker's mini-batch, and whether another read further."""
    if not _is_shared(state):
        return
    earliest = state.streams.earliest_end
    if earliest is None or assignment.ticket < earliest.ticket:
        state.streams.earliest_end = StreamPosition(assignment.ticket, worker.member.rank)
        _compare_lengths(state)


def _is_shared(state: State) -> bool:
    """Whether all workers read the same stream, so that a mini-batch exists for all of them or for none."""
    streams = state.streams
    return state.batching.streamed and streams.data_shards is None and not streams.has_reported_data_shard


def _compare_lengths(state: State) -> None:
    read = state.streams.furthest_read
    end = state.streams.earliest_end
    if read is None or end is None or read.ticket < end.ticket:
        return
    fact = (
        f"the stream has ended before mini-batch {end.ticket} in worker {end.rank}, but worker {read.rank} "
        f"has read mini-batch {read.ticket}, so examples may be missed"
    )
    remedy = (
        "give every worker the same files, and let a failed read raise an error instead of ending the stream"
    )
    if state.streams.starts.digests:  # it begins alike in all workers, so it is not random
        state.wrong_data = events.WrongData(fact, remedy)
        state.needs_check = True
    else:
        remedy += "; no action is needed if the stream's length is random on purpose"
        warn_once(state, reasons.DATA_DIFFERS, fact, remedy)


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
