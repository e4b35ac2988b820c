"""Checks the round's invariants after every event of every test, independently of its logic."""

from collections import Counter

from backupsync.protocol.wire.messages import SKIPPED_BATCH, DataShardBatch, Outcome, Reason
from backupsync.spec import JobSpec, Mode
from backupsync.trace import Ended, Gradient, Iteration, Membership, Noticed, Resized
from backupsync_aggregator.round import MemberId, Origin
from backupsync_aggregator.round.effects import (
    Apply,
    AssignTicket,
    Dismiss,
    Effect,
    Finish,
    Record,
    SendOutcome,
)
from backupsync_aggregator.round.events import (
    BatchAbandoned,
    Committed,
    DesiredState,
    Event,
    MemberJoined,
    SplitChosen,
)


class Ledger:
    """The invariants that must hold after every event."""

    def __init__(self, spec: JobSpec, origin: Origin, desire: DesiredState) -> None:
        self._async = spec.aggregation.mode is Mode.ASYNC
        self._adaptive = spec.aggregation.adaptive_wait
        self._redistributes = spec.aggregation.redistributes
        self._epoch = origin.aggregator_attempt
        self.iteration = origin.iteration
        self.examples = origin.examples
        self.required = {spec.aggregation.workers, desire.workers}
        """The allowed values of N; before training starts, the latest desired one."""
        self._desired = [desire.workers]
        """The values of N that were desired or chosen during the running iteration, the latest last."""
        self.open: dict[MemberId, AssignTicket] = {}
        """Assigned, and without an outcome so far."""
        self.assigned: Counter[int] = Counter()
        self.accepted: list[tuple[MemberId, int, int]] = []
        """Accepted in the running iteration: member, ticket, iteration of its parameters."""
        self.spent: set[int] = set()
        """Tickets whose gradient was applied."""
        self._tickets: tuple[int, ...] = ()
        """Those of the latest update."""
        self.lost: set[int] = set()
        """Tickets whose gradient was dropped or refused."""
        self.shard_batches: dict[int, DataShardBatch] = {}
        """The mini-batch of a sharded stream with which each ticket was last assigned."""
        self.trained_batches: set[DataShardBatch] = set()
        """Those that were applied, since the stream was last divided."""
        self.finished = False
        self.began = False
        """N is respected, and every change of it is announced."""

    def check(self, event: Event, effects: list[Effect]) -> None:
        """Check the effects of one event."""
        if self.finished:
            assert all(isinstance(e, Dismiss) for e in effects), "only Dismiss may follow Finish"
            return
        if isinstance(event, DesiredState | SplitChosen):
            self._desired.append(event.workers)
        if isinstance(event, DesiredState) and not self.began:
            self.required = {event.workers}
        self._note_skip(event)
        outcomes: list[SendOutcome] = []
        for effect in effects:
            assert not self.finished, "Finish must be the last effect"
            match effect:
                case AssignTicket():
                    self._assigned(effect)
                case SendOutcome():
                    self._check_outcome(event, effect)
                    outcomes.append(effect)
                case Apply():
                    self._applied(effect)
                case Record():
                    self._recorded(effect, outcomes)
                case Finish():
                    self.finished = True
                    assert not self.open, "every assignment must have an outcome when the job ends"
                case _:
                    pass
        assert not outcomes, "every outcome must be recorded"
        if isinstance(event, MemberJoined):
            assert event.member not in self.open, "a new connection must not inherit an assignment"
        if isinstance(event, Committed):
            answers = [e for e in effects if isinstance(e, SendOutcome) and e.member == event.member]
            assert len(answers) <= 1, "a gradient must have at most one outcome"

    def _note_skip(self, event: Event) -> None:
        """A mini-batch without a loss has no gradient, and so no line of one."""
        if not isinstance(event, BatchAbandoned) or event.unreadable != SKIPPED_BATCH:
            return
        assign = self.open.get(event.member)
        if assign is not None and (assign.iteration, assign.ticket) == (event.iteration, event.ticket):
            del self.open[event.member]
            self.lost.add(event.ticket)

    def _assigned(self, assign: AssignTicket) -> None:
        assert assign.member not in self.open, "a worker must have at most one assignment"
        assert assign.iteration == self.iteration, "only the newest parameters may be assigned"
        assigned_tickets = {
            a.ticket for a in self.open.values() if self._async or a.iteration == self.iteration
        }
        # A silent worker's examples are assigned again.
        assert assign.ticket not in assigned_tickets or self._redistributes, (
            "a ticket is assigned to at most one worker that can be on time"
        )
        assert assign.ticket not in self.spent, "an applied mini-batch must not be reassigned"
        assert self._redistributes or not assign.batches
        if (reads := assign.data_shards) is not None:
            assert tuple(reads.batches) == (assign.batches or (assign.ticket,))
            assert {batch.shard for batch in reads.batches.values()} <= set(reads.held)
            assert not self.trained_batches & set(reads.batches.values()), "a mini-batch is trained on once"
            self.shard_batches.update(reads.batches)
        self.assigned[assign.ticket] += 1
        self.open[assign.member] = assign

    def _check_outcome(self, event: Event, sent: SendOutcome) -> None:
        if sent.reason is Reason.UNASKED:
            return
        assign = self.open.get(sent.member)
        assert assign is not None, f"{sent} matches no assignment"
        assert (assign.iteration, assign.ticket) == (sent.iteration, sent.ticket)
        if sent.outcome is Outcome.ACCEPTED:
            assert isinstance(event, Committed)
            assert event.whole and event.finite and event.commit.finite, "a broken gradient was accepted"
            assert event.commit.examples > 0
            assert (event.commit.epoch, event.commit.attempt) == (self._epoch, sent.member.attempt)
            assert self._async or sent.iteration == self.iteration, "a stale gradient was accepted"
            assert sent.place == len(self.accepted)
            self.accepted.append((sent.member, sent.ticket, sent.iteration))

    def _applied(self, apply: Apply) -> None:
        assert apply.iteration == self.iteration
        assert apply.examples_before == self.examples
        assert [c.place for c in apply.contributions] == list(range(len(apply.contributions)))
        assert [(c.member, c.ticket, c.iteration) for c in apply.contributions] == self.accepted
        assert apply.contributions, "an update without gradients"
        self._tickets = apply.tickets
        batches = [self.shard_batches.pop(ticket) for ticket in apply.tickets if ticket in self.shard_batches]
        assert len(set(batches) - self.trained_batches) == len(batches), "a mini-batch is trained on once"
        self.trained_batches.update(batches)
        self.examples += sum(c.examples for c in apply.contributions)

    def _recorded(self, effect: Record, outcomes: list[SendOutcome]) -> None:
        match effect.line:
            case Gradient() as line:
                self._gradient(line, outcomes)
            case Iteration() as line:
                self._iteration(line)
            case Noticed(reason="DataChanged"):  # the stream is divided again
                self.shard_batches.clear()
                self.trained_batches.clear()
            case Resized() as line:
                self.required = {line.required}
            case Membership(event="exhausted") as line:
                del self.open[MemberId(line.rank, line.attempt)]
            case Ended() as line:
                assert line.iteration == self.iteration
            case _:
                pass

    def _gradient(self, line: Gradient, outcomes: list[SendOutcome]) -> None:
        member = MemberId(line.rank, line.attempt)
        if outcomes:
            sent = outcomes.pop()
            assert (sent.member, sent.ticket, sent.outcome.value) == (member, line.ticket, line.outcome)
        if line.reason == Reason.UNASKED.value:
            return
        if line.outcome == Outcome.ACCEPTED.value:
            assert line.applied_at == self.iteration
        else:
            self.lost.update(ticket for ticket, _ in line.pieces or [(line.ticket, 1)])
        assign = self.open.pop(member)
        assert (assign.iteration, assign.ticket) == (line.iteration, line.ticket)

    def _iteration(self, line: Iteration) -> None:
        assert line.iteration == self.iteration
        assert line.accepted == len(self.accepted)
        assert line.examples == self.examples
        ranks = {member.rank for member, _, _ in self.accepted}
        may_be_redistributed = self._redistributes and line.note in ("Redistributed", "EndOfData")
        assert len(ranks) == line.accepted or may_be_redistributed, (
            "two gradients of one rank in an iteration"
        )
        self.spent.update(self._tickets)
        if self._async:
            assert (line.required, line.accepted) == (1, 1)
        elif line.note == "Redistributed":
            assert self._redistributes
            lowest = min(line.required, *self._desired)  # scaling down may apply to the running iteration
            assert len(self._tickets) >= lowest, "an update has N mini-batches"
        else:
            assert line.required in self.required, "N must be the last announced value"
            assert line.accepted <= line.required or self._adaptive
            assert (line.note is None) == (line.accepted >= line.required), (
                "an update has a note exactly when k < N"
            )
        self.iteration += 1
        self.accepted.clear()
        del self._desired[:-1]
