"""Checks the membership and model of a joining worker, and reports refusals."""

import logging
import time
from collections import OrderedDict
from collections.abc import Collection
from typing import Final

from backupsync.protocol.control_api import Refusal
from backupsync.protocol.wire.frames import Rejected
from backupsync.protocol.wire.messages import Hello, Proof, RefusalCode
from backupsync.protocol.wire.schema import Schema, elements
from backupsync.runtime.exit_codes import OTHER_MODEL
from backupsync.runtime.logs import printable
from backupsync.spec import WireSpec
from backupsync_aggregator.network.connection_limits import REFUSAL_LIMIT, SEND_LIMIT, WARNINGS_PER_MINUTE
from backupsync_aggregator.network.peers import Peer
from backupsync_aggregator.network.transport import Sender
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.telemetry.metrics import Metrics

_QUIET: Final = frozenset({RefusalCode.NOT_JOINED})
"""These occur when a worker reconnects normally, so they are only counted in the metrics."""
_MINUTE_SECONDS: Final = 60.0

_log = logging.getLogger(__name__)


def check_membership(
    hello: Hello, desired: Collection[MemberId], current: Hello | None, highest_start: int
) -> None:
    """Raise Rejected if a joining worker is not desired, or another process has its place.

    The process of the `current` connection may reconnect. Another needs a higher `start`, because it can only
    be a restart in place.
    """
    member = MemberId(hello.rank, hello.attempt)
    if member not in desired:
        attempts = sorted(other.attempt for other in desired if other.rank == hello.rank)
        expectation = (
            f"the job expects only the attempts {attempts} of this rank"
            if attempts
            else "the job has no worker with this rank"
        )
        detail = (
            f"this process (rank {hello.rank}, attempt {hello.attempt}) is not a worker of this job: "
            f"{expectation}"
        )
        raise Rejected(RefusalCode.NOT_A_MEMBER, detail)
    if hello.start < highest_start:
        detail = (
            f"a newer process of worker {hello.rank} (attempt {hello.attempt}, restart {highest_start}) has "
            "already connected"
        )
        raise Rejected(
            RefusalCode.DUPLICATE, f"{detail}, so this process (restart {hello.start}) is outdated"
        )
    if current is None or current.incarnation == hello.incarnation or hello.start > current.start:
        return
    detail = f"another process is already connected as worker {hello.rank} (attempt {hello.attempt})"
    raise Rejected(RefusalCode.DUPLICATE, detail)


def check_model(hello: Hello, proof: Proof, wire: WireSpec) -> Schema:
    """Return a joining worker's schema. Raises Rejected if it is inconsistent or cannot be trained."""
    schema = Schema(proof.schema)
    if schema.hash != hello.schema_hash:
        raise Rejected(
            RefusalCode.MALFORMED, "the worker's list of tensors does not match the hash that it sent first"
        )
    if len({entry.name for entry in schema.entries}) != len(schema.entries):
        raise Rejected(RefusalCode.MALFORMED, "two tensors of the model have the same name")
    if not any(elements(entry) for entry in schema.trainable):
        raise Rejected(RefusalCode.UNSUPPORTED, "the model has no trainable parameters")
    _check_size(schema, wire)
    return schema


def check_same_model(job: Schema, peer: Schema, rank: int) -> None:
    """Raise Rejected if the model `peer`, of the worker at `rank`, differs from the job's model."""
    if job.hash != peer.hash:
        remedy = f"{OTHER_MODEL}, so undo the change or start a new job"
        detail = f"the model of rank {rank} differs from the job's: {job.difference(peer)}; {remedy}"
        raise Rejected(RefusalCode.SCHEMA, detail)


def _check_size(schema: Schema, wire: WireSpec) -> None:
    total = sum(schema.section_bytes(slots) for slots in (schema.moving, schema.moving, schema.frozen))
    if total > SEND_LIMIT * wire.chunk_bytes // 2:
        detail = (
            f"the model's parameters ({total} bytes) would be sent in too many chunks of {wire.chunk_bytes} "
            "bytes; raise spec.aggregation.wire.chunkBytes"
        )
        raise Rejected(RefusalCode.UNSUPPORTED, detail)


class RefusalLog:
    """Keeps the latest refusals of peers' messages for the status, with a count per peer and error code."""

    def __init__(self) -> None:
        self._refusals: OrderedDict[tuple[str, str], Refusal] = OrderedDict()

    def add(self, peer: str, code: str, detail: str) -> bool:
        """Count a message that the aggregator refused; return whether this peer and code are new."""
        key = (peer, code)
        before = self._refusals.pop(key, None)
        self._refusals[key] = Refusal(peer, code, detail, 1 + (before.count if before else 0))
        while len(self._refusals) > REFUSAL_LIMIT:
            self._refusals.popitem(last=False)
        return before is None

    def clear(self, peer: str) -> None:
        """Forget the refused messages of a peer, now that it has joined the job."""
        for key in [k for k in self._refusals if k[0] == peer]:
            del self._refusals[key]

    def all(self) -> tuple[Refusal, ...]:
        """Return the recorded refusals of peers' messages, the one that last occurred longest ago first."""
        return tuple(self._refusals.values())


class RefusalHandler:
    """Sends and counts refusals, and logs each peer's code once, at a limited rate."""

    def __init__(self, sender: Sender, metrics: Metrics, refusals: RefusalLog) -> None:
        self._sender = sender
        self._metrics = metrics
        self._refusals = refusals
        self._minute = float("-inf")
        self._logged = 0

    def refuse(self, route: bytes, peer: Peer | None, error: Rejected) -> None:
        """Tell the sender of a message, if known as `peer`, that it is refused, and count and log that."""
        self._sender.refuse(route, error)
        self.record(peer, error)

    def record(self, peer: Peer | None, error: Rejected) -> None:
        """Count and log that the aggregator has refused a message, whose sender has already been told."""
        name = error.peer or (peer.name if peer else "unknown peer")
        self._metrics.refused_messages.labels(error.code.value).inc()
        detail = printable(error.detail)  # it may quote the peer, which must not be able to forge log lines
        if error.code not in _QUIET and self._refusals.add(name, error.code.value, detail):
            self._log_refusal(name, f"{error.code}: {detail}")

    def _log_refusal(self, name: str, why: str) -> None:
        # An unknown peer chooses its own name, so it could make every refusal the first of its kind.
        if (now := time.monotonic()) - self._minute >= _MINUTE_SECONDS:
            self._minute = now
            self._logged = 0
        self._logged += 1
        if self._logged <= WARNINGS_PER_MINUTE:
            _log.warning("the aggregator refused a message from %s: %s", name, why)
        elif self._logged == WARNINGS_PER_MINUTE + 1:
            _log.warning(
                "too many connections were refused; further refusals in this minute are counted but not "
                "logged"
            )

    def clear(self, peer: Peer) -> None:
        """Remove a peer's refused messages from the status, now that it has joined the job."""
        self._refusals.clear(peer.name)
