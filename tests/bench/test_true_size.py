"""The benchmarks of the template at real size: their jobs, their figures, and the limits of threads."""

import inspect
import subprocess
from importlib import import_module
from pathlib import Path

import pytest

from backupsync.protocol.launch_config import ShardLaunch
from backupsync.spec import BackupSyncJob
from backupsync.trace import Iteration
from backupsync_worker.tensors.gradient_push import GradientPush


@pytest.fixture
def true_size(bench):
    return bench("figures.true_size")


def medians(rows):
    return {row.name: row.median for row in rows}


def test_times_are_per_trained_example_and_scaled_back(true_size):
    case = true_size.ROWS["resnet-slow"]._replace(slowdown=10)
    ours = [true_size.Update(seconds, 7) for seconds in (1.4, 1.4, 1.4, 2.1, 2.1, 2.1)]
    updates = {true_size.TEMPLATE: ours, true_size.GLOO: [true_size.Update(4.0, 8)] * 4}
    ratio, template, gloo, link_limited, *_ = true_size.case_rows(case, updates)
    assert (template.median, template.low, template.high, gloo.median) == pytest.approx((200, 160, 240, 400))
    assert link_limited.median == pytest.approx(2.36 * 143, rel=0.02)
    assert ratio.median == pytest.approx(200 / link_limited.median)


@pytest.mark.parametrize(("name", "dropped"), [("gpt-equal", 0), ("gpt-slow", 1)])
def test_a_job_that_only_its_links_limit_is_predicted_to_stay_so(true_size, name, dropped):
    case = true_size.ROWS[name]
    seconds = true_size.link_model.template_seconds(true_size.real_shapes.MODELS["GPT-2"], 0.25, 4)
    updates = [true_size.Update(case.slowdown * seconds, 4 - dropped)] * 3
    rows = medians(true_size.case_rows(case, {true_size.TEMPLATE: updates}))
    title = f"{case._replace(machines=8).title}, predicted from 4: the template"
    assert rows[title] == pytest.approx(rows[f"{title} if only the link limited it"])


def test_the_links_times_are_those_of_a_calculation_by_hand(bench):
    """Half of a layer's float32 values take a second on the link. The product takes the whole step."""
    link_model = bench("figures.link_model")
    layer = bench("programs.real_shapes").Layer
    shapes = [(int(25e9 / 8 / 2),)]
    layers = [layer("embedding", shapes), layer("product", shapes, 1)]
    assert link_model.ddp_seconds(layers, 3.0, machines=2) == pytest.approx(3 + 2 + 2)
    assert link_model.ddp_seconds(layers, 3.0, machines=2, value_bytes=2) == pytest.approx(3 + 1 + 1)
    gradients, mean, parameters = 0.5 + 1, 2, 2
    expected = 3 + gradients + mean + parameters
    assert link_model.template_seconds(layers, 3.0, machines=2) == pytest.approx(expected)


def test_the_job_is_the_template_with_the_threads_of_a_pod(bench, true_size):
    job = true_size.manifest(true_size.ROWS["gpt-slow"])
    spec = BackupSyncJob.model_validate(job).spec
    assert (spec.aggregation.workers, spec.aggregation.backup_workers, spec.has_mirrors) == (3, 1, True)
    assert spec.aggregation.adaptive_wait
    assert spec.aggregation.overlap_forward
    assert (spec.training.optimizer.name, spec.training.autocast) == ("AdamW", "bfloat16")
    launches = [launch for _, launch in bench("harness.network_namespaces").place_job(job)]
    assert [launch.threads for launch in launches if isinstance(launch, ShardLaunch)] == [4] * 4


def test_the_thread_that_stands_for_a_workers_gpu_exists(true_size):
    assert f'"{dict(true_size.GPU_THREADS)["worker"]}' in inspect.getsource(GradientPush)


def test_the_timers_that_are_slowed_exist(bench):
    for module, name in bench("harness.slow_motion").TIMERS.items():
        assert isinstance(getattr(import_module(module), name), float)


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
