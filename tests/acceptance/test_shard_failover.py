"""Real jobs whose shards are killed, frozen and terminated train what they train undisturbed."""

import signal
import sys

import forked_python
import pytest
import torch

from backupsync.trace import Resumed

from .test_shards import assert_replays
from .test_shards_faults import live_shards, write

SCRIPT = """
import sys, time
from pathlib import Path
import backupsync, torch
from torch.utils.data import DataLoader, TensorDataset

out, batch_size, steps = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
torch.manual_seed(0)
data = TensorDataset(torch.randn(64, 4), torch.randn(64, 1))
model = torch.nn.Sequential(torch.nn.Linear(4, 256), torch.nn.Tanh(), torch.nn.Linear(256, 1))
model[0].bias.requires_grad_(False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.9)
model, loader = backupsync.prepare(model, DataLoader(data, batch_size), accumulate=2)

def forward(x, y):
    time.sleep(0 if steps else 0.02)
    while index == 3 and (out / "hold").exists():  # in a step's second micro-batch
        (out / "held").touch()
        time.sleep(0.02)
    return (model(x) - y).square().mean()

step = 0
while step < steps if steps else not backupsync.broadcast((out / "finish").exists()):
    for index, (x, y) in enumerate(loader):
        backupsync.backward(lambda: forward(x, y))
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()
            step += 1
torch.save(model.state_dict(), out / f"model-{batch_size}.pt")
"""
WIRE = {"heartbeatSeconds": 0.5, "timeoutSeconds": 20}


def disturb(job, *, mirrors: bool) -> None:
    def primaries() -> list[int]:
        return [part.primary for part in status.parts] if (status := job.asked()) else []

    def restored(attempts: list[int]) -> bool:
        parts = status.parts if (status := job.asked()) else ()
        whole = [part.primary for part in parts if part.mirror is not None or not mirrors]
        return whole == [0, 1] and live_shards(job) == list(enumerate(attempts))

    job.wait_for_iteration(5)
    job.wait(lambda: restored([1, 1]))
    job.kill(job.shard_pid(1))
    job.wait(lambda: restored([1, 2]))
    job.kill(frozen := job.shard_pid(0), signal.SIGSTOP)
    job.wait(lambda: primaries() == [1, 1])
    job.wait_for_more(3)
    job.kill(frozen, signal.SIGCONT)
    job.wait(lambda: restored([1, 2]))
    job.kill(frozen, signal.SIGTERM)
    job.wait(lambda: restored([2, 2]))
    job.wait_for_more(3)
    assert (job.epoch, job.lines(Resumed), job.live()) == (1, [], {(0, 1), (1, 1)}), job.explain()


@pytest.mark.parametrize("compression", ["None", "Int8"])
def test_with_mirrors_a_replay_without_faults_has_the_same_bits(jobs, compression):
    aggregation = {"mirrorShards": True, "wire": WIRE | {"compression": compression}}
    job = write(jobs("mirrored"), 2, **aggregation).start()
    disturb(job, mirrors=True)
    job.wait(lambda: job.metric('backupsync_shard_parts{state="CopiesOnOneNode"}') == 2)
    assert job.stop() == 130, job.explain()
    total = job.iteration + 2
    assert write(job, 2, total, **aggregation).run() == 0, job.explain()
    assert_replays(job)


@pytest.mark.parametrize("lost", ["shards", "aggregator"])
def test_with_a_chief_the_model_is_that_of_plain_python(jobs, lost):
    job = jobs("chief-failover")
    (script := job.directory / "train.py").write_text(SCRIPT)
    aggregation = {"workers": 2, "shards": 2, "wire": WIRE}
    job.write_with_chief("train.py", str(job.directory), "2", "0", aggregation=aggregation).start()
    if lost == "shards":
        disturb(job, mirrors=False)
    else:
        (job.directory / "hold").touch()
        job.wait((job.directory / "held").exists)
        job.kill(job.aggregator_pid())
        job.wait(lambda: job.epoch == 2)
        (job.directory / "hold").unlink()
        job.wait_for_more(3)
    (job.directory / "finish").touch()
    assert job.finish() == 0, job.explain()
    forked_python.run([sys.executable, script, job.directory, "4", str(job.iteration)], check=True)
    torch.testing.assert_close(*(torch.load(job.directory / f"model-{size}.pt") for size in (2, 4)))
