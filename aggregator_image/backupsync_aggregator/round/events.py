"""The events that `Round.on` turns into effects, as plain data."""

from typing import Final

from msgspec import UNSET, Struct, UnsetType

from backupsync import reasons
from backupsync.protocol.control_api import DesiredMember
from backupsync.protocol.control_api import MemberId as MemberId  # noqa: PLC0414 -- most events name one
from backupsync.protocol.wire.messages import (
    Commit,
    DataShard,
    Ending,
    Mobility,
    StartExtent,
    Timing,
    is_exception_reason,
)

DISCONNECTED: Final = "disconnected: "
"""Precedes the worker's own reason in `MemberLeft.detail` if it announced that it leaves."""


def is_exception(detail: str) -> bool:
    """Whether the `detail` of a `MemberLeft` says that the worker's program has raised an exception."""
    return detail.startswith(DISCONNECTED) and is_exception_reason(detail.removeprefix(DISCONNECTED))


class Event(Struct, frozen=True):
    """Something that has happened, and that the round must know."""


class WorkerEvent(Event, frozen=True):
    """An event about one worker."""

    member: MemberId


class DesiredState(Event, frozen=True):
    """The backend's desired state. A change of N or b takes effect between iterations."""

    members: tuple[DesiredMember, ...]
    workers: int
    backup_workers: int
    suspend: bool = False
    stop: bool = False
    restart: tuple[MemberId, ...] = ()
    """The workers to restart in place. Each stays listed until it has rejoined with a higher `start`."""
    waiting: bool = False
    """Whether the missing workers cannot start yet. The backend's deadline then replaces the round's."""
    suspend_grace_seconds: float | None = None
    """Overrides `runPolicy.suspendGraceSeconds`, which an edit may have outdated in the manifest."""
    saves_first: bool = False
    """Whether a suspension only pauses training until its checkpoint, and the next state decides."""


class SplitChosen(Event, frozen=True):
    """`aggregation.choose` has picked `workers` as N among N + b `machines`, until the job is rescaled."""

    workers: int
    machines: int


class MemberJoined(WorkerEvent, frozen=True):
    """A worker joined, or rejoined with a new process or connection."""

    start: int
    lost_shard: bool = False
    """Whether it only lost its connection to a shard, so that its mini-batch is not suspected."""


class MemberLeft(WorkerEvent, frozen=True):
    """A worker disconnected, timed out, or was turned away."""

    detail: str
    was_refused: bool = False
    """Whether it runs another program than the job, so that its mini-batch is not to blame."""


class MemberReady(WorkerEvent, frozen=True):
    """A worker is ready for a mini-batch."""

    holds: int
    batches_per_epoch: int | None = None
    dataset_length: int | UnsetType | None = UNSET
    """The dataset's number of examples; None for a stream, and UNSET if the worker has no dataset."""
    is_implied: bool = False
    """Whether a finished gradient implied this event, which then says nothing about the dataset."""
    mobility: Mobility | None = None
    """For a sharded stream, whether the worker can take over other data shards, or why not."""
    stream_changed: bool | None = None
    """Whether the worker's stream begins with other examples than the checkpoint's; None if not compared."""


class Progress(WorkerEvent, frozen=True):
    """For `adaptiveWait`: a worker has loaded `size` tensor elements, or has `remaining` seconds left."""

    iteration: int
    ticket: int
    size: int = 0
    remaining: float | None = None


class CatchingUp(WorkerEvent, frozen=True):
    """A worker is skipping ahead in its stream, and is at mini-batch `position` of `target`."""

    position: int
    target: int


class StreamStarted(WorkerEvent, frozen=True):
    """A worker has hashed the first examples of a stream, as the message `StreamStart` describes."""

    digests: bytes
    data_shard: DataShard | None = None
    extent: StartExtent = "growing"
    seeds: bytes = b""


class StreamStateTaken(WorkerEvent, frozen=True):
    """A worker has sent a stream's `state_dict`, from which mini-batch `first` and later can be read."""

    first: int
    data: bytes
    is_data_shard: bool = False
    data_shard: DataShard | None = None
    """With `is_data_shard`, the state's data shard; None for the one whose index is the worker's rank."""


class DataShardRestored(WorkerEvent, frozen=True):
    """A worker has loaded a data shard's state, which `is_exact` if the same examples followed."""

    data_shard: DataShard
    is_exact: bool


class DataShardBatchRead(WorkerEvent, frozen=True):
    """If `ticket` is applied, the worker's data shard continues at its own mini-batch `position`.

    A worker reports this if it has chosen the mini-batch itself, as after a script has switched its dataset.
    """

    ticket: int
    position: int


class Committed(WorkerEvent, frozen=True):
    """A worker has finished sending a gradient, and the parameter store has checked it."""

    commit: Commit
    whole: bool
    """Whether every chunk of the gradient has arrived."""
    finite: bool
    """Whether the gradient has no NaN or infinity, according to both its worker and the store."""
    wrote_model: bool = False
    """Whether the program has written to buffers or parameters, as BatchNorm does."""


class Prepared(Event, frozen=True):
    """The answer to `Prepare`: the shards have averaged the gradients, but have not stepped yet."""

    incomplete: frozenset[MemberId] = frozenset()
    """The workers whose accepted gradient lost a part in a failover. None of their gradients counts."""
    resending: frozenset[MemberId] = frozenset()
    """The workers that have been asked to send that part again."""


class GradientResent(WorkerEvent, frozen=True):
    """A worker has sent again the part of its gradient that was lost in a failover."""

    finite: bool = True


class BatchAbandoned(WorkerEvent, frozen=True):
    """A worker has ended its step without a gradient, as when it was late or could not read its data."""

    iteration: int
    ticket: int
    timing: Timing | None = None
    """The time that the worker spent on the abandoned mini-batch, by its own clock; None if unknown."""
    unreadable: str = ""
    """The dataset's error if it could not read, or `SKIPPED_BATCH` if `loss` returned None."""
    repeat: bool = False
    position: int | None = None
    """The position in the shuffled order of the example that could not be read, if the worker knows it."""


class DataExhausted(WorkerEvent, frozen=True):
    """A worker's data has ended: it has no mini-batch with the index `ticket`, or any later one."""

    iteration: int
    ticket: int
    ending: Ending = "data"


class EvaluationDone(WorkerEvent, frozen=True):
    """A worker finished evaluating, or failed with `error`."""

    iteration: int
    metrics: dict[str, float]
    seconds: float
    error: str | None
    not_finite: tuple[str, ...] = ()
    invalid: str | None = None
    """An error if a metric that `stopWhen` or `checkpoint.best` needs is not a number."""


class ProgramFinished(WorkerEvent, frozen=True):
    """A worker's program asked to end the job successfully."""

    why: str


class ProgramWarning(WorkerEvent, frozen=True):
    """A worker reported a warning about the user's program."""

    reason: reasons.Reason
    fact: str
    remedy: str


class WrongData(Event, frozen=True):
    """A check is sure that the job would train on other data than its program describes."""

    fact: str
    remedy: str


class DataLength(Event, frozen=True):
    """The job has learned its number of mini-batches per epoch, which is None if the data has no length."""

    batches_per_epoch: int | None


class Tick(Event, frozen=True):
    """Time has passed, so deadlines must be checked."""

    silent: frozenset[MemberId] = frozenset()
    """The workers that have missed two heartbeats."""
