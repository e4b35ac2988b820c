"""What runs in a simulated job's pods: how workers join, take over and stop, and which steps are saved."""

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Literal

from typing_extensions import override

from backupsync import reasons
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.control_api import AggregatorStatus, Desired, MemberStatus, SupervisorStatus
from backupsync.spec import BelowQuorum
from backupsync_client.simulate.cluster.job import Job
from backupsync_client.simulate.cluster.scheduler import Pod
from backupsync_client.simulate.step_times import ProcessId
from backupsync_client.simulate.straggler_rules import EPOCH


@dataclass
class Member:
    """A worker that has joined the aggregator."""

    pod: Pod
    process: ProcessId
    state: Literal["Live", "Candidate", "Lost", "Fenced"]
    first_iteration: int


class Training(ABC):
    """Simulates what runs in one job's pods: the aggregator, and the workers that join it and train."""

    def __init__(self, job: Job, pods: dict[ReplicaId, Pod]) -> None:
        """Simulate `job` on `pods`, from which a terminating pod is removed once it has exited."""
        self.desired = Desired(term=0, generation=-1, members=(), workers=0, backup_workers=0)
        self.iteration = 0
        """The completed iterations, including those that were lost in a restart."""
        self.repeated_steps = 0
        self.is_in_step = False
        self._job = job
        self._pods = pods
        self._members: dict[tuple[int, int], Member] = {}
        self._is_candidate: dict[tuple[int, int], bool] = {}
        """By rank and attempt, whether a desired worker is a replacement that has yet to take over."""
        self._failure = reasons.NONE
        self._fewest_workers = 0
        """How many live workers suffice while the policy Redistribute applies; 0 if it needs all N."""

    @property
    def steps(self) -> int:
        """The number of steps that the model has been trained for, without those lost in restarts."""
        return self.iteration - self.repeated_steps

    @abstractmethod
    def advance(self, now: float) -> None:
        """Bring the job's processes up to the time `now`: let workers start, join the job and exit."""

    @abstractmethod
    def can_train(self) -> bool:
        """Whether enough workers are running for the simulated job to begin an iteration."""

    @abstractmethod
    def _after_step(self, now: float) -> None:
        """Do what must wait for the end of a training step, such as stopping or swapping workers."""

    def apply(self, desired: Desired) -> None:
        """Adopt the operator's desired state, which lists the workers that belong to the job."""
        self.desired = desired
        self._is_candidate = {(member.rank, member.attempt): member.candidate for member in desired.members}
        self._members = {key: member for key, member in self._members.items() if key in self._is_candidate}

    def live(self) -> dict[int, Member]:
        """Return the workers that currently train, by rank. A rank without one is left out."""
        return {rank: member for (rank, _), member in self._members.items() if member.state == "Live"}

    def end_step(self, now: float) -> None:
        """Complete the current iteration."""
        self.is_in_step = False
        self.iteration += 1
        self._after_step(now)

    def version(self) -> object:
        """Return a value that changes whenever the operator has reason to reconcile the job."""
        states = [(key, member.state) for key, member in self._members.items()]
        progress = (self.iteration > 0, self._fewest_workers, self._failure)
        return self.desired.order, progress, states, self._supervisor_statuses()

    def status(self) -> AggregatorStatus:
        """Return the status that the job's aggregator would report when the operator polls it."""
        members = (
            MemberStatus(
                rank=rank,
                attempt=attempt,
                start=member.process.start,
                state=member.state,
                phase="compute",
                commits=max(0, self.iteration - member.first_iteration),
            )
            for (rank, attempt), member in self._members.items()
        )
        phase: Literal["Training", "Joining"] = "Training" if self.iteration else "Joining"
        outcome = self.desired.outcome
        failure = self._failure if outcome is None else outcome.reason
        return AggregatorStatus(
            job="simulated",
            uid="",
            epoch=EPOCH,
            phase="Failed" if failure else phase,
            reason=failure,
            applied=self.desired.order,
            required=self._job.workers,
            backups=self._job.backups,
            fewest_workers=self._fewest_workers,
            iteration=self.iteration,
            iterations_total=None if self._job.is_ddp else self._job.iterations,
            members=tuple(members),
            supervisors=self._supervisor_statuses(),
        )

    def _supervisor_statuses(self) -> tuple[SupervisorStatus, ...]:
        return ()

    def _worker_pods(self) -> list[Pod]:
        return [pod for pod in self._pods.values() if pod.id.role == "worker"]

    def _join(self, pod: Pod, attempt: int) -> None:
        key = (pod.id.rank, attempt)
        known = self._members.get(key)
        if key in self._is_candidate and (known is None or known.state == "Lost"):
            self._members[key] = Member(
                pod=pod,
                process=ProcessId(attempt, pod.restarts),
                state="Candidate" if self._is_candidate[key] else "Live",
                first_iteration=self.iteration + self.is_in_step,
            )

    def _disconnect(self, pod: Pod) -> None:
        for member in self._members.values():
            if member.pod is pod and member.state != "Fenced":
                member.state = "Lost"


class ParameterServerTraining(Training):
    """A job with a parameter server, which trains while enough workers are live and repeats no step."""

    _below_quorum_since = math.inf
    _started_at = math.inf

    @override
    def apply(self, desired: Desired) -> None:
        requested = set(desired.restart) - set(self.desired.restart)
        super().apply(desired)
        for key, member in self._members.items():
            if member.state == "Candidate" and not self._is_candidate[key]:
                member.state = "Live"
            if key in requested:
                member.state = "Lost"
                member.pod.restarts += 1
                member.pod.running_since = None

    @override
    def advance(self, now: float) -> None:
        for pod in self._worker_pods():
            if pod.kill_at is not None:
                self._disconnect(pod)
                if pod.running_since is None or now >= pod.kill_at:
                    del self._pods[pod.id]
            elif now >= pod.node_lost_at:
                self._disconnect(pod)
            elif pod.running_since is not None and now >= pod.running_since + self._job.start_seconds:
                self._join(pod, pod.id.attempt)
        if self._job.below_quorum is BelowQuorum.REDISTRIBUTE:
            self._started_at = min(self._started_at, now)
            has_waited = self.iteration > 0 or now >= self._started_at + self._job.quorum_deadline_seconds
            self._fewest_workers = int(has_waited)
        if self.can_train() or self.desired.waiting:
            self._below_quorum_since = math.inf
        elif now - self._below_quorum_since >= self._job.quorum_deadline_seconds:
            self._failure = reasons.BELOW_QUORUM
        else:
            self._below_quorum_since = min(self._below_quorum_since, now)

    @override
    def can_train(self) -> bool:
        return len(self.live()) >= (self._fewest_workers or self._job.workers)

    @override
    def _after_step(self, now: float) -> None:
        """Let each replacement worker that has computed its first gradient take over from the old one."""
        for (rank, _), member in self._members.items():
            if member.state == "Candidate" and self.iteration > member.first_iteration:
                if predecessor := self.live().get(rank):
                    predecessor.state = "Fenced"
                member.state = "Live"
