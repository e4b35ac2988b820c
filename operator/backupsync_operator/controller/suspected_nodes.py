"""Remembers the nodes that jobs suspect of slowing workers down, and annotates them for other tools.

While a job exists, its history decides which suspicions it has. Afterwards they stay until they expire or
are cleared. They are stored with the leader election Lease, which needs no permission of its own. A node's
annotation begins with the time at which the suspicion expires:

    backupsync.dev/suspected: 2026-01-01T14:00:00Z; slow in default/digits
"""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from msgspec import structs

from backupsync.planner.kube import names
from backupsync.planner.kube.job_status import time_of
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
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.remediation_history import MAX_NODES
from backupsync.planner.stragglers.types import NodeSuspicion
from backupsync_operator.k8s.api import Api, ApiError, Invalid, NotFound
from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import NODES, Key
from backupsync_operator.k8s.leader_election import LeaderElector
from backupsync_operator.k8s.nodes import Nodes, has_karpenter

ANNOTATION: Final = f"{names.GROUP}/suspected"
ANNOTATE_SECONDS: Final = 15.0
MAX_LISTED_JOBS: Final = 3
NOT_ALLOWED: Final = (
    "spec.stragglers.annotateNodes: this operator may not annotate nodes; install it cluster-wide with the "
    "chart value stragglers.annotateNodes enabled"
)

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
        reported = (self._stored(found, key, uid, annotates_nodes) for found in memory.stragglers.nodes)
        others = (suspicion for suspicion in self._suspicions if suspicion.uid != uid)
        updated = _bounded(self._in_force((*others, *filter(is_readable, reported))))
        if updated != self._suspicions:
            self._suspicions = updated
            self._lease.renew_now()

    def without_void(self, key: Key, uid: str, memory: JobStatus) -> JobStatus:
        """Return `memory` without the suspicions that have expired or were cleared."""
        history = memory.stragglers
        kept = tuple(found for found in history.nodes if self._in_force([self._stored(found, key, uid)]))
        if kept == history.nodes:
            return memory
        return structs.replace(memory, stragglers=structs.replace(history, nodes=kept))

    def _stored(
        self, found: NodeSuspicion, key: Key, uid: str, annotates_node: bool = False
    ) -> StoredSuspicion:
        return StoredSuspicion(
            node=found.node,
            job=str(key),
            uid=uid,
            found_at=found.at,
            expires_at=found.at + self._suspicion_seconds,
            evidence=found.evidence[:MAX_EVIDENCE_CHARACTERS],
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


def suspects(suspicions: Sequence[StoredSuspicion], nodes: Nodes) -> tuple[str, ...]:
    """Return the nodes that new pods avoid, the most often and then the most recently suspected first.

    `nodes` is empty if the operator may not read nodes.
    """
    # Many versions of Karpenter provision nothing for a pod that names a node, even as a preference.
    if not suspicions or has_karpenter(nodes):
        return ()
    latest_first = sorted(suspicions, key=lambda suspicion: -suspicion.found_at)
    jobs = Counter(suspicion.node for suspicion in latest_first if not nodes or suspicion.node in nodes)
    return tuple(node for node, _ in jobs.most_common(MAX_NODES))


def desired_annotations(suspicions: Iterable[StoredSuspicion]) -> dict[str, str]:
    """Return by node the annotation that marks it as slow, for jobs that set `annotateNodes`."""
    by_node: dict[str, list[StoredSuspicion]] = {}
    for suspicion in suspicions:
        if suspicion.annotates_node:
            by_node.setdefault(suspicion.node, []).append(suspicion)
    return {node: _annotation_value(node_suspicions) for node, node_suspicions in by_node.items()}


def _annotation_value(suspicions: Sequence[StoredSuspicion]) -> str:
    until = max(suspicion.expires_at for suspicion in suspicions)
    ends = time_of(math.ceil(until / 60) * 60)
    jobs = sorted({suspicion.job for suspicion in suspicions})
    more = f" and {len(jobs) - MAX_LISTED_JOBS} more" if len(jobs) > MAX_LISTED_JOBS else ""
    return f"{ends}; slow in {', '.join(jobs[:MAX_LISTED_JOBS])}{more}"


@dataclass(frozen=True)
class NodeAnnotator:
    """Annotates the nodes that jobs suspect of being slow, and removes the annotations that have expired."""

    api: Api
    store: InformerCache
    suspicions: Callable[[], Iterable[StoredSuspicion]]
    is_synced: Callable[[], bool]

    async def run(self) -> None:
        """Update the annotations periodically until cancelled."""
        while True:
            await asyncio.sleep(ANNOTATE_SECONDS)
            try:
                if self.is_synced():
                    await self.sync()
            except ApiError as error:
                _log.warning("could not annotate nodes: %s", error)
            except Exception:  # one bad job must not stop the operator
                _log.exception("internal error while annotating nodes; retrying in %.0f s", ANNOTATE_SECONDS)

    async def sync(self) -> None:
        """Patch the nodes whose annotation is out of date. Raises ApiError."""
        annotations = desired_annotations(self.suspicions())
        for name, node in list(self.store.nodes.items()):
            annotation = annotations.get(name)
            if (node["metadata"].get("annotations") or {}).get(ANNOTATION) != annotation:
                await self._write(name, annotation)

    async def _write(self, name: str, annotation: str | None) -> None:
        _log.info("node %s: updating the annotation %s: %s", name, ANNOTATION, annotation or "removed")
        body: Object = {"metadata": {"annotations": {ANNOTATION: annotation}}}
        try:
            self.store.put_patched(NODES, await self.api.patch(NODES, None, name, body))
        except NotFound:
            _log.info("node %s no longer exists", name)
        except Invalid as error:  # a policy may cover only this node, so continue with the others
            _log.warning("could not annotate node %s: %s", name, error)
