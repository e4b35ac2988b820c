"""Lets a shard whose aggregator is silent find out whether a newer one has taken its place."""

import time
from collections.abc import Callable

from backupsync.protocol.connector import Connector
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.messages import Challenge
from backupsync.protocol.zmq_client import ConnectionLost, Link


class SuccessorProbe:
    """Asks the job's address for the aggregator's attempt, over a second connection that never joins.

    A shard keeps its parameters during a silence, since they may be the last copy. But an aggregator on a
    dead node closes no connection, and its successor cannot start without the shard.
    """

    def __init__(
        self,
        connector: Connector[shard.AggregatorToShard],
        hello: Callable[[str], shard.ShardHello],
        timeout_seconds: float,
    ) -> None:
        """Probe after `timeout_seconds` of silence. `hello` builds the handshake for an endpoint."""
        self._connector = connector
        self._hello = hello
        self._timeout_seconds = timeout_seconds
        self._link: Link[shard.AggregatorToShard] | None = None
        self._expires_at = 0.0

    def check(self, silent_seconds: float) -> None:
        """Raise ConnectionLost if a newer aggregator has replaced the silent one. This never waits."""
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
        """Return the attempt of the aggregator at the job's address, or 0 if there is no answer yet."""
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
