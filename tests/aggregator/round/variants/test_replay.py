"""A replay recomputes the accepted gradients in the traced order, and fails at the first difference."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.protocol.wire.messages import Commit, Timing
from backupsync.trace import Ended, Gradient, Iteration
from backupsync_aggregator.round import MemberId, ReplayRound, events
from backupsync_aggregator.round.effects import Apply, AssignTicket, Dismiss, Finish, Record


def accepted(
    iteration: int, rank: int, ticket: int, place: int = 0, applied_at: int | None = None
) -> Gradient:
    return Gradient(
        at=0.0, iteration=iteration, rank=rank, attempt=1, ticket=ticket, outcome="accepted", place=place,
        applied_at=iteration if applied_at is None else applied_at, examples=4, scale=0.5, loss=1.0 + ticket,
    )  # fmt: skip


def update(iteration: int, count: int) -> Iteration:
    return Iteration(
        at=0.0, iteration=iteration, required=count, accepted=count, live=count, seconds=1.0,
        examples=4 * count * (iteration + 1),
    )  # fmt: skip


def commit(gradient: Gradient, **changes) -> Commit:
    fields = {"loss": gradient.loss, "examples": 4, "scale": 0.5, "finite": True, "norm": 1.0} | changes
    return Commit(epoch=1, attempt=1, iteration=gradient.iteration, ticket=gradient.ticket, **fields)


class ReplayDriver:
    """Joins workers and commits what they are assigned, in whatever order the test wants."""

    def __init__(self, gradients, iterations, ranks=2) -> None:
        self.gradients = {(g.rank, g.ticket): g for g in gradients}
        self.round = ReplayRound(gradients, iterations, now=0.0)
        self.assigned: dict[int, AssignTicket] = {}
        self.effects: list = []
        self.now = 1.0
        for rank in range(ranks):
            self.on(events.MemberJoined(MemberId(rank, 1), 0))
            self.on(events.MemberReady(MemberId(rank, 1), -1))

    def on(self, event) -> list:
        effects = self.round.on(event, self.now)
        self.effects += effects
        for effect in effects:
            if isinstance(effect, AssignTicket):
                self.assigned[effect.member.rank] = effect
        return effects

    def commit(self, rank: int, whole: bool = True, **changes) -> list:
        assign = self.assigned.pop(rank)
        gradient = self.gradients[rank, assign.ticket]
        done = self.on(events.Committed(MemberId(rank, 1), commit(gradient, **changes), whole, finite=True))
        return done + self.on(events.MemberReady(MemberId(rank, 1), assign.iteration))

    def of(self, kind: type) -> list:
        return [effect for effect in self.effects if isinstance(effect, kind)]

    @property
    def finish(self) -> Finish:
        (finish,) = self.of(Finish)
        return finish


def test_an_update_averages_the_traced_gradients_in_the_traced_order():
    driver = ReplayDriver([accepted(0, 0, 5, place=1), accepted(0, 1, 3, place=0)], [update(0, 2)])
    driver.commit(0)
    assert not driver.of(Apply)
    driver.commit(1)
    (apply,) = driver.of(Apply)
    assert [(c.member.rank, c.ticket, c.place) for c in apply.contributions] == [(1, 3, 0), (0, 5, 1)]
    assert (driver.finish.outcome, driver.finish.reason) == ("Succeeded", "Completed")


def test_what_was_dropped_is_not_computed():
    late = Gradient(at=0.0, iteration=0, rank=1, attempt=1, ticket=9, outcome="dropped", reason="late")
    driver = ReplayDriver([accepted(0, 0, 0), late], [update(0, 1)])
    assert [a.ticket for a in driver.of(AssignTicket)] == [0]


def test_a_stale_gradient_of_async_is_computed_on_the_parameters_it_was_traced_on():
    gradients = [
        accepted(0, 0, 0, applied_at=0),
        accepted(1, 0, 2, applied_at=1),
        accepted(0, 1, 1, applied_at=2),
    ]
    driver = ReplayDriver(gradients, [update(i, 1) for i in range(3)])
    assert {(a.member.rank, a.iteration) for a in driver.of(AssignTicket)} == {(0, 0), (1, 0)}
    driver.commit(1)
    assert not driver.of(Apply), "it is third in the traced order"
    driver.commit(0)
    driver.commit(0)
    assert [[c.ticket for c in a.contributions] for a in driver.of(Apply)] == [[0], [2], [1]]


def test_parameters_are_not_updated_before_all_their_gradients_are_assigned():
    gradients = [accepted(0, 0, 0, applied_at=0), accepted(0, 1, 1, applied_at=1)]
    driver = ReplayDriver(gradients, [update(0, 1), update(1, 1)], ranks=1)
    driver.commit(0)
    assert not driver.of(Apply), "rank 1 has not joined and needs the parameters of iteration 0"
    driver.on(events.MemberJoined(MemberId(1, 1), 0))
    driver.on(events.MemberReady(MemberId(1, 1), -1))
    assert len(driver.of(Apply)) == 1


@pytest.mark.parametrize(
    ("changes", "facts"),
    [
        ({"loss": 1.0000001}, ["loss", "1.0000001", "1.0"]),
        ({"examples": 3}, ["examples", "3", "4"]),
        ({"scale": 1.0}, ["scale", "1.0", "0.5"]),
        ({"whole": False}, ["incomplete"]),
    ],
)
def test_a_difference_ends_the_replay_with_both_values(changes, facts):
    driver = ReplayDriver([accepted(0, 0, 0)], [update(0, 1)])
    driver.commit(0, **changes)
    assert (driver.finish.outcome, driver.finish.reason) == ("Failed", "ReplayDiverged")
    assert "iteration 0, rank 0" in driver.finish.message
    assert mentions(driver.finish.message, *facts)
    assert not driver.of(Apply)


@pytest.mark.parametrize("event", [events.MemberLeft(MemberId(0, 1), "its connection is gone"), None])
def test_a_worker_that_joins_again_is_assigned_the_same_gradient_again(event):
    driver = ReplayDriver([accepted(0, 0, 7)], [update(0, 1)])
    if event is not None:
        assert not driver.on(event)
    driver.on(events.MemberJoined(MemberId(0, 1), 0))
    assert [a.ticket for a in driver.of(AssignTicket)] == [7]
    driver.on(events.MemberReady(MemberId(0, 1), -1))
    again = driver.of(AssignTicket)[1]
    assert (again.ticket, again.send_parameters) == (7, True)
    driver.commit(0)
    assert driver.finish.outcome == "Succeeded"


def test_a_gradient_that_came_before_its_worker_was_lost_is_kept():
    driver = ReplayDriver([accepted(0, 0, 0, place=0), accepted(0, 1, 1, place=1)], [update(0, 2)])
    driver.commit(0)
    driver.on(events.MemberLeft(MemberId(0, 1), "its connection is gone"))
    driver.commit(1)
    assert len(driver.of(Apply)) == 1
    assert driver.finish.outcome == "Succeeded"


def test_a_gradient_whose_parameters_are_gone_cannot_be_repeated():
    gradients = [accepted(0, 0, 0), accepted(0, 1, 1, applied_at=1)]
    driver = ReplayDriver(gradients, [update(0, 1), update(1, 1)])
    driver.commit(0)
    driver.on(events.MemberLeft(MemberId(1, 1), "its connection is gone"))
    assert (driver.finish.outcome, driver.finish.reason) == ("Failed", "ReplayWorkerLost")
    assert "iteration 0" in driver.finish.message


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (events.DataExhausted(MemberId(0, 1), 0, 0), "ReplayDataDiffers"),
        (events.DesiredState((), 1, 0, stop=True), "Stopped"),
    ],
)
def test_a_replay_that_cannot_continue_ends_and_never_hangs(event, reason):
    driver = ReplayDriver([accepted(0, 0, 0)], [update(0, 1)])
    driver.on(event)
    assert driver.finish.reason == reason
    assert isinstance(driver.of(Record)[-1].line, Ended)
    assert not driver.on(events.MemberReady(MemberId(0, 1), -1)), "nothing follows the end"


def test_a_program_that_ends_its_job_too_early_is_restarted():
    """In the traced run the first process ended the job, and another aggregator resumed from earlier."""
    gradients = [accepted(0, 0, 0), accepted(1, 0, 1)]
    driver = ReplayDriver(gradients, [update(0, 1), update(1, 1)], ranks=1)
    driver.commit(0)
    driver.on(events.ProgramFinished(MemberId(0, 1), "enough"))
    assert [(e.member.rank, e.why) for e in driver.of(Dismiss)] == [(0, "restart")]
    driver.on(events.MemberJoined(MemberId(0, 1), 1))
    driver.on(events.MemberReady(MemberId(0, 1), -1))
    driver.commit(0)
    driver.on(events.ProgramFinished(MemberId(0, 1), "enough"))
    assert driver.of(Finish)[0].outcome == "Succeeded"


def test_what_was_accepted_but_never_applied_is_not_repeated():
    driver = ReplayDriver([accepted(0, 0, 0), accepted(1, 1, 1)], [update(0, 1)])
    driver.commit(0)
    assert driver.of(Finish)[0].outcome == "Succeeded"


def test_a_batch_that_a_program_skipped_is_assigned_to_it_again():
    driver = ReplayDriver([accepted(0, 0, 5)], [update(0, 1)], ranks=1)
    worker = MemberId(0, 1)
    driver.on(events.BatchAbandoned(worker, 0, 5, Timing()))
    driver.on(events.MemberReady(worker, 0))
    assert [assign.ticket for assign in driver.of(AssignTicket)] == [5, 5]
    driver.commit(0)
    assert driver.finish.outcome == "Succeeded"


def test_a_mini_batch_that_cannot_be_read_any_more_ends_the_replay():
    driver = ReplayDriver([accepted(0, 0, 5)], [update(0, 1)], ranks=1)
    driver.on(events.BatchAbandoned(MemberId(0, 1), 0, 5, Timing(), "OSError: gone"))
    assert driver.finish.reason == "ReplayDataDiffers"
    assert "OSError: gone" in driver.finish.message


def test_a_worker_is_credited_with_each_gradient_that_it_has_recomputed():
    driver = ReplayDriver([accepted(0, 0, 0), accepted(1, 0, 1)], [update(0, 1), update(1, 1)])
    driver.commit(0)
    driver.commit(0)
    assert [(view.commits, view.accepted) for view in driver.round.members.values()] == [(2, 2), (0, 0)]


def test_an_iteration_is_recorded_with_the_times_of_the_replay():
    driver = ReplayDriver([accepted(0, 0, 0), accepted(1, 0, 1)], [update(0, 1), update(1, 1)])
    for now in (3.0, 8.0):
        driver.now = now
        driver.commit(0)
    lines = [record.line for record in driver.of(Record)]
    assert [(line.at, line.seconds) for line in lines if isinstance(line, Iteration)] == [(3, 3), (8, 5)]
    assert [line.at for line in lines if isinstance(line, Gradient)] == [3, 8]
    assert driver.round.examples == 8


def test_the_recorded_values_of_a_programs_schedule_apply():
    recorded = ({"lr": 0.5},)
    driver = ReplayDriver([accepted(0, 0, 5)], [structs.replace(update(0, 1), scheduled=recorded)], ranks=1)
    driver.commit(0, scheduled=({"lr": 0.25},))
    assert [apply.scheduled for apply in driver.of(Apply)] == [recorded]
