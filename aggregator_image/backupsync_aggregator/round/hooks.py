"""The moments at which the algorithm calls the optional features, and the order in which it calls them.

A feature does nothing in a job that does not use it. The events that only one feature handles go to it
directly, from `state_machine.py`.
"""

from backupsync.protocol.wire.messages import Commit
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.round.features import adaptive_wait
from backupsync_aggregator.round.features.balancing import batch_sizes, small_batches
from backupsync_aggregator.round.features.evaluation import evaluation_scheduler, evaluator_choice
from backupsync_aggregator.round.features.redistribution import redistribution
from backupsync_aggregator.round.features.streams import data_shard_reports, data_shards, streams
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.workers.worker_state import Assignment, WorkerState


def before_offers(state: State) -> None:
    """Start an evaluation on an idle worker if one is due, before idle workers are given mini-batches."""
    evaluation_scheduler.start_if_due(state)


def allow_start(state: State, worker: WorkerState) -> bool:
    """Whether the features let an idle worker start a mini-batch now."""
    return not adaptive_wait.is_too_late_to_start(state) and data_shards.leaves_room(state, worker)


def on_commit(
    state: State, worker: WorkerState, assignment: Assignment, commit: Commit, *, late: bool
) -> None:
    """A gradient has arrived, accepted or not. `late` says that it is too old for the update."""
    adaptive_wait.note_answer(state, worker, assignment)
    batch_sizes.measure(state, worker, assignment, commit, late=late)
    evaluator_choice.note_step(worker, commit, late=late)
    data_shard_reports.on_commit(state, worker, assignment, commit)
    streams.on_commit(state, worker, assignment)


def on_accept(state: State, worker: WorkerState, assignment: Assignment) -> None:
    """A worker's gradient has become part of the update."""
    if assignment.share is not None:
        redistribution.on_accepted(state, worker, assignment.share)
    if assignment.unusual_share is None:
        small_batches.on_accepted(state, assignment.ticket)


def after_update(state: State) -> None:
    """An update is complete. Call this before `state.current` is replaced."""
    data_shards.note_update(state)
    evaluator_choice.note_update(state)
    adaptive_wait.note_late_workers(state)  # first, as it must see whether the iteration was redistributed
    redistribution.close_global_batch(state)


def before_iteration(state: State) -> None:
    """Let the features prepare an iteration."""
    batch_sizes.rebalance(state)
    data_shards.before_iteration(state)
    evaluation_scheduler.request_if_due(state)


def before_suspension(state: State) -> None:
    """Before the job is suspended, request any evaluation that is due, so that it runs after the resume."""
    evaluation_scheduler.request_if_due(state)


def on_worker_left(state: State, worker: WorkerState) -> None:
    """A worker was lost or dismissed. Call this before its mini-batch is released."""
    streams.end_catching_up(state, worker.member)
    data_shard_reports.forget(state, worker)
    redistribution.forget(state, worker)


def on_tick(state: State, silent: frozenset[MemberId]) -> None:
    """Tell the optional features that time has passed, and which workers have missed their heartbeats."""
    adaptive_wait.note_silent(state, silent)
    redistribution.note_silent(state, silent)
