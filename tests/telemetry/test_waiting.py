"""Where the time of a parameter server job goes, from its trace lines to its metrics; and its rate."""

import random

import pytest

from backupsync.control_api import AggregatorStatus, MemberStatus
from backupsync.status_fields import Hang
from backupsync.trace import Ended, Evaluation, Gradient, Iteration, Traffic
from backupsync.waiting.parameter_server import GradientWaits
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_aggregator.telemetry.window_builder import WindowBuilder


class Job:
    """Records iterations in which a healthy worker computes for about `step` seconds."""

    def __init__(self, workers=4, backups=0, step=0.1):
        self.metrics, self.random = Metrics(), random.Random(1)
        self.recorder = Recorder(
            None, self.metrics, WindowBuilder(50, 0, is_async=False), waits=GradientWaits()
        )
        self.workers, self.needed, self.step = workers, workers - backups, step
        self.now, self.iteration = 0.0, 0

    def gradient(self, rank, compute=0.0, data=0.0, push=0.0, start=0.0, **more):
        compute += self.step * self.random.uniform(0.98, 1.02)
        busy = compute + data + push + self.step / 10
        times = {"compute_seconds": compute, "data_seconds": data, "busy_seconds": busy}
        return {"rank": rank, "arrival_seconds": start + busy, **times, **more}

    def run(self, iterations, slow=(1,), chief=0.0, **extra):
        for _ in range(iterations):
            lines = [self.gradient(rank, **(extra if rank in slow else {})) for rank in range(self.workers)]
            lines.sort(key=lambda line: line["arrival_seconds"])
            seconds = lines[self.needed - 1]["arrival_seconds"] + chief
            self.now += seconds
            when, write = {"at": self.now, "iteration": self.iteration}, self.recorder.write
            for line in lines[: self.needed]:
                write(Gradient(**when, **line, attempt=1, ticket=0, outcome="accepted"))
            sizes = {"required": self.needed, "accepted": self.needed, "live": self.workers, "examples": 0}
            write(Iteration(**when, **sizes, seconds=seconds, chief_seconds=chief))
            for line in lines[self.needed :]:
                write(Gradient(**when, **line, attempt=1, ticket=0, outcome="dropped", reason="late"))
            self.iteration += 1
        return self

    def end(self):
        self.recorder.write(Ended(at=self.now, iteration=self.iteration, outcome="Succeeded", reason=""))
        return self.recorder.account.waiting.breakdown()

    def named(self):
        return [(one.cause, one.ranks) for one in self.end().findings if one.ranks]


@pytest.mark.parametrize("workers", [2, 5])
@pytest.mark.parametrize(
    ("cause", "extra"),
    [
        ("compute", {"compute": 0.015}),
        ("data", {"data": 0.05}),
        ("push", {"push": 0.05}),
        ("contention", {"compute": 0.05, "run_queue_seconds": 0.05}),
        ("throttling", {"compute": 0.05, "run_queue_seconds": 0.05, "throttled_seconds": 0.05}),
    ],
)
def test_the_slow_rank_and_its_cause_are_named(workers, cause, extra):
    assert Job(workers).run(40, **extra).named() == [(cause, (1,))]


def test_only_slow_workers_that_the_backups_do_not_hide_are_waited_for():
    assert Job(5, 1).run(40, compute=0.2).named() == []
    assert Job(5, 1).run(60, slow=(1, 2), compute=0.2).named() == [("compute", (1, 2))]


def test_a_slow_first_step_a_slow_transfer_and_a_wait_for_a_cpu_name_no_rank():
    job = Job().run(1, data=5).run(10).run(1, push=1).run(1, data=1, run_queue_seconds=1)
    assert job.run(10).named() == []


def test_there_is_no_slow_network_on_one_host():
    job = Job()
    job.recorder.write(Traffic(at=0, iteration=0, gradient_bytes=1, parameter_bytes=1, one_host=True))
    assert job.run(40, push=0.05).named() == []


def test_an_evaluation_that_delays_an_update_is_named():
    job = Job().run(10)
    job.recorder.write(Evaluation(at=job.now, iteration=10, rank=1, seconds=1.1))
    time = job.run(1, start=1.1).end()
    assert [(one.cause, one.ranks) for one in time.findings] == [("extra", (1,))]
    assert (time.waiting_ratio, time.communication_ratio) == pytest.approx((0.5, 0.045), abs=0.01)


def test_the_time_of_a_chief_is_not_communication():
    assert Job().run(30, chief=0.09).end().communication_ratio == pytest.approx(0.05, abs=0.002)


def test_updates_from_one_gradient_are_not_analyzed():
    assert Job(3, 2).run(30).end() is None


def test_very_fast_iterations_are_sampled():
    job = Job(step=0.001).run(400)
    assert 0 < job.recorder.account.waiting.seconds < job.now / 5


def test_the_metrics_agree_with_the_status_and_name_at_most_16_ranks():
    job = Job(40).run(21, slow=range(20), data=0.1)
    value = job.metrics.registry.get_sample_value
    waited = value("backupsync_waiting_seconds_total", {"cause": "data"})
    assert round(waited / value("backupsync_analyzed_seconds_total"), 3) == job.end().findings[0].ratio
    assert job.metrics.render().count(b"backupsync_waiting_for_rank_seconds_total{") == 16


def test_the_series_of_a_hang_end_with_it():
    metrics, job = Metrics(), {"job": "a", "uid": "u", "epoch": 1, "phase": "Training"}
    silent = MemberStatus(rank=1, attempt=1, start=0, state="Lost", phase="", silent_seconds=12)
    metrics.set_status(
        AggregatorStatus(**job, members=(silent,), hang=Hang(cause="Silent", seconds=11, ranks=(3,)))
    )
    assert b'backupsync_ddp_hang_seconds{cause="Silent",rank="3"} 11' in metrics.render()
    assert b'backupsync_ddp_silent_seconds{rank="1"} 12' in metrics.render()
    metrics.set_status(AggregatorStatus(**job))
    assert b"\nbackupsync_ddp_" not in metrics.render()


@pytest.mark.parametrize("step", [0.01, 0.6, 30])
def test_the_rate_is_zero_in_a_pause_and_right_two_iterations_later(step):
    job, usual = Job(step=step).run(20), pytest.approx(1 / (1.11 * step), rel=0.05)
    assert job.recorder.rate(job.now + step) == usual
    job.now += 4 + 12 * step
    assert job.recorder.rate(job.now) == 0
    assert job.run(2).recorder.rate(job.now + step) == usual
    job.now += 1000  # the final evaluation
    job.end()
    assert job.recorder.rate(job.now) == usual
