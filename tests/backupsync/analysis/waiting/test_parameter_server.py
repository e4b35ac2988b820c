"""Where the time of a parameter server job goes, from its trace lines to its metrics; and its rate."""

import random

import pytest
from msgspec import UNSET

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.waiting.parameter_server import GradientWaits, with_nodes
from backupsync.analysis.waiting.totals import Finding, TimeBreakdown
from backupsync.planner.stragglers.samples import samples_of
from backupsync.protocol.control_api import AggregatorStatus, MemberStatus
from backupsync.protocol.status_fields import Hang
from backupsync.trace import Ended, Evaluation, Gradient, Iteration, Membership, Traffic
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder
from backupsync_client.local.aggregator_client import parse_series


class Job:
    """Records iterations in which a healthy worker computes for about `step` seconds."""

    def __init__(self, workers=4, backups=0, step=0.1):
        self.metrics, self.random = Metrics(), random.Random(1)
        self.recorder = Recorder(
            None, self.metrics, WindowBuilder(50, 0, is_async=False), waits=GradientWaits()
        )
        self.workers, self.needed, self.step = workers, workers - backups, step
        self.now, self.iteration = 0.0, 0
        self.note = None
        self.times_late = False
        """Whether one late mini-batch in four runs to its end."""

    def gradient(self, rank, compute=0.0, data=0.0, push=0.0, start=0.0, **more):
        compute += self.step * self.random.uniform(0.98, 1.02)
        busy = compute + data + push + self.step / 10
        times = {"compute_seconds": compute, "data_seconds": data, "busy_seconds": busy}
        return {"rank": rank, "attempt": 1, "arrival_seconds": start + busy, **times, **more}

    def run(self, iterations, slow=(1,), **extra):
        for _ in range(iterations):
            lines = [self.gradient(rank, **(extra if rank in slow else {})) for rank in range(self.workers)]
            lines.sort(key=lambda line: line["arrival_seconds"])
            seconds = lines[self.needed - 1]["arrival_seconds"]
            self.now += seconds
            when, write = {"at": self.now, "iteration": self.iteration}, self.recorder.write
            for line in lines[: self.needed]:
                write(Gradient(**when, **line, ticket=0, outcome="accepted"))
            sizes = {"required": self.needed, "accepted": self.needed, "live": self.workers, "examples": 0}
            write(Iteration(**when, **sizes, seconds=seconds, note=self.note))
            for line in lines[self.needed :]:
                timed = {"to_the_end": self.times_late and self.iteration % 4 == 0}
                write(Gradient(**when, **(timed | line), ticket=0, outcome="dropped", reason="late"))
            self.iteration += 1
        return self

    def end(self):
        self.recorder.write(Ended(at=self.now, iteration=self.iteration, outcome="Succeeded", reason=""))
        return self.recorder.counters.waiting.breakdown()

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


def scraped(job):
    """Return the samples that the operator gets from the job's metrics."""
    job.metrics.iteration.set(job.iteration)
    return samples_of(parse_series(job.metrics.render().decode(), 0), epoch=1, now=0, stale_after=60)


@pytest.mark.parametrize("workers", [2, 5])
@pytest.mark.parametrize("cause", ["compute", "data", "push"])
def test_a_worker_behind_a_backup_is_named_alike_in_the_summary_and_the_metrics(workers, cause):
    job = Job(workers, backups=1, step=1.0)
    job.times_late = True
    assert (scraped(job).blocks, scraped(job).slow_workers) == (0, ())
    job.run(400, **{cause: 2.0})
    (exported,) = scraped(job).slow_workers
    breakdown = job.recorder.counters.waiting.breakdown()
    (shown,) = breakdown.slow_workers
    assert (shown.rank, shown.cause) == (exported.rank, exported.cause) == (1, cause)
    assert exported.is_confirmed
    assert shown.lost_seconds == pytest.approx(exported.lost_seconds, abs=0.1)
    assert exported.lost_seconds / exported.seconds == pytest.approx(2 / 3 / workers, rel=0.1)
    assert (breakdown.slow_worker_seconds, breakdown.hidden_seconds) == (0, shown.lost_seconds)
    assert [(finding.cause, finding.ranks) for finding in breakdown.findings if finding.ranks] == [
        (cause, (1,))
    ]
    assert any("capacity is lost behind a backup worker" in line for line in breakdown.lines())


def test_a_confirmed_worker_is_a_finding_however_little_it_costs():
    job = Job(32, backups=1, step=1.0)
    job.times_late = True
    assert job.run(200, compute=0.3).named() == [("compute", (1,))]


def test_the_loss_of_a_fast_job_covers_the_iterations_that_were_not_analyzed():
    job = Job(16, step=0.01).run(2000, compute=0.011)
    breakdown = job.end()
    assert breakdown.seconds < job.now * 0.7
    assert breakdown.slow_worker_seconds == pytest.approx(job.now / 2, rel=0.1)


def test_a_successor_starts_without_the_loss_of_the_slow_worker():
    job = Job(step=1.0)
    job.recorder.write(Membership(at=0, iteration=0, rank=1, attempt=1, event="joined"))
    job.run(110, compute=1.0)
    job.recorder.write(Membership(at=job.now, iteration=110, rank=1, attempt=1, event="fenced"))
    assert [worker.attempt for worker in scraped(job).slow_workers] == [1]
    assert scraped(job.run(20, attempt=2)).slow_workers == ()
    (successor,) = scraped(job.run(40, attempt=2, compute=1.0)).slow_workers
    assert successor.attempt == 2
    assert successor.lost_seconds < 45


@pytest.mark.parametrize("absence", ["evaluation", "lost"])
def test_a_worker_costs_nothing_while_it_evaluates_or_is_lost(absence):
    job = Job(3, step=1.0).run(21, slow=(2,), compute=1.0)
    if absence == "evaluation":
        job.recorder.evaluates(MemberId(2, 1))
    else:
        job.recorder.write(Membership(at=job.now, iteration=21, rank=2, attempt=1, event="lost"))
    job.workers = 2
    job.needed = 2
    slow = job.recorder.counters.waiting.slow_workers
    job.run(20)
    (before,) = slow.current()
    job.run(400)
    assert slow.current() == (before,)
    assert not before.is_confirmed


def test_a_slow_first_step_a_slow_transfer_and_a_wait_for_a_cpu_name_no_rank():
    job = Job().run(1, data=5).run(10).run(1, push=1).run(1, data=1, run_queue_seconds=1)
    assert job.run(10).named() == []


def test_there_is_no_slow_network_on_one_host():
    job = Job()
    job.recorder.write(Traffic(at=0, iteration=0, gradient_bytes=1, parameter_bytes=1, one_host=True))
    assert job.run(40, push=0.05).named() == []


@pytest.mark.parametrize("evaluator", [0, 3])
@pytest.mark.parametrize("step", [0.1, 0.002])
def test_a_pause_for_an_evaluation_counts_as_that_whoever_arrives_last(evaluator, step):
    """With the shorter step, only a sample of the iterations is analyzed."""
    job = Job(step=step).run(1)
    for _ in range(100):
        job.run(9)
        job.recorder.write(
            Evaluation(at=job.now + 11 * step, iteration=job.iteration, rank=evaluator, seconds=step)
        )
        job.run(1, slow=range(4), start=11 * step)
    breakdown = job.end()
    assert breakdown.evaluation_ratio == pytest.approx(0.5, abs=0.02)
    assert breakdown.waiting_ratio + breakdown.communication_ratio < 0.07


def test_an_evaluation_beside_which_the_others_train_is_no_pause():
    job = Job(backups=1).run(10)
    job.recorder.write(Evaluation(at=job.now + 0.05, iteration=10, rank=1, seconds=1.0))
    assert job.run(10).end().evaluation_ratio == 0


def test_a_worker_that_trains_alone_has_an_account():
    breakdown = Job(workers=1).run(45, slow=(0,), data=0.11).end()
    assert (breakdown.loading_ratio, breakdown.waiting_ratio) == (pytest.approx(0.5, abs=0.01), 0)


@pytest.mark.parametrize("live", [1, 3])
def test_the_work_of_missing_workers_is_a_part_of_the_account(live):
    job = Job(workers=live)
    job.note = "Redistributed"
    breakdown = job.run(45, slow=range(live), compute=0.1, share=2.0).end()
    assert breakdown.missing_workers_ratio == pytest.approx(0.1 / 0.21, abs=0.01)


def test_the_findings_of_a_parameter_server_name_workers():
    job = Job().run(80, compute=0.2)
    assert job.recorder.counters.breakdown().findings[0].message.startswith("waiting for worker 1: ")


def test_updates_from_one_gradient_are_not_analyzed():
    assert Job(3, 2).run(30).end() is None


def test_very_fast_iterations_are_sampled():
    job = Job(step=0.001).run(400)
    assert 0 < job.recorder.counters.waiting.seconds < job.now / 5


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


@pytest.mark.parametrize(
    ("push", "count", "is_blamed"), [(0.09, 20, False), (0.11, 7, False), (0.11, 8, True)]
)
def test_a_link_is_blamed_after_eight_transfers_that_take_twice_the_usual_time(push, count, is_blamed):
    job = Job(step=0.5)  # a usual transfer takes 0.05 s
    job.run(2).run(count, push=push - 0.05).end()
    causes = {delay.cause for delay in job.recorder.counters.waiting.delays.values()}
    assert ("push" in causes) == is_blamed


# The following tests give exact times on both sides of each correction.


def gradient(rank, compute=1.0, data=0.0, push=0.0, start=0.0, **fields):
    busy = compute + data + push
    times = {"compute_seconds": compute, "data_seconds": data, "busy_seconds": busy}
    defaults = {"attempt": 1, "outcome": "accepted", "arrival_seconds": start + busy, **times}
    return Gradient(at=0, iteration=0, rank=rank, ticket=0, **(defaults | fields))


def late_gradient(rank, **fields):
    return gradient(rank, **({"outcome": "dropped", "reason": "late", "to_the_end": True} | fields))


def membership(event, attempt=1):
    return Membership(at=0, iteration=0, rank=1, attempt=attempt, event=event)


class Updates:
    """Gives lines to a `GradientWaits`, after a first update that ranks 0 and 1 have taken part in."""

    def __init__(self, **options):
        self.waits = GradientWaits(**options)
        self.now = 0.0
        self.run(1, gradient(0), gradient(1))

    def run(self, count, *lines, seconds=4.0, live=2, **fields):
        for _ in range(count):
            self.now += seconds
            sizes = {"required": 2, "accepted": 2, "live": live, "examples": 0}
            for line in (*lines, Iteration(at=self.now, iteration=0, seconds=seconds, **sizes, **fields)):
                self.waits.take(line)
        return self

    def line(self):
        """Return the `Waiting` line for the updates since the last one."""
        return self.waits.take(Ended(at=self.now, iteration=0, outcome="Succeeded", reason=""))

    def delays(self):
        return {(delay.cause, delay.rank): round(delay.seconds, 6) for delay in self.line().delays}


def test_an_asynchronous_job_is_not_analyzed():
    assert Updates(is_async=True).run(5, gradient(0), gradient(1)).line() is None


def test_gradients_without_the_aggregators_time_cause_no_waiting():
    updates = Updates().run(5, gradient(0, busy_seconds=None), gradient(1, 3, busy_seconds=None))
    line = updates.line()
    assert (line.delays, line.losses, line.communication_seconds) == ((), (), line.seconds)


@pytest.mark.parametrize(
    ("fields", "delays"),
    [
        pytest.param({"compute": 9, "busy_seconds": 2}, {("compute", 1): 5}, id="more than was measured"),
        pytest.param({"compute": 2, "data_seconds": -1}, {("compute", 1): 5}, id="a negative time"),
        pytest.param(
            {"data": 1, "run_queue_seconds": 0.4},
            {("contention", 1): 2, ("data", 1): 3},
            id="a wait for a CPU while loading",
        ),
    ],
)
def test_how_the_times_that_a_worker_reports_are_corrected(fields, delays):
    assert Updates().run(5, gradient(0), gradient(1, **fields)).delays() == delays


def test_a_peer_that_reports_too_much_time_does_not_make_another_link_seem_slow():
    updates = Updates().run(10, gradient(0, data=0.5, busy_seconds=1), gradient(1, data=0.5))
    assert updates.delays() == {}


@pytest.mark.parametrize("size", ["examples", "weight"])
def test_a_larger_input_is_measured_by_its_weight_or_else_its_examples(size):
    smaller = gradient(0, **{"examples": 8, size: 100})
    larger = gradient(1, 2, **{"examples": 8, size: 200})
    assert Updates().run(5, smaller, larger).delays() == {("batches", None): 5}


@pytest.mark.parametrize(
    ("late", "is_compared"),
    [
        pytest.param(late_gradient(1), True, id="late and timed"),
        pytest.param(late_gradient(1, to_the_end=False), False, id="cut short"),
        pytest.param(late_gradient(1, reason="not-finite"), False, id="dropped for another reason"),
        pytest.param(late_gradient(1, busy_seconds=None), False, id="without a time"),
        pytest.param(late_gradient(1, attempt=0), False, id="of an earlier attempt"),
        pytest.param(late_gradient(2), False, id="a first step"),
    ],
)
def test_which_dropped_gradient_is_compared_with_the_accepted_one(late, is_compared):
    assert (Updates().run(1, gradient(0), late).line() is not None) == is_compared


def test_the_first_step_after_a_restart_is_not_analyzed():
    updates = Updates().run(1, membership("restart"), gradient(0), gradient(1, data=3))
    line = updates.run(1, gradient(0), gradient(1)).line()
    assert (line.seconds, line.delays, line.elapsed_seconds) == (4, (), UNSET)


@pytest.mark.parametrize(("live", "elapsed"), [(2, 12), (1, UNSET)])
def test_an_update_from_one_gradient_counts_as_elapsed_time_unless_its_worker_is_alone(live, elapsed):
    updates = Updates().run(2, gradient(0), live=live)
    assert updates.run(1, gradient(0), gradient(1)).line().elapsed_seconds == elapsed
    assert updates.run(1, gradient(0), gradient(1)).line().elapsed_seconds is UNSET


@pytest.mark.parametrize(
    ("line", "is_slow"),
    [
        *[(membership(event), False) for event in ("fenced", "released", "restart", "exhausted")],
        (gradient(1, 2, attempt=2), False),
        (membership("lost"), True),
        (membership("promoted"), True),
        (membership("fenced", attempt=2), True),
    ],
)
def test_a_slow_worker_is_forgotten_only_when_its_process_has_ended(line, is_slow):
    updates = Updates().run(10, gradient(0), gradient(1, 2)).run(1, gradient(0), line)
    assert bool(updates.line().losses) == is_slow


@pytest.mark.parametrize(
    ("lines", "is_absent"),
    [
        pytest.param([], True, id="still away"),
        pytest.param([Evaluation(at=0, iteration=0, rank=1)], False, id="it has evaluated"),
        pytest.param([late_gradient(1, to_the_end=False)], False, id="it has sent a gradient"),
    ],
)
def test_an_absent_worker_counts_again_once_it_is_heard_from(lines, is_absent):
    updates = Updates().run(10, gradient(0), gradient(2), gradient(1, 2))
    updates.waits.evaluates(1)
    assert not updates.line().losses[0].is_absent
    updates.run(1, *lines, gradient(0), gradient(2))
    line = updates.line()
    assert (line.losses[0].is_absent, not line.delays) == (is_absent, is_absent)
    assert updates.run(1, gradient(0), gradient(2)).line().losses[0].is_absent == is_absent


CUT_SHORT = late_gradient(1, to_the_end=False)


@pytest.mark.parametrize(
    ("earlier", "start", "delayed"),
    [
        pytest.param(CUT_SHORT, 2, 2, id="it was busy with a dropped gradient"),
        pytest.param(CUT_SHORT, -0.5, 0, id="it arrived in time all the same"),
        pytest.param(late_gradient(0, to_the_end=False), 2, 0, id="another worker was"),
        pytest.param(Evaluation(at=0, iteration=0, rank=1), 2, 0, id="it has evaluated"),
    ],
)
def test_a_late_start_is_waiting_only_if_the_last_worker_had_other_work(earlier, start, delayed):
    updates = Updates().run(1, earlier, gradient(0), gradient(1, start=start))
    line = updates.run(1, gradient(0), gradient(1, start=start)).line()
    assert sum(delay.seconds for delay in line.delays if delay.rank is None) == delayed
    assert line.communication_seconds == 6 - delayed
    assert updates.run(1, gradient(0), gradient(1)).delays() == {}


def test_late_starts_and_slow_transfers_are_communication_while_the_aggregator_is_slow():
    updates = Updates()
    updates.waits.aggregator_is_slow = True
    line = updates.run(10, CUT_SHORT, gradient(0), gradient(1, push=1, start=1)).line()
    assert (line.delays, line.communication_seconds) == ((), 30)


@pytest.mark.parametrize(("apply_seconds", "communication"), [(1, 2), (3.5, 0)])
def test_the_optimizers_step_is_not_communication(apply_seconds, communication):
    updates = Updates()
    for _ in range(2):
        updates.run(1, gradient(0), gradient(1), apply_seconds=apply_seconds)
        assert updates.line().communication_seconds == communication


def test_a_link_is_blamed_for_its_time_beyond_the_usual_until_one_transfer_is_fast():
    usual = gradient(0, push=0.25)
    slow = gradient(1, push=1)
    updates = Updates().run(8, usual, slow).run(1, usual, gradient(1, push=0.25)).run(7, usual, slow)
    assert updates.delays() == {("push", 1): 0.75}


@pytest.mark.parametrize(
    ("nodes", "names", "who"),
    [
        ({0: "b", 1: "a", 2: "c"}, ("a", "b"), "workers 0, 1 on nodes a, b"),
        ({0: "a", 1: "a"}, ("a",), "workers 0, 1 on node a"),
        ({0: "a", 1: ""}, (), "workers 0, 1"),
    ],
)
def test_a_finding_gets_its_nodes_only_if_all_are_known(nodes, names, who):
    breakdown = TimeBreakdown(findings=(Finding(ranks=(0, 1), message="waiting for workers 0, 1: slow"),))
    (finding,) = with_nodes(breakdown, nodes).findings
    assert (finding.nodes, finding.message) == (names, f"waiting for {who}: slow")


def test_the_wait_for_a_checkpoint_is_no_communication():
    job = Job(3, step=1.0).run(10)
    job.recorder.wrote_checkpoint(15.0)  # the workers compute during its first second
    breakdown = job.run(1, slow=range(3), push=13.9).run(10).end()
    assert breakdown.checkpoint_ratio * breakdown.seconds == pytest.approx(14, abs=0.1)
    assert breakdown.communication_ratio * breakdown.seconds == pytest.approx(1.9, abs=0.1)


@pytest.mark.parametrize(("has_sizes", "slow"), [(False, True), (True, False)])
def test_a_worker_that_keeps_getting_the_longest_batch_is_slow_only_by_its_time(has_sizes, slow):
    sizes = {"size": 12.0} if has_sizes else {}
    job = Job()
    plain_gradient = job.gradient
    job.gradient = lambda rank, **extra: plain_gradient(rank, examples=8, **extra)
    causes = [cause for cause, _ in job.run(60, compute=0.05, **sizes).named()]
    assert causes == (["compute"] if slow else ["batches"])
