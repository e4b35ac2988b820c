"""The messages between a chief and its aggregator, on the workers' socket. Since wire version 6.

The two take turns: the chief publishes the parameters of an iteration, and the aggregator answers with the
mean of the first N gradients.
"""

from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.msgpack import Decoder

from backupsync.wire.messages import (
    Challenge,
    Digest,
    Heartbeat,
    Index,
    Leave,
    Mac,
    Message,
    Nonce,
    Refused,
    Region,
    Short,
    TensorEntry,
)

CHIEF_PROTOCOL: Final = 8
"""The wire protocol version that the chief, the process that runs the script's optimizer, uses with the
aggregator. It is the version in which their messages last changed."""
SUPPORTED_CHIEF_PROTOCOLS: Final = (6, CHIEF_PROTOCOL)
CHUNK_BYTES: Final = 2 * 1024 * 1024
"""The most payload bytes in one message between the aggregator and the process that runs the script's
optimizer."""

Metrics = Annotated[dict[Short, float], Meta(max_length=64)]


class DataPosition(Struct, frozen=True, forbid_unknown_fields=True):
    """How far a job has read its training data.

    The chief, which runs the script's optimizer, keeps it so that a new aggregator can continue from there.
    """

    examples: Index
    next_ticket: Index
    returned: tuple[Index, ...] = ()
    """The indices of mini-batches that were handed out but not trained on. They are assigned again first."""
    estimated: bool = False
    """Whether this position in the training data is only an estimate from the script's step count. The
    process that runs the script's optimizer sends one until the aggregator has told it the exact position."""


# ---- chief to aggregator -------------------------------------------------------------------------------


class ChiefHello(Message, tag="chief-hello", frozen=True):
    """The first message to the aggregator from the chief, the process that runs the script's optimizer."""

    job: Short
    attempt: Index
    protocol: int
    nonce: Nonce


class ChiefProof(Message, tag="chief-proof", frozen=True):
    """The answer to the aggregator's challenge from the chief, the process that runs the script's optimizer.

    It proves that the chief holds the job's key.
    """

    mac: Mac


class Model(Message, tag="model", frozen=True):
    """Lists the model's tensors for the aggregator, before all of them are sent, even the frozen ones.

    The chief, which runs the script's optimizer, sends it when it connects, after a tensor's role has changed
    (as by unfreezing), or on request.
    """

    schema: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)]
    iteration: Index
    position: DataPosition
    maps: bool
    """Whether the sender, the process that runs the script's optimizer, can map the aggregator's shared
    memory. Tensors then need not go over the socket."""
    local_digest: Digest | UnsetType = UNSET
    """The hash of the frozen parameters that each process loads itself, and that are not in `schema`. It is
    compared with the workers' hashes."""


class ParameterChunk(Message, tag="parameter-chunk", frozen=True):
    """A piece of the new parameters, for the aggregator from the process that runs the script's optimizer.

    The payload is the bytes from `offset` on of the flat array that `section` names: `moving` for the
    trainable parameters and buffers, or `frozen`.
    """

    section: Literal["moving", "frozen"]
    offset: Index


class Publish(Message, tag="publish", frozen=True):
    """Tells the aggregator that the chief, which runs the optimizer, has delivered an iteration's parameters.

    They were all sent as chunks, or written to the shared memory that the `Mean` message named.
    """

    iteration: Index
    frozen_digest: bytes
    """SHA-256 of the model's frozen tensors, in their flat layout on the wire."""
    learning_rate: float | None = None
    batches_per_epoch: Index | None = None
    """The number of mini-batches in one pass over the script's dataset."""
    keeps_mean: bool = False
    """Whether the script that runs the optimizer still references the previous mean gradient, so that the
    aggregator must not reuse that gradient's shared memory."""
    state: dict[str, bytes] | UnsetType = UNSET
    """Small values from the process that runs the script's optimizer, which the aggregator passes to the
    workers with every mini-batch of this iteration. Since protocol version 8."""
    restart_at: Index | UnsetType | None = UNSET
    """If this iteration begins a new pass over the data, the index of that pass's first mini-batch; None
    otherwise. It is UNSET before protocol version 8."""


class SetValue(Message, tag="set-value", frozen=True):
    """Sets a value in the key-value store through which the chief shares data with the workers.

    The chief is the copy of the script that runs its optimizer. The payload is the value, or its next part.
    Since protocol version 8.
    """

    key: str
    more: bool = False
    """Whether another message follows with the next part of the value for this key."""


class DeleteValue(Message, tag="delete-value", frozen=True):
    """Deletes a value from the key-value store that the workers read. Since protocol version 8.

    The process that runs the script's optimizer sends it to the aggregator.
    """

    key: str


class ChiefReport(Message, tag="chief-report", frozen=True):
    """The progress and metrics of the script that runs the optimizer, sent to the aggregator for the status.

    A field that is None has not changed since the last report.
    """

    iteration: Index
    total_steps: Index | None = None
    checkpoint: Index | None = None
    evaluation: Metrics | None = None
    metrics: Metrics | None = None


class ChiefFinished(Message, tag="chief-finished", frozen=True):
    """Tells the aggregator that the script has ended without an error in the process that runs its optimizer.

    The aggregator answers with `Leave`.
    """

    iteration: Index | None
    """The iteration that the script had reached when it ended; None if the sending process took no step."""
    position: DataPosition | None


# ---- aggregator to chief -------------------------------------------------------------------------------


class ChiefWelcome(Message, tag="chief-welcome", frozen=True):
    """The aggregator admits the chief, the process that runs the script's optimizer, to the job.

    `mac` proves that the aggregator has the job's key too.
    """

    mac: Mac
    probe: Region | None = None
    """A small piece of the aggregator's shared memory, with which the receiver (the process that runs the
    script's optimizer) tests whether it can map such memory; None if none is offered."""


class MeanChunk(Message, tag="mean-chunk", frozen=True):
    """A piece of an iteration's mean gradient or buffers, for the process that runs the script's optimizer.

    The aggregator sends it. The payload is the bytes of the (offset, size) `ranges`, joined.
    """

    of: Literal["gradient", "buffers"]
    """Which flat array the bytes belong to. The gradient is laid out as `Schema.gradient`, in float32 or
    float64. The buffers are laid out as `Schema.buffer_section`, which also has the parameters that the
    user's code writes to; their elements that no worker wrote are NaN."""
    ranges: tuple[tuple[Index, Index], ...]


class Mean(Message, tag="mean", frozen=True):
    """Tells the chief that the aggregator has delivered an iteration's whole mean gradient.

    The chief is the copy of the script that runs its optimizer. It then steps, and sends new parameters.
    """

    iteration: Index
    loss: float
    examples: Index
    position: DataPosition
    absent: tuple[Index, ...] = ()
    """The indices, among the model's trainable tensors, of those whose gradient was None on every worker in
    the mean."""
    logged: dict[str, float] = {}
    """The mean of the values that the workers passed to `log()`."""
    outputs: tuple[tuple[bytes, float], ...] = ()
    """For each micro-batch in the mean gradient, the encoded output of the script's training step, and the
    micro-batch's weight in the average."""
    schema: tuple[TensorEntry, ...] | None = None
    """The model's tensors as the mean gradient is laid out, if a worker has changed their roles, as by
    unfreezing a parameter; None otherwise."""
    send_model: bool = False
    """Whether the receiver, which runs the script's optimizer, must list its model's tensors in a `Model`
    message before it sends the next parameters."""
    gradient: Region | None = None
    """The shared memory that holds the mean gradient; None if it was sent in chunks."""
    parameters: Region | None = None
    """The shared memory to which the receiver writes the trainable parameters and buffers after its optimizer
    step; None if it must send them in chunks."""


FromChief = (
    ChiefHello
    | ChiefProof
    | Model
    | ParameterChunk
    | Publish
    | SetValue
    | DeleteValue
    | ChiefReport
    | ChiefFinished
    | Heartbeat
)
ToChief = Challenge | ChiefWelcome | Refused | Leave | MeanChunk | Mean

FROM_CHIEF: Final[Decoder[FromChief]] = Decoder(FromChief)
TO_CHIEF: Final[Decoder[ToChief]] = Decoder(ToChief)
