"""Fewer exchanges and fewer bytes: local steps, 8 bits, and frozen parameters that stay where they are."""

import signal

import pytest
from safetensors.torch import load_file

from backupsync.spec import load_manifest
from backupsync_client.local.replay import replay
from backupsync_client.local.replay_origin import ReplayError


def counted(job, program=None, aggregation=None, **args):
    job.write(
        program=program or {"entrypoint": "stepping:Counting", "args": args},
        aggregation={"workers": 1, "localSteps": 3, "outerOptimizer": {"lr": 1}} | (aggregation or {}),
        training={"iterations": None, "epochs": 2, "batchSize": 4, "optimizer": {"lr": 1}},
    )
    assert job.run() == 0, job.explain()
    return {name: t.tolist() for name, t in load_file(job.home.checkpoints / "model.safetensors").items()}


@pytest.mark.parametrize(
    "how",
    [{}, {"stream": True}, {"dtype": "bfloat16"}, {"program": {"entrypoint": None, "script": "stepping.py"}}],
)
def test_every_example_every_write_and_what_thaws_within_a_ticket_counts_once(jobs, how):
    assert counted(jobs("counts"), **how) == {"seen": [2] * 50, "written": [26] * 50, "late": [25] * 50}


def test_the_examples_of_late_workers_come_again(jobs):
    assert counted(jobs("late"), aggregation={"backupWorkers": 2})["seen"] == [2] * 50


def test_more_steps_than_an_epoch_has_are_said(jobs):
    job = jobs("long")
    assert counted(job, aggregation={"localSteps": 20})["seen"] == [2] * 50
    assert [remark["reason"] for remark in job.report["remarks"]] == ["StepsBeyondData"]


def test_a_gradient_that_is_not_finite_costs_its_ticket_and_no_more(jobs):
    job = jobs("broken")
    assert counted(job, stream=True, broken=17)["seen"] == [2] * 12 + [0] * 12 + [2] * 26
    assert job.report["gradients"]["not-finite"] == 2


@pytest.mark.parametrize("steps", [1, 4])
def test_a_lost_worker_and_a_lost_aggregator_are_recomputed_bit_for_bit(jobs, steps):
    job = jobs("lossy").write(
        program={"entrypoint": "stepping:Large"},
        aggregation={
            "backupWorkers": 1,
            "localSteps": steps,
            "localState": "Reset",
            "wire": {"compression": "Int8", "chunkBytes": 400_000},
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
    with pytest.raises(ReplayError, match=rf"localState = Keep: iteration {stopped}\b.*train with Reset"):
        replay(*again)


@pytest.mark.parametrize("alike", [True, False])
def test_a_quarter_of_the_bytes_travels_and_frozen_ones_only_where_they_differ(jobs, alike):
    job = jobs("bytes").write(
        program={"entrypoint": "stepping:Large", "args": {"alike": alike}},
        aggregation={"wire": {"compression": "Int8"}},
        training={"iterations": 10**5},
    )
    job.start().wait(lambda: job.metric("backupsync_iteration") >= 5)
    job.kill(job.worker_pid(0), signal.SIGSTOP)  # the counters stand still
    job.wait(lambda: job.asked().iteration == job.traced_iterations())
    updates, sent = job.asked().iteration, job.metric("backupsync_sent_bytes_total") / 2**20
    job.kill(job.worker_pid(0), signal.SIGCONT)
    assert sent == pytest.approx(2 * (1.01 + 0.26 * updates) + (0 if alike else 4), abs=1.5, rel=0.01)
    assert job.updates()[0].logged["table"] in (0, 1), "both have the same"
