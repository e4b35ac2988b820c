"""Balancing is recommended where it would help, and a balanced worker is compared by its time per example."""

import math
import random
import re
from pathlib import Path

import pytest
from feature_jobs import EIGHT_GPUS
from message_facts import mentions

from backupsync.analysis.balancing import GUIDE, Limits, Measurement, rebalance
from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.waiting.balancing_advice import Option, RecentSteps, server_option
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.protocol.batch_ranges import MAX_BATCH_SIZE
from backupsync.trace import Iteration, Membership

from .test_parameter_server import Job, gradient, late_gradient


def option(batches=100, training=(), **aggregation):
    spec = {"training": {"batchSize": 32, **dict(training)}, "aggregation": aggregation}
    return server_option({"spec": spec}, batches)


def remedies(job, how=None):
    counters = job.recorder.counters
    return " ".join(one.remedy for one in counters.steps.advise(counters.waiting.breakdown(), how).findings)


def gain(text):
    return int(re.search(r"estimated (\d+)%", text)[1])


@pytest.mark.parametrize("part", ["compute", "data"])
def test_a_parameter_server_is_told_its_fields_and_the_gain(part):
    job = Job(8, 1).run(61, slow=range(4), **{part: 0.1})
    text = remedies(job, option(backupWorkers=1))
    assert mentions(text, "training.minBatchSize: 8", "adaptiveWait: true")
    # It would save 39 %, but the estimate is limited to the waiting: four of the six others wait for 0.1 s.
    assert gain(text) == pytest.approx(100 * (4 / 6 * 0.1) / 0.21, abs=3)
    assert "estimated" not in remedies(job)


def test_a_ddp_job_is_told_its_two_lines_unless_it_balances():
    job = Job(4).run(41, slow=(0, 1), compute=0.1, passes=2, examples=64)
    assert mentions(text := remedies(job), "balance(loader, max_batch_size=48)", "loader.weight")
    assert gain(text) == pytest.approx(100 * (1 - (0.4 / 3 + 0.01) / 0.21), abs=3)
    assert "estimated" not in remedies(job.run(1, compute=0.1, passes=2, examples=64, share=1.0))
    assert "now have smaller batches" in remedies(job.run(1, passes=2, examples=32, share=0.5))


def test_a_ddp_job_gets_the_advice_only_if_the_loaders_of_all_ranks_allow_it():
    def advice(**line):
        return remedies(Job(4).run(41, slow=(0, 1), compute=0.1, passes=1, examples=32, **line))

    assert "balance" not in advice(can_balance=False)
    assert mentions(advice(can_balance=True), "balance(loader", GUIDE, "Accelerate", "Trainer", "Lightning")
    assert "every loss" not in advice(can_balance=True)
    assert "if the loader has" not in advice(can_balance=True)
    assert "if the loader has a DistributedSampler" in advice(), "the trace of an older version"
    assert (Path(__file__).parents[4] / GUIDE).is_file()


@pytest.mark.parametrize(
    ("line", "fact"),
    [
        ({"share": 0.9}, "lower training.minBatchSize"),
        ({"share": 0.9, "passes": 1}, "raise max_batch_size"),
        ({"share": 1.0}, "keeps the batches equal"),
    ],
)
def test_a_balanced_job_that_still_waits_is_told_why(line, fact):
    assert fact in remedies(Job().run(41, compute=0.1, **line))


def test_no_gain_is_expected_while_rank_0_saves():
    steps = Job().run(41, compute=0.1).recorder.counters.steps
    slow, saving = SLOW_RANK, Finding(cause="extra", ratio=0.5)
    alone, both = (
        gain(steps.advise(TimeBreakdown(findings=findings), option()).findings[0].remedy)
        for findings in ((slow,), (slow, saving))
    )
    assert both == pytest.approx(alone / 2, abs=1)


def test_nothing_is_recommended_for_stalls_a_slow_link_or_a_worker_that_has_recovered():
    stalls = Job()
    for _ in range(15):
        stalls.run(3).run(1, data=0.5)
    for job in (stalls, Job().run(41, push=0.1), Job().run(41, compute=0.1).run(10)):
        assert (text := remedies(job, option())) and "estimated" not in text


def test_the_field_is_recommended_only_with_a_value_that_the_job_accepts():
    assert option(training={"accumulate": 8}).instruction == "set training.minBatchSize: 16"
    assert not any([option(None), option(localSteps=2), option(mode="Async"), server_option({}, 100)])
    assert not any(
        option(training=one) for one in ({"minBatchSize": 8}, {"batchSize": 1}, {"accumulate": 32})
    )


def test_the_recommended_size_can_be_split_among_the_processes_of_auto():
    worker = {"processes": "Auto", "template": EIGHT_GPUS}
    manifest = {"spec": {"training": {"batchSize": 48}, "worker": worker}}
    assert server_option(manifest, 100).instruction == "set training.minBatchSize: 16"


def test_a_worker_that_finishes_first_with_a_quarter_of_the_examples_is_slow_and_late():
    job, windows, found = Job(), WindowBuilder(20, 0, is_async=False), []
    job.recorder.write = lambda line: found.append(windows.on(line))
    windows.on(Membership(at=0, iteration=0, rank=1, attempt=1, event="joined"))
    job.run(20, compute=-0.05, data=0.025, share=0.25, to_the_end=True)
    (own,) = found[-1].members.values()
    times = [own.times[part][0] for part in ("busy", "compute", "data", "push")]
    assert (times, own.late_ratio) == (pytest.approx([0.31, 0.2, 0.1, 0.01], rel=0.05), 1)


def test_balanced_batches_are_not_called_uneven():
    job = Job()
    plain = job.gradient
    job.gradient = lambda rank, **more: plain(rank, **({"examples": 16, "share": 0.5} | more))
    findings = job.run(41, compute=0.01, examples=32, share=1.0).end().findings
    (slow,) = [finding for finding in findings if finding.cause != "unknown"]
    assert (slow.cause, slow.ranks, slow.ratio) == ("compute", (0, 2, 3), 0)  # they do half the work


# The following tests give exact times on both sides of each correction.

SLOW_RANK = Finding(cause="compute", ranks=(1,), ratio=0.5)
DDP_STEP = {"passes": 1, "examples": 32}


def recent(*gradients, seconds=2.0, backups=0, count=1, steps=None):
    """Add `count` iterations with these gradients to `steps`."""
    steps = steps or RecentSteps()
    live = len(gradients)
    sizes = {"required": live - backups, "accepted": live - backups, "live": live, "examples": 0}
    for _ in range(count):
        for line in gradients:
            steps.add_gradient(line)
        steps.add_update(Iteration(at=0, iteration=0, seconds=seconds, **sizes))
    return steps


def advice_from(steps, how=None, finding=SLOW_RANK):
    return steps.advise(TimeBreakdown(findings=(finding,)), how).findings[0].remedy


@pytest.mark.parametrize(
    ("batch_size", "smallest"), [(2, None), (3, 2), (MAX_BATCH_SIZE, 8192), (MAX_BATCH_SIZE + 1, None)]
)
def test_the_smallest_and_the_largest_batch_that_a_server_is_told_to_balance(batch_size, smallest):
    found = option(training={"batchSize": batch_size})
    assert (found and found.limits.minimum) == smallest


@pytest.mark.parametrize(("examples", "is_advised"), [(1, False), (2, True)])
def test_a_ddp_job_needs_two_examples_in_a_batch(examples, is_advised):
    step = {"passes": 1, "examples": examples}
    steps = recent(gradient(0, **step), gradient(1, 4, **step), seconds=4)
    assert ("max_batch_size=3)" in advice_from(steps)) == is_advised
    assert bool(advice_from(steps)) == is_advised


def test_the_short_last_batch_of_an_epoch_does_not_lower_the_recommended_size():
    steps = recent(gradient(0, **DDP_STEP), gradient(1, 2, passes=1, examples=10))
    assert "max_batch_size=48" in advice_from(steps)


@pytest.mark.parametrize("backups", [0, 1])
def test_a_ddp_job_is_told_to_give_up_its_backup_workers_if_it_has_any(backups):
    steps = recent(gradient(0, **DDP_STEP), gradient(1, 2, **DDP_STEP), backups=backups)
    assert ("backup workers to 0" in advice_from(steps)) == bool(backups)


@pytest.mark.parametrize(("seconds", "is_advised"), [(12, True), (14, False)])
def test_balancing_must_save_five_percent_of_the_time_with_communication(seconds, is_advised):
    steps = recent(gradient(0, **DDP_STEP), gradient(1, 2, **DDP_STEP), seconds=seconds)  # it saves 0.625 s
    assert bool(advice_from(steps)) == is_advised


def test_equal_workers_gain_nothing_from_balancing_even_if_one_is_dropped():
    assert not advice_from(recent(gradient(0), late_gradient(1), seconds=1, backups=1), option())


def test_the_gain_of_a_server_allows_for_the_communication_of_more_iterations():
    estimate = recent(gradient(0), gradient(1, 2), seconds=2.5).estimate(
        TimeBreakdown(findings=(SLOW_RANK,)), option()
    )
    assert estimate.shares == {0: 1, 1: 0.5}
    assert estimate.gain == pytest.approx(1 - (1.5 / 1.5) / (2.5 / 2))  # seconds per batch


def test_the_gain_allows_for_the_time_and_the_examples_of_skipped_passes():
    step = {"passes": 2, "examples": 64}
    steps = recent(gradient(0, **step), gradient(1, 2, skipped=1, **step), seconds=1.5, count=2)
    assert gain(advice_from(steps)) == round(100 * (1 - (1.375 + 0.5) / 2))


def test_the_gain_is_halved_if_garbage_collection_takes_half_of_the_time():
    breakdown = TimeBreakdown(findings=(Finding(cause="gc", ratio=0.5), SLOW_RANK))
    assert recent(gradient(0), gradient(1, 2)).estimate(breakdown, option()).gain == pytest.approx(1 / 3 / 2)


@pytest.mark.parametrize(("fast_iterations", "is_advised"), [(4, True), (5, False)])
def test_the_advice_ends_five_iterations_after_a_recovery(fast_iterations, is_advised):
    steps = recent(gradient(0), gradient(1, 2), count=20)
    recent(gradient(0), gradient(1), seconds=1, count=fast_iterations, steps=steps)
    assert bool(advice_from(steps, option())) == is_advised


@pytest.mark.parametrize(
    "line", [late_gradient(1, reason="abandoned"), gradient(1, 0), gradient(1, math.inf)]
)
def test_a_step_that_was_cut_short_or_has_no_valid_time_is_ignored(line):
    steps = recent(gradient(0), gradient(1, 2))
    steps.add_gradient(line)
    assert steps.estimate(TimeBreakdown(findings=(SLOW_RANK,)), option()).step_seconds == {0: 1, 1: 2}


@pytest.mark.parametrize(
    ("times", "share", "fact"),
    [
        ([1.2], 0.5, "now have smaller batches"),
        ([1.3], 0.5, "still late"),
        ([2, 1.2, 2], 0.5, "now have smaller batches"),
        ([1.3], 1.0, "keeps the batches equal"),
        ([1.2], 1.0, None),
    ],
)
def test_a_balanced_rank_is_still_late_if_all_its_steps_take_a_quarter_longer(times, share, fact):
    steps = RecentSteps()
    for seconds in times:
        recent(gradient(0, share=1.0), gradient(1, seconds, share=share), steps=steps)
    advice = advice_from(steps, option())
    assert fact in advice if fact else not advice
    assert steps.estimate(TimeBreakdown(findings=(SLOW_RANK,)), option()) is None


@pytest.mark.parametrize(
    ("finding", "is_advised"),
    [
        pytest.param(Finding(cause="compute", ranks=(1,), ratio=0.019, hidden_ratio=0.2), False, id="hidden"),
        pytest.param(Finding(cause="compute", ranks=(1,), ratio=0.051, hidden_ratio=0.2), True, id="awaited"),
        pytest.param(Finding(cause="data", ratio=0.3), False, id="the loaders of all ranks"),
        pytest.param(Finding(cause="push", ranks=(1,), ratio=0.3), False, id="a slow link"),
    ],
)
def test_balancing_is_advised_only_for_slow_ranks_that_the_job_waits_for(finding, is_advised):
    assert bool(advice_from(recent(gradient(0), gradient(1, 2)), option(), finding)) == is_advised


def test_the_advice_follows_the_remedy_of_the_largest_finding_that_it_helps():
    findings = [
        Finding(cause=cause, ranks=(1,), ratio=0.2, remedy="check it")
        for cause in ("push", "compute", "data")
    ]
    advised = recent(gradient(0), gradient(1, 2)).advise(TimeBreakdown(findings=tuple(findings)), option())
    link, machine, loader = (finding.remedy for finding in advised.findings)
    assert link == loader == "check it"
    assert machine.startswith("check it. Smaller batches")


def test_the_estimate_is_never_above_the_waiting_for_slow_ranks():
    findings = (
        Finding(cause="batches", ratio=0.4),
        Finding(cause="compute", ranks=(1,), ratio=0.11),
        Finding(cause="data", ranks=(1,), ratio=0.03),
    )
    estimate = recent(gradient(0), gradient(1, 2)).estimate(TimeBreakdown(findings=findings), option())
    assert estimate.gain == pytest.approx(0.14)


def test_a_first_step_that_compiles_does_not_lower_the_estimate():
    steps = recent(gradient(0, 100), gradient(1, 100), seconds=100)
    recent(gradient(0), gradient(1, 2), count=10, steps=steps)
    assert gain(advice_from(steps, option())) == 33


def test_nothing_is_promised_for_a_worker_that_would_still_occupy_the_backup():
    """As in examples/slow-pod.yaml, the job waits for the slow worker whenever another one pauses."""
    steps = RecentSteps()
    for paused in [None, None, 0, 0, 1, 1] * 10:
        lines = [gradient(0, 0.1), gradient(1, 0.1), late_gradient(2, compute=1.0)]
        if paused is not None:
            lines[paused] = late_gradient(paused, compute=1.5)
            lines[2] = gradient(2, 1.0)
        recent(*lines, seconds=0.1 if paused is None else 1.0, backups=1, steps=steps)
        assert "estimated" not in advice_from(steps, option())


def varying_times(slowdown, spread, count, seed=0):
    """Return the times of three ranks in each iteration, as with sequences of varying lengths."""
    draw = random.Random(seed).lognormvariate
    return [[factor * draw(0, spread) for factor in (1, slowdown, 1)] for _ in range(count)]


def steps_of(iterations, **line):
    steps = RecentSteps()
    for times in iterations:
        lines = [gradient(rank, seconds, **line) for rank, seconds in enumerate(times)]
        recent(*lines, seconds=max(times), steps=steps)
    return steps


def delivered_gain(iterations, limits):
    """Balance the batches of these iterations, and return the saved share of the time per example."""
    workers = rebalance({}, dict.fromkeys(range(3)), limits)
    seconds = 0.0
    batches = 0.0
    for times in iterations:
        measured = {
            rank: Measurement(worker.batch_size, times[rank] * worker.batch_size / limits.batch_size)
            for rank, worker in workers.items()
        }
        seconds += max(step.seconds for step in measured.values())
        batches += sum(step.batch_size for step in measured.values()) / limits.batch_size
        workers = rebalance(workers, measured, limits)
    return 1 - (seconds / batches) / (sum(map(max, iterations)) / (3 * len(iterations)))


@pytest.mark.parametrize("limits", [Limits(32, 2, 48), Limits(32, 8, 32)], ids=["DDP", "parameter server"])
@pytest.mark.parametrize(("slowdown", "spread"), [(1.4, 0.02), (1.4, 0.1), (2, 0.2), (3, 0.4)])
def test_balancing_delivers_the_estimate(limits, slowdown, spread):
    iterations = varying_times(slowdown, spread, 300)
    estimate = steps_of(iterations[:60]).estimate(TimeBreakdown(findings=(SLOW_RANK,)), Option(limits, ""))
    assert estimate.gain == pytest.approx(delivered_gain(iterations, limits), rel=0.25)


@pytest.mark.parametrize("count", [10, 30, 62, 100])
@pytest.mark.parametrize(("line", "how"), [(DDP_STEP, None), ({}, option())], ids=["DDP", "parameter server"])
def test_a_job_whose_lengths_vary_widely_is_told_why_balancing_does_not_help(line, how, count):
    iterations = varying_times(1.4, 0.7, count)
    assert delivered_gain(iterations, Limits(32, 2, 48)) == pytest.approx(0)
    assert mentions(advice_from(steps_of(iterations, **line), how), "unlikely to help", "vary too much")
    assert mentions(advice_from(steps_of(iterations, share=1.0, **line)), "are equal", "vary too much")
