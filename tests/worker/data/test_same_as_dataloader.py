"""Workers give `loss` the batches of a real DataLoader, whatever the dataset does and whoever fails.

Each seed draws a dataset's behaviour, and when workers are late, are lost, or are all resumed.
"""

import random
from contextlib import ExitStack

import pytest
from torch.utils.data import DataLoader
from training_cases.generated_data import Behaviour

from backupsync.analysis.data_comparison import DataComparison
from backupsync.protocol.wire.messages import Assign, DataShard, DataShardBatch, DataShardReads, StreamState
from backupsync.spec.training import LoaderSpec
from backupsync_worker.checks.data_checks import DataChecks
from backupsync_worker.data.batches import Batches, EndOfData
from backupsync_worker.data.streams import stream_cache, stream_snapshots

WORKERS = 3
EPOCHS = 2


class Job:
    """Hands out tickets as an aggregator does, and keeps the micro-batches that were applied."""

    def __init__(self, behaviour: Behaviour, rng: random.Random, loader_processes: int, stack: ExitStack):
        self.behaviour = behaviour
        self.is_sharded = behaviour.is_stream and behaviour.is_sharded
        self.rng = rng
        self.micro_batches = rng.choice([1, 2])
        self.loader = LoaderSpec(workers=loader_processes)
        self.stack = stack
        self.warnings = []
        self.comparison = DataComparison()
        self.states = {rank: [] for rank in range(WORKERS)}
        self.unsent_states = {}
        self.applied = {}
        """The micro-batches by ticket, or by rank and place in its shard."""
        self.positions = [0] * WORKERS
        self.next_ticket = 0
        self.requeued = []
        self.workers = [self.start(rank, "first") for rank in range(WORKERS)]

    def start(self, rank, reading):
        def send(message):
            if isinstance(message, StreamState):
                self.states[rank if self.is_sharded else 0].append(message)

        def compare(message):
            if message.kind != "shard" and (remark := self.comparison.add(str(rank), message)):
                self.warnings.append(remark)

        def notice(*warning):
            self.warnings.append(warning)

        batches = Batches(
            self.behaviour.create(),
            self.behaviour.micro_batch_size * self.micro_batches,
            seed=1,
            collate=self.behaviour.collate,
            loader=self.loader,
            micro_batches=self.micro_batches,
            rank=rank,
            total=WORKERS,
            passes=EPOCHS,
            notice=notice,
            reading=reading,
            send=send,
            checks=DataChecks(compare, notice),
        )
        batches.begin(job_has_trained=False)
        return self.stack.enter_context(batches)

    def replace(self, rank):
        position = self.positions[rank] if self.is_sharded else min([self.next_ticket, *self.requeued])
        states = [one.data for one in self.states[rank if self.is_sharded else 0] if one.first <= position]
        if self.is_sharded and not states:
            return  # its position would only be an estimate, of which the job warns
        self.workers[rank].close()
        self.workers[rank] = self.start(rank, "again")
        if self.is_sharded:
            self.unsent_states[rank] = states[-1]
        elif states:
            self.workers[rank].stream.continue_from(Assign(1, 1, 0, (), False, stream_state=states[-1]))

    def assign_in_shard(self, rank, ticket):
        shard = DataShard(rank, WORKERS)
        position = self.positions[rank]
        batches = {
            ticket: DataShardBatch(shard, position),
            self.next_ticket: DataShardBatch(shard, position + 1),
            self.next_ticket + 1: DataShardBatch(shard, position + 2),
        }
        states = {ticket: self.unsent_states.pop(rank)} if rank in self.unsent_states else {}
        reads = DataShardReads(batches=batches, states=states)
        self.workers[rank].stream.continue_from(Assign(1, 1, ticket, (), False, data_shards=reads))

    def run(self, loss_rate):
        per_epoch = self.workers[0].batches_per_epoch
        active = list(range(WORKERS))
        while active and (per_epoch is None or self.next_ticket < EPOCHS * per_epoch or self.requeued):
            rank = self.rng.choice(active)
            ticket = self.take_ticket()
            if self.is_sharded:
                self.assign_in_shard(rank, ticket)
            try:
                parts = self.workers[rank].get(
                    ticket, range(self.next_ticket, self.next_ticket + 2 * self.loader.workers)
                )
            except EndOfData:
                active = [other for other in active if self.is_sharded and other != rank]
                continue
            self.settle(rank, ticket, parts, loss_rate)

    def take_ticket(self):
        if self.requeued:
            return self.requeued.pop(0)
        self.next_ticket += 1
        return self.next_ticket - 1

    def settle(self, rank, ticket, parts, loss_rate):
        fate = self.rng.random()
        if fate > 0.3:
            key = (rank, self.positions[rank]) if self.is_sharded else (0, ticket)
            self.applied[key] = [(part.epoch, part.data.tolist()) for part in parts]
            self.positions[rank] += 1
            return
        self.requeued.append(ticket)
        if fate < loss_rate:
            for lost in range(WORKERS) if fate < loss_rate / 4 else [rank]:
                self.replace(lost)


def examples(batches):
    return [(epoch, example) for epoch, batch in batches for example in batch]


def plain_stream(behaviour, rank):
    stream = behaviour.create()
    stream = stream.shard(rank, WORKERS) if behaviour.is_sharded else stream
    for epoch in range(EPOCHS):
        stream.set_epoch(epoch)
        for batch in DataLoader(stream, behaviour.micro_batch_size, collate_fn=behaviour.collate):
            yield epoch, batch.tolist()


def compare(seed, loader_processes, loss_rate, monkeypatch):
    rng = random.Random(seed)
    behaviour = Behaviour.draw(rng)
    monkeypatch.setattr(stream_snapshots, "FIRST_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(stream_cache, "CACHE_BYTES", rng.choice([0, 1 << 20, 1 << 20]))
    with ExitStack() as stack:
        job = Job(behaviour, rng, loader_processes, stack)
        job.run(loss_rate)
    # A stream that keeps a generator cannot be copied for a restore in mid-pass, so it is read again.
    assert [warning for warning in job.warnings if "pickle 'generator'" not in str(warning)] == [], behaviour
    for rank in range(WORKERS if job.is_sharded else 1):
        ours = [part for key in sorted(job.applied) if key[0] == rank for part in job.applied[key]]
        if behaviour.is_stream:
            assert examples(ours) == examples(plain_stream(behaviour, rank)), behaviour
        else:
            compare_map_style(behaviour, ours)


def compare_map_style(behaviour, ours):
    """The order is the job's own, so the DataLoader gets the indices of each micro-batch."""
    dataset = behaviour.create()
    index_of = {int(dataset[index][0]): index for index in range(len(dataset))}
    for epoch in range(EPOCHS):
        batches = [batch for of_epoch, batch in ours if of_epoch == epoch]
        sampler = [[index_of[example[0]] for example in batch] for batch in batches]
        assert sorted(index for indices in sampler for index in indices) == list(range(len(dataset))), (
            behaviour
        )
        loader = DataLoader(dataset, batch_sampler=sampler, collate_fn=behaviour.collate)
        assert batches == [batch.tolist() for batch in loader], behaviour


@pytest.mark.parametrize("seeds", [range(first, first + 20) for first in range(0, 100, 20)], ids=str)
def test_without_loader_processes(seeds, monkeypatch):
    for seed in seeds:
        compare(seed, 0, 0.1, monkeypatch)


@pytest.mark.integration
@pytest.mark.parametrize("seeds", [range(first, first + 6) for first in range(100, 124, 6)], ids=str)
def test_with_loader_processes(seeds, monkeypatch):
    for seed in seeds:
        compare(seed, 2, 0.04, monkeypatch)
