"""Lets a shard whose aggregator is silent find out whether a newer one has taken its place."""

import time
from collections.abc import Callable

from backupsync.connector import Connector
from backupsync.wire import shard_messages as shard
from backupsync.wire.messages import Challenge
from backupsync.zmq_client import ConnectionLost, Link


class SuccessorProbe:
    """Lets a shard whose aggregator has gone silent find out whether a newer aggregator has replaced it.

    It asks the job's address for the aggregator's attempt number, which each replacement raises, over a
    second connection that never joins. The shard keeps its parameters during the silence, since they may be
    the last copy. But an aggregator on a dead node closes no connection, and its successor cannot start
    without the shard. The shard's event loop calls `check`, which waits for no answer.
    """

    def __init__(
        self,
        connector: Connector[shard.AggregatorToShard],
        hello: Callable[[str], shard.ShardHello],
        timeout_seconds: float,
    ) -> None:
        """Set up a shard's check for whether a newer aggregator has replaced its own.

        The check begins after `timeout_seconds` of silence. `hello` returns the shard's first handshake
        message for an endpoint of the aggregator.
        """
        self._connector = connector
        self._hello = hello
        self._timeout_seconds = timeout_seconds
        self._link: Link[shard.AggregatorToShard] | None = None
        self._expires_at = 0.0

    def check(self, silent_seconds: float) -> None:
        """Raise ConnectionLost if this shard's aggregator is silent, and a newer one has replaced it.

        The job's address is asked only once `silent_seconds` exceeds the timeout.
        """
        is_silent = silent_seconds > self._timeout_seconds
        if not is_silent or time.monotonic() >= self._expires_at:
            self.close()
        if is_silent and (attempt := self._probe_attempt()) > self._connector.epoch:
            raise ConnectionLost(f"attempt {attempt} of the aggregator has replaced the silent one")

    def close(self) -> None:
        """Close the extra connection that asks for a newer aggregator, if one is open."""
        if self._link is not None:
            self._link.close()
        self._link = None

    def _probe_attempt(self) -> int:
        """Ask which incarnation of the aggregator now runs at the job's address, without waiting.

        Return its attempt number, which each replacement raises, or 0 if there is no answer yet.
        """
        try:
            if self._link is None:
                endpoint = self._connector.next_endpoint()
                self._link = self._connector.open(endpoint, max_payload=0)
                self._expires_at = time.monotonic() + self._connector.answer_seconds
                self._link.send(self._hello(endpoint))
            answer, _ = self._link.receive() or (None, None)
        except ConnectionLost:
            self.close()
            return 0
        return answer.epoch if isinstance(answer, Challenge) else 0
