"""Who skips in DDP mode and what the job reports, with given times instead of a clock."""

import random
from collections import Counter
from statistics import fmean

import pytest
from hypothesis import given
from hypothesis import strategies as st
from message_facts import mentions

from backupsync import reasons
from backupsync.ddp.decisions import WARM_UP, Decider
from backupsync.protocol.wire.ddp_messages import Done
from backupsync.spec import SkipPolicy

from .simulated_ranks import Job, Times, scaled

ITERATION_TIME = SkipPolicy.ITERATION_TIME
ADAPTED = 4
"""The first iteration in which a machine that is always slow skips."""
NETWORK = {"all_reduce": 1.5, "exposed": 0.5}


def slow(factor, ranks=(2,)):
    return lambda rank, *_: scaled(factor if rank in ranks else 1)


def stalls(seconds, every=1):
    return lambda rank, at, index: Times(other=seconds * (rank == 2 and at >= 4 and at % every == index == 0))


def drawn(draw, *, visible, machine=1):
    """Batches whose cost is `draw(generator)`. Rank 2's machine is `machine` times slower."""

    def times(rank, iteration, index):
        cost = draw(random.Random(f"{rank} {iteration} {index}"))
        return scaled(cost * (machine if rank == 2 else 1), size=round(100 * (cost if visible else 1)))

    return times


def lognormal(generator):
    return generator.lognormvariate(0, 0.6)


def long_in_turn(*, visible):
    return lambda rank, at, _: scaled(3, size=300 if visible else 100) if rank == at % 3 else Times()


UNEVEN = {
    "lognormal": lognormal,
    "slightly uneven": lambda generator: generator.lognormvariate(0, 0.25),
    "one in five is long": lambda generator: 3 if generator.random() < 0.2 else 1,
    "every second is long": lambda generator: 3 if generator.random() < 0.5 else 1,
    "uniform": lambda generator: generator.uniform(0.1, 2),
}
PATTERNS = {
    "nobody slow": slow(1),
    **{f"one {factor} times slower": slow(factor) for factor in (1.15, 1.25, 1.4, 2.36, 5)},
    "half twice as slow": lambda rank, *_: scaled(1 + rank % 2),
    "uneven batches": drawn(lognormal, visible=True),
    "uneven batches and a slow machine": drawn(lognormal, visible=False, machine=2.36),
    "stalls": stalls(6, every=4),
    "a slow loader": stalls(3),
    "a slightly slow loader": stalls(0.4),
    "all loaders stall": lambda rank, at, _: Times(other=(5 + 0.01 * rank) * (at % 5 == 0)),
}
SCRIPTS = {
    "plain": {},
    "accumulation": {"passes": 4},
    "buffers": {"buffer": "mean"},
    "a collective before backward": {"collective": "train.py, line 9"},
    "accumulation with a collective per pass": {"passes": 3, "collective_before": "train.py, line 7"},
    "a network": NETWORK,
    "a slow network": {"all_reduce": 9, "exposed": 7.5},
    "skipping takes long": {"skip_seconds": 1.9},
}


@pytest.mark.parametrize("script", SCRIPTS)
@pytest.mark.parametrize("workers", [3, 8])
def test_the_time_per_trained_example_is_never_much_above_that_of_ddp(workers, script):
    ratios = {}
    for name, times in PATTERNS.items():
        plain, ours = (Job(times, workers=workers, backups=b, **SCRIPTS[script]) for b in (0, 1))
        ratios[name] = ours.per_example() / plain.per_example()
    assert max(ratios.values()) <= 1.03, ratios


@pytest.mark.parametrize("passes", [1, 4, 16])
@pytest.mark.parametrize("policy", SkipPolicy)
def test_a_slow_machine_does_not_delay_the_iteration(policy, passes):
    job = Job(slow(2.36), passes=passes, policy=policy, iterations=12)
    assert job.skipping_ranks == {2}
    assert min(job.skipped)[0] == (WARM_UP if policy is ITERATION_TIME else ADAPTED)
    assert job.updates[-1].seconds <= 1.1 * 3 * passes
    assert job.updates[-1].seconds + job.updates[-1].saved_seconds == pytest.approx(2.36 * 3 * passes)
    assert not job.warnings


def test_a_slightly_slow_machine_skips_only_where_its_batch_is_a_small_share():
    three = Job(slow(1.25), workers=3)
    assert not three.skipped
    assert mentions(three.warnings[reasons.SKIPPING_DOES_NOT_PAY], "worker 2", "1.25 times slower")
    assert "replace" not in three.warnings[reasons.SKIPPING_DOES_NOT_PAY].lower()
    assert three.first_warned[reasons.SKIPPING_DOES_NOT_PAY] < 10
    assert Job(slow(1.25), workers=8).skipping_ranks == {2}
    assert Job(slow(1.25), workers=3, policy=ITERATION_TIME).skipping_ranks == {2}


@pytest.mark.parametrize("visible", [True, False], ids=["padded", "packed"])
@pytest.mark.parametrize("workers", [2, 3, 8])
@pytest.mark.parametrize("costs", UNEVEN)
def test_equal_machines_compute_their_costly_batches(costs, workers, visible):
    times = drawn(UNEVEN[costs], visible=visible)
    job = Job(times, workers=workers, iterations=200)
    costly = [(at, rank) for at in range(200) for rank in range(workers) if times(rank, at, 0).forward > 1.2]
    assert sum(rank in job.skipped.get((at, 0), ()) for at, rank in costly) <= 0.02 * len(costly)
    assert reasons.SLOW_BATCHES_DIFFER not in job.warnings


def test_a_job_says_that_it_waits_for_costly_batches():
    warning = Job(long_in_turn(visible=True), workers=3).warnings[reasons.SKIPPING_DOES_NOT_PAY]
    assert mentions(warning, "costly batches", "similar length")


def test_slow_passes_on_inputs_of_the_same_size_are_not_blamed_on_the_length_of_the_examples():
    warning = Job(long_in_turn(visible=False), workers=3).warnings[reasons.SKIPPING_DOES_NOT_PAY]
    assert mentions(warning, "longer than the size of their input explains")
    assert "similar length" not in warning


def test_a_rank_that_always_has_the_larger_batch_computes_it():
    assert not Job(lambda rank, *_: scaled(4, size=200) if rank == 2 else Times()).skipped


def test_a_rank_that_always_has_fewer_but_longer_examples_computes_them():
    assert not Job(lambda rank, *_: scaled(3, examples=4) if rank == 2 else Times(examples=16)).skipped


def test_a_slow_machine_whose_loader_cannot_keep_up_stops_skipping():
    plain, ours = (
        Job(slow(3), workers=3, backups=b, loader=lambda r: 9 * (r == 2), iterations=100) for b in (0, 1)
    )
    assert ours.per_example() <= 1.03 * plain.per_example()
    assert ours.saved == pytest.approx(plain.now - ours.now, abs=0.02 * plain.now)
    assert mentions(ours.warnings[reasons.SKIPPING_DOES_NOT_PAY], "worker 2", "loader cannot keep up")


def test_a_slow_machine_that_also_saves_the_checkpoints_keeps_skipping():
    job = Job(
        lambda rank, at, _: scaled(3, other=100 * (at % 20 == 19)) if rank == 0 else Times(), iterations=60
    )
    assert sum(0 in job.skipped.get((at, 0), ()) for at in range(60)) == 60 - ADAPTED


@pytest.mark.parametrize("script", ["plain", "accumulation", "buffers", "a collective before backward"])
@pytest.mark.parametrize("every", [1, 4])
def test_late_data_is_computed_and_the_job_says_that_it_waits_for_it(every, script):
    job = Job(stalls(8, every), workers=8, **SCRIPTS[script])
    assert (job.skipped, list(job.warnings)) == ({}, [reasons.SKIPPING_DOES_NOT_PAY])
    assert mentions(job.warnings[reasons.SKIPPING_DOES_NOT_PAY], "worker 2", "load its data", "slow to load")


def test_two_slow_machines_are_compared_with_the_fast_one():
    job = Job(slow(3, (0, 1)), workers=3)
    assert [one.slowdown for one in job.decider.history.ranks] == pytest.approx([3, 3, 1])


def test_two_models_of_different_cost_are_no_bias():
    job = Job(lambda rank, at, _: scaled((1 + 3 * (at % 2)) * (3 if rank == 2 else 1)), workers=8)
    assert job.skipped
    assert not job.warnings


@pytest.mark.parametrize("policy", SkipPolicy)
def test_the_positions_keep_their_weights_if_some_steps_are_short(policy):
    job, shift = Job(slow(1.6), passes=lambda _, at: (4, 2)[at % 2], policy=policy, iterations=200), Counter()
    computed = Counter(iteration for iteration, *_ in job.computed)
    for iteration, index, *_ in job.computed:
        shift[index] += (4, 2)[iteration % 2] / computed[iteration]
    assert job.skipped
    assert [shift[index] for index in range(4)] == pytest.approx([200, 200, 100, 100], abs=2)


def test_the_only_rank_that_still_has_data_computes_it():
    def times(rank, iteration, _):
        epoch, step = divmod(iteration, 10)
        return scaled(30, size=30) if step < 6 or (rank + epoch) % 3 == 0 else scaled(1, size=1)

    assert not Job(times, workers=3, iterations=60).skipped


@pytest.mark.parametrize("visible", [True, False], ids=["padded", "packed"])
def test_a_slow_machine_skips_long_and_short_batches_alike(visible):
    times = drawn(lambda generator: generator.lognormvariate(0, 0.3), visible=visible, machine=2.36)
    job = Job(times, workers=8, iterations=200)
    own = {at: times(2, at, 0).forward for at in range(200)}
    skipped = [seconds for at, seconds in own.items() if 2 in job.skipped.get((at, 0), ())]
    assert len(skipped) > 160
    assert sum(skipped) / len(skipped) == pytest.approx(sum(own.values()) / len(own), rel=0.05)
    assert reasons.SLOW_BATCHES_DIFFER not in job.warnings


BATCHES = {
    "short": lambda times: times._replace(forward=times.forward / 10, backward=times.backward / 10, size=10),
    "long": lambda times: times._replace(forward=times.forward * 9, backward=times.backward * 9, size=900),
    "costly": lambda times: times._replace(forward=times.forward * 9, backward=times.backward * 9),
    "slow to load": lambda times: times._replace(other=20),
}


def skips_with_changed_batch(factor, passes, change, changed_at):
    """Return the skips up to iteration 12, if rank 2 has an unusual batch in iteration `changed_at`."""

    def times(rank, iteration, index):
        usual = slow(factor)(rank)
        return change(usual) if (rank, iteration, index) == (2, changed_at, 0) else usual

    return Job(times, workers=8, passes=passes, iterations=13).skipped


@pytest.mark.parametrize("factor", [1, 1.14, 1.2, 2.36])
@pytest.mark.parametrize("passes", [1, 3])
def test_a_batch_has_no_influence_on_whether_it_is_skipped(factor, passes):
    usual = skips_with_changed_batch(factor, passes, None, changed_at=None)
    for name, change in BATCHES.items():
        assert skips_with_changed_batch(factor, passes, change, changed_at=12) == usual, name


@pytest.mark.parametrize("factor", [1, 1.14, 1.2, 2.36])
def test_neither_has_its_loading_if_the_loop_fetches_it_an_iteration_ahead(factor):
    usual = skips_with_changed_batch(factor, 1, None, changed_at=None)
    assert skips_with_changed_batch(factor, 1, BATCHES["slow to load"], changed_at=11) == usual


@pytest.mark.parametrize("machine", [1, 2.36])
def test_shuffled_costly_batches_of_the_same_shape_are_skipped_as_often_as_the_others(machine):
    times = drawn(UNEVEN["one in five is long"], visible=False, machine=machine)
    job = Job(times, workers=4, iterations=1000)
    was_skipped = {True: [], False: []}
    for at in range(1000):
        was_skipped[times(2, at, 0).forward > machine].append(2 in job.skipped.get((at, 0), ()))
    assert fmean(was_skipped[True]) == pytest.approx(fmean(was_skipped[False]), abs=0.05)


def test_a_machine_that_has_recovered_skips_only_once_more_and_the_next_slow_one_skips():
    job = Job(lambda rank, at, _: scaled(2.36 if rank == at // 10 else 1))
    assert job.skipped == {(at, 0): {(at - 1) // 10} for at in range(ADAPTED, 40) if at % 10 not in (1, 2)}


@pytest.mark.parametrize("policy", SkipPolicy)
def test_a_rank_that_was_slow_only_in_backward_skips_until_it_has_recovered(policy):
    job = Job(lambda rank, at, _: Times(1, 6 if rank == 1 and at < 10 else 2), policy=policy)
    assert job.skipped[7, 0] == {1}
    assert max(job.skipped)[0] < 20


@pytest.mark.parametrize("policy", SkipPolicy)
def test_slow_machines_skip_only_if_there_are_backups_for_all(policy):
    assert not Job(slow(2.36, (0, 1)), workers=8, policy=policy).skipped
    assert Job(slow(2.36, (0, 1)), workers=8, backups=2, policy=policy).skipped[9, 0] == {0, 1}


@pytest.mark.parametrize("policy", SkipPolicy)
def test_only_the_slow_ranks_of_a_worker_skip(policy):
    assert Job(slow(2.36, (3, 5)), processes=3, policy=policy).skipped[5, 0] == {3, 5}


@pytest.mark.parametrize(("lost_overlap", "last_skip"), [(0, 19), (2.5, 5)])
def test_a_slow_machine_computes_once_skips_have_lost_their_saving_in_the_all_reduce(lost_overlap, last_skip):
    job = Job(slow(1.4), workers=16, all_reduce=7.5 + lost_overlap, exposed=7.5, iterations=20)
    assert [at for at, _ in job.skipped] == list(range(ADAPTED, last_skip + 1))


@pytest.mark.parametrize(
    ("script", "reason", "facts"),
    [
        ({"buffer": "norm.mean"}, reasons.BUFFER_BROADCAST_WAITS, ("norm.mean", "broadcast_buffers=False")),
        (
            {"collective": "a.py, line 9"},
            reasons.COLLECTIVE_BEFORE_BACKWARD,
            ("a.py, line 9", "after backward"),
        ),
        (
            {"collective_before": "a.py, line 7"},
            reasons.COLLECTIVE_BEFORE_BACKWARD,
            ("line 7", "data loading"),
        ),
    ],
)
@pytest.mark.parametrize("backups", [0, 1])
def test_iteration_time_names_the_collective_that_waits_for_late_data(backups, script, reason, facts):
    job = Job(stalls(2), workers=3, backups=backups, iterations=24, policy=ITERATION_TIME, **script)
    assert (job.saved, list(job.warnings)) == (0, [reason])
    assert mentions(job.warnings[reason], "waited 40 s for worker 2", *facts)
    assert job.first_warned[reason] < 10


def test_a_collective_before_backward_limits_what_a_slow_machine_saves():
    job = Job(slow(2.36), workers=3, collective="train.py, line 9")
    assert job.updates[-1].saved_seconds == pytest.approx(2 * 1.36)
    assert list(job.warnings) == [reasons.COLLECTIVE_BEFORE_BACKWARD]


@pytest.mark.parametrize("script", ["plain", "accumulation", "buffers", "a collective before backward"])
@pytest.mark.parametrize("policy", SkipPolicy)
@pytest.mark.parametrize(
    "times",
    [slow(1.25), slow(2.36), slow(5), stalls(2), long_in_turn(visible=True), long_in_turn(visible=False)],
    ids=["1.25", "2.36", "5", "stalls", "padded", "packed"],
)
def test_the_reported_and_the_predicted_saving_are_the_measured_one(times, policy, script):
    plain, ours = (Job(times, workers=3, backups=b, policy=policy, **SCRIPTS[script]) for b in (0, 1))
    assert not plain.skipped
    assert ours.saved == pytest.approx(plain.now - ours.now, abs=0.02 * plain.now)
    assert plain.saved == pytest.approx(plain.now - ours.now, abs=0.05 * plain.now)


@pytest.mark.parametrize("script", ["a network", "a slow network", "skipping takes long"])
@pytest.mark.parametrize("times", [slow(5), stalls(3)], ids=["machine", "loader"])
def test_the_reported_saving_counts_what_a_skip_costs(times, script):
    plain, ours = (Job(times, workers=8, backups=b, **SCRIPTS[script]) for b in (0, 1))
    assert ours.saved == pytest.approx(plain.now - ours.now, abs=0.02 * plain.now)


def test_nothing_is_predicted_for_passes_that_cannot_be_skipped():
    job = Job(slow(2.36), backups=0, skippable=False)
    assert (job.saved, job.work_left_out, job.warnings) == (0, 0, {})


def test_the_work_of_a_slow_machine_counts_as_much_as_that_of_the_others():
    assert Job(slow(2.36), workers=3, iterations=200).work_left_out == pytest.approx(1 / 3, abs=0.01)


@pytest.mark.parametrize("visible", [True, False], ids=["padded", "packed"])
def test_iteration_time_skips_costly_batches_and_says_so_while_the_job_runs(visible):
    job = Job(long_in_turn(visible=visible), workers=3, policy=ITERATION_TIME, iterations=100)
    assert job.skipped == {(at, 0): {at % 3} for at in range(WARM_UP, 100)}
    assert job.work_left_out == pytest.approx(0.6, abs=0.02)
    assert mentions(job.warnings[reasons.SLOW_BATCHES_DIFFER], "times as much", "long examples")
    assert job.first_warned[reasons.SLOW_BATCHES_DIFFER] < 20


@pytest.mark.parametrize("policy", SkipPolicy)
def test_ranks_that_are_nearly_on_time_compute_every_pass(policy):
    noise = random.Random(0)
    job = Job(lambda *_: Times(noise.gauss(1, 0.03), noise.gauss(2, 0.06)), iterations=200, policy=policy)
    assert (job.skipped, job.saved, job.warnings) == ({}, 0, {})


@pytest.mark.parametrize("policy", SkipPolicy)
def test_a_slow_rank_computes_the_micro_batches_that_it_has_time_for(policy):
    job = Job(slow(1.5), passes=8, policy=policy, iterations=12)
    assert sum(iteration == 11 for iteration, _ in job.skipped) == 4


@pytest.mark.parametrize("passes", [2, 3, 8])
@pytest.mark.parametrize(
    ("times", "policy"),
    [
        (slow(1.5), SkipPolicy.THROUGHPUT),
        (slow(1.5), ITERATION_TIME),
        (stalls(2), ITERATION_TIME),
        (lambda rank, _, index: Times(other=2 * (rank == 2 and index == 1)), ITERATION_TIME),
    ],
    ids=["machine", "machine at any price", "late first pass", "late second pass"],
)
def test_every_position_of_an_accumulated_step_keeps_its_weight(times, passes, policy):
    job, weights = Job(times, workers=3, passes=passes, policy=policy, iterations=200), Counter()
    computed = Counter(iteration for iteration, *_ in job.computed)
    for iteration, index, *_ in job.computed:
        weights[index] += passes / computed[iteration] / 200
    assert job.skipped or times(2, 9, 1).other
    # In the whole run, a position loses at most about the weight of one skipped pass.
    assert list(weights.values()) == pytest.approx([1] * passes, abs=max(2, passes) / 3 / 200)


@pytest.mark.parametrize("policy", SkipPolicy)
def test_skipping_ends_once_ranks_have_had_unequal_numbers_of_passes(policy):
    job = Job(slow(2.36), passes=lambda rank, at: 4 if (rank, at) == (0, 10) else 1, policy=policy)
    assert max(job.skipped)[0] in (9, 10)
    assert mentions(job.warnings[reasons.SKIPPING_UNSAFE], "different numbers", "micro-batches")


def test_a_rank_that_connects_in_the_middle_of_an_iteration_does_not_end_skipping():
    decider = Decider(2, 1)
    for rank, index in ((0, 0), (0, 1), (1, 1)):
        update = decider.on_done(rank, Done(iteration=0, index=index, last=index == 1), 0.0)
    assert update is not None
    assert not decider.unequal_passes


def test_a_report_that_overtakes_the_end_of_the_previous_iteration_is_kept():
    decider = Decider(2, 1)
    for rank, iteration in ((0, 0), (0, 1), (1, 0), (1, 1)):
        update = decider.on_done(rank, Done(iteration=iteration, forward=1.0 + rank), 0.0)
    assert (update.iteration, update.costs) == (1, [[1.0], [2.0]])


def test_a_pass_that_a_rank_did_not_have_takes_no_time_and_saves_none():
    decider = Decider(2, 1)
    for rank, index, last in ((0, 0, False), (0, 1, True), (1, 0, True)):
        done = Done(iteration=0, index=index, last=last, forward=1.0, backward=2.0)
        update = decider.on_done(rank, done, 0.0)
    (stage,) = update.timeline.stages
    assert (stage.seconds, stage.avoidable) == ([6, 3], [4, 2])


def test_ranks_with_the_same_losses_are_told_that_they_read_the_same_data():
    warning = Job(lambda _, at, __: Times(loss=1 / (1 + at))).warnings[reasons.SAME_RANK]
    assert mentions(warning, "same loss", "get_rank()")
    assert not Job(lambda rank, at, _: Times(loss=1 / (1 + at + rank))).warnings
    assert not Job(lambda _, at, __: Times(loss=1 / (1 + at)), collective="train.py, line 9").warnings


@given(
    st.integers(1, 4), st.integers(0, 3), st.integers(1, 2), st.integers(1, 3), st.integers(),
    st.sampled_from(SkipPolicy), st.booleans(),
)  # fmt: skip
def test_at_most_b_workers_skip_a_pass(needed, backups, processes, passes, seed, policy, varying):
    noise = random.Random(seed)
    speeds = [noise.choice([0, 1, 1, 5]) for _ in range((needed + backups) * processes)]
    job = Job(
        lambda rank, *_: Times(*(speeds[rank] * noise.lognormvariate(0, 1) for _ in range(3))),
        workers=needed + backups,
        backups=backups,
        processes=processes,
        passes=(lambda _, at: 1 + at % passes) if varying else passes,
        policy=policy,
        iterations=12,
    )
    assert [update.iteration for update in job.updates] == list(range(12))
    assert all(len({rank // processes for rank in ranks}) <= backups for ranks in job.skipped.values())
    assert all(update.saved_seconds >= -1e-9 for update in job.updates)


UNSHUFFLED = {
    "its sampler": {"skippable": False, "data_flaw": "its sampler does not shuffle"},
    "differ in length": {"dataset_length": lambda rank: 100 + rank},
}


@pytest.mark.parametrize("cause", UNSHUFFLED)
@pytest.mark.parametrize("backups", [0, 1])
def test_unshuffled_data_is_neither_skipped_nor_predicted_to_be_and_gets_one_warning(cause, backups):
    def times(rank, *_):
        return scaled(3 if rank == 2 else 1)

    assert Job(times, backups=backups, dataset_length=lambda _: 100).saved > 0
    job = Job(times, backups=backups, **UNSHUFFLED[cause])
    assert (job.skipped, job.saved, job.work_left_out) == ({}, 0, 0)
    assert list(job.warnings) == [reasons.DATA_NOT_SHUFFLED]
    assert mentions(job.warnings[reasons.DATA_NOT_SHUFFLED], cause, "set_epoch", "--script-shuffles")


@pytest.mark.parametrize(("backups", "first_warned"), [(1, {reasons.DATA_NOT_SHUFFLED: 1}), (0, {})])
def test_on_equal_machines_only_a_job_with_backup_workers_hears_of_unshuffled_data(backups, first_warned):
    job = Job(lambda *_: Times(), backups=backups, **UNSHUFFLED["its sampler"])
    assert job.first_warned == first_warned
