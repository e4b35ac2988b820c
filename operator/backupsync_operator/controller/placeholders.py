"""Keeps exactly the placeholder pod that a job's relocation names, and reports its state."""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from backupsync import reasons
from backupsync.planner.kube import names, pod_status
from backupsync.planner.lifecycle.types.observed import Placeholder
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync_operator.controller.child_objects import ChildObjects, rejection
from backupsync_operator.k8s.api import ApiError, Invalid, Object
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import PODS, Key
from backupsync_operator.k8s.nodes import node_state, notice_of, terminating_nodes
from backupsync_operator.render import JobContext
from backupsync_operator.render.placeholders import placeholder_pod
from backupsync_operator.status.writer import JobRecord

PRECEDENCE_SECONDS: Final = 120.0
"""How long a job that has stopped pods to move them may delay the moves of others, whose unschedulable
placeholders would take its room. It is twice the default grace period.
"""
RECHECK_SECONDS: Final = 2.0
"""The requeue delay after a placeholder was withdrawn, or a request for one has failed."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Placeholders:
    """Creates, withdraws and deletes the placeholders of all jobs."""

    store: InformerCache
    children: ChildObjects
    notice_keys: tuple[str, ...]
    wake: Callable[[Key], None]

    def observe(self, record: JobRecord, now: float) -> tuple[Placeholder, ...]:
        """Return the state of the job's placeholders, including those that the API server has rejected."""
        existing = (self._state_of(number, pod, now) for number, pod in self._pods(record).items())
        return (*existing, *record.rejected_placeholders.values())

    async def sync(
        self,
        record: JobRecord,
        context: JobContext,
        jobs: Iterable[JobRecord],
        now: float,
        *,
        may_create: bool,
    ) -> float | None:
        """Give the job exactly the placeholders that its status lists, and return its requeue delay.

        Call this right before the job's new pods are created, so that they get the room of their
        placeholders.
        """
        if not (context.status.relocation or self._pods(record)):
            record.rejected_placeholders.clear()
            return None
        jobs = list(jobs)
        if not any(_has_precedence(job.memory, now) for job in jobs):
            record.withdrawn_placeholders.clear()
        try:
            if _has_precedence(context.status, now):
                for job in jobs:
                    await self._withdraw_unschedulable(job)
            await self._delete_unwanted(record, context.status)
            if may_create and not await self._create_missing(record, context):
                return 0.0  # the planner cancels the move
        except ApiError as error:  # it must not hold up the rest of the plan
            _log.warning("job %s: cannot update its placeholder pods: %s", record.key, error)
            return RECHECK_SECONDS
        return RECHECK_SECONDS if record.withdrawn_placeholders else None

    async def _delete_unwanted(self, record: JobRecord, status: JobStatus) -> None:
        wanted = set() if status.relocation is None else {status.relocation.placeholder}
        for number in record.rejected_placeholders.keys() - wanted:
            del record.rejected_placeholders[number]
        for number, pod in self._pods(record).items():
            if number not in wanted:
                await self.children.delete(PODS, pod, 0.0)

    async def _create_missing(self, record: JobRecord, context: JobContext) -> bool:
        """Create the job's placeholder pod if it is missing. Return False if the API server rejects it."""
        relocation = context.status.relocation
        skipped = {*self._pods(record), *record.rejected_placeholders, *record.withdrawn_placeholders}
        if relocation is None or relocation.stage != "Reserving" or relocation.placeholder in skipped:
            return True
        number = relocation.placeholder
        context = replace(context, leaving=terminating_nodes(self.store.nodes, self.notice_keys))
        name = names.placeholder_name(record.key.name, number)
        _log.info("job %s: starting %s: %s", record.key, name, relocation.cause)
        try:
            await self.children.ensure(record, placeholder_pod(context, relocation))
        except Invalid as error:
            rejected = rejection(error)
            record.rejected_placeholders[number] = Placeholder(
                number=number, problem=f"was rejected: {rejected.message}", rejection=rejected
            )
            return False
        return True

    async def _withdraw_unschedulable(self, job: JobRecord) -> None:
        """Delete a job's unschedulable placeholders, which would take the room that another move frees."""
        for number, pod in self._pods(job).items():
            if pod_status.condition(pod["status"], "PodScheduled").get("reason") != reasons.UNSCHEDULABLE:
                continue
            job.withdrawn_placeholders.add(number)
            try:
                await self.children.delete(PODS, pod, 0.0)
            except Invalid as error:  # another tenant's namespace must not block this job
                _log.warning("job %s: cannot delete %s: %s", job.key, pod["metadata"]["name"], error)
            else:
                self.wake(job.key)

    def _pods(self, record: JobRecord) -> dict[int, Object]:
        pods = self.store.owned(PODS, record.key, record.uid)
        numbered = ((names.placeholder_number(name), pod) for name, pod in pods.items())
        return {number: pod for number, pod in numbered if number is not None}

    def _state_of(self, number: int, pod: Object, now: float) -> Placeholder:
        status = pod["status"]
        node = node_state(pod, self.store.nodes, now, 0.0, self.store.deleted_nodes)
        container = pod_status.container_status(status, names.PLACEHOLDER_CONTAINER)
        ended = pod_status.state(container, "terminated")
        problem = ""
        if "deletionTimestamp" in pod["metadata"]:
            problem = "was deleted"
        elif ended or status.get("phase") in ("Failed", "Succeeded"):
            problem = f"has ended: {status.get('message') or ended.get('message') or ended.get('reason')}"
        elif not node.ready:
            problem = f"is on node {node.name}, which is unreachable"
        elif notice := notice_of(self.store.nodes.get(node.name), self.notice_keys):
            problem = f"is on node {node.name}, which is about to be removed ({notice})"
        unscheduled = pod_status.condition(status, "PodScheduled").get("message")
        return Placeholder(
            number=number,
            node=node.name,
            running=pod_status.runs(status, names.PLACEHOLDER_CONTAINER),
            problem=problem,
            message=str(unscheduled or pod_status.waiting_reason(status, names.PLACEHOLDER_CONTAINER) or ""),
        )


def _has_precedence(status: JobStatus, now: float) -> bool:
    """Whether a job has just stopped its aggregator to move it, and so has first claim to free room."""
    relocation = status.relocation
    return relocation is not None and relocation.has_stopped and now < relocation.since + PRECEDENCE_SECONDS
