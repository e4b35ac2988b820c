"""Test helpers that feed events to a round and collect its effects."""

from collections.abc import Iterable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, TypeVar

from msgspec import UNSET, UnsetType

from backupsync.protocol.control_api import DesiredMember
from backupsync.protocol.wire.messages import Commit, Mobility, Timing
from backupsync.spec import JobSpec
from backupsync.trace import Gradient, Line
from backupsync_aggregator.round import MemberId, Origin, Round, events
from backupsync_aggregator.round.data.lost_examples import LostExamples
from backupsync_aggregator.round.effects import (
    AbortEvaluation,
    Apply,
    AssignTicket,
    Dismiss,
    Effect,
    Evaluate,
    Finish,
    NotifyStale,
    Record,
    SendOutcome,
)

from .round_ledger import Ledger

E = TypeVar("E", bound=Effect)
L = TypeVar("L", bound=Line)


def spec_of(
    mode: str = "BackupSync",
    workers: int = 2,
    backups: int = 0,
    aggregation: dict[str, Any] | None = None,
    training: dict[str, Any] | None = None,
    **rest: Any,
) -> JobSpec:
    """A job's specification; it ends after 100 iterations unless `training` says otherwise."""
    training = dict(training or {})
    if not {"iterations", "examples", "epochs"} & set(training):
        training["iterations"] = 100
    return JobSpec.model_validate(
        {
            "program": {"entrypoint": "a:B"},
            "aggregation": {
                "mode": mode,
                "workers": workers,
                "backupWorkers": backups,
                **(aggregation or {}),
            },
            "training": {"batchSize": 4, "optimizer": {"lr": 0.1}, **training},
            **rest,
        }
    )


def member(who: int | tuple[int, int]) -> MemberId:
    """A rank means its first attempt."""
    return MemberId(who, 1) if isinstance(who, int) else MemberId(*who)


@dataclass
class Effects:
    """The effects of one event."""

    effects: list[Effect] = field(default_factory=list)

    def all(self, kind: type[E]) -> list[E]:
        """Every effect of a kind, in order."""
        return [e for e in self.effects if isinstance(e, kind)]

    def lines(self, kind: type[L]) -> list[L]:
        """Every line of the trace of a kind, in order."""
        return [e.line for e in self.all(Record) if isinstance(e.line, kind)]

    @property
    def updates(self) -> list[Apply]:
        return self.all(Apply)

    @property
    def assigned(self) -> list[MemberId]:
        """The workers that were assigned a ticket."""
        return [e.member for e in self.all(AssignTicket)]

    @property
    def outcomes(self) -> list[tuple[int, str]]:
        """(rank, outcome or reason) of every outcome that was sent."""
        return [(t.member.rank, (t.reason or t.outcome).value) for t in self.all(SendOutcome)]

    @property
    def notified_late(self) -> list[int]:
        """The ranks that were notified that they are late."""
        return [e.member.rank for e in self.all(NotifyStale)]

    @property
    def dismissed(self) -> list[tuple[MemberId, str]]:
        return [(e.member, e.why) for e in self.all(Dismiss)]

    @property
    def evaluating(self) -> list[int]:
        return [e.member.rank for e in self.all(Evaluate)]

    @property
    def aborted(self) -> list[int]:
        return [e.member.rank for e in self.all(AbortEvaluation)]

    @property
    def recorded(self) -> list[tuple[int, str, str | None]]:
        """(rank, outcome, reason) of every gradient in the trace."""
        return [(g.rank, g.outcome, g.reason) for g in self.lines(Gradient)]

    @property
    def finish(self) -> tuple[str, str] | None:
        """(outcome, reason) if the job has ended."""
        return next(((f.outcome, f.reason) for f in self.all(Finish)), None)


class Job:
    """A round with invariant checks. A rank means its attempt 1; (rank, attempt) names another."""

    dataset_length: int | UnsetType | None = UNSET
    mobility: Mobility | None = None

    def __init__(
        self,
        workers: int = 2,
        backups: int = 0,
        *,
        members: Iterable[int | tuple[int, int]] | None = None,
        candidates: Iterable[int | tuple[int, int]] = (),
        origin: Origin | None = None,
        desire: events.DesiredState | None = None,
        dataset_length: int | UnsetType | None = UNSET,
        mobility: Mobility | None = None,
        has_default_policy: bool = False,
        **how: Any,
    ) -> None:
        """`dataset_length` is what the workers report: None for a stream, and UNSET for their own loader.

        With a `mobility`, they read a sharded stream.
        """
        self.dataset_length = dataset_length if mobility is None else None
        self.mobility = mobility
        self.spec = spec_of(workers=workers, backups=backups, **how)
        self.origin = origin or Origin()
        wanted = [member(m) for m in (range(workers + backups) if members is None else members)]
        self.desired = desire or self.desire(wanted, workers, backups, candidates)
        self.now = 0.0
        self.round = Round(
            self.spec, self.origin, self.desired, self.now, has_default_policy=has_default_policy
        )
        self.ledger = Ledger(self.spec, self.origin, self.desired)
        self.emitted = Effects()
        """All effects so far."""
        self.assignments: dict[MemberId, AssignTicket] = {}
        """Each worker's latest assignment."""

    @property
    def unfinished(self) -> tuple[int, ...]:
        """The tickets that are requeued, reserved, in progress, or accepted for the current update."""
        return self.round._state.unfinished_tickets()

    @property
    def lost_examples(self) -> LostExamples:
        return self.round._state.lost

    @staticmethod
    def desire(
        members: Iterable[int | tuple[int, int]],
        workers: int,
        backups: int,
        candidates: Iterable[int | tuple[int, int]] = (),
        **more: Any,
    ) -> events.DesiredState:
        marked = {member(c) for c in candidates}
        everyone = sorted({member(m) for m in members} | marked)
        wanted = tuple(DesiredMember(rank=m.rank, attempt=m.attempt, candidate=m in marked) for m in everyone)
        return events.DesiredState(wanted, workers, backups, **more)

    def on(self, event: events.Event) -> Effects:
        """Feed an event at the current time."""
        effects = self.round.on(event, self.now)
        self.ledger.check(event, effects)
        self.ledger.began = self.round.phase != "Joining"
        emitted = Effects(effects)
        self.emitted.effects += effects
        self.assignments.update({a.member: a for a in emitted.all(AssignTicket)})
        return emitted

    def fork(self) -> "Job":
        """Return an independent copy without the recorded effects."""
        shared = (self.spec, self.spec.aggregation.below_quorum, self.spec.training.evaluation)
        memo: dict[int, Any] = {id(part): part for part in shared}
        memo[id(self.emitted)] = Effects()
        return deepcopy(self, memo)

    def after(self, seconds: float) -> "Job":
        """Let time pass."""
        self.now += seconds
        return self

    def tick(self, seconds: float = 0.0, silent: Iterable[int | tuple[int, int]] = ()) -> Effects:
        self.now += seconds
        return self.on(events.Tick(frozenset(map(member, silent))))

    def join(self, who: int | tuple[int, int], start: int = 0) -> Effects:
        return self.on(events.MemberJoined(member(who), start))

    def leave(self, who: int | tuple[int, int]) -> Effects:
        return self.on(events.MemberLeft(member(who), "connection lost"))

    def ready(self, who: int | tuple[int, int], holds: int | None = None) -> Effects:
        last = self.assignments.get(member(who))
        if holds is None:
            holds = last.iteration if last else -1
        ready = events.MemberReady(
            member(who),
            holds,
            dataset_length=self.dataset_length,
            mobility=self.mobility,
        )
        return self.on(ready)

    def enter(self, *who: int | tuple[int, int]) -> Effects:
        """Let workers join and become ready."""
        emitted = Effects()
        for each in who:
            emitted.effects += self.join(each).effects
            emitted.effects += self.ready(each, -1).effects
        return emitted

    def start(self) -> "Job":
        """Let all desired workers join and become ready."""
        self.enter(*(MemberId(m.rank, m.attempt) for m in self.desired.members))
        return self

    def commit(
        self,
        who: int | tuple[int, int],
        *,
        whole: bool = True,
        finite: bool = True,
        wrote_model: bool = False,
        iteration: int | None = None,
        ticket: int | None = None,
        **fields: Any,
    ) -> Effects:
        """Commit a worker's gradient, by default for its latest assignment."""
        last = self.assignments[member(who)]
        values = {
            "epoch": self.origin.aggregator_attempt,
            "attempt": member(who).attempt,
            "iteration": last.iteration if iteration is None else iteration,
            "ticket": last.ticket if ticket is None else ticket,
            "scale": 1.0,
            "examples": 4,
            "finite": finite,
            "norm": 1.0,
            "loss": 0.5,
            "timing": Timing(compute=0.1),
            **fields,
        }
        return self.on(events.Committed(member(who), Commit(**values), whole, finite, wrote_model))

    def push(self, *who: int | tuple[int, int], **how: Any) -> Effects:
        """Gradients arrive in this order, and each sender is ready again."""
        emitted = Effects()
        for each in who:
            emitted.effects += self.commit(each, **how).effects
            emitted.effects += self.ready(each).effects
        return emitted

    def abandon(self, who: int | tuple[int, int]) -> Effects:
        last = self.assignments[member(who)]
        return self.on(events.BatchAbandoned(member(who), last.iteration, last.ticket))

    def exhaust(self, who: int | tuple[int, int]) -> Effects:
        """Exhaust a worker's data, also for any lower ticket that it is then assigned."""
        emitted = Effects()
        while not emitted.effects or self.round.members[member(who)].assignment:
            last = self.assignments[member(who)]
            emitted.effects += self.on(events.DataExhausted(member(who), last.iteration, last.ticket)).effects
        return emitted

    def finished(self, who: int | tuple[int, int], why: str = "enough") -> Effects:
        return self.on(events.ProgramFinished(member(who), why))

    def evaluated(self, who: int, error: str | None = None, **metrics: float) -> Effects:
        iteration = self.round.iteration
        asked = [e for e in self.emitted.all(Evaluate) if e.member == member(who)]
        if asked:
            iteration = asked[-1].iteration
        return self.on(events.EvaluationDone(member(who), iteration, metrics, 1.0, error))

    def scale(
        self,
        workers: int,
        backups: int = 0,
        members: Iterable[int | tuple[int, int]] | None = None,
        candidates: Iterable[int | tuple[int, int]] = (),
        **more: Any,
    ) -> Effects:
        """Set a desired state with another N, b or other workers."""
        wanted = range(workers + backups) if members is None else members
        self.desired = self.desire(wanted, workers, backups, candidates, **more)
        return self.on(self.desired)

    def pairs(self) -> list[tuple[int, int]]:
        """(rank, attempt) of every desired worker."""
        return [(m.rank, m.attempt) for m in self.desired.members]

    def ask(self, **more: Any) -> Effects:
        """Request suspend, stop or restart for the current workers."""
        d = self.desired
        self.desired = events.DesiredState(d.members, d.workers, d.backup_workers, **more)
        return self.on(self.desired)
