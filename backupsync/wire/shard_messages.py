"""The messages that a shard exchanges with its aggregator and with workers. Since wire version 6.

A shard decides nothing: it runs the aggregator's commands in order. A *connection* is a number under which
the aggregator lets one worker attach to all shards. A *serial* is the number of one assignment of a ticket.
Neither is reused by an aggregator.

The model has one *part* per shard. The shard that serves a part to the workers is its *primary*; a *mirror*
runs the same commands, but receives each mean from the primary.
"""

from typing import Annotated, Any, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.msgpack import Decoder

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

TRANSFER_BYTES: Final = 4 * 1024 * 1024
"""Maximum payload of a message between a shard and its aggregator."""
MEAN_KEY: Final = "mean"
"""With a chief, the key under which the shard's part of the flat mean is read."""

# ---- between a worker and a shard ----------------------------------------------------------------------


class Attach(Message, tag="attach", frozen=True):
    """A worker's first message. It proves the job's key, and is accepted once per connection."""

    connection: Index
    nonce: Nonce
    mac: Mac


class Attached(Message, tag="attached", frozen=True):
    """The shard proves that it also has the key."""

    mac: Mac


class GradientChunk(Message, tag="gradient-chunk", frozen=True):
    """Part of a gradient (payload: elements from `offset` of the shard's flat gradient)."""

    serial: Index
    offset: Index
    total: Index
    """Elements in the shard's whole part of this gradient."""
    pieces: Annotated[tuple[Annotated[int, Meta(ge=1, le=2**62)], ...], Meta(min_length=1)]
    """Elements of each tensor in the payload."""


class MeanPiece(Message, tag="mean-piece", frozen=True):
    """To a mirror, the next bytes of the flat mean that has this number."""

    number: Index
    last: bool


# ---- shard to aggregator -------------------------------------------------------------------------------


class ShardHello(Message, tag="shard-hello", frozen=True):
    """A shard's first message."""

    job: Short
    index: Index
    attempt: Index
    protocol: int
    endpoint: Short
    """Where workers can reach the shard."""
    nonce: Nonce
    writes_checkpoints: bool = False
    """It has access to the job's checkpoints."""
    node: Short | UnsetType = UNSET


class ShardProof(Message, tag="shard-proof", frozen=True):
    """Answers the challenge with a proof of the job's key."""

    mac: Mac


class StepResult(Struct, frozen=True, forbid_unknown_fields=True):
    """A shard has applied the update of this iteration."""

    iteration: Index
    seconds: float
    squared_norm: float | None = None
    """Of its part of the mean before clipping, if that was requested."""


class Report(Message, tag="report", frozen=True):
    """What has happened since the shard's previous report. An empty one is a heartbeat."""

    progress: Index
    """Increases while the shard's main thread runs."""
    gradients: tuple[tuple[Index, bool], ...] = ()
    """The serial of each gradient whose part is now complete, and whether that part is finite."""
    steps: tuple[StepResult, ...] = ()
    received_bytes: Index = 0
    sent_bytes: Index = 0
    leaving: bool = False
    """The shard has received SIGTERM."""
    part: Index | UnsetType = UNSET
    """The part that `gradients` and `steps` belong to."""


class MirrorReport(Message, tag="mirror-report", frozen=True):
    """A mirror has the state and every mean up to this number, or it has failed with `error`."""

    part: Index
    connection: Index
    mean: Index = 0
    error: Detail = ""


class Reply(Message, tag="reply", frozen=True):
    """The answer to a request. It has a payload if the request was `Read`."""

    request: Index
    error: Detail = ""
    squared_norm: float = 0.0
    digest: Short = ""
    tensors: tuple[TensorEntry, ...] = ()
    """The tensors that can be read, named by their keys."""
    scalars: dict[str, dict[str, Any]] = {}
    """The optimizer state that is not tensors."""


# ---- aggregator to shard: commands, which are sent in batches and have no answer ------------------------


EARLIER: Final = "earlier."
"""The key prefix of the parameters of an earlier iteration, whose evaluation is repeated after a resume."""


class SendParameters(Message, tag="send-parameters", frozen=True):
    """Send a section to a worker, or queue it until the worker has attached."""

    connection: Index
    section: Literal["moving", "frozen", "ema"]
    iteration: Index
    exact: bool = False
    """Send the parameters themselves, even if workers have a compressed copy."""
    written: bool | UnsetType = UNSET
    """In place of the section `ema`, send the tensors that were written under the prefix `EARLIER`. Since
    version 12."""


class Disconnect(Message, tag="disconnect", frozen=True):
    """Forget a connection; its complete gradients stay."""

    connection: Index
    confirm: bool = False
    """First send LEAVE, which tells the worker that the final parameters are complete."""


class Discard(Message, tag="discard", frozen=True):
    """Free a gradient, and ignore chunks of it that are still on their way."""

    connection: Index | None
    """None if it has been disconnected."""
    serial: Index


class MeanTerm(Struct, frozen=True, forbid_unknown_fields=True):
    """One accepted gradient of a mean."""

    serial: Index
    examples: Index
    scale: float
    weight: float | None
    absent: tuple[str, ...] = ()
    """Trainable tensors whose gradient is None."""
    omitted: tuple[str, ...] = ()
    """Trainable tensors that are not in the gradient's layout, because its worker has not unfrozen them."""


class Average(Message, tag="average", frozen=True):
    """Make the mean of these gradients, in this order, the one that `SquaredNorm` and `Step` use."""

    terms: tuple[MeanTerm, ...]
    number: Index | UnsetType = UNSET
    """In a job with mirrors, the number under which the primary sends them the mean."""


class Step(Message, tag="step", frozen=True):
    """Step the optimizer with the mean, and publish the parameters."""

    iteration: Index
    groups: tuple[dict[str, float | tuple[float, ...]], ...]
    scale: float
    report_norm: bool = False
    report_delay: float = 0.0
    """Seconds for which the next iteration's gradients may wait to be reported together, until the shard has
    as many as this step has averaged."""


class TakeSnapshot(Message, tag="take-snapshot", frozen=True):
    """Keep the current parameters, or their moving average, until they are released."""

    snapshot: Index
    averaged: bool


class ReleaseSnapshot(Message, tag="release-snapshot", frozen=True):
    """Free a snapshot."""

    snapshot: Index


class PublishParameters(Message, tag="publish-parameters", frozen=True):
    """With a chief, serve the written parameters from now on."""


Command = (
    PublishParameters
    | SendParameters
    | Disconnect
    | Discard
    | Average
    | Step
    | TakeSnapshot
    | ReleaseSnapshot
)


class Commands(Message, tag="commands", frozen=True):
    """Commands that every part runs in order. An empty batch tests the connection."""

    commands: tuple[Command, ...] = ()


# ---- aggregator to shard: other messages ---------------------------------------------------------------


class ShardWelcome(Message, tag="shard-welcome", frozen=True):
    """The shard is admitted; `mac` proves that the aggregator also has the key."""

    mac: Mac


class Write(Message, tag="write", frozen=True):
    """Part of a tensor for the next `Restore`, `ChangeRoles`, `Step` or `SendParameters`.

    The payload holds its bytes from `offset`.
    """

    tensor: TensorEntry
    """Named by its key."""
    offset: Index


class Allocate(Message, tag="allocate", frozen=True):
    """With a chief, hold this part of the model, both of whose sections will be written."""

    schema: tuple[TensorEntry, ...]


class WriteParameters(Message, tag="write-parameters", frozen=True):
    """With a chief, part of the next parameters (payload: these (offset, size) ranges, joined)."""

    section: Literal["moving", "frozen"]
    ranges: tuple[tuple[Index, Index], ...]


class ComputeMean(Message, tag="compute-mean", frozen=True):
    """With a chief, compute the mean of these gradients for `Read`."""

    iteration: Index
    terms: tuple[MeanTerm, ...]
    schema: tuple[TensorEntry, ...] | None = None
    """The mean's layout, if a worker has changed the roles of tensors."""


class Ping(Message, tag="ping", frozen=True):
    """Asks for an empty reply, which shows that all earlier messages were handled."""


class SquaredNorm(Message, tag="squared-norm", frozen=True):
    """Asks for the squared norm of the shard's part of the mean."""


class ListState(Message, tag="list-state", frozen=True):
    """Asks for the tensors and scalars of the shard's state, including its snapshots."""


class Read(Message, tag="read", frozen=True):
    """Asks for bytes of a tensor."""

    key: str
    offset: Index
    size: Annotated[int, Meta(ge=0, le=TRANSFER_BYTES)]


class Save(Message, tag="save", frozen=True):
    """Write the shard's state to this file of the job's checkpoints, and answer with its SHA-256."""

    file: Short


class Restore(Message, tag="restore", frozen=True):
    """Replace the shard's state by the written tensors and this checkpoint document for its part."""

    document: dict[str, Any]


class ChangeRoles(Message, tag="change-roles", frozen=True):
    """Convert the shard's state to this schema; tensors that it lacks have been written."""

    schema: tuple[TensorEntry, ...]


Question = Ping | SquaredNorm | ListState | Read | Save | Restore | ChangeRoles


class Request(Message, tag="request", frozen=True):
    """A question that the shard answers with a `Reply` of the same number."""

    number: Index
    question: Question


class Serve(Message, tag="serve", frozen=True):
    """Become the part's primary. The proofs of those who attach include this nonce."""

    nonce: Nonce


class Follow(Message, tag="follow", frozen=True):
    """Become a mirror of the primary at this endpoint. An empty part first receives the state."""

    connection: Index
    endpoint: Short
    nonce: Nonce
    mean: Index
    """The number of the last mean that the state includes."""


class Replicate(Message, tag="replicate", frozen=True):
    """Send every later mean to the mirror on this connection."""

    connection: Index
    send_state: bool = False
    keeps_training: bool = False
    """The state may change while it is being sent."""


class Drop(Message, tag="drop", frozen=True):
    """Free the part at once, and refuse those who are attached to it."""


PartMessage = (
    Serve
    | Follow
    | Replicate
    | Drop
    | Write
    | Allocate
    | WriteParameters
    | PublishParameters
    | ComputeMean
    | Request
)


class ForPart(Message, tag="for-part", frozen=True):
    """A message for one of the shard's parts."""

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
    """Return the key under which a section of a snapshot is read and written."""
    return f"snapshot.{snapshot}.{section}"
