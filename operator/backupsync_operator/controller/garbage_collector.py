"""Periodic resync of the informer cache, and garbage collection of orphaned pods.

A restarted watch does not report the deletions that it missed, so every kind is relisted afterwards and every
few minutes. Pods of deleted jobs are removed here if the Kubernetes garbage collector cannot remove them:
when their node is lost, or when a backup tool has removed their owner references.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Iterator
from typing import Final

from backupsync.planner.kube import names
from backupsync.planner.moves import Backoff
from backupsync.spec.retired import job_of_retired_pod
from backupsync_operator.clock import loop_time
from backupsync_operator.controller.child_objects import ChildObjects
from backupsync_operator.controller.workqueue import WorkQueue
from backupsync_operator.k8s.api import Api, ApiError, Invalid
from backupsync_operator.k8s.informer_cache import InformerCache, Object, key_of
from backupsync_operator.k8s.kinds import CHILDREN, JOBS, NODES, PODS, WORKLOADS, Kind
from backupsync_operator.k8s.nodes import node_state

SELECTOR: Final = f"{names.MANAGED_BY_LABEL}={names.MANAGED_BY}"
LIST_SECONDS: Final = 300.0
"""The interval between relists, which find the deletions that the watches have missed."""
MIN_BACKOFF_SECONDS: Final = 0.5
"""The delay after a failed relist. It doubles with each further failure, up to `LIST_SECONDS`."""
SWEEP_SECONDS: Final = 10.0
"""Interval between searches of the cache for the pods of deleted jobs."""
LOST_SECONDS: Final = 30.0
"""How long the node of a deleted job's pod must be unreachable before the pod is force-deleted."""

_log = logging.getLogger(__name__)


class GarbageCollector:
    """Periodically resyncs the operator's informer cache, and deletes the pods of deleted jobs."""

    def __init__(
        self,
        api: Api,
        store: InformerCache,
        children: ChildObjects,
        queue: WorkQueue,
        namespaces: tuple[str, ...],
    ) -> None:
        self._api = api
        self._store = store
        self._children = children
        self._queue = queue
        self._namespaces: tuple[str | None, ...] = namespaces or (None,)
        self._cluster_wide = not namespaces
        self._resync_requested = asyncio.Event()
        self._failures: Counter[str | None] = Counter()
        """By namespace (None: the whole cluster), how many relists in a row have failed."""

    def request_resync(self) -> None:
        """Have all watched objects listed again now, because the watches may have missed deletions."""
        self._resync_requested.set()

    async def run(self) -> None:
        """Resync the cache and delete orphaned pods until cancelled. Failures are logged and retried."""
        due = dict.fromkeys(self._namespaces, loop_time() + LIST_SECONDS)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(min(loop_time() + SWEEP_SECONDS, *due.values())):
                    await self._resync_requested.wait()
            requested = self._resync_requested.is_set()
            self._resync_requested.clear()
            try:
                for namespace in self._namespaces:
                    if requested or loop_time() >= due[namespace]:
                        due[namespace] = loop_time() + LIST_SECONDS  # in case `prune` raises
                        due[namespace] = loop_time() + await self.prune(namespace)
                await self.force_delete_stuck_pods()
                await self.delete_orphaned_pods()
            except ApiError as error:
                _log.warning("garbage collection failed: %s", error)
            except Exception:  # one bad object must not stop the operator
                _log.exception("internal error in garbage collection; retrying in %.0f s", SWEEP_SECONDS)

    async def prune(self, namespace: str | None) -> float:
        """Drop a namespace's deleted objects from the cache, and return the seconds until the next relist."""
        errors: list[ApiError] = []
        kinds = [JOBS, *CHILDREN]
        if any(self._store.objects(WORKLOADS)):
            kinds.append(WORKLOADS)
        if self._cluster_wide:
            kinds.append(NODES)
        for kind in kinds:
            try:
                await self._prune(kind, namespace)
            except ApiError as error:  # continue with the other kinds
                errors.append(error)
        if not errors:
            self._failures[namespace] = 0
            return LIST_SECONDS
        self._failures[namespace] += 1
        pause = Backoff(MIN_BACKOFF_SECONDS, LIST_SECONDS).after_tries(self._failures[namespace])
        _log.warning(
            "could not list all objects for the periodic resync, retrying in %.1f s: %s", pause, errors[0]
        )
        return pause

    async def _prune(self, kind: Kind, namespace: str | None) -> None:
        cached_uids = {cached["metadata"]["uid"] for cached in self._store.objects(kind)}
        listed_uids = await self._api.uids(kind, namespace, SELECTOR if kind in CHILDREN else "")
        for key in self._store.prune(kind, namespace, cached_uids, listed_uids):
            _log.info("job %s: the watch missed the deletion of one of its %s", key, kind.plural)
            self._queue.add(key)

    async def force_delete_stuck_pods(self) -> None:
        """Force-delete the pods of deleted jobs that are stuck on lost nodes. Raises ApiError."""
        terminating = filter(_is_deleting, self._store.objects(PODS))
        for pod in [pod for pod in terminating if self._job_is_deleted(pod) and self._is_on_lost_node(pod)]:
            name = f"{pod['metadata']['namespace']}/{pod['metadata']['name']}"
            _log.info("pod %s: force-deleting it, because its job was deleted and its node is lost", name)
            with _ignore_rejection():
                await self._children.delete(PODS, pod, 0.0)

    async def delete_orphaned_pods(self) -> None:
        """Delete the pods of deleted jobs that have no owner reference. Raises ApiError."""
        for pod in [pod for pod in self._store.objects(PODS) if self._is_ownerless(pod)]:
            if (key := key_of(PODS, pod)) is None:
                continue
            with _ignore_rejection():
                job = await self._api.find(JOBS, key.namespace, key.name)  # the cache may lag
                if not job or job["metadata"]["uid"] != _uid_of_job(pod):
                    name = pod["metadata"]["name"]
                    _log.info("pod %s/%s: deleting it, because its job was deleted", key.namespace, name)
                    await self._children.delete(PODS, pod)

    def _is_ownerless(self, pod: Object) -> bool:
        meta = pod["metadata"]
        is_placeholder = names.placeholder_number(meta["name"]) is not None
        is_ours = bool(_uid_of_job(pod)) and (is_placeholder or _is_replica(pod))
        if not is_ours or meta.get("ownerReferences") or _is_deleting(pod):
            return False
        return self._job_is_deleted(pod)

    def _job_is_deleted(self, pod: Object) -> bool:
        key = key_of(PODS, pod)
        job = None if key is None else self._store.job(key)
        return job is None or _is_deleting(job) or job["metadata"]["uid"] != _uid_of_job(pod)

    def _is_on_lost_node(self, pod: Object) -> bool:
        nodes = self._store.nodes if self._cluster_wide else None
        node = node_state(pod, nodes, time.time(), LOST_SECONDS, self._store.deleted_nodes)
        return node.lost and _is_replica(pod)


@contextlib.contextmanager
def _ignore_rejection() -> Iterator[None]:
    """Only log a rejection, as for lack of a Role, so that one namespace does not block the others."""
    try:
        yield
    except Invalid as error:
        _log.warning("garbage collection failed: %s", error)


def _is_replica(pod: Object) -> bool:
    name = pod["metadata"]["name"]
    return names.replica_named(name) is not None or bool(job_of_retired_pod(name))


def _is_deleting(cached: Object) -> bool:
    return "deletionTimestamp" in cached["metadata"]


def _uid_of_job(pod: Object) -> str:
    return str((pod["metadata"].get("labels") or {}).get(names.UID_LABEL) or "")
