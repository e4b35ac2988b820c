"""Creates, updates and deletes the child objects of a job: pods, Services, Secret, claim and budgets.

Names are deterministic, so creation is idempotent. An existing object is used only if the job owns it, or if
an earlier job of the same name orphaned it.
"""

import asyncio
from collections.abc import Container, Iterable
from typing import Final

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.lifecycle.roles.sharding.default_shards import has_default_shards
from backupsync.planner.lifecycle.state.plan_builder import may_redistribute
from backupsync.planner.lifecycle.types.observed import Rejection, ReplicaId
from backupsync.spec.job import KIND
from backupsync_operator import render
from backupsync_operator.clock import loop_time
from backupsync_operator.controller import checkpoint_claims
from backupsync_operator.controller.checkpoint_claims import check_warm_start
from backupsync_operator.controller.job_secret_keys import job_key, job_key_id
from backupsync_operator.controller.resumed_jobs import check_claim_exists, check_only_writer
from backupsync_operator.k8s.api import AlreadyExists, Api, Conflict, Invalid, NotFound, Object
from backupsync_operator.k8s.informer_cache import InformerCache, owned_by
from backupsync_operator.k8s.kinds import BUDGETS, CLAIMS, SECRETS, SERVICES, Kind, kind_of
from backupsync_operator.render import JobContext
from backupsync_operator.status.builder import merge_patch
from backupsync_operator.status.writer import JobRecord

SECRET_SECONDS: Final = 600.0
"""How often a job's Secret is created again in case it was deleted, since the operator may not read it."""
STARTING_SECONDS: Final = 60.0
"""The same while pods are pending without a reason, which is the symptom of a missing Secret."""
MAX_REJECTION_LENGTH: Final = 4096
"""The characters of a refusal that the status keeps. The API server may quote a whole template."""
MAX_CONCURRENT_PODS: Final = 8


class ChildObjects:
    """Creates, changes and deletes the objects that belong to jobs, such as pods, Services and PVCs."""

    def __init__(self, api: Api, store: InformerCache, operator_key: bytes) -> None:
        self._api = api
        self._store = store
        self._key = operator_key

    async def prepare(self, record: JobRecord, context: JobContext) -> None:
        """Create or update the job's Services, checkpoint PVC and budgets, and delete unused budgets."""
        await check_warm_start(self._api, context)
        await check_claim_exists(self._api, context)
        check_only_writer(self._store, context)
        budgets = render.budgets(context)
        wanted = (*render.services(context, context.status.aggregator.attempt), *budgets)
        # Once the job has checkpoints, a new, empty claim could only hide that they were deleted.
        steps = [] if context.status.begun else [self.ensure_claim(record, context)]
        # The steps are independent, so they run concurrently.
        steps += [self.ensure(record, body) for body in wanted]
        steps.append(self.drop_budgets(record, keep={budget["metadata"]["name"] for budget in budgets}))
        for failure in await asyncio.gather(*steps, return_exceptions=True):
            if isinstance(failure, BaseException):
                raise failure

    async def ensure_claim(self, record: JobRecord, context: JobContext) -> None:
        """Create the job's checkpoint PVC, if it has one. Raises ApiError."""
        if (claim := render.claim(context)) is None:
            return
        try:
            await self.ensure(record, claim)
        except Invalid as error:
            raise checkpoint_claims.explain_refusal(error, context) from None

    def check_claim(self, record: JobRecord, context: JobContext) -> None:
        """Raise Invalid if the checkpoint PVC is being deleted, or does not suit a new job."""
        wanted = checkpoint_claims.required_claim(context)
        name = names.claim_name(context.name)
        existing = self._store.children(CLAIMS, record.key).get(name)
        if wanted is None or existing is None or not _belongs_to_job(CLAIMS, existing, record):
            return
        begun = context.status.begun or context.status.aggregator.attempt > 1
        resumes = context.job.spec.checkpoint.resume_from is not None
        problem = checkpoint_claims.claim_problem(existing, wanted, record.uid, resumes=resumes)
        if problem is not None and (problem.reason == reasons.CLAIM_ENDING or not begun):
            raise problem

    async def drop_budgets(self, record: JobRecord, keep: Container[str] = ()) -> None:
        """Delete the job's PodDisruptionBudgets except those in `keep`. Raises ApiError."""
        for name, existing in self._store.owned(BUDGETS, record.key, record.uid).items():
            if name not in keep and "deletionTimestamp" not in existing["metadata"]:
                await self.delete(BUDGETS, existing)

    async def start(
        self, record: JobRecord, context: JobContext, replicas: list[ReplicaId], at_once: int
    ) -> tuple[Rejection, ...]:
        """Create the pods in order until the API server rejects one, and return the rejections.

        A rejected worker does not hold back the shards. A transient ApiError is raised only without a
        rejection.
        """
        concurrency = asyncio.Semaphore(at_once)
        rejections: list[Rejection] = []

        async def create_pod(replica: ReplicaId) -> None:
            async with concurrency:
                if not rejections or (replica.role == "shard" and only_workers(rejections)):
                    try:
                        await self._create(record, render.pod(context, replica))
                    except Invalid as error:
                        rejections.append(rejection(error, replica))

        for stage in _stages(replicas, _workers_before_shards(context)):
            for failure in await asyncio.gather(*map(create_pod, stage), return_exceptions=True):
                if isinstance(failure, BaseException) and not rejections:
                    raise failure
        return tuple(rejections)

    async def ensure_secret(self, record: JobRecord, context: JobContext, *, pending: bool = False) -> None:
        """Create the job's Secret unless that was tried recently; sooner if pods are `pending`."""
        if context.status.key.id not in ("", job_key_id(self._key, record.uid)):
            return  # its name stands for a key that this operator does not have
        trust_seconds = STARTING_SECONDS if pending else SECRET_SECONDS
        now = loop_time()
        if record.secret_at is None or now > record.secret_at + trust_seconds:
            await self._create(record, render.secret(context, job_key(self._key, record.uid).hex()))
            record.secret_at = now

    async def delete(self, kind: Kind, existing: Object, grace_seconds: float | None = None) -> None:
        """Delete an object unless it is gone already, and update the cache."""
        meta = existing["metadata"]
        try:
            response = await self._api.delete(
                kind, meta["namespace"], meta["name"], uid=meta["uid"], grace_seconds=grace_seconds
            )
        except NotFound:
            self._store.remove(kind, existing)
            return
        except Conflict:
            current = await self._api.find(kind, meta["namespace"], meta["name"])
            if current and current["metadata"]["uid"] == meta["uid"]:
                raise  # the conflict was not about the uid, so the object still has to be deleted
            self._store.remove(kind, existing)
            return
        remaining = response.get("metadata") or {}
        if remaining.get("uid") == meta["uid"] and remaining.get("deletionTimestamp") and grace_seconds != 0:
            self._store.put(kind, response)
        elif not (meta.get("finalizers") or remaining.get("finalizers")):
            self._store.remove(kind, existing)

    async def ensure(self, record: JobRecord, body: Object) -> None:
        """Create an object, or update its `_managed_fields` if it exists."""
        kind = kind_of(body)
        name = body["metadata"]["name"]
        existing = self._store.children(kind, record.key).get(name)
        if existing is None or not _belongs_to_job(kind, existing, record):
            await self._create(record, body)
            return
        patch = merge_patch(_managed_fields(existing["spec"]), _managed_fields(body["spec"]))
        if patch is None:
            return
        try:
            patched = await self._api.patch(kind, record.key.namespace, name, {"spec": patch})
            self._store.put_patched(kind, patched)
        except NotFound:  # deleted a moment ago
            self._store.remove(kind, existing)
            await self._create(record, body)

    async def _create(self, record: JobRecord, body: Object) -> None:
        kind = kind_of(body)
        name = body["metadata"]["name"]
        namespace = record.key.namespace
        job = self._store.job(record.key)
        if job is not None and "deletionTimestamp" in job["metadata"]:
            return  # its deletion began during this reconcile, and would have to wait for the object
        try:
            created = await self._api.create(kind, namespace, body)
        except AlreadyExists:
            if kind is SECRETS:  # never read; a foreign key only prevents workers from joining
                return
            created = await self._api.read(kind, namespace, name)
            if _is_orphaned(kind, created, record):
                created = await self._adopt(kind, created, body)
            elif not _belongs_to_job(kind, created, record):
                reason = reasons.STILL_THERE if _owned_by_deleted_job(created, record) else reasons.NAME_TAKEN
                raise Invalid(409, reason, _name_taken_message(kind, created)) from None
        if kind is not SECRETS:
            self._store.put(kind, created)

    async def _adopt(self, kind: Kind, orphan: Object, body: Object) -> Object:
        meta = body["metadata"]
        changes = merge_patch(_managed_fields(orphan["spec"]), _managed_fields(body["spec"])) or {}
        patch = {
            "metadata": {
                "resourceVersion": orphan["metadata"]["resourceVersion"],  # only if it is still orphaned
                "labels": meta["labels"],
                "ownerReferences": meta["ownerReferences"],
            },
            "spec": {**body["spec"], **changes},
        }
        return await self._api.patch(kind, meta["namespace"], meta["name"], patch)


def rejection(error: Invalid, replica: ReplicaId | None = None) -> Rejection:
    """Convert the API server's refusal of an object; `replica` is None unless that is a pod."""
    has_reason = error.code in (403, 409, 500) and error.reason
    reason = reasons.Reason(error.reason) if has_reason else reasons.INVALID
    return Rejection(replica=replica, reason=reason, message=str(error)[:MAX_REJECTION_LENGTH])


def only_workers(rejections: Iterable[Rejection]) -> bool:
    """Whether all the objects that the API server has refused to create are worker pods."""
    return all(rejected.replica is not None and rejected.replica.role == "worker" for rejected in rejections)


def _workers_before_shards(context: JobContext) -> int:
    job = context.job
    if has_default_shards(job):
        return job.spec.aggregation.total
    # A job that lacks room may train with fewer workers, but still needs all of its shards.
    lacks_room = context.status.pending_since is not None
    return 0 if lacks_room and may_redistribute(job, context.status) else job.spec.aggregation.workers


def _stages(replicas: list[ReplicaId], needed: int) -> tuple[list[ReplicaId], ...]:
    """Split the pods into batches: aggregator, `needed` workers, shards, other workers.

    Backup workers thus get only the rest of a quota, and the scheduler places pods in this order too. Shards
    that wait for their workers' nodes come in a later reconcile; see `shard_room.py`.
    """
    aggregators, shards, workers = (
        [replica for replica in replicas if replica.role == role]
        for role in ("aggregator", "shard", "worker")
    )
    workers_before_shards = needed if shards else len(workers)
    return aggregators, workers[:workers_before_shards], shards, workers[workers_before_shards:]


def _managed_fields(spec: Object) -> Object:
    # The operator never sets `maxUnavailable`, but must remove it: the API rejects it next to `minAvailable`.
    fields = ("selector", "ports", "minAvailable", "maxUnavailable")
    return {field: spec[field] for field in fields if field in spec}


def _belongs_to_job(kind: Kind, existing: Object, record: JobRecord) -> bool:
    labels = existing["metadata"].get("labels") or {}
    if kind is CLAIMS:  # may be retained from an earlier job of the same name, whose checkpoints stay on it
        return bool(labels.get(names.JOB_LABEL) == record.key.name)
    return owned_by(existing, record.uid)


def _is_orphaned(kind: Kind, existing: Object, record: JobRecord) -> bool:
    """Whether an earlier job left this Service or budget, as `kubectl delete --cascade=orphan` does."""
    meta = existing["metadata"]
    labels = meta.get("labels") or {}
    return (
        kind in (SERVICES, BUDGETS)
        and not meta.get("ownerReferences")
        and labels.get(names.MANAGED_BY_LABEL) == names.MANAGED_BY
        and labels.get(names.JOB_LABEL) == record.key.name
        and labels.get(names.UID_LABEL, "") not in ("", record.uid)
    )


def _owned_by_deleted_job(existing: Object, record: JobRecord) -> bool:
    owners = existing["metadata"].get("ownerReferences") or []
    return any((o.get("kind"), o.get("name")) == (KIND, record.key.name) for o in owners)


def _name_taken_message(kind: Kind, existing: Object) -> str:
    meta = existing["metadata"]
    owner = next((f"{o['kind']} {o['name']}" for o in meta.get("ownerReferences") or []), "nobody")
    deleting = " and is being deleted" if "deletionTimestamp" in meta else ""
    return (
        f"{existing.get('kind', kind.plural)} {meta['name']} already exists and belongs to {owner}, not "
        f"to this job{deleting}: delete it, or give the job another name"
    )
