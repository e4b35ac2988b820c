"""The aggregator is judged against its own past, from trace lines and CPU counters with given times."""

import random

import pytest
from msgspec import structs

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.run_warnings import RunContext, warnings_for
from backupsync.analysis.waiting.parameter_server import GradientWaits
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.runtime.cpu_usage import CpuTimes
from backupsync.trace import Evaluation, Gradient, Iteration, Traffic
from backupsync_aggregator.telemetry import slowdown
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_aggregator.telemetry.slowdown import History, Usual, Window, advance, find_cause
from backupsync_aggregator.telemetry.slowdown_monitor import (
    WINDOW_ITERATIONS,
    WINDOW_SECONDS,
    SlowdownMonitor,
)

TRAFFIC = Traffic(at=0.0, iteration=0, gradient_bytes=1_000_000, parameter_bytes=1_000_000)
THROTTLED = {"queued": 2.1, "throttled": 2.1}
"""With a limit of 10m, iterations of 0.3 s take 2.4 s."""


class Job:
    """Records the iterations of workers that compute for 0.2 s, while the aggregator needs 0.02 s each."""

    def __init__(self, workers=3, *, is_async=False, one_host=False):
        self.workers = workers
        self.is_async = is_async
        self.random = random.Random(1)
        self.cpu = CpuTimes()
        self.cpu_limit = 1.0
        self.now = 0.0
        self.iteration = 0
        self.first_slow_at = None
        self.last_gradient = {}
        """Fields that differ in the gradients of rank 2."""
        self.monitor = SlowdownMonitor(lambda: self.cpu, lambda: self.cpu_limit, is_async=is_async)
        windows = WindowBuilder(50, 0, is_async=is_async)
        self.recorder = Recorder(None, Metrics(), windows, waits=GradientWaits(), slowdown=self.monitor)
        self.recorder.write(structs.replace(TRAFFIC, one_host=one_host))

    @property
    def cause(self):
        return self.monitor.timing and self.monitor.timing.cause

    def run(self, seconds, **conditions):
        end = self.now + seconds
        while self.now < end:
            self.iterate(**conditions)
        return self

    def iterate(self, running=0.0, queued=0.0, throttled=0.0, elsewhere=0.0, compute=0.2, worker_queued=0.0):
        """The first three times are the aggregator's extra ones; `elsewhere` is a delay without them."""
        own = CpuTimes(0.02 * self.workers + running, queued, throttled).scaled(self.random.uniform(0.9, 1.1))
        self.cpu = self.cpu.plus(own)
        step = compute + worker_queued
        seconds = step + 0.04 + own.total + elsewhere
        times = {"compute_seconds": step, "cpu_seconds": compute, "run_queue_seconds": worker_queued}
        ranks = range(self.workers)
        for accepted in [[rank] for rank in ranks] if self.is_async else [ranks]:
            share = seconds * len(accepted) / self.workers
            self.now += share
            when = {"at": self.now, "iteration": self.iteration}
            for rank in accepted:
                line = Gradient(**when, **times, rank=rank, attempt=1, ticket=0, outcome="accepted")
                line = structs.replace(line, examples=8, busy_seconds=step + 0.04)
                self.recorder.write(structs.replace(line, **self.last_gradient) if rank == 2 else line)
            sizes = {"required": len(accepted), "accepted": len(accepted), "live": self.workers}
            self.recorder.write(Iteration(**when, **sizes, examples=0, seconds=share))
            self.iteration += 1
        if self.cause and self.first_slow_at is None:
            self.first_slow_at = self.now


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("cause", "extra"),
    [("throttling", THROTTLED), ("contention", {"queued": 0.3}), ("compute", {"running": 0.06})],
)
def test_a_slowdown_is_found_within_a_minute_with_its_cause_and_its_cost(cause, extra, is_async):
    job = Job(is_async=is_async).run(30)
    began = job.now
    job.run(120, **extra)
    delay = max(extra.values())
    timing = job.monitor.timing
    assert timing.cause == cause
    assert slowdown.CONFIRMING_SECONDS <= job.first_slow_at - began + WINDOW_SECONDS < 60
    assert timing.iteration_seconds == pytest.approx(0.3 + delay, rel=0.1)
    assert timing.delay_seconds == pytest.approx(delay, rel=0.1)
    assert timing.lost_seconds == pytest.approx(120 * delay / (0.3 + delay), rel=0.15)


@pytest.mark.parametrize(
    "change",
    [
        pytest.param({}, id="nothing"),
        pytest.param({"compute": 2.0, "running": 0.1}, id="slow workers or larger batches"),
        pytest.param({"compute": 0.02}, id="smaller batches"),
        pytest.param({"elsewhere": 2.0, "running": 0.1}, id="a slow link, shard or disk"),
        pytest.param({"queued": 0.6, "worker_queued": 0.4}, id="a loaded host"),
        pytest.param({"running": 0.06, "compute": 0.4}, id="a host whose clock has slowed"),
    ],
)
def test_other_changes_are_not_blamed_on_the_aggregator(change):
    job = Job().run(60).run(300, **change)
    assert job.monitor.timing is not None
    assert job.first_slow_at is None


def test_throttling_is_found_on_a_loaded_host():
    assert Job().run(60).run(90, worker_queued=2.0, **THROTTLED).cause == "throttling"


def test_throttling_that_only_the_pods_cgroup_counts_is_not_blamed_on_the_node():
    job = Job().run(60)
    job.cpu_limit = 0.03
    assert job.run(90, queued=2.0).cause == "throttling"


def test_a_slow_aggregator_does_not_recover_because_the_workers_slow_down_too():
    assert Job().run(60).run(60, queued=0.6).run(120, queued=0.6, worker_queued=2.0).cause == "contention"


def test_more_workers_explain_more_work_but_do_not_hide_a_slowdown():
    job = Job(2).run(60)
    job.workers = 16
    assert job.run(120).first_slow_at is None
    job.run(90, **THROTTLED)
    job.workers = 17
    assert job.run(60, **THROTTLED).cause == "throttling"


def test_a_changed_model_starts_a_new_past():
    job = Job().run(60)
    job.monitor.forget()
    assert job.run(120, running=0.5).first_slow_at is None


def test_checkpoints_and_evaluations_are_left_out():
    job = Job().run(60)
    for _ in range(100):
        with job.monitor.pause():
            job.cpu = job.cpu.plus(CpuTimes(running=3.0))
        job.iterate(elsewhere=3.0)
        job.recorder.write(Evaluation(at=job.now, iteration=job.iteration, rank=0, seconds=3.0))
        job.iterate(elsewhere=3.0)
        job.iterate()
    assert job.monitor.timing.iteration_seconds == pytest.approx(0.3, rel=0.05)
    for _ in range(200):  # the checkpoints' CPU time must not explain a slow link
        with job.monitor.pause():
            job.cpu = job.cpu.plus(CpuTimes(running=3.0))
        job.run(2, elsewhere=0.3)
    assert job.first_slow_at is None


def test_the_iterations_during_a_background_write_are_left_out():
    job = Job().run(60)
    for _ in range(10):
        with job.monitor.skip_iterations():
            job.run(60, running=0.5)
            with job.monitor.pause():
                job.cpu = job.cpu.plus(CpuTimes(running=3.0))
        job.run(3)
    assert job.first_slow_at is None
    assert job.monitor.timing.iteration_seconds == pytest.approx(0.3, rel=0.05)
    assert job.run(90, **THROTTLED).cause == "throttling"


def test_a_slow_start_does_not_become_the_usual_time():
    job = Job().run(4, running=0.5).run(23)
    assert job.monitor.timing.usual_exchange_seconds == pytest.approx(0.1, rel=0.1)


def test_short_slowdowns_are_not_reported_even_if_they_recur():
    job = Job().run(60)
    for _ in range(5):
        job.run(slowdown.CONFIRMING_SECONDS - 3 * WINDOW_SECONDS, queued=0.3).run(3 * WINDOW_SECONDS)
    job.iterate(queued=600)
    assert job.run(60).first_slow_at is None


def test_a_gradual_slowdown_is_found():
    job = Job().run(600)
    for minute in range(10):
        job.run(60, running=0.006 * minute)
    assert job.cause == "compute"


def test_a_window_needs_enough_iterations():
    job = Job()
    for _ in range(WINDOW_ITERATIONS * (slowdown.CONFIRMING_WINDOWS + 2)):
        job.iterate(compute=60)
    assert job.monitor.timing is None
    job.iterate(compute=60)
    assert job.monitor.timing is not None


def test_an_aggregator_on_the_workers_machine_is_not_judged():
    assert Job(one_host=True).run(60).run(120, **THROTTLED).monitor.timing is None


def test_invalid_times_of_a_worker_are_ignored():
    job = Job().run(60)
    line = Gradient(at=0, iteration=0, rank=0, attempt=1, ticket=0, outcome="accepted", examples=8)
    job.monitor.take(structs.replace(line, compute_seconds=float("inf"), cpu_seconds=float("nan")))
    assert job.run(60, queued=0.3).cause == "contention"


def test_shards_are_not_advised_for_an_aggregator_that_has_become_slow():
    def advises_shards(job):
        remarks = warnings_for(job.recorder.counters, RunContext.of({"spec": {}}))
        return not job.monitor.has_new_delay and any(r.reason == "ExchangeBottleneck" for r in remarks)

    assert advises_shards(Job().run(200, **THROTTLED)), "it has always been too slow"
    assert advises_shards(Job().run(60).run(200, elsewhere=2.0))
    job = Job().run(30, compute=0.3)  # with shorter steps, shards would help a healthy aggregator too
    for conditions in 200 * [THROTTLED] + 200 * [{}]:
        job.iterate(compute=0.3, **conditions)
        assert not advises_shards(job)
    assert (job.first_slow_at is not None, job.cause) == (True, None)


@pytest.mark.parametrize("lateness", [{"arrival_seconds": 2.0}, {"busy_seconds": 2.0}], ids=["start", "push"])
def test_no_worker_is_blamed_for_what_a_slow_aggregator_delays(lateness):
    def findings(**conditions):
        job = Job().run(30)
        job.last_gradient = lateness
        late = Gradient(at=0, iteration=0, rank=2, attempt=1, ticket=0, outcome="dropped", reason="late")
        for _ in range(60):
            job.recorder.write(late)
            job.iterate(**conditions)
        return job.recorder.counters.breakdown().findings

    assert any(finding.cause != "communication" for finding in findings(elsewhere=2.1))
    assert [finding.cause for finding in findings(**THROTTLED)] == ["communication"]


def window(delay=0.0, iteration=1.0, worker=1.0, **extra):
    """A window of an aggregator that usually runs for 0.1 s per iteration."""
    cpu = CpuTimes(0.1).plus(CpuTimes(**extra))
    return Window(10.0, iteration, 0.1 + delay, cpu, worker, live=2, required=2)


USUAL = Usual(0.1, CpuTimes(0.1), 1.0)


@pytest.mark.parametrize(
    ("window_at", "limit", "below", "above"),
    [
        (lambda x: window(x, 0.1, running=0.1), 0.02, None, "compute"),
        (lambda x: window(x, running=0.1), 0.1, None, "compute"),
        (lambda x: window(0.05, 0.2, running=0.1 * (x - 1)), 1.5, None, "compute"),
        (lambda x: window(1, 2, queued=x), 0.5, None, "contention"),
        (lambda x: window(1, 2, queued=3, throttled=x), 0.25, "contention", "throttling"),
        (
            lambda x: window(0.9, 2, queued=1)._replace(cpu_limit=0.1 / x),
            0.8,
            "contention",
            "throttling",
        ),
        (
            lambda x: window(0.5, worker=2, queued=0.1 * (x - 1)),
            1.5 * 2**2,
            None,
            "contention",
        ),
    ],
)
def test_each_threshold_decides(window_at, limit, below, above):
    assert find_cause(window_at(0.99 * limit), USUAL) == below
    assert find_cause(window_at(1.01 * limit), USUAL) == above


def test_a_slow_aggregator_recovers_only_well_below_the_thresholds_and_for_several_windows():
    history = History()
    for added in 3 * [window()] + 3 * [window(0.5, queued=0.5)]:
        history = advance(history, added)
    milder = window(1.1 * slowdown.STAYS_SLOW * slowdown.MIN_DELAY_SHARE, queued=0.05)
    assert find_cause(milder, USUAL) is None
    for added in 5 * [milder] + (slowdown.CONFIRMING_WINDOWS - 1) * [window()]:
        history = advance(history, added)
        assert history.timing.cause == "contention"
    timing = advance(history, window()).timing
    assert (timing.cause, timing.lost_seconds) == (None, 0)


def test_the_remembered_past_is_bounded():
    history = History(healthy=slowdown.REMEMBERED_WINDOWS * (window(),))
    assert len(advance(history, window()).healthy) == slowdown.REMEMBERED_WINDOWS


def test_the_metrics_have_the_verdict_and_the_aggregators_own_cpu_times():
    metrics = Metrics()
    value = metrics.registry.get_sample_value
    assert value("backupsync_aggregator_slow") is None
    assert value("backupsync_aggregator_cpu_seconds_total") > 0
    assert value("backupsync_aggregator_run_queue_seconds_total") is not None
    assert value("backupsync_aggregator_throttled_seconds_total") is not None
    timing = Job().run(60).run(90, **THROTTLED).monitor.timing
    metrics.set_status(AggregatorStatus(job="a", uid="u", epoch=1, phase="Training", timing=timing))
    assert value("backupsync_aggregator_slow") == 1
    assert value("backupsync_aggregator_delay_seconds") == timing.delay_seconds
