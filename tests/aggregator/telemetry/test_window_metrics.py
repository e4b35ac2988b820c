"""The gauges of the newest closed window, as a scrape sees them."""

import pytest
from prometheus_client.parser import text_string_to_metric_families

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.metrics.window_stats import MemberWindow, Window
from backupsync.trace import Ended, Gradient, Iteration, Membership
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.status import standstill_note
from backupsync_aggregator.telemetry.metrics import Metrics
from backupsync_aggregator.telemetry.recorder import Recorder

A, B = MemberId(0, 0), MemberId(1, 3)
FULL = MemberWindow(
    window=7, start=2, samples=9, late_ratio=0.25, accepted_ratio=0.75, cpu_ratio=0.5, run_queue_ratio=0.125,
    throttled_ratio=0.0625,
    extra_busy_threads=1,
    times={
        "busy": (1.0, 2.0), "compute": (0.5, 0.6), "data": (0.1, 0.2), "push": (0.3, 0.4),
        "arrival_lag": (3.0, 4.0),
    },
)  # fmt: skip
FROZEN = MemberWindow(window=7, start=0, samples=0, late_ratio=1.0, accepted_ratio=0.0)
WINDOW = Window(
    number=7, iterations=60, seconds=120.5, iteration_seconds=(0.1, 0.2, 0.3), arrivals=((1, 0.5), (2, 0.75)),
    members={A: FULL, B: FROZEN},
)  # fmt: skip


def series(metrics: Metrics) -> dict[str, float]:
    """Every series of a window, and of its members, as `name{label=value,...}`."""
    found = {}
    for family in text_string_to_metric_families(metrics.render().decode()):
        for sample in family.samples:
            labels = ",".join(f"{name}={value}" for name, value in sorted(sample.labels.items()))
            if sample.name.startswith(("backupsync_window", "backupsync_worker_", "backupsync_arrival")):
                found[f"{sample.name.removeprefix('backupsync_')}{{{labels}}}"] = sample.value
    return found


def test_before_the_first_window_there_is_no_series():
    assert series(Metrics()) == {}


def test_all_series_of_a_window_are_exported():
    metrics = Metrics()
    metrics.windows.publish(WINDOW)
    a, b = "attempt=0,rank=0", "attempt=3,rank=1"
    assert series(metrics) == {
        "window_id{}": 7, "window_iterations{}": 60, "window_seconds{}": 120.5,
        "window_iteration_seconds{quantile=0.5}": 0.1, "window_iteration_seconds{quantile=0.9}": 0.2,
        "window_iteration_seconds{quantile=0.99}": 0.3,
        "arrival_seconds{place=1}": 0.5, "arrival_seconds{place=2}": 0.75,
        f"worker_window_id{{{a}}}": 7, f"worker_window_samples{{{a}}}": 9, f"worker_start{{{a}}}": 2,
        f"worker_late_ratio{{{a}}}": 0.25, f"worker_accepted_ratio{{{a}}}": 0.75,
        f"worker_cpu_ratio{{{a}}}": 0.5, f"worker_run_queue_ratio{{{a}}}": 0.125,
        f"worker_extra_busy_threads{{{a}}}": 1,
        f"worker_throttled_ratio{{{a}}}": 0.0625,
        "worker_busy_seconds{attempt=0,quantile=0.5,rank=0}": 1.0,
        "worker_busy_seconds{attempt=0,quantile=0.9,rank=0}": 2.0,
        "worker_compute_seconds{attempt=0,quantile=0.5,rank=0}": 0.5,
        "worker_compute_seconds{attempt=0,quantile=0.9,rank=0}": 0.6,
        "worker_data_seconds{attempt=0,quantile=0.5,rank=0}": 0.1,
        "worker_data_seconds{attempt=0,quantile=0.9,rank=0}": 0.2,
        "worker_push_seconds{attempt=0,quantile=0.5,rank=0}": 0.3,
        "worker_push_seconds{attempt=0,quantile=0.9,rank=0}": 0.4,
        "worker_arrival_lag_seconds{attempt=0,quantile=0.5,rank=0}": 3.0,
        "worker_arrival_lag_seconds{attempt=0,quantile=0.9,rank=0}": 4.0,
        f"worker_window_id{{{b}}}": 7, f"worker_window_samples{{{b}}}": 0, f"worker_start{{{b}}}": 0,
        f"worker_late_ratio{{{b}}}": 1.0, f"worker_accepted_ratio{{{b}}}": 0.0,
    }  # fmt: skip


def of(metrics: Metrics, member: MemberId) -> dict[str, float]:
    labels = f"attempt={member.attempt},", f"rank={member.rank}}}"
    return {name: value for name, value in series(metrics).items() if all(label in name for label in labels)}


def test_an_absent_worker_keeps_the_values_of_its_last_window():
    metrics = Metrics()
    metrics.windows.publish(WINDOW)
    before = of(metrics, A)
    metrics.windows.publish(Window(number=8, iterations=60, seconds=120.0, iteration_seconds=(0.1, 0.2, 0.3),
                                arrivals=(), members={B: FROZEN}))  # fmt: skip
    assert before == of(metrics, A)
    assert series(metrics)["window_id{}"] == 8


def test_a_worker_that_freezes_keeps_no_time_of_an_earlier_window():
    metrics = Metrics()
    metrics.windows.publish(WINDOW)
    frozen = MemberWindow(window=8, start=2, samples=0, late_ratio=1.0, accepted_ratio=0.0)
    metrics.windows.publish(Window(number=8, iterations=60, seconds=120.0, iteration_seconds=(0.1, 0.2, 0.3),
                                arrivals=(), members={A: frozen}))  # fmt: skip
    assert not [name for name in of(metrics, A) if "_seconds" in name or "cpu" in name]
    assert not [name for name in series(metrics) if name.startswith("arrival_seconds")]


def test_the_series_of_an_attempt_vanish_when_it_is_gone():
    metrics = Metrics()
    metrics.windows.publish(WINDOW)
    metrics.windows.keep_only({B})
    assert of(metrics, A) == {}
    assert len(of(metrics, B)) == 5


# ---- through the recorder ------------------------------------------------------------------------------


def recorded(lines: int) -> tuple[Recorder, Metrics]:
    metrics = Metrics()
    recorder = Recorder(None, metrics, WindowBuilder(2, 0.0, is_async=False))
    recorder.write(Membership(at=0.0, iteration=0, rank=0, attempt=0, event="joined"))
    for i in range(lines):
        recorder.write(
            Gradient(
                at=i + 0.5, iteration=i, rank=0, attempt=0, ticket=i, outcome="accepted", place=0,
                busy_seconds=0.5,
                to_the_end=True,
            )
        )  # fmt: skip
        recorder.write(
            Iteration(at=i + 1.0, iteration=i, required=1, accepted=1, live=1, seconds=1.0, examples=0)
        )
    return recorder, metrics


def test_the_rate_of_a_job_that_has_ended_stays():
    recorder, _ = recorded(5)
    assert recorder.rate(9.0) < recorder.rate(5.0) == 1.0  # while it runs, waiting counts
    recorder.write(Ended(at=5.0, iteration=5, outcome="Succeeded", reason="Completed"))
    assert recorder.rate(9.0) == recorder.rate(1e6) == 1.0


@pytest.mark.parametrize(
    ("step_seconds", "idle_seconds", "is_noted"),
    [(1, 59, False), (1, 61, True), (100, 900, False), (100, 1100, True)],
)
def test_a_standstill_is_noted_after_a_minute_and_ten_iterations(step_seconds, idle_seconds, is_noted):
    recorder, _ = recorded(0)
    for i in range(3):
        at = (i + 1) * step_seconds
        recorder.write(
            Iteration(at=at, iteration=i, required=1, accepted=1, live=1, seconds=step_seconds, examples=0)
        )
    assert bool(standstill_note(recorder.pause_seconds(at + idle_seconds))) == is_noted


def test_recorded_lines_close_windows():
    _, metrics = recorded(5)
    found = series(metrics)
    assert (found["window_id{}"], found["window_iterations{}"], found["window_seconds{}"]) == (2, 2, 2)
    assert found["worker_busy_seconds{attempt=0,quantile=0.5,rank=0}"] == 0.5


def test_the_status_does_not_wait_for_a_window_to_close():
    recorder, metrics = recorded(1)
    assert series(metrics) == {}
    assert recorder.busy_p50(A) == 0.5
    assert recorder.busy_p50(B) is None


def test_batches_that_did_not_run_to_the_end_are_not_in_the_status():
    recorder, _ = recorded(1)
    recorder.write(
        Gradient(
            at=9.0, iteration=1, rank=0, attempt=0, ticket=9, outcome="dropped", reason="not-live",
            busy_seconds=99.0,
            to_the_end=True,
        )
    )  # fmt: skip
    assert recorder.busy_p50(A) == 0.5


def test_the_recorder_forgets_an_attempt_that_is_gone():
    recorder, metrics = recorded(3)
    recorder.keep_only({B})
    assert recorder.busy_p50(A) is None
    assert of(metrics, A) == {}
    recorder.write(Iteration(at=4.0, iteration=3, required=1, accepted=0, live=0, seconds=1.0, examples=0))
    assert series(metrics)["window_id{}"] == 2
    assert of(metrics, A) == {}, "it should not return with the next window"
