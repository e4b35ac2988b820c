"""An error in a mini-batch that `minBatchSize` has made smaller names the field, and does not recur."""

import random

import pytest
from message_facts import mentions

from backupsync.protocol.wire.messages import SHORT_BATCH
from backupsync.trace import LeftOut
from backupsync_aggregator.round import events

from ...data.test_resuming import Resumable

ROWS = 1600
TRAINING = {"epochs": 1, "batchSize": 16, "minBatchSize": 4, "accumulate": 4}
ERROR = "ValueError: Expected more than 1 value per channel"


class Failing(Resumable):
    """A job whose workers fail in the mini-batches that `fails` selects."""

    def __init__(self, fails, how, training=TRAINING, stopped=None, **settings):
        self.fails, self.how, self.failures = fails, how, 0
        super().__init__(ROWS, training, stopped, **settings)

    def finish_step(self, who):
        if not self.fails(self.examples_of(who)):
            super().finish_step(who)
            return
        self.failures += 1
        assignment = self.assignments[who]
        if self.how in ("unreadable", "short"):
            error = SHORT_BATCH if self.how == "short" else ERROR
            self.on(events.BatchAbandoned(who, assignment.iteration, assignment.ticket, unreadable=error))
            self.ready(who)
        else:
            self.on(events.MemberLeft(who, f"disconnected: {ERROR}" if self.how == "raises" else "timed out"))
            self.enter(who)


def is_small(examples):
    return len(examples) < 16


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("backups", [0, 1])
@pytest.mark.parametrize(("how", "most"), [("raises", 1), ("dies", 2), ("unreadable", 2)])
def test_the_job_goes_back_to_full_batches_and_leaves_no_example_out(how, most, backups, seed):
    job = Failing(is_small, how, backups=backups, adaptiveWait=bool(backups)).train(seed=seed)
    assert 1 <= job.failures <= most + backups
    assert (job.round.reason, job.emitted.lines(LeftOut)) == ("Completed", [])
    assert set(job.seen) == set(range(ROWS))
    assert len(job.seen) < 1.15 * ROWS
    assert mentions(job.warnings["SmallBatchFailed"], "training.minBatchSize = 4", "of 16 examples")


def first_example_of_a_small_batch():
    return next(batch for batch in Resumable(ROWS, TRAINING).train().batches if is_small(batch))[0]


@pytest.mark.parametrize("how", ["raises", "unreadable"])
def test_a_broken_example_is_left_out_and_balancing_continues(how):
    broken = first_example_of_a_small_batch()
    job = Failing(lambda examples: broken in examples, how).train()
    assert len(job.emitted.lines(LeftOut)) == 1
    assert ROWS - 16 <= len(set(job.seen)) < ROWS
    assert any(map(is_small, job.batches[-30:]))
    assert ("SmallBatchFailed" in job.warnings) == (how == "raises")


@pytest.mark.parametrize("how", ["dies", "unreadable"])
def test_one_preemption_or_read_error_in_a_small_batch_changes_nothing(how):
    once = iter([True])
    job = Failing(lambda examples: is_small(examples) and next(once, False), how).train()
    assert (job.failures, job.warnings, sorted(job.seen)) == (1, {}, list(range(ROWS)))


def test_preemptions_at_a_size_that_has_worked_change_nothing():
    draw = random.Random(1)
    job = Failing(lambda examples: False, "dies").train(30)
    job.fails = lambda examples: is_small(examples) and draw.random() < 0.1
    job.train()
    assert job.failures > 2
    assert (job.warnings, sorted(job.seen)) == ({}, list(range(ROWS)))


@pytest.mark.parametrize("how", ["raises", "short"])
def test_a_short_last_batch_that_a_resume_has_caused_is_filled_after_an_error(how):
    first = Resumable(ROWS, {"epochs": 1, "batchSize": 2}).train(3)
    second = Failing(is_small, how, {"epochs": 1, "batchSize": 16}, first).train()
    assert second.failures == 1
    assert {*first.seen, *second.seen} == set(range(ROWS))


def test_a_short_last_batch_that_a_worker_has_blamed_is_tried_once_in_each_epoch():
    job = Failing(lambda examples: len(examples) < 48, "short", {"epochs": 3, "batchSize": 48}).train()
    assert (job.failures, job.round.reason, len(job.seen)) == (3, "Completed", 3 * 33 * 48)
    assert list(job.warnings) == ["ShortBatchLeftOut"]


@pytest.mark.parametrize("updates", [5, 17, 25])
def test_a_job_resumed_with_drop_last_has_only_full_batches(updates):
    training = {"epochs": 3, "batchSize": 48}
    first = Failing(lambda examples: len(examples) < 48, "short", training).train(updates)
    second = Failing(first.fails, "short", training | {"loader": {"dropLast": True}}, first).train()
    assert (second.failures, second.round.examples) == (0, 3 * 33 * 48)
