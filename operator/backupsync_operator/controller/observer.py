"""Collects what the planner needs to know about a job: its pods, their nodes, its aggregator, its step times.

Almost all of it comes from the informer cache and from the pollers, which run in the background. Only the
events of pending pods and of their claims, and the user's own PVCs, are read from the API server.
"""

import time
from dataclasses import dataclass, replace
from typing import NamedTuple

from msgspec import structs

from backupsync.planner.kube import names, pod_status
from backupsync.planner.kube.checkpoint_storage import CheckpointLocation, gathers_files, training_uid
from backupsync.planner.lifecycle.roles.aggregator import overdue_seconds
from backupsync.planner.lifecycle.types.observed import Observed, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.samples import Samples
from backupsync.protocol.launch_config import control_token
from backupsync.spec import BackupSyncJob
from backupsync_operator.controller import claim_diagnosis
from backupsync_operator.controller.aggregator_poller import AggregatorPollers, PollState, PollTarget
from backupsync_operator.controller.checkpoint_claims import deletion_message, has_shared_storage
from backupsync_operator.controller.job_secret_keys import job_key, job_key_id
from backupsync_operator.controller.job_spec import job_context
from backupsync_operator.controller.namespace_jobs import NamespaceTracker
from backupsync_operator.controller.placeholders import Placeholders
from backupsync_operator.controller.resumed_jobs import resume_advice
from backupsync_operator.controller.suspected_nodes import SuspicionStore, suspects
from backupsync_operator.k8s import pod_observer
from backupsync_operator.k8s.api import Api
from backupsync_operator.k8s.informer_cache import InformerCache, Object, owned_by
from backupsync_operator.k8s.kinds import CLAIMS, PODS
from backupsync_operator.k8s.nodes import has_karpenter, is_single_node, with_notices
from backupsync_operator.kueue.workload_reconciler import Grant
from backupsync_operator.prometheus.poller import PrometheusPoller
from backupsync_operator.prometheus.queries import JobQuery
from backupsync_operator.render.pods import spreads_gpu_workers
from backupsync_operator.render.shard_placement import follows_workers
from backupsync_operator.settings import Settings
from backupsync_operator.status.writer import JobRecord


class Observation(NamedTuple):
    """A job and its surroundings at the beginning of a reconcile."""

    job: BackupSyncJob
    """The job, with no more workers than Kueue has admitted."""
    grant: Grant
    observed: Observed
    needs_pod_events: bool
    """Whether only events say why a pod is pending. They are not watched, so the job must be requeued."""


@dataclass(frozen=True, kw_only=True)
class JobObserver:
    """Collects the planner's inputs, and points the background pollers at the job's current aggregator."""

    settings: Settings
    api: Api
    cache: InformerCache
    operator_key: bytes
    term: int
    suspicions: SuspicionStore
    pollers: AggregatorPollers
    sample_poller: PrometheusPoller | None
    placeholders: Placeholders
    namespaces: NamespaceTracker

    async def observe(self, record: JobRecord, job: BackupSyncJob, grant: Grant) -> Observation:
        """Collect the inputs of a job's reconcile, and update its `record`."""
        observed = self._from_caches(record, job, grant)
        needs_pod_events = any(map(pod_observer.is_pending_without_reason, observed.replicas))
        written_spec = (self.cache.job(record.key) or {}).get("spec", {})
        observed = await self._with_pod_events(record, observed, written_spec)
        observed = await self._with_claim_events(record, observed)
        needs_pod_events |= record.pending_claims.needs_refresh
        shared_storage = await has_shared_storage(self.api, record, job)
        placeholders = self.placeholders.observe(record, time.time())
        observed = structs.replace(observed, shared_storage=shared_storage, placeholders=placeholders)
        return Observation(job, grant, observed, needs_pod_events)

    def suspected_nodes(self) -> tuple[str, ...]:
        """Return the nodes that new pods avoid, because a job suspects them of being slow."""
        return suspects(self.suspicions.current(), self.cache.nodes)

    def aggregator_pod(self, record: JobRecord, memory: JobStatus) -> Object | None:
        """Return the pod of the job's current aggregator, or None."""
        name = names.pod_name(record.key.name, ReplicaId("aggregator", 0, memory.aggregator.attempt))
        return self.cache.owned(PODS, record.key, record.uid).get(name)

    def _from_caches(self, record: JobRecord, job: BackupSyncJob, grant: Grant) -> Observed:
        record.last_answer = self.pollers.state(record.key).last_answer or record.last_answer
        polled = self._poll_aggregator(record, job)
        pods = self.cache.owned(PODS, record.key, record.uid)
        nodes = self.cache.nodes if self.settings.cluster_wide else None
        grace = job.spec.run_policy.node_lost_grace_seconds
        context = job_context(self.settings, record, job, record.memory)
        place = context.place
        deleted_nodes = self.cache.deleted_nodes
        replicas = pod_observer.replicas(
            pods.values(), polled.latest, nodes, time.time(), grace, deleted_nodes
        )
        removed = (pod for pod in self.cache.removed_pods(record.key) if owned_by(pod, record.uid))
        used_nodes = {replica.node for replica in replicas if replica.id.role == "worker"}
        worker_nodes = {name: self.cache.nodes[name] for name in used_nodes if name in self.cache.nodes}
        return Observed(
            replicas=with_notices(replicas, nodes or {}, self.settings.notice_keys),
            removed=pod_observer.replicas(removed, None, None, time.time(), grace),
            aggregator=polled.latest,
            last_answer=record.last_answer,
            awaits_first_poll=polled.is_new,
            aggregator_overdue=polled.overdue,
            samples=self._samples(record, job),
            suspect_nodes=self.suspected_nodes(),
            single_node=is_single_node(self.cache.nodes),
            spreads_gpu_workers=spreads_gpu_workers(context),
            workers_on_karpenter=has_karpenter(worker_nodes),
            shards_follow_workers=follows_workers(replace(context, placements=grant.placements)),
            samples_interval=self.settings.prometheus_interval_seconds,
            why_queued=grant.admission.held,
            evicted=grant.admission.evicted,
            has_queue_quota=grant.admission.capacity is not None,
            term=self.term,
            uses_pods=True,
            durable=place.durable,
            storage_message=place.message,
            checkpoint_loss_cause=self._checkpoint_loss(record, place),
            gathers_files=gathers_files(context.job),
            resume_advice=resume_advice(context),
            rejections=record.backoff.rejections + record.surge_backoff.rejections + grant.rejections,
            namespace=self.namespaces.observe(record.key),
            awaits_first_try=record.awaits_first_try,
            key_id=job_key_id(self.operator_key, record.uid),
            key_accepted=polled.token_accepted,
        )

    async def _with_pod_events(self, record: JobRecord, observed: Observed, spec: Object) -> Observed:
        pods = self.cache.owned(PODS, record.key, record.uid)
        await record.pod_events.refresh(self.api, observed.replicas, pods, time.time())
        replicas = tuple(
            claim_diagnosis.explain_config_map(replica, spec, record.key.namespace)
            for replica in map(record.pod_events.explained, observed.replicas)
        )
        return structs.replace(observed, replicas=replicas)

    async def _with_claim_events(self, record: JobRecord, observed: Observed) -> Observed:
        pods = self.cache.owned(PODS, record.key, record.uid)
        cached_claims = self.cache.children(CLAIMS, record.key)
        await record.pending_claims.refresh(self.api, pods.values(), cached_claims, time.time())
        job = self.cache.job(record.key)
        if job is None or not record.pending_claims.needs_refresh:
            return observed
        diagnoses = {
            name: claim_diagnosis.diagnose(record.pending_claims.of_pod(pod), job, time.time())
            for name, pod in pods.items()
        }
        replicas = tuple(
            claim_diagnosis.explained(replica, diagnoses.get(replica.pod)) for replica in observed.replicas
        )
        return structs.replace(observed, replicas=replicas)

    def _checkpoint_loss(self, record: JobRecord, place: CheckpointLocation) -> str:
        # A suspended job that has trained without a volume gets its first one when it resumes.
        if place.kind != "Claim" or not record.memory.begun or record.memory.aggregator.durable is False:
            return ""
        name = names.claim_name(record.key.name)
        claim = self.cache.children(CLAIMS, record.key).get(name)
        if claim is None and record.memory.restored_as:
            return (
                f"PVC {name} was deleted, or was not restored with its labels before the job; restore the "
                "PVC and then the job, or a new one with spec.checkpoint.resumeFrom. For checkpoints that "
                "are stored elsewhere, create a new job whose spec.checkpoint.from points to them"
            )
        return f"PVC {name} was deleted" if claim is None else deletion_message(claim, record.uid)

    def _poll_aggregator(self, record: JobRecord, job: BackupSyncJob) -> PollState:
        """Keep polling the current aggregator while its pod runs, and return what is known of it."""
        epoch = record.memory.aggregator.attempt
        pod = self.aggregator_pod(record, record.memory)
        status = {} if pod is None else pod["status"]
        if pod_status.runs(status, "aggregator") and status.get("podIP"):
            token = control_token(job_key(self.operator_key, record.uid))
            uid = training_uid(job, record.memory.origin or record.uid)
            seconds = overdue_seconds(job.spec.aggregation.wire)
            self.pollers.watch(record.key, PollTarget(uid, epoch, str(status["podIP"]), token, seconds))
        else:
            self.pollers.drop(record.key)  # its final status is in the pod's termination message
        return self.pollers.state(record.key)

    def _samples(self, record: JobRecord, job: BackupSyncJob) -> Samples | None:
        if self.sample_poller is None:
            return None
        pod = self.aggregator_pod(record, record.memory)
        if pod is None or not pod_status.runs(pod["status"], "aggregator"):
            self.sample_poller.drop(record.key)
            return None
        epoch = record.memory.aggregator.attempt
        stale_after = job.spec.stragglers.stale_seconds
        self.sample_poller.watch(record.key, JobQuery(*record.key, record.uid, epoch, stale_after))
        return self.sample_poller.latest(record.key)
