"""A job that resumes with other batch sizes or data continues at the same example, or says why it cannot."""

import random

import pytest
from message_facts import mentions
from msgspec import UNSET

from backupsync.protocol.wire.messages import Timing
from backupsync.trace import Noticed, Regrouped
from backupsync_aggregator.round import MemberId, Origin, events
from backupsync_aggregator.round.data.data_position import Batching
from backupsync_worker.data.batches import Batches

from ..round_dsl import Job, member


class Resumable(Job):
    """A job whose workers read a real dataset. Worker 0 is three times slower than the others."""

    def __init__(self, rows, training, stopped=None, *, backups=0, steps=None, **aggregation):
        origin = None if stopped is None else origin_of(stopped.round.saved())
        aggregation = {"droppedBatches": "Requeue", "localSteps": steps} | aggregation
        super().__init__(2, backups, origin=origin, training=training, aggregation=aggregation)
        self.ledger.check = lambda *_: None  # it expects consecutive tickets
        settings = self.spec.training
        self.data = Batches(
            range(rows),
            settings.batch_size,
            0,
            loader=settings.loader,
            steps=steps or 1,
            balanced=settings.min_batch_size is not None,
        )
        self.batches = []
        """The examples of each accepted gradient."""
        self.on(events.DataLength((stopped or self).data.batches_per_epoch))
        self.start()

    def ready(self, who, holds=None):
        return self.on(events.MemberReady(member(who), -1, self.data.batches_per_epoch, self.data.length))

    def examples_of(self, who):
        assignment = self.assignments[who]
        self.data.set_ranges(assignment.ranges or {})
        return self.data.indices(assignment.ticket)

    def finish_step(self, who):
        examples = self.examples_of(who)
        timing = Timing(compute=len(examples) * (1 if who.rank else 3) / 100)
        if (who.rank, "accepted") in self.commit(who, examples=len(examples), timing=timing).outcomes:
            self.batches.append(examples)
        self.ready(who)

    def train(self, updates=None, seed=0):
        """Train to the end, or for this many updates. Gradients arrive in a random order."""
        draw = random.Random(seed)
        until = None if updates is None else self.round.iteration + updates
        while self.round.phase == "Training" and self.round.iteration != until:
            computing = [who for who, view in self.round.members.items() if view.assignment]
            self.finish_step(draw.choice(computing))
        return self

    @property
    def seen(self):
        return [example for batch in self.batches for example in batch]

    @property
    def warnings(self):
        return {line.reason: line.fact for line in self.emitted.lines(Noticed)}


def origin_of(stopped):
    return Origin(
        stopped.iteration,
        stopped.examples,
        stopped.next_ticket,
        stopped.returned,
        next_offset=stopped.next_offset,
        batching=stopped.batching,
        remainder=stopped.remainder,
    )


@pytest.mark.parametrize("seed", range(60))
def test_each_epoch_has_every_example_once_whatever_sizes_change_in_three_resumes(seed):
    draw = random.Random(seed)
    rows = draw.choice([64, 640, draw.randint(33, 900)])  # more than one mini-batch
    epochs = 4000 // rows
    steps = draw.choice([None, None, None, 3])
    job, seen = None, []
    for updates in (draw.randint(1, 12), draw.randint(1, 3), draw.randint(1, 12), None):
        training = {"epochs": epochs, "batchSize": draw.choice([12, 16, 16, 20, 32])}
        if steps is None:
            training["minBatchSize"] = draw.choice([None, 4, 4, 12])
        job = Resumable(rows, training, job, backups=draw.randint(0, 2), steps=steps).train(updates, seed)
        seen += job.seen
        assert "DataChanged" not in job.warnings
    assert job.round.reason == "Completed"
    assert sorted(seen) == sorted(list(range(rows)) * epochs)


@pytest.mark.parametrize("size", [8, 24, 64])
@pytest.mark.parametrize("end", [{"iterations": 900}, {"examples": 9000}])
def test_the_examples_keep_their_order_and_only_the_last_mini_batch_of_the_epoch_is_short(end, size):
    first = Resumable(1000, end | {"batchSize": 32}).train(5)
    second = Resumable(1000, end | {"batchSize": size}, first).train(-(-680 // (2 * size)))
    left = Batches(range(1000), 1000, 0).indices(0)[320:]
    expected = [left[start : start + size] for start in range(0, len(left), size)]
    assert all(batch in second.batches for batch in expected)


def test_with_drop_last_every_mini_batch_is_full():
    training = {"epochs": 1, "loader": {"dropLast": True}}
    first = Resumable(1000, training | {"batchSize": 32}, backups=1).train(5)
    second = Resumable(1000, training | {"batchSize": 48}, first).train()
    assert set(map(len, second.batches)) == {48}
    assert 1000 - 48 < len({*first.seen, *second.seen}) == len(first.seen + second.seen)


@pytest.mark.parametrize("smallest", [None, 16])
@pytest.mark.parametrize("updates", range(20, 24))
def test_no_smaller_mini_batch_is_left_once_the_batches_are_equal(smallest, updates):
    first = Resumable(960, {"batchSize": 16, "minBatchSize": 4}).train(updates)
    second = Resumable(960, {"batchSize": 16, "minBatchSize": smallest}, first).train(40)
    assert min(map(len, first.batches)) < 16
    assert set(map(len, second.batches)) == {16}


@pytest.mark.parametrize("smallest", [None, 4])
def test_unchanged_settings_keep_the_saved_tickets(smallest):
    training = {"batchSize": 16, "minBatchSize": smallest}
    first = Resumable(1000, training, backups=1).train(23)
    second = Resumable(1000, training, first)
    assert set(first.unfinished) <= set(second.unfinished)
    assert (second.emitted.lines(Regrouped), second.warnings) == ([], {})


@pytest.mark.parametrize("rows", [5, 300, *range(1370, 1450, 8)])
def test_a_job_that_ends_by_iterations_trains_all_of_them_on_other_data(rows):
    training = {"iterations": 100, "batchSize": 32, "minBatchSize": 8}
    first = Resumable(1000, training).train(30)
    second = Resumable(rows, training, first).train()
    assert (second.round.reason, second.round.iteration) == ("Completed", 100)
    assert mentions(second.warnings["DataChanged"], f"{rows} examples", "had 1000", str(first.round.examples))


def test_other_data_and_another_size_continue_after_as_many_examples_and_warn_once():
    first = Resumable(1000, {"batchSize": 32}).train(10)
    second = Resumable(3000, {"batchSize": 64}, first)
    assert second.assignments[MemberId(0, 1)].ticket == 640 // 64
    assert Resumable(3000, {"batchSize": 64}, second.train(3)).warnings == {}


def test_epochs_are_refused_if_the_data_has_changed_together_with_the_size():
    first = Resumable(1000, {"epochs": 3, "batchSize": 32}).train(10)
    second = Resumable(2000, {"epochs": 3, "batchSize": 64}, first)
    assert second.emitted.finish == ("Failed", "DataChanged")
    assert mentions(second.round.message, "spec.training.epochs = 3", "2000 examples", "`iterations`")


@pytest.mark.parametrize("rows", [639, 630])
@pytest.mark.parametrize("updates", [1, 9, 11])
def test_epochs_are_refused_if_a_few_rows_are_removed_within_an_epoch(updates, rows):
    training = {"epochs": 2, "batchSize": 32}
    first = Resumable(640, training).train(updates)
    second = Resumable(rows, training, first)
    assert second.emitted.finish == ("Failed", "DataChanged")
    assert mentions(second.round.message, "spec.training.epochs = 2", f"{rows} examples", "previous data")


@pytest.mark.parametrize("size", [32, 24])
def test_epochs_continue_if_a_row_is_removed_between_two_of_them(size):
    first = Resumable(640, {"epochs": 1, "batchSize": 32}).train()
    second = Resumable(639, {"epochs": 2, "batchSize": size}, first).train()
    assert sorted(second.seen) == list(range(639))
    assert "leaves out" not in second.warnings["DataChanged"]


@pytest.mark.parametrize("end", [{"iterations": 90}, {"examples": 9000}])
def test_a_job_that_continues_in_a_new_order_says_that_it_leaves_out_examples(end):
    first = Resumable(640, end | {"batchSize": 32}).train(5)
    second = Resumable(639, end | {"batchSize": 32}, first).train(5)
    assert set(first.seen) & set(second.seen)
    assert mentions(second.warnings["DataChanged"], "repeats some examples", "leaves out others")


def test_a_job_that_has_read_nothing_takes_any_data():
    job = Job(training={"epochs": 2}, origin=Origin(batching=Batching(8)))
    job.on(events.DataLength(5))
    job.join(0)
    job.on(events.MemberReady(member(0), -1, 30, 120))
    assert (job.round.examples_total, job.emitted.lines(Noticed)) == (240, [])


def test_a_range_beyond_a_shorter_dataset_is_not_its_end():
    ticket = Batching(32, divided=True).range_of(44)._replace(start=1412, size=8).ticket(32)
    assert Batches(range(1410), 32, 0, balanced=True).get(ticket)[0].examples == 8


STOPPED = Origin(5, 320, next_ticket=13, returned=(8, 11, 12), batching=Batching(32))


def resume(training, per_epoch=None, length=None, **how):
    job = Job(1, origin=STOPPED, training=training, **how)
    job.ledger.check = lambda *_: None
    job.on(events.DataLength(per_epoch))
    job.join(0)
    job.on(events.MemberReady(member(0), -1, per_epoch, length))
    return job


def test_a_stream_continues_with_its_batch_size_in_smaller_micro_batches():
    job = resume({"batchSize": 32, "accumulate": 2})
    job.push(0, 0, 0)
    assert [update.contributions[0].ticket for update in job.emitted.updates] == [8, 11, 12]


@pytest.mark.parametrize("size", [16, 64])
@pytest.mark.parametrize("end", [{"epochs": 1}, {"epochs": 2}, {"iterations": 90}])
def test_a_stream_refuses_another_batch_size_because_its_order_could_change(end, size):
    job = resume(end | {"batchSize": size})
    assert job.emitted.finish == ("Failed", "BatchSizeChanged")
    assert mentions(job.round.message, f"spec.training.batchSize = {size}", "batchSize 32", "accumulate")


def test_a_script_that_reads_its_own_data_keeps_its_tickets():
    job = resume({"batchSize": 64}, length=UNSET, program={"script": "train.py"})
    assert job.assignments[member(0)].ticket == 8
