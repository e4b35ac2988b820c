"""The benchmarks of jobs with a chief compute their results correctly, and leave no process behind."""

import os
import sys

import psutil
import pytest

from backupsync.spec import BackupSyncJob


@pytest.mark.integration
def test_the_linear_script_trains_with_a_chief(bench, tmp_path, monkeypatch):
    monkeypatch.setattr(bench("harness.interleaving"), "MIN_SECONDS", 0.2)
    config = bench("harness.measurement").Config(tmp_path, repeats=1)
    _, with_chief = bench("figures.chief_cost").sides(million=1, workers=1, shards=0)
    (trial,) = bench("harness.interleaving").alternate([with_chief], config, seconds=60.0)
    assert set(trial) == {"chief"}


def test_the_manifest_of_a_script_leaves_training_to_the_chief(bench):
    runs = bench("harness.local_runs")
    job = runs.manifest(
        "job", runs.chief_program(runs.BENCH / "programs/linear_script.py", 25), {"workers": 4}, 5
    )
    spec = BackupSyncJob.model_validate(job).spec
    assert (spec.has_chief, spec.program.argv) == (True, ["25"])


def test_steps_are_interpolated_to_the_lowest_loss_under_torchrun(bench):
    steps = bench("figures.trainer_steps")
    theirs = [(0, 5.0), (8, 4.0), (16, 3.0), (24, 3.1)]
    ours = [(0, 5.0), (8, 4.2), (16, 3.3), (24, 2.9)]
    assert steps.more_steps({"torchrun": theirs, "ours": ours}) == pytest.approx(22 / 16)
    with pytest.raises(RuntimeError, match="never fell"):
        steps.more_steps({"torchrun": theirs, "ours": ours[:-1]})


def test_the_time_to_a_loss_is_the_iteration_time_multiplied_by_the_mean_steps(bench):
    trainer = bench("figures.trainer_speedup")
    step = trainer.STEP_SECONDS
    rows = trainer.rows([{"ours": 1.18 * step, "torchrun": 2.95 * step}], more_steps=[1.1, 1.1, 1.4])
    assert [row.median for row in rows] == pytest.approx([0.4, 0.48, 0.6, 1.18, 1.25])
    assert [row.name.partition(" /")[0] for row in rows if row.goal] == ["time to the same held-out loss"]


@pytest.mark.integration
def test_a_side_ends_with_its_processes_in_other_sessions(bench, tmp_path):
    code = (
        "import json, subprocess; child = subprocess.Popen(['sleep', '600'], start_new_session=True); "
        "print(json.dumps(['', 0, 0]), flush=True); child.wait()"
    )
    interleaving = bench("harness.interleaving")
    command = bench("harness.side_processes").Command([sys.executable, "-c", code], os.environ)
    start = interleaving.process_group([command], lambda path: interleaving.printed_timings("", path))
    with start(tmp_path) as side:
        side.warm_up(1)
        (child,) = psutil.Process(side.pids[0]).children()
    assert not psutil.wait_procs([child], timeout=60)[1]
