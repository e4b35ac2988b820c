"""Gradients that cannot be used: refused with a reason, and a fresh ticket at once."""

import pytest

from backupsync_aggregator.round import MemberId

from .round_dsl import Job


@pytest.mark.parametrize(
    ("broken", "reason"),
    [
        ({"finite": False}, "not-finite"),
        ({"whole": False}, "incomplete"),
        ({"examples": 0}, "malformed"),
        ({"scale": -0.1}, "malformed"),
        ({"scale": 1.5}, "malformed"),
        ({"scale": float("nan")}, "malformed"),
    ],
)
def test_a_broken_gradient_is_refused_and_a_fresh_ticket_issued_for_the_same_iteration(broken, reason):
    job = Job(workers=2).start()
    before = job.assignments[MemberId(0, 1)]
    emitted = job.commit(0, **broken)
    assert emitted.outcomes == [(0, reason)]
    assert emitted.recorded == [(0, "refused", reason)]
    assert emitted.assigned == [MemberId(0, 1)]
    fresh = job.assignments[MemberId(0, 1)]
    assert (fresh.iteration, fresh.send_parameters) == (0, False)
    assert fresh.ticket != before.ticket
    job.commit(0)
    assert job.commit(1).updates


def test_a_late_gradient_is_late_whatever_else_is_wrong_with_it():
    job = Job(workers=1, backups=1, aggregation={"nonFiniteLimit": 1}).start()
    job.push(0)
    assert job.commit(1, finite=False).outcomes == [(1, "late")]
    assert job.round.phase == "Training"


def test_gradients_that_are_not_finite_in_a_row_end_the_job_as_diverged():
    job = Job(workers=2, aggregation={"nonFiniteLimit": 3}).start()
    job.commit(0, finite=False)
    job.commit(1, finite=False)
    assert job.commit(0, finite=False).finish == ("Failed", "Diverged")
    assert "clipNorm" in job.round.message


def test_an_accepted_gradient_resets_the_non_finite_count():
    job = Job(workers=2, aggregation={"nonFiniteLimit": 2}).start()
    job.commit(0, finite=False)
    job.commit(1)
    job.commit(0, finite=False)
    assert job.round.phase == "Training"


def test_other_refusals_are_no_divergence():
    job = Job(workers=2, aggregation={"nonFiniteLimit": 1}).start()
    for _ in range(5):
        job.commit(0, whole=False)
    assert job.round.phase == "Training"


def test_a_gradient_for_another_ticket_counts_as_one_refusal_and_not_as_a_commit():
    job = Job(workers=2).start()
    assert job.commit(0, ticket=99).outcomes == [(0, "unasked")]
    worker = job.round.members[MemberId(0, 1)]
    assert (worker.refused, worker.commits) == (1, 0)
