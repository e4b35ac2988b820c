"""The messages with which a worker's process reads the chief's key-value store. Since wire version 8.

A reader has its own connection to the workers' socket, and needs only the job's key.
"""

from typing import Final, Literal

from msgspec.msgpack import Decoder

from backupsync.wire.messages import Challenge, Index, Leave, Mac, Message, Nonce, Refused, Short


class ReaderHello(Message, tag="reader-hello", frozen=True):
    """A reader's first message."""

    job: Short
    protocol: int
    nonce: Nonce


class ReaderProof(Message, tag="reader-proof", frozen=True):
    """Answers the challenge with a proof of the job's key."""

    mac: Mac


class GetValue(Message, tag="get-value", frozen=True):
    """Asks for a value. The answer comes at once."""

    key: str


class ReaderWelcome(Message, tag="reader-welcome", frozen=True):
    """The reader is admitted; `mac` proves that the aggregator also has the key."""

    mac: Mac


class Value(Message, tag="value", frozen=True):
    """Answers GET-VALUE (payload: the next part of the value, if it was found)."""

    status: Literal["found", "pending", "missing", "unsupported"]
    """`pending`: the chief may still set it. `missing`: the chief trains, and has not set it. `unsupported`:
    the chief is older than version 8."""
    chief: Index = 0
    """The chief's attempt, unless the value is pending."""
    more: bool = False
    """Another part follows."""
    leave: Leave | None = None
    """The job has ended, so a pending value will not come."""


FromReader = ReaderHello | ReaderProof | GetValue
ToReader = Challenge | ReaderWelcome | Refused | Value

FROM_READER: Final[Decoder[FromReader]] = Decoder(FromReader)
TO_READER: Final[Decoder[ToReader]] = Decoder(ToReader)
