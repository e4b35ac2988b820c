"""What given step times cost a job, and which workers are called slow for it."""

import random

import pytest

from backupsync.analysis.waiting.lost_time import BLOCK, LostTimeMeter, ends_block
from backupsync.analysis.waiting.slow_workers import CONFIRMING_BLOCKS, CONFIRMING_SECONDS, SlowWorkers
from backupsync.analysis.waiting.steps import Step
from backupsync.trace import LostTime


class Job:
    """Healthy steps compute for 2 s. A late worker's step is timed in one of four cases, and runs on."""

    def __init__(self, workers=4, backups=0, noise=0.02, seed=0):
        self.workers = workers
        self.needed = workers - backups
        self.noise = noise
        self.random = random.Random(seed)
        self.meter = LostTimeMeter()
        self.slow = SlowWorkers()
        self.now = 0.0
        self.running = {}
        self.ever_confirmed = set()

    def run(self, blocks, changes=lambda rank, iteration: {}):
        for _ in range(blocks):
            began = self.now
            for iteration in range(self.slow.blocks * BLOCK, (self.slow.blocks + 1) * BLOCK):
                self._iterate({rank: changes(rank, iteration) or {} for rank in range(self.workers)})
            self.slow.take(self.meter.flush(), self.now - began)
            self.ever_confirmed |= {worker.rank for worker in self.slow.confirmed()}
        return self

    def _iterate(self, changes):
        steps = {}
        for rank in changes.keys() - self.running.keys():
            step = Step(2.0, data=0.0)._replace(**changes[rank])
            steps[rank] = step._replace(compute=step.compute * self.random.lognormvariate(0, self.noise))
        order = sorted(steps, key=lambda rank: steps[rank].busy)
        accepted = {rank: steps[rank] for rank in order[: self.needed]}
        seconds = max(step.busy for step in accepted.values())
        for rank in order[self.needed :]:
            if self.random.random() < 0.25:
                self.running[rank] = (self.now + steps[rank].busy, steps[rank])
        self.now += seconds
        ended = [rank for rank, (end, _) in self.running.items() if end <= self.now + seconds / 2]
        self.meter.add(accepted, seconds, {rank: self.running.pop(rank)[1] for rank in ended})

    def rates(self):
        return {worker.rank: worker.lost_seconds / worker.seconds for worker in self.slow.confirmed()}


def slowed(factors):
    return lambda rank, iteration: {"compute": 2.0 * factors.get(rank, 1.0)}


@pytest.mark.parametrize("workers", [2, 3, 8])
@pytest.mark.parametrize("factor", [1.15, 1.4, 2.36])
def test_the_loss_is_the_time_that_the_job_would_have_saved(workers, factor):
    job = Job(workers).run(10, slowed({1: factor}))
    healthy = Job(workers).run(10)
    (worker,) = job.slow.confirmed()
    assert (worker.rank, worker.cause) == (1, "compute")
    assert worker.slowdown == pytest.approx(factor, rel=0.03)
    assert worker.lost_seconds == pytest.approx(job.now - healthy.now, rel=0.1)
    assert job.slow.hidden_seconds == 0


def test_two_slow_machines_share_the_loss_that_neither_causes_alone():
    job = Job().run(10, slowed({1: 1.4, 2: 1.4}))
    half = (job.now - Job().run(10).now) / 2
    assert [worker.lost_seconds for worker in job.slow.current()] == pytest.approx([half, half], rel=0.1)


@pytest.mark.parametrize("workers", [2, 5])
@pytest.mark.parametrize("factor", [1.4, 10, 40])
def test_a_worker_behind_a_backup_costs_the_work_that_it_does_not_do(workers, factor):
    job = Job(workers, backups=1).run(30, slowed({1: factor}))
    assert job.rates() == {1: pytest.approx((1 - 1 / factor) / workers, rel=0.1)}
    assert job.slow.waiting_seconds == 0


def test_a_very_slow_worker_behind_a_backup_is_found_although_its_peers_pause():
    def changes(rank, iteration):
        if rank == 2:
            return {"compute": 20.0}
        return iteration % 14 == 7 * rank and {"compute": 30.0}

    job = Job(3, backups=1).run(40, changes)
    (worker,) = job.slow.confirmed()
    assert worker.rank == 2
    assert worker.seconds > 0.6 * job.now


@pytest.mark.parametrize(
    "hidden",
    [{"compute": 4.0, "skipped": 2.5}, {"compute": 2.0, "batch_size": 0.5}],
    ids=["skip", "smaller batch"],
)
def test_a_skip_or_a_smaller_batch_hides_no_loss(hidden):
    job = Job(noise=0.005).run(10, lambda rank, iteration: rank == 1 and hidden)
    assert job.rates() == {1: pytest.approx(0.5 / 4, rel=0.1)}


@pytest.mark.parametrize(
    ("fields", "every", "cause"),
    [
        ({"compute": 3.0, "contention": 1.0}, 1, "contention"),
        ({"compute": 3.0, "throttling": 1.0}, 1, "throttling"),
        ({"push": 1.0}, 1, "push"),
        ({"data": 1.0}, 1, "data"),
        ({"data": 5.0}, 5, "data"),
    ],
)
def test_the_causes_that_a_new_pod_can_cure_count(fields, every, cause):
    job = Job().run(10, lambda rank, iteration: rank == 1 and iteration % every == 0 and fields)
    assert [(worker.rank, worker.cause) for worker in job.slow.confirmed()] == [(1, cause)]
    assert job.rates()[1] == pytest.approx(1 / 3, rel=0.15)


@pytest.mark.parametrize(
    "fields",
    [{"gc": 1.0}, {"other": 1.0}, {"compute": 3.0, "hooks": 2}, {"compute": 2.08}, {"data": 0.1}],
    ids=["gc", "extra work", "a hook", "4 % slower", "a short wait for data"],
)
def test_other_causes_and_slight_differences_do_not(fields):
    assert not Job().run(10, lambda rank, iteration: rank == 1 and fields).ever_confirmed


def test_a_worker_that_does_all_its_work_in_time_costs_nothing():
    job = Job().run(10, lambda rank, iteration: {0: {"other": 5.0}, 1: {"compute": 2.8}}.get(rank))
    assert job.rates() == {1: 0}


def test_larger_batches_are_not_a_slow_machine():
    job = Job().run(10, lambda rank, iteration: {"compute": 3.0, "size": 150} if rank == 1 else {"size": 100})
    assert not job.ever_confirmed


@pytest.mark.parametrize("probability", [0.02, 0.1, 0.3])
def test_stalls_that_all_loaders_have_name_nobody(probability):
    draw = random.Random(1)
    job = Job().run(60, lambda rank, iteration: draw.random() < probability and {"data": 10.0})
    assert not job.ever_confirmed


@pytest.mark.parametrize(("workers", "backups"), [(2, 1), (4, 0), (8, 2), (8, 6)])
def test_random_step_times_name_nobody(workers, backups):
    assert not Job(workers, backups, noise=0.2).run(60).ever_confirmed


def test_noise_does_not_interrupt_a_slowdown():
    job = Job(noise=0.2).run(60, slowed({1: 1.4}))
    (worker,) = job.slow.confirmed()
    assert worker.seconds > 0.9 * job.now


@pytest.mark.parametrize(("fields", "blocks"), [({"compute": 3.0}, 2), ({"data": 1.0}, 3)])
def test_the_loss_is_forgotten_once_the_worker_has_stayed_fast(fields, blocks):
    job = Job().run(10, lambda rank, iteration: rank == 1 and fields)
    (before,) = job.slow.confirmed()
    assert not job.run(blocks).slow.current()
    job.run(35)
    (again,) = job.run(3, lambda rank, iteration: rank == 1 and fields).slow.current()
    assert again.lost_seconds < before.lost_seconds / 2
    assert job.slow.waiting_seconds >= before.lost_seconds + again.lost_seconds - 1


def test_a_new_process_is_not_judged_by_the_steps_of_the_old_one():
    job = Job().run(10, slowed({1: 1.4}))
    job.meter.forget(1)
    assert not job.run(1).slow.current()


def test_a_slowdown_is_confirmed_after_enough_blocks_and_seconds():
    def confirmed(blocks, seconds):
        slow = SlowWorkers()
        for _ in range(blocks):
            slow.take([LostTime(rank=1, cause="compute", slowdown=2, seconds=1)], seconds / blocks)
        return bool(slow.confirmed())

    assert confirmed(CONFIRMING_BLOCKS, CONFIRMING_SECONDS)
    assert not confirmed(CONFIRMING_BLOCKS - 1, 3 * CONFIRMING_SECONDS)
    assert not confirmed(10 * CONFIRMING_BLOCKS, CONFIRMING_SECONDS - 1)


def test_a_new_attempt_starts_from_zero_and_unanalyzed_iterations_count():
    slow = SlowWorkers()
    slow.take([LostTime(rank=1, cause="compute", slowdown=2, seconds=5)], 10)
    slow.take(
        [LostTime(rank=1, attempt=2, cause="compute", slowdown=2, seconds=1, hidden_seconds=2)], 10, scale=3
    )
    (worker,) = slow.current()
    assert (worker.attempt, worker.seconds, worker.lost_seconds) == (2, 30, 9)
    assert (slow.waiting_seconds, slow.hidden_seconds) == (8, 6)


def test_a_seldom_timed_rank_is_compared_with_the_median_of_its_peers_earlier_steps():
    meter = LostTimeMeter()
    for iteration in range(6 * BLOCK):
        peer = Step(1 + iteration % 5 / 10)
        dropped = {1: Step(3.6)} if iteration % BLOCK == BLOCK - 1 else {}
        meter.add({0: peer}, peer.compute, dropped)
    (loss,) = meter.flush()
    assert (loss.rank, loss.slowdown) == (1, pytest.approx(3.6 / 1.2))


# The following tests give exact times on both sides of each correction.


def losses_in(iterations, seconds=10.0, meter=None):
    """Return the losses by rank. Each iteration is a list of steps, and lasts `seconds`."""
    meter = meter or LostTimeMeter()
    for steps in iterations:
        meter.add(dict(enumerate(steps)), seconds)
    return {loss.rank: loss for loss in meter.flush()}


@pytest.mark.parametrize(
    ("steps", "waited"),
    [
        pytest.param([Step(1), Step(2), Step(4)], {1: 0.75, 2: 2.25}, id="in proportion to their lateness"),
        pytest.param([Step(1, gc=2), Step(2), Step(4)], {1: 0, 2: 1}, id="another rank is late anyway"),
        pytest.param([Step(1), Step(2, gc=2)], {1: 1}, id="its other delays would remain"),
        pytest.param([Step(1, data=1), Step(1, data=3, gc=1)], {1: 2}, id="the usual loading would remain"),
        pytest.param([Step(1, push=1), Step(1, push=3, gc=1)], {1: 2}, id="the usual transfer would remain"),
        pytest.param([Step(1), Step(4, skipped=2.5)], {1: 0.5}, id="nobody waits for a skipped pass"),
        pytest.param(
            [Step(1), Step(2, gc=2, skipped=3), Step(2)], {1: 0, 2: 1}, id="a cure makes no rank later"
        ),
        pytest.param([Step(1), Step(2, gc=2, skipped=0.5)], {1: 0.5}, id="a cured rank would skip nothing"),
        pytest.param([Step(1), Step(30)], {1: 10}, id="at most the whole iteration"),
    ],
)
def test_slow_ranks_cost_the_time_that_curing_them_would_save(steps, waited):
    losses = losses_in([steps] * BLOCK)
    assert {rank: loss.seconds / BLOCK for rank, loss in losses.items()} == pytest.approx(waited)


def test_a_hidden_loss_covers_only_computing_and_leaves_out_the_waiting():
    steps = [Step(1, other=1), Step(3, other=1, skipped=1.5)]  # its whole step takes twice as long
    loss = losses_in([steps] * BLOCK, seconds=2.5)[1]
    assert (loss.seconds / BLOCK, loss.hidden_seconds / BLOCK) == pytest.approx((0.5, 2.5 / 4 - 0.5))


@pytest.mark.parametrize(("data", "cause"), [(0.9, "compute"), (1.1, "data")])
def test_a_slow_machine_with_a_slow_loader_is_named_for_what_lengthens_its_steps_more(data, cause):
    assert losses_in([[Step(1, other=1), Step(2, data=data, other=1)]] * BLOCK)[1].cause == cause


HEALTHY = [Step(1), Step(1)]
SLOW = [Step(1), Step(2)]
STALLING = [Step(1), Step(1, data=1)]


def test_a_slowdown_is_found_in_the_latest_block_alone_or_in_four_blocks_together():
    unsteady = [SLOW, SLOW, SLOW, HEALTHY]
    assert losses_in([HEALTHY] * 60 + [SLOW] * 20)
    assert not losses_in(unsteady * 10)
    assert losses_in(unsteady * 20)
    assert losses_in([HEALTHY] * 40 + unsteady * 20)


@pytest.mark.parametrize(("slow_steps", "is_slow"), [(9, False), (11, True)])
def test_a_rank_stays_slow_while_most_of_its_steps_are(slow_steps, is_slow):
    meter = LostTimeMeter()
    losses_in([HEALTHY] * 60 + [SLOW] * 20, meter=meter)
    assert bool(losses_in([SLOW] * slow_steps + [HEALTHY] * (20 - slow_steps), meter=meter)) == is_slow


@pytest.mark.parametrize("late", [SLOW, STALLING], ids=["machine", "loader"])
@pytest.mark.parametrize(("fast_steps", "is_slow"), [(4, True), (5, False)])
def test_a_rank_needs_five_steps_to_show_that_it_is_fast_again(late, fast_steps, is_slow):
    meter = LostTimeMeter()
    losses_in([late] * BLOCK, meter=meter)
    assert bool(losses_in([[Step(1)]] * 80 + [HEALTHY] * fast_steps, meter=meter)) == is_slow


@pytest.mark.parametrize("late", [SLOW, STALLING], ids=["machine", "loader"])
def test_a_rank_whose_process_has_ended_is_not_slow_while_its_successor_starts(late):
    meter = LostTimeMeter()
    for _ in range(BLOCK):
        meter.add({0: late[0]}, 1.0, {1: late[1]})
    assert meter.flush()
    meter.forget(1)
    assert not losses_in([[Step(1)]] * BLOCK, meter=meter)


def test_the_dropped_steps_of_an_ended_process_are_not_held_against_its_successor():
    meter = LostTimeMeter()
    for _ in range(BLOCK):
        meter.add({0: Step(1)}, 1.0, {1: Step(2)})
    meter.forget(1)
    assert not losses_in([[Step(1)]] * BLOCK, meter=meter)


def seldom_timed(times, period=10, peers=(1,), paused_peers=None):
    """Return the slowdown of rank 9, which is dropped and has a step in every `period`-th iteration."""
    meter = LostTimeMeter()
    for seconds in times:
        for _ in range(period - 1):
            meter.add(dict(enumerate(map(Step, peers))), 1.0)
        meter.add(dict(enumerate(map(Step, paused_peers or peers))), 1.0, {9: Step(seconds)})
    return next((loss.slowdown for loss in meter.flush() if loss.rank == 9), 1)


@pytest.mark.parametrize(
    ("times", "slowdown"),
    [
        pytest.param([1] * 20 + [2] * 4, 1, id="four steps"),
        pytest.param([1] * 20 + [2] * 5, 2, id="five steady steps"),
        pytest.param([1] * 20 + [2, 2, 2, 4] * 5, 2, id="20 unsteady steps"),
        pytest.param([2, 2, 2, 1] * 20, 2, id="60 of 80"),
    ],
)
def test_the_evidence_that_a_seldom_timed_rank_needs(times, slowdown):
    assert seldom_timed(times) == pytest.approx(slowdown)


def test_a_seldom_timed_rank_is_compared_with_a_fast_peer():
    assert seldom_timed([4] * 5, peers=(2, 1, 2), paused_peers=(4, 4, 4)) == pytest.approx(4)


@pytest.mark.parametrize(("period", "slowdown"), [(2, 1), (3, 2)])
def test_a_rank_that_is_timed_in_half_of_the_iterations_is_compared_within_them(period, slowdown):
    assert seldom_timed([2] * 10, period, paused_peers=(2,)) == pytest.approx(slowdown)


@pytest.mark.parametrize(
    ("absences", "block_seconds", "is_confirmed"),
    [
        pytest.param([False] * 3, 20, True, id="three blocks and a minute"),
        pytest.param([False] * 3, 19, False, id="less than a minute"),
        pytest.param([False] * 2, 100, False, id="two blocks"),
        pytest.param([False], 240, True, id="four minutes of long steps"),
        pytest.param([False, True, False], 100, False, id="it was absent in one of three"),
    ],
)
def test_the_evidence_that_confirms_a_slowdown(absences, block_seconds, is_confirmed):
    slow = SlowWorkers()
    for is_absent in absences:
        slow.take(
            [LostTime(rank=1, cause="compute", slowdown=2, seconds=1, is_absent=is_absent)], block_seconds
        )
    assert bool(slow.confirmed()) == is_confirmed


@pytest.mark.parametrize(
    ("fast_seconds", "attempt", "sums"), [(100, 1, (150, 60)), (250, 1, (100, 40)), (100, 2, (100, 40))]
)
def test_fast_time_drains_the_sums_and_a_new_pod_starts_from_zero(fast_seconds, attempt, sums):
    slow = SlowWorkers()
    slow.take([LostTime(rank=1, cause="compute", slowdown=2, seconds=40)], 100)
    slow.take([], fast_seconds)
    assert slow.current() == ()
    slow.take([LostTime(rank=1, attempt=attempt, cause="compute", slowdown=2, seconds=40)], 100)
    (worker,) = slow.current()
    assert (worker.seconds, worker.lost_seconds) == sums
    assert not worker.is_confirmed, "the fast block is no evidence"


@pytest.mark.parametrize(("step_seconds", "iterations"), [(0.1, 20), (6, 20), (15, 8), (24, 5), (600, 5)])
def test_a_block_of_long_steps_ends_early(step_seconds, iterations):
    assert next(count for count in range(99) if ends_block(count, count * step_seconds)) == iterations


@pytest.mark.parametrize("healthy_blocks", [0, 16])
@pytest.mark.parametrize(("unevenness", "is_slow"), [(1.05, True), (1.15, False)])
def test_five_long_steps_show_a_slowdown_unless_uneven_batches_could(healthy_blocks, unevenness, is_slow):
    def block(slowdown):
        uneven = [Step(61 * unevenness ** (number % 2)) for number in range(5)]
        return [[Step(60), Step(60), Step(60 * slowdown), *[step] * 5] for step in uneven]

    meter = LostTimeMeter()
    for _ in range(healthy_blocks):
        assert not losses_in(block(1), seconds=60, meter=meter)
    assert list(losses_in(block(1.4), seconds=84, meter=meter)) == [2] * is_slow
