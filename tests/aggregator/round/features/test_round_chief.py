"""With a chief, workers compute only between its parameters and the next update."""

from backupsync.trace import Gradient
from backupsync_aggregator.round import Origin, Round, events

from ..round_dsl import Effects, Job, member, spec_of


class ChiefJob(Job):
    """The ledger of `Job` assumes that the aggregator steps, so this one only collects the effects."""

    def __init__(self, workers=2, backups=1, **aggregation):
        plain = spec_of(workers=workers, backups=backups, aggregation=aggregation)
        document = {"program": {"script": "train.py", "chief": True}, "aggregation": plain.aggregation}
        self.spec, self.origin, self.now = type(plain).model_validate(document), Origin(), 0.0
        self.desired = self.desire(range(workers + backups), workers, backups)
        self.round, self.assignments = Round(self.spec, self.origin, self.desired, self.now), {}

    def on(self, event):
        emitted = Effects(self.round.on(event, self.now))
        self.assignments |= {e.member: e for e in emitted.effects if hasattr(e, "to_the_end")}
        return emitted

    def publish(self):
        return self.on(events.ParametersPublished())


def training(**how):
    job = ChiefJob(**how)
    job.publish()
    return job.start()


def test_no_ticket_is_assigned_until_the_chief_has_stepped():
    job = training()
    completed = job.push(0, 1, loss=0.25)
    assert (len(completed.updates), completed.assigned, completed.notified_late) == (1, [], [2])
    assert job.push(2).recorded == [(2, "dropped", "late")]
    assert job.tick(3600).effects == []
    assert sorted(job.publish().assigned) == [member(0), member(1), member(2)]
    assert {(a.iteration, a.loss, a.send_parameters) for a in job.assignments.values()} == {(1, 0.25, True)}


def test_a_late_mini_batch_is_given_to_another_worker():
    job = training()
    late, applied = job.assignments[member(2)].ticket, []
    for _ in range(3):
        applied += [line.ticket for line in job.push(0, 1).lines(Gradient)]
        job.publish()
    assert late in applied


def test_the_job_continues_from_the_chiefs_step_and_tickets():
    job = ChiefJob(backups=0)
    job.on(events.ChiefJoined(iteration=40, examples=320, next_ticket=82, returned=(79,)))
    job.publish()
    job.start()
    assert sorted((a.iteration, a.ticket) for a in job.assignments.values()) == [(40, 79), (40, 82)]
    job.push(0, 1)
    assert (job.round.iteration, job.round.examples) == (41, 328)


def test_the_deadline_for_the_first_workers_starts_with_the_chiefs_parameters():
    job = ChiefJob(belowQuorum={"deadlineSeconds": 10})
    assert job.tick(1000).finish is None
    job.publish()
    assert job.tick(9).finish is None
    assert job.tick(2).finish == ("Failed", "BelowQuorum")


def test_the_job_is_as_long_as_the_chief_says_but_ends_only_with_its_script():
    job = training()
    assert job.round.iterations_total is None
    job.on(events.TotalSteps(1))
    assert job.push(0, 1).finish is None
    assert job.round.iterations_total == 1
    ended = job.on(events.ChiefFinished())
    assert (ended.finish, ended.evaluating) == (("Succeeded", "Completed"), [])


def test_a_suspension_does_not_wait_for_a_chief_that_is_evaluating():
    job = training()
    job.push(0, 1)
    assert job.on(job.desire(range(3), 2, 1, suspend=True)).finish == ("Suspended", "Suspended")


def offered(job, tickets_per_pass, restart_at=None):
    assigned = job.on(events.ParametersPublished(tickets_per_pass, True, restart_at)).assigned
    return {job.assignments[one].ticket: one.rank for one in assigned}


def test_the_last_step_of_a_pass_waits_only_for_its_remaining_tickets():
    job = training(workers=3, backups=0)
    job.push(0, 1, 2)
    last = offered(job, 4)
    assert list(last) == [3]
    assert len(job.push(last[3]).updates) == 1
    assert sorted(offered(job, 4)) == [4, 5, 6]


def test_the_last_step_of_a_pass_offers_the_tickets_of_a_frozen_worker():
    job = training()
    applied = [line.ticket for line in job.push(0, 1).lines(Gradient)]
    for _ in range(3):
        applied += offered(job, 8)
        job.push(0, 1)
    assert sorted(applied) == list(range(8))


def test_a_short_last_step_has_backup_workers_too():
    job = training(workers=3, backups=1)
    job.push(0, 1, 2, 3)
    last = offered(job, 4)
    assert len(last) == 2
    assert len(job.push(last[max(last)]).updates) == 1
    assert min(last) in offered(job, 4)


def test_no_earlier_ticket_returns_after_a_restart():
    job = training()
    job.push(0, 1)
    assert sorted(offered(job, 10, restart_at=10)) == [10, 11]
    job.push(2)
    assert min(job.round.returned) == 10


def test_skipped_and_non_finite_mini_batches_complete_a_step():
    job = training()
    job.commit(0, whole=False, skipped="it was empty")
    (update,) = job.commit(1, finite=False).updates
    assert [(part.skipped, part.weight) for part in update.contributions] == [(True, 0.0)] * 2


def test_a_job_fails_once_it_has_skipped_100_steps_in_a_row():
    job = training(workers=1, backups=0)
    for step in range(160):
        assert job.push(0, **({} if step == 59 else {"skipped": "it was empty"})).updates
        job.publish()
    assert "NothingTrained" in repr(job.push(0, skipped="it was empty").effects)


def test_a_job_whose_data_ends_after_only_skipped_steps_does_not_succeed():
    job = training(workers=1, backups=0)
    job.push(0, finite=False)
    job.publish()
    assert job.exhaust(0).finish == ("Failed", "NothingTrained")
