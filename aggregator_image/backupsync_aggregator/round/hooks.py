"""The moments at which the algorithm calls the optional features, and the order in which it calls them.

A feature does nothing in a job that does not use it. The events that only one feature handles go to it
directly, from `state_machine.py`.
"""

from backupsync.wire.messages import Commit
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.round.features import adaptive_wait, chief
from backupsync_aggregator.round.features.balancing import batch_sizes, small_batches
from backupsync_aggregator.round.features.evaluation import evaluation_scheduler
from backupsync_aggregator.round.features.redistribution import redistribution
from backupsync_aggregator.round.features.streams import data_shards, shard_reports, streams
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.workers.worker_state import Assignment, WorkerState


def before_offers(state: State) -> None:
    """Let a due evaluation take an idle worker, before the idle workers get tickets."""
    if evaluation_scheduler.may_start(state):
        evaluation_scheduler.start(state)


def allow_start(state: State, worker: WorkerState) -> bool:
    """Whether no feature keeps an idle worker from computing."""
    return chief.needs_another_rank(state, worker) and not adaptive_wait.is_too_late_to_start(state)


def on_commit(
    state: State, worker: WorkerState, assignment: Assignment, commit: Commit, *, late: bool
) -> None:
    """Time a gradient that has arrived during training, whatever its outcome."""
    adaptive_wait.note_answer(state, worker, assignment)
    batch_sizes.measure(state, worker, assignment, commit, late=late)
    shard_reports.on_commit(state, worker, assignment, commit)


def on_accept(state: State, worker: WorkerState, assignment: Assignment) -> None:
    """Note the examples and the batch size of a gradient that has become part of the update."""
    if assignment.share is not None:
        redistribution.on_accepted(state, worker, assignment.share)
    if assignment.unusual_share is None:
        small_batches.on_accepted(state, assignment.ticket)


def after_update(state: State, loss: float | None) -> None:
    """Tell the features of an update with this mean loss, while `state.current` still describes it."""
    chief.await_step(state, loss)
    data_shards.note_update(state)
    adaptive_wait.note_late_workers(state)  # first, as it must see whether the iteration was redistributed
    redistribution.close_global_batch(state)


def before_iteration(state: State) -> None:
    """Choose the batch sizes and the data shards' readers, and request an evaluation if one is due."""
    batch_sizes.rebalance(state)
    data_shards.before_iteration(state)
    evaluation_scheduler.request_if_due(state)


def before_suspension(state: State) -> None:
    """Request an evaluation that the last update has made due, so that the resumed job runs it."""
    evaluation_scheduler.request_if_due(state)


def on_worker_left(state: State, worker: WorkerState) -> None:
    """Tell the features that a worker was lost or dismissed, while it still has its assignment."""
    streams.end_catching_up(state, worker.member)
    shard_reports.forget(state, worker)
    redistribution.forget(state, worker)


def on_tick(state: State, silent: frozenset[MemberId]) -> None:
    """Tell the features that time has passed, and which workers have missed their heartbeats."""
    adaptive_wait.note_silent(state, silent)
    redistribution.note_silent(state, silent)
