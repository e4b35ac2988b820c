"""The detection rule as a table: which workers become stragglers, and after how many windows."""

from typing import NamedTuple

import pytest
from message_facts import mentions
from msgspec import structs

from .simulated_job import SimulatedJob

WINDOWS = 20


class Case(NamedTuple):
    """The workers' speeds after a change, and the window after it in which rank 0 is detected."""

    workers: int
    backups: int
    slow: tuple[int, ...]
    named: int | None
    factor: float = 2.0
    late: float | None = -1
    """Share of iterations in which rank 0 is late; -1 to derive it from the speeds, None if unknown."""
    settings: dict[str, object] = {}


RULE = {
    # How slow
    "nobody is slow: nobody is named": Case(4, 2, (), None),
    "twice as slow, with slack: named after 6 windows": Case(4, 2, (0,), 6),
    "1.6 times as slow: named as soon": Case(4, 2, (0,), 6, factor=1.6),
    "1.45 times as slow: never": Case(4, 2, (0,), None, factor=1.45),
    "ten times as slow: no sooner, for patience is what tells a straggler from a burst": Case(
        4, 2, (0,), 6, factor=10
    ),
    # Patience, depending on spare backups
    "b workers are slow: training does not wait for them, 6 windows": Case(4, 2, (0, 1), 6),
    "b + 1 are slow: training waits, 3 windows": Case(5, 2, (0, 1, 2), 3),
    "without backup workers there is never slack: 3 windows": Case(5, 0, (0,), 3),
    "one of N = 3, b = 1, with 3 peers allowed": Case(3, 1, (0,), 6, settings={"minimumPeers": 3}),
    "two of N = 3, b = 1: no slack": Case(3, 1, (0, 1), 3, settings={"minimumPeers": 3}),
    "patience of one window": Case(
        4, 2, (0,), 1, settings={"patience": {"withSlack": 1, "withoutSlack": 1}}
    ),
    # Lateness
    "slow, and late in 76 % of iterations, above the limit of 75 %": Case(4, 2, (0,), 6, late=0.76),
    "slow, and late in 74 % of iterations: it costs nobody much": Case(4, 2, (0,), None, late=0.74),
    "slow, and nobody knows how late: no verdict": Case(4, 2, (0,), None, late=None),
    "b + 1 slow: they share the late places, so lateness is not asked for": Case(
        5, 2, (0, 1, 2), 3, late=0.4
    ),
    "b + 1 slow, and nobody knows how late": Case(5, 2, (0, 1, 2), 3, late=None),
    # Peers
    "5 workers are 4 peers each: enough": Case(5, 0, (0,), 3),
    "4 workers are 3 peers each: too few to judge by": Case(4, 0, (0,), None),
    "half of the workers are slow: nobody stands out": Case(4, 2, (0, 1, 2), 3),
    "more than half are slow: the healthy ones stand out, and are not named": Case(4, 2, (0, 1, 2, 3), None),
}  # fmt: skip


@pytest.mark.parametrize("case", RULE.values(), ids=RULE)
@pytest.mark.parametrize("mode", ["Observe", "DryRun"])
def test_rank_0_is_detected(case, mode):
    job = SimulatedJob(case.workers, case.backups, mode, **case.settings).warm()
    job.slow(*case.slow, factor=case.factor)
    if case.late != -1:
        job.late[0] = case.late
    named = [w for w in range(1, WINDOWS + 1) if job.verdict(0, job.close()).state == "Straggler"]
    assert named == ([] if case.named is None else list(range(case.named, WINDOWS + 1)))
    assert job.reasons().count("StragglerDetected") == (len(case.slow) if case.named else 0)


@pytest.mark.parametrize(("backups", "windows"), [(1, 3), (2, 6)])
def test_a_worker_that_catches_up_with_its_stream_gives_no_slack(backups, windows):
    job = SimulatedJob(6, backups, "Observe").warm().slow(0)
    job.members[1] = structs.replace(job.members[1], ready=False, is_catching_up=True)
    assert job.verdict(0, job.close(windows - 1)).state == "Slow"
    assert job.verdict(0, job.close()).state == "Straggler"


@pytest.mark.parametrize("state", ["Healthy", "Slow", "Straggler", "Recovering", "Healthy again"])
def test_every_health_state_has_a_reason(state):
    job = SimulatedJob(mode="Observe").warm().slow(3)
    match state:
        case "Healthy":
            job.slow()
            result, facts = job.close(), ["0.2 s", "1.00 times", "0.2 s"]
        case "Slow":
            result, facts = job.close(2), ["threshold", "0.3 s", "2 of the 6", "computing"]
        case "Straggler":
            result, facts = job.close(6), ["for 6", "computing", "0.32 s", "0.16 s"]
        case "Recovering":
            job.close(6)
            job.slow()
            result, facts = job.close(), ["as fast", "1 of the 2"]
        case _:
            job.close(6)
            job.slow()
            result, facts, state = job.close(2), ["1.00 times"], "Healthy"
    verdict = job.verdict(3, result)
    assert verdict.state == state and mentions(verdict.reason, *facts)
    assert verdict.cause == ("compute" if state in ("Slow", "Straggler") else "")
    others = {v.state for v in result.verdicts if v.rank != 3}
    assert others == {"Healthy"}
    assert [v.rank for v in result.verdicts] == list(range(6))


def test_a_straggler_below_the_threshold_is_not_one_of_its_own_peers():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    factors = {0: 0.9, 1: 0.9, 2: 1.0, 3: 1.4, 4: 1.1, 5: 1.1}
    job.factor = lambda member: factors[member.rank]
    verdict = job.verdict(3, job.close())
    assert mentions(verdict.reason, "no longer slow", "0.224 s", "0.16 s on its peers")


def test_a_burst_of_five_windows_is_left_alone():
    job = SimulatedJob().warm().slow(3)
    job.close(5)
    job.slow()
    job.close()
    job.slow(3)
    result = job.close(5)
    assert job.verdict(3, result).state == "Slow"
    assert (job.remediations(), job.reasons()) == ([], [])


def test_the_shorter_patience_applies_once_no_backup_is_spare():
    job = SimulatedJob(5, 2).warm().slow(0)
    job.close(3)
    assert job.verdict(0).state == "Slow"
    job.slow(0, 1, 2)
    # 4 slow windows, and only 3 are required from now on
    assert job.verdict(0, job.close()).state == "Straggler"


def test_a_straggler_between_the_thresholds_neither_recovers_nor_is_remediated():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    job.slow(3, factor=1.3)
    result = job.close(10)
    assert job.verdict(3, result).state == "Straggler"
    assert mentions(job.verdict(3, result).reason, "no longer slow", "not yet")
    assert "StragglerRecovered" not in job.reasons()
    assert not job.verdict(3, result).guard  # no remediation is due, so no guard is reported


def test_a_recovered_worker_is_detected_again_only_after_the_full_patience():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    job.slow()
    job.close(2)
    assert job.reasons() == ["StragglerDetected", "StragglerRecovered"]
    job.slow(3)
    job.close(5)
    assert job.reasons() == ["StragglerDetected", "StragglerRecovered"]
    job.close()
    assert job.reasons() == ["StragglerDetected", "StragglerRecovered", "StragglerDetected"]


def test_a_very_slow_worker_is_detected_despite_few_completed_batches():
    job = SimulatedJob(mode="Observe").warm().slow(3, factor=10)
    few = structs.replace(job.window_samples().workers[3], samples=2)

    def samples_with_few_batches(original=job.window_samples):
        result = original()
        workers = (structs.replace(w, samples=few.samples) if w.rank == 3 else w for w in result.workers)
        return structs.replace(result, workers=tuple(workers))

    job.window_samples = samples_with_few_batches
    assert job.verdict(3, job.close(6)).state == "Straggler"
    job.late[3] = 0.5
    result = job.close()
    assert job.verdict(3, result).state == "Uncertain"
    assert "it completed 2 mini-batches" in job.verdict(3, result).reason


def test_the_conditions_say_whether_there_are_stragglers_and_metrics():
    def conditions(result):
        return [(c.type, c.status, c.reason) for c in result.conditions]

    job = SimulatedJob(mode="Observe")
    available = ("MetricsAvailable", "True", "MetricsFresh")
    assert conditions(job.assess()) == [
        ("StragglersPresent", "Unknown", "NotJudged"),
        ("MetricsAvailable", "True", "NoWindowYet"),
    ]
    assert conditions(job.close()) == [("StragglersPresent", "Unknown", "NotJudged"), available]
    assert conditions(job.warm().close()) == [("StragglersPresent", "False", "NoStragglers"), available]
    result = job.slow(3, 5).close(6)
    assert conditions(result) == [("StragglersPresent", "True", "StragglersNamed"), available]
    assert mentions(result.conditions[0].message, "not recovered", "workers 3, 5")


def test_the_cause_is_derived_from_the_healthy_peers():
    job = SimulatedJob(4, 2, mode="Observe").warm().slow(0, 1, 2)
    assert mentions(job.verdict(0, job.close()).reason, "computing", "0.32 s", "0.16 s")


@pytest.mark.parametrize("late", [None, float("nan")])
def test_a_window_with_unknown_lateness_neither_counts_nor_clears(late):
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(3)
    job.late[3] = late
    verdict = job.verdict(3, job.close())
    assert (verdict.state, verdict.streak) == ("Slow", 3)
    assert mentions(verdict.reason, "unknown", "late")
    del job.late[3]
    assert job.verdict(3, job.close()).streak == 4


def test_calm_windows_must_come_in_a_row():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    for _ in range(3):
        job.slow()
        job.close()
        job.slow(3)
        job.close()
    assert job.reasons() == ["StragglerDetected"]
    job.slow(3, factor=1.3)  # between the limits
    job.close()
    job.slow()
    job.close()
    assert job.reasons() == ["StragglerDetected"]
    job.close()
    assert job.reasons() == ["StragglerDetected", "StragglerRecovered"]
