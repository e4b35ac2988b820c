"""Chooses the suspected nodes that pods avoid, and annotates suspected nodes for other tools.

    backupsync.dev/suspected: 2026-01-01T14:00:00Z; slow in default/digits

The time is when the suspicion expires.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.kube.job_status import time_of
from backupsync.planner.kube.suspicions import StoredSuspicion
from backupsync.planner.stragglers.remediation_history import MAX_NODES
from backupsync_operator.k8s.api import Api, ApiError, Invalid, NotFound
from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import NODES
from backupsync_operator.k8s.nodes import Nodes, has_karpenter

ANNOTATION: Final = f"{names.GROUP}/suspected"
ANNOTATE_SECONDS: Final = 15.0
MAX_LISTED_JOBS: Final = 3
REASON: Final = reasons.NODES_NOT_ANNOTATED
NOT_ALLOWED: Final = (
    "spec.stragglers.annotateNodes: this operator may not annotate nodes; install it cluster-wide with the "
    "chart value stragglers.annotateNodes enabled"
)

_log = logging.getLogger(__name__)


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


class NodeAnnotator:
    """Annotates the nodes that jobs suspect of being slow, and removes the annotations that have expired."""

    def __init__(
        self,
        api: Api,
        store: InformerCache,
        suspicions: Callable[[], Iterable[StoredSuspicion]],
        listed: Callable[[], bool],
    ) -> None:
        """Annotate the nodes of `suspicions`, once `listed` says that the informer cache has synced."""
        self._api = api
        self._store = store
        self._suspicions = suspicions
        self._listed = listed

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
        annotations = desired_annotations(self._suspicions())
        for name, node in list(self._store.nodes.items()):
            annotation = annotations.get(name)
            if (node["metadata"].get("annotations") or {}).get(ANNOTATION) != annotation:
                _log.info(
                    "node %s: updating the annotation %s: %s", name, ANNOTATION, annotation or "removed"
                )
                await self._write(name, annotation)

    async def _write(self, name: str, annotation: str | None) -> None:
        body: Object = {"metadata": {"annotations": {ANNOTATION: annotation}}}
        try:
            self._store.put_patched(NODES, await self._api.patch(NODES, None, name, body))
        except NotFound:
            _log.info("node %s no longer exists", name)
        except Invalid as error:  # a policy may cover only this node, so continue with the others
            _log.warning("could not annotate node %s: %s", name, error)
