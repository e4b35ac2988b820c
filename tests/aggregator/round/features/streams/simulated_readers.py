"""Runs a round in given times, with workers that read real data shards of numbered examples."""

import heapq
import json
import random
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import count

from backupsync.protocol.wire.messages import DataShard, DataShardBatch, Timing
from backupsync.trace import HANDOVER_EVENT, INEXACT_HANDOVER_EVENT, Membership, Noticed
from backupsync_aggregator.round import events
from backupsync_aggregator.round.effects import Apply, AssignTicket, Record

from ...round_dsl import Job

_CHUNKS = 4
"""A worker notices that it is late between the chunks of its step."""
_STATE_SECONDS = 15.0


class Reader:
    """A worker's place in a data shard. Its state has the position of the source, but not the buffer."""

    def __init__(self, shard: DataShard, size: int, buffer_size: int, number: int = 0, offset: int = 0):
        self.shard = shard
        self.size = size
        self.buffer_size = buffer_size
        self.number = number
        self.offset = offset
        self.buffer: list[int] = []
        self.latest: list[int] = []
        self.state_due_at = 0.0

    def read(self, number: int) -> list[int]:
        while self.number <= number:
            rng = random.Random(self.number)
            self.latest = [self._example(rng) for _ in range(self.size)]
            self.number += 1
        assert number == self.number - 1, "a data shard is read in order"
        return self.latest

    def _example(self, rng: random.Random) -> int:
        while len(self.buffer) <= self.buffer_size:
            self.buffer.append(self.offset * self.shard.total + self.shard.index)
            self.offset += 1
        place = int(rng.random() * len(self.buffer))
        self.buffer[place], self.buffer[-1] = self.buffer[-1], self.buffer[place]
        return self.buffer.pop()


class Simulation:
    """`step_seconds` takes a rank. The job may also have a map-style dataset, which needs no seek."""

    def __init__(self, job: Job, step_seconds: Callable[[int], float], seek_seconds=0.0, buffer_size=0):
        self.job = job
        self.step_seconds = step_seconds
        self.seek_seconds = seek_seconds
        self.buffer_size = buffer_size
        self.readers: dict[tuple[int, DataShard], Reader] = {}
        self.examples_of: dict[tuple[int, int], list[int]] = {}
        self.trained: Counter[int] = Counter()
        self.events: Counter[str] = Counter()
        self.warnings: list[Noticed] = []
        self._tasks: list[tuple[float, int, Iterator[float]]] = []
        self._serial = count()
        job.start()

    @property
    def handovers(self) -> int:
        return self.events[HANDOVER_EVENT]

    @property
    def inexact_handovers(self) -> int:
        return self.events[INEXACT_HANDOVER_EVENT]

    def run(self, seconds: float) -> "Simulation":
        job = self.job
        end = job.now + seconds
        while self._take_effects() and job.now < end:
            job.now, _, task = heapq.heappop(self._tasks)
            if (pause := next(task, None)) is not None:
                heapq.heappush(self._tasks, (job.now + pause, next(self._serial), task))
        return self

    def smallest_share(self) -> float:
        """Return the examples of the data shard that was trained on least, over the mean."""
        total = self.job.round.saved().stream.total
        examples = Counter()
        for example, times in self.trained.items():
            examples[example % total] += times
        return min(examples[index] for index in range(total)) * total / examples.total()

    def lost_or_repeated(self) -> float:
        """Return their share of the trained examples. Those in a present reader's buffer are not lost."""
        wrong = sum(times - 1 for times in self.trained.values())
        for index in range(self.job.round.saved().stream.total):
            readers = [reader for (_, shard), reader in self.readers.items() if shard.index == index]
            reader = max(readers, key=lambda reader: reader.number)
            read = {offset * reader.shard.total + index for offset in range(reader.offset)}
            wrong += len(read.difference(self.trained, reader.buffer, reader.latest))
        return wrong / self.trained.total()

    def _take_effects(self) -> bool:
        effects = self.job.emitted.effects
        for effect in effects:
            if isinstance(effect, AssignTicket):
                heapq.heappush(self._tasks, (self.job.now, next(self._serial), self._compute(effect)))
            elif isinstance(effect, Apply):
                for part in effect.contributions:
                    self.trained.update(self.examples_of.pop((part.member.rank, part.ticket), ()))
            elif isinstance(effect, Record) and isinstance(effect.line, Membership):
                self.events[effect.line.event] += 1
            elif isinstance(effect, Record) and isinstance(effect.line, Noticed):
                self.warnings.append(effect.line)
        effects.clear()
        return bool(self._tasks)

    def _compute(self, assigned: AssignTicket) -> Iterator[float]:
        job = self.job
        rank = assigned.member.rank
        data_seconds = 0.0 if assigned.data_shards is None else self._read(assigned)
        yield data_seconds
        seconds = self.step_seconds(rank)
        for _ in range(_CHUNKS):
            if assigned.iteration < job.round.iteration and not assigned.to_the_end:
                job.abandon(rank)
                job.ready(rank)
                return
            yield seconds / _CHUNKS
        job.push(rank, examples=job.spec.ticket_size, timing=Timing(compute=seconds, data=data_seconds))

    def _read(self, assigned: AssignTicket) -> float:
        """Read the ticket's mini-batch, and return how long its seeks take."""
        rank = assigned.member.rank
        reads = assigned.data_shards
        batch: DataShardBatch = reads.batches[assigned.ticket]
        for key in [key for key in self.readers if key[0] == rank and key[1] not in reads.held]:
            del self.readers[key]
        state = reads.states.get(assigned.ticket)
        restores = state is not None and (rank, batch.shard) not in self.readers
        if (rank, batch.shard) not in self.readers:
            place = () if state is None else json.loads(state)
            size = self.job.spec.ticket_size
            self.readers[rank, batch.shard] = Reader(batch.shard, size, self.buffer_size, *place)
        seeks = restores + (reads.trial is not None)
        if seeks:
            self.job.on(events.DataShardRestored(assigned.member, batch.shard, is_exact=not self.buffer_size))
        reader = self.readers[rank, batch.shard]
        self.examples_of[rank, assigned.ticket] = reader.read(batch.number)
        if self.job.now >= reader.state_due_at:
            reader.state_due_at = self.job.now + _STATE_SECONDS
            data = json.dumps([reader.number, reader.offset]).encode()
            self.job.on(events.StreamStateTaken(assigned.member, reader.number, data, True, batch.shard))
        return seeks * self.seek_seconds
