"""Each guard blocks the remediation of a straggler that would otherwise be restarted."""

from collections.abc import Callable
from typing import NamedTuple

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.stragglers.samples import unusable_samples
from backupsync.planner.stragglers.types import MemberView

from .simulated_job import SimulatedJob


class Guard(NamedTuple):
    """A change to the job before the straggler is detected, and the expected guard and message."""

    arrange: Callable[[SimulatedJob], object]
    """Called before the sixth slow window, in which the straggler is detected."""
    name: str
    words: str
    settings: dict[str, object] = {}
    event: str = ""
    """Reason of the expected event."""


def scene(**fields: object) -> Callable[[SimulatedJob], object]:
    return lambda job: job.scene.update(fields)


def surge_in_progress(job: SimulatedJob) -> None:
    job.candidate = MemberView(rank=5, attempt=2, node="node-a", ready=False, candidate=True)


GUARDS = {
    "mode Observe never does anything": Guard(
        lambda job: None, "Observe", "mode is Observe", {"mode": "Observe"}
    ),
    "the job is annotated to pause": Guard(scene(paused=True), "Paused", "pauses restarts and replacements"),
    "while the job evaluates": Guard(scene(progress_phase="Evaluating"), "Phase", "in phase Evaluating"),
    "the workers of one machine starve each other": Guard(
        scene(oversubscribed=True), "CPUOversubscribed", "compete for CPU", event="CPUOversubscribed"
    ),
    "training ends within the warm-up of a replacement": Guard(
        scene(iterations_left=1000), "EndsSoon", "1.8 metrics windows"
    ),
    "a successor of another rank is to take over": Guard(
        surge_in_progress, "OneAtATime", "worker 5's replacement has taken over"
    ),
}


@pytest.mark.parametrize("guard", GUARDS.values(), ids=GUARDS)
def test_nothing_is_done(guard):
    job = SimulatedJob(**guard.settings).warm().slow(3)
    job.close(5)
    guard.arrange(job)
    result = job.close()
    verdict = job.verdict(3, result)
    assert (verdict.state, verdict.guard) == ("Straggler", guard.name)
    assert guard.words in verdict.reason
    assert (result.remedy, job.remediations()) == (None, [])
    job.close(3)
    assert job.remediations() == []
    assert sorted(job.reasons()) == sorted(filter(None, ["StragglerDetected", guard.event]))


def test_observe_mode_emits_no_oversubscription_event():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.scene["oversubscribed"] = True
    job.close(6)
    assert job.reasons() == ["StragglerDetected"]


@pytest.mark.parametrize("slow", [(2, 3), (3, 2)])
def test_one_remediation_at_a_time(slow):
    job = SimulatedJob().warm().slow(*slow)
    job.restarts_on_request = False
    result = job.close(6)
    assert job.remediations() == ["Restart 2"]  # on a tie the lower rank is remediated first
    assert job.verdict(3, result).guard == "OneAtATime"
    assert "worker 2's restart is in progress" in job.verdict(3, result).reason
    result = job.close()
    assert job.remediations() == ["Restart 2"]
    assert "worker 2's restart is in progress" in job.verdict(3, result).reason
    assert "its restart is in progress" in job.verdict(2, result).reason
    job.members[2] = structs.replace(job.members[2], start=1)
    job.close()
    assert job.remediations() == ["Restart 2", "Restart 3"]


def test_the_slowest_is_remediated_first():
    job = SimulatedJob().warm()
    job.factor = lambda member: {1: 2.0, 4: 3.0}.get(member.rank, 1.0)
    job.close(6)
    assert job.remediations() == ["Restart 4"]


def test_without_a_guard_it_is_restarted():
    job = SimulatedJob().warm().slow(3)
    result = job.close(6)
    assert job.remediations() == ["Restart 3"]
    assert job.verdict(3, result).guard == ""
    assert job.reasons() == ["StragglerDetected", "StragglerRestarted"]


def test_remediation_resumes_after_a_pause():
    job = SimulatedJob().warm().slow(3)
    job.scene["paused"] = True
    job.close(10)
    assert job.remediations() == []
    job.scene["paused"] = False
    job.close()
    assert job.remediations() == ["Restart 3"]


@pytest.mark.parametrize("phase", ["", "Joining", "Suspended", "Succeeded", "Failed"])
def test_windows_of_other_phases_neither_count_nor_clear_a_straggler(phase):
    job = SimulatedJob().warm().slow(3)
    job.close(5)
    job.scene["progress_phase"] = phase
    before = job.history
    result = job.close()
    assert (result.history, result.remedy, result.fresh) == (before, None, False)
    assert {v.state for v in result.verdicts} == {"Uncertain"}
    assert all(f"phase {phase or 'unknown'}" in v.reason for v in result.verdicts)


@pytest.mark.parametrize(
    "reason", ["MetricsMissing", "MetricsStale", "MetricsFromTheFuture", "MetricsInvalid", "NotConfigured"]
)
def test_without_metrics_nothing_is_done_and_the_condition_says_so(reason):
    job = SimulatedJob().warm().slow(3)
    job.close(5)
    before = job.history
    for _ in range(20):
        job.now += 60
        result = job.assess(unusable_samples(reason, "what is wrong with them"))
        assert (result.remedy, result.history, result.notices) == (None, before, ())
        assert [(c.type, c.status, c.reason, c.message) for c in result.conditions][1] == (
            "MetricsAvailable", "Unknown", reason, "what is wrong with them",
        )  # fmt: skip
        assert {(v.state, v.reason) for v in result.verdicts} == {("Uncertain", "what is wrong with them")}
    result = job.close()  # they are back: what was counted before still counts
    assert job.remediations() == ["Restart 3"]
    assert result.conditions[1].status == "True"


def test_a_straggler_stays_one_while_metrics_are_missing():
    job = SimulatedJob(mode="Observe").warm().slow(3)
    job.close(6)
    result = job.assess(unusable_samples("MetricsMissing", "there are none"))
    assert job.verdict(3, result).guard == "MetricsUnavailable"
    assert (result.conditions[0].type, result.conditions[0].status) == ("StragglersPresent", "True")


NO_METRICS = {
    "it took no part in the newest window": (
        lambda w: structs.replace(w, window_id=w.window_id - 1),
        ["window 9", "10"]
    ),
    "too few of its batches ran to their end": (
        lambda w: structs.replace(w, samples=4, late_ratio=0.9),
        ["4 mini-batches", "stragglers.window.samples", "5"]
    ),
    "none of its batches ran to its end": (
        lambda w: structs.replace(w, samples=0, busy_p50=0.0), ["it completed no mini-batch"],
    ),
    "its time is not a number": (
        lambda w: structs.replace(w, busy_p50=float("nan")), ["it completed no mini-batch"],
    ),
    "its time is infinite": (
        lambda w: structs.replace(w, busy_p50=float("inf")), ["it completed no mini-batch"],
    ),
    "they are another attempt's": (lambda w: structs.replace(w, attempt=7), ["it has no metrics"]),
}  # fmt: skip


@pytest.mark.parametrize(("change", "facts"), NO_METRICS.values(), ids=NO_METRICS)
def test_a_worker_without_metrics_is_uncertain_and_nothing_is_done(change, facts):
    job = SimulatedJob().warm().slow(3)
    job.close(5)
    original = job.window_samples

    def changed():
        result = original()
        workers = (change(w) if w.rank == 3 else w for w in result.workers)
        return structs.replace(result, workers=tuple(workers))

    job.window_samples = changed
    job.window += 1  # skip one window
    verdict = job.verdict(3, job.close())
    assert verdict.state == "Uncertain" and mentions(verdict.reason, *facts)
    assert job.remediations() == []
    job.window_samples = original
    assert job.verdict(3, job.close()).state == "Straggler"  # the gap did not reset the count


def test_a_worker_that_is_not_live_is_neither_a_peer_nor_assessed():
    job = SimulatedJob().warm().slow(3)
    job.close(5)
    job.members[3] = structs.replace(job.members[3], ready=False)
    verdict = job.verdict(3, job.close())
    assert (verdict.state, verdict.reason) == ("Uncertain", "it is not connected to the aggregator")
    job.members[1] = structs.replace(job.members[1], ready=False)
    result = job.close()
    assert mentions(job.verdict(0, result).reason, "3", "stragglers.minimumPeers", "4")
    assert {v.state for v in result.verdicts} == {"Uncertain"}


def test_a_job_too_short_for_detection_is_reported_once():
    job = SimulatedJob()
    job.scene["iterations_left"] = 8 * job.spec.window.iterations
    job.iteration = 4.0  # windows of 60 iterations, 240 s
    job.assess()
    job.close(3)
    assert job.reasons() == ["TooShortToJudge"]
    assert "detecting a straggler takes 9" in job.events[0].message


def test_the_jobs_length_is_unknown_until_an_iteration_is_timed():
    job = SimulatedJob()
    job.scene["iterations_left"] = 8 * job.spec.window.iterations
    job.assess(structs.replace(job.window_samples(), iteration_p50=0.0, window_seconds=0.0))
    assert job.reasons() == []


def test_rare_long_iterations_count_towards_the_length_of_a_job():
    job = SimulatedJob()
    job.iteration = 0.1
    job.pause_per_iteration = 0.1
    job.scene["iterations_left"] = 6000  # ten windows of 120 s, but five by the median
    job.close()
    assert job.reasons() == []


def test_a_long_job_is_not_reported_as_too_short_near_its_end():
    job = SimulatedJob()
    job.scene["iterations_left"] = 9 * job.spec.window.iterations
    job.iteration = 4.0
    for left in range(8, -1, -1):
        job.close()
        job.scene["iterations_left"] = left * job.spec.window.iterations
    assert job.reasons() == []


def test_seconds_make_a_job_too_short_where_iterations_are_fast():
    job = SimulatedJob()
    job.iteration = 0.02  # a window is 120 s, and 6,000 iterations
    job.scene["iterations_left"] = 7 * 6000
    job.close()
    assert job.reasons() == ["TooShortToJudge"]
