"""Consecutive windows: warm-up, gaps, and what resets the count."""

import pytest
from message_facts import mentions
from msgspec import structs

from .simulated_job import SimulatedJob


def streak(job: SimulatedJob, rank: int = 3) -> int:
    return job.verdict(rank).streak


def states(job: SimulatedJob, rank: int, windows: int) -> list[str]:
    return [job.verdict(rank, job.close()).state for _ in range(windows)]


def test_a_worker_is_assessed_after_three_windows():
    job = SimulatedJob(mode="Observe").slow(3)
    assert states(job, 3, 5) == ["WarmingUp"] * 3 + ["Slow"] * 2
    assert "warming up (3 of 3 metrics windows" not in job.verdict(3).reason


def test_only_the_restarted_worker_warms_up_again():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(5)
    job.members[3] = structs.replace(job.members[3], start=1)
    result = job.close()
    assert job.verdict(3, result).state == "WarmingUp"
    reason = job.verdict(3, result).reason
    assert mentions(reason, "warming up", "1 of 3") and "restart" not in reason
    assert {v.state for v in result.verdicts if v.rank != 3} == {"Healthy"}
    assert (streak(job), states(job, 3, 3)) == (0, ["WarmingUp", "WarmingUp", "Slow"])


def test_a_restart_that_the_aggregator_reports_before_the_planner_counts():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(5)
    original = job.window_samples

    def restarted():
        result = original()
        workers = (structs.replace(w, start=1) if w.rank == 3 else w for w in result.workers)
        return structs.replace(result, workers=tuple(workers))

    job.window_samples = restarted
    assert job.verdict(3, job.close()).state == "WarmingUp"


def test_metrics_from_before_a_restart_are_ignored():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(5)
    original = job.window_samples()
    job.members[3] = structs.replace(job.members[3], start=1)
    job.window += 1
    stale = structs.replace(
        original,
        window_id=job.window,
        workers=tuple(structs.replace(w, window_id=job.window) for w in original.workers),
    )
    verdict = job.verdict(3, job.assess(stale))
    assert verdict.state == "WarmingUp"
    assert mentions(verdict.reason, "0 of 3", "before its restart")


@pytest.mark.parametrize(
    "change", ["another attempt", "another epoch", "windows that begin anew", "N + 1", "b - 1"]
)
def test_what_resets_the_count(change):
    job = SimulatedJob(5, 2, mode="Observe").warm().slow(3)
    job.close(5)
    assert streak(job) == 5
    match change:
        case "another attempt":
            job.members[3] = structs.replace(job.members[3], attempt=2)
        case "another epoch":
            job.epoch, job.window = 2, 40
        case "windows that begin anew":
            job.window = 0
        case "N + 1":
            job.workers, job.backups = 6, 1
        case "b - 1":
            job.backups = 1
            del job.members[6]
    result = job.close()
    others = {v.state for v in result.verdicts if v.rank != 3}
    assert job.verdict(3, result).state == "WarmingUp"
    assert others == ({"Healthy"} if change == "another attempt" else {"WarmingUp"})
    assert streak(job) == 0
    job.close(3)
    assert streak(job) == 1


def test_ranks_that_are_gone_are_forgotten():
    job = SimulatedJob(mode="Observe").warm()
    job.backups = 1
    gone = job.members.pop(5)
    job.close()
    assert [r.rank for r in job.history.ranks] == [0, 1, 2, 3, 4]
    job.members[5], job.backups = gone, 2
    assert job.verdict(5, job.close()).state == "WarmingUp"


def test_a_rank_whose_member_is_away_for_a_while_is_remembered():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    away = job.members.pop(3)
    job.close()
    job.members[3] = structs.replace(away, attempt=2)
    job.close()
    assert job.history.ranks[3].straggler
    assert job.reasons() == ["StragglerDetected"]


def test_a_new_rank_warms_up_alone():
    job = SimulatedJob(mode="Observe").warm()
    job.members[6] = structs.replace(job.members[5], rank=6)
    result = job.close()
    assert [v.state for v in result.verdicts] == ["Healthy"] * 6 + ["WarmingUp"]


@pytest.mark.parametrize("missed", [1, 2, 3])
def test_unscraped_windows_neither_count_nor_clear(missed):
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(3)
    job.window += missed
    job.close()
    assert streak(job) == 4


def test_a_long_gap_resets_the_count():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(5)
    job.window += 4
    result = job.close()
    assert (streak(job), job.verdict(3, result).state) == (1, "Slow")


def test_windows_that_a_worker_took_no_part_in_neither_count_nor_clear_unless_they_are_many():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(4)
    job.absent = {3}
    job.close(3)
    job.absent = set()
    job.close()
    assert streak(job) == 5
    job.absent = {3}
    job.close(4)
    job.absent = set()
    job.close()
    assert streak(job) == 1


def test_a_long_gap_does_not_clear_a_straggler():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    job.window += 50
    job.close()
    assert "StragglerRecovered" not in job.reasons()
    assert job.history.ranks[3].straggler


@pytest.mark.parametrize(("missed", "windows_to_recover"), [(3, 1), (4, 2)])
def test_only_a_long_gap_makes_a_recovery_start_over(missed, windows_to_recover):
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    job.slow().close()
    job.window += missed
    for _ in range(windows_to_recover):
        assert "StragglerRecovered" not in job.reasons()
        job.close()
    assert "StragglerRecovered" in job.reasons()


def test_the_same_window_again_changes_nothing():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    result = job.close(4)
    assert result.fresh
    for _ in range(5):
        job.now += 15
        again = job.assess()
        assert (again.fresh, again.history, again.verdicts, again.notices) == (
            False, result.history, result.verdicts, (),
        )  # fmt: skip


def test_a_new_attempt_is_not_assessed_by_its_predecessors_metrics():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    job.members[3] = structs.replace(job.members[3], attempt=2)
    verdict = job.verdict(3)
    assert (verdict.state, verdict.attempt, verdict.guard) == ("WarmingUp", 2, "WarmUp")
