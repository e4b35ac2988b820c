"""Per-worker window statistics, case by case. Three workers, N = 2, b = 1, windows of 4 iterations."""

import pytest

from backupsync.analysis.metrics.window_builder import LOOK_BACK
from backupsync.analysis.metrics.window_stats import BoundedSample
from backupsync.trace import Evaluation
from backupsync_aggregator.round.events import MemberId

from .windowed_job import A, B, C, Job, ratios

# ---- when a window closes ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("iterations", "seconds", "closed_after"),
    [(4, 0.0, [4, 8, 12]), (1, 5.0, [5, 10]), (4, 5.5, [6, 12]), (4, 20.0, [])],
    ids=["iterations-alone", "seconds-alone", "both-are-needed", "neither-yet"],
)
def test_a_window_closes_once_it_has_its_iterations_and_its_seconds(iterations, seconds, closed_after):
    job = Job(iterations, seconds)
    at = []
    for _ in range(12):
        closed = len(job.windows)
        job.update(A, B)
        at += [job.iteration] * (len(job.windows) - closed)
    assert at == closed_after
    assert [w.number for w in job.windows] == list(range(1, len(at) + 1))
    assert sum(w.iterations for w in job.windows) == (at[-1] if at else 0), "disjoint, and without a gap"
    assert sum(w.seconds for w in job.windows) == pytest.approx(at[-1] if at else 0)


def test_a_second_window_is_independent_of_the_first(job):
    job.updates([A, B], [A, B], [A, B], [A, B])
    second = job.updates([B, C], [B, C], [B, C], [B, C])
    assert second.members[B].samples == second.members[C].samples == 4
    assert ratios(second, B) == (0.0, 1.0)
    assert ratios(second, A) == (1.0, 0.0)
    assert second.members[A].samples == 0


# ---- late and accepted ---------------------------------------------------------------------------------


def test_the_n_th_is_late_as_is_everyone_after_it_or_missing(job):
    window = job.updates([A, B], [A, B], [A, C], [B, A])
    assert ratios(window, A) == (1 / 4, 1.0), "it was the last arrival once"
    assert ratios(window, B) == (3 / 4, 3 / 4)
    assert ratios(window, C) == (1.0, 1 / 4)


def test_a_frozen_worker_makes_no_samples_and_is_always_late(job):
    window = job.updates([A, B], [A, B], [A, B], [A, B])
    frozen = window.members[C]
    assert (frozen.samples, frozen.times, frozen.late_ratio, frozen.accepted_ratio) == (0, {}, 1.0, 0.0)
    assert (frozen.cpu_ratio, frozen.run_queue_ratio, frozen.throttled_ratio) == (None, None, None)


def test_with_fewer_than_n_accepted_the_last_one_counts_as_late(job):
    assert ratios(job.updates([A], [A], [A], [A]), A) == (1.0, 1.0)


def test_a_worker_that_joins_mid_window_is_measured_over_its_complete_iterations(job):
    joiner = MemberId(2, 1)
    job.update(A, B)
    job.member(joiner)
    job.update(A, joiner)  # accepted, but it was not present from the start
    window = job.updates([joiner, B], [A, B])
    assert ratios(window, joiner) == (1 / 2, 1 / 2)
    assert ratios(window, A) == (1 / 4, 3 / 4), "should count all four iterations"


def test_a_worker_present_for_less_than_half_a_window_has_no_ratios(job):
    joiner = MemberId(2, 1)
    job.updates([A, B], [A, B], [A, B], [A, B])
    job.update(A, B)
    job.update(A, B)
    job.member(joiner)
    window = job.updates([A, joiner], [joiner, A])
    assert ratios(window, joiner) == (None, None)
    assert window.members[joiner].samples == 2, "its timing samples should still count"


def test_an_iteration_in_which_a_worker_left_or_rejoined_does_not_count_for_it(job):
    job.update(A, B)
    job.gradient(A, place=0)
    job.member(A, "lost")
    job.member(A)
    job.update(B, C, silent=True)
    window = job.updates([A, B], [B, A])
    assert ratios(window, A) == (1 / 3, 1.0)


@pytest.mark.parametrize("event", ["lost", "fenced", "released", "restart", "exhausted"])
def test_an_absent_worker_is_not_late(job, event):
    job.updates([A, B], [A, B], [A, B], [A, B])
    job.member(C, event)
    assert C not in job.updates([A, B], [A, B], [A, B], [A, B]).members


def test_a_promotion_keeps_the_statistics(job):
    job.update(A, B)
    job.member(C, "promoted")
    assert ratios(job.updates([A, B], [A, B], [A, B]), C) == (1.0, 0.0)


def test_a_worker_that_misses_the_start_is_measured_from_the_second_iteration():
    job = Job()
    for who, at in ((A, 0.0), (B, 10.0), (C, 10.5)):
        job.now = at
        job.member(who)
    job.now = 10.0  # when B joined as the second worker and training started
    assert ratios(job.updates([A, B], [A, B], [C, A], [C, A]), C) == (1 / 3, 2 / 3)


def test_in_async_nobody_is_late_and_nothing_is_the_k_th_arrival():
    job = Job(is_async=True)
    for who in (A, B):
        job.member(who)
    window = job.updates([A], [A], [A], [B])
    assert ratios(window, A) == (None, 3 / 4)
    assert ratios(window, B) == (None, 1 / 4)
    assert window.arrivals == ()


# ---- evaluation ----------------------------------------------------------------------------------------


def evaluation(job: Job, rank: int) -> None:
    job.emit(Evaluation(at=job.now, iteration=0, rank=rank, metrics={"loss": 1.0}))


def test_an_evaluating_worker_is_not_measured(job):
    job.update(A, B)
    job.maker.evaluates(C)
    job.update(A, B)
    evaluation(job, C.rank)
    window = job.updates([C, A], [C, A])
    assert ratios(window, C) == (1 / 2, 1 / 2), "should count the first and the last iteration"


def test_a_worker_that_evaluates_for_most_of_a_window_is_left_out(job):
    job.maker.evaluates(C)
    assert C not in job.updates([A, B], [A, B], [A, B], [A, B]).members


def test_a_lost_evaluator_stays_absent_when_its_evaluation_is_aborted(job):
    job.maker.evaluates(C)
    evaluation(job, C.rank)
    job.member(C, "lost")
    assert C not in job.updates([A, B], [A, B], [A, B], [A, B]).members


def test_the_evaluation_of_another_rank_does_not_end_a_workers_own(job):
    job.maker.evaluates(C)
    evaluation(job, A.rank)
    assert C not in job.updates([A, B], [A, B], [A, B], [A, B]).members


def test_a_worker_with_nothing_to_evaluate_is_present_again_with_its_next_gradient(job):
    job.maker.evaluates(C)
    job.update(A, B)
    job.late(C)
    assert ratios(job.updates([A, B], [A, B], [A, B]), C) == (1.0, 0.0)


# ---- the k-th arrival ----------------------------------------------------------------------------------


def test_late_gradients_are_further_arrivals_of_their_own_iteration(job):
    job.update(A, B)
    job.late(C, arrival_seconds=7.0)
    window = job.updates([A, B], [A, B], [A, B])
    assert window.arrivals == ((1, 1.0), (2, 2.0), (3, 7.0))


def test_a_gradient_that_arrives_after_its_window_closed_counts_in_the_next(job):
    first = job.updates([A, B], [A, B], [A, B], [A, B])
    job.late(C, arrival_seconds=7.0)
    second = job.updates([A, B], [A, B], [A, B], [A, B])
    assert first.arrivals == ((1, 1.0), (2, 2.0))
    assert second.arrivals == ((1, 1.0), (2, 2.0), (3, 7.0))


def test_the_arrival_order_is_unknown_after_an_abandoned_gradient(job):
    job.update(A, B)
    job.gradient(C, "dropped", reason="abandoned", iteration=0, to_the_end=False)
    job.late(MemberId(3, 0), arrival_seconds=7.0)
    assert job.updates([A, B], [A, B], [A, B]).arrivals == ((1, 1.0), (2, 2.0))


def test_a_later_abandonment_does_not_affect_earlier_arrivals(job):
    job.update(A, B)
    job.late(C, arrival_seconds=7.0)
    job.gradient(MemberId(3, 0), "dropped", reason="abandoned", iteration=0, to_the_end=False)
    assert job.updates([A, B], [A, B], [A, B]).arrivals[-1] == (3, 7.0)


@pytest.mark.parametrize(("behind", "known"), [(LOOK_BACK, True), (LOOK_BACK + 1, False)])
def test_iterations_long_past_have_no_further_arrivals(behind, known):
    job = Job(iterations=100)
    for _ in range(behind):
        job.update(A, B)
    job.late(C, behind=behind, arrival_seconds=70.0)
    while not job.windows:
        job.update(A, B)
    assert [k for k, _ in job.windows[-1].arrivals] == ([1, 2, 3] if known else [1, 2])


# ---- bounds --------------------------------------------------------------------------------------------


def test_kept_samples_are_bounded_and_spread_over_the_window():
    thinned: BoundedSample[int] = BoundedSample(limit=8)
    for value in range(1000):
        thinned.add(value)
    assert thinned.count == 1000
    assert thinned.kept == [0, 256, 512, 768]


@pytest.mark.parametrize("count", [0, 1, 7])
def test_as_long_as_they_are_few_all_are_kept(count):
    thinned: BoundedSample[int] = BoundedSample(limit=8)
    for value in range(count):
        thinned.add(value)
    assert (thinned.count, thinned.kept) == (count, list(range(count)))


def test_a_window_of_very_many_iterations_keeps_its_metrics():
    job = Job(iterations=20_000)
    job.member(A)
    for i in range(20_000):
        job.gradient(A, place=0, busy=float(i))
        job.update(A, silent=True)
    window = job.windows[-1]
    stats = window.members[A]
    assert (stats.samples, stats.late_ratio, stats.accepted_ratio) == (20_000, 1.0, 1.0)
    assert stats.times["busy"] == pytest.approx((10_000, 18_000), rel=0.01)
