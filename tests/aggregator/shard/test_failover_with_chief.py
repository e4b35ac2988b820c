"""With a chief, any shard takes over from one that fails, whatever the moment."""

import copy
import errno
from contextlib import closing
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from message_facts import mentions
from simulations.simulated_sharded_job import Program, ShardedJob, Tensors

from backupsync.launch_config import WorkerLaunch
from backupsync.trace import Gradient
from backupsync.wire import chief_messages as chief
from backupsync.wire.schema import chunks
from backupsync_aggregator.store import sharded_model
from backupsync_worker.chief.chief_model import ChiefModel
from backupsync_worker.chief.connection import ChiefConnection

from .checked_training import COMPRESSED, EXACT, same


def loss_of(model, ticket: int) -> torch.Tensor:
    """The gradient depends only on the ticket, and bfloat16 holds it exactly."""
    generator = torch.Generator().manual_seed(ticket)
    return sum(
        (one * torch.randint(-2, 3, one.shape, generator=generator)).sum() for one in model.parameters()
    )


class WithChief(Program):
    """A chief that runs SGD, and workers that fail unless they see exactly one of its versions."""

    def __init__(self, compression=None, **settings) -> None:
        self.job = ShardedJob(self, backups=1, chief=True, wire={"compression": compression}, **settings)
        self.versions, self._tolerance = [], COMPRESSED if compression else EXACT
        self.job.network.start("chief", self._run_chief)

    def loss(self, model, rank, step):
        assert same(model.state_dict(), self.versions[step.iteration], self._tolerance)
        return loss_of(model, step.ticket)

    def check_against_trace(self) -> None:
        model, last = Tensors(9), len(self.versions) - 2
        for line in self.job.lines(Gradient):
            if line.outcome == "accepted" and line.iteration < last:
                (loss_of(model, line.ticket) / 2).backward()
        torch.optim.SGD(model.parameters(), 0.1).step()
        assert same(model.state_dict(), self.versions[last])

    def _run_chief(self) -> None:
        model, launch = Tensors(9), WorkerLaunch(**self.job._shared("ipc://workers"), rank=0, attempt=1)
        flat, optimizer = ChiefModel(model, "float32"), torch.optim.SGD(model.parameters(), 0.1)
        with closing(ChiefConnection(launch, self.job.spec)) as link:
            link.connect(lambda: None)
            link.send(chief.Model(flat.schema.entries, 0, chief.DataPosition(0, 0), maps=False))
            link.send(chief.ParameterChunk("frozen", 0), flat.section(flat.schema.frozen))
            while True:
                moving = flat.section(flat.schema.moving)
                for at, size in chunks(len(moving), 1024):
                    link.send(chief.ParameterChunk("moving", at), moving[at : at + size])
                link.send(chief.Publish(len(self.versions), b""))
                self.versions.append(copy.deepcopy(model.state_dict()))
                flat.add_mean(receive_mean(link, flat.mean_bytes), ())
                optimizer.step()
                optimizer.zero_grad()


def receive_mean(link: ChiefConnection, size: int) -> np.ndarray:
    link.mean, link.chunks, mean = None, [], np.zeros(size, np.uint8)
    while link.mean is None:
        link.poll(1)
    for chunk, payload in link.chunks:
        if chunk.of == "gradient":
            mean[np.concatenate([at + np.arange(n) for at, n in chunk.ranges])] = np.frombuffer(payload, "u1")
    return mean


# The odd seeds compress their gradients, so the first two are different simulations.
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.extra_seed) for seed in range(2, 24))]
)
def test_every_step_gets_its_mean_while_machines_are_lost_and_return(seed):
    training = WithChief("BFloat16" if seed % 2 else None)
    with training.job as job:
        network, chance = job.network, job.network.random
        chance.seed(seed)
        job.start().train(2)
        for _ in range(5):
            killed, frozen = chance.sample(range(3), 2)
            for fault in chance.sample(range(3), 3):
                for _ in range(chance.randrange(80)):
                    network.act()
                if fault:
                    network.kill(job.shard(killed) if fault == 1 else f"worker {killed}")
                else:
                    job.freeze(job.shard(frozen))
            job.train(2)
            assert len(set(job.live)) == 1
            network.frozen.clear()
            job.add_attempt(killed)
            job.start_worker(killed)
            network.run_until(lambda: job.live == [job.shard(index) for index in range(3)])
        training.check_against_trace()


def test_auto_shards_may_be_empty(monkeypatch):
    monkeypatch.setattr(sharded_model, "sliceable", lambda *_: False)  # four tensors for five shards
    training = WithChief(shards=5, auto=True)
    with training.job as job:
        job.start().train(2)
        assert not job.store.partition.parts[4].entries
        job.network.kill(job.shard(4))
        job.train(2)
        training.check_against_trace()


def test_a_full_disk_costs_only_the_failover(caplog):
    with WithChief().job as job:
        job.start().train(1)
        job.store._spool = Mock(**{"write.side_effect": OSError(errno.ENOSPC, "No space left on device")})
        job.train(2)
        assert mentions(caplog.text, "TMPDIR", "ephemeral storage", "No space left")
        job.network.kill(job.shard(1))
        job.network.run_until(lambda: job.loss)
