"""Reducing communication: local steps, 8-bit quantization and frozen parameters that are not sent."""

import math
import signal

import pytest
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file

from backupsync.protocol.wire.messages import PROTOCOL
from backupsync.spec import load_manifest
from backupsync.trace import Gradient
from backupsync_client.local.replay import ReplayError, replay


def counted(job, program=None, aggregation=None, **args):
    job.write(
        program=program or {"entrypoint": "stepping:Counting", "args": args},
        aggregation={"workers": 1, "localSteps": 3, "outerOptimizer": {"lr": 1}} | (aggregation or {}),
        training={"iterations": None, "epochs": 2, "batchSize": 4, "optimizer": {"lr": 1}, "maxLeftOut": 1},
    )
    return result(job)


def result(job):
    assert job.run() == 0, job.explain()
    return {name: t.tolist() for name, t in load_file(job.home.checkpoints / "model.safetensors").items()}


@pytest.mark.parametrize(
    "how",
    [{}, {"stream": True}, {"dtype": "bfloat16"}, {"program": {"entrypoint": None, "script": "stepping.py"}}],
)
def test_every_example_write_and_unfrozen_parameter_in_a_ticket_counts_once(jobs, how):
    assert counted(jobs("counts"), **how) == {"seen": [2] * 50, "written": [26] * 50, "late": [25] * 50}


def test_the_examples_of_late_workers_are_reassigned(jobs):
    assert counted(jobs("late"), aggregation={"backupWorkers": 2})["seen"] == [2] * 50


def test_more_local_steps_than_an_epoch_has_are_reported(jobs):
    job = jobs("long")
    assert counted(job, aggregation={"localSteps": 20})["seen"] == [2] * 50
    assert [remark["reason"] for remark in job.report["remarks"]] == ["StepsBeyondData"]


def test_a_gradient_that_is_not_finite_costs_its_ticket_and_no_more(jobs):
    job = jobs("broken")
    assert counted(job, stream=True, broken=17)["seen"] == [2] * 12 + [0] * 12 + [2] * 26
    assert job.report["gradients"]["not-finite"] == 2


def looping(job, steps=4, training=None, **args):
    return job.write(
        program={"entrypoint": None, "script": "stepping_loop.py", "args": args},
        aggregation={"workers": 1, "localSteps": steps, "outerOptimizer": {"lr": 1} if steps > 1 else None},
        training={"iterations": None, "epochs": 3, "batchSize": 1, "optimizer": {"lr": 1}} | (training or {}),
    )


@pytest.mark.parametrize("processes", [1, 2])
def test_a_ticket_spans_the_programs_own_epochs(jobs, processes):
    job = jobs("across").write(
        program={"entrypoint": None, "script": "short_epochs.py"},
        worker={"processes": processes},
        aggregation={"workers": 1, "localSteps": 8, "outerOptimizer": {"lr": 1}},
        training={"iterations": 3, "batchSize": 2, "device": "cpu", "optimizer": {"lr": 1}},
    )
    assert result(job)["seen"] == [4] * 6


def test_a_schedule_counts_the_steps_that_a_short_ticket_has(jobs):
    job = looping(jobs("short"), 8, {"schedule": {"name": "StepLR", "step_size": 10, "gamma": 0.5}})
    assert result(job)["plain"] == [10 + 5 + 2.5]


def test_the_schedule_advances_within_a_ticket_by_the_current_worker_count(jobs):
    """With a rate tuned for two workers, a single worker takes two steps per schedule step."""
    halving = {"name": "StepLR", "step_size": 5, "gamma": 0.5}
    job = looping(jobs("fewer"), 8, {"schedule": halving, "referenceWorkers": 2})
    assert result(job)["plain"] == [10 + 5 + 2.5]
    assert replay(load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints) == 0


@pytest.mark.parametrize(("steps", "fill"), [(1, 7), (4, 6), (4, 2)])
def test_a_write_just_before_a_parameter_is_unfrozen_is_kept(jobs, steps, fill):
    assert result(looping(jobs("thaws"), steps, fill=fill, thaw=7))["thawed"] == [100 + 24]


def test_a_write_after_the_last_push_of_any_ticket_is_refused(jobs):
    job = looping(jobs("after"), afterwards=18)
    assert job.run() == 1
    assert "parameter 'plain': was written after push()" in failed_with(job)[1]


def test_the_momentum_of_a_ticket_that_was_not_finite_is_forgotten(jobs):
    job = looping(jobs("spike"), training={"optimizer": {"lr": 1, "momentum": 0.9}, "maxLeftOut": 1}, spike=5)
    assert result(job)["plain"][0] < 300
    assert job.report["gradients"]["not-finite"] == 1


@pytest.mark.parametrize(("steps", "compression"), [(1, "Int8"), (4, "Int8"), (1, "BFloat16")])
def test_a_lost_worker_and_a_lost_aggregator_are_recomputed_bit_for_bit(jobs, steps, compression):
    job = jobs("lossy").write(
        program={"entrypoint": "stepping:Large"},
        aggregation={
            "backupWorkers": 1,
            "localSteps": steps,
            "localState": "Reset" if steps > 1 else None,
            "wire": {"compression": compression, "chunkBytes": 400_000},
        },
        training={
            "iterations": 10**5,
            "optimizer": {"name": "AdamW", "lr": 0.002},
            "warmup": {"examples": 999},
        },
    )
    job.start().wait_for_iteration(11)
    job.kill(job.worker_pid(1))
    job.kill(job.aggregator_pid())
    job.wait_until_accepted(1, 2)
    job.wait(lambda: job.updates()[-1].loss < job.updates()[0].loss / 2)
    assert job.stop() == 130
    assert {line.protocol for line in job.lines(Gradient)} == {PROTOCOL}
    assert replay(load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints) == 0


def test_unit_vectors_train_in_8_bits_and_are_recomputed(jobs):
    job = jobs("spectral").write(
        program={"entrypoint": "stepping:Spectral"},
        aggregation={"workers": 2, "backupWorkers": 0, "localSteps": 8, "wire": {"compression": "Int8"}},
        training={"iterations": 4, "optimizer": {"name": "Adam", "lr": 0.02}},
    )
    assert math.hypot(*result(job)["0.parametrizations.weight.0._u"]) == pytest.approx(1)
    assert job.updates()[-1].loss < job.updates()[0].loss / 2
    assert replay(load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints) == 0


def test_kept_state_is_recomputed_until_a_worker_has_lost_it(jobs):
    job = jobs("kept").write(
        aggregation={"workers": 2, "backupWorkers": 0, "localSteps": 4},
        training={"iterations": 10**5, "optimizer": {"name": "AdamW", "lr": 0.002}},
    )
    again = load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints
    job.start().wait_for_iteration(3)
    assert job.stop() == 130
    assert replay(*again) == 0

    stopped = len(job.updates())
    job.start().wait_for_iteration(stopped + 2)
    assert job.stop() == 130
    with pytest.raises(ReplayError, match=rf"Keep: .*iteration {stopped}\b.*restarted.*localState: Reset"):
        replay(*again)


def test_kept_state_is_not_blamed_for_a_program_that_has_changed(jobs):
    job = jobs("edited").write(aggregation={"workers": 1, "localSteps": 2}, training={"iterations": 4})
    assert job.run() == 0
    program = job.directory / "tiny.py"
    program.write_text(
        program.read_text().replace("x, y = batch", "x, y = batch[0], batch[1] + (self.steps > 4)")
    )
    assert replay(load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints) == 1


@pytest.mark.parametrize("alike", [True, False])
def test_a_quarter_of_the_bytes_is_sent_and_frozen_parameters_only_if_they_differ(jobs, alike):
    job = jobs("bytes").write(
        program={"entrypoint": "stepping:Large", "args": {"alike": alike}},
        aggregation={"wire": {"compression": "Int8"}},
        training={"iterations": 10**5},
    )
    job.start().wait(lambda: job.metric("backupsync_iteration") >= 5)
    job.kill(job.worker_pid(0), signal.SIGSTOP)  # the counters no longer change
    job.wait(lambda: job.asked().iteration == job.traced_iterations())
    updates, sent = job.asked().iteration, job.metric("backupsync_sent_bytes_total") / 2**20
    job.kill(job.worker_pid(0), signal.SIGCONT)
    assert sent == pytest.approx(2 * (1.01 + 0.26 * updates) + (0 if alike else 4), abs=1.5, rel=0.01)
    assert job.updates()[0].logged["table"] in (0, 1), "both workers should have the same table"
