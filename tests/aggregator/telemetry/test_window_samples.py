"""Which gradients count as samples, and the statistics computed from them. Windows have 4 iterations."""

import math

import pytest

from backupsync.analysis.busy_threads import ThreadLoad

from .windowed_job import A, B, C


@pytest.mark.parametrize(
    ("gradient", "counts"),
    [
        ({"outcome": "accepted"}, True),
        ({"outcome": "dropped", "reason": "late"}, True),
        ({"outcome": "dropped", "reason": "duplicate-rank"}, True),
        ({"outcome": "dropped", "reason": "stale"}, True),
        ({"outcome": "accepted", "to_the_end": False}, False),
        ({"outcome": "dropped", "reason": "late", "to_the_end": False}, False),
        ({"outcome": "dropped", "reason": "abandoned"}, False),
        ({"outcome": "dropped", "reason": "not-live"}, False),
        ({"outcome": "dropped", "reason": "ended"}, False),
        ({"outcome": "refused", "reason": "not-finite"}, False),
        ({"outcome": "refused", "reason": "unasked", "busy": None}, False),
    ],
    ids=str,
)
def test_only_batches_chosen_to_run_to_the_end_and_completed_are_samples(job, gradient, counts):
    job.gradient(C, **{"busy": 7.0, **gradient})
    stats = job.updates([A, B], [A, B], [A, B], [A, B]).members[C]
    assert stats.samples == counts
    assert stats.times.get("busy") == ((7.0, 7.0) if counts else None)


def test_times_are_medians_and_ninth_deciles_of_the_samples(job):
    for i in range(11):
        job.late(
            C, busy=float(i), compute_seconds=i / 10, data_seconds=i / 2, arrival_seconds=i + 1.0,
        )  # fmt: skip
    times = job.updates([A, B], [A, B], [A, B], [A, B]).members[C].times
    expected = {
        "busy": (5, 9),
        "compute": (0.5, 0.9),
        "data": (2.5, 4.5),
        "push": (2, 3.6),
        "arrival_lag": (6, 10),
    }
    assert times == {part: pytest.approx(both) for part, both in expected.items()}


def test_a_sample_counts_when_it_comes_however_late(job):
    job.updates([A, B], [A, B], [A, B], [A, B])
    job.late(C, busy=9.0)
    window = job.updates([A, B], [A, B], [A, B], [A, B])
    assert window.members[C].times["busy"] == (9.0, 9.0)
    assert window.members[C].late_ratio == 1.0


@pytest.mark.parametrize("nonsense", [math.nan, math.inf, -math.inf, -1.0, None])
def test_invalid_durations_from_a_worker_are_ignored(job, nonsense):
    fields = ("compute_seconds", "data_seconds", "cpu_seconds", "run_queue_seconds")
    job.late(C, busy=2.0, **dict.fromkeys((*fields, "throttled_seconds"), 0.5))
    job.late(C, busy=2.0, **dict.fromkeys((*fields, "throttled_seconds"), nonsense))
    stats = job.updates([A, B], [A, B], [A, B], [A, B]).members[C]
    assert (stats.samples, stats.times["compute"], stats.times["push"]) == (2, (0.5, 0.5), (1.0, 1.0))
    assert (stats.cpu_ratio, stats.run_queue_ratio, stats.throttled_ratio) == (0.125, 0.125, 0.125)


def test_shares_are_of_the_busy_time_of_all_samples_together(job):
    job.late(C, busy=1.0, cpu_seconds=1.0, run_queue_seconds=0.0, throttled_seconds=0.5)
    job.late(C, busy=3.0, cpu_seconds=1.0, run_queue_seconds=1.0, throttled_seconds=2.5)
    stats = job.updates([A, B], [A, B], [A, B], [A, B]).members[C]
    assert (stats.cpu_ratio, stats.run_queue_ratio, stats.throttled_ratio) == (0.5, 0.25, 0.75)


def test_a_restart_in_place_resets_the_statistics(job):
    job.update(A, C)
    job.member(C, "lost")
    job.member(C, start=1)
    job.late(C, busy=5.0)
    stats = job.updates([A, B], [A, B], [C, A]).members[C]
    assert (stats.start, stats.samples) == (1, 2)
    assert (stats.late_ratio, stats.accepted_ratio) == (1 / 2, 1 / 2)


def test_a_reconnect_of_the_same_process_does_not_reset_them(job):
    job.update(A, C)
    job.member(C, "lost")
    job.member(C, start=0)
    stats = job.updates([A, B], [C, A], [C, A]).members[C]
    assert (stats.start, stats.samples) == (0, 3)
    assert (stats.late_ratio, stats.accepted_ratio) == (1 / 3, 1.0)


def test_a_forgotten_worker_has_no_statistics(job):
    job.update(A, B)
    job.maker.forget(C)
    assert job.maker.members == {A, B}
    assert C not in job.updates([A, B], [A, B], [A, B]).members


@pytest.mark.parametrize(("busy", "extra"), [([C], 1), ([A, B, C], None)])
def test_a_busy_thread_counts_in_its_window_unless_the_other_workers_have_it_too(job, busy, extra):
    for member in busy * 9:
        job.late(member, busy=2.0, threads=(ThreadLoad(1.0),))
    for expected in (extra, None):
        for member in (A, B, C):
            job.late(member, busy=2.0)
        members = job.updates([A, B], [A, B], [A, B], [A, B]).members
        assert [members[member].extra_busy_threads for member in (A, B, C)] == [None, None, expected]
