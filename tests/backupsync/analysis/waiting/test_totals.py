"""Which of a run's delays are reported, with given times on both sides of each limit."""

import pytest

from backupsync.analysis.waiting.totals import Finding, WaitingTotals, hidden_note, name_ranks
from backupsync.trace import Delay, Excess, Waiting


def line(*delays, seconds=100.0, **fields):
    return Waiting(
        at=0,
        iteration=0,
        seconds=seconds,
        communication_seconds=0,
        loading_seconds=0,
        delays=delays,
        **fields,
    )


def findings(*lines):
    totals = WaitingTotals()
    for waiting in lines:
        totals.take(waiting)
    return totals.breakdown().findings


def collecting(seconds, rank=1):
    return Delay(cause="gc", seconds=seconds, rank=rank)


@pytest.mark.parametrize(
    ("cause", "rank", "run_seconds", "too_little", "enough"),
    [
        pytest.param("gc", 1, 100, 1.9, 2.1, id="2 percent for a known cause"),
        pytest.param("unknown", None, 100, 9, 11, id="10 percent for varying ranks"),
        pytest.param("gc", 1, 1, 0.15, 0.25, id="a fifth of a second in a short run"),
    ],
)
def test_the_least_waiting_that_is_reported(cause, rank, run_seconds, too_little, enough):
    assert not findings(line(Delay(cause=cause, seconds=too_little, rank=rank), seconds=run_seconds))
    assert findings(line(Delay(cause=cause, seconds=enough, rank=rank), seconds=run_seconds))


@pytest.mark.parametrize(("seconds", "ratios"), [(9, []), (11.11, [0.111])])
def test_the_start_of_the_loaders_is_reported_from_a_tenth_of_the_time(seconds, ratios):
    assert [finding.ratio for finding in findings(line(loader_start_seconds=seconds))] == ratios


@pytest.mark.parametrize(("seconds", "ranks"), [(1.9, (0,)), (2.1, (0, 1))])
def test_a_rank_is_named_for_a_fifth_of_the_worst_ranks_delay(seconds, ranks):
    (finding,) = findings(line(collecting(10, rank=0), collecting(seconds)))
    assert finding.ranks == ranks


@pytest.mark.parametrize(("seconds", "lines", "is_named"), [(4.1, 3, True), (3.9, 3, False), (4.1, 2, False)])
def test_a_new_problem_in_a_long_run_is_named_after_three_lines(seconds, lines, is_named):
    assert bool(findings(line(seconds=10_000), *[line(collecting(seconds))] * lines)) == is_named


def test_a_finding_gives_the_slowdown_of_its_costliest_rank():
    slower = Delay(cause="compute", seconds=20, rank=1, slowdown=2)
    slow = Delay(cause="compute", seconds=10, rank=0, slowdown=1.5)
    (finding,) = findings(line(slow, slower))
    assert "up to 2.00 times slower" in finding.message


@pytest.mark.parametrize(("other_seconds", "is_mentioned"), [(6.5, False), (6.8, True)])
def test_a_phase_is_mentioned_if_it_has_a_quarter_of_the_lost_time(other_seconds, is_mentioned):
    excess = Excess(iterations=1, forward_seconds=20, backward_seconds=-10, other_seconds=other_seconds)
    (finding,) = findings(line(Delay(cause="unknown", seconds=20, rank=1, excess=excess)))
    assert ("between passes" in finding.message) == is_mentioned


@pytest.mark.parametrize(
    ("ratio", "hidden_ratio", "is_mentioned"), [(0.1, 0.009, False), (0.1, 0.011, True), (0.001, 0.002, True)]
)
def test_a_hidden_loss_is_mentioned_if_it_is_one_percent_or_the_larger_part(
    ratio, hidden_ratio, is_mentioned
):
    assert bool(hidden_note(Finding(ratio=ratio, hidden_ratio=hidden_ratio))) == is_mentioned


def test_a_finding_about_many_ranks_fits_into_a_status():
    delays = [Delay(cause="gc", seconds=0.1, rank=2 * index, node=f"{index:0253}") for index in range(300)]
    (finding,) = findings(line(*delays))
    assert (len(finding.ranks), len(finding.nodes)) == (16, 16)
    assert len(finding.message) <= 1024
    assert name_ranks(range(0, 18, 2)) == "ranks 0, 2, 4, 6, 8, 10, 12, 14 and others"


def slow_machine(seconds, **fields):
    return Delay(cause="compute", seconds=seconds, rank=1, slowdown=2, **fields)


@pytest.mark.parametrize(
    ("slow_lines", "lines", "cause"),
    [(1, 2, "compute"), (2, 4, "compute"), (2, 5, "unknown"), (2, 8, "unknown"), (3, 8, "compute")],
)
def test_a_machine_must_be_slow_in_three_lines_or_in_half_of_a_short_run(slow_lines, lines, cause):
    (finding,) = findings(*[line(slow_machine(50))] * slow_lines, *[line()] * (lines - slow_lines))
    assert (finding.cause, finding.ranks) == (cause, (1,))


def test_a_machine_that_was_slow_for_a_moment_gets_no_slowdown_hidden_loss_or_remedy():
    (finding,) = findings(line(slow_machine(60, hidden_seconds=9)), line(), line())
    assert finding == Finding(ratio=0.2, ranks=(1,), message="waiting for rank 1: unknown cause")


@pytest.mark.parametrize(
    ("own_seconds", "varying_seconds", "is_named"),
    [
        pytest.param(5.9, 6, False, id="under half of the unexplained waiting"),
        pytest.param(6.1, 6, True, id="over half"),
        pytest.param(6.1, 3.8, False, id="over half of too little"),
        pytest.param(9.9, 20, False, id="under a tenth of the time"),
        pytest.param(10.1, 20, True, id="a tenth of the time by itself"),
    ],
)
def test_when_a_rank_is_named_for_unexplained_waiting(own_seconds, varying_seconds, is_named):
    own = Delay(cause="unknown", seconds=own_seconds, rank=1, excess=Excess())
    varying = Delay(cause="unknown", seconds=varying_seconds)
    assert any(finding.ranks for finding in findings(line(own, varying))) == is_named


def loading_finding(**excess):
    (finding,) = findings(line(Delay(cause="data", seconds=10, rank=1, excess=Excess(**excess))))
    return finding


@pytest.mark.parametrize(
    ("start_seconds", "other_seconds", "is_mentioned"),
    [
        pytest.param(4.9, 10, False, id="under half"),
        pytest.param(5.1, 10, True, id="over half"),
        pytest.param(0, -1, False, id="the rank has saved more time elsewhere"),
    ],
)
def test_a_ranks_late_data_is_put_down_to_the_start_of_its_loader_if_that_is_most_of_it(
    start_seconds, other_seconds, is_mentioned
):
    finding = loading_finding(loader_start_seconds=start_seconds, other_seconds=other_seconds)
    assert ("start of the loader" in finding.message) == is_mentioned
    assert ("num_workers" in finding.remedy) != is_mentioned


@pytest.mark.parametrize(("worker_seconds", "is_advised"), [(9.9, False), (10.1, True)])
def test_persistent_workers_are_advised_if_their_start_is_most_of_the_loaders(worker_seconds, is_advised):
    start = {"loader_start_seconds": 20, "worker_start_seconds": worker_seconds}
    (of_all_ranks,) = findings(line(**start))
    of_one_rank = loading_finding(other_seconds=20, **start)
    assert ("persistent_workers" in of_all_ranks.remedy) == is_advised
    assert ("persistent_workers" in of_one_rank.remedy) == is_advised


@pytest.mark.parametrize(
    ("field", "too_little", "enough", "fact"),
    [
        ("compilations", 0, 1, "; it compiled 1 more graph with torch.compile"),
        ("hooks", 0, 1, "; its model has 1 more hook"),
        ("modules", 0, 1, "; its model has 1 more module"),
        ("cpu_wait_seconds", 4.9, 5.1, "; it waited 5.1 s longer for a CPU"),
    ],
)
def test_the_least_difference_that_is_among_the_facts_about_a_rank(field, too_little, enough, fact):
    def message(value):
        excess = Excess(iterations=1, compute_seconds=20, **{field: value})
        (finding,) = findings(line(Delay(cause="unknown", seconds=20, rank=1, excess=excess)))
        return finding.message

    assert message(too_little).endswith("20.0 s longer in forward and backward")
    assert message(enough) == message(too_little) + fact


def test_a_finding_with_long_lines_fits_into_a_status():
    excess = Excess(iterations=1, compute_seconds=20, threads=1, thread_line="t" * 512)
    (finding,) = findings(line(Delay(cause="unknown", seconds=20, rank=1, line="m" * 512, excess=excess)))
    assert len(finding.message) == 1024
