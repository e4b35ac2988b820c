"""Which job goes before one that waits for a ResourceQuota, at given times."""

import pytest

from backupsync.planner.lifecycle.types.quota_order import (
    NamespaceJob,
    NamespaceJobs,
    QuotaWait,
    describe_wait,
    job_ahead,
    retry_at,
)

FREED_AT = 1000.0
"""When quota was last freed. Every job here has made its last try at that time."""


def waiting(name: str, created: float, *, pods: int = 0, demand: str = "", **fields) -> NamespaceJob:
    """Return a waiting job. Unless `demand` is given, no other job needs the same."""
    fields = {"failed_tries": 1, "freed_at": FREED_AT} | fields
    wait = QuotaWait(refusal="exceeded quota: team", demand=demand or name, since=FREED_AT, **fields)
    return NamespaceJob(name=name, created=created, pods=pods, wait=wait)


def goes_first(other: NamespaceJob, own: NamespaceJob, seconds_later: float) -> bool:
    namespace = NamespaceJobs(created=own.created, others=(other,), freed_at=FREED_AT)
    return job_ahead(own, namespace, FREED_AT + seconds_later) is other


@pytest.mark.parametrize(
    ("pods", "trying", "seconds", "blocks"),
    [(1, False, 30, True), (1, False, 120, False), (0, False, 30, False), (0, True, 120, True)],
)
def test_a_job_waits_for_anothers_try_and_for_a_while_for_its_terminating_pods(pods, trying, seconds, blocks):
    younger = waiting("younger", 2, pods=pods, trying=trying)
    assert goes_first(younger, waiting("own", 1), seconds) == blocks


@pytest.mark.parametrize(("seconds", "blocks"), [(5, True), (30, False)])
def test_freed_quota_is_briefly_left_to_a_job_that_has_trained(seconds, blocks):
    interrupted = NamespaceJob(name="trained", created=2, pods=3, interrupted=True)
    assert goes_first(interrupted, waiting("own", 1), seconds) == blocks


@pytest.mark.parametrize(("seconds", "blocks"), [(400, True), (1200, False)])
def test_a_restarting_job_keeps_its_quota_but_not_forever(seconds, blocks):
    restarting = NamespaceJob(name="trained", created=2, pods=1, restarting_since=FREED_AT)
    assert goes_first(restarting, waiting("own", 1), seconds) == blocks


@pytest.mark.parametrize(("demand", "blocks"), [("small", True), ("large", False)])
def test_an_older_job_that_did_not_fit_blocks_only_jobs_that_need_the_same(demand, blocks):
    own = waiting("own", 2, demand="small", freed_at=None)
    assert goes_first(waiting("older", 1, demand=demand), own, 1) == blocks


@pytest.mark.parametrize("state", [{"trying": True}, {"freed_at": None}])
def test_a_job_gives_up_its_try_only_for_an_older_one_that_tries_or_has_a_new_chance(state):
    own = waiting("own", 2, trying=True)
    assert goes_first(waiting("older", 1, **state), own, 1)
    assert not goes_first(waiting("younger", 3, **state), own, 1)
    assert not goes_first(waiting("older", 1), own, 1)


def test_the_pause_between_failed_tries_grows_up_to_a_limit():
    namespace = NamespaceJobs(freed_at=FREED_AT)
    waits = [waiting("own", 1, failed_tries=tries).wait for tries in (1, 2, 10, 100)]
    first, second, tenth, hundredth = (retry_at(wait, namespace) - FREED_AT for wait in waits)
    assert 0 < first < second < tenth == hundredth


@pytest.mark.parametrize(("older", "named"), [("abc", "jobs a, b, c"), ("abcde", "jobs a, b, c and 2 more")])
def test_the_message_names_three_of_the_older_jobs(older, named):
    own = waiting("own", 2)
    namespace = NamespaceJobs(created=own.created, others=tuple(waiting(name, 1) for name in older))
    assert describe_wait(own.name, own.wait, namespace).endswith(named)
