"""What can happen to a round, as plain data. `Round.on(event, now)` turns each into effects."""

from dataclasses import dataclass
from typing import NamedTuple

from backupsync.control import DesiredMember
from backupsync.wire.messages import Commit, Timing


class MemberId(NamedTuple):
    """One attempt of one rank: who may speak is decided by the planner, not by the peer."""

    rank: int
    attempt: int


@dataclass(frozen=True, slots=True)
class Desire:
    """A new desired state; it takes effect between iterations."""

    members: tuple[DesiredMember, ...]
    workers: int
    backup_workers: int
    suspend: bool = False
    stop: bool = False
    restart: tuple[MemberId, ...] = ()
    """Members asked to restart in place; asked until their start has risen."""
    waiting: bool = False
    """Who is missing cannot start yet, and the engine has a deadline of its own for that."""


@dataclass(frozen=True, slots=True)
class Chosen:
    """Another N of the same N + b is faster (`aggregation.choose`); it holds until others are desired."""

    workers: int
    machines: int


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A member completed the join (again, when its process or connection is new)."""

    member: MemberId
    start: int


@dataclass(frozen=True, slots=True)
class Left:
    """A member's connection ended or fell silent."""

    member: MemberId
    detail: str


@dataclass(frozen=True, slots=True)
class MemberReady:
    """A member can compute; `holds` is the iteration of the parameters it has, -1 for none."""

    member: MemberId
    holds: int
    batches_per_epoch: int | None = None
    """Mini-batches of one pass over its data, where it has a length and says so."""


@dataclass(frozen=True, slots=True)
class Committed:
    """A gradient is said to be whole. The hands have checked what only they can see."""

    member: MemberId
    commit: Commit
    whole: bool
    """Every chunk is there."""
    finite: bool
    """Neither the worker nor the hands found NaN or infinity."""


@dataclass(frozen=True, slots=True)
class BatchAbandoned:
    """A member gave up a stale batch, or one that it could not read."""

    member: MemberId
    iteration: int
    ticket: int
    timing: Timing | None = None
    """How far it got, by the worker's own clock."""
    unreadable: str = ""
    """What the data set raised, where that was the reason."""


@dataclass(frozen=True, slots=True)
class DataExhausted:
    """A member's data has no batch for this ticket, nor for any later one."""

    member: MemberId
    iteration: int
    ticket: int


@dataclass(frozen=True, slots=True)
class EvaluationDone:
    """A member finished evaluating, or failed to (`error`)."""

    member: MemberId
    iteration: int
    metrics: dict[str, float]
    seconds: float
    error: str | None
    not_finite: tuple[str, ...] = ()
    """Names that it returned beside `metrics`, with NaN or infinity."""


@dataclass(frozen=True, slots=True)
class ProgramFinished:
    """A member's program says that the job may end here, well."""

    member: MemberId
    why: str


@dataclass(frozen=True, slots=True)
class ProgramNoticed:
    """A member has noticed something about the program that people should know."""

    member: MemberId
    reason: str
    fact: str
    remedy: str


@dataclass(frozen=True, slots=True)
class DataLength:
    """Mini-batches in one pass over the data, known once the first member has joined; None: no length."""

    batches_per_epoch: int | None


@dataclass(frozen=True, slots=True)
class Tick:
    """Time passed: deadlines are looked at."""


Event = (
    Desire
    | Chosen
    | MemberJoined
    | Left
    | MemberReady
    | Committed
    | BatchAbandoned
    | DataExhausted
    | EvaluationDone
    | ProgramFinished
    | ProgramNoticed
    | DataLength
    | Tick
)
