"""Each threshold of DDP mode's decisions, with given times on both sides of it."""

from collections import Counter

import pytest
from msgspec.structs import replace

from backupsync import reasons
from backupsync.ddp.decisions import WARM_UP, Decider
from backupsync.ddp.history import History, RankHistory
from backupsync.ddp.timeline import Timeline, Work
from backupsync.ddp.totals import describe_saving
from backupsync.protocol.wire.ddp_messages import Done, Ready
from backupsync.spec import SkipPolicy

from .simulated_ranks import Job, Times, scaled

ITERATION_TIME = SkipPolicy.ITERATION_TIME
DOES_NOT_PAY = reasons.SKIPPING_DOES_NOT_PAY


def computed(forward=1.0, **fields):
    fields = {"backward": 2 * forward, "size": 100, "examples": 100} | fields
    return Done(iteration=0, forward=forward, **fields)


def skipped(forward=1.0, **fields):
    return computed(forward, **{"backward": 0.0, "skipped": True} | fields)


def iterate(history, reports, times=1):
    """Add iterations with one pass per rank, and return the time that the last one saved."""
    for _ in range(times):
        timeline = Timeline([Work([history.add_pass(rank, done)]) for rank, done in enumerate(reports)])
        skips = {rank: [0] for rank, done in enumerate(reports) if done.skipped}
        saved = history.add_iteration(timeline, skips, timeline.seconds)
    return saved


def started(ranks=2):
    """Return a history that is past its first iteration, which it does not judge."""
    history = History(ranks, 1)
    iterate(history, [computed()] * ranks)
    return history


def iterations_until_slow(history, done):
    """Return after how many such passes the last of two ranks counts as slow; None if twenty do not do it."""
    for count in range(1, 21):
        iterate(history, [computed(), done])
        if history.ranks[1].is_slow:
            return count
    return None


@pytest.mark.parametrize(("factor", "iterations"), [(1.09, None), (1.11, 3)])
def test_a_machine_is_slow_after_three_iterations_that_take_a_tenth_longer(factor, iterations):
    assert iterations_until_slow(started(), computed(factor)) == iterations


@pytest.mark.parametrize(("on_time_since", "iterations"), [(0, 11), (20, 6), (32, 3)])
def test_a_verdict_takes_longer_while_other_ranks_have_often_been_late(on_time_since, iterations):
    history = started()
    history.ranks[0].late.extend([True] * 100 + [False] * on_time_since)
    assert iterations_until_slow(history, computed(2)) == iterations


@pytest.mark.parametrize(("chance", "iterations"), [(0.1, 1), (0.25, 1), (0.27, 2), (0.5, 2)])
def test_a_verdict_ends_soon_however_long_the_machine_was_slow(chance, iterations):
    rank = RankHistory()
    for _ in range(100):
        rank.judge(2.0, chance)
    for _ in range(iterations):
        assert rank.slowdown == 2
        rank.judge(1.0, chance)
    assert (rank.is_slow, rank.slowdown) == (False, 1)


@pytest.mark.parametrize(
    ("size", "examples", "iterations"),
    [(105, 100, 3), (106, 100, None), (100, 105, 3), (100, 106, None), (50, 48, 3), (50, 47, None)],
    ids=["larger", "too large", "more examples", "too many", "longer examples", "too long"],
)
def test_a_rank_is_compared_only_with_inputs_that_are_about_as_large(size, examples, iterations):
    assert iterations_until_slow(started(), computed(2, size=size, examples=examples)) == iterations


@pytest.mark.parametrize(("iterations_ago", "is_compared"), [(15, True), (16, False)])
def test_a_large_input_is_compared_with_those_of_sixteen_iterations(iterations_ago, is_compared):
    history = started()
    iterate(history, [computed(size=200), computed()])
    iterate(history, [computed()] * 2, times=iterations_ago - 1)
    iterate(history, [computed(), computed(2, size=200)])
    assert (history.ranks[1].evidence > 0) == is_compared


def test_a_rank_is_late_beside_a_peer_that_reports_no_time():
    history = started()
    iterate(history, [computed(0.001), computed(0)])
    assert history.ranks[0].evidence > 0


@pytest.mark.parametrize(("fast_peers", "factor"), [(8, 3), (7, 1.5)])
def test_a_rank_is_compared_with_the_median_of_the_fifteen_nearest_inputs(fast_peers, factor):
    history = started(30)
    peers = [computed(1 if rank <= fast_peers else 2, size=100 + rank) for rank in range(1, 30)]
    iterate(history, [computed(3), *peers])
    assert list(history.ranks[0].factors) == [factor]


@pytest.mark.parametrize(("between", "is_compared"), [(250, True), (260, False)])
def test_the_search_for_a_comparable_input_is_bounded(between, is_compared):
    history = started(between + 2)
    too_few_examples = [computed(size=101, examples=1)] * between
    iterate(history, [computed(2), *too_few_examples, computed(size=102)])
    assert (history.ranks[0].evidence > 0) == is_compared


def test_a_rank_can_be_compared_with_one_that_reports_no_time():
    history = started()
    iterate(history, [computed(0), computed()], times=3)
    assert [rank.is_slow for rank in history.ranks] == [False, True]


def test_a_slow_backward_pass_is_measured_again_ever_more_rarely():
    history = started(3)
    iterate(history, [computed(backward=6), computed(), computed()])
    intervals = []
    for _ in range(6):
        count = 0
        while history.backward_ratio(0) == 6 and count < 100:
            history.add_pass(0, skipped())
            count += 1
        intervals.append(count)
        history.add_pass(0, computed(backward=6))
    assert intervals == [2, 4, 8, 16, 32, 32]


@pytest.mark.parametrize(("outliers", "ratio"), [(1, 2), (2, 9)])
def test_one_long_backward_pass_does_not_change_the_usual_ratio(outliers, ratio):
    history = started()
    for backward in [2] * 5 + [9] * outliers:
        history.add_pass(0, computed(backward=backward))
    assert history.backward_ratio(0) == ratio


@pytest.mark.parametrize(
    ("done", "backward"),
    [(skipped(0.5), 1), (skipped(5), 2), (skipped(5, size=300), 6), (skipped(0.5, backward=1.5), 1.5)],
    ids=["short", "a pause in forward", "a larger input", "the skip took longer"],
)
def test_a_skipped_backward_pass_is_estimated_from_forward_within_what_was_seen(done, backward):
    history = started()
    iterate(history, [computed()] * 2)
    assert history.add_pass(0, done) == (done, backward, backward - done.backward)


@pytest.mark.parametrize(("longer", "lost"), [(0.11, 0), (0.13, 0.13)])
def test_a_skip_is_blamed_for_an_all_reduce_that_is_longer_by_a_fiftieth_of_the_iteration(longer, lost):
    history = started()
    iterate(history, [computed(all_reduce=1), computed(2, all_reduce=1)], times=3)
    reports = [computed(all_reduce=1 + longer), skipped(2, all_reduce=1 + longer)]
    assert iterate(history, reports, times=2) == pytest.approx(3 - lost)
    assert history.lost_overlap == pytest.approx(lost)


def test_with_accumulation_the_all_reduce_is_measured_in_the_last_pass():
    history = started()

    def accumulate(last_reports, skips):
        work = [
            Work([history.add_pass(rank, computed(done.forward, last=False)), history.add_pass(rank, done)])
            for rank, done in enumerate(last_reports)
        ]
        return history.add_iteration(Timeline(work), skips, 10)

    for _ in range(3):
        accumulate([computed(all_reduce=1), computed(2, all_reduce=1)], {})
    saved = [accumulate([computed(all_reduce=2), skipped(2, all_reduce=2)], {1: [1]}) for _ in range(2)]
    assert (saved, history.lost_overlap) == ([4 - 1] * 2, 1)


@pytest.mark.parametrize(("seconds", "plain_seconds"), [(7, 10), (1, 6)], ids=["a network", "late reports"])
def test_the_time_without_skips_includes_the_saving_and_at_least_the_slowest_rank(seconds, plain_seconds):
    history = started()
    iterate(history, [computed(), computed(2)])
    timeline = Timeline([Work([history.add_pass(0, computed())]), Work([history.add_pass(1, skipped(2))])])
    assert history.add_iteration(timeline, {1: [0]}, seconds) == 3
    assert history.plain_seconds[-1] == plain_seconds


def test_the_wait_for_a_loader_leaves_out_the_latest_and_the_longest():
    rank = RankHistory()
    rank.extra_other.extend([1, 50, 3, 20])
    assert rank.loader_wait == 2


def test_the_cost_of_a_skip_is_forgotten_after_200_iterations_without_one():
    history = started()
    iterate(history, [computed(all_reduce=1), skipped(backward=0.5, all_reduce=1)], times=3)
    iterate(history, [computed()] * 2, times=199)
    assert (history.lost_overlap, history.add_pass(1, computed()).avoidable) == (1, 1.5)
    iterate(history, [computed()] * 2)
    assert (history.lost_overlap, history.add_pass(1, computed()).avoidable) == (0, 2)


class Clocked:
    """A decider under IterationTime for four equal workers, whose iterations have taken ten seconds."""

    def __init__(self):
        self.decider = Decider(4, 1, policy=ITERATION_TIME)
        self.iteration = WARM_UP
        for iteration in range(WARM_UP):
            for rank in range(4):
                done = replace(computed(3, other=1), iteration=iteration)
                self.decider.on_done(rank, done, 10 * (iteration + 1))


@pytest.mark.parametrize(("spread", "grace"), [(0, 0.5), (1, 1), (5, 2)])
def test_the_grace_of_a_late_rank_grows_with_the_spread_of_the_others(spread, grace):
    job = Clocked()
    for rank, at in enumerate([30, 30, 30 + spread]):
        job.decider.on_ready(rank, Ready(job.iteration, 0, 3.0), at)
    due = 30 + spread + grace
    assert job.decider.expire(due - 0.01) == []
    assert [rank for rank, _ in job.decider.expire(due)] == [3]
    assert job.decider.due is None


def test_passes_of_iterations_that_never_complete_are_forgotten():
    job = Clocked()
    for rank in range(3):
        job.decider.on_ready(rank, Ready(job.iteration, 0, 3.0), 30)
    for later in range(1, 4096):
        job.decider.on_ready(0, Ready(job.iteration + later, 0, 3.0), 30)
    assert job.decider.due is not None
    job.decider.on_ready(0, Ready(job.iteration + 4096, 0, 3.0), 30)
    assert job.decider.due is None


@pytest.mark.parametrize(("factor", "asks"), [(1.1, False), (1.12, True)])
def test_iteration_time_tolerates_a_tenth_of_an_iteration(factor, asks):
    job = Job(lambda rank, *_: scaled(factor if rank == 2 else 1), policy=ITERATION_TIME, iterations=WARM_UP)
    assert job.decider.pace(2).slow == asks


@pytest.mark.parametrize(("factor", "passes"), [(1.25, 1), (1.28, 2)])
def test_a_second_slow_rank_skips_no_pass_for_a_quarter_of_its_time(factor, passes):
    """To keep up with rank 0, rank 1 would have to save 1.2 or 1.3 backward passes."""
    speeds = {0: 2, 1: factor}
    job = Job(lambda rank, *_: scaled(speeds.get(rank, 1)), workers=8, backups=2, passes=4, iterations=7)
    last_skips = Counter(rank for index in range(4) for rank in job.skipped.get((6, index), ()))
    assert last_skips == {0: 3, 1: passes}


def in_turn(odd_times):
    """The three ranks take turns to have `odd_times(iteration)`, so that none counts as a slow machine."""
    return lambda rank, at, _: odd_times(at) if rank == at % 3 else Times()


def late_with_cost(cost):
    return scaled(cost, size=round(100 * cost), other=8)


@pytest.mark.parametrize(("cost", "length"), [(1.28, None), (1.32, "long"), (0.78, None), (0.75, "short")])
def test_a_bias_of_three_tenths_is_reported_after_five_skips(cost, length):
    job = Job(in_turn(lambda _: late_with_cost(cost)), workers=3, policy=ITERATION_TIME, iterations=10)
    if length is None:
        assert job.skipped and not job.warnings
    else:
        assert f"so {length} examples" in job.warnings[reasons.SLOW_BATCHES_DIFFER]
        assert job.first_warned[reasons.SLOW_BATCHES_DIFFER] == WARM_UP + 4


def test_a_bias_among_very_different_batches_needs_four_standard_errors():
    """The mean of the logarithms is 2/3 of their deviation, which four standard errors need 36 skips for."""
    times = in_turn(lambda at: late_with_cost(3 if at % 2 else 0.8))
    job = Job(times, workers=3, policy=ITERATION_TIME, iterations=50)
    assert 33 <= job.first_warned[reasons.SLOW_BATCHES_DIFFER] <= 41


@pytest.mark.parametrize(
    ("step", "stall", "every", "warns"),
    [(3, 0.32, 1, False), (3, 0.35, 1, True), (0.03, 0.019, 1, False), (0.03, 0.021, 1, True),
     (3, 1, 7, False), (3, 1, 6, True)],
    ids=["9.6 % of a step", "10.4 % of a step", "19 ms", "21 ms", "4.5 % of the job", "5.3 % of the job"],
)  # fmt: skip
def test_only_waits_that_matter_are_reported(step, stall, every, warns):
    def times(rank, iteration, _):
        return scaled(step / 3, other=stall if rank == 2 and iteration % every == 0 else 0)

    assert bool(Job(times, workers=3, backups=0, buffer="mean", policy=ITERATION_TIME).warnings) == warns


@pytest.mark.parametrize(("every", "who"), [(6, "for worker 2"), (4, "for one worker or another")])
def test_a_worker_is_named_if_it_causes_four_fifths_of_the_waiting(every, who):
    def times(rank, iteration, _):
        stalling_rank = 2 if iteration % every else 1
        return Times(other=1 if rank == stalling_rank else 0)

    assert who in Job(times, workers=3, iterations=25).warnings[DOES_NOT_PAY]


@pytest.mark.parametrize(
    ("times", "cause", "iterations"),
    [
        (Times(1.45, other=0.55), "to load its data", 5),
        (Times(1.55, other=0.45), "longer than the size of their input explains", 15),
        (scaled(2, size=122), "longer than the size of their input explains", 15),
        (scaled(2, size=123), "costly batches, which", 15),
    ],
)
def test_a_cause_must_explain_half_of_the_wait_and_outlast_the_test_for_a_slow_machine(
    times, cause, iterations
):
    job = Job(in_turn(lambda _: times), workers=3, iterations=20)
    assert cause in job.warnings[DOES_NOT_PAY]
    assert job.first_warned[DOES_NOT_PAY] == iterations


def test_the_same_loss_is_reported_after_five_different_values():
    job = Job(lambda _, at, __: Times(loss=at // 2), iterations=12)
    assert job.first_warned == {reasons.SAME_RANK: 8}


@pytest.mark.parametrize(("saved", "words"), [(0.9, "less than 1%"), (1.1, "an estimated")])
def test_a_saving_below_a_hundredth_is_not_given_as_a_number(saved, words):
    assert words in describe_saving(saved, 100, backups=0, left_out=0)
