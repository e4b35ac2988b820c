"""The benchmarks of the template at real size: their jobs, their figures, and the limits of threads."""

import subprocess
from pathlib import Path

import pytest

from backupsync.launch_config import ShardLaunch
from backupsync.spec import BackupSyncJob
from backupsync.trace import Iteration


@pytest.fixture
def true_size(bench):
    return bench("figures.true_size")


def test_times_are_per_trained_example_and_scaled_back(bench, true_size):
    batch = bench("programs.pattern_script").Batch
    iterations = range(true_size.WARM_UP_ITERATIONS + true_size.TRIAL_ITERATIONS)

    def history(iteration_seconds, trained):
        batches = [batch(number, 1.0, machine < trained) for number in iterations for machine in range(3)]
        return true_size.History([iteration_seconds * number for number in iterations], batches)

    rows = true_size.size_rows(true_size.ROWS["3x124M"], history(6.0, 2), history(7.5, 3), trials=1)
    assert [row.median for row in rows[:3]] == pytest.approx([1.2, 900, 750])


@pytest.mark.parametrize(("name", "layers_in_last_bucket"), [("3x124M", 1), ("3x26M", 5), ("8x26M", 5)])
def test_an_ideal_all_reduce_adds_only_its_last_bucket(true_size, name, layers_in_last_bucket):
    size = true_size.ROWS[name]
    steps = true_size.link_limited_seconds(size) / size.step_seconds
    assert steps == pytest.approx(1 + 0.4 * layers_in_last_bucket / 16, abs=0.001)


def test_the_job_is_the_template_with_the_threads_of_a_pod(bench, true_size, tmp_path):
    sides = bench("harness.pattern_sides")
    job = true_size.manifest(sides.template_side(sides.TEMPLATE_FILE, 3), true_size.ROWS["3x124M"], tmp_path)
    spec = BackupSyncJob.model_validate(job).spec
    assert (spec.aggregation.workers, spec.aggregation.backup_workers, spec.has_mirrors) == (2, 1, True)
    assert spec.training.optimizer.name == "AdamW"
    launches = [launch for _, launch in bench("harness.network_namespaces").place_job(job)]
    assert [launch.threads for launch in launches if isinstance(launch, ShardLaunch)] == [4, 4, 4]


@pytest.mark.integration
def test_a_thread_gets_its_share_of_a_core_until_the_block_ends(bench):
    slow_motion = bench("harness.slow_motion")
    if not slow_motion.available():
        pytest.skip("needs root and cgroup v1")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        with slow_motion.thread_limits() as limits:
            (thread,) = slow_motion.threads_of(process.pid)
            limits.slow_down(thread, 16)
            (group,) = slow_motion.CPU_CONTROLLER.glob(f"backupsync-bench-*/{process.pid}")
            period, quota = (int((group / f"cpu.cfs_{name}_us").read_text()) for name in ("period", "quota"))
            assert period == 16 * quota
            assert group.parent.name in Path(f"/proc/{process.pid}/cgroup").read_text()
        assert not group.parent.exists()


def test_a_checkpoint_costs_what_the_iterations_during_its_write_take_longer(bench):
    figure = bench("figures.checkpoint_time")
    seconds = [9, 1, 1, 1, 1, 1, 3, 1.5, 1.25, 1, 1, 1]
    timings = [figure.Timing("", sum(seconds[: at + 1]), one) for at, one in enumerate(seconds)]
    assert figure.checkpoint_costs(timings, written_at=[18.0], every=6) == [(2.75, 4.0)]
    with pytest.raises(RuntimeError, match="more than 6 iterations"):
        figure.checkpoint_costs(timings, written_at=[22.0], every=6)


def test_a_dropped_mini_batch_raises_the_time_per_example(bench):
    fields = {"iteration": 0, "required": 2, "accepted": 3, "live": 3, "seconds": 1.0}
    trace = [Iteration(at=at, examples=examples, **fields) for at, examples in [(7, 3), (8, 6), (9, 8)]]
    assert bench("figures.short_backward").seconds_per_example(trace) == 2 / 5
