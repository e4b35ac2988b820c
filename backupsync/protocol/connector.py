"""The connecting side of the handshake, for workers, shards and DDP ranks.

A peer sends its HELLO, answers the challenge with a proof of the job's key, and checks the proof in the
aggregator's welcome. `backupsync.protocol.wire.auth` has the aggregator's side.
"""

import logging
import time
from collections.abc import Callable
from itertools import count
from typing import Final, Generic, TypeVar

import zmq
from msgspec.msgpack import Decoder

from backupsync import errors
from backupsync.protocol.wire.auth import AnyHello, Signed, aggregator_proof, matches, peer_proof
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import Challenge, Message, RefusalCode, Refused, Welcome
from backupsync.protocol.zmq_client import Address, ConnectionLost, Link, curve_key, resolve
from backupsync.spec import WireSpec

_RETRY_SECONDS: Final = 0.1
_LOG_SECONDS: Final = 10.0
M = TypeVar("M")
T = TypeVar("T")
S = TypeVar("S", bound=Signed)

_log = logging.getLogger(__name__)


class Connector(Generic[M]):
    """Connects to a job's aggregator, which sends messages of type `M`, with a new socket for each try.

    While a method waits, it calls `check`, which may raise to cancel.
    """

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        endpoint: str,
        key: bytes,
        wire: WireSpec,
        decoder: Decoder[M],
        encryption: str = "None",
        *,
        link_wire: WireSpec | None = None,
    ) -> None:
        """`encryption` is "None" or "Curve". `link_wire` replaces `wire` for all but the handshake."""
        self.answer_seconds = wire.timeout_seconds / 2
        self.epoch = 0
        """The newest aggregator with which a handshake has succeeded. Older ones are rejected."""
        self.server_key = curve_key(key) if encryption == "Curve" else None
        self._context = context
        self._endpoint = endpoint
        self._key = key
        self._wire = link_wire or wire
        self._decoder = decoder
        self._turns = count()

    def next_endpoint(self) -> str:
        """Return the next of the aggregator's addresses. Raises ConnectionLost."""
        return resolve(self._endpoint, next(self._turns))

    def open(self, endpoint: str, max_payload: int) -> Link[M]:
        """Begin to connect, without the handshake. `max_payload` limits received payloads, in bytes."""
        address = Address(endpoint, self.server_key)
        return Link(self._context, address, self._wire, max_payload, self._decoder)

    def connect(
        self,
        hello: AnyHello,
        proof: Callable[[bytes], Message],
        welcome: type[S],
        max_payload: int,
        check: Callable[[], None],
        endpoint: str | None = None,
    ) -> tuple[Link[M], S]:
        """Connect to the aggregator, authenticate both sides, and return the link and the welcome message.

        `proof` wraps this side's MAC in a message. `endpoint` defaults to the aggregator's next address.
        Raises ConnectionLost, errors.Refused.
        """
        link = self.open(endpoint or self.next_endpoint(), max_payload)
        try:
            link.send(hello)
            challenge, _ = expect(link, Challenge, self.answer_seconds, check)
            self._check_epoch(challenge)
            link.send(proof(peer_proof(self._key, hello, challenge)))
            answer, _ = expect(link, welcome, self.answer_seconds, check)
            self._check_welcome(hello, challenge, answer)
        except BaseException:
            link.close()
            raise
        self.epoch = challenge.epoch
        return link, answer

    def retry(
        self,
        attempt: Callable[[], T],
        check: Callable[[], None],
        *,
        unlisted_seconds: float = 0.0,
        pause: Callable[[], None] = lambda: time.sleep(_RETRY_SECONDS),
    ) -> T:
        """Call `attempt` until it connects, and return its result. Raises errors.Refused.

        The refusal NOT_A_MEMBER is retried for `unlisted_seconds`, as the aggregator's list may be out of
        date.
        """
        began_at = time.monotonic()
        logged_at = began_at
        refused_at = None
        while True:
            check()
            try:
                return attempt()
            except ConnectionLost as error:
                why = str(error)
            except errors.Refused as error:
                why = error.detail
                refused_at = refused_at or time.monotonic()
                may_be_early = time.monotonic() - refused_at < unlisted_seconds
                if not (error.code == RefusalCode.NOT_A_MEMBER and may_be_early):
                    raise
            now = time.monotonic()
            if now - logged_at > _LOG_SECONDS:
                logged_at = now
                _log.warning(
                    "waiting for the aggregator at %s (%.0f s so far): %s",
                    self._endpoint,
                    now - began_at,
                    why,
                )
            pause()

    def _check_epoch(self, challenge: Challenge) -> None:
        if challenge.epoch < self.epoch:
            raise ConnectionLost(
                f"this process reached an outdated aggregator (attempt {challenge.epoch}), which has "
                f"already been replaced by attempt {self.epoch}"
            )

    def _check_welcome(self, hello: AnyHello, challenge: Challenge, welcome: Signed) -> None:
        if not matches(aggregator_proof(self._key, hello, challenge), welcome.mac):
            raise ConnectionLost(
                "the aggregator could not prove that it holds the job's key (its shared secret)"
            )
        if isinstance(welcome, Welcome) and welcome.epoch != challenge.epoch:
            raise ConnectionLost(
                "the aggregator's attempt number (which counts its restarts) changed from "
                f"{challenge.epoch} to {welcome.epoch} while this worker was connecting"
            )


def expect(
    link: Link[M], kind: type[T], seconds: float, check: Callable[[], None] = lambda: None
) -> tuple[T, Buffer | None]:
    """Wait for the next message, which must be a `kind`. `check` may raise to cancel the wait.

    Raises errors.Refused, and ConnectionLost on a timeout, another kind of message, or a dropped handshake.
    """
    deadline = time.monotonic() + seconds
    while (received := link.receive()) is None:
        check()
        seconds_left = deadline - time.monotonic()
        if seconds_left <= 0:
            raise ConnectionLost("the aggregator does not answer")
        link.wait(seconds_left)
    message, payload = received
    if isinstance(message, Refused):
        if message.code is RefusalCode.NOT_JOINED:  # it has dropped the challenge
            raise ConnectionLost(message.detail)
        lacks_remedy = message.code is RefusalCode.PROTOCOL and errors.SAME_VERSION not in message.detail
        detail = f"{message.detail}; {errors.VERSION_REMEDY}" if lacks_remedy else message.detail
        raise errors.Refused(message.code, detail)
    if not isinstance(message, kind):
        raise ConnectionLost(f"the aggregator answered with an unexpected {type(message).__name__} message")
    return message, payload
