"""The messages with which a worker's process reads the chief's key-value store. Since wire version 8.

A reader has its own connection to the workers' socket, and needs only the job's key.
"""

from typing import Final, Literal

from msgspec.msgpack import Decoder

from backupsync.wire.messages import Challenge, Index, Leave, Mac, Message, Nonce, Refused, Short


class ReaderHello(Message, tag="reader-hello", frozen=True):
    """The first message of a worker's process that connects to read the job's key-value store.

    The aggregator serves that store, and the copy of the script that acts as rank 0 writes to it.
    """

    job: Short
    protocol: int
    nonce: Nonce


class ReaderProof(Message, tag="reader-proof", frozen=True):
    """Answers the aggregator's challenge, for a worker's process that wants to read the key-value store.

    `mac` proves that the process has the job's secret key.
    """

    mac: Mac


class GetValue(Message, tag="get-value", frozen=True):
    """A worker asks the aggregator for a value that the script's rank 0 puts in the job's key-value store.

    The answer comes at once, even if the value has not been set.
    """

    key: str


class ReaderWelcome(Message, tag="reader-welcome", frozen=True):
    """The aggregator lets a worker's process read the job's key-value store.

    `mac` proves that the aggregator has the job's secret key too.
    """

    mac: Mac


class Value(Message, tag="value", frozen=True):
    """The aggregator's answer to `GetValue`, a worker's request for a value in the job's key-value store.

    If the value was found, the payload is its next part.
    """

    status: Literal["found", "pending", "missing", "unsupported"]
    """Whether the job's key-value store has the requested value. Only the chief, the copy of the script that
    acts as rank 0, sets values. `pending`: it may still set this one. `missing`: it is already training, and
    has not set it. `unsupported`: it is older than wire version 8."""
    chief: Index = 0
    """Which chief's key-value store has answered: 1 for the job's first, and higher for each replacement. The
    chief is the copy of the script that acts as rank 0 and fills the store. The number has no meaning while
    the value is pending."""
    more: bool = False
    """Whether another part of the value follows."""
    leave: Leave | None = None
    """Set if the job has ended, with the reason, so that the worker stops waiting for the value that it has
    requested."""


FromReader = ReaderHello | ReaderProof | GetValue
ToReader = Challenge | ReaderWelcome | Refused | Value

FROM_READER: Final[Decoder[FromReader]] = Decoder(FromReader)
TO_READER: Final[Decoder[ToReader]] = Decoder(ToReader)
