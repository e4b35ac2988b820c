"""A replacement worker runs as a candidate until its first complete gradient, then takes over the rank."""

from backupsync.trace import Membership
from backupsync_aggregator.round import MemberId

from ..round_dsl import Job

OLD, NEW = MemberId(0, 1), MemberId(0, 2)


def surge(workers=2, backups=1):
    """A job whose rank 0 gets a successor."""
    job = Job(workers, backups).start()
    job.scale(workers, backups, range(workers + backups), candidates=[NEW])
    job.enter(NEW)
    return job


def test_a_candidate_computes_beside_its_predecessor():
    job = surge()
    assert job.assignments[NEW].iteration == 0
    assert job.round.members[NEW].state == "Candidate"
    assert job.round.members[OLD].state == "Live"


def test_a_candidate_does_not_make_its_rank_count_twice():
    assert surge().round.live == 3


def test_a_candidate_is_promoted_at_its_first_gradient_and_its_predecessor_fenced_in_one_step():
    job = surge()
    emitted = job.commit(NEW)
    assert emitted.outcomes == [(0, "not-live"), (0, "accepted")]
    assert emitted.dismissed == [(OLD, "fenced")]
    assert [m.event for m in emitted.lines(Membership)] == ["promoted", "fenced"]
    assert job.round.members[NEW].state == "Live"
    assert job.round.members[OLD].state == "Fenced"
    assert [c.member for c in job.commit(1).updates[0].contributions] == [NEW, MemberId(1, 1)]


def test_when_the_predecessor_was_faster_the_candidate_is_promoted_but_its_gradient_dropped():
    job = surge()
    job.push(OLD)
    emitted = job.commit(NEW)
    assert emitted.outcomes == [(0, "duplicate-rank")]
    assert emitted.dismissed == [(OLD, "fenced")]
    assert [c.member for c in job.commit(1).updates[0].contributions] == [OLD, MemberId(1, 1)]


def test_a_broken_gradient_does_not_promote():
    job = surge()
    job.commit(NEW, whole=False)
    job.commit(NEW, finite=False)
    assert job.round.members[NEW].state == "Candidate"


def test_a_late_gradient_promotes_if_it_is_complete_and_is_dropped():
    job = surge()
    job.push(1, 2)
    emitted = job.commit(NEW)
    assert (0, "late") in emitted.outcomes
    assert emitted.dismissed == [(OLD, "fenced")]
    assert job.round.members[NEW].state == "Live"
    assert job.round.members[OLD].state == "Fenced"


def test_a_late_promotion_keeps_the_predecessors_gradient_in_the_current_iteration():
    job = surge()
    job.push(1, 2)  # iteration 0 is applied without the rank
    job.push(OLD)  # late
    assert job.push(OLD).outcomes == [(0, "accepted")]
    emitted = job.commit(NEW)  # its own gradient of iteration 0
    assert emitted.outcomes == [(0, "late")]
    assert emitted.dismissed == [(OLD, "fenced")]
    assert emitted.assigned == [], "its rank has already contributed"
    assert [[c.member for c in u.contributions] for u in job.push(1).updates] == [[OLD, MemberId(1, 1)]]


def test_a_late_gradient_that_is_broken_does_not_promote():
    job = surge()
    job.push(1, 2)
    assert job.commit(NEW, whole=False).outcomes == [(0, "late")]
    assert job.round.members[NEW].state == "Candidate"


def test_a_candidate_waits_while_its_rank_has_a_gradient_accepted():
    job = Job(2, 1).start()
    job.push(OLD)
    job.scale(2, 1, range(3), candidates=[NEW])
    assert job.enter(NEW).assigned == []
    assert NEW in job.push(1).assigned


def test_a_candidate_whose_predecessor_died_takes_over_all_the_same():
    job = surge()
    job.leave(OLD)
    assert job.round.live == 3
    assert job.commit(NEW).dismissed == []
    assert job.round.members[OLD].state == "Fenced"
    assert job.join(OLD).dismissed == [(OLD, "fenced")]


def test_a_promotion_stays_valid_before_the_backend_has_seen_it():
    job = surge()
    job.commit(NEW)
    job.scale(2, 1, range(3), candidates=[NEW])
    assert job.round.members[NEW].state == "Live"
    assert job.join(OLD).dismissed == [(OLD, "fenced")]


def test_the_backend_may_promote_by_itself():
    job = surge()
    assert job.scale(2, 1, [NEW, 1, 2]).dismissed == [(OLD, "fenced")]
    assert job.round.members[NEW].state == "Live"


def test_a_withdrawn_candidate_is_dismissed_and_its_predecessor_stays():
    job = surge()
    assert job.scale(2, 1).dismissed == [(NEW, "scaled")]
    job.push(OLD)
    assert job.commit(1).updates


def test_a_candidate_lost_leaves_its_predecessor_at_work():
    job = surge()
    job.leave(NEW)
    assert job.round.live == 3
    assert job.commit(OLD).outcomes == [(0, "accepted")]
