"""`belowQuorum.policy: Redistribute`: the live workers compute all N mini-batches of an update.

Once an iteration cannot get N gradients from different ranks, its tickets move into a `GlobalBatch`. The
examples that are still missing are divided among the workers that respond, and again whenever one of those
is lost. The iteration is complete when every example is in an accepted gradient. `share_failures.py` handles
a share that yields no gradient.
"""

from collections.abc import Sequence
from typing import Final

from backupsync import reasons
from backupsync.batch_ranges import MAX_BATCH_SIZE, BatchRange
from backupsync.formatting import format_count
from backupsync_aggregator.round import shares
from backupsync_aggregator.round.data_position import examples_of, join_ranges, slice_ranges
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.round.global_batch import Division, GlobalBatch
from backupsync_aggregator.round.job_length import warn_once
from backupsync_aggregator.round.shares import Batch, Piece, Pieces, Share
from backupsync_aggregator.round.sized_tickets import SizedTickets
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.worker_state import Assignment, WorkerState

FALSE_ALARM_SECONDS: Final = 600.0
"""For this long after a silent worker has answered again, its silence is ignored until it times out. A
program whose steps block the heartbeats would otherwise have its work duplicated in every iteration."""

_OLDER_IMAGE: Final = (
    "a worker runs an older version of BackupSync",
    "use the aggregator's version of BackupSync in the workers' image",
)
_OWN_LOADER: Final = (
    "the script reads its own data, so the job cannot choose a worker's examples",
    "pass the dataset to attach(), and read it with session.batch()",
)


# When the policy applies


def obstacle(state: State) -> tuple[str, str] | None:
    """Return why a job with the policy cannot use it, and the remedy."""
    if not state.spec.aggregation.redistributes:
        return None
    if not all(worker.takes_shares for worker in state.roster.live_workers()):
        return _OLDER_IMAGE
    return _OWN_LOADER if state.position_checked and not state.dataset_reported else None


def update_quorum(state: State) -> None:
    """Let the job train with fewer than N workers, unless it cannot, or still waits for them to start."""
    aggregation = state.spec.aggregation
    if not aggregation.redistributes:
        return
    wait_seconds = aggregation.below_quorum.deadline_seconds
    if state.origin.epoch > 1:  # the workers are running already, and only have to reconnect
        wait_seconds = min(wait_seconds, aggregation.wire.timeout_seconds)
    has_waited = state.begun or state.now - state.created_at >= wait_seconds
    problem = obstacle(state)
    state.quorum.redistributes = has_waited and problem is None
    if problem is not None and has_waited and state.present() < state.quorum.required:
        cause, remedy = problem
        fact = f"the job waits for its missing workers despite the policy Redistribute, because {cause}"
        warn_once(state, reasons.NOT_REDISTRIBUTED, fact, remedy)


def describe(state: State) -> str:
    """Say how many workers are missing, and what that costs."""
    quorum = state.quorum
    live = state.roster.live
    total = quorum.workers + quorum.backups
    factor = quorum.workers / live
    if _division(state) < Division.ANY_SIZE:
        factor = -(-quorum.workers // live)
    return (
        f"{total - live} of {total} workers {'is' if total - live == 1 else 'are'} missing, so the "
        f"{quorum.workers} mini-batches of each update are computed by {format_count(live, 'worker')}, which "
        f"takes about {factor:.3g} times as long"
    )


def note_silent(state: State, silent: frozenset[MemberId]) -> None:
    """Stop counting on the workers that have missed two heartbeats, and count on the others again."""
    if not state.spec.aggregation.redistributes:
        return
    for member in state.unresponsive - silent:
        note_message(state, member)
    for member in silent - state.unresponsive:
        worker = state.roster.get(member)
        if worker is not None and state.now >= worker.silence_ignored_until:
            state.unresponsive.add(member)
            replan_without(state, worker)


def note_message(state: State, member: MemberId) -> None:
    """Note that a worker responds."""
    if member in state.unresponsive:
        state.unresponsive.remove(member)
        state.roster.workers[member].silence_ignored_until = state.now + FALSE_ALARM_SECONDS
        state.needs_assignment = True


def replan_without(state: State, worker: WorkerState) -> None:
    """Divide the work of a silent or lost worker among the others."""
    batch = state.global_batch
    if batch is None:
        return
    state.needs_assignment = True
    if worker.member in batch.planned or state.share_of(worker) is not None or batch.single_pieces:
        batch.needs_plan = True


def check(state: State) -> None:
    """Begin to redistribute if the iteration cannot complete otherwise, and replace skipped mini-batches."""
    if state.global_batch is None and _lacks_workers(state):
        _begin(state)
    batch = state.global_batch
    if batch is None:
        return
    _return_unreachable_tickets(state, batch)
    for ticket in _take_tickets(state, state.quorum.goal - len(batch.lengths)):
        batch.add(_whole(state, ticket))
    if not batch.lengths and not state.contributions:  # the data has ended
        state.global_batch = None
    state.needs_assignment = True


def _lacks_workers(state: State) -> bool:
    quorum = state.quorum
    knows_data = state.position_checked
    if not (state.begun and quorum.redistributes and knows_data) or state.roster.live < quorum.needed:
        return False
    expected = state.reachable() + state.present() - state.roster.live
    if state.unresponsive:
        responding = {worker.member.rank for worker in _responding(state)}
        silent_ranks = {member.rank for member in state.unresponsive}
        expected -= len(silent_ranks - responding - state.accepted_ranks.keys())
    return expected < quorum.goal


def _responding(state: State) -> list[WorkerState]:
    return [worker for worker in state.roster.live_workers() if worker.member not in state.unresponsive]


def _begin(state: State) -> None:
    """Take over the tickets that are accepted or being computed, and return the reserved ones."""
    batch = GlobalBatch(_division(state))
    state.global_batch = batch
    for contribution in state.contributions:
        whole = _whole(state, contribution.ticket)
        batch.add(whole)
        batch.accept([whole])
    state.unrecorded = [
        accepted._replace(assignment=_as_share(state, accepted.assignment)) for accepted in state.unrecorded
    ]
    for worker in sorted(state.computing(), key=lambda worker: worker.member in state.unresponsive):
        assert worker.assignment is not None
        if len(batch.lengths) < state.quorum.goal:
            batch.add(_whole(state, worker.assignment.ticket))
            worker.assignment = _as_share(state, worker.assignment)
    for worker in state.roster.workers.values():
        state.release_reserved(worker)


def _as_share(state: State, assignment: Assignment) -> Assignment:
    return assignment._replace(share=_single_share(state, _whole(state, assignment.ticket)), requeued=True)


def _division(state: State) -> Division:
    """Return how finely the job's mini-batches may be divided."""
    full_size = state.spec.training.batch_size
    allows_smaller = not isinstance(state.tickets, SizedTickets) or state.tickets.divides
    has_ranges = state.batching.length is not None and full_size <= MAX_BATCH_SIZE
    if allows_smaller and has_ranges and _smallest_batch(state) <= _half(full_size):
        return state.program_limits.division
    return min(state.program_limits.division, Division.WHOLE_MINI_BATCHES)


def _smallest_batch(state: State) -> int:
    training = state.spec.training
    return training.min_batch_size or _half(training.batch_size)


def _half(size: int) -> int:
    return -(-size // 2)


# The update's tickets


def _whole(state: State, ticket: int) -> Piece:
    batching = state.batching
    if batching.length is None:
        return Piece.whole(ticket, batching.range_of(ticket).size)
    length = sum(stop - start for start, stop in examples_of(ticket, batching, state.remainder))
    return Piece.whole(ticket, max(1, length))  # a range that was cut for a longer dataset may be empty


def _data_end(state: State) -> int | None:
    """Return the lowest ticket for which no live worker has data, if there is one."""
    if not state.exhausted_seen:
        return None
    ends = [worker.ends_at for worker in state.roster.live_workers()]
    return None if None in ends else max((end for end in ends if end is not None), default=None)


def _take_tickets(state: State, count: int) -> list[int]:
    tickets: list[int] = []
    end = _data_end(state)
    while len(tickets) < count and (ticket := state.tickets.take_lowest(end)) is not None:
        tickets.append(ticket)
    return tickets


def _return_unreachable_tickets(state: State, batch: GlobalBatch) -> None:
    end = _data_end(state)
    if end is None:
        return
    for ticket in {piece.ticket for piece in batch.open_pieces(()) if piece.ticket >= end}:
        batch.remove(ticket)
        state.tickets.give_back(ticket)


# Who computes what


def next_share(state: State, worker: WorkerState) -> Share | None:
    """Return the share that an idle worker computes now, if there is one."""
    batch = state.global_batch
    assert batch is not None
    if worker.member in state.unresponsive or state.roster.live < state.quorum.fewest:
        return None
    if batch.needs_plan:
        _plan(state, batch)
    share = batch.planned.pop(worker.member, None) or _take_single_piece(state, batch, worker)
    if share is None and _takes_any_share(worker):
        share = _take_from_busy_worker(state, batch)
    if share is not None:
        batch.replaced.discard(worker.member)
    return share


def _takes_any_share(worker: WorkerState) -> bool:
    return worker.takes_shares and not (worker.exhausted or worker.evaluating)


def _plan(state: State, batch: GlobalBatch) -> None:
    """Divide the examples that nobody is computing."""
    workers = list(filter(_takes_any_share, _responding(state)))
    batch.replaced |= state.unresponsive
    pieces = _open_pieces(state, batch)
    while not workers and not all(piece.is_whole for piece in pieces):  # the others take only whole ones
        for piece in pieces:
            batch.compute_whole(piece.ticket)
        pieces = _open_pieces(state, batch)
    accumulates = bool(workers) and batch.division > Division.ONE_MINI_BATCH
    batch.single_pieces = []
    to_divide: list[Piece] = []
    for piece in pieces:
        is_single = not accumulates or piece.ticket in batch.suspects or piece.ticket in batch.undivided
        (batch.single_pieces if is_single else to_divide).append(piece)
    batch.planned = _divide(state, batch.division, to_divide, workers)
    if batch.next_batches is None:
        batch.next_batches = _predict_next_batches(state, batch.division, workers) if accumulates else {}
    batch.needs_plan = False
    state.needs_assignment = True


def _open_pieces(state: State, batch: GlobalBatch) -> list[Piece]:
    workers = (worker for worker in state.computing() if worker.member not in batch.replaced)
    return batch.open_pieces(filter(None, map(state.share_of, workers)))


def _divide(
    state: State, division: Division, pieces: Sequence[Piece], workers: Sequence[WorkerState]
) -> dict[MemberId, Share]:
    """Give each worker a share. If there is too little for all, idle and fast workers come first."""
    if not pieces:
        return {}
    step = state.spec.batch_sizes.step
    smallest = step * -(-_smallest_batch(state) // step)
    count = len(pieces)
    if division is Division.ANY_SIZE:
        count = max(1, shares.count_examples(pieces) // smallest)
    chosen = sorted(workers, key=lambda worker: (worker.assignment is not None, -_speed(worker)))[:count]
    chosen.sort(key=lambda worker: worker.member)
    speeds = list(map(_speed, chosen))
    if division is Division.ANY_SIZE:
        full_size = state.spec.training.batch_size
        divided = shares.divide_examples(pieces, speeds, step, smallest)
        batches = [shares.cut_into_batches(share, full_size, step) for share in divided]
    else:
        divided = shares.divide_pieces(pieces, speeds)
        batches = [[(piece,) for piece in share] for share in divided]
    return {
        worker.member: Share(own_pieces, tuple(_batch(state, batch) for batch in own_batches))
        for worker, own_pieces, own_batches in zip(chosen, divided, batches, strict=True)
    }


def _speed(worker: WorkerState) -> float:
    """Return a worker's speed over that of the fastest, which is measured only with `minBatchSize`."""
    model = worker.speed.model
    return 1.0 if model is None else 1 / model.slowdown


def _single_share(state: State, piece: Piece) -> Share:
    return Share((piece,), (_batch(state, (piece,)),))


def _batch(state: State, pieces: Pieces) -> Batch:
    first = pieces[0]
    if len(pieces) == 1 and first.is_whole:
        return Batch(first.ticket, first.size, state.ranges_of(first.ticket).get(first.ticket, ()), True)
    batching = state.batching
    size = shares.count_examples(pieces)
    start = batching.range_of(first.ticket).start + first.start
    ranges = join_ranges(
        part
        for piece in pieces
        for part in slice_ranges(
            examples_of(piece.ticket, batching, state.remainder), piece.start, piece.size
        )
    )
    return Batch(BatchRange(start, size).ticket(batching.batch_size), size, ranges, False)


def _predict_next_batches(
    state: State, division: Division, workers: Sequence[WorkerState]
) -> dict[MemberId, Batch]:
    """Divide the next update's mini-batches in the same way, so that loader processes can prefetch."""
    if not state.spec.training.loader.workers:
        return {}
    tickets = _take_tickets(state, state.quorum.goal)
    for ticket in tickets:
        state.tickets.give_back(ticket)
    planned = _divide(state, division, [_whole(state, ticket) for ticket in tickets], workers)
    return {member: share.batches[0] for member, share in planned.items()}


def _take_single_piece(state: State, batch: GlobalBatch, worker: WorkerState) -> Share | None:
    """Take the first piece that suits the worker. Other ranks try one first that it could not read."""
    for piece in batch.single_pieces:
        if not _can_compute(worker, piece):
            continue
        if not state.tickets.has_tried(piece.ticket, worker.member.rank) or all(
            state.tickets.has_tried(piece.ticket, other.member.rank)
            for other in _responding(state)
            if _can_compute(other, piece)
        ):
            batch.single_pieces.remove(piece)
            return _single_share(state, piece)
    return None


def _can_compute(worker: WorkerState, piece: Piece) -> bool:
    has_data = worker.ends_at is None or piece.ticket < worker.ends_at
    return has_data and not worker.evaluating and (worker.takes_shares or piece.is_whole)


def _take_from_busy_worker(state: State, batch: GlobalBatch) -> Share | None:
    """Take a share that would otherwise wait for another gradient of this iteration, or for an evaluation."""
    for member in batch.planned:
        worker = state.roster.workers[member]
        if state.share_of(worker) is not None or worker.evaluating:
            return batch.planned.pop(member)
    return None


# Progress


def on_accepted(state: State, worker: WorkerState, share: Share) -> None:
    """Note the examples of an accepted gradient, and that the program can compute such a share."""
    batch = state.global_batch
    assert batch is not None
    batch.accept(share.pieces)
    limits = state.program_limits
    limits.working_sizes.update(part.size for part in share.batches)
    limits.has_accumulated = limits.has_accumulated or len(share.batches) > 1
    if worker.member in batch.replaced:  # the other gradients with its examples will be dropped
        batch.needs_plan = True
        state.needs_assignment = True


def can_complete_without_assignments(state: State, batch: GlobalBatch) -> bool:
    """Whether the workers are already computing all examples that are missing."""
    return not batch.open_pieces(filter(None, map(state.share_of, state.computing())))
