"""Takes what workers report about their data shards: their states, their ends and whether they can move."""

from backupsync.protocol.wire.messages import Commit, DataShard, DataShardBatch
from backupsync.trace import INEXACT_HANDOVER_EVENT
from backupsync_aggregator.round import events
from backupsync_aggregator.round.features.states import DataShardsState
from backupsync_aggregator.round.features.streams.data_shards import create_state, reassign
from backupsync_aggregator.round.features.streams.stream_states import ESTIMATED_POSITIONS, SavedState
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.trace_lines import warn_once
from backupsync_aggregator.round.workers.worker_state import Assignment, WorkerState


def _ensure_data_shards(state: State) -> DataShardsState:
    return state.streams.data_shards or create_state(state)


def on_ready(state: State, worker: WorkerState, event: events.MemberReady) -> None:
    """Note whether a worker's stream has data shards, and whether it can take over another's."""
    if event.mobility is None:
        return
    state.needs_check = state.needs_check or not state.streams.has_reported_data_shard
    state.streams.has_reported_data_shard = True
    data_shards = _ensure_data_shards(state)
    own = None if event.mobility == "movable" else event.mobility
    if worker.member not in data_shards.obstacles or data_shards.obstacles[worker.member] != own:
        data_shards.obstacles[worker.member] = own
        _warn_if_estimated(state, data_shards)
        reassign(state)
        state.needs_check = True


def _warn_if_estimated(state: State, data_shards: DataShardsState) -> None:
    """Warn if the job resumed without its data shards' positions, as when a stream has gained `shard()`."""
    if not state.origin.stream.shards and data_shards.positions.total > 1 and state.finished_at_start:
        warn_once(state, ESTIMATED_POSITIONS.reason, ESTIMATED_POSITIONS.fact, ESTIMATED_POSITIONS.remedy)


def on_state(state: State, event: events.StreamStateTaken) -> None:
    """Store a data shard's `state_dict`, if the worker that sent it is the one that now reads it."""
    data_shards = _ensure_data_shards(state)
    data_shard = event.data_shard or DataShard(event.member.rank, data_shards.positions.total)
    if _is_reader(data_shards, event.member.rank, data_shard):
        progress = data_shards.positions.progress[data_shard.index]
        progress.states.add(SavedState(event.first, event.data), progress.position)


def _is_reader(data_shards: DataShardsState, rank: int, data_shard: DataShard) -> bool:
    total = data_shards.positions.total
    return (
        data_shard.total == total
        and data_shard.index < total
        and data_shards.handovers.rank_of[data_shard.index] == rank
    )


def on_batch_read(state: State, event: events.DataShardBatchRead) -> None:
    """Record the mini-batch that a worker has chosen from its data shard, and correct the position."""
    worker = state.roster.get(event.member)
    if worker is None:
        return
    data_shards = _ensure_data_shards(state)
    if worker.assignment is None:
        return
    assignment = worker.assignment
    index = event.member.rank
    positions = data_shards.positions
    if assignment.ticket != event.ticket or assignment.requeued or index >= positions.total:
        return
    batch = DataShardBatch(DataShard(index, positions.total), max(0, event.position - 1))
    if positions.batch_of.get(event.ticket) != batch:
        positions.continue_at(index, batch.number)
        positions.bind(event.ticket, index, batch.number)
        worker.assignment = assignment._replace(data_shards=(batch,))


def on_restored(state: State, event: events.DataShardRestored) -> None:
    """Note whether a restore was exact, and record an inexact handover in the trace."""
    worker = state.roster.get(event.member)
    data_shards = state.streams.data_shards
    if worker is None or data_shards is None:
        return
    data_shards.is_exact = event.is_exact and data_shards.is_exact is not False
    data_shards.trial_index = None
    was_handed_over = (event.member.rank, event.data_shard.index) in data_shards.unconfirmed
    data_shards.unconfirmed.discard((event.member.rank, event.data_shard.index))
    if was_handed_over and not event.is_exact:
        detail = f"the state of data shard {event.data_shard.index} has left something out"
        state.note_member(worker, INEXACT_HANDOVER_EVENT, detail)


def on_commit(state: State, worker: WorkerState, assignment: Assignment, commit: Commit) -> None:
    """Note that a worker has the data shards of its gradient open, even if that gradient is late."""
    data_shards = state.streams.data_shards
    if data_shards is None:
        return
    for data_shard, _ in assignment.data_shards:
        if _is_reader(data_shards, worker.member.rank, data_shard):
            data_shards.opened.setdefault(worker.member, set()).add(data_shard)
            data_shards.handovers.note_position_found(data_shard.index, assignment.since + commit.timing.data)


def on_exhausted(state: State, worker: WorkerState, assignment: Assignment) -> None:
    """Record where a data shard ends, after its worker has found no data for the assigned mini-batch."""
    data_shards = state.streams.data_shards
    assert data_shards is not None
    ((data_shard, number),) = assignment.data_shards
    is_current = (data_shards.positions.batch_of.get(assignment.ticket),) == assignment.data_shards
    if is_current and _is_reader(data_shards, worker.member.rank, data_shard):
        data_shards.positions.end_at(data_shard.index, number)
    state.exhausted_seen = True
    state.needs_check = True
    state.note_member(worker, "exhausted", f"data shard {data_shard.index} ends before mini-batch {number}")


def forget(state: State, worker: WorkerState) -> None:
    """Forget a leaving worker's open data shards and obstacle, in which its next process may differ."""
    if (data_shards := state.streams.data_shards) is not None:
        data_shards.opened.pop(worker.member, None)
        data_shards.obstacles.pop(worker.member, None)
