"""The reconciler: it compares one job with the pods that exist, and acts on the difference.

A reconcile has four steps, which `Reconciler._reconcile` lists:

1. Observe. Read the job, its pods and their nodes from the informer cache, and take the latest responses of
   its aggregator and of Prometheus. An invalid job, or one whose project is not uploaded yet, stops here.
2. Plan. The pure function `backupsync.planner.lifecycle.plan` returns the job's next state and a list of
   actions.
3. Store. Write that state into the job's `status`. This comes before any action, so an operator that is
   killed at any moment leaves no pod that its successor does not know.
4. Execute. Create and delete pods, send the aggregator its desired state, and emit events.

The reconciler is level-triggered and idempotent: an action that gets lost is planned again in the next
reconcile. The workqueue starts one when an object or a response changes, or after the delay that the previous
reconcile returned. In between, only the training progress is written, by `Reconciler.progress`.
"""

import logging
import random
import time
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final, NamedTuple

from msgspec import ValidationError, structs

import backupsync
from backupsync import reasons
from backupsync.planner.kube import pod_status
from backupsync.planner.kube.checkpoint_storage import run_uid
from backupsync.planner.kube.shared_claims import describe_conflict
from backupsync.planner.kube.template_validation import template_warnings
from backupsync.planner.lifecycle import is_idle, plan
from backupsync.planner.lifecycle.plan import MANAGER
from backupsync.planner.lifecycle.roles.sharding.default_shards import without_given_up_shards
from backupsync.planner.lifecycle.types.actions import Plan, Start
from backupsync.planner.lifecycle.types.observed import Observed, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.reasons import Remark
from backupsync.spec import BackupSyncJob
from backupsync.spec.retired import is_retired
from backupsync_operator.clock import loop_time
from backupsync_operator.controller import retired_jobs, suspected_nodes
from backupsync_operator.controller.aggregator_poller import AggregatorPollers
from backupsync_operator.controller.checkpoint_claims import ClaimUpdater
from backupsync_operator.controller.child_objects import ChildObjects
from backupsync_operator.controller.claim_permissions import permission_conflicts
from backupsync_operator.controller.executor import Executor, protect_workers
from backupsync_operator.controller.job_spec import (
    InvalidSpec,
    job_context,
    job_of,
    resolve_shards,
    start_record,
    without_given_up_default,
    written_job,
)
from backupsync_operator.controller.namespace_jobs import NamespaceTracker
from backupsync_operator.controller.observer import JobObserver, Observation
from backupsync_operator.controller.placeholders import Placeholders
from backupsync_operator.controller.project_upload import ProjectUploads
from backupsync_operator.controller.suspected_nodes import SuspicionStore
from backupsync_operator.k8s import event_recorder, pod_observer
from backupsync_operator.k8s.api import Api, NotFound
from backupsync_operator.k8s.event_recorder import EventRecorder
from backupsync_operator.k8s.informer_cache import InformerCache, Object
from backupsync_operator.k8s.kinds import JOBS, PODS, Key
from backupsync_operator.k8s.nodes import terminating_nodes
from backupsync_operator.kueue.admission import fit_to_quota
from backupsync_operator.kueue.workload_reconciler import Grant, WorkloadReconciler, affects_workload
from backupsync_operator.prometheus.poller import PrometheusPoller
from backupsync_operator.render import JobContext
from backupsync_operator.settings import Settings
from backupsync_operator.status import planner_state
from backupsync_operator.status.builder import StatusInputs
from backupsync_operator.status.writer import (
    JobRecord,
    ProgressWriter,
    StatusConflict,
    StatusWriter,
    generation_of,
)
from backupsync_operator.telemetry.metrics import OperatorMetrics

RESYNC_SECONDS: Final = 300.0
"""How often an active job is reconciled if nothing changes."""
FAST_RESYNC_SECONDS: Final = 3.0
"""The same while a pod is terminating or its node is not ready, as a timeout expires without an event."""
VOLUME_RECHECK_SECONDS: Final = 15.0
"""How often a job that is refused for a volume's permissions is checked; its claim may be bound unwatched."""
MIN_REQUEUE_SECONDS: Final = 0.02
"""The shortest delay that a reconcile returns, so that a job cannot keep the event loop busy."""
_RELOAD_REQUEUE_SECONDS: Final = 0.1

_log = logging.getLogger(__name__)


class _Blocked(NamedTuple):
    """A reconcile that stops early, because the spec is invalid or the upload is incomplete."""

    requeue_after: float | None


class _Decision(NamedTuple):
    plan: Plan
    context: JobContext
    affects_workload: bool


class Reconciler:
    """Brings each job's pods in line with its plan, which says which of them to start and stop.

    `Operator` creates one, and its workqueue calls `reconcile` on the asyncio loop: for several jobs at once,
    but never twice at once for the same job. A plan's status must be stored before any of its actions is
    executed. What the reconciler remembers about a job is only a cache, which a new leader rebuilds from that
    status.
    """

    def __init__(
        self,
        settings: Settings,
        api: Api,
        cache: InformerCache,
        *,
        operator_key: bytes,
        term: int,
        suspicions: SuspicionStore,
        pollers: AggregatorPollers,
        events: EventRecorder,
        metrics: OperatorMetrics,
        sample_poller: PrometheusPoller | None,
        wake: Callable[[Key], None],
    ) -> None:
        self._settings = settings
        self._api = api
        self._cache = cache
        self._pollers = pollers
        self._events = events
        self._metrics = metrics
        self._suspicions = suspicions
        self._sample_poller = sample_poller
        self._enqueue = wake
        self._writer = StatusWriter(api, time.time)
        children = ChildObjects(api, cache, operator_key)
        self._executor = Executor(api, cache, children, pollers, events)
        self._claims = ClaimUpdater(api, cache, events)
        self._uploads = ProjectUploads(api, cache, children, self._claims)
        self._placeholders = Placeholders(cache, children, settings.notice_keys, wake)
        self._kueue = WorkloadReconciler(api, cache, events) if settings.kueue else None
        self._records: dict[Key, JobRecord] = {}
        self._namespaces = NamespaceTracker(cache, time.time, wake)
        self._observer = JobObserver(
            settings=settings,
            api=api,
            cache=cache,
            operator_key=operator_key,
            term=term,
            suspicions=suspicions,
            pollers=pollers,
            sample_poller=sample_poller,
            placeholders=self._placeholders,
            namespaces=self._namespaces,
        )
        self.progress = ProgressWriter(
            self._write_progress, rate=settings.status_writes_per_second, interval=settings.progress_seconds
        )

    async def reconcile(self, key: Key) -> float | None:
        """Reconcile a job and return the seconds after which to requeue it, if any. Raises ApiError."""
        resource = self._cache.job(key)
        if resource is None or _is_ignored(resource):
            self._forget(key)  # owner references remove the children of a deleted job
            self._namespaces.update(key, None)
            return None
        try:
            if is_retired(resource):
                return await self._leave_alone(key, resource)
            return await self._reconcile(self._record(key, resource), resource)
        except StatusConflict as error:
            return await self._reload(key, error)
        except ValidationError as error:
            message = (
                "the operator's saved state in status.memory is malformed, so the operator does not "
                f"reconcile this job: {error}"
            )
            _log.error("job %s: %s", key, message)
            self._events.emit(key, resource["metadata"]["uid"], "Warning", reasons.MEMORY_UNREADABLE, message)
            self._namespaces.update(key, None)
            return RESYNC_SECONDS

    async def _leave_alone(self, key: Key, resource: Object) -> float | None:
        """Report a job of a kind that only earlier versions could run, and return when to check it again."""
        self._forget(key)
        self._namespaces.update(key, None)  # it takes no turn for a quota, but its pods count
        state = resource["status"].get("state") or "Pending"
        self._metrics.state(key, state)
        if state in ("Succeeded", "Failed"):
            return None
        self._metrics.each_job.refused(key, reasons.UNSUPPORTED_JOB)
        await retired_jobs.mark_unsupported(self._api, self._cache, key, resource, time.time())
        return RESYNC_SECONDS  # a status that someone else overwrites causes no reconcile

    async def _reconcile(self, record: JobRecord, resource: Object) -> float | None:
        removed_pods = self._cache.removed_pods(record.key)
        observation = await self._observe(record, resource)
        if isinstance(observation, _Blocked):
            return observation.requeue_after
        decision = self._plan(record, observation)
        await self._store(record, observation, decision)
        self._cache.forget_removed_pods(record.key, removed_pods)
        return await self._execute(record, observation, decision)

    async def _observe(self, record: JobRecord, resource: Object) -> Observation | _Blocked:
        generation = generation_of(resource)
        try:
            written = record.written_job(resource, written_job)
            record.start = await start_record(self._settings, self._api, record, resource, written)
            job = record.job(resource, job_of)
        except InvalidSpec as error:
            await self._refuse(record, generation, str(error))
            return _Blocked(requeue_after=None)  # until it is edited
        conflicts = await permission_conflicts(self._settings, self._api, self._cache, record, job)
        if generation != record.generation:
            chosen = [describe_conflict(job, conflict) for conflict in conflicts if conflict.is_chosen]
            self._note_edit(record, job, generation, chosen)
        if problems := [describe_conflict(job, found).message for found in conflicts if not found.is_chosen]:
            await self._refuse(record, generation, "; ".join(problems))
            return _Blocked(VOLUME_RECHECK_SECONDS)
        if earlier_uid := planner_state.earlier_uid(record.memory, record.uid):
            self._adopt_restored(record, job, earlier_uid)
        elif job.spec.checkpoint.resume_from:  # its aggregator reports the earlier job's uid
            record.memory = structs.replace(record.memory, restored_as=record.uid)
        if incomplete := await self._uploads.reconcile(record, self._context(record, job)):
            await self._writer.refuse(record, generation, incomplete.reason, incomplete.message)
            return _Blocked(incomplete.requeue_after)
        grant = Grant()  # without Kueue, every job is admitted
        if self._kueue is not None:
            grant = await self._kueue.admit(record, resource, self._context(record, job))
        job = fit_to_quota(job, grant.admission.capacity, record.memory.desired)
        job = resolve_shards(job, record)  # only now, so that there is a shard for each admitted worker
        record.memory = self._suspicions.without_void(record.key, record.uid, record.memory)
        return await self._observer.observe(record, job, grant)

    def _plan(self, record: JobRecord, observation: Observation) -> _Decision:
        """Decide the job's next status and actions, and where new pods may run. This sends no request."""
        job = observation.job
        planned = plan(job, observation.observed, record.memory, time.time())
        planned = observation.grant.limit(planned)
        record.start = without_given_up_default(record.start, planned.status)
        # This comes first, so that a replacement avoids a node that this very plan suspects.
        annotates_nodes = job.spec.stragglers.annotate_nodes
        self._suspicions.update(record.key, record.uid, planned.status, annotates_nodes=annotates_nodes)
        context = self._pod_context(record, observation, planned)
        return _Decision(planned, context, affects_workload(record.memory, planned.status))

    async def _store(self, record: JobRecord, observation: Observation, decision: _Decision) -> None:
        observed = observation.observed
        planned = decision.plan
        await self._write_status(record, observed, decision)
        self._metrics.state(record.key, planned.status.phase)
        if planned.status.phase in ("Succeeded", "Failed") or is_idle(planned.status, observed):
            self.progress.drop(record.key)
        else:
            self.progress.follow(record.key, loop_time())
        job = decision.context.job
        self._metrics.each_job.planned(record.key, record.uid, job, planned, time.time(), observed)
        self._report_refusals(record, observed.aggregator)

    async def _execute(
        self, record: JobRecord, observation: Observation, decision: _Decision
    ) -> float | None:
        planned = decision.plan
        context = decision.context
        placeholders_after = await self._placeholders.sync(
            record, context, self._records.values(), time.time(), may_create=observation.grant.placeable
        )
        claim_after = await self._claims.update(record, context)
        try:
            retry_after = await self._executor.execute(record, planned, context)
        finally:
            self._namespaces.update(record.key, planned.status)
        await protect_workers(self._api, self._cache, record, context)
        must_update_workload = self._kueue is not None and decision.affects_workload
        return _soonest(
            planned.requeue_after,
            retry_after,
            placeholders_after,
            claim_after,
            observation.grant.requeue_after,
            0.0 if must_update_workload else None,
            pod_observer.EVENT_READ_SECONDS if observation.needs_pod_events else None,
            self._resync_seconds(planned.status, observation.observed),
        )

    # The parts of step 1, observe.

    async def _refuse(self, record: JobRecord, generation: int, message: str) -> None:
        self._namespaces.update(record.key, None)
        self.progress.drop(record.key)  # its next write would mark the job as accepted again
        if await self._writer.refuse(record, generation, reasons.INVALID_SPEC, message):
            self._events.emit(record.key, record.uid, "Warning", reasons.INVALID_SPEC, message)
        self._metrics.state(record.key, str(record.status["state"]))
        self._metrics.each_job.refused(record.key, reasons.INVALID_SPEC)

    def _note_edit(
        self, record: JobRecord, job: BackupSyncJob, generation: int, about_claims: Iterable[Remark]
    ) -> None:
        """Reset the job's backoffs and warn about its spec, once for each `metadata.generation`."""
        record.set_generation(generation)  # after an edit, rejected objects may be accepted
        if record.status.get("observedGeneration") != generation:  # not again at every start of the operator
            for warning in (*template_warnings(job), *about_claims):
                self._events.emit(record.key, record.uid, "Warning", warning.reason, warning.message)
        if job.spec.stragglers.annotate_nodes and not self._settings.may_annotate_nodes:
            message = suspected_nodes.NOT_ALLOWED
            self._events.emit(record.key, record.uid, "Warning", reasons.NODES_NOT_ANNOTATED, message)

    def _adopt_restored(self, record: JobRecord, job: BackupSyncJob, earlier_uid: str) -> None:
        """Let a job that was restored from a backup resume from the checkpoints of `earlier_uid`."""
        origin = record.memory.origin or earlier_uid
        message = f"this job's status was restored from a backup or copy of the job with uid {earlier_uid}"
        other_jobs = (other for other in self._cache.objects(JOBS) if other["metadata"]["uid"] != record.uid)
        shares_storage = self._context(record, job).place.kind != "Claim"
        if shares_storage and origin in map(run_uid, other_jobs):  # its aggregator would fence the original's
            origin = ""
            message = f"{message}, which still exists and keeps its checkpoints"
        else:
            message = f"{message}, and this job takes over its checkpoints"
        pods = self._cache.owned(PODS, record.key, record.uid)
        record.memory = planner_state.restored_state(record.memory, record.uid, origin, pods)
        self._events.emit(record.key, record.uid, "Normal", reasons.RESTORED, message)

    def _context(self, record: JobRecord, job: BackupSyncJob) -> JobContext:
        return job_context(self._settings, record, resolve_shards(job, record), record.memory)

    # The parts of step 2, plan.

    def _pod_context(self, record: JobRecord, observation: Observation, planned: Plan) -> JobContext:
        job = without_given_up_shards(observation.job, planned.status)
        context = replace(
            job_context(self._settings, record, job, planned.status),
            placements=observation.grant.placements,
            # Only pods avoid these nodes. A Kueue Workload must not change with them.
            suspected=self._observer.suspected_nodes(),
            pod_nodes={
                replica.id: replica.node
                for replica in observation.observed.replicas
                if replica.phase != "Exited" and not replica.stopping
            },
        )
        if not any(isinstance(action, Start) for action in planned.actions):
            return context  # scanning all nodes is needed only for new pods
        nodes = self._cache.nodes
        used_nodes = nodes.keys() & context.pod_nodes.values()
        return replace(
            context,
            leaving=terminating_nodes(nodes, self._settings.notice_keys),
            node_labels={name: nodes[name]["metadata"].get("labels") or {} for name in used_nodes},
        )

    # The parts of step 3, store.

    async def _write_status(self, record: JobRecord, observed: Observed, decision: _Decision) -> None:
        """Write the status if something important has changed; the rest waits for a progress update."""
        planned = decision.plan
        memory = planned.status
        inputs = StatusInputs(
            job=decision.context.job,
            generation=record.generation,
            replicas=observed.replicas,
            images=record.start.images,
            defaults=record.start.defaults,
            operator_version=backupsync.__version__,
            explanation=planned.explanation,
            aggregator_ready=self._is_aggregator_ready(record, memory, observed),
            verdicts=planned.assessment.verdicts if planned.assessment is not None else (),
            remarks=observed.aggregator.remarks if observed.aggregator is not None else None,
        )
        if memory.key != record.memory.key:
            record.secret_at = None  # the Secret may have another name now
        must_write = record.needs_write(memory, record.generation)
        if must_write:
            await self._writer.write(record, memory, inputs)
            self.progress.written(record.key, loop_time())
        record.memory = memory
        record.status_inputs = inputs
        if not must_write and is_idle(memory, observed):  # an idle job gets no periodic updates
            await self._writer.write_progress(record)

    def _is_aggregator_ready(self, record: JobRecord, memory: JobStatus, observed: Observed) -> bool:
        pod = self._observer.aggregator_pod(record, memory)
        # Use the container's readiness, because a failed sidecar keeps the pod from being ready.
        if pod is None or not pod_status.container_status(pod["status"], "aggregator").get("ready"):
            return False
        current = ReplicaId("aggregator", 0, memory.aggregator.attempt)
        return all(replica.node_ready for replica in observed.replicas if replica.id == current)

    def _report_refusals(self, record: JobRecord, reported: AggregatorStatus | None) -> None:
        refusals = reported.refusals if reported is not None else ()
        messages, record.refusals = event_recorder.refusal_events(refusals, record.refusals, time.time())
        for message in messages:
            self._events.emit(record.key, record.uid, "Warning", reasons.PEER_REFUSED, message)

    # The parts of step 4, execute.

    def _resync_seconds(self, memory: JobStatus, observed: Observed) -> float | None:
        if any(replica.stopping or self._node_not_ready(replica.node) for replica in observed.replicas):
            return FAST_RESYNC_SECONDS
        if is_idle(memory, observed):
            return None
        jitter = 0.9 + 0.2 * random.random()  # so that not all jobs are due at the same moment
        return RESYNC_SECONDS * jitter

    def _node_not_ready(self, name: str) -> bool:
        node = self._cache.nodes.get(name) or {}
        conditions = node.get("status", {}).get("conditions") or ()  # the cache keeps only `Ready`
        return any(condition["status"] != "True" for condition in conditions)

    # The state that is kept between reconciles.

    def _record(self, key: Key, resource: Object) -> JobRecord:
        """Return the job's record, or a new one if the job was recreated or its `memory` was changed."""
        record = self._records.get(key)
        if record is None or not record.adopt_version(resource):
            self._forget(key)
            record = JobRecord(key, resource)
            self._records[key] = record
        return record

    def _forget(self, key: Key) -> None:
        self._records.pop(key, None)
        self._pollers.drop(key)
        if self._sample_poller is not None:
            self._sample_poller.drop(key)
        self.progress.drop(key)
        self._metrics.state(key, None)
        self._metrics.each_job.forget(key)

    async def _reload(self, key: Key, conflict: Exception) -> float | None:
        """Drop the job's record and read the job again. Return the requeue delay; None if it is gone."""
        _log.info("job %s: its status changed on the server, reading it again: %s", key, conflict)
        self._records.pop(key, None)
        cached = self._cache.job(key)
        try:
            self._cache.put(JOBS, await self._api.read(JOBS, key.namespace, key.name))
        except NotFound:
            if cached is not None:
                self._cache.remove(JOBS, cached)
            self._forget(key)
            self._namespaces.update(key, None)
            return None
        return _RELOAD_REQUEUE_SECONDS

    async def _write_progress(self, key: Key) -> bool:
        """Write a job's latest progress between two reconciles, and return whether its status changed."""
        record = self._records.get(key)
        if record is None:
            return False
        try:
            changed = await self._writer.write_progress(record, self._pollers.state(key).latest)
        except StatusConflict as error:
            await self._reload(key, error)
            self._enqueue(key)  # a change of only the status does not enqueue the job
            return False
        if changed:
            self._metrics.each_job.progressed(key, record.written, time.time())
        return changed


def _is_ignored(resource: Object) -> bool:
    policy = (resource.get("spec") or {}).get("runPolicy") or {}
    return "deletionTimestamp" in resource["metadata"] or policy.get("managedBy") not in (None, MANAGER)


def _soonest(*delays: float | None) -> float | None:
    return min((max(seconds, MIN_REQUEUE_SECONDS) for seconds in delays if seconds is not None), default=None)
