"""Warns about a job whose queue uses Kueue's topology-aware scheduling, which the operator does not support.

If all flavors of a ClusterQueue name a topology, Kueue assigns nodes to every Workload, and the job's pods
ignore them. If only some do, Kueue keeps those from a Workload that requests no topology, such as a job's.
"""

import logging
from collections.abc import Awaitable, Callable
from weakref import WeakKeyDictionary

from backupsync import reasons
from backupsync_operator.k8s.api import Api, ApiError, Object
from backupsync_operator.k8s.event_recorder import EventRecorder
from backupsync_operator.k8s.kinds import CLUSTER_QUEUES, LOCAL_QUEUES
from backupsync_operator.kueue.workload import flavors_of
from backupsync_operator.status.writer import JobRecord

_log = logging.getLogger(__name__)


class TopologyCheck:
    """Checks a job when it enters its queue, and when Kueue assigns flavors. It never fails a job."""

    def __init__(
        self, api: Api, read_flavor: Callable[[str], Awaitable[Object]], events: EventRecorder
    ) -> None:
        self._api = api
        self._read_flavor = read_flavor
        self._events = events
        self._checked: WeakKeyDictionary[JobRecord, tuple[str, tuple[str, ...]]] = WeakKeyDictionary()
        """Each job's queue and assigned flavors at its latest check."""
        self._warned: WeakKeyDictionary[JobRecord, str] = WeakKeyDictionary()
        """For each job, the queue about whose topology-aware scheduling it has already been warned."""

    async def warn(self, record: JobRecord, queue: str, workload: Object | None) -> None:
        """Emit one warning for a job if a ResourceFlavor of its `queue` names a topology."""
        if workload is None or record.memory.phase in ("Succeeded", "Failed"):
            return
        assigned = flavors_of(workload)
        if self._warned.get(record) == queue or self._checked.get(record) == (queue, assigned):
            return
        self._checked[record] = (queue, assigned)
        # Without access to the queue, the assigned flavors still reveal one in which all name a topology.
        flavors = await self._queue_flavors(record, queue) or assigned
        try:
            with_topology = [name for name in flavors if await self._has_topology(name)]
        except ApiError as error:
            _log.debug("job %s: cannot read the flavors of queue %s: %s", record.key, queue, error)
            return
        if with_topology:
            self._warned[record] = queue
            message = _describe(queue, with_topology, is_mixed=len(with_topology) < len(flavors))
            self._events.emit(record.key, record.uid, "Warning", reasons.TOPOLOGY_NOT_SUPPORTED, message)

    async def _queue_flavors(self, record: JobRecord, queue: str) -> tuple[str, ...]:
        try:
            local_queue = await self._api.read(LOCAL_QUEUES, record.key.namespace, queue)
            name = (local_queue.get("spec") or {}).get("clusterQueue")
            cluster_queue = await self._api.read(CLUSTER_QUEUES, None, name) if name else {}
        except ApiError as error:
            _log.debug("job %s: cannot read queue %s: %s", record.key, queue, error)
            return ()
        groups = (cluster_queue.get("spec") or {}).get("resourceGroups") or ()
        return tuple(flavor["name"] for group in groups for flavor in group.get("flavors") or ())

    async def _has_topology(self, name: str) -> bool:
        flavor = await self._read_flavor(name)
        return bool((flavor.get("spec") or {}).get("topologyName"))


def _describe(queue: str, flavors: list[str], *, is_mixed: bool) -> str:
    if is_mixed:
        effect = "The job can get only the queue's other flavors, and stays queued if they do not suffice"
    else:
        effect = "The job's pods ignore the nodes that Kueue reserves for them, so Kueue counts them twice"
    return (
        f"queue {queue} uses topology-aware scheduling for {', '.join(flavors)}, which BackupSync does not "
        f"support. {effect}; use a queue whose ResourceFlavors have no topologyName"
    )
