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
"""The version in which these messages last changed."""
SUPPORTED_CHIEF_PROTOCOLS: Final = (6, CHIEF_PROTOCOL)
CHUNK_BYTES: Final = 2 * 1024 * 1024
"""Maximum payload of a message."""

Metrics = Annotated[dict[Short, float], Meta(max_length=64)]


class DataPosition(Struct, frozen=True, forbid_unknown_fields=True):
    """How far a job has read its data. The chief keeps it for the next aggregator."""

    examples: Index
    next_ticket: Index
    returned: tuple[Index, ...] = ()
    """Unfinished tickets, which are assigned first."""
    estimated: bool = False
    """The chief has just started, and has computed the position from its step."""


# ---- chief to aggregator -------------------------------------------------------------------------------


class ChiefHello(Message, tag="chief-hello", frozen=True):
    """A chief's first message."""

    job: Short
    attempt: Index
    protocol: int
    nonce: Nonce


class ChiefProof(Message, tag="chief-proof", frozen=True):
    """Answers the challenge with a proof of the job's key."""

    mac: Mac


class Model(Message, tag="model", frozen=True):
    """Both sections of this model follow: on a new connection, after a change of roles, or on request."""

    schema: Annotated[tuple[TensorEntry, ...], Meta(max_length=100_000)]
    iteration: Index
    position: DataPosition
    maps: bool
    """The chief can map the aggregator's memory."""
    local_digest: Digest | UnsetType = UNSET
    """The digest of the frozen parameters that are not in `schema`, to compare with the workers'."""


class ParameterChunk(Message, tag="parameter-chunk", frozen=True):
    """Part of the next parameters (payload: bytes of `section` from `offset`)."""

    section: Literal["moving", "frozen"]
    offset: Index


class Publish(Message, tag="publish", frozen=True):
    """The parameters of this iteration are complete, as chunks or in the memory that `Mean` named."""

    iteration: Index
    frozen_digest: bytes
    """SHA-256 of the frozen section."""
    learning_rate: float | None = None
    batches_per_epoch: Index | None = None
    """Tickets in one pass over the chief's dataset."""
    keeps_mean: bool = False
    """The script still references the previous mean, so its shared memory must not be reused."""
    state: dict[str, bytes] | UnsetType = UNSET
    """Small values that every ticket of this iteration carries. Since version 8."""
    restart_at: Index | UnsetType | None = UNSET
    """The first ticket of the pass over the data that this iteration begins; None within a pass. Since
    version 8."""


class SetValue(Message, tag="set-value", frozen=True):
    """Sets a value in the key-value store (payload: its next part). Since version 8."""

    key: str
    more: bool = False
    """Another part follows."""


class DeleteValue(Message, tag="delete-value", frozen=True):
    """Deletes a value from the key-value store. Since version 8."""

    key: str


class ChiefReport(Message, tag="chief-report", frozen=True):
    """Values for the job's status. None means unchanged."""

    iteration: Index
    total_steps: Index | None = None
    checkpoint: Index | None = None
    evaluation: Metrics | None = None
    metrics: Metrics | None = None


class ChiefFinished(Message, tag="chief-finished", frozen=True):
    """The script has ended without an error. The answer is LEAVE."""

    iteration: Index | None
    """None if this chief took no step."""
    position: DataPosition | None


# ---- aggregator to chief -------------------------------------------------------------------------------


class ChiefWelcome(Message, tag="chief-welcome", frozen=True):
    """The chief is admitted; `mac` proves that the aggregator also has the key."""

    mac: Mac
    probe: Region | None = None
    """Memory with which the chief can test whether it may map the aggregator's."""


class MeanChunk(Message, tag="mean-chunk", frozen=True):
    """Part of the next mean (payload: the bytes of these (offset, size) ranges, joined)."""

    of: Literal["gradient", "buffers"]
    """The gradient is laid out as `Schema.gradient`, in float32 or float64. The buffers are laid out as
    `Schema.buffer_section`, with NaN for the elements of parameters that no worker wrote."""
    ranges: tuple[tuple[Index, Index], ...]


class Mean(Message, tag="mean", frozen=True):
    """The mean of an iteration's accepted gradients is complete."""

    iteration: Index
    loss: float
    examples: Index
    position: DataPosition
    absent: tuple[Index, ...] = ()
    """Positions of the trainable tensors that have no gradient."""
    logged: dict[str, float] = {}
    """The mean of the values that the workers passed to `log()`."""
    outputs: tuple[tuple[bytes, float], ...] = ()
    """The encoded output and the weight of each micro-batch."""
    schema: tuple[TensorEntry, ...] | None = None
    """The mean's layout, if a worker has changed the roles of tensors."""
    send_model: bool = False
    """The next parameters must begin with `Model`."""
    gradient: Region | None = None
    """Shared memory that holds the gradient, in place of chunks."""
    parameters: Region | None = None
    """Shared memory for the next `moving` section, in place of chunks."""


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
