"""The operator's loop in simulated time: observe the pods, call the planner, and execute its actions."""

import math
from collections.abc import Sequence
from typing import Final

from backupsync.planner.lifecycle import plan
from backupsync.planner.lifecycle.types.actions import EmitEvent, SendDesired, Start, Stop
from backupsync.planner.lifecycle.types.observed import Observed, Rejection, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.stragglers.samples import Samples
from backupsync_client.simulate.cluster.ddp_training import DdpTraining
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scheduler import Cluster, Pod, Scheduler
from backupsync_client.simulate.cluster.training import ParameterServerTraining

SCRAPE_SECONDS: Final = 15.0
"""The interval between Prometheus scrapes, and between the operator's queries, as in the chart."""
_RETRY_SECONDS: Final = 60.0
"""The operator's longest pause before it creates a rejected pod again."""
_RECONCILES_AT_ONCE: Final = 4
"""Several reconciles run before time advances, because each one changes what the next observes."""


class Backend:
    """Simulates the operator for one job with the real planner, which is not told the nodes' speed."""

    def __init__(self, job: Job, cluster: Cluster) -> None:
        self.scheduler = Scheduler(cluster)
        kind = DdpTraining if job.is_ddp else ParameterServerTraining
        self.training = kind(job, self.scheduler.pods)
        self.status = JobStatus()
        self.events: list[tuple[float, EmitEvent]] = []
        self.withdrawals = 0
        """The worker pods that were deleted before they had trained, such as cancelled replacements."""
        self._manifest = job.manifest()
        self._rejections: tuple[Rejection, ...] = ()
        self._reconciled_state: object = None
        self._requeue_at = math.inf

    @property
    def failure(self) -> str | None:
        """The reason for which the simulated job has failed; None if it has not."""
        if self.status.phase != "Failed":
            return None
        return next(entry.reason for entry in self.status.conditions if entry.type == "Failed")

    def advance(self, now: float, samples: Samples) -> None:
        """Bring the cluster and the job up to `now`, and reconcile if something changed or is due."""
        for _ in range(_RECONCILES_AT_ONCE):
            self.training.advance(now)
            self.scheduler.advance(now)
            pods = [
                (pod.id, pod.node, pod.running_since, pod.kill_at) for pod in self.scheduler.pods.values()
            ]
            state = (pods, self.training.version(), self._rejections, samples.version)
            if self.status.phase == "Failed" or (state == self._reconciled_state and now < self._requeue_at):
                return
            self._reconciled_state = state
            self._reconcile(now, samples)

    def _reconcile(self, now: float, samples: Samples) -> None:
        planned = plan(self._manifest, self._observe(samples), self.status, now)
        self.status = planned.status
        for action in planned.actions:
            if isinstance(action, Stop):
                self._stop(action, now)
            elif isinstance(action, SendDesired):
                self.training.apply(action.desired)
            elif isinstance(action, EmitEvent):
                self.events.append((now, action))
        self._start([action.replica for action in planned.actions if isinstance(action, Start)], now)
        self._requeue_at = math.inf if planned.requeue_after is None else now + planned.requeue_after
        if self._rejections:
            self._requeue_at = min(self._requeue_at, now + _RETRY_SECONDS)

    def _observe(self, samples: Samples) -> Observed:
        pods = self.scheduler.pods
        return Observed(
            replicas=tuple(pod.observe() for pod in pods.values()),
            aggregator=self.training.status() if pods else None,
            uses_pods=True,
            durable=True,
            rejections=self._rejections,
            samples=samples,
            samples_interval=SCRAPE_SECONDS,
            suspect_nodes=self._suspected_nodes(),
            single_node=len(self.scheduler.nodes) == 1,
        )

    def _suspected_nodes(self) -> tuple[str, ...]:
        return tuple(suspicion.node for suspicion in self.status.stragglers.nodes)

    def _stop(self, stop: Stop, now: float) -> None:
        pod = self.scheduler.pods.get(stop.replica)
        if pod is not None and pod.kill_at is None and self.status.phase != "Failed":
            assert pod.id.role == "worker", f"a replacement has stopped the aggregator: {stop.reason}"
            pod.kill_at = now + stop.grace_seconds
            self.withdrawals += not pod.has_trained

    def _start(self, replicas: Sequence[ReplicaId], now: float) -> None:
        """Create the missing pods as the operator does: replacements last, and none after a rejection."""
        candidates = {worker.id for worker in self.status.workers if worker.candidate}
        missing = [replica for replica in replicas if replica not in self.scheduler.pods]
        self._rejections = ()
        for replica in sorted(missing, key=lambda replica: replica in candidates):
            if rejection := self.scheduler.create(self._render(replica, now)):
                self._rejections = (rejection,)
                return

    def _render(self, replica: ReplicaId, now: float) -> Pod:
        worker = next((worker for worker in self.status.workers if worker.id == replica), None)
        if worker is None:
            return Pod(id=replica, created=now)
        replacement = self.status.group.replacement
        slow_nodes = worker.avoid[:1] if replacement is None else replacement.nodes
        return Pod(
            id=replica,
            created=now,
            forbidden_nodes=slow_nodes if worker.candidate else (),
            avoided_nodes=(*worker.avoid, *self._suspected_nodes()),
            is_standby=worker.supervised,
        )
