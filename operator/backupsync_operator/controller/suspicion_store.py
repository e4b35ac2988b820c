"""Remembers the nodes that jobs suspect of slowing workers down, beyond the jobs and this process.

While a job exists, its history decides which suspicions it has. Afterwards they stay until they expire or
are cleared. They are stored with the leader election Lease, which needs no permission of its own.
"""

import logging
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from msgspec import structs

from backupsync.planner.kube.suspicions import (
    MAX_EVIDENCE_CHARACTERS,
    MAX_SUSPICIONS,
    SUSPICIONS_ANNOTATION,
    MalformedAnnotation,
    StoredSuspicion,
    encode,
    is_in_force,
    is_readable,
    read_cleared,
    read_suspicions,
)
from backupsync.planner.lifecycle.types import JobStatus
from backupsync.planner.stragglers import NodeSuspicion
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.k8s.leader_election import LeaderElector

_IGNORED: Final = "the operator ignores a part of its Lease: %s"

_log = logging.getLogger(__name__)


class SuspicionStore:
    """The suspicions of all jobs, in an annotation of the Lease."""

    def __init__(self, lease: LeaderElector, seconds: float, clock: Callable[[], float] = time.time) -> None:
        """Load them from `lease`, which must be held. Each expires `seconds` after its last finding."""
        self._lease = lease
        self._suspicion_seconds = seconds
        self._clock = clock
        self._logged_problem = ""
        self._suspicions = self._load()
        lease.own_annotations = self._annotations

    def current(self) -> tuple[StoredSuspicion, ...]:
        """Return the suspicions that have neither expired nor been cleared by a user."""
        return self._in_force(self._suspicions)

    def update(self, key: Key, uid: str, memory: JobStatus, *, annotates_nodes: bool) -> None:
        """Replace a job's stored suspicions with those in its `memory`."""
        uid = memory.origin or uid
        reported = (
            self._stored(node_suspicion, key, uid, annotates_nodes)
            for node_suspicion in memory.stragglers.nodes
        )
        others = (suspicion for suspicion in self._suspicions if suspicion.uid != uid)
        updated = _bounded(self._in_force((*others, *filter(is_readable, reported))))
        if updated != self._suspicions:
            self._suspicions = updated
            self._lease.renew_now()

    def without_void(self, key: Key, uid: str, memory: JobStatus) -> JobStatus:
        """Return `memory` without the suspicions that have expired or were cleared."""
        history = memory.stragglers
        kept = tuple(
            node_suspicion
            for node_suspicion in history.nodes
            if self._in_force([self._stored(node_suspicion, key, uid)])
        )
        if kept == history.nodes:
            return memory
        return structs.replace(memory, stragglers=structs.replace(history, nodes=kept))

    def _stored(
        self, node_suspicion: NodeSuspicion, key: Key, uid: str, annotates_node: bool = False
    ) -> StoredSuspicion:
        return StoredSuspicion(
            node=node_suspicion.node,
            job=str(key),
            uid=uid,
            found_at=node_suspicion.at,
            expires_at=node_suspicion.at + self._suspicion_seconds,
            evidence=node_suspicion.evidence[:MAX_EVIDENCE_CHARACTERS],
            annotates_node=annotates_node,
        )

    def _load(self) -> tuple[StoredSuspicion, ...]:
        try:
            stored = read_suspicions(self._lease.annotations)
        except MalformedAnnotation as error:
            _log.warning(_IGNORED, error)
            return ()
        # The previous leader may have had another setting.
        return _bounded(
            structs.replace(old, expires_at=old.found_at + self._suspicion_seconds) for old in stored
        )

    def _in_force(self, suspicions: Sequence[StoredSuspicion]) -> tuple[StoredSuspicion, ...]:
        cleared = self._cleared() if suspicions else {}
        now = self._clock()
        return tuple(suspicion for suspicion in suspicions if is_in_force(suspicion, cleared, now))

    def _cleared(self) -> dict[str, float]:
        try:
            return read_cleared(self._lease.annotations)
        except MalformedAnnotation as error:
            if str(error) != self._logged_problem:
                self._logged_problem = str(error)
                _log.warning(_IGNORED, error)
            return {}

    def _annotations(self) -> dict[str, str | None]:
        current = self.current()
        return {SUSPICIONS_ANNOTATION: encode(current) if current else None}


def _bounded(suspicions: Iterable[StoredSuspicion]) -> tuple[StoredSuspicion, ...]:
    """Return the latest `MAX_SUSPICIONS`, but keep one of every node before a second of any."""
    latest_first = sorted(suspicions, key=lambda stored: (-stored.found_at, stored.node, stored.uid))
    count_by_node: Counter[str] = Counter()
    position_in_node = {}
    for suspicion in latest_first:
        position_in_node[suspicion] = count_by_node[suspicion.node]
        count_by_node[suspicion.node] += 1
    return tuple(sorted(latest_first, key=position_in_node.__getitem__)[:MAX_SUSPICIONS])
