"""Relays between the planner and the supervisors, which restart a DDP job's ranks inside their pods. Pure.

Both directions are level-triggered: a supervisor repeats its state, and each command follows from that state
and the desired one. A new aggregator therefore continues a restart where the last one stopped.
"""

from dataclasses import dataclass
from typing import Final

from msgspec import structs

from backupsync.protocol.control_api import DesiredGroup, SupervisorStatus
from backupsync.protocol.wire import ddp_messages as wire

STEP_WAIT_ITERATIONS: Final = 10
"""How many iterations a request to stop waits for the step to end. A longer step is an evaluation or a hang,
so the request is called off, because the script could not save in time.
"""
SHORTEST_STEP_WAIT_SECONDS: Final = 5.0
"""The agents need a few seconds to agree on the last step, however short the iterations are."""


@dataclass
class _Supervisor:
    rank: int
    pod_attempt: int
    heard_at: float
    state: wire.SupervisorState | None = None


class Supervisors:
    """Tracks and commands the supervisors, the processes that start and stop the ranks in each DDP pod."""

    def __init__(self, timeout_seconds: float) -> None:
        self.attempt = 0
        """The attempt that all ranks should be running. Those of a lower one are stopped."""
        self.desired: DesiredGroup | None = None
        self.job_has_ended = False
        self._timeout_seconds = timeout_seconds
        self._by_route: dict[bytes, _Supervisor] = {}

    @property
    def routes(self) -> list[bytes]:
        """The ZeroMQ identities of the connected supervisors, which start and stop the ranks in each pod."""
        return list(self._by_route)

    def __contains__(self, route: bytes) -> bool:
        return route in self._by_route

    def admit(self, route: bytes, rank: int, pod_attempt: int, now: float) -> None:
        """Register a pod's supervisor under `route`, replacing its earlier connection."""
        supervisor = _Supervisor(rank, pod_attempt, now)
        for old_route, old in list(self._by_route.items()):
            if (old.rank, old.pod_attempt) == (rank, pod_attempt):
                supervisor.state = old.state
                del self._by_route[old_route]
        self._by_route[route] = supervisor

    def take(self, route: bytes, state: wire.SupervisorState, now: float) -> None:
        """Store the state that a supervisor has reported."""
        self._by_route[route].state = state
        self._by_route[route].heard_at = now

    def drop_silent(self, now: float) -> None:
        """Forget the pods' supervisor processes that have sent no report within the timeout."""
        since = now - self._timeout_seconds
        self._by_route = {
            route: supervisor for route, supervisor in self._by_route.items() if supervisor.heard_at > since
        }

    def statuses(self) -> tuple[SupervisorStatus, ...]:
        """Return the latest report of each pod's supervisor, sorted by worker rank, then oldest pod first."""
        ordered = sorted(
            self._by_route.values(), key=lambda supervisor: (supervisor.rank, supervisor.pod_attempt)
        )
        return tuple(
            SupervisorStatus(
                rank=supervisor.rank, pod_attempt=supervisor.pod_attempt, **structs.asdict(supervisor.state)
            )
            for supervisor in ordered
            if supervisor.state is not None
        )

    def command(self, route: bytes, iteration_seconds: float) -> wire.Command | None:
        """Return a supervisor's command. `iteration_seconds` is the usual iteration time, or 0.

        The result is None before its first report, and until the backend has said which ranks should run, so
        that no pod waits for commands that may never come.
        """
        supervisor = self._by_route[route]
        state = supervisor.state
        desired = self.desired
        if self.job_has_ended:
            return wire.Dismiss()
        if desired is None or state is None:
            return None
        if state.phase != "Waiting" and state.attempt < self.attempt:
            return wire.StopRanks(desired.grace_seconds)
        is_member = (supervisor.rank, supervisor.pod_attempt) in enumerate(desired.pods)
        if is_member and state.attempt < self.attempt and desired.may_start and not self._has_old_ranks():
            return wire.StartRanks(self.attempt, desired.pods[0])
        leads = is_member and supervisor.rank == 0 and state.phase == "Running"
        if leads and desired.stop_request and iteration_seconds:
            seconds = max(STEP_WAIT_ITERATIONS * iteration_seconds, SHORTEST_STEP_WAIT_SECONDS)
            return wire.StopAfterStep(desired.stop_request, seconds)
        return wire.Continue()

    def _has_old_ranks(self) -> bool:
        """Whether a pod still runs old ranks. The permission to start may rest on an older report."""
        pods = set(enumerate(self.desired.pods if self.desired else ()))
        states = (
            supervisor.state
            for supervisor in self._by_route.values()
            if (supervisor.rank, supervisor.pod_attempt) in pods
        )
        return any(state and state.phase != "Waiting" and state.attempt < self.attempt for state in states)
