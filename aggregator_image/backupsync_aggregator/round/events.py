"""The events that `Round.on` turns into effects, as plain data."""

from dataclasses import dataclass
from typing import Final

from msgspec import UNSET, UnsetType

from backupsync import reasons
from backupsync.control_api import DesiredMember
from backupsync.control_api import MemberId as MemberId  # noqa: PLC0414 -- most events name one
from backupsync.wire.messages import Commit, DataShard, Mobility, Timing, is_exception_reason

DISCONNECTED: Final = "disconnected: "
"""Starts the detail of `MemberLeft` if the worker said goodbye. Its own reason follows."""


def is_exception(detail: str) -> bool:
    """Whether the `detail` of a `MemberLeft` says that the worker's program has raised an exception."""
    return detail.startswith(DISCONNECTED) and is_exception_reason(detail.removeprefix(DISCONNECTED))


@dataclass(frozen=True, slots=True)
class DesiredState:
    """A new desired state; it takes effect between iterations."""

    members: tuple[DesiredMember, ...]
    workers: int
    backup_workers: int
    suspend: bool = False
    stop: bool = False
    restart: tuple[MemberId, ...] = ()
    """Workers that should restart in place; listed until their start count has risen."""
    waiting: bool = False
    """Whether the missing workers cannot start yet; the backend has its own deadline for that."""
    suspend_grace_seconds: float | None = None
    """Replaces the spec's value, after an edit."""


@dataclass(frozen=True, slots=True)
class SplitChosen:
    """The backup advisor chose another N for the same N + b; it applies until the job is rescaled."""

    workers: int
    machines: int


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A worker joined, or rejoined with a new process or connection."""

    member: MemberId
    start: int
    lost_shard: bool = False
    """Only its connections to the shards are new, so its mini-batch is not suspected of crashing it."""
    takes_shares: bool = False
    """Whether it can accumulate several batches into one gradient, which an older worker cannot."""


@dataclass(frozen=True, slots=True)
class MemberLeft:
    """A worker disconnected or timed out."""

    member: MemberId
    detail: str


@dataclass(frozen=True, slots=True)
class MemberReady:
    """A worker can compute; `holds` is the iteration of the parameters it has, or -1."""

    member: MemberId
    holds: int
    batches_per_epoch: int | None = None
    """Mini-batches in one epoch of its dataset, if known."""
    dataset_length: int | UnsetType | None = UNSET
    """The examples in its dataset; None for a stream, and UNSET if it has none or is too old to say."""
    reads_own_shard: bool = False
    """Its stream has a `shard` method."""
    is_implied: bool = False
    """It comes with a COMMIT, which says nothing about the dataset."""
    mobility: Mobility | None = None
    """With `reads_own_shard`, whether it can also read other data shards; None if it is too old to say."""


@dataclass(frozen=True, slots=True)
class Progress:
    """A worker has loaded a mini-batch of `size` elements, or expects to finish in `remaining` seconds."""

    member: MemberId
    iteration: int
    ticket: int
    size: int = 0
    remaining: float | None = None


@dataclass(frozen=True, slots=True)
class CatchingUp:
    """A worker has read its stream up to mini-batch `position`, and needs mini-batch `target`."""

    member: MemberId
    position: int
    target: int


@dataclass(frozen=True, slots=True)
class StreamStateTaken:
    """A worker has sent a state from which mini-batch `first` of the stream, or of its shard, can be read."""

    member: MemberId
    first: int
    data: bytes
    is_shard: bool = False
    shard: DataShard | None = None
    """With `is_shard`, which data shard; None for the one with the index of the worker's rank."""


@dataclass(frozen=True, slots=True)
class ShardRestored:
    """A worker has restored a data shard, and has seen whether it continues with the same examples."""

    member: MemberId
    shard: DataShard
    is_exact: bool


@dataclass(frozen=True, slots=True)
class ShardRead:
    """A worker that counts its own mini-batches has read the one before `position` for `ticket`."""

    member: MemberId
    ticket: int
    position: int


@dataclass(frozen=True, slots=True)
class Committed:
    """A worker committed a gradient, and the parameter store has checked it."""

    member: MemberId
    commit: Commit
    whole: bool
    """Whether every chunk has arrived."""
    finite: bool
    """Whether neither the worker nor the store found NaN or infinity."""


@dataclass(frozen=True, slots=True)
class Prepared:
    """The answer to `Prepare`. The update can be applied unless a failover has left gradients incomplete."""

    incomplete: frozenset[MemberId] = frozenset()
    """The workers with such a gradient. If one has sent several, none of them counts."""
    resending: frozenset[MemberId] = frozenset()
    """The workers that have been asked to send the missing part again."""


@dataclass(frozen=True, slots=True)
class GradientResent:
    """A gradient that a failover had left incomplete is complete again, or late."""

    member: MemberId
    finite: bool = True


@dataclass(frozen=True, slots=True)
class BatchAbandoned:
    """A worker abandoned a stale or unreadable mini-batch."""

    member: MemberId
    iteration: int
    ticket: int
    timing: Timing | None = None
    """The time spent on it, by the worker's clock."""
    unreadable: str = ""
    """The dataset's error, if that was the cause."""
    repeat: bool = False
    """Whether the worker asks for the same ticket again."""


@dataclass(frozen=True, slots=True)
class DataExhausted:
    """A worker has no mini-batch for this ticket or any later one."""

    member: MemberId
    iteration: int
    ticket: int


@dataclass(frozen=True, slots=True)
class EvaluationDone:
    """A worker finished evaluating, or failed with `error`."""

    member: MemberId
    iteration: int
    metrics: dict[str, float]
    seconds: float
    error: str | None
    not_finite: tuple[str, ...] = ()
    """Names of the returned metrics that were NaN or infinite; not included in `metrics`."""
    invalid: str | None = None
    """Why a metric that `stopWhen` or `checkpoint.best` needs is not a number, although others are."""


@dataclass(frozen=True, slots=True)
class ProgramFinished:
    """A worker's program asked to end the job successfully."""

    member: MemberId
    why: str


@dataclass(frozen=True, slots=True)
class ProgramWarning:
    """A worker reported a warning about the user's program."""

    member: MemberId
    reason: reasons.Reason
    fact: str
    remedy: str


@dataclass(frozen=True, slots=True)
class DataLength:
    """The number of mini-batches in one epoch; None if the data has no length."""

    batches_per_epoch: int | None


@dataclass(frozen=True, slots=True)
class ChiefJoined:
    """The chief has begun to send its parameters; the job continues from its iteration."""

    iteration: int
    examples: int
    next_ticket: int
    returned: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class ParametersPublished:
    """The chief's parameters for the current iteration are complete."""

    batches_per_epoch: int | None = None
    whole_passes: bool = False
    """Whether a step ends with the last ticket of a pass. False for an older chief."""
    restart_at: int | None = None
    """The next ticket, if the script has left the unfinished ones behind."""


@dataclass(frozen=True, slots=True)
class TotalSteps:
    """The chief has reported the step at which its script will stop."""

    steps: int


@dataclass(frozen=True, slots=True)
class ChiefFinished:
    """The chief's script has ended without an error."""


@dataclass(frozen=True, slots=True)
class Tick:
    """Time has passed, so deadlines must be checked."""

    silent: frozenset[MemberId] = frozenset()
    """The workers that have missed two heartbeats."""


Event = (
    DesiredState
    | SplitChosen
    | MemberJoined
    | MemberLeft
    | MemberReady
    | Progress
    | CatchingUp
    | StreamStateTaken
    | ShardRead
    | ShardRestored
    | Committed
    | Prepared
    | GradientResent
    | BatchAbandoned
    | DataExhausted
    | EvaluationDone
    | ProgramFinished
    | ProgramWarning
    | DataLength
    | ChiefJoined
    | ParametersPublished
    | TotalSteps
    | ChiefFinished
    | Tick
)
