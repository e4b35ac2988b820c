"""With `minBatchSize`, a slower worker gets fewer examples, and every example is still trained once."""

import heapq
import random
from itertools import count

import pytest
from message_facts import mentions

from backupsync.protocol.batch_ranges import INDICES, MAX_BATCH_SIZE, BatchRange
from backupsync.protocol.wire.messages import Timing
from backupsync.trace import Gradient, Iteration, Noticed
from backupsync_aggregator.round import Origin, events
from backupsync_aggregator.round.effects import AssignTicket
from backupsync_aggregator.round.features.balancing.sized_tickets import SizedTickets
from backupsync_worker.data.batches import Batches

from ...round_dsl import Job, spec_of

BATCH = 32


class Balanced(Job):
    """A job in simulated time. `slowdown` takes a rank and an iteration."""

    def __init__(self, slowdown, workers=7, backups=1, examples=32_000, training=None, origin=None, **fields):
        training = {"batchSize": BATCH, "minBatchSize": 4} | (training or {"iterations": 50})
        aggregation = {"adaptiveWait": True} | fields
        super().__init__(workers, backups, origin=origin, training=training, aggregation=aggregation)
        self.ledger.check = lambda *_: None  # it expects consecutive tickets
        self.slowdown, self.data = slowdown, Batches(range(examples), BATCH, 0, balanced=True)
        self.on(events.DataLength(self.data.batches_per_epoch))

    def train(self, *, until=None, fixed=0.0, crashes=lambda: False):
        due, order, seen = [], count(), 0
        self.start()
        while self.round.phase == "Training" and self.round.iteration != until:
            for own in self.emitted.effects[seen:]:
                if isinstance(own, AssignTicket):
                    size = len(self.data.indices(own.ticket))
                    step = self.slowdown(own.member.rank, own.iteration) * (
                        fixed + (1 - fixed) * size / BATCH
                    )
                    for done in (1 / 3, 2 / 3, 1):
                        heapq.heappush(due, (self.now + done * step, next(order), own, done, step, size))
            seen = len(self.emitted.effects)
            if self.round.deadline is not None and self.round.deadline < due[0][0]:
                self.now = self.round.deadline
                self.tick()
                continue
            self.now, _, own, done, step, size = heapq.heappop(due)
            if self.assignments.get(who := own.member) is not own:
                continue
            if done == 1:
                self.push(who, examples=size, timing=Timing(compute=step / 2, data=step / 2))
            elif crashes():
                del self.assignments[who]
                self.enter(who)
            elif own.iteration < self.round.iteration and not own.to_the_end:
                self.abandon(who)
                del self.assignments[who]
                self.ready(who)
            elif done == 1 / 3:
                self.on(events.Progress(who, own.iteration, own.ticket, remaining=step * 2 / 3))
        return self

    @property
    def applied(self):
        return [part for update in self.emitted.updates for part in update.contributions]

    def sizes(self, rank, since):
        lines = self.emitted.lines(Gradient)
        return {line.share * BATCH for line in lines if line.rank == rank and line.iteration >= since}

    def seconds_per_batch(self, since):
        """The time for as many examples as DDP trains in one iteration."""
        first, *_, last = self.emitted.lines(Iteration)[since - 1 :]
        return (last.at - first.at) / (last.examples - first.examples) * BATCH * self.spec.aggregation.total


def test_a_full_batch_keeps_its_index_and_the_largest_ticket_fits_the_wire():
    assert BatchRange(5 * BATCH, BATCH).ticket(BATCH) == 5
    last = BatchRange(INDICES * MAX_BATCH_SIZE - 1, 1)
    assert (ticket := last.ticket(MAX_BATCH_SIZE)) <= 2**62
    assert BatchRange.of(ticket, MAX_BATCH_SIZE) == last


@pytest.mark.parametrize(("slow", "factor", "size"), [(4, 2, 16), (1, 1.4, 22), (1, 2, 16), (1, 4, 8)])
def test_a_lasting_change_is_followed_within_20_iterations(slow, factor, size):
    job = Balanced(lambda rank, at: factor if rank < slow and at >= 10 else 1).train()
    assert (job.sizes(0, 30), job.sizes(7, 30)) == ({size}, {BATCH})
    assert job.seconds_per_batch(30) == pytest.approx(8 / (8 - slow + slow / factor), rel=0.02)


@pytest.mark.parametrize("backups", [0, 1])
@pytest.mark.parametrize(("fixed", "size"), [(0, 16), (1, BATCH)])
def test_the_sizes_settle_and_each_example_is_trained_once_with_loader_processes(backups, fixed, size):
    training = {"epochs": 1, "loader": {"workers": 4}}
    job = Balanced(lambda rank, at: 2 if rank == 0 and at >= 10 else 1, 3, backups, 12_000, training)
    job.dataset_length = 12_000
    job.train(fixed=fixed)
    assert sorted(index for part in job.applied for index in job.data.indices(part.ticket)) == [
        *range(12_000)
    ]
    settled = [own for own in job.emitted.all(AssignTicket) if 60 <= own.iteration < 80]
    assert {len(own.next_tickets) for own in settled} == {8}
    assert {len(job.data.indices(own.ticket)) for own in settled if own.member.rank == 0} == {size}


@pytest.mark.parametrize("adaptive", [False, True])
def test_backups_without_adaptive_wait_cause_a_warning(adaptive):
    job = Balanced(
        lambda rank, _: 1 if rank else 2, training={"iterations": 20}, adaptiveWait=adaptive
    ).train()
    assert ("BalancedGradientsDropped" in [line.reason for line in job.emitted.lines(Noticed)]) != adaptive


def test_a_worker_that_keeps_starting_late_is_waited_for_once():
    job = Balanced(
        lambda rank, at: 1 if rank else 2.5 if at == 30 else 2, training={"iterations": 40}
    ).train()
    lines = job.emitted.lines(Iteration)
    assert (lines[30].accepted, {line.accepted for line in lines[35:]}) == (7, {8})


def test_a_worker_that_recovers_gets_its_examples_back():
    job = Balanced(lambda rank, at: 2 if rank == 0 and at < 25 else 1, 3).train()
    assert (job.sizes(0, 20), job.sizes(0, 45)) == ({16, BATCH}, {BATCH})


def test_a_worker_whose_time_does_not_depend_on_its_batch_keeps_a_full_one():
    job = Balanced(lambda rank, _: 2 if rank == 0 else 1, 3, 0).train(fixed=1)
    assert (job.sizes(0, 0), job.sizes(0, 30)) == ({16, BATCH}, {BATCH})


def test_a_backup_covers_a_stall_which_changes_no_size():
    job = Balanced(lambda rank, at: 2 if rank == 0 else 12 if (rank, at) == (1, 25) else 1, 3).train()
    assert max(line.seconds for line in job.emitted.lines(Iteration)) < 1.5
    assert (job.sizes(0, 20), job.sizes(1, 0)) == ({16}, {BATCH})


def test_a_worker_that_is_late_even_with_the_smallest_batch_costs_little():
    job = Balanced(lambda rank, _: 4 if rank == 0 else 1, training={"iterations": 70, "minBatchSize": 16})
    assert job.train().seconds_per_batch(30) <= 1.03 * 8 / 7


def test_equal_workers_train_as_without_the_field():
    with_it, without = (
        Balanced(lambda *_: 1, 3, 1, 500, {"epochs": 4, "minBatchSize": size}).train() for size in (4, None)
    )
    assert with_it.applied == without.applied


def test_the_expected_length_follows_the_smaller_batches():
    running, finished = (
        Balanced(lambda rank, _: 1 + rank, 2, 0, 4800, {"epochs": 1}).train(until=end) for end in (50, None)
    )
    assert running.round.iterations_total == pytest.approx(finished.round.iteration, abs=4)


def test_discarded_batches_are_not_assigned_again():
    job = Balanced(lambda rank, _: 1 + rank % 2, 3, adaptiveWait=None, droppedBatches="Discard").train()
    seen = [index for own in job.emitted.all(AssignTicket) for index in job.data.indices(own.ticket)]
    assert len(seen) == len(set(seen)) > job.round.examples
    assert job.sizes(1, 20) == {16}


@pytest.mark.parametrize("seed", range(60))
def test_each_epoch_has_every_example_once_despite_changing_speeds_crashes_and_a_resume(seed):
    draw = random.Random(seed)
    speeds = [[draw.choice([1, 1, 1.5, 2, 5]) for _ in range(8)] for _ in range(5)]
    examples, smallest, parts = draw.randint(20, 1500), draw.choice([4, 12, 28]), draw.choice([1, 4])
    epochs = 7000 // max(BATCH, examples)

    def train(origin, until):
        return Balanced(
            lambda rank, at: speeds[rank][at // 20 % 8] * draw.uniform(0.97, 1.03),
            *(draw.randint(2, 3), draw.randint(0, 2), examples),
            {"epochs": epochs, "minBatchSize": smallest, "accumulate": parts},
            origin,
            adaptiveWait=draw.random() < 0.5,
            maxRequeues=50,
        ).train(until=until, crashes=lambda: draw.random() < 0.01)

    stopped = (first := train(None, 30)).round.saved()
    origin = Origin(
        30, stopped.examples, stopped.next_ticket, stopped.returned, next_offset=stopped.next_offset
    )
    seen, per_epoch = [[] for _ in range(epochs)], first.data.batches_per_epoch
    for part in first.applied + train(origin, None).applied:
        epoch, number = divmod(part.ticket % INDICES, per_epoch)
        seen[epoch] += first.data.indices(part.ticket)
        assert part.examples in range(smallest, BATCH + 1, parts) or number == per_epoch - 1
    assert list(map(sorted, seen)) == [list(range(examples))] * epochs


def test_data_without_a_length_is_refused():
    job = Job(training={"minBatchSize": 2})
    assert job.on(events.DataLength(None)).finish == ("Failed", "DataNotDivisible")
    assert mentions(job.round.message, "minBatchSize = 2", "stream", "attach()")


@pytest.mark.parametrize(
    ("rank", "iterations_waited", "is_taken"),
    [(0, 0, True), (1, 3, False), (1, 4, True), (2, 7, False), (2, 8, True)],
)
def test_a_requeued_ticket_waits_for_its_size_then_for_a_faster_worker_then_for_any(
    rank, iterations_waited, is_taken
):
    spec = spec_of(training={"batchSize": BATCH, "minBatchSize": 4})
    requeued = BatchRange(100 * BATCH, 16).ticket(BATCH)
    tickets = SizedTickets(spec, 100 + 3 * iterations_waited, 0, [requeued], requeues=True)
    tickets.per_epoch = 1000
    tickets.sizes = {0: 16, 1: BATCH, 2: 8}
    assert (tickets.take(rank) == requeued) == is_taken


@pytest.mark.parametrize(("iterations_waited", "is_taken"), [(3, False), (4, True)])
def test_a_requeued_ticket_waits_no_longer_when_only_one_worker_is_left(iterations_waited, is_taken):
    spec = spec_of(training={"batchSize": BATCH, "minBatchSize": 4})
    requeued = BatchRange(100 * BATCH, 16).ticket(BATCH)
    tickets = SizedTickets(spec, 100 + iterations_waited, 0, [requeued], requeues=True)
    tickets.per_epoch = 1000
    tickets.sizes = {0: BATCH}
    assert (tickets.take(0) == requeued) == is_taken
