"""The benchmarks `mirror-*` measure the job that they describe, and count what a lost machine costs."""

import json
from itertools import accumulate

from backupsync.spec import BackupSyncJob, WireSpec


def test_the_job_has_mirrors_and_the_default_timeouts(bench):
    job = bench("figures.mirrored_shards").paced_job(bench("figures.lost_machines").SCALE, mirrors=True)
    spec = BackupSyncJob.model_validate(bench("harness.interleaving").endless(*job)).spec
    assert spec.has_mirrors
    assert (spec.aggregation.workers, spec.aggregation.backup_workers) == (7, 1)
    assert spec.aggregation.wire.timeout_seconds == WireSpec().timeout_seconds


def test_one_long_iteration_counts_in_its_series(bench):
    assert bench("figures.mirrored_shards").series_ratios([2] * 9 + [12], [1, 3]) == [1, 2]


def test_repeated_iterations_and_the_pause_count_but_the_warm_up_does_not(bench):
    lost = bench("figures.lost_machines")
    schedule = lost.Schedule(warm_up=1, iterations=6, every=6, absent=2)
    undisturbed = [lost.Update(count, count, 8) for count in range(1, 9)]
    counts, seconds = [1, 2, 3, 4, 3, 4, 5, 6, 7, 8], [50, 1, 1, 1, 11, 1, 1, 1, 1, 50]
    disturbed = [lost.Update(count, at, 8) for count, at in zip(counts, accumulate(seconds), strict=True)]
    repeated, pause, total, ratio = lost.rows("mirrors", undisturbed, disturbed, schedule)
    assert (repeated.median, pause.median, total.median, ratio.median) == (2, 11, 18, 3)
    assert pause.goal == "<= 5.0"


def test_torchrun_loses_machines_midway_between_checkpoints(bench):
    every = bench("baselines.recovering_baselines").CHECKPOINT_EVERY
    assert [lost % every for lost in bench("figures.lost_machines").SCHEDULE.losses] == [every // 2] * 5


def test_a_partly_written_iteration_is_read_once_it_is_complete(bench, tmp_path):
    run = bench("figures.lost_machines").MirroredRun(tmp_path, 8)
    text = "".join(
        json.dumps({"kind": "iteration", "iteration": n, "at": n, "live": 8}) + "\n" for n in (0, 1)
    )
    (tmp_path / run.output).write_text(text[:-5])
    assert run.poll() == 1
    (tmp_path / run.output).write_text(text)
    assert run.poll() == len(run.updates) == 2
