"""A program's `schedule` follows the job's progress, and the trace has the values that were applied."""

import pytest
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL
from backupsync.report.trace_history import History

from .programs.scheduling import EXAMPLES
from .test_shards import assert_replays

BATCH, WORKERS = 4, 2
STEPS_PER_EPOCH = EXAMPLES // (BATCH * WORKERS)


def write(job, epochs):
    aggregation = {"workers": WORKERS, "backupWorkers": 1, "adaptiveWait": True, "shards": 2}
    training = {"iterations": None, "epochs": epochs, "batchSize": BATCH, "optimizer": None}
    return job.write(
        program={"entrypoint": "scheduling:Scheduling"}, aggregation=aggregation, training=training
    )


def test_the_schedule_follows_the_data_through_skipped_batches_a_resume_and_a_replay(jobs):
    job = jobs("scheduling")
    assert write(job, epochs=2).run() == 0, job.explain()
    assert_replays(job)
    resumed_at = len(History.read(job.trace).iterations)
    assert write(job, epochs=3).run(resume=True) == 0, job.explain()

    updates = History.read(job.trace).iterations
    rates, batches = [], 0
    for update in updates:
        steps = STEPS_PER_EPOCH * (2 if update.iteration < resumed_at else 3)
        rates.append(0.5 * (1 - min(batches // WORKERS, steps - 1) / steps))
        batches += update.accepted + (update.left_out or 0)
    assert rates[-1] <= 0.5 * 3 / steps, "it ends with the job, although a fifth of the batches are skipped"
    assert [update.learning_rate for update in updates] == pytest.approx(rates)
    model = load_file(job.home.checkpoints / MODEL)
    assert model["decayed"].tolist() == pytest.approx([-sum(rates)] * 64, rel=1e-5)
    recorded = sum(update.scheduled[1]["lr"] for update in updates)
    assert model["clocked"].tolist() == pytest.approx([-recorded] * 64, rel=1e-5)
