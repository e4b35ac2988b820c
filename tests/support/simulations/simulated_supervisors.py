"""A simulated backend whose DDP workers restart their ranks in place, and a scheduler with one GPU per node.

The aggregator's side is the real `Supervisors`, so the planner's commands take their real way.
"""

from dataclasses import dataclass, field

from msgspec import structs

from backupsync import reasons
from backupsync.ddp.supervisors import Supervisors
from backupsync.planner.lifecycle.types.actions import Start
from backupsync.planner.lifecycle.types.observed import Rejection, ReplicaId
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.runtime.termination_message import STOPPED_WITH_OTHERS, RankFailure, format_rank_failure
from simulations.simulated_backend import World

SAVES = {"resumes": True, "savesOnSigterm": True}
LOST_PEER = "gloo: Connection closed by peer"


@dataclass
class Supervisor:
    state: wire.SupervisorState
    command: wire.Command | None = None
    ran: list[int] = field(default_factory=list)

    def change(self, **changes):
        self.state = structs.replace(self.state, **changes)


class SupervisedWorld(World):
    """`boot` schedules and starts pods, `obey` carries out commands, and `train` ends a step."""

    def __init__(self, workers=3, backups=0, *, pods=True, nodes=3, program=SAVES, **policy):
        super().__init__(workers, backups, **policy)
        self.pods = pods
        self.durable = True
        self.sections = {"program": {"script": "train.py", "ddp": True, **program}, "training": {}}
        self.nodes = [f"n{index}" for index in range(nodes)]
        self.taken = set()
        """The nodes that a waiting job has got."""
        self.has_rival = False
        self.pod_quota = None
        self.loading = False
        """While this is set, scheduled pods do not start."""
        self.evaluating = False
        """While this is set, no step ends."""
        self.supervisors = {}
        self.standby = set()
        self.forbidden = {}

    def observe(self):
        self.relay()
        return super().observe()

    def reconcile(self, lose=()):
        made = super().reconcile(lose)
        if not any(isinstance(action, Start) for action in made.actions):
            self.rejections = ()
        return made

    def act(self, action):
        if isinstance(action, Start) and action.replica.role == "worker":
            worker = next(worker for worker in self.status.workers if worker.id == action.replica)
            self.rejections = ()
            used = len(self.worker_pods())
            if self.pod_quota is not None and used >= self.pod_quota:
                text = f"exceeded quota: q, requested: gpu=1, used: gpu={used}, limited: gpu={self.pod_quota}"
                rejection = Rejection(replica=worker.id, reason=reasons.FORBIDDEN, message=text)
                self.rejections += (rejection,)
                return
            self.standby.discard(worker.id)
            if worker.supervised:
                self.standby.add(worker.id)
            self.forbidden[worker.id] = self.status.group.replacement.nodes if worker.candidate else ()
        super().act(action)

    def worker(self, rank):
        return self.status.members[rank].id

    def worker_pods(self):
        return [id_ for id_ in self.alive() if id_.role == "worker"]

    def pod_names(self):
        """The attempts in the names of the members' pods."""
        return [member.id.attempt for member in self.status.members]

    def node_of(self, rank):
        return self.replicas[self.worker(rank)].node

    def running_attempts(self):
        """The attempt of each pod that has ranks."""
        states = (supervisor.state for _, supervisor in sorted(self.supervisors.items()))
        return [state.attempt for state in states if state.phase != "Waiting"]

    def relay(self):
        """Pass the supervisors' states to the aggregator, and its commands to them."""
        agg = self.aggregator
        if agg is None:
            return
        table = Supervisors(timeout_seconds=10)
        table.attempt = agg.desired.members[0].attempt
        table.desired = agg.desired.group
        table.job_has_ended = agg.desired.outcome is not None
        answering = {id_: one for id_, one in self.supervisors.items() if id_ not in self.frozen}
        for id_, supervisor in answering.items():
            table.admit(repr(id_).encode(), id_.rank, id_.attempt, self.now)
            table.take(repr(id_).encode(), supervisor.state, self.now)
        for id_, supervisor in answering.items():
            supervisor.command = table.command(repr(id_).encode(), 1.0)
            if supervisor.state.phase == "Running":
                agg.join(id_.rank, supervisor.state.attempt, 0)
        agg.supervisors = table.statuses()

    def boot(self):
        self.run_placeholders()
        for id_, pod in list(self.replicas.items()):
            if pod.phase != "Pending" or pod.stopping or (id_.role, id_.rank) in self.stuck:
                continue
            if id_.role == "aggregator":
                self.replicas[id_] = structs.replace(pod, phase="Running", node="cpu" * self.pods)
                if id_ == self.epoch:
                    self.aggregator = self.new_aggregator(id_.attempt, self.status.desired)
            else:
                self._start_worker(id_)
        self.relay()

    def _start_worker(self, id_):
        pod = self.replicas[id_]
        if self.pods and not pod.node:
            avoided = next((worker.avoid for worker in self.status.workers if worker.id == id_), ())
            free = [node for node in self._free_nodes() if node not in self.forbidden[id_]]
            if not free:
                self.replicas[id_] = structs.replace(pod, reason="Unschedulable", message="Insufficient gpu")
                return
            pod = structs.replace(
                pod, node=min(free, key=lambda node: node in avoided), reason="", message=""
            )
        self.replicas[id_] = pod if self.loading else structs.replace(pod, phase="Running")
        if not self.loading:
            self.supervisors[id_] = Supervisor(wire.SupervisorState(attempt=0, phase="Waiting"))
            if id_ not in self.standby:
                self._start_ranks(id_, id_.attempt)

    def _free_nodes(self):
        used = {self.replicas[id_].node for id_ in self.worker_pods()}
        return [node for node in self.nodes if node not in used | self.taken]

    def _start_ranks(self, id_, attempt):
        others = [one.state for other, one in self.supervisors.items() if other not in self.frozen]
        assert all(state.attempt == attempt for state in others if state.phase != "Waiting"), "attempts mix"
        assert not any(
            attempt in one.ran for other, one in self.supervisors.items() if other.rank == id_.rank
        )
        self.supervisors[id_].state = wire.SupervisorState(attempt=attempt, phase="Running")
        self.supervisors[id_].ran.append(attempt)

    def obey(self):
        self.relay()
        for id_, supervisor in list(self.supervisors.items()):
            state = supervisor.state
            command = supervisor.command
            if id_ in self.frozen:
                continue
            if isinstance(command, wire.StopRanks) and state.phase != "Waiting":
                supervisor.change(phase="Waiting", exit_code=75, was_stopped=True)
            elif state.phase == "Stopping":
                supervisor.change(phase="Waiting", exit_code=75, message=STOPPED_WITH_OTHERS)
            elif isinstance(command, wire.StartRanks) and command.attempt > state.attempt:
                self._start_ranks(id_, command.attempt)
            elif isinstance(command, wire.Dismiss) and state.phase == "Waiting":
                self.exit(id_, state.exit_code or 75, state.message)
        agg = self.aggregator
        if agg is not None and (agg.desired.suspend or agg.desired.stop or agg.reason == reasons.TERMINATED):
            super().obey()
        self.reap()

    def dismiss(self, role="worker"):
        """The aggregator of a DDP job cannot tell a script to exit."""

    def train(self, iterations=5):
        self.relay()
        running = [one for id_, one in self.supervisors.items() if one.state.phase == "Running"]
        if self.evaluating or self.frozen or len(running) < sum(self.aggregation.values()):
            return
        super().train(iterations)
        if self.optional_stop() is not None:
            for supervisor in running:
                supervisor.change(phase="Stopping")

    def optional_stop(self):
        """The command to stop after a step that worker 0 has not called off."""
        self.relay()
        for supervisor in self.supervisors.values():
            command = supervisor.command
            if isinstance(command, wire.StopAfterStep) and command.request > supervisor.state.called_off:
                return command
        return None

    def call_off(self):
        self.supervisors[self.worker(0)].change(called_off=self.optional_stop().request)

    def end_ranks(self, id_, code, message=""):
        """The attempt in a pod ends."""
        supervisor = self.supervisors[id_]
        supervisor.change(phase="Waiting", exit_code=code, message=message)
        if self.aggregator is not None:
            self.aggregator.lose(id_.rank, supervisor.state.attempt)

    def crash(self, rank, error="ValueError"):
        """A rank raises, and the others lose their connections to it."""
        for id_, supervisor in self.supervisors.items():
            if supervisor.state.phase == "Running" and id_ not in self.frozen:
                raised = error if id_.rank == rank else LOST_PEER
                failure = RankFailure(id_.rank, self.now, f"raised {raised}", f"Traceback of {raised}")
                self.end_ranks(id_, 1, format_rank_failure(failure))

    def exit(self, id_, code, message=""):
        super().exit(id_, code, message)
        self._let_rival_in()

    def vanish(self, id_):
        super().vanish(id_)
        self._let_rival_in()

    def _gone(self, id_: ReplicaId):
        super()._gone(id_)
        self.supervisors.pop(id_, None)

    def _let_rival_in(self):
        if self.has_rival:
            self.taken.update(self._free_nodes())

    def step(self, seconds=1.0, lose=()):
        """Reconcile, and let everything else react once."""
        made = self.reconcile(lose)
        self.obey()
        self.boot()
        self.train(1)
        self.now += seconds
        return made

    def run_for(self, seconds, step=10):
        for _ in range(int(seconds / step)):
            self.step(step)

    def up(self):
        self.run_for(4, step=1)
        return self
