"""A job with mirrored shards whose pods get nodes, so that the planner places its shards."""

from typing import Any

from msgspec import structs

from backupsync.planner.lifecycle.types.actions import Action, Start
from backupsync.planner.lifecycle.types.observed import Observed, ReplicaId
from simulations.simulated_backend import World
from simulations.simulated_failover import MirroredWorld

NO_ROOM = ("Unschedulable", "0/5 nodes are available: 5 Insufficient memory.")


class WithNodes(World):
    """`boot` gives each worker a new node, such as `gpu2-1`, and each shard its target or else `cpu`."""

    def __init__(self, *arguments: Any, **policy: Any) -> None:
        super().__init__(*arguments, **policy)
        self.pods = True
        self.shards_follow_workers = True
        self.worker_nodes: dict[int, str] = {}
        """The node for each rank that gets no new one."""

    def observe(self) -> Observed:
        return structs.replace(super().observe(), shards_follow_workers=self.shards_follow_workers)

    def act(self, action: Action) -> None:
        super().act(action)
        if isinstance(action, Start) and action.replica in self.replicas:
            self.replicas[action.replica] = structs.replace(self.replicas[action.replica], created=self.now)

    def boot(self) -> None:
        for id_, replica in self.replicas.items():
            if replica.phase == "Pending" and not replica.node and (id_.role, id_.rank) not in self.stuck:
                self.replicas[id_] = structs.replace(replica, node=self._node_for(id_))
        super().boot()

    def _node_for(self, id_: ReplicaId) -> str:
        if id_.role == "worker":
            return self.worker_nodes.get(id_.rank, f"gpu{id_.rank}-{id_.attempt}")
        return next((shard.target for shard in self.status.shards if shard.id == id_), "") or "cpu"

    def up(self) -> World:
        self.reconcile()
        self.boot()
        return super().up()


class PooledWorld(WithNodes, MirroredWorld):
    """A job with three mirrored shards."""
