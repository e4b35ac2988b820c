"""Nodes suspected of slowing workers down, annotated for other tools to read: if asked to and allowed to.

    backupsync.dev/suspected: 2026-01-01T14:00:00Z; slow in default/digits

The time is when the suspicion will have decayed if nothing more is found. What is wanted follows from the
jobs' statuses alone, so a new operator goes on where the last one stood.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import msgspec

from backupsync.kube import names
from backupsync.stragglers import Suspicion
from backupsync.stragglers.steps import decayed_at
from backupsync_operator.api import Api, ApiError, NoSuchObject, Unacceptable
from backupsync_operator.cr_status import memory_of
from backupsync_operator.kinds import JOBS, NODES
from backupsync_operator.store import Object, Store

ANNOTATION: Final = f"{names.GROUP}/suspected"
"""On a node that is suspected: until when, and by which jobs."""
NOTE_SECONDS: Final = 15.0
"""Time between two looks at what is suspected."""
LONGEST: Final = 3
"""Jobs named in an annotation."""
REASON: Final = "NodesNotAnnotated"
"""Event of a job that asks for what this operator may not do."""
NOT_ALLOWED: Final = (
    "spec.stragglers.annotateNodes: this operator may not annotate nodes; install it for the whole cluster, "
    "with the chart's stragglers.annotateNodes"
)

_log = logging.getLogger(__name__)


def wanted(jobs: Iterable[Object], now: float) -> dict[str, str]:
    """Return the annotation of every node that a job which asks for it suspects at `now` (Unix seconds)."""
    found: dict[str, dict[str, list[Suspicion]]] = {}
    for job in jobs:
        meta = job["metadata"]
        for suspicion in _suspicions(job):
            by_job = found.setdefault(suspicion.node, {})
            by_job.setdefault(f"{meta['namespace']}/{meta['name']}", []).append(suspicion)
    notes = {}
    for node, by_job in found.items():
        until = decayed_at([one for suspicions in by_job.values() for one in suspicions])
        if until > now:
            notes[node] = _note(until, sorted(by_job))
    return notes


def _suspicions(job: Object) -> tuple[Suspicion, ...]:
    asked = ((job.get("spec") or {}).get("stragglers") or {}).get("annotateNodes")
    if not asked or "deletionTimestamp" in job["metadata"]:
        return ()
    try:
        return memory_of(job.get("status")).stragglers.nodes
    except msgspec.ValidationError:
        return ()  # the reconciler tells of a status that no operator wrote


def _note(until: float, jobs: list[str]) -> str:
    # Up to the minute: the sum of weights that are written now and then is not the same to the last bit.
    ends = datetime.fromtimestamp(math.ceil(until / 60) * 60, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    more = f" and {len(jobs) - LONGEST} more" if len(jobs) > LONGEST else ""
    return f"{ends}; slow in {', '.join(jobs[:LONGEST])}{more}"


class NodeNotes:
    """Keeps the annotations as they are wanted, until cancelled."""

    def __init__(
        self, api: Api, store: Store, listed: Callable[[], bool], clock: Callable[[], float] = time.time
    ) -> None:
        """`listed` tells whether the store holds every job: until then nothing is known to be unsuspected."""
        self._api, self._store, self._listed, self._clock = api, store, listed, clock

    async def run(self) -> None:
        """Look again and again; what fails is tried at the next turn."""
        while True:
            await asyncio.sleep(NOTE_SECONDS)
            try:
                if self._listed():
                    await self.look()
            except ApiError as error:
                _log.warning("annotating nodes: %s", error)
            except Exception:  # whatever is wrong with one job, the operator goes on
                _log.exception("annotating nodes: a bug; again in %.0f s", NOTE_SECONDS)

    async def look(self) -> None:
        """Write what differs. Raises ApiError."""
        notes = wanted(self._store.objects(JOBS), self._clock())
        for name, node in list(self._store.nodes.items()):
            held, note = _held(node), notes.get(name)
            if held != note:
                _log.info("node %s: %s: %s", name, ANNOTATION, note or "taken away")
                await self._write(name, note)

    async def _write(self, name: str, note: str | None) -> None:
        body: Object = {"metadata": {"annotations": {ANNOTATION: note}}}
        try:
            self._store.put(NODES, await self._api.patch(NODES, None, name, body))
        except NoSuchObject:
            _log.info("node %s is gone", name)
        except Unacceptable as error:  # a policy of this node may be: the others are annotated all the same
            _log.warning("node %s: not annotated: %s", name, error)


def _held(node: Mapping[str, Any]) -> str | None:
    held: str | None = (node["metadata"].get("annotations") or {}).get(ANNOTATION)
    return held
