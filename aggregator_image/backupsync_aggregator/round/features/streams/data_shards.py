"""Keeps a stream's data shards in step with the round's workers, and warns of those that are neglected.

`shard_readers.py` decides who reads which data shard, and `shard_positions.py` tracks how far each has come.
`shard_tickets.py` hands out their mini-batches, and `shard_reports.py` takes what workers say about them.
"""

from collections import Counter
from typing import Final

from backupsync import reasons
from backupsync.formatting import format_count
from backupsync.spec import StragglerMode
from backupsync.wire.messages import Mobility
from backupsync_aggregator.round.effects import tickets_in
from backupsync_aggregator.round.features.states import DataShardsState
from backupsync_aggregator.round.features.streams.shard_positions import ShardPositions
from backupsync_aggregator.round.features.streams.shard_readers import (
    Policy,
    ShardReaders,
    Trained,
    is_far_behind,
)
from backupsync_aggregator.round.job.termination import end
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.trace_lines import warn_once, warning_line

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
}
"""For each reason why workers cannot take over each other's data shards, the cause and the suggested fix as
users see them."""


def set_up(state: State) -> None:
    """Restore the positions of a sharded stream's data shards, if the job's checkpoint has any."""
    if state.origin.stream.shards:
        create(state)


def create(state: State) -> DataShardsState:
    """Create and return the state that tracks a stream's data shards, from the checkpoint if it has any."""
    saved = state.origin.stream
    if saved.shards:
        positions = ShardPositions.restored(saved)
    else:
        positions = ShardPositions.estimated(_ranks(state), int(state.finished_at_start))
    shards = DataShardsState(positions, saved.is_exact, saved.passes)
    state.streams.shards = shards
    for worker in state.roster.workers.values():
        state.release_reserved(worker)
    state.needs_check = True
    return shards


def _ranks(state: State) -> int:
    return state.desire.workers + state.desire.backup_workers


def obstacle(state: State) -> tuple[str, str] | None:
    """Return the cause and the suggested fix if workers cannot take over each other's data shards.

    A data shard is one worker's part of a streamed dataset. Return None if they can, or if the job has no
    sharded stream. An unusable `state_dict` is no obstacle while there are fewer ranks than data shards.
    """
    shards = state.streams.shards
    if shards is None or shards.obstacle is None:
        return None
    # Reading a data shard again from its start is slow, but dividing the stream again would lose examples.
    if shards.obstacle == "unusable-state" and _ranks(state) < shards.positions.total:
        return None
    return _OBSTACLES[shards.obstacle]


def begin_next_pass(state: State) -> bool:
    """After all data shards have ended their pass, begin the next; return whether there is one."""
    shards = state.streams.shards
    if shards is None or not shards.has_next_pass or state.streams.cannot_restart:
        return False
    shards.passes += 1
    shards.has_next_pass = False
    shards.positions.begin_pass()
    state.exhausted_seen = False
    state.needs_check = True
    state.needs_assignment = True
    return True


# ---- Who reads which


def note_update(state: State) -> None:
    """Advance a streamed dataset's shards past the mini-batches in the current iteration's update.

    They also move past mini-batches that were discarded and will not be computed again.
    """
    shards = state.streams.shards
    if shards is None:
        return
    batch_of = shards.positions.batch_of
    applied = set(tickets_in(state.current.contributions))
    shards.readers.note_training(_training_ranks(state), state.now)
    counts = Counter(batch_of[ticket].shard.index for ticket in applied if ticket in batch_of)
    shards.readers.note_update(counts, state.now)
    shards.positions.note_update(applied, set(state.unfinished_tickets()))


def _training_ranks(state: State) -> set[int]:
    workers = (worker for worker in state.responding() if not worker.evaluating)
    return {worker.member.rank for worker in workers if worker.member not in state.streams.catching_up}


def before_iteration(state: State) -> None:
    """Let a faster worker take over a data shard that falls behind, or warn that none can."""
    shards = state.streams.shards
    if shards is None:
        return
    check(state)
    trained = _trained(shards)
    policy = _policy(state, shards)
    exchange = shards.readers.due_exchange(trained, policy, state.now) if shards.obstacle is None else None
    shards.trial_index = None
    if exchange is not None and policy.is_exact is None:
        shards.trial_index = exchange.ahead
    elif exchange is not None:
        shards.readers.exchange(exchange, state.now)
    elif _why_unbalanced(state, shards) is not None:
        _warn_if_far_behind(state, shards, shards.readers.slow_shard(trained))
    elif policy.is_exact is None and state.spec.stragglers.mode is StragglerMode.ENFORCE:
        shards.trial_index = next(iter(trained), None)  # by default, a replacement needs an exact state


def check(state: State) -> None:
    """Reassign a sharded stream's data shards after workers have joined or left, or the job was scaled.

    If the number of data shards no longer fits the workers, the stream is divided again.
    """
    shards = state.streams.shards
    if shards is None or state.conclusion is not None:
        return
    if shards.obstacles:
        shards.obstacle = next(filter(None, shards.obstacles.values()), None)
    can_move = obstacle(state) is None
    total = shards.positions.total
    if _ranks(state) > total or (_ranks(state) < total and not can_move):
        _divide_again(state, shards, can_move=can_move)
    if not state.begun:
        return
    readers = shards.readers
    before = list(readers.rank_of)
    trained = _trained(shards)
    live = {worker.member.rank for worker in state.roster.live_workers()}
    readers.note_training(_training_ranks(state), state.now)
    if can_move:
        redistributes = state.quorum.redistributes and state.present() < state.quorum.required
        readers.cover(trained, live, _ranks(state), _policy(state, shards), state.now, at_once=redistributes)
    else:
        readers.return_to_own_ranks()
    state.needs_assignment = state.needs_assignment or readers.rank_of != before
    reading = {readers.rank_of[index] for index in trained}
    for worker in state.roster.live_workers():
        worker.ends_at = None if worker.member.rank in reading else 0
        state.exhausted_seen = state.exhausted_seen or worker.exhausted
    _wait_for_reader(state, shards, is_needed=bool(reading) and reading.isdisjoint(live))


def _trained(shards: DataShardsState) -> Trained:
    return {index: shards.positions.shards[index].trained for index in shards.positions.unfinished()}


def _policy(state: State, shards: DataShardsState) -> Policy:
    return Policy(shards.is_exact, state.spec.training.epochs is not None, state.spec.ticket_size)


def _divide_again(state: State, shards: DataShardsState, *, can_move: bool) -> None:
    """Split the stream into a new number of data shards, one for each rank, after the job was scaled.

    `can_move` says whether workers can open another data shard. If not, running workers keep the one that
    they have.
    """
    before = shards.positions.total
    total = _ranks(state)
    has_begun = any(shard.position or shard.tickets for shard in shards.positions.shards)
    workers_have_old_shards = bool(shards.last_readers) or not state.origin.stream.shards
    workers_keep_shards = workers_have_old_shards and not can_move
    shards.positions.divide_again(total, keeps_positions=workers_keep_shards)
    shards.readers = ShardReaders(total)
    shards.last_readers = {index: index for index in shards.last_readers if index < total}
    shards.trial_index = None
    state.needs_assignment = True
    if has_begun or workers_keep_shards:
        _warn_of_division(state, before, total, workers_keep_shards=workers_keep_shards)


def _warn_of_division(state: State, before: int, total: int, *, workers_keep_shards: bool) -> None:
    cause, remedy = obstacle(state) or (
        "each worker needs one",
        "if every example matters, start a job with the most workers that it will have, and scale it down",
    )
    if workers_keep_shards:
        result = "the examples of the new workers are trained on twice"
        if total < before:
            result = f"the rest of {format_count(before - total, 'data shard')} is not trained on"
        fact = (
            f"the job has {total} workers instead of {before}, and {result}; the running workers keep their "
            f"data shards, because {cause}"
        )
    else:
        fact = (
            f"the stream is divided again, into {total} data shards instead of {before}, because {cause}; "
            "their positions are estimates, so the current epoch repeats some examples and loses others"
        )
    state.record(warning_line(state, reasons.DATA_CHANGED, fact, remedy))


# ---- Data shards that are not trained on


def _wait_for_reader(state: State, shards: DataShardsState, *, is_needed: bool) -> None:
    """Fail the job if it has waited too long for a lost worker that alone can read the remaining data.

    `is_needed` means that data remains, and none of it is assigned to a live worker. The limit is
    `belowQuorum.deadlineSeconds`.
    """
    if not is_needed or obstacle(state) is None:
        shards.waiting_since = None
        return
    if shards.waiting_since is None or state.quorum.excused:
        shards.waiting_since = state.now
    deadline_seconds = state.spec.aggregation.below_quorum.deadline_seconds
    if state.now - shards.waiting_since >= deadline_seconds and not state.current.contributions:
        waited = f"the job has waited {deadline_seconds:g} s (belowQuorum.deadlineSeconds)"
        end(state, "Failed", reasons.BELOW_QUORUM, f"{waited} {_describe_awaited(state, shards)}")


def describe_wait(state: State) -> str | None:
    """Return a status message if the job waits for a lost worker that alone can read the remaining data.

    Return None if it does not wait.
    """
    shards = state.streams.shards
    if shards is None or shards.waiting_since is None:
        return None
    return f"the job waits {_describe_awaited(state, shards)}"


def _describe_awaited(state: State, shards: DataShardsState) -> str:
    index = shards.positions.unfinished()[0]
    cause, remedy = obstacle(state) or ("", "")
    return (
        f"for worker {index}, since data shard {index} is unfinished; no other worker can take it over, "
        f"because {cause}; {remedy}"
    )


def _why_unbalanced(state: State, shards: DataShardsState) -> tuple[str, str] | None:
    """Return the cause and the suggested fix if a slow worker's data shard cannot go to a faster one.

    Return None if it can.
    """
    if shards.obstacle is not None:
        return _OBSTACLES[shards.obstacle]
    if shards.is_exact is False and state.spec.training.epochs is not None:
        return (
            "a handover would lose examples, such as those in a shuffle buffer, and training.epochs is set",
            "put the buffer into the data shard's state, or set training.iterations instead",
        )
    return None


def warn_at_end(state: State) -> None:
    """At the end of training, warn if one data shard was trained on much less than the others."""
    if (shards := state.streams.shards) is not None and (trained := _trained(shards)):
        _warn_if_far_behind(state, shards, min(trained, key=trained.__getitem__))


def _warn_if_far_behind(state: State, shards: DataShardsState, index: int | None) -> None:
    if index is None or not is_far_behind(_trained(shards), index):
        return
    counts = [shard.trained for shard in shards.positions.shards]
    cause, remedy = _why_unbalanced(state, shards) or (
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
