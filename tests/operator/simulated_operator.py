"""The operator's pure functions (render, observe, plan, status), run against the in-memory cluster."""

import json
from functools import cache

import msgspec
from documents import Object, merged
from msgspec import structs

from backupsync.planner.kube import names
from backupsync.planner.lifecycle import must_persist, plan
from backupsync.planner.lifecycle.types.actions import Action, Plan, SendDesired, Start, Stop
from backupsync.planner.lifecycle.types.observed import Observed, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.control_api import Desired
from backupsync.spec import BackupSyncJob
from backupsync_operator.controller.job_spec import job_of
from backupsync_operator.k8s import pod_observer
from backupsync_operator.render import Images, JobContext, pod
from backupsync_operator.status.builder import StatusInputs, memory_of, merge_patch, status_of

from .simulated_cluster import Cluster

IMAGES = Images(worker="w", aggregator="a")


class Operator:
    """The operator's pure functions, with an executor that can drop any action."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.status: Object = {}
        self.term = 1
        self.desired_of: dict[int, Desired] = {}
        self.started: list[ReplicaId] = []
        self.restart()

    def restart(self) -> None:
        """Discard all state that was not written to the status."""
        self.memory = memory_of(self.status)
        self.sync()

    def sync(self) -> None:
        """The informers catch up."""
        self.store = _sent(self.cluster.pods)
        self.nodes = self.cluster.node_objects()

    def observe(self) -> Observed:
        epoch = self.memory.aggregator.attempt
        current = self.cluster.aggregator(epoch)
        own = self.store.get(f"digits-aggregator-{epoch}")
        running = own is not None and own["status"]["phase"] == "Running"
        answer = current.status() if current is not None and running else None
        now = self.cluster.now
        replicas = pod_observer.replicas(self.store.values(), answer, self.nodes, now, 30.0)
        return Observed(replicas=replicas, aggregator=answer, uses_pods=True, durable=True, term=self.term)

    def reconcile(self, *, lose: frozenset[int] = frozenset(), unwritten: bool = False) -> Plan:
        """Plan, write the status and act. Actions indexed in `lose` are dropped; a lost write drops all."""
        job, observed = _job_of(json.dumps(self.cluster.resource)), self.observe()
        planned = plan(job, observed, self.memory, self.cluster.now)
        if unwritten:
            return planned
        self.memory = planned.status
        if must_persist(_must_persist(memory_of(self.status)), _must_persist(planned.status)):
            view = StatusInputs(job, 1, observed.replicas, IMAGES, "0.1.0", planned.explanation)
            new = status_of(planned.status, view, self.status, self.cluster.now)
            patch = merge_patch(self.status, new)
            self.status = json.loads(json.dumps(merged(self.status, patch or {}), allow_nan=False))
            assert memory_of(self.status) == planned.status
        for index, action in enumerate(planned.actions):
            if index not in lose:
                self.act(action)
        return planned

    def act(self, action: Action) -> None:
        match action:
            case Start(replica=id_):
                self._start(id_)
            case Stop(replica=id_, force=force):
                name = names.pod_name("digits", id_)
                self.cluster.delete(name, force=force)
                self._own_write(name)
            case SendDesired(desired=desired):
                current = self.cluster.aggregator(self.memory.aggregator.attempt)
                if current is not None:
                    current.apply(desired)

    def _start(self, id_: ReplicaId) -> None:
        written = memory_of(self.status)
        if id_.role == "aggregator":
            assert id_.attempt == written.aggregator.attempt, "started before it was persisted"
            assert written.desired is not None
            self.desired_of[id_.attempt] = written.desired
        else:
            pairs = {(m.rank, m.attempt) for m in written.members}
            assert (id_.rank, id_.attempt) in pairs, "started before it was persisted"
        earlier = [s.attempt for s in self.started if (s.role, s.rank) == (id_.role, id_.rank)]
        assert all(id_.attempt >= attempt for attempt in earlier), "attempts only rise"
        self.started.append(id_)
        job = _job_of(json.dumps(self.cluster.resource))
        context = JobContext(job=job, namespace="lab", uid="u-1", images=IMAGES, status=written)
        self.cluster.create(pod(context, id_))
        self._own_write(names.pod_name("digits", id_))

    def _own_write(self, name: str) -> None:
        """Put the API server's response into the cache immediately."""
        self.store.pop(name, None)
        if name in self.cluster.pods:
            self.store[name] = _sent(self.cluster.pods[name])


@cache
def _job_of(resource: str) -> BackupSyncJob:
    """Cache the parsed job: validation costs as much as planning, and the manifest rarely changes."""
    return job_of(json.loads(resource))


def _sent(held: Object) -> Object:
    """Return a copy, as the API server would send it."""
    return msgspec.json.decode(msgspec.json.encode(held))


def _must_persist(memory: JobStatus) -> JobStatus:
    """Return the state that must be stored before acting; the rest can be observed again."""
    members = tuple(structs.replace(m, seen=False) for m in memory.members)
    return structs.replace(memory, aggregator=structs.replace(memory.aggregator, seen=False), members=members)
