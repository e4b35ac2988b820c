"""Encodes messages as ZeroMQ frames, and decodes them with size limits.

Frame 0 is `b"BSYN"`, one byte with the framing version, and the msgpack header. The optional frame 1 is the
payload. The protocol version, which HELLO carries, is independent of the framing version.
"""

from collections.abc import Sequence
from mmap import mmap
from typing import Final, TypeVar

import msgspec

from backupsync.protocol.wire.messages import FromAggregator, FromWorker, Message, RefusalCode

Buffer = bytes | bytearray | memoryview | mmap

MAGIC: Final = b"BSYN"
FRAMING: Final = 2
MAX_HEADER_BYTES: Final = 16 * 1024 * 1024
"""The limit for all but a message's payload. It fits a `Proof`, which lists every tensor of the model."""
_ENVELOPE_BYTES: Final = 1024
"""The bytes that are added to the size limit of a ZeroMQ frame, for the overhead of encryption."""

_PREFIX: Final = MAGIC + bytes([FRAMING])
_encoder = msgspec.msgpack.Encoder()
_from_worker = msgspec.msgpack.Decoder(FromWorker)
FROM_AGGREGATOR: Final[msgspec.msgpack.Decoder[FromAggregator]] = msgspec.msgpack.Decoder(FromAggregator)
M = TypeVar("M")


class Rejected(Exception):  # noqa: N818 -- the protocol's own word
    """A peer's request was rejected; `code` and `detail` are sent back to it."""

    def __init__(self, code: RefusalCode, detail: str) -> None:
        self.code = code
        self.detail = detail
        self.peer: str | None = None
        super().__init__(f"{code}: {detail}")


class FrameError(Rejected):
    """The frames are not a valid message."""


def largest_message(payload_bytes: int, header_bytes: int = MAX_HEADER_BYTES) -> int:
    """Return the frame size in bytes above which libzmq should drop the peer's connection."""
    return max(header_bytes, payload_bytes) + _ENVELOPE_BYTES


def encode(message: Message, payload: Buffer | None = None) -> list[Buffer]:
    """Return the ZeroMQ frames of `message` and of `payload`, which is not copied."""
    header = _PREFIX + _encoder.encode(message)
    return [header] if payload is None else [header, payload]


def decode_from_worker(frames: Sequence[Buffer], max_payload: int) -> tuple[FromWorker, Buffer | None]:
    """Decode a worker's frames; see `decode`."""
    return decode(frames, max_payload, _from_worker)


def decode(
    frames: Sequence[Buffer], max_payload: int, decoder: msgspec.msgpack.Decoder[M]
) -> tuple[M, Buffer | None]:
    """Return the message and its payload, if any. Raises FrameError, also above `max_payload` bytes."""
    if not 1 <= len(frames) <= 2:
        raise FrameError(
            RefusalCode.MALFORMED, f"the message has {len(frames)} ZeroMQ frames, but must have 1 or 2"
        )
    header = frames[0]
    if len(header) > MAX_HEADER_BYTES:
        raise FrameError(
            RefusalCode.MALFORMED,
            f"the message header of {len(header)} bytes exceeds the limit of {MAX_HEADER_BYTES}",
        )
    if bytes(header[: len(MAGIC)]) != MAGIC:
        raise FrameError(
            RefusalCode.MALFORMED,
            "the message is not a BackupSync message: its header does not begin with the magic number",
        )
    if bytes(header[: len(_PREFIX)]) != _PREFIX:
        version = header[len(MAGIC)] if len(header) > len(MAGIC) else None
        raise FrameError(
            RefusalCode.PROTOCOL,
            f"the peer uses protocol version {version}, but this side uses version {FRAMING}",
        )
    payload = frames[1] if len(frames) == 2 else None
    if payload is not None and len(payload) > max_payload:
        raise FrameError(
            RefusalCode.MALFORMED,
            f"the message payload of {len(payload)} bytes exceeds the limit of {max_payload}",
        )
    try:
        return decoder.decode(header[len(_PREFIX) :]), payload
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise FrameError(RefusalCode.MALFORMED, f"the message header cannot be decoded: {error}") from error
