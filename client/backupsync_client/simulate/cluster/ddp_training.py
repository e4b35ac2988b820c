"""A simulated DDP job, whose ranks restart inside their pods. The aggregator's own relay commands them."""

import math
from dataclasses import dataclass

from msgspec import structs
from typing_extensions import override

from backupsync.ddp.supervisors import Supervisors
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.control_api import Desired, SupervisorStatus
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.runtime.exit_codes import Exit
from backupsync.spec import WireSpec
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scheduler import Pod
from backupsync_client.simulate.cluster.training import Training


@dataclass
class _Supervisor:
    pod: Pod
    route: bytes
    state: wire.SupervisorState
    joins_at: float = math.inf

    @property
    def has_ranks(self) -> bool:
        return self.state.phase != "Waiting"


class DdpTraining(Training):
    """A simulated DDP job. It needs all workers: if one must stop, all end their step, save and exit.

    A script that does not save then, or is killed first, repeats the steps since its last checkpoint.
    """

    def __init__(self, job: Job, pods: dict[ReplicaId, Pod]) -> None:
        super().__init__(job, pods)
        self._supervisors: dict[ReplicaId, _Supervisor] = {}
        self._relay = Supervisors(timeout_seconds=WireSpec().timeout_seconds)
        self._saved_steps = 0
        self._stops_after_step = False
        self._exit_at = math.inf
        """When the stopping ranks will have saved their checkpoint and exited."""
        self._kill_at = math.inf

    @override
    def apply(self, desired: Desired) -> None:
        super().apply(desired)
        self._relay.attempt = max((member.attempt for member in desired.members), default=0)
        self._relay.desired = desired.group

    @override
    def advance(self, now: float) -> None:
        if now >= min(self._exit_at, self._kill_at):
            self._end_ranks()
        for pod in self._worker_pods():
            self._run_pod(pod, now)
        self._stops_after_step = False
        for supervisor in self._supervisors.values():
            self._obey(supervisor, now)
            if now >= supervisor.joins_at:
                self._join(supervisor.pod, supervisor.state.attempt)
            self._relay.take(supervisor.route, supervisor.state, now)
        self._relay.drop_silent(now)

    @override
    def can_train(self) -> bool:
        return self._exit_at == math.inf and len(self.live()) == self._job.pods

    @override
    def _after_step(self, now: float) -> None:
        if (self.steps - self._saved_steps) * self._job.step_seconds >= self._job.checkpoint_seconds:
            self._saved_steps = self.steps
        if self._stops_after_step or self._kill_at < math.inf:
            self._stop_ranks(now)

    @override
    def _supervisor_statuses(self) -> tuple[SupervisorStatus, ...]:
        return self._relay.statuses()

    def _run_pod(self, pod: Pod, now: float) -> None:
        supervisor = self._supervisors.get(pod.id)
        if pod.kill_at is None:
            if supervisor is None and pod.running_since is not None:
                self._start_supervisor(pod, now)
        elif supervisor is not None and supervisor.has_ranks:
            self._stop_ranks(now, pod.kill_at)
        else:
            self._supervisors.pop(pod.id, None)
            del self._pods[pod.id]

    def _start_supervisor(self, pod: Pod, now: float) -> None:
        supervisor = _Supervisor(pod, repr(pod.id).encode(), wire.SupervisorState(attempt=0, phase="Waiting"))
        self._supervisors[pod.id] = supervisor
        self._relay.admit(supervisor.route, pod.id.rank, pod.id.attempt, now)
        if not pod.is_standby:
            self._start_ranks(supervisor, pod.id.attempt, now)

    def _obey(self, supervisor: _Supervisor, now: float) -> None:
        command = self._relay.command(supervisor.route, self._job.step_seconds)
        if isinstance(command, wire.StartRanks):
            self._start_ranks(supervisor, command.attempt, now)
        elif isinstance(command, wire.StopAfterStep):
            self._stops_after_step = True
        elif isinstance(command, wire.StopRanks) and supervisor.has_ranks:
            supervisor.state = structs.replace(supervisor.state, was_stopped=True)
            self._stop_ranks(now, now + command.grace_seconds)

    def _start_ranks(self, supervisor: _Supervisor, attempt: int, now: float) -> None:
        supervisor.state = wire.SupervisorState(attempt=attempt, phase="Running")
        supervisor.joins_at = now + self._job.start_seconds

    def _stop_ranks(self, now: float, kill_at: float = math.inf) -> None:
        self._kill_at = min(self._kill_at, kill_at)
        if not self.is_in_step:
            save_seconds = self._job.save_seconds if self._job.saves_on_sigterm else 0.0
            self._exit_at = min(self._exit_at, now + save_seconds)
        for supervisor in self._supervisors.values():
            if supervisor.state.phase == "Running":
                supervisor.state = structs.replace(supervisor.state, phase="Stopping")

    def _end_ranks(self) -> None:
        is_killed = self._kill_at < self._exit_at
        if self._job.saves_on_sigterm and not is_killed:
            self._saved_steps = self.steps
        self.repeated_steps += self.steps - self._saved_steps
        self.is_in_step = False
        self._exit_at = math.inf
        self._kill_at = math.inf
        exit_code = Exit.OUT_OF_MEMORY if is_killed else Exit.RESTART  # the former follows any SIGKILL
        for supervisor in self._supervisors.values():
            if supervisor.has_ranks:
                supervisor.state = structs.replace(supervisor.state, phase="Waiting", exit_code=exit_code)
                supervisor.joins_at = math.inf
                self._disconnect(supervisor.pod)
