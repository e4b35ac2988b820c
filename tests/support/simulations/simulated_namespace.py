"""Several simulated jobs under one ResourceQuota for pods, with the operator's view of their namespace."""

from typing import Any

from msgspec import structs

from backupsync import reasons
from backupsync.planner.kube.job_status import time_of
from backupsync.planner.lifecycle.types.actions import Action, Start
from backupsync.planner.lifecycle.types.observed import Observed, Rejection
from backupsync.spec import BackupSyncJob
from backupsync_operator.controller.namespace_jobs import NamespaceTracker
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.status.planner_state import dump_state
from simulations.simulated_backend import World

KINDS = ("plain", "shards", "ddp")


class Job(World):
    """A job whose pods the quota may refuse. It succeeds once it has trained for `seconds`."""

    def __init__(self, namespace: "Namespace", name: str, seconds: float, *sizes: int, **policy: Any) -> None:
        super().__init__(*sizes, **policy)
        self.namespace = namespace
        self.key = Key("team", name)
        self.seconds = seconds
        self.pods = True
        self.created = namespace.now
        self.began: float | None = None
        self.pods_created = 0

    @property
    def job(self) -> BackupSyncJob:
        job = super().job
        return job.model_copy(update={"metadata": job.metadata.model_copy(update={"name": self.key.name})})

    def observe(self) -> Observed:
        return structs.replace(super().observe(), namespace=self.namespace.tracker.observe(self.key))

    def act(self, action: Action) -> None:
        if not isinstance(action, Start):
            super().act(action)
        elif self.rejections:
            return  # the operator creates no pod after a refused one
        elif (used := self.namespace.used) >= (limit := self.namespace.limit):
            message = (
                'pods "x" is forbidden: exceeded quota: team, '
                f"requested: pods=1, used: pods={used}, limited: pods={limit}"
            )
            self.rejections = (Rejection(replica=action.replica, reason=reasons.FORBIDDEN, message=message),)
        else:
            self.pods_created += 1
            super().act(action)

    def step(self) -> None:
        """Reconcile, and then let the pods start, train or exit."""
        self.now = self.namespace.now
        made = self.reconcile(lose=range(1000))
        self.rejections = ()
        for action in made.actions:
            self.act(action)
        self.namespace.tracker.update(self.key, self.status)
        self.obey()
        self.boot()
        is_ddp = self.job.spec.is_ddp
        if not is_ddp or len(self.running("worker")) == self.job.spec.aggregation.total:
            self.train(1)
        if self.status.begun and self.began is None:
            self.began = self.now
        if self.began is not None and self.now >= self.began + self.seconds and self.status.active:
            self.end()

    def end(self) -> None:
        if not self.job.spec.is_ddp:
            self.finish()
        self.dismiss()


class Namespace:
    """The jobs and the quota. It also stands in for the operator's cache."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.now = 1000.0
        self.worlds: dict[Key, Job] = {}
        self.foreign_pods = 0
        self.lag = 0
        """The seconds for which the API server still counts a pod that has ended."""
        self._usage: list[int] = []
        self.restart_operator()

    def restart_operator(self) -> None:
        cache: Any = self
        self.tracker = NamespaceTracker(cache, lambda: self.now, lambda key: None)
        for world in self.worlds.values():
            world.rejections = ()
            world.awaits_first_try = True

    def add(
        self,
        name: str,
        workers: int,
        backups: int = 0,
        kind: str = "plain",
        seconds: float = 40,
        **policy: Any,
    ) -> Job:
        world = Job(self, name, seconds, workers, backups, **policy)
        if kind == "shards":
            world.aggregation["shards"] = 2
        if kind == "ddp":
            world.sections = {"program": {"script": "train.py", "ddp": True}, "training": {}}
        self.worlds[world.key] = world
        return world

    def run(self, seconds: int, *, youngest_first: bool = True) -> None:
        """Reconcile every job once a second."""
        for _ in range(seconds):
            self.now += 1
            worlds = list(self.worlds.values())
            for world in reversed(worlds) if youngest_first else worlds:
                world.step()
                world.awaits_first_try = False
                self._usage.append(self._pods)
            self._usage = self._usage[len(self._usage) - self.lag * len(worlds) :]

    def run_until_finished(self, *, youngest_first: bool = True) -> None:
        for _ in range(2000):
            if not any(world.status.active for world in self.worlds.values()):
                return
            self.run(1, youngest_first=youngest_first)
        raise AssertionError({key.name: world.condition("Ready") for key, world in self.worlds.items()})

    @property
    def _pods(self) -> int:
        return self.foreign_pods + sum(len(self.children(None, key)) for key in self.worlds)

    @property
    def used(self) -> int:
        return max([self._pods, *self._usage]) if self.lag else self._pods

    # ---- the cache

    @property
    def jobs(self) -> list[Key]:
        return list(self.worlds)

    def job(self, key: Key) -> dict[str, Any]:
        world = self.worlds[key]
        metadata = {"creationTimestamp": time_of(world.created)}
        return {"metadata": metadata, "status": {"memory": dump_state(world.status)}}

    def children(self, kind: object, key: Key) -> dict[str, Any]:
        world = self.worlds[key]
        return {str(pod): {"status": {"phase": "Running"}} for pod in (*world.alive(), *world.placeholders)}
