"""Limits on remediation: each rank's cooldown, and the rank and job budgets over a sliding period."""

import itertools

from message_facts import mentions
from msgspec import structs

from backupsync.planner.stragglers.remediation_history import remaining_budget
from backupsync.planner.timestamps import shift_back

from .simulated_job import SimulatedJob


def always_slow(**settings: object) -> SimulatedJob:
    """A job whose surge replicas are never scheduled, so that the same attempt stays slow."""
    patience = {"withSlack": 2, "withoutSlack": 1}
    job = SimulatedJob(warmUpWindows=1, patience=patience, restartFirst=False, **settings).warm()
    job.has_capacity = False
    return job


def test_the_cool_down_of_a_rank_doubles_and_ends_at_its_maximum():
    settings = {"cooldown": {"seconds": 1000, "maximumSeconds": 3500}, "budget": {"perRank": 5, "perJob": 5}}
    job = always_slow(**settings).slow(3)
    at = []
    for _ in range(100):
        job.close()
        if job.steps and job.steps[-1].kind == "Surge" and len(at) < job.remediations().count("Surge 3"):
            at.append(job.now)
    pauses = [later - earlier for earlier, later in itertools.pairwise(at)]
    assert pauses == [1080, 2040, 3600, 3600]  # 1000, 2000, 3500, 3500: rounded up to windows of 120 s
    assert job.remediations().count("Surge 3") == 5


def test_setting_the_clock_back_does_not_extend_the_cooldown():
    job = always_slow().slow(3)
    job.close(2)
    before = job.history
    job.history = shift_back(before, 86_400.0)
    job.now -= 86_400.0
    assert job.history.under_way == structs.replace(before.under_way, at=before.under_way.at - 86_400.0)
    job.close(3)
    assert job.remediations() == ["Surge 3", "CancelSurge 3"]
    job.close(3)
    assert job.remediations()[2:] == ["Surge 3"]  # 720 s later, as with a clock that was not


def test_the_cooldown_is_reported():
    job = always_slow().slow(3)
    job.close(5)
    result = job.close()
    assert job.verdict(3, result).guard == "Cooldown"
    assert mentions(job.verdict(3, result).reason, "again", "120 s")


def test_the_rank_budget_is_reported_once_and_slides():
    job = always_slow(cooldown={"seconds": 1}, budget={"perRank": 2, "perJob": 10}).slow(3)
    result = job.close(40)
    assert job.remediations().count("Surge 3") == 2
    assert job.verdict(3, result).guard == "RankBudget"
    assert mentions(job.verdict(3, result).reason, "budget", "2", "6 h")
    assert job.reasons().count("StragglerBudgetExhausted") == 1
    job.close(180)  # six hours
    assert job.remediations().count("Surge 3") == 4


def test_the_job_budget_also_applies_to_ranks_without_a_remediation():
    job = always_slow(cooldown={"seconds": 1}, budget={"perRank": 2, "perJob": 2}).slow(3)
    job.close(40)
    assert remaining_budget(job.spec, job.history, job.now) == 0
    job.slow(4)
    result = job.close(10)
    assert job.verdict(4, result).guard == "JobBudget"
    assert {r.rank for r in job.steps} == {3}
