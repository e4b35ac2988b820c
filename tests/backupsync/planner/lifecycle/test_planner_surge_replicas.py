"""Surge replicas are promoted at their first complete gradient, and discarded if they exit before it."""

import pytest
from message_facts import mentions

from backupsync.planner.lifecycle import with_candidate
from backupsync.protocol.control_api import DesiredMember


def pairs(status) -> list[tuple[int, int, bool]]:
    return [(m.rank, m.attempt, m.candidate) for m in status.members]


@pytest.fixture
def surging(make_world):
    """A job in training with a candidate for rank 1, running beside its predecessor."""
    world = make_world(workers=2, backups=0).up()
    world.status = with_candidate(world.status, 1)
    return world


def test_a_surge_replica_is_sent_to_the_aggregator_and_started_beside_the_old_worker(surging, actions_of):
    result = surging.reconcile()
    assert pairs(result.status) == [(0, 1, False), (1, 1, False), (1, 2, True)]
    assert result.status.desired.members[-1] == DesiredMember(1, 2, candidate=True)
    assert actions_of(result) == ["SendDesired", "Start worker-1-2"]
    surging.boot()
    waiting = surging.reconcile()
    assert waiting.actions == ()
    assert mentions(waiting.explanation, "worker 1 (attempt 2)", "first gradient")


def test_at_its_first_gradient_it_takes_over_and_the_predecessor_is_stopped(surging, actions_of):
    surging.reconcile()
    surging.boot()
    surging.train()
    result = surging.reconcile()
    assert pairs(result.status) == [(0, 1, False), (1, 2, False)]
    assert actions_of(result) == ["SendDesired", "Stop worker-1-1"]
    assert "CandidatePromoted" in surging.announced()
    surging.settle()
    assert surging.condition("Ready").status == "True"


def test_a_predecessor_that_was_fenced_proves_the_promotion(surging):
    surging.reconcile()
    surging.boot()
    surging.exit(surging.worker(1), 76)
    result = surging.reconcile()
    assert pairs(result.status) == [(0, 1, False), (1, 2, False)]
    assert all(h.crashes == 0 for h in result.status.ranks)


@pytest.mark.parametrize("code", [0, 1, 65, 75, 76, 137])
def test_a_surge_replica_that_exits_before_its_first_gradient_is_discarded(surging, actions_of, code):
    surging.reconcile()
    surging.boot()
    candidate = next(id_ for id_ in surging.alive() if id_.attempt == 2)
    surging.exit(candidate, code)
    result = surging.reconcile()
    assert pairs(result.status) == [(0, 1, False), (1, 1, False)]
    assert actions_of(result) == ["SendDesired"]
    assert all(h.crashes == 0 for h in result.status.ranks)
    assert "CandidateFailed" in surging.announced()


def test_a_surge_replica_that_disappears_is_discarded(surging):
    surging.reconcile()
    surging.boot()
    surging.reconcile()
    surging.vanish(next(id_ for id_ in surging.alive() if id_.attempt == 2))
    assert pairs(surging.reconcile().status) == [(0, 1, False), (1, 1, False)]


def test_a_surge_replica_takes_over_from_a_worker_that_crashes(surging, actions_of):
    surging.reconcile()
    surging.boot()
    surging.exit(surging.worker(1), 1)
    result = surging.reconcile()
    assert pairs(result.status) == [(0, 1, False), (1, 2, False)]
    assert actions_of(result) == ["SendDesired"], "it runs already"


def test_a_rank_has_at_most_one_surge_replica(surging):
    assert with_candidate(surging.status, 1) == surging.status


def test_only_an_existing_rank_can_have_a_surge_replica(surging):
    with pytest.raises(ValueError, match=r"rank 5 has no worker.*\[0, 1\]"):
        with_candidate(surging.status, 5)


def test_attempts_of_discarded_surge_replicas_are_not_reused(surging):
    surging.reconcile()
    surging.boot()
    surging.exit(next(id_ for id_ in surging.alive() if id_.attempt == 2), 1)
    surging.reconcile()
    assert pairs(with_candidate(surging.status, 1))[-1] == (1, 3, True)


def test_removing_a_rank_removes_its_surge_replica(surging, actions_of):
    surging.reconcile()
    surging.boot()
    surging.aggregation = {"workers": 1, "backupWorkers": 0}
    result = surging.reconcile()
    assert pairs(result.status) == [(0, 1, False)]
    assert actions_of(surging.reconcile()) == ["Stop worker-1-1", "Stop worker-1-2"]
