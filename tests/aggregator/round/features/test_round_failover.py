"""A gradient that a lost shard has left incomplete counts again once its worker has resent it."""

import pytest

from backupsync_aggregator.round import Round, events
from backupsync_aggregator.round.effects import Prepare

from ..round_dsl import Job, member


def job_after_a_failover(*, resending=True):
    """Workers 0 and 1 had completed the iteration, but a part of worker 0's gradient is lost."""
    job = Job(workers=2, backups=1)
    job.round = Round(job.spec, job.origin, job.desired, job.now, prepares=True)
    job.ledger.check = lambda *_: None  # it expects an acceptance to be final
    job.start()
    job.commit(0)
    job.commit(1)
    incomplete = frozenset({member(0)})
    job.on(events.Prepared(incomplete, incomplete if resending else frozenset()))
    return job


def places_in(update):
    return [(part.member.rank, part.place) for part in update.contributions]


def test_a_resent_gradient_completes_the_iteration_and_is_counted_once():
    job = job_after_a_failover()
    assert not job.emitted.updates
    assert job.on(events.GradientResent(member(0))).all(Prepare)
    (update,) = job.on(events.Prepared()).updates
    assert places_in(update) == [(1, 0), (0, 1)]
    worker = job.round.members[member(0)]
    assert (worker.commits, worker.accepted, worker.dropped) == (1, 1, 0)


def test_a_resent_gradient_is_late_if_a_backup_has_taken_its_place():
    job = job_after_a_failover()
    job.commit(2)
    (update,) = job.on(events.Prepared()).updates
    assert places_in(update) == [(1, 0), (2, 1)]
    assert job.on(events.GradientResent(member(0))).outcomes == [(0, "late")]


def test_a_resent_gradient_that_is_not_finite_is_refused():
    job = job_after_a_failover()
    assert job.on(events.GradientResent(member(0), finite=False)).outcomes == [(0, "not-finite")]


@pytest.mark.parametrize("rank", [1, 2, 3], ids=["accepted", "computing", "unknown"])
def test_only_an_incomplete_gradient_can_be_resent(rank):
    assert job_after_a_failover().on(events.GradientResent(member(rank))).effects == []


def test_a_gradient_that_cannot_be_resent_is_dropped_and_its_ticket_requeued():
    job = job_after_a_failover(resending=False)
    assert (0, "dropped", "incomplete") in job.emitted.recorded
    assert job.assignments[member(0)].ticket in job.unfinished
    worker = job.round.members[member(0)]
    assert (worker.commits, worker.accepted, worker.dropped) == (1, 0, 1)
