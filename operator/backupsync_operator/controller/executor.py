"""Executes the actions of a plan against the API server; one failed action does not block the others."""

import asyncio
import logging
import math
from collections.abc import Coroutine
from typing import Final

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.lifecycle.roles.pending_pods import TRANSIENT_REASONS, aggregator_over_quota
from backupsync.planner.lifecycle.types.actions import (
    Action,
    Delete,
    EmitEvent,
    Plan,
    SendDesired,
    Start,
    Stop,
)
from backupsync.planner.lifecycle.types.observed import Rejection
from backupsync_operator.clock import loop_time
from backupsync_operator.controller import child_objects, dry_run
from backupsync_operator.controller.aggregator_poller import AggregatorPollers
from backupsync_operator.controller.network_policies import NetworkPolicies
from backupsync_operator.k8s.api import Api, ApiError, Invalid, NotFound
from backupsync_operator.k8s.event_recorder import EventRecorder
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import JOBS, PODS
from backupsync_operator.render import JobContext
from backupsync_operator.render.pods import worker_annotations
from backupsync_operator.status.writer import CreationBackoff, JobRecord

MAX_BACKOFF_SECONDS: Final = 60.0
"""Maximum backoff after the API server rejected a pod; a quota or policy may change at any time."""
SHORT_BACKOFF_SECONDS: Final = 5.0
"""The maximum backoff while an earlier job's objects are being deleted, or a full quota holds up training."""
TURN_BACKOFF_SECONDS: Final = 1.0
"""The maximum backoff of the job that is next in line for a quota. It can be short: only one job tries."""
_SHORTEST_GRACE_SECONDS: Final = 1.0
"""The shortest grace period with which the API server waits for the kubelet; 0 would force the deletion."""

_log = logging.getLogger(__name__)


class Executor:
    """Carries out the actions that a job's reconcile decides on, such as creating and deleting pods."""

    def __init__(
        self,
        api: Api,
        store: InformerCache,
        children: child_objects.ChildObjects,
        pollers: AggregatorPollers,
        events: EventRecorder,
    ) -> None:
        self._api = api
        self._store = store
        self._children = children
        self._pollers = pollers
        self._events = events
        self._policies = NetworkPolicies(api, store, events)

    async def execute(self, record: JobRecord, plan: Plan, context: JobContext) -> float | None:
        """Carry out a plan, and return the seconds until rejected creations should be retried, or None.

        Raises the first ApiError that is not a rejection after trying all other actions, but creates no pod
        then.
        """
        failures: list[ApiError] = []
        if plan.status.awaits_turn:
            record.backoff = CreationBackoff()
            record.validated = frozenset()  # a dry run shows that the quota is full without creating a pod
        for action in plan.actions:
            if not isinstance(action, Start | Stop):
                failures += await _gather_errors(self._act(record, action))
        concurrency = asyncio.Semaphore(child_objects.MAX_CONCURRENT_PODS)
        stops = (action for action in plan.actions if isinstance(action, Stop))
        failures += await _gather_errors(*(self._stop(record, context, stop, concurrency) for stop in stops))
        starts, surges = _split_starts(plan)
        backoff_seconds = _remaining_backoff(record.backoff, starts)
        is_starting = backoff_seconds <= 0 and bool(starts) and plan.status.phase == "Pending"
        # The templates of a job with pods have passed already.
        if is_starting and not self._store.owned(PODS, record.key, record.uid):
            replicas = [start.replica for start in starts]
            replicas += [shard.id for shard in plan.status.shards]  # they may be created only later
            rejections = await dry_run.refusals(self._api, self._store, record, context, replicas)
            if rejections:
                return self._record_rejections(record, record.backoff, rejections, tried=True)
        if backoff_seconds <= 0:  # the steps are independent, so they run concurrently
            steps = [self._sync_children(record, context)]
            if starts or surges:
                steps.append(self._children.ensure_secret(record, context))
            failures += await _gather_errors(*steps)
        rejections = tuple(child_objects.rejection(f) for f in failures if isinstance(f, Invalid))
        if len(rejections) < len(failures):
            raise next(failure for failure in failures if not isinstance(failure, Invalid))
        if backoff_seconds > 0:
            return backoff_seconds
        if starts and not rejections:
            rejections = await self._start(record, record.backoff, context, starts)
        retry_after = self._record_rejections(record, record.backoff, rejections, tried=bool(starts))
        surge_retry_after = None if rejections else await self._surge(record, context, surges)
        return min((pause for pause in (retry_after, surge_retry_after) if pause is not None), default=None)

    async def _surge(self, record: JobRecord, context: JobContext, starts: list[Start]) -> float | None:
        """Create surge pods, with a backoff of their own so that their rejection delays no other pod."""
        backoff_seconds = record.surge_backoff.until - loop_time()
        if starts and backoff_seconds > 0:
            return backoff_seconds
        rejections = await self._start(record, record.surge_backoff, context, starts) if starts else ()
        return self._record_rejections(record, record.surge_backoff, rejections, tried=bool(starts))

    async def _act(self, record: JobRecord, action: Action) -> None:
        match action:
            case SendDesired(desired, _):
                self._pollers.send(record.key, desired)
            case EmitEvent(kind, reason, message):
                _log.info("job %s: %s: %s", record.key, reason, message)
                self._events.emit(record.key, record.uid, kind, reason, message)
            case Delete(reason):
                _log.info("job %s: deleting the job: %s", record.key, reason)
                await self._api.delete(JOBS, record.key.namespace, record.key.name, uid=record.uid)

    async def _stop(
        self, record: JobRecord, context: JobContext, action: Stop, concurrency: asyncio.Semaphore
    ) -> None:
        name = names.pod_name(record.key.name, action.replica)
        pod = self._store.owned(PODS, record.key, record.uid).get(name)
        if pod is None or (action.keep_pod and pod["spec"].get("activeDeadlineSeconds") == 1):
            return
        _log.info("job %s: stopping %s: %s", record.key, name, action.reason)
        grace_seconds = _grace_seconds(action, context)
        async with concurrency:
            if not (action.keep_pod and await self._end_pod(record, name)):
                await self._children.delete(PODS, pod, grace_seconds)

    async def _end_pod(self, record: JobRecord, name: str) -> bool:
        """Stop a pod but keep it for its log, with `activeDeadlineSeconds: 1`; return whether that worked."""
        body = {"spec": {"activeDeadlineSeconds": 1}}
        try:
            self._store.put_patched(PODS, await self._api.patch(PODS, record.key.namespace, name, body))
        except (Invalid, NotFound) as error:  # a Role that the user maintains may not allow it
            _log.info("job %s: cannot keep %s for its log: %s", record.key, name, error)
            return False
        return True

    async def _sync_children(self, record: JobRecord, context: JobContext) -> None:
        memory = context.status
        if memory.awaits_turn:  # its templates may not have been validated yet
            return
        if memory.active and memory.aggregator.attempt:
            await self._children.prepare(record, context)
            await self._policies.sync(record, context)
            replicas = record.status_inputs.replicas if record.status_inputs is not None else ()
            if any(r.phase == "Pending" and r.reason in ("", reasons.FAILED_MOUNT) for r in replicas):
                await self._children.ensure_secret(record, context, pending=True)
        else:
            await self._children.drop_budgets(record)

    async def _start(
        self, record: JobRecord, backoff: CreationBackoff, context: JobContext, starts: list[Start]
    ) -> tuple[Rejection, ...]:
        for action in starts:
            name = names.pod_name(record.key.name, action.replica)
            _log.info("job %s: starting %s: %s", record.key, name, action.reason)
        if any(action.replica.role in ("aggregator", context.place.role) for action in starts):
            try:
                self._children.check_claim(record, context)
            except Invalid as error:
                return (child_objects.rejection(error),)
        at_once = (
            1 if backoff.rejected_tries else child_objects.MAX_CONCURRENT_PODS
        )  # after a rejection, try one pod at a time
        return await self._children.start(record, context, [action.replica for action in starts], at_once)

    def _record_rejections(
        self, record: JobRecord, backoff: CreationBackoff, rejections: tuple[Rejection, ...], *, tried: bool
    ) -> float | None:
        """Return the seconds until the next try, or None; `tried` says whether there were pods to create.

        The result is 0 after a change and after the first try, so that another reconcile reports it at once.
        """
        is_first_result = record.awaits_first_try and (tried or bool(rejections))
        changed = rejections != backoff.rejections or is_first_result
        backoff.rejections = rejections
        record.awaits_first_try = record.awaits_first_try and not is_first_result
        if not rejections:
            backoff.rejected_tries = 0
            return 0.0 if changed else None
        backoff.rejected_tries += 1
        pause_seconds = rejection_backoff(backoff.rejected_tries)
        ends_soon = all(r.reason in TRANSIENT_REASONS or aggregator_over_quota(r) for r in rejections)
        is_over_quota = all(r.quota is not None for r in rejections)
        if ends_soon or (is_over_quota and record.memory.pending_since is not None):
            pause_seconds = min(pause_seconds, SHORT_BACKOFF_SECONDS)
        if record.memory.quota_wait is not None:
            pause_seconds = min(pause_seconds, TURN_BACKOFF_SECONDS)
        backoff.until = loop_time() + pause_seconds
        if not changed:
            return pause_seconds
        for rejected in rejections:
            _log.warning("job %s: %s: %s", record.key, rejected.reason, rejected.message)
        return 0.0


def rejection_backoff(rejected: int) -> float:
    """Return the seconds to pause after the API server has rejected pods `rejected` times in a row."""
    return min(MAX_BACKOFF_SECONDS, 2.0**rejected)


def _split_starts(plan: Plan) -> tuple[list[Start], list[Start]]:
    surging = {member.id for member in plan.status.workers if member.candidate}
    surging |= {shard.id for shard in plan.status.shards if shard.candidate}
    starts = [action for action in plan.actions if isinstance(action, Start)]
    regular = [start for start in starts if start.replica not in surging]
    surges = [start for start in starts if start.replica in surging]
    return regular, surges


def _grace_seconds(action: Stop, context: JobContext) -> float | None:
    if action.force:  # only on a lost node
        return 0.0
    if action.grace_seconds <= 0:
        return _SHORTEST_GRACE_SECONDS
    if action.replica.role == "worker" and context.job.spec.is_ddp:
        # Its script saves, and suspendGraceSeconds may have changed since the pod was created.
        return math.ceil(action.grace_seconds)
    return None


def _remaining_backoff(backoff: CreationBackoff, starts: list[Start]) -> float:
    """Return the seconds until these pods may be created. Rejected workers never delay other roles."""
    if any(start.replica.role != "worker" for start in starts) and child_objects.only_workers(
        backoff.rejections
    ):
        return 0.0
    return backoff.until - loop_time()


async def _gather_errors(*steps: Coroutine[None, None, None]) -> list[ApiError]:
    failures = []
    for failure in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(failure, ApiError):
            failures.append(failure)
        elif failure is not None:
            raise failure
    return failures


async def protect_workers(api: Api, store: InformerCache, record: JobRecord, context: JobContext) -> None:
    """Add the do-not-disrupt annotation to the workers that were created without it."""
    defaults = worker_annotations(context)
    if not (defaults and context.job.spec.program.saves_on_sigterm and context.status.active):
        return
    for name, pod in store.owned(PODS, record.key, record.uid).items():
        replica = names.replica_named(name)
        present = pod["metadata"].get("annotations") or {}
        missing = {key: value for key, value in defaults.items() if key not in present}
        if not missing or replica is None or replica.role != "worker":
            continue
        try:
            patch = {"metadata": {"annotations": missing}}
            store.put_patched(PODS, await api.patch(PODS, record.key.namespace, name, patch))
        except NotFound:
            continue
        except Invalid as error:  # a Role that the user maintains may not allow it
            _log.info("job %s: cannot annotate %s: %s", record.key, name, error)
            return
