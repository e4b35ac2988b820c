"""The messages that a shard exchanges with its aggregator and with workers.

A shard decides nothing: it runs the aggregator's commands in order. A *connection* is a number under which
the aggregator lets one worker attach to all shards. A *serial* is the number of one assignment of a ticket.
Neither is reused by an aggregator.

The model has one *part* per shard. The shard that serves a part to the workers is its *primary*; a *mirror*
runs the same commands, but receives each mean from the primary.
"""

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.msgpack import Decoder

from backupsync.spec.aggregation import WireDtype
from backupsync.wire.messages import (
    Challenge,
    Detail,
    Index,
    Leave,
    Mac,
    Message,
    Nonce,
    ParameterOrder,
    Parameters,
    Refused,
    Short,
    TensorEntry,
)
from backupsync.wire.optimizer_description import OptimizerDescription

TRANSFER_BYTES: Final = 4 * 1024 * 1024
"""The maximum payload, in bytes, of a message between a shard and its aggregator."""

# ---- between a worker and a shard ----------------------------------------------------------------------


class Attach(Message, tag="attach", frozen=True):
    """A worker's first message to a shard, with proof that it holds the job's key.

    The shard accepts it only once for each connection id.
    """

    connection: Index
    nonce: Nonce
    mac: Mac


class Attached(Message, tag="attached", frozen=True):
    """A shard accepts a peer's request to connect (`Attach`), and proves that it holds the job's key too."""

    mac: Mac


class GradientChunk(Message, tag="gradient-chunk", frozen=True):
    """A chunk of a worker's gradient, sent to the shard that holds those parameters.

    The payload has the elements from `offset` on, counted within that shard's portion of the gradient.
    """

    serial: Index
    offset: Index
    total: Index
    """How many elements of this gradient the shard receives in total, over all chunks."""
    pieces: Annotated[tuple[Annotated[int, Meta(ge=1, le=2**62)], ...], Meta(min_length=1)]
    """How many of the payload's elements belong to each tensor, in order."""
    narrowed: tuple[bool, ...] = ()
    """As in `Chunk`."""


class MeanPiece(Message, tag="mean-piece", frozen=True):
    """The next bytes of a mean gradient, sent by a shard to the mirror that replicates its state.

    `number` identifies the mean, and `last` marks its final piece.
    """

    number: Index
    last: bool


# ---- shard to aggregator -------------------------------------------------------------------------------


class ShardHello(Message, tag="shard-hello", frozen=True):
    """A shard's first message to the aggregator, which says who it is and where workers can reach it."""

    job: Short
    index: Index
    attempt: Index
    protocol: int
    endpoint: Short
    """Where workers can reach the shard."""
    nonce: Nonce
    writes_checkpoints: bool = False
    """Whether the shard has access to the job's checkpoints."""
    node: Short | UnsetType = UNSET
    memory_limit: Index | None = None
    """The bytes that the shard's container may use; None without a limit."""


class ShardProof(Message, tag="shard-proof", frozen=True):
    """A shard's answer to the aggregator's challenge, which proves that it holds the job's key."""

    mac: Mac


class StepResult(Struct, frozen=True, forbid_unknown_fields=True):
    """A shard's report that it has applied the optimizer step of this iteration."""

    iteration: Index
    seconds: float
    squared_norm: float | None = None
    """The squared norm of the shard's portion of the mean gradient before clipping; None unless it was
    requested."""


class Report(Message, tag="report", frozen=True):
    """What has happened since the shard's previous report. An empty one is a heartbeat."""

    progress: Index
    """A counter that increases while the shard's main thread runs, so that a hang can be noticed."""
    gradients: tuple[tuple[Index, bool], ...] = ()
    """The gradients of which the shard has now received its whole portion: each one's serial number, and
    whether that portion is finite."""
    steps: tuple[StepResult, ...] = ()
    received_bytes: Index = 0
    sent_bytes: Index = 0
    leaving: bool = False
    """The shard has received SIGTERM."""
    part: Index | UnsetType = UNSET
    """The index of the portion of the model whose gradients and optimizer steps a shard is reporting. A shard
    holds more than one portion if it also keeps copies (mirrors) of other shards' portions."""


class MirrorReport(Message, tag="mirror-report", frozen=True):
    """A shard reports how far it has replicated another shard's portion of the model.

    It has the state and every mean gradient up to number `mean`, or it has failed with `error`.
    """

    part: Index
    connection: Index
    mean: Index = 0
    error: Detail = ""


class Reply(Message, tag="reply", frozen=True):
    """A shard's answer to the aggregator's `Request` with this number. For `Read`, it has a payload."""

    request: Index
    error: Detail = ""
    squared_norm: float = 0.0
    digest: Short = ""
    tensors: tuple[TensorEntry, ...] = ()
    """In the answer to `ListState`, the tensors of the shard's state, each named by the key with which it can
    be read."""
    scalars: dict[str, dict[str, Any]] = {}
    """In the answer to `ListState`, the values of the optimizer's state that are not tensors."""
    groups: dict[str, dict[str, Any]] = {}
    """In the answer to `ListState`, the state that the optimizer keeps in its parameter groups."""


# ---- aggregator to shard: commands, which are sent in batches and have no answer ------------------------


EARLIER: Final = "earlier."
"""The prefix of the tensor keys under which a shard stores an earlier iteration's parameters, so that their
evaluation can be repeated after a resume."""


class SendParameters(Message, tag="send-parameters", frozen=True):
    """Tells a shard to send its parameters to a worker, as soon as that worker has connected.

    `section` selects the trainable ones (`moving`), the frozen ones, or the moving average (`ema`).
    """

    connection: Index
    section: Literal["moving", "frozen", "ema"]
    iteration: Index
    exact: bool = False
    """Whether the shard must send the worker the exact parameters, even if workers normally get a compressed
    copy."""
    written: bool = False
    """Whether the shard sends the worker an earlier iteration's parameters in place of the parameters' moving
    average, so that their evaluation can be repeated after a resume. The aggregator has written them to the
    shard under the key prefix `EARLIER`."""


class Disconnect(Message, tag="disconnect", frozen=True):
    """Tells a shard to forget a worker's connection, but keep the complete gradients that it has sent."""

    connection: Index
    confirm: bool = False
    """Whether the shard sends the worker a `Leave` message before it disconnects. That tells the worker that
    it has received all of the final parameters."""


class Discard(Message, tag="discard", frozen=True):
    """Tells a shard to free a gradient, and to ignore chunks of it that are still on their way."""

    connection: Index | None
    """The connection id of the worker whose gradient the shard must discard; None if that worker has been
    disconnected."""
    serial: Index


class MeanTerm(Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies one accepted gradient that a shard includes in an average, with its weight and scale."""

    serial: Index
    examples: Index
    scale: float
    weight: float | None
    absent: tuple[str, ...] = ()
    """The names of the trainable tensors for which this worker's gradient is None."""
    omitted: tuple[str, ...] = ()
    """Trainable tensors that are not in the gradient's layout, because its worker has not unfrozen them."""


class Average(Message, tag="average", frozen=True):
    """Tells a shard to average these gradients, in this order.

    The next `SquaredNorm` and `Step` use that mean.
    """

    terms: tuple[MeanTerm, ...]
    number: Index | UnsetType = UNSET
    """The sequence number with which a shard forwards this mean gradient to the mirrors that replicate it. It
    is omitted in a job without mirrors."""


class Step(Message, tag="step", frozen=True):
    """Tells a shard to step its optimizer with the mean gradient, and serve the new parameters."""

    iteration: Index
    groups: tuple[dict[str, Any], ...]
    scale: float
    report_norm: bool = False
    report_delay: float = 0.0
    """For how many seconds the shard may hold back its reports of the next iteration's gradients, to send
    them in one message. It sends them earlier once it has as many gradients as this step averaged."""


class TakeSnapshot(Message, tag="take-snapshot", frozen=True):
    """Tells a shard to keep a copy of its parameters that later steps do not change.

    With `averaged`, it copies their moving average instead. It keeps the copy under the id `snapshot` until
    `ReleaseSnapshot`.
    """

    snapshot: Index
    averaged: bool


class ReleaseSnapshot(Message, tag="release-snapshot", frozen=True):
    """Tells a shard to free the copy of the parameters that it has kept since a `TakeSnapshot`."""

    snapshot: Index


Command = SendParameters | Disconnect | Discard | Average | Step | TakeSnapshot | ReleaseSnapshot


class Commands(Message, tag="commands", frozen=True):
    """A batch of commands that a shard runs in order, on each portion of the model that it holds.

    An empty batch tests the connection.
    """

    commands: tuple[Command, ...] = ()


# ---- aggregator to shard: other messages ---------------------------------------------------------------


class ShardWelcome(Message, tag="shard-welcome", frozen=True):
    """The aggregator admits a shard to the job; `mac` proves that it has the job's key too."""

    mac: Mac


class Write(Message, tag="write", frozen=True):
    """Sends a shard the bytes of a tensor from `offset`, as the payload.

    The shard keeps them for the next `Restore`, `ChangeRoles`, `Step` or `SendParameters`.
    """

    tensor: TensorEntry
    """The tensor that the bytes belong to. Its `name` is the key under which the shard stores it."""
    offset: Index


class Ping(Message, tag="ping", frozen=True):
    """Asks a shard for an empty reply, which shows that it has handled all earlier messages."""


class SquaredNorm(Message, tag="squared-norm", frozen=True):
    """Asks a shard for the squared norm of its portion of the mean gradient."""


class ListState(Message, tag="list-state", frozen=True):
    """Asks a shard to list the tensors and scalars of its state.

    That includes the copies of the parameters that it keeps after a `TakeSnapshot`.
    """


class Read(Message, tag="read", frozen=True):
    """Asks a shard for `size` bytes from `offset` of the tensor that it stores under `key`."""

    key: str
    offset: Index
    size: Annotated[int, Meta(ge=0, le=TRANSFER_BYTES)]


class Save(Message, tag="save", frozen=True):
    """Tells a shard to write its state to this checkpoint file, and to answer with the file's SHA-256."""

    file: Short


class Restore(Message, tag="restore", frozen=True):
    """Tells a shard to replace its parameters and optimizer state with those of a checkpoint.

    The tensors were sent before in `Write` messages, and `document` has the rest of the checkpoint's state.
    """

    document: dict[str, Any]
    dtype: WireDtype
    """The job's `wire.dtype`, which depends on the whole model."""
    files: dict[str, str] = {}
    """The hex digests of the program's files. A shard imports no other version for the optimizer."""


class ChangeRoles(Message, tag="change-roles", frozen=True):
    """Tells a shard to convert its state to a new list of tensors, as after unfreezing a parameter.

    The tensors that it did not hold yet were sent before in `Write` messages.
    """

    schema: tuple[TensorEntry, ...]
    groups: dict[str, dict[str, Any]] = {}
    """The state in the optimizer's groups, which a shard that had no tensor of a group may lack."""


class ChangeOptimizer(Message, tag="change-optimizer", frozen=True):
    """Tells a shard to continue with the edited optimizer of a resumed job, and keep its state."""

    optimizer: OptimizerDescription
    files: dict[str, str] = {}
    """As in `Restore`."""


class CopyState(Message, tag="copy-state", frozen=True):
    """Tells a shard to copy its parameters and optimizer state, so a checkpoint can be written later.

    Later steps do not change the copy.
    """


class ReleaseCopy(Message, tag="release-copy", frozen=True):
    """Tells a shard to free the state that it copied for a checkpoint, and to stop writing that file."""


CopyQuestion = ListState | Read | Save


class AskCopy(Message, tag="ask-copy", frozen=True):
    """Asks a shard to list, read or save the state that it copied for a checkpoint, not its live state.

    While the shard saves that copy, it goes on executing later commands.
    """

    question: CopyQuestion


StateQuestion = Ping | SquaredNorm | ListState | Read | Save | Restore | ChangeRoles | ChangeOptimizer
Question = StateQuestion | AskCopy


class Request(Message, tag="request", frozen=True):
    """The aggregator's question to a shard, which answers with a `Reply` of the same `number`."""

    number: Index
    question: Question


class Serve(Message, tag="serve", frozen=True):
    """Tells a shard to serve a portion of the model to the workers, and not only keep a copy of it.

    Peers that connect to it must include `nonce` in the HMAC with which they authenticate.
    """

    nonce: Nonce


class Follow(Message, tag="follow", frozen=True):
    """Tells a shard to become a mirror, which replicates the primary shard at `endpoint`.

    If it has no state for that portion of the model yet, it first receives the primary's.
    """

    connection: Index
    endpoint: Short
    nonce: Nonce
    mean: Index
    """For a shard that begins to mirror another, the sequence number of the last mean gradient that its
    starting state already includes."""


class Replicate(Message, tag="replicate", frozen=True):
    """Tells a shard to forward every later mean gradient to a mirror, which keeps a copy of its state.

    `connection` identifies the mirror.
    """

    connection: Index
    send_state: bool = False
    keeps_training: bool = False
    """Whether training continues while a shard sends its state to the shard that is to keep a copy of it (the
    mirror), so that the state may change meanwhile."""


class Drop(Message, tag="drop", frozen=True):
    """Tells a shard to free one portion of the model at once, and refuse the peers connected to it."""


PartMessage = Serve | Follow | Replicate | Drop | Write | CopyState | ReleaseCopy | Request


class ForPart(Message, tag="for-part", frozen=True):
    """Wraps a message to a shard with the index of the portion of the model that it applies to.

    A shard holds more than one portion if it also keeps copies (mirrors) of other shards' portions.
    """

    part: Index
    message: PartMessage


WorkerToShard = Attach | GradientChunk | ParameterOrder
ShardToWorker = Attached | Parameters | Leave | Refused
ShardToAggregator = ShardHello | ShardProof | Report | MirrorReport | Reply
AggregatorToShard = Challenge | ShardWelcome | Refused | Leave | Commands | ForPart
PrimaryToMirror = Attached | Refused | Write | Restore | MeanPiece

WORKER_TO_SHARD: Final[Decoder[WorkerToShard]] = Decoder(WorkerToShard)
SHARD_TO_WORKER: Final[Decoder[ShardToWorker]] = Decoder(ShardToWorker)
PRIMARY_TO_MIRROR: Final[Decoder[PrimaryToMirror]] = Decoder(PrimaryToMirror)
SHARD_TO_AGGREGATOR: Final[Decoder[ShardToAggregator]] = Decoder(ShardToAggregator)
AGGREGATOR_TO_SHARD: Final[Decoder[AggregatorToShard]] = Decoder(AggregatorToShard)


def snapshot_key(snapshot: int, section: Literal["moving", "frozen"]) -> str:
    """Return the key under which a shard stores the parameters that it copied for a `TakeSnapshot`.

    `snapshot` is the copy's id, and `section` selects the trainable (`moving`) or the frozen parameters.
    """
    return f"snapshot.{snapshot}.{section}"
