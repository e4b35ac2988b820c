"""Combines the nodes that jobs suspect of slowing workers down, and annotates them for other tools.

    backupsync.dev/suspected: 2026-01-01T14:00:00Z; slow in default/digits

The time is when the suspicion expires. Annotations depend only on job statuses, so they survive a restart.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from backupsync import reasons
from backupsync.kube import names
from backupsync.stragglers import NodeSuspicion, StragglerHistory
from backupsync.stragglers.remediation_history import AVOIDED_ABOVE, MAX_NODES, decayed_at, weight_of
from backupsync_operator.k8s.api import Api, ApiError, Invalid, NotFound
from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import JOBS, NODES
from backupsync_operator.status.builder import memory_of, time_of

ANNOTATION: Final = f"{names.GROUP}/suspected"
ANNOTATE_SECONDS: Final = 15.0
MAX_LISTED_JOBS: Final = 3
REASON: Final = reasons.NODES_NOT_ANNOTATED
"""Event reason for a job that requests annotations from an operator that may not write them."""
NOT_ALLOWED: Final = (
    "spec.stragglers.annotateNodes: this operator may not annotate nodes; install it cluster-wide with the "
    "chart value stragglers.annotateNodes enabled"
)

_log = logging.getLogger(__name__)


def suspects(histories: Iterable[StragglerHistory], now: float) -> tuple[str, ...]:
    """Return the nodes that `histories` suspect at `now` (Unix seconds), ordered by their summed weight."""
    weights: dict[str, float] = {}
    for history in histories:
        for one in history.nodes:
            weights[one.node] = weights.get(one.node, 0.0) + weight_of(one, now)
    found = sorted((-weight, node) for node, weight in weights.items() if weight > AVOIDED_ABOVE)
    return tuple(node for _, node in found[:MAX_NODES])


def desired_annotations(jobs: Iterable[Object], now: float) -> dict[str, str]:
    """Return the desired annotation of each suspected node at `now` (Unix seconds), for jobs that opt in."""
    found: dict[str, dict[str, list[NodeSuspicion]]] = {}
    for job in jobs:
        meta = job["metadata"]
        for suspicion in _suspicions(job):
            by_job = found.setdefault(suspicion.node, {})
            by_job.setdefault(f"{meta['namespace']}/{meta['name']}", []).append(suspicion)
    notes = {}
    for node, by_job in found.items():
        until = decayed_at([one for suspicions in by_job.values() for one in suspicions])
        if until > now:
            notes[node] = _annotation_value(until, sorted(by_job))
    return notes


def _suspicions(job: Object) -> tuple[NodeSuspicion, ...]:
    asked = ((job.get("spec") or {}).get("stragglers") or {}).get("annotateNodes")
    if not asked or "deletionTimestamp" in job["metadata"]:
        return ()
    try:
        return memory_of(job.get("status")).stragglers.nodes
    except msgspec.ValidationError:
        return ()  # the reconciler reports a malformed status


def _annotation_value(until: float, jobs: list[str]) -> str:
    # Round up to the minute, because the stored weights vary in their last bits between writes.
    ends = time_of(math.ceil(until / 60) * 60)
    more = f" and {len(jobs) - MAX_LISTED_JOBS} more" if len(jobs) > MAX_LISTED_JOBS else ""
    return f"{ends}; slow in {', '.join(jobs[:MAX_LISTED_JOBS])}{more}"


class NodeAnnotator:
    """Keeps the node annotations up to date."""

    def __init__(
        self,
        api: Api,
        store: InformerCache,
        listed: Callable[[], bool],
        clock: Callable[[], float] = time.time,
    ) -> None:
        """`listed` returns whether the cache is synced; until then, no annotation may be removed."""
        self._api, self._store, self._listed, self._clock = api, store, listed, clock

    async def run(self) -> None:
        """Update the annotations periodically until cancelled."""
        while True:
            await asyncio.sleep(ANNOTATE_SECONDS)
            try:
                if self._listed():
                    await self.sync()
            except ApiError as error:
                _log.warning("could not annotate nodes: %s", error)
            except Exception:  # one bad job must not stop the operator
                _log.exception("internal error while annotating nodes; retrying in %.0f s", ANNOTATE_SECONDS)

    async def sync(self) -> None:
        """Patch the nodes whose annotation is out of date. Raises ApiError."""
        notes = desired_annotations(self._store.objects(JOBS), self._clock())
        for name, node in list(self._store.nodes.items()):
            note = notes.get(name)
            if (node["metadata"].get("annotations") or {}).get(ANNOTATION) != note:
                _log.info("node %s: updating the annotation %s: %s", name, ANNOTATION, note or "removed")
                await self._write(name, note)

    async def _write(self, name: str, note: str | None) -> None:
        body: Object = {"metadata": {"annotations": {ANNOTATION: note}}}
        try:
            self._store.put(NODES, await self._api.patch(NODES, None, name, body))
        except NotFound:
            _log.info("node %s no longer exists", name)
        except Invalid as error:  # a policy may cover only this node, so continue with the others
            _log.warning("could not annotate node %s: %s", name, error)
