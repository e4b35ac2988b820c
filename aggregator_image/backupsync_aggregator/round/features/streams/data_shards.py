"""Keeps a stream's data shards in step with the round's workers, and waits for those that fall behind.

`data_shard_handovers.py` decides who reads which data shard, and `data_shard_positions.py` tracks how far
each has come. `data_shard_tickets.py` hands out their mini-batches, and `data_shard_reports.py` takes what
workers say about them.
"""

from collections import Counter
from typing import Final

from backupsync import reasons
from backupsync.protocol.wire.messages import Mobility
from backupsync.runtime.formatting import format_count
from backupsync.spec import StragglerMode
from backupsync_aggregator.round.effects import tickets_in
from backupsync_aggregator.round.features.states import DataShardsState
from backupsync_aggregator.round.features.streams.data_shard_handovers import (
    DataShardHandovers,
    Policy,
    Trained,
    awaited_data_shards,
    is_far_behind,
)
from backupsync_aggregator.round.features.streams.data_shard_positions import DataShardPositions
from backupsync_aggregator.round.features.streams.data_shard_tickets import has_data
from backupsync_aggregator.round.job.termination import end
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.trace_lines import warn_once, warning_line
from backupsync_aggregator.round.workers.worker_state import WorkerState

_NEW_OBJECT: Final = "let shard(rank, total) return a new object with state_dict() and load_state_dict()"
_OBSTACLES: Final[dict[Mobility, tuple[str, str]]] = {
    "no-state": ("the stream's data shards have no state", _NEW_OBJECT),
    "unusable-state": (
        "the state of the stream's data shards cannot be used",
        f"correct what the warning {reasons.STREAM_READ_AGAIN} names",
    ),
    "not-independent": ("a worker's data shard is the stream itself, so it cannot open another", _NEW_OBJECT),
    "not-copyable": (
        "the stream cannot be copied or sent to a loader process, so a worker cannot open another data shard",
        "keep open files and connections out of the dataset, and open them in __iter__",
    ),
    "not-repeatable": (
        "shard() changes a large array or a variable of a module or class, or the script changes the stream "
        "after it has passed it, so another call could return other examples",
        "let shard(rank, total) shuffle a copy, and finish setting up the stream before you pass it",
    ),
    "other-dataset": ("the script has switched its dataset", "train on one stream"),
    "samples": ("a worker's data shard is the stream itself, so it cannot open another", _NEW_OBJECT),
}
"""The cause and the remedy of each reason why workers cannot take over each other's data shards."""
MIN_REPORTED_WAITS: Final = 20
REPORTED_WAIT_SHARE: Final = 0.25
"""The job warns once this share of the updates, and `MIN_REPORTED_WAITS`, have waited for a data shard that
cannot move. Among equal workers, chance causes far fewer waits.
"""


def create_state(state: State) -> DataShardsState:
    """Create and return the state that tracks a stream's data shards, from the checkpoint if it has any."""
    saved = state.origin.stream
    if saved.shards:
        positions = DataShardPositions.restored(saved)
    else:
        positions = DataShardPositions.estimated(_ranks(state), int(state.finished_at_start))
    data_shards = DataShardsState(positions, saved.is_exact, saved.passes)
    state.streams.data_shards = data_shards
    for worker in state.roster.workers.values():
        state.release_reserved(worker)
    state.needs_check = True
    return data_shards


def _ranks(state: State) -> int:
    return state.desire.workers + state.desire.backup_workers


def obstacle(state: State) -> tuple[str, str] | None:
    """Return the cause and the remedy if workers cannot take over each other's data shards."""
    data_shards = state.streams.data_shards
    if data_shards is None or data_shards.obstacle is None:
        return None
    # Reading a data shard again from its start is slow, but dividing the stream again would lose examples.
    if data_shards.obstacle == "unusable-state" and _ranks(state) < data_shards.positions.total:
        return None
    return _OBSTACLES[data_shards.obstacle]


def begin_next_pass(state: State) -> bool:
    """After all data shards have ended their pass, begin the next; return whether there is one."""
    data_shards = state.streams.data_shards
    if data_shards is None or not data_shards.has_next_pass or state.streams.cannot_restart:
        return False
    data_shards.passes += 1
    data_shards.has_next_pass = False
    data_shards.positions.begin_pass()
    state.exhausted_seen = False
    state.needs_check = True
    state.needs_assignment = True
    return True


# ---- Who reads which


def note_update(state: State) -> None:
    """Advance the data shards past the mini-batches that this update has applied or discarded."""
    data_shards = state.streams.data_shards
    if data_shards is None:
        return
    batch_of = data_shards.positions.batch_of
    applied = set(tickets_in(state.current.contributions))
    data_shards.handovers.note_training(_training_ranks(state), state.now)
    counts = Counter(batch_of[ticket].shard.index for ticket in applied if ticket in batch_of)
    data_shards.handovers.note_update(counts, state.now)
    data_shards.positions.note_update(applied, set(state.unfinished_tickets()))


def _training_ranks(state: State) -> set[int]:
    workers = (worker for worker in state.responding() if not worker.evaluating)
    return {worker.member.rank for worker in workers if worker.member not in state.streams.catching_up}


def before_iteration(state: State) -> None:
    """Let a faster worker take over a data shard that falls behind, or wait for it if none can."""
    data_shards = state.streams.data_shards
    if data_shards is None:
        return
    reassign(state)
    trained = _trained(data_shards)
    data_shards.behind = []
    data_shards.trial_index = None
    if obstacle(state) is not None:
        _await_those_behind(state, data_shards, trained)
        return
    policy = _policy(state, data_shards)
    exchange = None
    if data_shards.obstacle is None:
        exchange = data_shards.handovers.due_exchange(trained, policy, state.now)
    if exchange is not None and policy.is_exact is None:
        data_shards.trial_index = exchange.ahead
    elif exchange is not None:
        data_shards.handovers.exchange(exchange, state.now)
    elif _why_unbalanced(state, data_shards) is not None:
        _warn_if_far_behind(state, data_shards, data_shards.handovers.slow_data_shard(trained))
    elif policy.is_exact is None and state.spec.stragglers.mode is StragglerMode.ENFORCE:
        data_shards.trial_index = next(iter(trained), None)  # by default, a replacement needs an exact state


def _await_those_behind(state: State, data_shards: DataShardsState, trained: Trained) -> None:
    if data_shards.obstacle == "samples":  # any worker's examples are as good as another's
        return
    data_shards.behind = awaited_data_shards(trained)
    data_shards.waits += bool(data_shards.behind)
    updates = state.iteration - state.origin.iteration
    if data_shards.behind and data_shards.waits >= max(MIN_REPORTED_WAITS, REPORTED_WAIT_SHARE * updates):
        cause, remedy = obstacle(state) or ("", "")
        fact = (
            f"{data_shards.waits:,} of {updates:,} updates have waited for a slow or missing worker, most "
            f"recently worker {data_shards.behind[0]}, so that its data shard is not left behind; no other "
            f"worker can take it over, because {cause}"
        )
        warn_once(state, reasons.DATA_SHARD_BEHIND, fact, remedy)


def leaves_room(state: State, worker: WorkerState) -> bool:
    """Whether a worker's gradient would leave room in the update for the data shards that are behind."""
    data_shards = state.streams.data_shards
    if data_shards is None or not data_shards.behind or worker.member.rank in data_shards.behind:
        return True
    computing = {other.member.rank for other in state.computing()}
    awaited = {rank for rank in data_shards.behind if rank in computing or has_data(state, rank)}
    return len(awaited | computing | state.current.accepted_ranks.keys()) < state.quorum.goal


def reassign(state: State) -> None:
    """Reassign the data shards after workers have changed, or divide the stream again if need be."""
    data_shards = state.streams.data_shards
    if data_shards is None or state.conclusion is not None:
        return
    if data_shards.obstacles:
        data_shards.obstacle = next(filter(None, data_shards.obstacles.values()), None)
    can_move = obstacle(state) is None
    total = data_shards.positions.total
    must_divide = _ranks(state) > total or (_ranks(state) < total and not can_move)
    # Until a worker has reported its data shard, it is not known whether they can move.
    if must_divide and state.streams.has_reported_data_shard:
        _follow_scaling(state, data_shards, can_move=can_move)
    if not state.begun or state.conclusion is not None:
        return
    handovers = data_shards.handovers
    before = list(handovers.rank_of)
    trained = _trained(data_shards)
    live = {worker.member.rank for worker in state.roster.live_workers()}
    handovers.note_training(_training_ranks(state), state.now)
    if can_move:
        redistributes = state.quorum.redistributes and state.present() < state.quorum.required
        handovers.cover(
            trained, live, _ranks(state), _policy(state, data_shards), state.now, at_once=redistributes
        )
    else:
        handovers.return_to_own_ranks()
    state.needs_assignment = state.needs_assignment or handovers.rank_of != before
    reading = {handovers.rank_of[index] for index in trained}
    for worker in state.roster.live_workers():
        worker.ends_at = None if worker.member.rank in reading else 0
        state.exhausted_seen = state.exhausted_seen or worker.exhausted
    needed = sorted(reading) if reading.isdisjoint(live) else data_shards.behind
    _wait_for_reader(state, data_shards, next((rank for rank in needed if rank not in live), None))


def _trained(data_shards: DataShardsState) -> Trained:
    return {
        index: data_shards.positions.progress[index].trained for index in data_shards.positions.unfinished()
    }


def _policy(state: State, data_shards: DataShardsState) -> Policy:
    return Policy(data_shards.is_exact, state.spec.training.epochs is not None, state.spec.ticket_size)


def _follow_scaling(state: State, data_shards: DataShardsState, *, can_move: bool) -> None:
    """Divide the stream among a new number of workers, or fail the job if that breaks its promise."""
    before = data_shards.positions.total
    total = _ranks(state)
    has_begun = any(progress.position or progress.tickets for progress in data_shards.positions.progress)
    workers_have_old_data_shards = bool(data_shards.last_readers) or not state.origin.stream.shards
    workers_keep_data_shards = workers_have_old_data_shards and not can_move
    cause, remedy = obstacle(state) or ("each worker needs one", "")
    fact = f"the job has {total} workers and {format_count(before, 'data shard')}"
    if data_shards.obstacle == "samples" or not (has_begun or workers_keep_data_shards):
        _divide_again(state, data_shards, keeps_positions=workers_keep_data_shards)
    elif state.spec.checkpoint.changed_data == "Restart" and not workers_keep_data_shards:
        restart(state)
        fact += ", so the stream is divided again, and read from its start"
        state.record(warning_line(state, reasons.DATA_CHANGED, fact, "no action is needed"))
    elif can_move and state.spec.training.iterations is not None:
        _divide_again(state, data_shards, keeps_positions=False)
        fact += (
            ", so the stream is divided again; the new positions are estimates, and the current pass repeats "
            "some examples and loses others"
        )
        remedy = (
            "if every example matters, start a job with the most workers that it will have, and scale it down"
        )
        state.record(warning_line(state, reasons.DATA_CHANGED, fact, remedy))
    else:
        message = (
            f"{fact}, which would have to be divided again, because {cause}; that would repeat some examples "
            f"and lose others. Resume with {before} workers, including backup workers, or set "
            "spec.checkpoint.changedData to Restart to read the stream from its start"
        )
        end(state, "Failed", reasons.DATA_CHANGED, message)


def restart(state: State) -> None:
    """Divide the stream into one data shard for each rank, and read all of them from their start."""
    data_shards = state.streams.data_shards
    assert data_shards is not None
    data_shards.positions = DataShardPositions.estimated(_ranks(state), 0)
    data_shards.passes = 1
    data_shards.has_next_pass = False
    data_shards.is_exact = None
    _divide_again(state, data_shards, keeps_positions=False)


def _divide_again(state: State, data_shards: DataShardsState, *, keeps_positions: bool) -> None:
    total = _ranks(state)
    data_shards.positions.divide_again(total, keeps_positions=keeps_positions)
    data_shards.handovers = DataShardHandovers(total)
    data_shards.last_readers = {index: index for index in data_shards.last_readers if index < total}
    data_shards.trial_index = None
    data_shards.behind = []
    state.streams.starts.forget()
    state.needs_check = True
    state.needs_assignment = True


# ---- Data shards that are not trained on


def _wait_for_reader(state: State, data_shards: DataShardsState, rank: int | None) -> None:
    """Fail the job if it has waited too long for the lost worker of `rank`, whose data shard it needs."""
    if rank is None or obstacle(state) is None:
        data_shards.waiting_since = None
        return
    data_shards.missing_reader = rank
    if data_shards.waiting_since is None or state.quorum.excused:
        data_shards.waiting_since = state.now
    deadline_seconds = state.spec.aggregation.below_quorum.deadline_seconds
    is_stuck = rank in data_shards.behind or not state.current.contributions
    if state.now - data_shards.waiting_since >= deadline_seconds and is_stuck:
        waited = f"the job has waited {deadline_seconds:g} s (belowQuorum.deadlineSeconds)"
        end(state, "Failed", reasons.BELOW_QUORUM, f"{waited} {_describe_awaited(state, data_shards)}")


def describe_wait(state: State) -> str | None:
    """Return a message if the job waits for a lost worker that alone can read the remaining data."""
    data_shards = state.streams.data_shards
    if data_shards is None or data_shards.waiting_since is None:
        return None
    return f"the job waits {_describe_awaited(state, data_shards)}"


def _describe_awaited(state: State, data_shards: DataShardsState) -> str:
    index = data_shards.missing_reader
    cause, remedy = obstacle(state) or ("", "")
    return (
        f"for worker {index}, since data shard {index} is unfinished; no other worker can take it over, "
        f"because {cause}; {remedy}"
    )


def _why_unbalanced(state: State, data_shards: DataShardsState) -> tuple[str, str] | None:
    """Return the cause and the remedy if a slow worker's data shard cannot go to a faster one."""
    if data_shards.obstacle is not None:
        return _OBSTACLES[data_shards.obstacle]
    if data_shards.is_exact is False and state.spec.training.epochs is not None:
        return (
            "a handover would lose examples, such as those in a shuffle buffer, and training.epochs is set",
            "put the buffer into the data shard's state, or set training.iterations instead",
        )
    return None


def warn_at_end(state: State) -> None:
    """At the end of training, warn if one data shard was trained on much less than the others."""
    data_shards = state.streams.data_shards
    if data_shards is not None and obstacle(state) is None and (trained := _trained(data_shards)):
        _warn_if_far_behind(state, data_shards, min(trained, key=trained.__getitem__))


def _warn_if_far_behind(state: State, data_shards: DataShardsState, index: int | None) -> None:
    if index is None or not is_far_behind(_trained(data_shards), index):
        return
    counts = [progress.trained for progress in data_shards.positions.progress]
    cause, remedy = _why_unbalanced(state, data_shards) or (
        "handovers are made rarely",
        "replace the slow worker; in a longer job, the data shards even out",
    )
    fact = (
        f"by iteration {state.iteration:,}, data shard {index} of {len(counts)} had had "
        f"{counts[index] / sum(counts):.1%} of the training instead of {1 / len(counts):.1%}, as its worker "
        f"was slow or missing; no other worker took it over, because {cause}"
    )
    if state.spec.training.epochs is not None:
        fact += "; the rest of it is trained on last, in additional updates with fewer gradients"
    warn_once(state, reasons.DATA_SHARD_BEHIND, fact, remedy)
