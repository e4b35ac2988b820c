"""The ranks and causes that given step times lead to."""

import random

import pytest
from message_facts import mentions

from backupsync.analysis.busy_threads import ThreadLoad
from backupsync.analysis.waiting.attribution import WaitAnalyzer
from backupsync.analysis.waiting.lost_time import NO_STEPS
from backupsync.analysis.waiting.steps import Step
from backupsync.analysis.waiting.totals import WaitingTotals, name_ranks
from backupsync.ddp.timeline import Pass, Timeline, Work
from backupsync.protocol.wire.ddp_messages import Done
from backupsync.trace import Delay


def analyze(changes, ranks=4, iterations=100, noise=0.03, seed=0):
    """`changes` returns the fields in which a rank's step differs from the usual one."""
    analyzer, totals, draw = WaitAnalyzer(), WaitingTotals(), random.Random(seed)
    for iteration in range(iterations):
        steps = {}
        for rank in range(ranks):
            step = Step(1.0, data=0.01, other=0.05, size=100)._replace(**(changes(rank, iteration) or {}))
            steps[rank] = step._replace(compute=step.compute * draw.lognormvariate(0, noise))
        if analyzer.add(steps, max(one.busy for one in steps.values()) + 0.44):
            totals.take(analyzer.flush(0, iteration))
    return totals.breakdown()


def named(breakdown):
    return {one.cause: one.ranks for one in breakdown.findings if one.ranks or one.cause != "unknown"}


@pytest.mark.parametrize("ranks", [2, 8])
@pytest.mark.parametrize(
    ("fields", "every", "cause"),
    [
        ({"compute": 1.15}, 1, "compute"),
        ({"compute": 3, "other": 0.15}, 1, "compute"),
        ({"compute": 2, "throttling": 1}, 1, "throttling"),
        ({"compute": 2, "contention": 1}, 1, "contention"),
        ({"data": 2}, 4, "data"),
        ({"gc": 1}, 10, "gc"),
        ({"other": 20}, 50, "extra"),
        ({"other": 1, "data": None}, 1, "unknown"),
    ],
)
def test_the_rank_and_its_cause_are_named(ranks, fields, every, cause):
    assert named(analyze(lambda rank, at: rank == 1 and at % every == 0 and fields, ranks)) == {cause: (1,)}


def test_waiting_and_communication_are_shares_of_the_run():
    found = analyze(lambda rank, _: rank == 1 and {"compute": 2}, noise=0)
    assert (found.waiting_ratio, found.communication_ratio) == (1 / 2.5, 0.176)
    assert "2.00 times" in found.findings[0].message


def test_a_rank_with_a_smaller_batch_is_compared_by_its_time_per_example():
    def balanced(
        rank, iteration
    ):  # it is six times slower, and has a quarter of the examples from step 10 on
        return rank == 1 and (
            {"compute": 1.5, "size": 25, "batch_size": 0.25} if iteration >= 10 else {"compute": 6}
        )

    (finding,) = analyze(balanced, noise=0).findings
    assert (finding.ranks, "6.00 times" in finding.message) == ((1,), True)


@pytest.mark.parametrize(("lasting", "found"), [(20, {}), (60, {"compute": (1,)})])
def test_a_machine_that_is_slow_for_a_moment_is_not_named(lasting, found):
    slow = range(40, 40 + lasting)
    assert named(analyze(lambda rank, at: rank == 1 and at in slow and {"compute": 1.3})) == found


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({"compute": 1.25, "system": 0.35}, {}),
        ({"compute": 1.25, "system": 0.125}, {"compute": (1,)}),
        ({"compute": 2, "system": 1.1}, {"compute": (1,)}),
    ],
    ids=["more page faults", "slower in all parts", "too much for an allocator"],
)
def test_some_extra_time_in_the_kernel_is_not_blamed_on_the_machine(fields, found):
    assert named(analyze(lambda rank, _: fields if rank == 1 else {"system": 0.1})) == found


def test_most_machines_can_be_slow():
    assert named(analyze(lambda rank, _: rank > 0 and {"compute": 2})) == {"compute": (1, 2, 3)}


@pytest.mark.parametrize("noise", [0.02, 0.1, 0.4])
def test_noise_is_blamed_on_nobody(noise):
    assert [named(analyze(lambda *_: {}, 8, noise=noise, seed=seed)) for seed in range(5)] == [{}] * 5


@pytest.mark.parametrize(("slowdown", "machines"), [(1, {}), (1.3, {"compute": (2,)})])
def test_uneven_batches_are_told_from_a_slow_machine(slowdown, machines):
    def changes(rank, iteration):
        cost = random.Random(4 * iteration + rank).lognormvariate(0, 0.3)
        return {"size": 100 * cost, "compute": cost * (slowdown if rank == 2 else 1)}

    assert named(analyze(changes)) == {"batches": ()} | machines


def test_a_rank_that_always_has_longer_sequences_is_no_slow_machine():
    assert named(analyze(lambda rank, _: rank == 0 and {"size": 200, "compute": 3})) == {"batches": (0,)}


def test_a_machine_that_slows_down_late_in_a_run_is_named_within_100_iterations():
    found = analyze(lambda rank, at: rank == 1 and at > 1005 and {"compute": 1.15}, 2, iterations=1100)
    assert named(found) == {"compute": (1,)}


def test_a_hosts_delay_does_not_count_while_its_gpu_is_busy():
    step = Work([Pass(Done(iteration=0, forward=1, loading=0.8, gc_other=0.1), backward=2)]).step()
    assert (step.data, step.gc, step.busy) == (0, 0, 3)


@pytest.mark.parametrize(
    ("late", "launching", "found"),
    [
        (0.6, 0.6, {"data": (1,)}),
        (0.6, 0.1, {"data": (1,), "compute": (1,)}),
        (0.0, 0.6, {"compute": (1,)}),
    ],
    ids=["its GPU follows its host", "its GPU is slow too", "a full queue blocks the hosts"],
)
def test_a_gpu_is_not_called_slow_because_the_others_had_time_to_fill_their_queues(late, launching, found):
    def work(other, compute):
        done = Done(iteration=0, other=other, loading=other, forward=compute / 3, launching=launching)
        return Work([Pass(done, backward=compute * 2 / 3)])

    steps = Timeline([work(0, 0.3), work(late, 0.6)]).steps()
    assert [step.busy for step in steps.values()] == pytest.approx([0.3, 0.6 + late])
    assert named(analyze(lambda rank, _: steps[rank]._asdict(), 2, noise=0)) == found


def test_logging_between_the_model_and_backward_is_not_computing():
    step = Work([Pass(Done(iteration=0, forward=4, after_model=3), backward=2)]).step()
    assert (step.compute, step.other) == (3, 3)


def test_many_ranks_are_named_briefly():
    assert (
        name_ranks([*range(500), 502, 503], "abcde") == "ranks 0-499, 502, 503 on nodes a, b, c, d and others"
    )


def only_finding(changes, ranks=2, **options):
    (finding,) = analyze(changes, ranks, **options).findings
    return finding


def passes(forward, backward, **fields):
    return {"compute": forward + backward, "forward_share": forward / (forward + backward), **fields}


USUAL = passes(0.4, 0.6)
SOMETIMES_LATE = {
    "histograms": (
        lambda at: at % 20 == 10 and passes(0.4, 20.6, backward_line="a.py, line 7", hooks=2),
        ("in 5 iterations", "100.0 s longer in backward (a.py, line 7)", "2 more hooks"),
    ),
    "throttling": (
        lambda at: at % 10 < 3 and passes(1.2, 1.8),
        ("in 30 iterations", "24.0 s longer in forward and 36.0 s longer in backward"),
    ),
    "a pause on a slightly longer input": (
        lambda at: at % 20 == 10 and passes(15.4, 0.6, size=103),
        ("75.0 s longer in forward",),
    ),
    "compiling for a much longer input": (
        lambda at: at % 20 == 10 and passes(15.4, 0.6, compilations=1, size=500),
        ("75.0 s longer in forward", "5 more graphs"),
    ),
    "a busy neighbour": (
        lambda at: at % 10 < 3 and passes(0.8, 1.2, contention=1),
        ("30.0 s longer for a CPU",),
    ),
    "one long pause": (lambda at: at == 50 and passes(60.4, 0.6), ("in 1 iteration,",)),
    "very slow for a while": (lambda at: 40 <= at < 60 and passes(2, 3), ("in 20 iterations",)),
}


@pytest.mark.parametrize("ranks", [2, 3, 8])
@pytest.mark.parametrize(("late", "facts"), SOMETIMES_LATE.values(), ids=SOMETIMES_LATE)
def test_a_rank_that_is_sometimes_late_is_named_with_facts_and_no_remedy(ranks, late, facts):
    finding = only_finding(lambda rank, at: (rank == 1 and late(at)) or USUAL, ranks, noise=0)
    assert (finding.cause, finding.ranks, finding.remedy) == ("unknown", (1,), "")
    assert mentions(finding.message, *facts)


def test_the_iterations_in_which_a_rank_was_last_by_chance_are_not_counted():
    finding = only_finding(lambda rank, at: rank == 1 and at % 20 == 10 and {"compute": 21}, noise=0.1)
    assert mentions(finding.message, "in 5 iterations", "longer in forward and backward")


def test_two_ranks_that_are_late_at_different_times_are_both_named():
    assert named(analyze(lambda rank, at: rank == at % 10 < 2 and {"compute": 5}, 8)) == {"unknown": (0, 1)}


def test_a_rank_is_named_if_it_causes_most_of_a_large_unexplained_share():
    def changes(rank, iteration):
        return rank == 1 and iteration in (30, 70) and {"compute": 7}

    assert named(analyze(changes, 2)) == {}
    assert named(analyze(changes, 2, noise=0.1)) == {"unknown": (1,)}


def test_a_rank_that_begins_to_be_late_in_a_long_run_is_named():
    found = analyze(lambda rank, at: rank == 1 and at > 2000 and at % 5 == 0 and {"compute": 3}, 2, 2080, 0)
    assert named(found) == {"unknown": (1,)}


@pytest.mark.parametrize(("pause", "found"), [(1.5, {}), (3, {"unknown": (1,)})])
def test_a_short_pause_in_a_short_run_names_no_rank(pause, found):
    def changes(rank, iteration):
        return {"compute": 0.01 + pause * ((rank, iteration) == (1, 5))}

    assert named(analyze(changes, 2, iterations=20)) == found


@pytest.mark.parametrize("ranks", [2, 3, 8])
def test_much_waiting_for_varying_ranks_is_reported_without_calling_it_normal(ranks):
    for seed in range(10):
        found = analyze(lambda *_: {}, ranks, noise=0.4, seed=seed)
        assert found.lines()[1].endswith("waiting for varying ranks: unknown cause")
        assert len(found.lines()) == 2


@pytest.mark.parametrize(
    ("usual", "slow", "fact"),
    [
        (USUAL, passes(0.4, 1.3), "longer in backward"),
        (USUAL, passes(0.55, 0.6), "longer in forward"),
        (passes(1, 0.001), passes(1.7, 0.001, hooks=1), "1 more hook"),
        (USUAL, passes(0.8, 1.2, modules=6), "6 more modules"),
        (USUAL, passes(0.8, 1.2, compilations=1), "100 more graphs"),
    ],
    ids=["only backward", "only forward", "a forward hook", "a larger stage", "compiles in every step"],
)
def test_a_rank_that_may_do_more_work_in_every_step_is_no_slow_machine(usual, slow, fact):
    finding = only_finding(lambda rank, _: usual if rank else slow)
    assert (finding.cause, finding.ranks, finding.remedy) == ("unknown", (0,), "")
    assert mentions(finding.message, "times slower", fact)


@pytest.mark.parametrize(
    ("usual", "slow", "cause"),
    [
        (USUAL, passes(0.46, 0.69), "compute"),
        (USUAL, passes(0.52, 1.5), "compute"),
        (passes(0.9, 0.1), passes(1.8, 0.1), "compute"),
        (passes(0.02, 0.01), passes(0.3, 0.01), "compute"),
        (USUAL, passes(0.4, 1.6, contention=1), "contention"),
    ],
    ids=["both", "forward less so", "backward has a small share", "backward is short", "waits for a CPU"],
)
def test_a_machine_is_slow_if_all_phases_that_can_be_compared_are(usual, slow, cause):
    finding = only_finding(lambda rank, _: usual if rank else slow)
    assert (finding.cause, finding.ranks) == (cause, (0,))
    assert finding.remedy
    assert "replace" not in finding.remedy


@pytest.mark.parametrize("late_ranks", [(0, 1), (1,)], ids=["all ranks", "one rank"])
@pytest.mark.parametrize(("worker_start", "advised"), [(18, True), (2, False)])
def test_persistent_workers_are_advised_if_starting_them_takes_long(late_ranks, worker_start, advised):
    start = {"data": 20, "loader_start": 20, "worker_start": worker_start}
    finding = only_finding(lambda rank, at: rank in late_ranks and at % 20 == 0 and start)
    assert (finding.cause, finding.ranks) == ("data", () if len(late_ranks) == 2 else late_ranks)
    assert finding.ratio == pytest.approx(0.4, abs=0.01)
    assert mentions(finding.message, "first batch")
    assert "persistent_workers=True" in finding.remedy if advised else not finding.remedy


def test_a_short_start_of_the_loader_is_no_finding():
    start = {"data": 2, "loader_start": 2, "worker_start": 2}
    assert not analyze(lambda _, at: at % 20 == 0 and start).findings


def delays_of(iterations, ready=None):
    """Return the seconds of waiting in one line, by cause and rank. Each iteration is a list of steps."""
    analyzer = WaitAnalyzer()
    for steps in iterations:
        analyzer.add(dict(enumerate(steps)), 0.0, ready)
    return {(delay.cause, delay.rank): delay.seconds for delay in analyzer.flush(0, 0).delays}


@pytest.mark.parametrize(
    ("loading", "ready", "shares_blame"),
    [
        pytest.param(0.45, None, False, id="less than half as late"),
        pytest.param(0.55, None, True, id="more than half as late"),
        pytest.param(0.45, 2.08, False, id="they have hardly waited earlier"),
        pytest.param(0.11, 2.12, True, id="they have waited earlier"),
        pytest.param(0.09, 2.12, False, id="less than a tenth as late"),
    ],
)
def test_which_rank_shares_the_blame_with_the_last_one(loading, ready, shares_blame):
    delays = delays_of([[Step(1, data=0), Step(1, data=loading), Step(1, data=1)]], ready)
    assert (("data", 1) in delays) == shares_blame
    assert sum(delays.values()) == pytest.approx((ready or 2) - (1 + loading / 2))


@pytest.mark.parametrize(("iterations", "rank"), [(19, None), (20, 1)])
def test_a_rank_is_named_for_its_inputs_only_after_a_whole_block(iterations, rank):
    assert delays_of([[Step(1, size=100), Step(2, size=200)]] * iterations).keys() == {("batches", rank)}


@pytest.mark.parametrize(
    ("pause", "peer_pause", "system", "is_named"),
    [
        pytest.param(2.1, 0, 0, False, id="under a tenth of the time"),
        pytest.param(2.3, 0, 0, True, id="over a tenth"),
        pytest.param(7.5, 2, 0, False, id="under four times as much as a typical rank"),
        pytest.param(8.5, 2, 0, True, id="over four times"),
        pytest.param(5, 0, 5, False, id="its allocator may be the cause"),
        pytest.param(10, 0, 10, True, id="too much for an allocator"),
    ],
)
def test_an_unexplained_delay_keeps_its_rank_only_if_it_stands_out(pause, peer_pause, system, is_named):
    iterations = [[Step(1), Step(1 + pause, system=system)], [Step(1 + peer_pause), Step(1)]]
    delays = delays_of(iterations + [[Step(1), Step(1)]] * 18)
    assert (("unknown", 1) in delays) == is_named
    assert sum(delays.values()) == pytest.approx(pause + peer_pause)


def line_of(iterations, seconds=0.0, dropped=NO_STEPS):
    """Return the line for these lists of steps. Rank 1 is on node b."""
    analyzer = WaitAnalyzer()
    analyzer.nodes[1] = "b"
    for steps in iterations:
        analyzer.add(dict(enumerate(steps)), seconds, dropped=dropped)
    return analyzer.flush(0, 0)


def test_an_iteration_needs_an_awaited_step_and_a_second_one_to_be_analyzed():
    assert line_of([[Step(1)]]) is None
    assert line_of([[]], dropped={0: Step(1), 1: Step(1)}) is None
    assert line_of([[Step(1)]], dropped={1: Step(2)}).delays == ()


@pytest.mark.parametrize(("measured", "seconds", "communication"), [(10, 10, 2.5), (7, 8, 0.5)])
def test_communication_is_a_usual_transfer_and_the_time_after_the_last_rank(measured, seconds, communication):
    line = line_of([[Step(1, data=2, push=0.5), Step(1, data=6, push=1)]], measured)
    assert (line.seconds, line.communication_seconds, line.loading_seconds) == (seconds, communication, 2)


def test_waiting_is_divided_among_the_causes_in_proportion_to_their_delays():
    delays = delays_of([[Step(1, data=0, other=2), Step(1, data=3, gc=1)]])
    assert delays == {("data", 1): 1.5, ("gc", 1): 0.5}


def test_only_the_delay_that_a_slow_machine_causes_has_its_slowdown():
    delays = line_of([[Step(1), Step(2, gc=1)]] * 5).delays
    assert {(delay.cause, delay.node, delay.slowdown) for delay in delays} == {
        ("compute", "b", 2),
        ("gc", "b", 1),
    }


@pytest.mark.parametrize(
    ("late", "cause", "slowdown"), [(Step(2), "compute", 2), (Step(1, data=1), "data", 1)]
)
def test_a_hidden_loss_is_a_delay_without_waiting(late, cause, slowdown):
    (delay,) = line_of([[Step(1)]] * 8, 1.0, dropped={1: late}).delays
    assert delay == Delay(cause=cause, seconds=0, rank=1, node="b", slowdown=slowdown, hidden_seconds=2)


@pytest.mark.parametrize("data", [0.0, None], ids=["extra work", "a loader that cannot be seen"])
def test_work_between_passes_gets_the_line_of_its_longest_instance(data):
    late_steps = [Step(1, data, other=seconds, line=f"line {seconds}") for seconds in (2, 3, 2)]
    (delay,) = line_of([Step(1, data), late] for late in late_steps).delays
    assert (delay.seconds, delay.line) == (7, "line 3")


@pytest.mark.parametrize(
    ("fields", "line"),
    [
        (passes(1.4, 0.6), "forward"),
        (passes(0.4, 1.6), "backward"),
        (passes(0.5, 0.7, other=1.35), "between"),
    ],
)
def test_an_unexplained_delay_gets_the_line_of_the_phase_that_has_lost_most(fields, line):
    usual = Step(**USUAL, other=1, forward_line="forward", backward_line="backward", line="between")
    (delay,) = line_of([[usual, usual._replace(**fields)]]).delays
    assert (delay.cause, delay.line) == ("unknown", line)


@pytest.mark.parametrize(("seconds", "iterations"), [(0.9, 1), (1.1, 2)])
def test_the_facts_leave_out_delays_under_a_tenth_of_the_longest(seconds, iterations):
    (delay,) = line_of([[Step(1), Step(1 + seconds)], [Step(1), Step(11)]]).delays
    assert (delay.excess.iterations, delay.seconds) == (iterations, pytest.approx(10 + seconds))


def test_the_facts_about_a_known_cause_or_a_lasting_slowdown_include_the_short_delays():
    (loading,) = line_of([Step(1, data=0), Step(1, data=seconds)] for seconds in (0.5, 10)).delays
    (lasting,) = line_of([Step(1), Step(seconds, hooks=1)] for seconds in [2] * 19 + [40]).delays
    assert (loading.excess.iterations, lasting.excess.iterations) == (2, 20)


def test_no_rank_is_named_for_its_inputs_if_another_had_the_largest_once():
    steps = [Step(1, size=100), Step(2, size=200)]
    assert delays_of([steps] * 19 + [steps[::-1]]).keys() == {("batches", None)}


def test_less_time_in_the_kernel_does_not_make_an_unexplained_delay_stand_out():
    iterations = [[Step(1, system=0.5), Step(3.1)]] + [[Step(1), Step(1)]] * 19
    assert delays_of(iterations).keys() == {("unknown", None)}


LOGGER = ThreadLoad(0.9, "train.py, line 40")
PREFETCHER = ThreadLoad(0.3, "train.py, line 9")


@pytest.mark.parametrize("shared", [(), (PREFETCHER,)])
@pytest.mark.parametrize(
    "delay",
    [
        {"compute": 2},
        {"compute": 2, "contention": 1},
        {"compute": 2, "throttling": 1},
        {"data": 1},
        {"push": 1},
    ],
    ids=str,
)
def test_a_rank_with_an_extra_busy_thread_is_named_with_its_line_and_is_no_slow_worker(delay, shared):
    found = analyze(lambda rank, _: {"threads": shared} if rank else {"threads": (LOGGER, *shared), **delay})
    (finding,) = found.findings
    assert (finding.cause, finding.ranks, finding.remedy) == ("unknown", (0,), "")
    assert "1 more busy thread (train.py, line 40)" in finding.message
    assert (found.slow_workers, found.slow_worker_seconds) == ((), 0)


@pytest.mark.parametrize(
    ("own", "others", "cause"),
    [
        (1, 1, "compute"),
        (0.39, 0.1, "compute"),
        (0.4, 0.1, "unknown"),
        (0.07, 0, "compute"),
        (0.08, 0, "unknown"),
    ],
)
def test_a_thread_that_is_idle_or_in_all_ranks_hides_no_slow_machine(own, others, cause):
    slow = {"compute": 2, "threads": (ThreadLoad(own),)}
    assert named(analyze(lambda rank, _: {"threads": (ThreadLoad(others),)} if rank else slow)) == {
        cause: (0,)
    }


def test_a_thread_that_is_busy_now_and_then_hides_no_slow_machine():
    found = analyze(lambda rank, at: rank == 0 and {"compute": 2, "threads": (LOGGER,) * (at % 20 > 14)})
    assert named(found) == {"compute": (0,)}


def test_collections_in_the_same_step_of_all_ranks_count_and_get_only_the_advice_to_freeze():
    found = analyze(lambda rank, step: step % 10 == 0 and {"gc": 5 + rank}, ranks=2, noise=0)
    assert found.gc_ratio == pytest.approx(5 / 21, abs=0.001)
    assert [(one.cause, one.ratio) for one in found.findings] == [("gc", found.gc_ratio), ("gc", 0.048)]
    assert [one.remedy for one in found.findings if one.remedy] == ["call gc.freeze() before training"]


@pytest.mark.parametrize(("seconds", "causes"), [(0.07, []), (0.09, ["gc"])])
def test_collections_in_all_ranks_are_a_finding_from_a_twentieth_of_the_time(seconds, causes):
    assert [one.cause for one in analyze(lambda *_: {"gc": seconds}, noise=0).findings] == causes
