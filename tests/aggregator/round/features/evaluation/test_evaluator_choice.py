"""An evaluation goes to a worker that the job is not waiting for, or to a fast one if all wait for it."""

import heapq
import math
from collections.abc import Callable
from itertools import count

import pytest

from backupsync.protocol.wire.messages import Timing
from backupsync.trace import Evaluation, Iteration
from backupsync_aggregator.round import events
from backupsync_aggregator.round.effects import AbortEvaluation, AssignTicket, Evaluate, NotifyStale

from ...round_dsl import Job

SLOW = 3


class TimedJob:
    """Runs a round in virtual time. A step takes a second, times its machine's slowdown."""

    def __init__(
        self,
        slowdowns=None,
        *,
        backups=1,
        evaluation_steps=4.0,
        every=24,
        deadline=None,
        iterations=120,
        batches_per_epoch=25_000,
        training=None,
        **how,
    ) -> None:
        self.slowdowns = dict.fromkeys(range(4), 1.0) | ({SLOW: 2.36} if slowdowns is None else slowdowns)
        self.evaluation_seconds: Callable[[int], float] = lambda rank: evaluation_steps * self.slowdowns[rank]
        evaluation = {"everyIterations": every, "deadlineSeconds": deadline}
        training = {"iterations": iterations, "evaluation": evaluation} | (training or {})
        self.job = Job(4 - backups, backups, training=training, **how)
        self.job.on(events.DataLength(batches_per_epoch))
        self.job.start()
        self._queue = []
        self._order = count()
        self._work = {}
        self._seen_effects = 0

    def run(self, until=math.inf) -> "TimedJob":
        job = self.job
        while job.round.iteration < until and job.round.phase not in ("Succeeded", "Failed"):
            self._react()
            at, _, work, finish = heapq.heappop(self._queue)
            while job.now + 0.5 < at and len(job.emitted.effects) == self._seen_effects:
                job.tick(0.5)
            if len(job.emitted.effects) > self._seen_effects:
                heapq.heappush(self._queue, (at, next(self._order), work, finish))
            elif self._work.get(work.member) is work:
                job.now = at
                del self._work[work.member]
                finish(work)
                job.ready(work.member)
        return self

    def _react(self) -> None:
        for effect in self.job.emitted.effects[self._seen_effects :]:
            match effect:
                case AssignTicket():
                    self._later(effect, self._step_seconds(effect), self._commit)
                case Evaluate():
                    self._later(effect, self.evaluation_seconds(effect.member.rank), self._answer)
                case NotifyStale() if math.isfinite(self.slowdowns[effect.member.rank]):
                    work = self._work.get(effect.member)
                    if isinstance(work, AssignTicket) and not work.to_the_end:
                        self._later(work, 0.01, lambda work: self.job.abandon(work.member))
                case AbortEvaluation():
                    self._later(effect, 0.01, lambda _: None)
        self._seen_effects = len(self.job.emitted.effects)

    def _later(self, work, seconds: float, finish) -> None:
        self._work[work.member] = work
        heapq.heappush(self._queue, (self.job.now + seconds, next(self._order), work, finish))

    def _examples(self, work: AssignTicket) -> int:
        tickets = self.job.round._state.tickets
        return tickets.size_of(work.ticket) if self.job.spec.training.min_batch_size else 4

    def _step_seconds(self, work: AssignTicket) -> float:
        return self.slowdowns[work.member.rank] * self._examples(work) / self.job.spec.training.batch_size

    def _commit(self, work: AssignTicket) -> None:
        timing = Timing(compute=self._step_seconds(work))
        self.job.commit(work.member, examples=self._examples(work), timing=timing)

    def _answer(self, work: Evaluate) -> None:
        seconds = self.evaluation_seconds(work.member.rank)
        self.job.on(events.EvaluationDone(work.member, work.iteration, {"loss": 1.0}, seconds, None))

    @property
    def evaluations(self) -> list[Evaluation]:
        return self.job.emitted.lines(Evaluation)

    @property
    def ranks(self) -> list[int]:
        return [evaluation.rank for evaluation in self.evaluations]

    @property
    def errors(self) -> list[int]:
        """The ranks whose evaluations had no result."""
        return [evaluation.rank for evaluation in self.evaluations if evaluation.error]


@pytest.mark.parametrize("adaptive_wait", [False, True])
def test_the_slow_worker_evaluates_so_that_no_update_waits_for_it(adaptive_wait):
    timed = TimedJob(aggregation={"adaptiveWait": adaptive_wait}).run()
    assert timed.ranks[:-1] == [SLOW] * 4
    assert [evaluation.iteration // 4 for evaluation in timed.evaluations] == [6, 12, 18, 24, 30]
    assert max(update.seconds for update in timed.job.emitted.lines(Iteration)) == pytest.approx(1)


@pytest.mark.parametrize(("unused_updates", "evaluator"), [(2, 0), (3, 2)])
def test_a_worker_is_preferred_after_three_updates_without_it(unused_updates, evaluator):
    job = Job(2, 1, training={"evaluation": {"everyIterations": unused_updates}}).start()
    job.push(0, 1)
    job.commit(2)
    for _ in range(unused_updates - 1):
        job.after(1).push(0, 1)
    job.ready(2)
    assert job.emitted.evaluating == [evaluator]


@pytest.mark.parametrize(("seconds", "evaluator"), [(0.14, 0), (0.16, 1)])
def test_the_final_evaluation_goes_to_a_fast_worker(seconds, evaluator):
    job = Job(3, training={"iterations": 2}).start()
    for _ in range(2):
        job.push(0, timing=Timing(compute=seconds))
        job.push(1, 2)
    assert job.emitted.evaluating == [evaluator]


@pytest.mark.parametrize(("seconds", "evaluator"), [([0.2, 0.2], 1), ([0.1, 0.9], 0)])
def test_without_backups_a_pause_passes_over_a_slow_worker_but_not_one_that_stalled(seconds, evaluator):
    job = Job(3, training={"evaluation": {"everyIterations": 2}}).start()
    for compute in seconds:
        job.push(0, timing=Timing(compute=compute))
        job.push(1, 2)
    assert job.emitted.evaluating == [evaluator]


def test_a_worker_that_keeps_up_only_with_smaller_batches_counts_as_slow():
    training = {"batchSize": 8, "minBatchSize": 2}
    timed = TimedJob({0: 2.0}, backups=0, training=training, dataset_length=100_000).run()
    assert timed.job.round._state.tickets.sizes[0] == 4
    assert len(timed.ranks) == 5
    assert 0 not in timed.ranks


@pytest.mark.parametrize(("deadline", "slow_evaluations"), [(8, 0), (14, 0), (14.5, 3)])
def test_with_a_deadline_the_slow_worker_evaluates_once_it_is_known_to_have_time(deadline, slow_evaluations):
    timed = TimedJob(deadline=deadline).run()
    assert (len(timed.ranks), timed.errors) == (5, [])
    assert timed.ranks[0] != SLOW
    assert timed.ranks.count(SLOW) == slow_evaluations


def test_a_worker_that_has_missed_the_deadline_unexpectedly_gets_no_second_try():
    timed = TimedJob(deadline=15)
    timed.evaluation_seconds = lambda rank: 20 if rank == SLOW else 4
    assert timed.run().errors == [SLOW]


def test_a_short_deadline_does_not_pass_while_the_evaluation_waits_for_the_slow_worker():
    timed = TimedJob({SLOW: 3.9}, evaluation_steps=0.1, deadline=1.9, every=10).run()
    assert (len(timed.ranks), timed.errors) == (12, [])


@pytest.mark.parametrize(
    "interval",
    [{"every": 12}, {"training": {"evaluation": {"everyEpochs": 1}}, "batches_per_epoch": 12 * 3}],
    ids=["iterations", "epochs"],
)
def test_a_worker_that_would_not_finish_before_the_next_evaluation_only_takes_its_turn(interval):
    ranks = TimedJob(evaluation_steps=8, **interval).run().ranks
    assert ranks[0] == SLOW, "its time is not known yet"
    assert set(ranks[1:4]) == {0, 1, 2}


def test_the_slow_worker_does_not_delay_the_end_of_training():
    ranks = TimedJob(iterations=52).run().ranks
    assert ranks[0] == SLOW
    assert SLOW not in ranks[1:]


@pytest.mark.parametrize(("slowdown", "is_first"), [(3.9, True), (4.1, False)])
def test_a_very_slow_worker_does_not_get_an_evaluation_of_unknown_length(slowdown, is_first):
    assert (TimedJob({SLOW: slowdown}).run(48).ranks[0] == SLOW) == is_first


def test_a_slow_worker_that_hangs_delays_only_one_evaluation_by_a_few_iterations():
    timed = TimedJob().run(22)
    timed.slowdowns[SLOW] = math.inf
    iterations = [evaluation.iteration for evaluation in timed.run().evaluations]
    assert 25 < iterations[0] <= 28
    assert [iteration // 2 for iteration in iterations[1:]] == [24, 36, 48, 60]


def test_a_lost_evaluation_is_not_repeated_by_the_worker_that_lost_it():
    job = Job(2, 1, training={"evaluation": {"everyIterations": 3}}).start()
    job.push(0, 1)
    job.commit(2)
    job.after(1).push(0, 1)
    job.after(1).push(0, 1)
    job.ready(2)
    job.join(2)  # it has reconnected
    job.push(0, 1)
    job.ready(2)
    assert job.emitted.evaluating == [2, 0]


def test_a_worker_is_not_preferred_before_one_of_its_late_steps_is_timed():
    job = Job(2, 1, training={"evaluation": {"everyIterations": 4}}).start()
    job.push(2, 1)
    job.abandon(0)
    job.ready(0)
    for _ in range(3):
        job.after(1).push(0, 1)
    assert job.emitted.evaluating == [0]


def test_in_mode_async_the_workers_take_turns_as_no_update_waits_for_any():
    aggregation = {"maxStaleness": 0}
    job = Job(
        2, mode="Async", aggregation=aggregation, training={"evaluation": {"everyIterations": 3}}
    ).start()
    job.push(0)
    job.commit(1)
    job.after(1).push(0)
    job.after(1).push(0)
    assert job.emitted.evaluating == [0]


def test_a_worker_whose_replacement_is_on_its_way_does_not_evaluate():
    timed = TimedJob().run(20)
    timed.job.scale(3, 1, candidates=[(SLOW, 2)])
    assert len(timed.run().ranks) == 5
    assert SLOW not in timed.ranks
