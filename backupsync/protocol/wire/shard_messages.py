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

from backupsync.protocol.wire.messages import (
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
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.spec.aggregation import WireDtype

TRANSFER_BYTES: Final = 4 * 1024 * 1024
"""The maximum payload, in bytes, of a message between a shard and its aggregator."""

# ---- between a worker and a shard ----------------------------------------------------------------------


class Attach(Message, tag="attach", frozen=True):
    """A worker's first message to a shard, with proof of the job's key. Each connection id works once."""

    connection: Index
    nonce: Nonce
    mac: Mac


class Attached(Message, tag="attached", frozen=True):
    """A shard accepts a peer's request to connect (`Attach`), and proves that it holds the job's key too."""

    mac: Mac


class GradientChunk(Message, tag="gradient-chunk", frozen=True):
    """A chunk of a worker's gradient, with the elements from `offset` of the receiving shard's part."""

    serial: Index
    offset: Index
    total: Index
    """How many elements of this gradient the shard receives in total, over all chunks."""
    pieces: Annotated[tuple[Annotated[int, Meta(ge=1, le=2**62)], ...], Meta(min_length=1)]
    """How many of the payload's elements belong to each tensor, in order."""
    narrowed: tuple[bool, ...] = ()
    """As in `Chunk`."""


class MeanPiece(Message, tag="mean-piece", frozen=True):
    """The next bytes of the mean gradient `number`, from a primary to its mirror."""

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
    """The squared norm of the part's mean gradient before clipping, if it was requested."""


class Report(Message, tag="report", frozen=True):
    """What has happened since the shard's previous report. An empty one is a heartbeat."""

    progress: Index
    """A counter that increases while the shard's main thread runs, so that a hang can be noticed."""
    gradients: tuple[tuple[Index, bool], ...] = ()
    """The serial of each gradient whose part has now arrived in full, and whether that is finite."""
    steps: tuple[StepResult, ...] = ()
    received_bytes: Index = 0
    sent_bytes: Index = 0
    leaving: bool = False
    """The shard has received SIGTERM."""
    part: Index | UnsetType = UNSET
    """The part that the report is about, since a shard with mirrors holds several."""


class MirrorReport(Message, tag="mirror-report", frozen=True):
    """A mirror has the state and every mean gradient up to number `mean`, or has failed with `error`."""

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
    """In the answer to `ListState`, the state's tensors, named by the keys with which they can be read."""
    scalars: dict[str, dict[str, Any]] = {}
    """In the answer to `ListState`, the values of the optimizer's state that are not tensors."""
    groups: dict[str, dict[str, Any]] = {}
    """In the answer to `ListState`, the state that the optimizer keeps in its parameter groups."""


# ---- aggregator to shard: commands, which are sent in batches and have no answer ------------------------


EARLIER: Final = "earlier."
"""The key prefix of an earlier iteration's parameters, whose evaluation is repeated after a resume."""


class SendParameters(Message, tag="send-parameters", frozen=True):
    """Tells a shard to send `section` to a worker, as soon as that has connected."""

    connection: Index
    section: Literal["moving", "frozen", "ema"]
    iteration: Index
    exact: bool = False
    """Whether to send the exact parameters, even if workers normally get a compressed copy."""
    written: bool = False
    """Whether to send the parameters under `EARLIER` in place of the moving average."""


class Disconnect(Message, tag="disconnect", frozen=True):
    """Tells a shard to forget a worker's connection, but keep the complete gradients that it has sent."""

    connection: Index
    confirm: bool = False
    """Whether to send a `Leave` first, which tells the worker that it has all final parameters."""


class Discard(Message, tag="discard", frozen=True):
    """Tells a shard to free a gradient, and to ignore chunks of it that are still on their way."""

    connection: Index | None
    """None if the gradient's worker has been disconnected."""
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
    """Tells a shard to average these gradients in this order, for the next `SquaredNorm` and `Step`."""

    terms: tuple[MeanTerm, ...]
    number: Index | UnsetType = UNSET
    """In a job with mirrors, the number under which the mean is forwarded to them."""


class Step(Message, tag="step", frozen=True):
    """Tells a shard to step its optimizer with the mean gradient, and serve the new parameters."""

    iteration: Index
    groups: tuple[dict[str, Any], ...]
    scale: float
    report_norm: bool = False
    report_delay: float = 0.0
    """How long the shard may gather the next iteration's reports, until it has as many as this step had."""


class TakeSnapshot(Message, tag="take-snapshot", frozen=True):
    """Tells a shard to keep a copy of its parameters, or of their average, until `ReleaseSnapshot`."""

    snapshot: Index
    averaged: bool


class ReleaseSnapshot(Message, tag="release-snapshot", frozen=True):
    """Tells a shard to free the copy of the parameters that it has kept since a `TakeSnapshot`."""

    snapshot: Index


Command = SendParameters | Disconnect | Discard | Average | Step | TakeSnapshot | ReleaseSnapshot


class Commands(Message, tag="commands", frozen=True):
    """Commands that a shard runs in order, on each of its parts. An empty batch tests the connection."""

    commands: tuple[Command, ...] = ()


# ---- aggregator to shard: other messages ---------------------------------------------------------------


class ShardWelcome(Message, tag="shard-welcome", frozen=True):
    """The aggregator admits a shard to the job; `mac` proves that it has the job's key too."""

    mac: Mac


class Write(Message, tag="write", frozen=True):
    """A tensor's bytes from `offset`, for the next `Restore`, `ChangeRoles`, `Step` or `SendParameters`."""

    tensor: TensorEntry
    """The tensor that the bytes belong to. Its `name` is the key under which the shard stores it."""
    offset: Index


class Ping(Message, tag="ping", frozen=True):
    """Asks a shard for an empty reply, which shows that it has handled all earlier messages."""


class SquaredNorm(Message, tag="squared-norm", frozen=True):
    """Asks a shard for the squared norm of its part of the mean gradient."""


class ListState(Message, tag="list-state", frozen=True):
    """Asks a shard to list the tensors and scalars of its state, including its snapshots."""


class Read(Message, tag="read", frozen=True):
    """Asks a shard for `size` bytes from `offset` of the tensor that it stores under `key`."""

    key: str
    offset: Index
    size: Annotated[int, Meta(ge=0, le=TRANSFER_BYTES)]


class Save(Message, tag="save", frozen=True):
    """Tells a shard to write its state to this checkpoint file, and to answer with the file's SHA-256."""

    file: Short


class Restore(Message, tag="restore", frozen=True):
    """Tells a shard to load a checkpoint, from the tensors of earlier `Write` messages and `document`."""

    document: dict[str, Any]
    dtype: WireDtype
    """The job's `wire.dtype`, which depends on the whole model."""
    files: dict[str, str] = {}
    """The hex digests of the program's files. A shard imports no other version for the optimizer."""


class ChangeRoles(Message, tag="change-roles", frozen=True):
    """Tells a shard to convert its state to a new schema, whose new tensors came in `Write` messages."""

    schema: tuple[TensorEntry, ...]
    groups: dict[str, dict[str, Any]] = {}
    """The state in the optimizer's groups, which a shard that had no tensor of a group may lack."""


class ChangeOptimizer(Message, tag="change-optimizer", frozen=True):
    """Tells a shard to continue with the edited optimizer of a resumed job, and keep its state."""

    optimizer: OptimizerDescription
    files: dict[str, str] = {}
    """As in `Restore`."""


class CopyState(Message, tag="copy-state", frozen=True):
    """Tells a shard to copy its parameters and optimizer state, so a checkpoint can be written later."""


class ReleaseCopy(Message, tag="release-copy", frozen=True):
    """Tells a shard to free the state that it copied for a checkpoint, and to stop writing that file."""


CopyQuestion = ListState | Read | Save


class AskCopy(Message, tag="ask-copy", frozen=True):
    """Asks a shard to list, read or save the copy of `CopyState`, while it executes later commands."""

    question: CopyQuestion


StateQuestion = Ping | SquaredNorm | ListState | Read | Save | Restore | ChangeRoles | ChangeOptimizer
Question = StateQuestion | AskCopy


class Request(Message, tag="request", frozen=True):
    """The aggregator's question to a shard, which answers with a `Reply` of the same `number`."""

    number: Index
    question: Question


class Serve(Message, tag="serve", frozen=True):
    """Tells a shard to become a part's primary. Peers must include `nonce` in their HMAC."""

    nonce: Nonce


class Follow(Message, tag="follow", frozen=True):
    """Tells a shard to mirror the primary at `endpoint`, whose state it first receives if it has none."""

    connection: Index
    endpoint: Short
    nonce: Nonce
    mean: Index
    """The number of the last mean gradient that its starting state already includes."""


class Replicate(Message, tag="replicate", frozen=True):
    """Tells a primary to forward every later mean gradient to the mirror `connection`."""

    connection: Index
    send_state: bool = False
    keeps_training: bool = False
    """Whether training continues, and may change the state, while that is sent to the mirror."""


class Drop(Message, tag="drop", frozen=True):
    """Tells a shard to free one part at once, and refuse the peers connected to it."""


PartMessage = Serve | Follow | Replicate | Drop | Write | CopyState | ReleaseCopy | Request


class ForPart(Message, tag="for-part", frozen=True):
    """Wraps a message with the index of the part that it applies to, since a mirror holds several."""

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
    """Return the key under which a shard stores `section` of a `TakeSnapshot`."""
    return f"snapshot.{snapshot}.{section}"
