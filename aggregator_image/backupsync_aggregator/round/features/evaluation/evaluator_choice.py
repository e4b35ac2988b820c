"""Chooses the worker that evaluates.

While a fast worker evaluates, a slow one is needed for the N gradients, and sets the job's pace. So a worker
whose gradients keep coming late evaluates, if it is expected to finish in time. Otherwise the workers take
turns. If the whole job waits for the result, a fast worker evaluates.
"""

import math
from collections.abc import Sequence
from typing import Final

from backupsync.protocol.wire.messages import Commit
from backupsync_aggregator.round.state import State
from backupsync_aggregator.round.workers.worker_state import WorkerState

_TIMED_STEPS: Final = 2
"""How many of a worker's latest steps show its speed. A single one may have stalled."""
_SLOW_RATIO: Final = 1.5
"""A worker is slow if its timed steps took at least this many times as long per example as those of the
fastest worker. Smaller differences are common between mini-batches, and cost an evaluation little."""
_UNUSED_UPDATES: Final = 3
"""The job is not waiting for a worker if this many updates in a row had no gradient from it. Fewer may be due
to costly mini-batches."""
_MAX_STEP_ITERATIONS: Final = 4
"""An evaluation waits for a late worker's step only if that began at most this many iterations ago, because
the worker may hang. A worker that is more than this many times slower than the fastest one is also not
preferred until the duration of an evaluation is known."""
_DEADLINE_MARGIN: Final = 1.5
"""How many times its expected duration must fit into an evaluation's deadline. A machine may slow an
evaluation more than a training step."""


def note_step(worker: WorkerState, commit: Commit, *, late: bool) -> None:
    """Record the speed of a step that the worker has computed to its end."""
    seconds = commit.timing.compute + commit.timing.data
    if commit.examples > 0 and 0 < seconds < math.inf:
        pace = worker.pace
        pace.seconds_per_example = (*pace.seconds_per_example, seconds / commit.examples)[-_TIMED_STEPS:]
        pace.was_late = late


def note_update(state: State) -> None:
    """Record how long the iteration took, and whose gradients its update did without."""
    evaluations = state.evaluations
    seconds = state.now - state.current.began
    evaluations.iteration_seconds = (*evaluations.iteration_seconds, seconds)[-_UNUSED_UPDATES:]
    for worker in state.roster.live_workers():
        if worker.member in state.current.arrivals:
            worker.pace.unused_updates = 0
        elif not worker.evaluating:
            worker.pace.unused_updates += 1


def note_result(state: State, worker: WorkerState, seconds: float) -> None:
    """Record how long a successful evaluation took, from which those of other workers are estimated."""
    worker.pace.has_missed_deadline = False
    if worker.pace.seconds_per_example:
        state.evaluations.cost_in_examples = seconds / min(worker.pace.seconds_per_example)


def choose(state: State) -> WorkerState | None:
    """Return the idle worker that should run the due evaluation, or None if it should not start yet."""
    evaluations = state.evaluations
    unresponsive = state.redistribution.unresponsive
    idle = [worker for worker in state.roster.waiting.values() if worker.member not in unresponsive]
    if not idle:
        return None
    choice = _Choice(state)
    if evaluations.pausing or state.conclusion is not None:
        return min(idle, key=choice.order_if_all_wait)
    live = [worker for worker in state.roster.live_workers() if worker.member not in unresponsive]
    unneeded = [worker for worker in live if choice.is_unneeded(worker) and choice.finishes_in_time(worker)]
    if idle_unneeded := [worker for worker in unneeded if worker.member in state.roster.waiting]:
        return max(idle_unneeded, key=lambda worker: min(worker.pace.seconds_per_example))
    if any(map(choice.is_worth_waiting_for, unneeded)):
        return None
    return choice.next_in_turn(idle, live)


class _Choice:
    def __init__(self, state: State) -> None:
        self._state = state
        self._evaluations = state.evaluations
        self._deadline_seconds = state.spec.training.evaluation.deadline_seconds
        timed = (worker.pace.seconds_per_example for worker in state.roster.live_workers())
        self._fastest_pace = min((max(paces) for paces in timed if paces), default=math.inf)
        self._replacements = {
            member.rank: member.attempt for member in state.desire.members if member.candidate
        }

    def order_if_all_wait(self, worker: WorkerState) -> tuple[int, ...]:
        """Return a sort key that puts fast workers first.

        In a pause, the lowest rank is next, so that state kept by `evaluate` behaves as in plain PyTorch.
        """
        turn = 0 if self._evaluations.pausing else worker.last_evaluation
        return worker.candidate, self._is_replaced(worker), self._is_slow(worker), turn, worker.member.rank

    def next_in_turn(self, idle: Sequence[WorkerState], live: Sequence[WorkerState]) -> WorkerState | None:
        """Return the idle worker that evaluated least recently.

        In the iteration in which the evaluation became due, return None if it is a busy worker's turn.
        """
        worker = min(idle, key=lambda worker: (self._turn(worker), worker.member.rank))
        is_urgent = self._state.iteration > self._evaluations.requested_in
        return worker if is_urgent or self._turn(worker) <= min(map(self._turn, live)) else None

    def is_unneeded(self, worker: WorkerState) -> bool:
        """Whether the job trains without the worker's gradients, and has timed one of its late steps."""
        is_late = worker.pace.was_late and worker.pace.unused_updates >= _UNUSED_UPDATES
        return is_late and not self._state.is_async and not self._is_replaced(worker)

    def finishes_in_time(self, worker: WorkerState) -> bool:
        """Whether the worker is expected to meet the deadline, and to finish before the next evaluation."""
        if self._evaluations.tries or self._may_miss_deadline(worker):  # a lost evaluation is already late
            return False
        iterations = self._iterations_until_next()
        seconds = self._expected_seconds(worker)
        if seconds is not None:
            return seconds <= iterations * min(self._evaluations.iteration_seconds)
        is_fast_enough = max(worker.pace.seconds_per_example) <= _MAX_STEP_ITERATIONS * self._fastest_pace
        return is_fast_enough and iterations > 0 and self._deadline_seconds is None

    def is_worth_waiting_for(self, worker: WorkerState) -> bool:
        """Whether a worker that is not idle will be so soon, and before the deadline has passed."""
        since = self._evaluations.requested_in
        if worker.assignment is not None:
            since = min(since, worker.assignment.iteration)
        if self._state.iteration - since >= _MAX_STEP_ITERATIONS:
            return False
        longest_wait = _MAX_STEP_ITERATIONS * max(self._evaluations.iteration_seconds)
        return self._deadline_seconds is None or _DEADLINE_MARGIN * longest_wait <= self._deadline_seconds

    def _turn(self, worker: WorkerState) -> tuple[int, ...]:
        may_fail = self._is_replaced(worker) or self._may_miss_deadline(worker)
        return worker.candidate, may_fail, worker.last_evaluation

    def _is_replaced(self, worker: WorkerState) -> bool:
        """Whether the worker's replacement is on its way, and would end its evaluation by taking over."""
        return self._replacements.get(worker.member.rank, 0) > worker.member.attempt

    def _is_slow(self, worker: WorkerState) -> bool:
        return min(worker.pace.seconds_per_example, default=0.0) >= _SLOW_RATIO * self._fastest_pace

    def _may_miss_deadline(self, worker: WorkerState) -> bool:
        if self._deadline_seconds is None:
            return False
        if worker.pace.has_missed_deadline:
            return True
        seconds = self._expected_seconds(worker)
        if seconds is None:
            return self._is_slow(worker)
        return _DEADLINE_MARGIN * seconds > self._deadline_seconds

    def _expected_seconds(self, worker: WorkerState) -> float | None:
        examples = self._evaluations.cost_in_examples
        if examples is None or not worker.pace.seconds_per_example:
            return None
        return examples * max(worker.pace.seconds_per_example)

    def _iterations_until_next(self) -> float:
        state = self._state
        training = state.spec.training
        intervals = [training.evaluation.every_iterations or math.inf]
        if training.evaluation.every_epochs and state.tickets.per_epoch:
            intervals.append(
                training.evaluation.every_epochs * state.tickets.per_epoch / state.quorum.nominal
            )
        next_due = min(self._evaluations.requested_in + min(intervals), training.iterations or math.inf)
        return next_due - state.iteration
