"""Parsing series into samples: what is read, ignored, and rejected with a reason."""

import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from message_facts import mentions

from backupsync.analysis.waiting.slow_workers import SlowWorker
from backupsync.planner.stragglers.samples import HEARTBEAT, METRICS, Samples, Series, samples_of

NOW = 5_000.0
TARGET = {"namespace": "team", "pod": "digits-aggregator-2", "job_uid": "u-1", "node": "node-a"}


def series(
    name: str, value: float, at: float = NOW - 5, target: dict[str, str] = TARGET, **labels: str
) -> Series:
    return Series(name=f"backupsync_{name}", labels={**target, **labels}, value=value, at=at)


def worker(
    rank: str = "3",
    attempt: str = "1",
    target: dict[str, str] = TARGET,
    at: float = NOW - 5,
    **changed: float,
):
    metrics = {
        "worker_window_id": 7, "worker_window_samples": 14, "worker_start": 1, "worker_late_ratio": 0.9,
        "worker_accepted_ratio": 0.1, "worker_cpu_ratio": 1.9, "worker_run_queue_ratio": 0.1,
        "worker_throttled_ratio": 0.4,
        "worker_extra_busy_threads": 2,
    } | changed  # fmt: skip
    place = {"rank": rank, "attempt": attempt}
    yield from (series(name, value, at, target, **place) for name, value in metrics.items())
    for name, median in {"busy": 0.4, "compute": 0.3, "data": 0.06, "push": 0.04}.items():
        for quantile, times in {"0.5": 1, "0.9": 2}.items():
            value = changed.get(f"{name}_{quantile}", median * times)
            yield series(f"worker_{name}_seconds", value, at, target, **place, quantile=quantile)


def job(target: dict[str, str] = TARGET, at: float = NOW - 5, **changed: float):
    metrics = {"window_id": 7, "window_iterations": 61, "window_seconds": 121.5, "iteration": 420} | changed
    yield from (series(name, value, at, target) for name, value in metrics.items())
    for quantile in ("0.5", "0.9", "0.99"):
        yield series("window_iteration_seconds", 2 * float(quantile), at, target, quantile=quantile)


def losses(rank: str = "3", cause: str = "data", **changed: float | None):
    """Yield the series of a slow worker, without those whose value is None."""
    metrics = {"slow": 1, "slowdown_ratio": 1.4, "slow_seconds": 450, "lost_seconds": 130} | changed
    for name, value in metrics.items():
        if value is not None:
            yield series(f"worker_{name}", value, rank=rank, attempt="2", cause=cause)


def read(*found: Series, now: float = NOW) -> Samples:
    return samples_of(found, epoch=2, now=now, stale_after=60)


def test_a_complete_window_is_read():
    samples = read(*job(), *worker(), *worker("11", "2"))
    assert (samples.problem, samples.reason, samples.at, samples.epoch) == ("", "", NOW - 5, 2)
    assert (samples.window_id, samples.window_iterations, samples.window_seconds) == (7, 61, 121.5)
    assert samples.iteration_p50 == 1.0
    first, second = samples.workers
    assert (first.rank, first.attempt, first.start, first.window_id, first.samples) == (3, 1, 1, 7, 14)
    assert (first.busy_p50, first.compute_p50, first.data_p50, first.push_p50) == (0.4, 0.3, 0.06, 0.04)
    assert (first.late_ratio, first.accepted_ratio, first.cpu_ratio) == (0.9, 0.1, 1.9)
    assert (first.run_queue_ratio, first.throttled_ratio) == (0.1, 0.4)
    assert first.extra_busy_threads == 2
    assert (second.rank, second.attempt) == (11, 2)


@pytest.mark.parametrize("has_window", [False, True])
def test_the_losses_are_read_with_or_without_a_window(has_window):
    window = [*job(), *worker()] if has_window else [series("iteration", 12)]
    totals = [series("analyzed_blocks_total", 21), series("examples_applied_total", 6400)]
    samples = read(*window, *totals, *losses())
    assert (samples.problem, samples.blocks, samples.examples) == ("", 21, 6400)
    assert samples.slow_workers == (
        SlowWorker(
            rank=3, attempt=2, cause="data", slowdown=1.4, seconds=450, lost_seconds=130, is_confirmed=True
        ),
    )


@pytest.mark.parametrize("slow", [0, None, math.nan])
def test_a_slowdown_that_has_only_just_begun_is_read_but_not_confirmed(slow):
    (slow_worker,) = read(*job(), *worker(), *losses(slow=slow, slow_seconds=0, lost_seconds=0)).slow_workers
    assert not slow_worker.is_confirmed


@pytest.mark.parametrize("metric", ["slowdown_ratio", "slow_seconds", "lost_seconds"])
@pytest.mark.parametrize("value", [None, math.inf, -1.0])
def test_a_slow_worker_with_a_missing_or_invalid_loss_is_ignored(metric, value):
    samples = read(*job(), *worker(), *losses(**{metric: value}), *losses("4"))
    assert [slow_worker.rank for slow_worker in samples.slow_workers] == [4]


def test_a_slow_worker_with_an_unknown_cause_is_ignored():
    samples = read(*job(), *worker(), *losses(cause="weather"), *losses("4"))
    assert [slow_worker.rank for slow_worker in samples.slow_workers] == [4]


def test_the_order_of_series_and_foreign_ones_make_no_difference():
    inputs = [*job(), *worker(), *worker("4")]
    foreign = [series("checkpoint_seconds", 3.0), series("worker_secret", 1.0, rank="9", attempt="9")]
    assert read(*reversed([*inputs, *foreign])) == read(*inputs)


def test_before_the_first_window_nothing_is_wrong():
    samples = read(series("iteration", 12))
    assert (samples.problem, samples.window_id, samples.workers) == ("", 0, ())
    assert read(series("iteration", 12), series("window_id", 0)).window_id == 0


OTHER = {**TARGET, "job_uid": "u-2"}
PROBLEMS = {
    "no series at all": ([], "MetricsMissing", ["Prometheus scrapes"]),
    "only series of others": (
        [series("checkpoint_seconds", 3.0)], "MetricsMissing", ["Prometheus scrapes"],
    ),
    "a scrape of two minutes ago": (
        [*job(at=NOW - 120), *worker(at=NOW - 120)], "MetricsStale", ["120 s old", "staleSeconds", "60"],
    ),
    "a clock ten minutes ahead": (
        [*job(at=NOW + 600), *worker(at=NOW + 600)], "MetricsFromTheFuture", ["600 s", "future", "clocks"],
    ),
    "two jobs of one name": (
        [*job(), *worker(), *job(OTHER), *worker(target=OTHER)],
        "MetricsAmbiguous",
        ["2 scrape targets", "job_uid"],
    ),
    "a window without a number": ([*job(window_id=math.nan), *worker()], "MetricsInvalid", ["is nan, but"]),
    "a window of half a number": ([*job(window_id=7.5), *worker()], "MetricsInvalid", ["is 7.5, but"]),
    "a window of a number beyond bounds": ([*job(window_id=1e300), *worker()], "MetricsInvalid", ["1e+300"]),
    "workers, and a window that is none": ([*job(window_id=0), *worker()], "MetricsInvalid", ["is 0, but"]),
    "workers, and no window": ([*worker()], "MetricsInvalid", ["backupsync_window_id is missing"]),
    "a window, and no workers": ([*job()], "MetricsInvalid", ["window 7", "no worker"]),
    "no worker says which window": (
        [*job(), *worker(worker_window_id=math.nan)], "MetricsInvalid", ["no worker has valid metrics"],
    ),
    "timestamps that are none": (
        [series("window_id", 7, at=math.nan), series("iteration", 7, at=math.inf)],
        "MetricsMissing",
        ["Prometheus scrapes"],
    ),
}  # fmt: skip


@pytest.mark.parametrize(("found", "reason", "facts"), PROBLEMS.values(), ids=PROBLEMS)
def test_unusable_series_give_a_reason(found, reason, facts):
    samples = read(*found)
    assert (samples.reason, samples.workers, samples.window_id, samples.epoch) == (reason, (), 0, 2)
    assert mentions(samples.problem, *facts)


def test_a_target_that_is_long_gone_makes_nothing_ambiguous():
    gone = {**TARGET, "pod": "digits-aggregator-1"}
    old = [*job(gone, at=NOW - 90), *worker(target=gone, at=NOW - 90)]
    assert read(*old, *job(), *worker()).problem == ""


@pytest.mark.parametrize("value", [math.nan, math.inf, -1.0, 0.0])
def test_an_invalid_busy_time_gives_no_sample(value):
    samples = read(*job(), *worker(**{"busy_0.5": value}), *worker("4"))
    assert (samples.problem, samples.workers[0].samples, samples.workers[0].busy_p50) == ("", 0, 0.0)
    assert samples.workers[1].samples == 14


@pytest.mark.parametrize("value", [math.nan, math.inf, -0.1, 1.1])
def test_an_invalid_ratio_is_unknown(value):
    samples = read(*job(), *worker(worker_late_ratio=value, worker_accepted_ratio=value))
    assert (samples.workers[0].late_ratio, samples.workers[0].accepted_ratio) == (None, None)


@pytest.mark.parametrize("value", [math.nan, math.inf, -0.1])
def test_an_invalid_phase_time_is_unknown(value):
    inputs = {f"{part}_0.5": value for part in ("compute", "data", "push")}
    ratios = {f"worker_{share}_ratio": value for share in ("cpu", "run_queue", "throttled")}
    sample = read(*job(), *worker(**inputs, **ratios)).workers[0]
    assert (sample.compute_p50, sample.data_p50, sample.push_p50) == (None, None, None)
    assert (sample.cpu_ratio, sample.run_queue_ratio, sample.throttled_ratio) == (None, None, None)


@pytest.mark.parametrize("field", ["worker_start", "worker_window_id"])
@pytest.mark.parametrize("value", [math.nan, -1.0, 0.5, math.inf])
def test_a_worker_without_a_start_or_window_is_ignored(field, value):
    samples = read(*job(), *worker(**{field: value}), *worker("4"))
    assert [w.rank for w in samples.workers] == [4]


@pytest.mark.parametrize("rank", ["", "-1", "1.0", "x", "٣", "9" * 5000])
def test_an_invalid_rank_is_ignored(rank):
    assert [w.rank for w in read(*job(), *worker(rank), *worker("4")).workers] == [4]


def test_of_two_series_of_the_same_labels_the_newer_one_counts():
    older = [*job(window_id=6, at=NOW - 20), *worker(worker_window_samples=3, at=NOW - 20)]
    for inputs in ([*older, *job(), *worker()], [*job(), *worker(), *older]):
        samples = read(*inputs)
        assert (samples.window_id, samples.workers[0].samples) == (7, 14)


NAMES = st.sampled_from([*METRICS, HEARTBEAT, "up"])
LABELS = st.dictionaries(
    st.sampled_from(["rank", "attempt", "quantile", "pod", "job_uid"]),
    st.sampled_from(["0", "1", "2", "0.5", "0.9", "x", ""]),
)
VALUES = st.one_of(st.floats(), st.integers(-1, 9).map(float))
ANY = st.builds(Series, name=NAMES, labels=LABELS, value=VALUES, at=st.one_of(st.floats(), st.just(NOW)))


@given(found=st.lists(ANY, max_size=40))
@settings(deadline=None)
def test_whatever_the_series_say_they_are_read_or_refused(found):
    samples = read(*found)
    assert bool(samples.problem) == bool(samples.reason)
    assert not (samples.problem and samples.workers)
    for one in samples.workers:
        assert (one.samples == 0) == (one.busy_p50 == 0)
        assert 0 <= one.busy_p50 < math.inf
        assert one.late_ratio is None or 0 <= one.late_ratio <= 1
