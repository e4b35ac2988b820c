"""The events that `Round.on` turns into effects, as plain data."""

from dataclasses import dataclass
from typing import Final

from msgspec import UNSET, UnsetType

from backupsync import reasons
from backupsync.control_api import DesiredMember
from backupsync.control_api import MemberId as MemberId  # noqa: PLC0414 -- most events name one
from backupsync.wire.messages import (
    Commit,
    DataShard,
    Ending,
    Mobility,
    StartExtent,
    Timing,
    is_exception_reason,
)

DISCONNECTED: Final = "disconnected: "
"""The prefix of `MemberLeft.detail` if the worker announced that it leaves, instead of timing out. The
worker's own reason follows it."""


def is_exception(detail: str) -> bool:
    """Whether the `detail` of a `MemberLeft` says that the worker's program has raised an exception."""
    return detail.startswith(DISCONNECTED) and is_exception_reason(detail.removeprefix(DISCONNECTED))


@dataclass(frozen=True, slots=True)
class DesiredState:
    """The operator or the local runner has said which workers the job should have, or that it should stop.

    A change of N or b takes effect between iterations.
    """

    members: tuple[DesiredMember, ...]
    workers: int
    backup_workers: int
    suspend: bool = False
    stop: bool = False
    restart: tuple[MemberId, ...] = ()
    """The workers that should restart their process in place. Each stays listed until it has rejoined with a
    higher restart count."""
    waiting: bool = False
    """Whether the operator or `backupsync run` reports that the job's missing workers cannot start yet. The
    aggregator then pauses its own deadline for those workers, because the reporter enforces one."""
    suspend_grace_seconds: float | None = None
    """How long a job that is being suspended waits for its current iteration to complete. It overrides
    `runPolicy.suspendGraceSeconds` in the aggregator's copy of the manifest, which an edit may have outdated.
    None means that the copy applies."""
    saves_first: bool = False
    """Whether a suspension only pauses training, because its checkpoint has yet to be written. The next
    desired state then completes or withdraws it."""


@dataclass(frozen=True, slots=True)
class SplitChosen:
    """The automatic choice of backup workers has picked another N, the number of gradients per update.

    `workers` is the new N, and `machines` the unchanged N + b. The choice applies until the job is rescaled.
    """

    workers: int
    machines: int


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A worker joined, or rejoined with a new process or connection."""

    member: MemberId
    start: int
    lost_shard: bool = False
    """Whether the worker rejoins only because it lost its connection to a parameter shard. It has not
    crashed, so its mini-batch is not suspected of causing a crash."""


@dataclass(frozen=True, slots=True)
class MemberLeft:
    """A worker disconnected, timed out, or was turned away."""

    member: MemberId
    detail: str
    was_refused: bool = False
    """Whether it runs another program than the job, so that its mini-batch is not to blame."""


@dataclass(frozen=True, slots=True)
class MemberReady:
    """A worker is ready for a mini-batch.

    `holds` is the iteration of the parameters that it already has, or -1 if it has none.
    """

    member: MemberId
    holds: int
    batches_per_epoch: int | None = None
    """Mini-batches in one epoch of the worker's dataset, if known."""
    dataset_length: int | UnsetType | None = UNSET
    """The number of examples in the worker's dataset. None for a stream; UNSET if the worker has no dataset,
    or its version does not report this."""
    is_implied: bool = False
    """Whether the worker's readiness was implied by a finished gradient instead of a READY message. The event
    then says nothing about the dataset."""
    mobility: Mobility | None = None
    """For a sharded stream, whether the worker can take over the data shards of others, or why it cannot.
    None for any other data."""
    stream_changed: bool | None = None
    """Whether the worker's stream begins with other examples than the checkpoint's; None if not compared."""


@dataclass(frozen=True, slots=True)
class Progress:
    """A worker reports on its current step, so that `adaptiveWait` can decide whether to wait for it.

    If `remaining` is None, it has loaded a mini-batch of `size` tensor elements. Otherwise it expects to
    finish in `remaining` seconds.
    """

    member: MemberId
    iteration: int
    ticket: int
    size: int = 0
    remaining: float | None = None


@dataclass(frozen=True, slots=True)
class CatchingUp:
    """A worker is skipping ahead in a streamed dataset to reach its assigned mini-batch.

    It has come to mini-batch `position`, and needs mini-batch `target`.
    """

    member: MemberId
    position: int
    target: int


@dataclass(frozen=True, slots=True)
class StreamStarted:
    """A worker has hashed the first examples of a stream, as the message `StreamStart` describes."""

    member: MemberId
    digests: bytes
    shard: DataShard | None = None
    extent: StartExtent = "growing"
    seeds: bytes = b""


@dataclass(frozen=True, slots=True)
class StreamStateTaken:
    """A worker has sent a `state_dict` of its streamed dataset, or of one data shard of it.

    Mini-batch `first` and all later ones can be read from that state.
    """

    member: MemberId
    first: int
    data: bytes
    is_shard: bool = False
    shard: DataShard | None = None
    """The data shard (part of the stream) that the `state_dict` belongs to, if `is_shard` is set. None then
    means the data shard whose index is the worker's rank."""


@dataclass(frozen=True, slots=True)
class ShardRestored:
    """A worker has loaded the saved state of a data shard, which is one part of a streamed dataset.

    `is_exact` says whether the data shard then continued with the same examples.
    """

    member: MemberId
    shard: DataShard
    is_exact: bool


@dataclass(frozen=True, slots=True)
class ShardRead:
    """A worker has reported how far it has read its data shard, which is its part of a streamed dataset.

    If the gradient of the job's mini-batch `ticket` is applied, the data shard continues at its own
    mini-batch `position`. The report is needed if the aggregator did not say which one to read, or the
    worker could not follow it, as after a script has switched its dataset.
    """

    member: MemberId
    ticket: int
    position: int


@dataclass(frozen=True, slots=True)
class Committed:
    """A worker has finished sending a gradient, and the parameter store has checked it."""

    member: MemberId
    commit: Commit
    whole: bool
    """Whether every chunk of the gradient has arrived."""
    finite: bool
    """Whether the gradient is free of NaN and infinity, according to both its worker and the parameter
    server."""
    wrote_model: bool = False
    """Whether the program has written to buffers or parameters, as BatchNorm does."""


@dataclass(frozen=True, slots=True)
class Prepared:
    """The parameter shards have averaged an update's gradients, but have not run the optimizer step yet.

    This answers the aggregator's `Prepare` request. The update can be applied, unless the failover of a shard
    has left gradients incomplete.
    """

    incomplete: frozenset[MemberId] = frozenset()
    """The workers whose accepted gradient lost a part when a parameter shard failed over. If such a worker
    has sent several gradients, none of them counts."""
    resending: frozenset[MemberId] = frozenset()
    """The workers that have been asked to send again the part of their gradient that was lost with a
    parameter shard."""


@dataclass(frozen=True, slots=True)
class GradientResent:
    """A worker has sent a new shard the part of its gradient that was lost in a failover.

    The gradient is then complete again, unless its iteration has ended meanwhile.
    """

    member: MemberId
    finite: bool = True


@dataclass(frozen=True, slots=True)
class BatchAbandoned:
    """A worker has ended its step without a gradient, as when it was late or could not read its data."""

    member: MemberId
    iteration: int
    ticket: int
    timing: Timing | None = None
    """The time that the worker spent on the abandoned mini-batch, by its own clock; None if unknown."""
    unreadable: str = ""
    """The dataset's error if the mini-batch could not be read, or `SKIPPED_BATCH` if the program's `loss`
    returned None. Empty if the mini-batch was abandoned for another reason."""
    repeat: bool = False
    """Whether the worker asks to be assigned the abandoned mini-batch again."""
    position: int | None = None
    """The position in the shuffled order of the example that could not be read, if the worker knows it."""


@dataclass(frozen=True, slots=True)
class DataExhausted:
    """A worker's data has ended: it has no mini-batch with the index `ticket`, or any later one."""

    member: MemberId
    iteration: int
    ticket: int
    ending: Ending = "data"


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
    """An error message if the evaluation returned usable metrics, but one that `stopWhen` or
    `checkpoint.best` needs is not a number; otherwise None."""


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
class WrongData:
    """A check is sure that the job would train on other data than its program describes."""

    fact: str
    remedy: str


@dataclass(frozen=True, slots=True)
class DataLength:
    """The job has learned its number of mini-batches per epoch, which is None if the data has no length."""

    batches_per_epoch: int | None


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
    | StreamStarted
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
    | WrongData
    | DataLength
    | Tick
)
