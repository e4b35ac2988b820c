"""Reconciles each job's Kueue Workload, one step per reconcile.

If Kueue rejects a request or does not respond, a waiting job stays queued and a running job keeps running.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, NamedTuple
from weakref import WeakSet

from msgspec import structs

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.kube.names import QUEUE_LABEL
from backupsync.planner.lifecycle.types.actions import Plan, Start
from backupsync.planner.lifecycle.types.observed import Rejection
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.spec.pods import value_at
from backupsync_operator.k8s import pod_observer
from backupsync_operator.k8s.api import (
    AlreadyExists,
    Api,
    ApiError,
    Conflict,
    Invalid,
    KindNotServed,
    NotFound,
)
from backupsync_operator.k8s.event_recorder import EventRecorder
from backupsync_operator.k8s.informer_cache import InformerCache, Object, owned_by
from backupsync_operator.k8s.kinds import FLAVORS, POD_PRIORITIES, PODS, PRIORITIES, WORKLOADS, Kind
from backupsync_operator.kueue import admission
from backupsync_operator.kueue.admission import (
    Admission,
    JobQueueState,
    decide,
    effective_queue,
    has_quota,
    needed_pods_run,
)
from backupsync_operator.kueue.topology import TopologyCheck
from backupsync_operator.kueue.workload import (
    DIGEST_ANNOTATION,
    KEPT_ANNOTATION,
    PRIORITY_LABEL,
    Priority,
    default_priority,
    flavors_of,
    placements,
    pod_sets,
    priority_fields,
    queue_of,
    requested_priority,
    workload,
    workload_name,
)
from backupsync_operator.render import JobContext
from backupsync_operator.render.scheduling import Placement
from backupsync_operator.status.writer import JobRecord

RETRY_SECONDS: Final = 5.0
"""How soon to try again after a request to Kueue has failed."""
_CONFLICT_RETRY_SECONDS: Final = 0.5
"""How soon to try again after Kueue wrote to a Workload first. The watch delivers its change meanwhile."""
CACHE_SECONDS: Final = 60.0
"""How long flavors and priority classes, which rarely change, are cached."""

NOT_INSTALLED: Final = f"Kueue is not installed in this cluster, or does not serve {WORKLOADS.api_version}"

_log = logging.getLogger(__name__)


class Grant(NamedTuple):
    """What Kueue allows a job to do, where its pods must run, and when to reconcile it again."""

    admission: Admission = Admission()
    placements: Mapping[str, Placement] = {}
    requeue_after: float | None = None
    rejections: tuple[Rejection, ...] = ()
    """Why Kueue keeps the job from getting all of its pods."""
    placeable: bool = True
    """False while the Workload or its flavors cannot be read: a new pod could land outside its quota."""

    def limit(self, plan: Plan) -> Plan:
        """Return `plan` without new pods unless they are `placeable`. The next reconcile plans them again."""
        if self.placeable:
            return plan
        return structs.replace(plan, actions=tuple(a for a in plan.actions if not isinstance(a, Start)))


async def watch_workloads(
    api: Api, namespaces: tuple[str, ...], watch: Callable[[], Awaitable[None]]
) -> None:
    """Run `watch` once Kueue is installed, since watching a kind that is not served would be fatal."""
    logged = ""
    while True:
        try:
            served = [await api.served(WORKLOADS, namespace) for namespace in namespaces or (None,)]
            problem = "" if all(served) else NOT_INSTALLED
        except ApiError as error:
            problem = str(error)
        if not problem:
            return await watch()
        if problem != logged:
            _log.warning("jobs with a queue label cannot start until Kueue is available: %s", problem)
            logged = problem
        await asyncio.sleep(RETRY_SECONDS)


class WorkloadReconciler:
    """Keeps a Kueue Workload for each job that has a queue label, and says what Kueue has granted.

    `Reconciler` creates one if Kueue is enabled, and awaits `admit` in a job's reconcile, before it decides
    which pods to start and stop. This class creates and deletes no pods: the rest of the reconcile does that,
    within the returned `Grant`. A failure of Kueue must never stop a job that is running.
    """

    def __init__(self, api: Api, store: InformerCache, events: EventRecorder) -> None:
        self._api = api
        self._store = store
        self._events = events
        self._topology = TopologyCheck(api, self._flavor, events)
        self._read_objects: dict[tuple[Kind, str], tuple[float, Object]] = {}
        self._default: tuple[float, Priority | None] = (0.0, None)
        self._unqueued: WeakSet[JobRecord] = WeakSet()
        """Jobs without a queue label that are known to have no Workload."""

    async def admit(self, record: JobRecord, resource: Object, context: JobContext) -> Grant:
        """Update the job's Workload, and return what the job may do now.

        Raises ApiError only on a transient failure to look up the Workload, or to delete a needless one.
        """
        label = queue_of(resource)
        state = self._job_state(record, resource, context)
        try:
            existing = await self._find(record, label)
        except (Invalid, KindNotServed) as error:
            _log.warning("job %s: queue %s: cannot read the Kueue Workload: %s", record.key, label, error)
            if not state.alive:
                return Grant(Admission(_describe_error(label, error)), requeue_after=RETRY_SECONDS)
            if isinstance(error, KindNotServed):
                return Grant(requeue_after=RETRY_SECONDS)
            return _without_new_pods(Admission(), error)
        queue = effective_queue(label, existing, state)
        if not queue:
            if existing is not None:
                await self._delete(existing)
            return Grant()
        state = state._replace(ready=self._pods_ready(record, context, existing))
        permission = decide(queue, existing, state)
        requeue_after: float | None
        try:
            if existing is not None and queue != label and record.memory.active:
                existing = await self._keep_in_queue(record, existing, queue)
            changed = await self._apply_update(record, resource, context, permission, existing)
            requeue_after = 0.0 if changed else None
        except Conflict:
            requeue_after = _CONFLICT_RETRY_SECONDS
        except ApiError as error:
            _log.warning("job %s: queue %s: cannot update the Kueue Workload: %s", record.key, queue, error)
            requeue_after = RETRY_SECONDS
            if permission.held:  # a failed write does not affect an admitted job
                keeps_running = state.alive and not permission.evicted
                permission = permission._replace(held="" if keeps_running else _describe_error(queue, error))
        await self._topology.warn(record, queue, existing)
        try:
            pod_placements = await self._placements(permission, existing)
        except ApiError as error:
            _log.warning("job %s: queue %s: cannot read the ResourceFlavors: %s", record.key, queue, error)
            if state.running:
                return _without_new_pods(permission, error)
            return Grant(permission._replace(held=_describe_error(queue, error)), requeue_after=RETRY_SECONDS)
        return Grant(permission, pod_placements, requeue_after, _beyond_quota(queue, permission, state))

    def _job_state(self, record: JobRecord, resource: Object, context: JobContext) -> JobQueueState:
        pods = self._store.owned(PODS, record.key, record.uid)
        alive = [
            name for name, pod in pods.items() if pod["status"].get("phase") not in ("Succeeded", "Failed")
        ]
        # Pods are identified by name, because one that lost its labels still uses quota.
        replicas = filter(None, map(names.replica_named, alive))
        spec = context.job.spec
        return JobQueueState(
            phase=record.memory.phase,
            total=spec.aggregation.total,
            suspend=spec.run_policy.suspend,
            workers=sum(replica.role == "worker" for replica in replicas),
            alive=bool(alive),
            priority=_priority_label(resource),
        )

    def _pods_ready(self, record: JobRecord, context: JobContext, existing: Object | None) -> bool | None:
        ready = _ready(record.memory)
        if ready or existing is None:
            return ready
        now = time.time()
        pods = self._store.owned(PODS, record.key, record.uid).values()
        grace_seconds = context.job.spec.run_policy.node_lost_grace_seconds
        replicas = pod_observer.replicas(pods, None, self._store.nodes, now, grace_seconds)
        return needed_pods_run(context, existing, replicas, now) or ready

    async def _find(self, record: JobRecord, label: str) -> Object | None:
        """Return the job's Workload from the cache, or else from the API server, as the watch may lag."""
        if cached := self._store.owned(WORKLOADS, record.key, record.uid):
            return next(iter(cached.values()))
        if label:
            return await self._fetch(record)
        # A job without a label is looked up once: it may have lost the label while no operator was running.
        if record in self._unqueued or not record.memory.aggregator.attempt:
            return None
        with contextlib.suppress(Invalid, KindNotServed):
            if (existing := await self._fetch(record)) is not None:
                return existing
        self._unqueued.add(record)
        return None

    async def _fetch(self, record: JobRecord) -> Object | None:
        existing = await self._api.find(WORKLOADS, record.key.namespace, workload_name(record.key.name))
        if not existing:
            return None
        self._store.put(WORKLOADS, existing)
        meta = existing["metadata"]
        ours = (meta.get("labels") or {}).get(names.JOB_LABEL) == record.key.name
        if ours and not meta.get("ownerReferences") and not owned_by(existing, record.uid):
            await self._delete(existing)  # it was restored or orphaned, and nothing else would free its name
        return self._store.owned(WORKLOADS, record.key, record.uid).get(meta["name"])

    async def _keep_in_queue(self, record: JobRecord, existing: Object, queue: str) -> Object:
        """Warn once that a running job stays in `queue` despite its label; return the annotated Workload."""
        if KEPT_ANNOTATION in (existing["metadata"].get("annotations") or {}):
            return existing
        existing = await self._patch(existing, {"metadata": {"annotations": {KEPT_ANNOTATION: "true"}}})
        message = (
            f"the label {QUEUE_LABEL} was changed or removed while the job was running, so the job stays in "
            f"queue {queue}; suspend and resume the job to apply the change"
        )
        self._events.emit(record.key, record.uid, "Warning", reasons.QUEUE_UNCHANGED, message)
        return existing

    async def _apply_update(
        self,
        record: JobRecord,
        resource: Object,
        context: JobContext,
        permission: Admission,
        existing: Object | None,
    ) -> bool:
        now = time.time()
        match permission.update, existing:
            case "request", _:
                return await self._request(record, resource, context, existing)
            case "", _:
                return False
            case "deletion", dict():
                await self._delete(existing)
            case "release", dict():
                await self._patch_status(existing, admission.release_patch(existing, now))
            case "reclaim", dict():
                total = context.job.spec.aggregation.total
                await self._patch_status(existing, admission.reclaim_patch(existing, total))
            case "ready", dict():
                await self._patch_status(existing, admission.ready_patch(existing, now))
            case "unready", dict():
                await self._patch_status(existing, admission.unready_patch(existing, now))
            case "priority", dict():
                priority = await self._priority_class(PRIORITIES.group, _priority_label(resource))
                metadata = {"annotations": {DIGEST_ANNOTATION: None}}
                await self._patch(existing, {"metadata": metadata, "spec": priority_fields(priority)})
            case "finish", dict():
                ends = (c.message for c in record.memory.conditions if c.type == record.memory.phase)
                message = next(ends, "") or "the job has ended"
                status = admission.finished_patch(existing, record.memory.phase, message, now)
                await self._patch_status(existing, status)
        return True

    async def _request(
        self, record: JobRecord, resource: Object, context: JobContext, existing: Object | None
    ) -> bool:
        requested_pod_sets = pod_sets(context)
        requested = requested_priority(resource, requested_pod_sets)
        if requested is None:
            priority = await self._default_priority()
        else:
            priority = await self._priority_class(*requested)
        queue = queue_of(resource) or (existing or {})["spec"]["queueName"]
        body = workload(context, queue, requested_pod_sets, priority)
        if existing is None:
            try:
                self._store.put(WORKLOADS, await self._api.create(WORKLOADS, record.key.namespace, body))
            except AlreadyExists as error:  # an earlier job's, which awaits garbage collection
                raise Conflict(error.code, error.reason, str(error)) from error
            return True
        annotations = body["metadata"]["annotations"]
        if value_at(existing, "metadata", "annotations", DIGEST_ANNOTATION) == annotations[DIGEST_ANNOTATION]:
            return False
        if has_quota(existing):  # it waits for an admission check and is now immutable
            await self._delete(existing)
        else:
            spec = {"priority": None, "priorityClassRef": None} | body["spec"]
            await self._patch(existing, {"metadata": {"annotations": annotations}, "spec": spec})
        return True

    async def _priority_class(self, group: str, name: str) -> Priority:
        kind = PRIORITIES if group == PRIORITIES.group else POD_PRIORITIES
        return Priority(group, name, int((await self._read_cached(kind, name)).get("value", 0)))

    async def _default_priority(self) -> Priority | None:
        """Return the cluster's `globalDefault` PriorityClass, as Kueue's own integrations use it."""
        now = time.time()
        read_at, priority = self._default
        if not read_at <= now < read_at + CACHE_SECONDS:
            try:
                priority = default_priority(await self._api.read_all(POD_PRIORITIES, None))
            except Invalid as error:  # a Role that the user maintains may not allow listing them
                _log.warning(
                    "cannot read the default PriorityClass, so jobs are queued without it: %s", error
                )
            self._default = now, priority
        return priority

    async def _placements(self, permission: Admission, existing: Object | None) -> Mapping[str, Placement]:
        if existing is None or permission.held or permission.capacity is None:
            return {}
        return placements(existing, {name: await self._flavor(name) for name in flavors_of(existing)})

    async def _flavor(self, name: str) -> Object:
        try:
            return await self._read_cached(FLAVORS, name)
        except ApiError:
            if (FLAVORS, name) not in self._read_objects:
                raise
            return self._read_objects[FLAVORS, name][1]

    async def _read_cached(self, kind: Kind, name: str) -> Object:
        now = time.time()
        read_at, resource = self._read_objects.get((kind, name), (0.0, {}))
        if not read_at <= now < read_at + CACHE_SECONDS:
            resource = await self._api.read(kind, None, name)
            self._read_objects[kind, name] = now, resource
        return resource

    async def _patch_status(self, existing: Object, status: dict[str, Any]) -> None:
        version = {"resourceVersion": existing["metadata"]["resourceVersion"]}
        await self._patch(existing, {"metadata": version, "status": status}, "status")

    async def _patch(self, existing: Object, body: Object, subresource: str = "") -> Object:
        meta = existing["metadata"]
        updated = await self._api.patch(WORKLOADS, meta["namespace"], meta["name"], body, subresource)
        self._store.put_patched(WORKLOADS, updated)
        return updated

    async def _delete(self, existing: Object) -> None:
        meta = existing["metadata"]
        with contextlib.suppress(NotFound, KindNotServed, Conflict):
            await self._api.delete(WORKLOADS, meta["namespace"], meta["name"], uid=meta["uid"])
        self._store.remove(WORKLOADS, existing)


def affects_workload(before: JobStatus, after: JobStatus) -> bool:
    """Whether a job has changed in a way that its Workload must reflect."""
    return (before.phase, _ready(before)) != (after.phase, _ready(after))


def _ready(memory: JobStatus) -> bool | None:
    ready = next((c for c in memory.conditions if c.type == "Ready"), None)
    if ready is None:
        return None
    if ready.status == "Unknown":
        # The pods of a DDP job all run, and its script may prepare for longer than Kueue waits for them.
        return True if ready.reason == reasons.JOINING else None
    return ready.status == "True"


def _priority_label(resource: Object) -> str:
    return str((resource["metadata"].get("labels") or {}).get(PRIORITY_LABEL) or "")


def _without_new_pods(permission: Admission, error: ApiError) -> Grant:
    message = (
        "no pod is created until the operator can read the job's Kueue Workload and its ResourceFlavors: "
        f"{error}"
    )
    waiting = Rejection(reason=reasons.FLAVOR_UNKNOWN, message=message)
    return Grant(permission, requeue_after=RETRY_SECONDS, rejections=(waiting,), placeable=False)


def _beyond_quota(queue: str, permission: Admission, state: JobQueueState) -> tuple[Rejection, ...]:
    """Return a rejection if the job has grown, since Kueue only lets an admitted Workload shrink."""
    if permission.capacity is None or permission.capacity >= state.total:
        return ()
    message = (
        f"queue {queue} admitted {permission.capacity} workers, but the job now requests {state.total}; "
        "suspend and resume the job to queue it with all workers"
    )
    return (Rejection(reason=reasons.BEYOND_QUOTA, message=message),)


def _describe_error(queue: str, error: ApiError) -> str:
    return f"queue {queue}: {NOT_INSTALLED if isinstance(error, KindNotServed) else error}"
