"""Hands out the mini-batches of data shards as tickets, each only to the rank that can read it."""

from collections import Counter
from collections.abc import Collection, Iterable
from itertools import islice

from backupsync.protocol.wire.messages import DataShard, DataShardBatch, DataShardReads
from backupsync.trace import HANDOVER_EVENT
from backupsync_aggregator.round.features.states import DataShardsState
from backupsync_aggregator.round.features.streams.data_shard_positions import DataShardPositions
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.workers.worker_state import Assignment, WorkerState


def take_tickets(state: State, ranks: Collection[int], count: int, held: Iterable[int] = ()) -> list[int]:
    """Hand out up to `count` tickets from the data shards of these ranks.

    The ranks get equally many, counting the tickets in `held`, which they already have. A rank with several
    data shards reads the one that has been trained on least.
    """
    data_shards = state.streams.data_shards
    assert data_shards is not None
    positions = data_shards.positions
    rank_of = data_shards.handovers.rank_of
    load = Counter(reader_of(state, ticket) for ticket in held)
    readable = [index for index, rank in enumerate(rank_of) if rank in ranks]
    tickets: list[int] = []
    while len(tickets) < count:
        requeued = set(state.tickets.returned)
        numbers = {index: positions.available(index, requeued) for index in readable}
        choices = [
            (load[rank_of[index]], _handed_out(positions, index, requeued), index, number)
            for index, number in numbers.items()
            if number is not None
        ]
        if not choices:
            break
        *_, index, number = min(choices)
        unbound = min(requeued - positions.batch_of.keys(), default=state.tickets.next)
        ticket = state.tickets.take_exactly(positions.progress[index].tickets.get(number, unbound))
        positions.bind(ticket, index, number)
        load[rank_of[index]] += 1
        tickets.append(ticket)
    return tickets


def _handed_out(positions: DataShardPositions, index: int, requeued: Collection[int] = ()) -> int:
    """Count the mini-batches of data shard `index` that were trained on or are assigned to a worker."""
    progress = positions.progress[index]
    return progress.trained + sum(ticket not in requeued for ticket in progress.tickets.values())


def next_ticket(state: State, worker: WorkerState) -> int | None:
    """Hand out the next mini-batch of the worker's data shards; return its index, or None if none is left."""
    state.release_reserved(worker)  # a ticket that it has asked to repeat
    return next(iter(take_tickets(state, (worker.member.rank,), 1)), None)


def reader_of(state: State, ticket: int) -> int | None:
    """Return the rank that reads the ticket's data shard, or None if the ticket is not bound yet."""
    data_shards = state.streams.data_shards
    assert data_shards is not None
    batch = data_shards.positions.batch_of.get(ticket)
    return None if batch is None else data_shards.handovers.rank_of[batch.shard.index]


def has_data(state: State, rank: int | None = None) -> bool:
    """Whether a mini-batch is left in the data shards that `rank` reads, or in any if it is None."""
    data_shards = state.streams.data_shards
    assert data_shards is not None
    requeued = set(state.tickets.returned)
    indices = (
        range(data_shards.positions.total) if rank is None else data_shards.handovers.data_shards_of(rank)
    )
    return any(data_shards.positions.available(index, requeued) is not None for index in indices)


def describe_reads(state: State, worker: WorkerState, assignment: Assignment) -> DataShardReads | None:
    """Return what a worker must read of a sharded stream, and trace any data shard that it takes over."""
    data_shards = state.streams.data_shards
    if data_shards is None:
        return None
    positions = data_shards.positions
    batches = {ticket: positions.batch_of[ticket] for ticket in assignment.tickets}
    own = data_shards.handovers.data_shards_of(worker.member.rank)
    held = tuple(DataShard(index, positions.total) for index in own)
    opened = data_shards.opened.get(worker.member, set()).intersection(held)
    data_shards.opened[worker.member] = opened
    states: dict[int, bytes] = {}
    for ticket, (data_shard, number) in batches.items():
        _record_handover(state, data_shards, worker, data_shard.index)
        saved = positions.progress[data_shard.index].states.before(number)
        has_state_already = any(batches[other].shard == data_shard for other in states)
        if saved is not None and data_shard not in opened and not has_state_already:
            states[ticket] = saved.data
    return DataShardReads(
        batches=batches,
        following=_following(positions, own, state.read_ahead),
        held=held,
        states=states,
        trial=None if states else _trial_state(data_shards, batches[assignment.ticket]),
        passes=data_shards.passes if state.spec.training.epochs is None else None,
    )


def _following(positions: DataShardPositions, indices: list[int], count: int) -> tuple[DataShardBatch, ...]:
    choices = sorted(
        (_handed_out(positions, index) + earlier, index, number)
        for index in indices
        for earlier, number in enumerate(islice(positions.progress[index].new_numbers(), count))
    )
    return tuple(
        DataShardBatch(DataShard(index, positions.total), number) for _, index, number in choices[:count]
    )


def _trial_state(data_shards: DataShardsState, batch: DataShardBatch) -> bytes | None:
    if data_shards.trial_index != batch.shard.index:
        return None
    saved = data_shards.positions.progress[batch.shard.index].states.before(batch.number)
    return None if saved is None else saved.data


def _record_handover(state: State, data_shards: DataShardsState, worker: WorkerState, index: int) -> None:
    rank = worker.member.rank
    previous = data_shards.last_readers.get(index, index)
    data_shards.last_readers[index] = rank
    if previous != rank:
        data_shards.unconfirmed.add((rank, index))
        state.note_member(worker, HANDOVER_EVENT, f"it continues data shard {index} of worker {previous}")
