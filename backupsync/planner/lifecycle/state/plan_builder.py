"""The builder that collects a plan's status, actions and explanation during one call of `plan`."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Unpack, get_args

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.state.backoff import history_of, with_history
from backupsync.planner.lifecycle.state.descriptions import SAVE_AND_EXIT, explain, name_of
from backupsync.planner.lifecycle.types.actions import (
    STOP_GRACE_SECONDS,
    Action,
    Delete,
    EmitEvent,
    Plan,
    SendDesired,
    Start,
    Stop,
)
from backupsync.planner.lifecycle.types.changes import RankHistoryChanges, takes_fields_of
from backupsync.planner.lifecycle.types.observed import Observed, Replica, ReplicaId, Role
from backupsync.planner.lifecycle.types.status import (
    AggregatorIntent,
    ConditionStatus,
    ConditionType,
    JobCondition,
    JobStatus,
    MemberIntent,
    RankHistory,
    ShardIntent,
)
from backupsync.planner.stragglers.surges import abandon
from backupsync.planner.stragglers.types import Assessment
from backupsync.protocol.control_api import SHARD_LOST, TERMINATED, AggregatorStatus, MemberStatus
from backupsync.runtime.exit_codes import Exit, ExitKind
from backupsync.spec import BackupSyncJob, BelowQuorum, JobSpec, features

# Action order: the aggregator releases a rank before its replica stops, and stops free capacity for starts.
_ORDER: tuple[type[Action], ...] = (EmitEvent, SendDesired, Stop, Start, Delete)
_CONDITIONS = get_args(ConditionType)
ConditionValue = tuple[ConditionStatus, reasons.Reason, str]


def with_condition(
    conditions: tuple[JobCondition, ...], wanted: JobCondition, now: float
) -> tuple[JobCondition, ...]:
    """Return `conditions` with `wanted` set. Its transition time is `now` if its status changed."""
    old = next((c for c in conditions if c.type == wanted.type), None)
    since = now if old is None or old.status != wanted.status else old.last_transition_time
    stamped = structs.replace(wanted, last_transition_time=since)
    others = (c for c in conditions if c.type != wanted.type)
    return tuple(sorted((*others, stamped), key=lambda c: _CONDITIONS.index(c.type)))


class PlanBuilder:
    """Collects the status, the actions and the explanation of one plan, and answers questions about the job.

    `plan` creates one per call, so it needs no lock. `observed` is fixed, whereas each step sees the `status`
    that the steps before it have written. A "current" replica, such as the current aggregator, is the one
    that this status names, and its pod may not exist yet.
    """

    def __init__(
        self, job: BackupSyncJob, observed: Observed, status: JobStatus, now: float, kind: "JobKind"
    ) -> None:
        self.job = job
        self.kind = kind
        self.observed = observed
        self.status = status
        self.now = now
        self.replicas: dict[ReplicaId, Replica] = {replica.id: replica for replica in observed.replicas}
        self.assessment: Assessment | None = None
        agg_members = () if observed.aggregator is None else observed.aggregator.members
        self._worker_reports = {(member.rank, member.attempt): member for member in agg_members}
        self._shard_states: dict[ReplicaId, str] = {}
        self._shard_states_source: AggregatorStatus | None = None
        self._actions: list[Action] = []
        self._explanation: list[str | Action] = []
        self._requeue_at: float | None = None

    @property
    def spec(self) -> JobSpec:
        """The job's spec."""
        return self.job.spec

    @property
    def get_model_command(self) -> str:
        """The command line with which a user downloads this job's model."""
        name = self.job.metadata.name
        namespace = self.job.metadata.namespace or "default"
        return f"backupsync {self.kind.download_command} {name} -n {namespace}"

    @property
    def iteration(self) -> int:
        """The latest training iteration that an aggregator has reported; 0 if none has."""
        return 0 if self.status.progress is None else self.status.progress.iteration

    @property
    def required_workers(self) -> int:
        """The fewest workers with which training can begin now."""
        aggregation = self.spec.aggregation
        if not self.kind.needs_aggregator:
            return aggregation.total
        shrinks = aggregation.below_quorum.policy is BelowQuorum.SHRINK
        if shrinks or (self.may_redistribute and self.now >= self.first_workers_deadline):
            return min(aggregation.below_quorum.minimum, aggregation.workers)
        return aggregation.workers

    @property
    def may_redistribute(self) -> bool:
        """Whether the job may train with fewer than N workers by dividing the work among those it has."""
        return may_redistribute(self.job, self.status)

    @property
    def first_workers_deadline(self) -> float:
        """Until when a new job waits for N workers before it begins with fewer; 0 if it does not wait."""
        if self.status.begun or not self.may_redistribute:
            return 0.0
        # The aggregator cannot time this, because it restarts with every try to fit a ResourceQuota.
        since = self.now if self.status.start_time is None else self.status.start_time
        return since + self.spec.aggregation.below_quorum.deadline_seconds

    @property
    def quorum(self) -> int:
        """The number of live workers needed to train, as last reported by an aggregator; N if none has."""
        progress = self.status.progress
        reported = 0 if progress is None else progress.fewest_workers or progress.required
        return reported or self.spec.aggregation.workers

    @property
    def is_redistributing(self) -> bool:
        """Whether the current aggregator has fewer than N live workers, but enough to train."""
        agg = self.aggregator
        return agg is not None and 0 < agg.fewest_workers <= agg.live_workers < agg.required

    @property
    def finished(self) -> bool:
        """Whether the job has succeeded or failed, possibly in this plan."""
        return self.status.phase in ("Succeeded", "Failed")

    @property
    def aggregator(self) -> AggregatorStatus | None:
        """The current aggregator's status; None if it does not respond."""
        agg = self.observed.aggregator
        return agg if agg is not None and agg.epoch == self.status.aggregator.attempt else None

    @property
    def aggregator_id(self) -> ReplicaId:
        """The current aggregator's replica ID."""
        return ReplicaId("aggregator", 0, self.status.aggregator.attempt)

    @property
    def last_aggregator_status(self) -> AggregatorStatus | None:
        """The current aggregator's status, or its final one if it has exited; None if there is neither."""
        replica = self.replicas.get(self.aggregator_id)
        final = None if replica is None or replica.phase != "Exited" else replica.final_status
        if final is not None and final.epoch == self.status.aggregator.attempt:
            return final
        return self.aggregator

    def report_on(self, worker: MemberIntent | ReplicaId) -> MemberStatus | None:
        """Return what the current aggregator reports about this very attempt of a worker."""
        return None if self.aggregator is None else self._worker_reports.get((worker.rank, worker.attempt))

    def state_of(self, worker: MemberIntent | ReplicaId) -> str:
        """Return the state that the aggregator reports for a worker, such as Live or Lost; empty if none."""
        report = self.report_on(worker)
        return "" if report is None else report.state

    def is_unresponsive(self, member: MemberIntent) -> bool:
        """Whether `member` joined an aggregator earlier, but the current one has no contact with it."""
        is_unlisted = self.aggregator is not None and self.report_on(member) is None
        return self.state_of(member) == "Lost" or (member.joined and is_unlisted)

    @property
    def desired_applied(self) -> bool:
        """Whether the current aggregator has acknowledged the latest worker list and settings sent to it."""
        desired = self.status.desired
        agg = self.aggregator
        return agg is not None and desired is not None and agg.applied >= desired.order

    @property
    def dismissed(self) -> bool:
        """Whether the current aggregator has ended or suspended training, and told its workers to exit."""
        replica = self.replicas.get(self.aggregator_id)
        progress = self.status.progress
        if self.last_aggregator_status is not None and self.last_aggregator_status.reason == TERMINATED:
            return False
        if replica is not None and replica.phase == "Exited" and replica.exit_code == Exit.SUCCESS:
            return True
        if progress is None or progress.reason == TERMINATED:
            return False
        return progress.phase in ("Suspended", "Succeeded", "Failed") and self.has_responded

    @property
    def has_responded(self) -> bool:
        """Whether the current aggregator has ever responded."""
        progress = self.status.progress
        return progress is not None and progress.epoch == self.status.aggregator.attempt

    def running_replicas(self, role: Role) -> list[Replica]:
        """Return the replicas of `role` that have not exited, ordered by rank, then oldest first."""
        alive = (r for r in self.replicas.values() if r.id.role == role and r.phase != "Exited")
        return sorted(alive, key=lambda replica: replica.id)

    def replicas_of(self, workers: Iterable[MemberIntent]) -> list[Replica]:
        """Return the observed pods or processes of these workers, leaving out those that have none."""
        return [self.replicas[worker.id] for worker in workers if worker.id in self.replicas]

    def is_running(self, id_: ReplicaId) -> bool:
        """Whether the replica has started and not exited."""
        replica = self.replicas.get(id_)
        return replica is not None and replica.phase == "Running"

    def intended(self, *, candidates: bool = True) -> list[ReplicaId]:
        """Return the replicas that should exist according to the status."""
        shards = (s.id for s in self.status.shards if candidates or not s.candidate)
        workers = (m.id for m in self.status.workers if candidates or not m.candidate)
        return [self.aggregator_id, *shards, *workers]

    def needed(self) -> list[ReplicaId]:
        """Return the replicas whose absence may hold up training. Shards with mirrors are not among them."""
        return [id_ for id_ in self.intended(candidates=False) if id_.role != "shard" or not self.fails_over]

    @property
    def fails_over(self) -> bool:
        """Whether the job's shards can take over from each other, and none of the weights are lost."""
        agg = self.aggregator
        return agg is not None and bool(agg.parts) and agg.reason != SHARD_LOST

    @property
    def current_shards(self) -> list[ShardIntent]:
        """The parameter server shards that should exist, except replacements that have not taken over yet."""
        return [shard for shard in self.status.shards if not shard.candidate]

    @property
    def shard_states(self) -> dict[ReplicaId, str]:
        """The state of each shard that the current aggregator reports."""
        agg = self.last_aggregator_status
        if agg is not self._shard_states_source:
            shards = () if agg is None else agg.shards
            self._shard_states = {ReplicaId("shard", s.index, s.attempt): s.state for s in shards}
            self._shard_states_source = agg
        return self._shard_states

    @property
    def aggregator_has_all_parts(self) -> bool:
        """Whether the aggregator responds, and has not lost the last copy of any part."""
        return self.aggregator is not None and self.aggregator.reason != SHARD_LOST

    @property
    def silent_shards(self) -> list[ReplicaId]:
        """The unresponsive shards that hold up training, because one has the last copy of a part."""
        silence = None if self.aggregator is None else self.aggregator.shard_silence
        if silence is None or silence.has_ended or not self.aggregator_has_all_parts:
            return []
        return [ReplicaId("shard", index, attempt) for index, attempt in silence.shards]

    @property
    def missing_shards(self) -> list[int]:
        """The indexes of the parameter server shards that hold up training because they do not respond."""
        if self.silent_shards:
            return sorted({shard.rank for shard in self.silent_shards})
        if self.fails_over:
            return []
        connected = {id_.rank for id_, state in self.shard_states.items() if state != "Lost"}
        return [shard.index for shard in self.current_shards if shard.index not in connected]

    def may_hold_state(self, shard: ReplicaId) -> bool:
        """Whether removing a shard could cost the iterations since the latest checkpoint."""
        if not self.is_running(self.aggregator_id):
            return False
        if self.aggregator is None:
            return self.is_running(shard)
        return self.aggregator_has_all_parts and self.shard_states.get(shard) in ("Live", "Leaving")

    def set_shard(self, shard: ShardIntent) -> None:
        """Add or update a shard in the status. A shard and its replacement have separate entries."""
        self.remove_shard(shard)
        self.update(shards=tuple(sorted((*self.status.shards, shard), key=lambda s: (s.index, s.attempt))))

    def remove_shard(self, shard: ShardIntent) -> None:
        """Remove this attempt of a shard from the status."""
        self.update(shards=tuple(other for other in self.status.shards if other.id != shard.id))

    @takes_fields_of(JobStatus)
    def update(self, **changes: Any) -> None:
        """Replace fields of the job status that this plan will store."""
        self.status = structs.replace(self.status, **changes)

    @takes_fields_of(AggregatorIntent)
    def update_aggregator(self, **changes: Any) -> None:
        """Replace fields of `status.aggregator`, the job status's record of its latest aggregator."""
        self.update(aggregator=structs.replace(self.status.aggregator, **changes))

    def history(self, rank: int, role: Role = "worker") -> RankHistory:
        """Return the failure counts and timers of a role's `rank`, which carry over to its replacements."""
        return history_of(self.status, rank, role)

    def update_history(self, rank: int, role: Role = "worker", **changes: Unpack[RankHistoryChanges]) -> None:
        """Replace fields of the stored failure counts and timers of a role's `rank`."""
        self.status = with_history(self.status, rank, role, **changes)

    def next_attempt(self, rank: int, role: Role) -> int:
        """Return an attempt above all that were allocated or are observed for a role's `rank`."""
        last = self.aggregator_id.attempt if role == "aggregator" else self.history(rank, role).attempts
        observed = [id_.attempt for id_ in self.replicas if id_.rank == rank and id_.role == role]
        return max([last, *observed]) + 1

    def replace_member(self, old: MemberIntent, *new: MemberIntent) -> None:
        """Replace the worker `old` in the status with those in `new`, or remove it if none is given."""
        kept = (m for m in self.status.members if m != old)
        self.update(members=tuple(sorted((*kept, *new), key=lambda m: (m.rank, m.attempt))))

    def find_condition(self, kind: ConditionType) -> JobCondition | None:
        """Return the job's condition of the type `kind`, or None if it is not set."""
        return next((c for c in self.status.conditions if c.type == kind), None)

    def condition(
        self, kind: ConditionType, value: ConditionStatus, reason: reasons.Reason, message: str = ""
    ) -> None:
        """Set the condition of the type `kind` in the job status that this reconcile will store."""
        wanted = JobCondition(type=kind, status=value, reason=reason, message=message)
        self.update(conditions=with_condition(self.status.conditions, wanted, self.now))

    def remove_condition(self, kind: ConditionType) -> None:
        """Remove a condition, if it is set."""
        self.update(conditions=tuple(c for c in self.status.conditions if c.type != kind))

    def warn_once(self, remark: reasons.Remark) -> None:
        """Add a warning to the status and emit it as an event, unless its reason is there already."""
        if all(earlier.reason != remark.reason for earlier in self.status.remarks):
            self.set_remark(remark)
            self.emit_event("Warning", remark.reason, remark.message)

    def set_remark(self, remark: reasons.Remark) -> None:
        """Add the warning `remark` to the job's status, replacing any that has the same `reason`."""
        self.remove_remark(remark.reason)
        self.update(remarks=(*self.status.remarks, remark))

    def remove_remark(self, reason: reasons.Reason) -> None:
        """Remove the warning with this reason, if the status has one."""
        self.update(remarks=tuple(remark for remark in self.status.remarks if remark.reason != reason))

    def note(self, text: str) -> None:
        """Add a line to the plan's explanation of its decisions."""
        self._explanation.append(text)

    @property
    def is_empty(self) -> bool:
        """Whether this reconcile has planned no action, and added no note to its explanation, so far."""
        return not self._explanation

    def requeue_at(self, at: float) -> None:
        """Reconcile again at the Unix time `at`, at the latest."""
        self._requeue_at = at if self._requeue_at is None else min(self._requeue_at, at)

    def wait_until(self, at: float) -> bool:
        """Return whether the Unix time `at` is still ahead, and if so schedule a reconcile for it."""
        if self.now < at:
            self.requeue_at(at)
        return self.now < at

    def add_action(self, action: Action) -> None:
        """Plan an action, such as starting a pod, and add its reason to the explanation of this reconcile."""
        self._actions.append(action)
        self._explanation.append(action)

    def starts(self, role: Role) -> bool:
        """Whether this reconcile has so far planned to start a pod or process of `role`."""
        return any(isinstance(action, Start) and action.replica.role == role for action in self._actions)

    def stop(self, replica: Replica, reason: str, grace_seconds: float = STOP_GRACE_SECONDS) -> None:
        """Stop a replica unless it is terminating. A pod on a lost node is force-deleted even then."""
        if any(isinstance(a, Stop) and a.replica == replica.id for a in self._actions):
            return
        if replica.node_lost:
            self.add_action(Stop(replica.id, f"{reason}; its node is lost", 0.0, force=True))
        elif replica.stopping:
            self.note(f"{name_of(replica.id)} is terminating: {reason}")
        else:
            self.add_action(Stop(replica.id, reason, grace_seconds))

    def stop_sidecars(self, replica: Replica, reason: str) -> None:
        """End a pod in which only sidecars still run. A failed one is kept for its log if possible."""
        has_failed = replica.exit in (ExitKind.RETRYABLE, ExitKind.PERMANENT, ExitKind.OUT_OF_MEMORY)
        if has_failed and replica.node_ready and not replica.stopping:
            self.add_action(Stop(replica.id, reason, STOP_GRACE_SECONDS, keep_pod=True))
        else:
            self.stop(replica, reason)

    def emit_event(self, kind: Literal["Normal", "Warning"], reason: reasons.Reason, message: str) -> None:
        """Emit an event. Call this only when something changes, or every reconcile repeats it."""
        self.add_action(EmitEvent(kind, reason, message))

    def succeed(self, reason: reasons.Reason, message: str) -> None:
        """Mark the job as Succeeded."""
        self._finish("Succeeded", reason, message)
        self.emit_event("Normal", reason, f"the job has succeeded: {message}")

    def fail(self, reason: reasons.Reason, message: str) -> None:
        """Mark the job as Failed. `message` should tell the user what to do."""
        has_checkpoint = (
            self.status.begun and not self.observed.checkpoint_loss_cause and reason != reasons.NO_CHECKPOINT
        )
        if has_checkpoint and self.observed.resume_advice:
            separator = "\n" if "\n" in message else ". "  # not in the last line of a traceback
            message = f"{message.rstrip().removesuffix('.')}{separator}{self.observed.resume_advice}"
        self._finish("Failed", reason, message)
        self.emit_event("Warning", reason, f"the job has failed: {message}")

    def _finish(self, phase: Literal["Succeeded", "Failed"], reason: reasons.Reason, message: str) -> None:
        if phase == "Failed":  # workers that are still joining may hang, so report their logs
            running = {(replica.id.rank, replica.id.attempt) for replica in self.running_replicas("worker")}
            for member in self.status.members:
                joining = member.running_since is not None and not member.joined
                if joining and (member.rank, member.attempt) in running:
                    self.update_history(member.rank, late_attempt=member.attempt)
        self.update(phase=phase, completion_time=self.now, halting_since=None, halt="", halted_at=None)
        self.clear_members()
        self.condition(phase, "True", reason, message)
        self.condition("Failed" if phase == "Succeeded" else "Succeeded", "False", reasons.FINISHED)

    def clear_members(self) -> None:
        """Remove all workers and shards from the status, with any restart or replacement in progress."""
        history = abandon(self.status.stragglers, self.now)
        self.update(members=(), shards=(), restarts=(), moves=(), stragglers=history)
        self.update(pending_since=None, quota_wait=None)  # the job no longer waits for them
        self.update(group=structs.replace(self.status.group, replacement=None, downtime=None))

    def plan(self) -> Plan:
        """Return the result of this reconcile: the new status, and the actions in execution order."""
        ordered = sorted(self._actions, key=lambda action: _ORDER.index(type(action)))
        requeue = None if self._requeue_at is None else max(0.0, self._requeue_at - self.now)
        return Plan(
            actions=tuple(ordered),
            status=self.status,
            requeue_after=requeue,
            explanation=explain(self._explanation, self.kind.shutdown_request),
            assessment=self.assessment,
        )


class SuspensionSteps(NamedTuple):
    """The functions for suspending a job, which differ with the kind of process that saves its checkpoint."""

    announce: Callable[[PlanBuilder, str], None]
    """Emits the event that says that the job is being suspended, given the cause of the suspension."""
    wait: Callable[[PlanBuilder, float], None]
    """Advances a suspension that began at the given time, until it calls `finish_suspending`."""
    message: str
    allowed: Callable[[PlanBuilder], bool]
    """Whether the job could resume. The answer is ignored if the user stops it or a queue evicts it."""
    refusal: Callable[[PlanBuilder], str]
    """Returns why the job's spec does not allow that, with the remedy."""


@dataclass(frozen=True, kw_only=True)
class JobKind:
    """The steps and messages that differ between the kinds of job. The defaults are a parameter server's."""

    reconcile: Callable[[PlanBuilder], None]
    keeps_checkpoints: Callable[[PlanBuilder], bool]
    """Whether training could resume if the replica that writes the checkpoints were replaced."""
    cannot_train: Callable[[PlanBuilder], bool]
    readiness: Callable[[PlanBuilder], ConditionValue | None]
    """Returns the Ready condition of a job that should be training, or None to leave it as it is."""
    suspension: SuspensionSteps
    needs_aggregator: bool = True
    """Whether the aggregator holds the training state, so that its failures can fail the job."""
    # The other fields are parts of messages.
    aggregator_origin: str = ""
    """What a restarted aggregator resumes from, in words for its event; empty for a checkpoint."""
    shutdown_request: str = SAVE_AND_EXIT
    download_command: str = "get-model"

    @property
    def checkpoint_owner(self) -> Role:
        """The role that holds the training state and writes the checkpoints."""
        return "aggregator" if self.needs_aggregator else "worker"


def may_redistribute(job: BackupSyncJob, status: JobStatus) -> bool:
    """Whether a job has the policy Redistribute, and no aggregator has found that it cannot apply."""
    # By default, a job must not compete for the quota that a running job needs to replace a pod.
    awaits_turn = status.quota_wait is not None and job.is_default(features.REDISTRIBUTE.path)
    if not job.spec.aggregation.redistributes or awaits_turn:
        return False
    progress = status.progress
    if progress is None:
        return True
    return not progress.cannot_redistribute and (bool(progress.fewest_workers) or not progress.is_training)
