"""Compares the window metrics on `/metrics` with values recomputed from the trace."""

import re

import pytest
from monitoring.reference_windows import flat, from_trace, recompute
from prometheus_client.parser import text_string_to_metric_families
from real_jobs.threaded_job import ThreadedJob

from backupsync.analysis.metrics.window_stats import Window
from backupsync.trace import Evaluation, Gradient, Membership

WINDOW = {"iterations": 20, "seconds": 0.3, "samples": 1}


def scrape(job: ThreadedJob) -> dict[str, float]:
    """Every series of windows and members, by name and labels."""
    found = {}
    for family in text_string_to_metric_families(job.metrics()):
        for sample in family.samples:
            if re.match("backupsync_(window|worker|arrival)_", sample.name):
                labels = ",".join(f"{k}={v}" for k, v in sorted(sample.labels.items()))
                found[f"{sample.name.removeprefix('backupsync_')}{{{labels}}}"] = sample.value
    return found


def expected(windows: list[Window], members: dict[tuple[int, int], int]) -> dict[str, float]:
    """The same series from recomputed windows; `members` gives each worker's newest window."""
    newest = max(members.values())
    stats = flat(windows)
    series = {f"window_{name}{{}}": stats[f"{newest}.{name}"] for name in ("iterations", "seconds")}
    series["window_id{}"] = newest
    for i, share in enumerate(("0.5", "0.9", "0.99")):
        series[f"window_iteration_seconds{{quantile={share}}}"] = stats[f"{newest}.iteration.{i}"]
    for k, seconds in windows[newest - 1].arrivals:
        series[f"arrival_seconds{{place={k}}}"] = seconds
    for (rank, attempt), window in members.items():
        of, labels = f"{window}.{rank}-{attempt}.", f"attempt={attempt},rank={rank}"
        for name, value in stats.items():
            part = name.removeprefix(of)
            if part == name:
                continue
            if "." in part:
                share = ("0.5", "0.9")[int(part[-1])]
                series[f"worker_{part[:-2]}_seconds{{attempt={attempt},quantile={share},rank={rank}}}"] = (
                    value
                )
            else:
                reported = {"window": "window_id", "samples": "window_samples"}.get(part, part)
                series[f"worker_{reported}{{{labels}}}"] = value
    return series


@pytest.fixture(scope="module")
def scenario(module_jobs) -> tuple[ThreadedJob, list[dict[str, float]]]:
    """A job with uneven steps, periodic evaluation and a lost worker, and a scrape of each window."""
    job = module_jobs("windows").write(
        program={"entrypoint": "faulty:UnevenAndEvaluated"},
        aggregation={"workers": 2, "backupWorkers": 1},
        training={"iterations": 100_000, "evaluation": {"everyIterations": 15}},
        checkpoint={"everyIterations": 7},
        stragglers={"window": WINDOW},
    )
    job.start()
    scrapes: list[dict[str, float]] = []

    def newest() -> float:
        seen = scrape(job)
        if "window_id{}" in seen and (not scrapes or seen["window_id{}"] != scrapes[-1]["window_id{}"]):
            scrapes.append(seen)
        return scrapes[-1]["window_id{}"] if scrapes else 0

    job.wait(lambda: newest() >= 2)
    job.kill(job.worker_pid(0))
    job.wait(lambda: newest() > 0 and job.accepted(0, 2))
    after = newest()
    job.wait(lambda: newest() >= after + 3)
    assert job.stop() == 130, job.explain()
    return job, scrapes


@pytest.fixture(scope="module")
def windows(scenario) -> list[Window]:
    return recompute(from_trace(scenario[0].trace), WINDOW["iterations"], WINDOW["seconds"])


def members_of(seen: dict[str, float]) -> dict[tuple[int, int], int]:
    """The newest window of each worker."""
    found = {}
    for name, value in seen.items():
        if match := re.fullmatch(r"worker_window_id{attempt=(\d+),rank=(\d+)}", name):
            found[int(match[2]), int(match[1])] = int(value)
    return found


def test_every_value_of_every_scrape_matches_the_trace(scenario, windows):
    _, scrapes = scenario
    assert len(scrapes) > 3
    for seen in scrapes:
        assert seen == pytest.approx(expected(windows, members_of(seen)), rel=1e-9, abs=1e-9)


def test_the_last_scrape_shows_only_current_workers(scenario, windows):
    _, scrapes = scenario
    newest = int(scrapes[-1]["window_id{}"])
    assert members_of(scrapes[-1]) == {(0, 2): newest, (1, 1): newest, (2, 1): newest}
    assert set(windows[newest - 1].members) == {(0, 2), (1, 1), (2, 1)}
    assert (0, 1) in members_of(scrapes[0])


def test_the_run_covers_the_cases_of_interest(scenario, windows):
    """Check that the run contained the cases that windows must handle."""
    job, _ = scenario
    gradients = job.lines(Gradient)
    assert {g.reason for g in gradients} >= {"late", "abandoned"}
    assert {m.event for m in job.lines(Membership)} & {"lost", "fenced"}
    assert any(e.error is None for e in job.lines(Evaluation))
    assert all(w.iterations >= WINDOW["iterations"] and w.seconds >= WINDOW["seconds"] for w in windows)
    assert any(len(w.arrivals) == 3 for w in windows), "some late batches should run to completion"
    stats = [m for w in windows for m in w.members.values()]
    # No samples where it was killed before its first gradient of the window.
    assert all(
        m.samples < WINDOW["iterations"] * 10 and 0 <= m.late_ratio <= 1 for m in stats if m.late_ratio
    )
    assert any(m.cpu_ratio for m in stats)
