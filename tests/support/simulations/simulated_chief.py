"""A simulated job with a chief, for planner tests: its script, its checkpoint, and workers that follow it."""

from typing import Any

from msgspec import structs

from backupsync.control_api import WAITING_FOR_CHIEF, AggregatorStatus, ChiefStatus, Desired
from backupsync.lifecycle.types import Action, ReplicaId, Start
from backupsync.runtime.exit_codes import CHIEF_STARTS_OVER
from simulations.simulated_aggregator import Aggregator
from simulations.simulated_backend import World


class ChiefAggregator(Aggregator):
    """An aggregator that trains only while its chief is connected."""

    chief: ChiefStatus | None = None

    @property
    def has_chief(self) -> bool:
        return self.chief is not None and self.chief.state == "Live"

    def change_chief(self, **changes: object) -> None:
        assert self.chief is not None
        self.chief = structs.replace(self.chief, **changes)

    def train(self, iterations: int) -> None:
        if self.has_chief and not self.chief.busy_seconds:
            super().train(iterations)

    def status(self) -> AggregatorStatus:
        status = structs.replace(super().status(), chief=self.chief, checkpoint_iteration=None)
        if self.has_chief or self.reason or self.phase not in ("Joining", "Training"):
            return status
        members = () if self.chief is None else status.members
        return structs.replace(status, reason=WAITING_FOR_CHIEF, members=members)


class ChiefWorld(World):
    """A job with a chief. It asserts that no chief starts beside another one."""

    aggregator: ChiefAggregator | None

    def __init__(self, *arguments: Any, **policy: Any) -> None:
        super().__init__(*arguments, **policy)
        self.sections = {"program": {"script": "train.py", "chief": True}, "training": {}}
        self.script_saves = True
        self.script_checkpoint = 0
        self.preparing = False
        """The chief's script has not reached its first step."""
        self.finished_scripts = 0
        self.steps: dict[ReplicaId, int] = {}
        """The step at which the script of each chief is."""
        self.followed: dict[ReplicaId, int] = {}
        """The attempt of the chief with which each worker has trained."""
        self.resumes: dict[ReplicaId, bool] = {}

    @property
    def chief(self) -> ReplicaId:
        return self.status.chief.id

    def new_aggregator(self, epoch: int, desired: Desired) -> Aggregator:
        return ChiefAggregator(epoch, desired)

    def act(self, action: Action) -> None:
        if isinstance(action, Start) and action.replica.role == "chief":
            assert not [id_ for id_ in self.alive() if id_.role == "chief"], "two chiefs would write at once"
            self.resumes[action.replica] = self.status.begun
        super().act(action)

    def boot(self) -> None:
        super().boot()
        for id_, replica in self.running("chief"):
            step = self.steps.setdefault(id_, self.script_checkpoint)
            if self.resumes[id_] and not step:
                self.exit(id_, 65, f"the script {CHIEF_STARTS_OVER}")
            elif not (self.preparing or replica.stopping or id_ in self.frozen):
                self._connect(id_)

    def _connect(self, id_: ReplicaId) -> None:
        agg = self.aggregator
        if agg is None or agg.desired.chief != id_.attempt or agg.phase not in ("Joining", "Training"):
            return
        if agg.chief is None:
            agg.chief, agg.iteration = ChiefStatus(attempt=id_.attempt, state="Live"), self.steps[id_]
        elif (agg.chief.attempt, agg.chief.state) != (id_.attempt, "Live"):
            self.exit(ReplicaId("aggregator", 0, agg.epoch), 75)
            return
        for worker, replica in self.running("worker"):
            if self.followed.get(worker, id_.attempt) != id_.attempt and worker not in self.frozen:
                del self.followed[worker]
                if self.pods:
                    self.replicas[worker] = structs.replace(replica, starts=replica.starts + 1)
                    agg.lose(worker.rank, worker.attempt)
                else:
                    self.exit(worker, 75)

    def train(self, iterations: int = 5) -> None:
        super().train(iterations)
        agg = self.aggregator
        if agg is not None and agg.has_chief:
            live = (pair for pair, member in agg.members.items() if member.state == "Live")
            self.steps[ReplicaId("chief", 0, agg.chief.attempt)] = agg.iteration
            self.followed |= {ReplicaId("worker", *pair): agg.chief.attempt for pair in live}

    def save(self, id_: ReplicaId) -> None:
        if self.script_saves:
            self.script_checkpoint = self.steps.get(id_, self.script_checkpoint)

    def save_and_exit(self, id_: ReplicaId) -> None:
        self.save(id_)
        self.exit(id_, 75)

    def finish_script(self, *, exits: bool = True) -> None:
        """The chief's script ends. It tells the aggregator, which dismisses the workers."""
        self.finished_scripts += 1
        agg = self.aggregator
        if agg is not None and agg.has_chief and agg.phase in ("Joining", "Training"):
            self.finish()
            self.dismiss()
        if exits:
            self.exit(self.running("chief")[0][0], 0)

    def obey(self) -> None:
        agg = self.aggregator
        if agg is not None and agg.has_chief and (agg.desired.suspend or agg.desired.stop):
            self.save_and_exit(ReplicaId("chief", 0, agg.chief.attempt))
        super().obey()

    def reap(self) -> None:
        for id_, replica in self.running("chief"):
            if replica.stopping and replica.node_ready and id_ not in self.frozen:
                self.save_and_exit(id_)
                if self.pods:
                    del self.replicas[id_]
        super().reap()

    def freeze(self, id_: ReplicaId) -> None:
        if id_.role == "chief":
            self.frozen.add(id_)
            self._lose_chief(id_)
        else:
            super().freeze(id_)

    def _gone(self, id_: ReplicaId) -> None:
        super()._gone(id_)
        self._lose_chief(id_)

    def _lose_chief(self, id_: ReplicaId) -> None:
        agg = self.aggregator
        if agg is not None and agg.chief is not None and id_ == ReplicaId("chief", 0, agg.chief.attempt):
            agg.change_chief(state="Lost")
