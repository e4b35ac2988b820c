"""Real processes freeze for longer than the timeout, and the job trains the model of an undisturbed run."""

import signal
import time

import torch
from safetensors.torch import load_file

from backupsync.trace import Resumed

from .test_shards_faults import said, write

WIRE = {"transport": "Tcp", "heartbeatSeconds": 0.5, "timeoutSeconds": 3}


def test_a_frozen_aggregator_and_a_frozen_last_copy_cost_no_iteration(jobs):
    job = write(jobs("outages"), 2, wire=WIRE).start()
    job.wait_for_iteration(5)

    job.kill(aggregator := job.aggregator_pid(), signal.SIGSTOP)
    time.sleep(2.5 * WIRE["timeoutSeconds"])  # the fault itself
    job.kill(aggregator, signal.SIGCONT)
    job.wait_for_more(5)

    job.kill(shard := job.shard_pid(1), signal.SIGSTOP)
    job.wait(lambda: bool(said(job, "WaitingForShards")))
    job.kill(shard, signal.SIGCONT)
    job.wait_for_more(5)
    job.wait(lambda: bool(said(job, "ShardRestored")))

    assert job.stop() == 130, job.explain()
    assert (job.epoch, job.lines(Resumed), said(job, "ShardReplaced")) == (1, [], [])
    total = job.iteration + 1
    assert write(job, 2, total, 0.0).run() == 0, job.explain()
    reference = write(jobs("undisturbed"), 1, total, 0.0)
    assert reference.run() == 0, reference.explain()
    models = [load_file(one.home.checkpoints / "model.safetensors") for one in (job, reference)]
    torch.testing.assert_close(*models, atol=1e-5, rtol=0)
