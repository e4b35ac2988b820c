"""A simulated backend that executes plans without processes; the test chooses every failure."""

import json
from collections.abc import Collection
from functools import cache
from typing import Any

import msgspec
from documents import job_document
from msgspec import structs

from backupsync import reasons
from backupsync.planner.lifecycle import plan
from backupsync.planner.lifecycle.types.actions import (
    Action,
    Delete,
    EmitEvent,
    Plan,
    SendDesired,
    Start,
    Stop,
)
from backupsync.planner.lifecycle.types.observed import Observed, Placeholder, Rejection, Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus, RankHistory
from backupsync.planner.lifecycle.types.stored_status import flatten_aggregator, upgrade_status
from backupsync.planner.stragglers.samples import Samples
from backupsync.protocol.control_api import TERMINATED, AggregatorStatus, Desired
from backupsync.runtime.exit_codes import ExitKind, kind_of
from backupsync.spec import BackupSyncJob
from simulations.simulated_aggregator import Aggregator


@cache
def _validated(manifest: str) -> BackupSyncJob:
    """Cached, because every reconcile and every invariant needs the job."""
    return BackupSyncJob.model_validate(json.loads(manifest))


class World:
    """A job, a clock, the existing replicas, and an executor for plans."""

    def __init__(self, workers: int = 2, backups: int = 1, checkpoint: bool = True, **policy: Any) -> None:
        self.aggregation = {"workers": workers, "backupWorkers": backups}
        self.policy = policy
        self.stragglers: dict[str, Any] = {}
        self.annotations: dict[str, str] = {}
        self.samples: Samples | None = None
        self.checkpoint: dict[str, Any] = {"path": "out"} if checkpoint else {}
        self.now = 1000.0
        self.status = JobStatus()
        self.replicas: dict[ReplicaId, Replica] = {}
        self.removed: tuple[Replica, ...] = ()
        self.aggregator: Aggregator | None = None
        self.frozen: set[ReplicaId] = set()
        self.silent = self.stop_requested = self.evicted = self.quota = self.pods = self.awaits_first_try = (
            False
        )
        self.held = ""
        self.durable: bool | None = None
        self.rejections: tuple[Rejection, ...] = ()
        self.stuck: dict[tuple[str, int], tuple[str, str]] = {}
        """(role, rank) whose pods stay pending, and why."""
        self.shared_storage = False
        self.gathers_files = False
        self.placeholders: dict[int, Placeholder] = {}
        self.room = 1000
        """How many placeholders fit on other nodes."""
        self.term = 0
        self.single_node, self.samples_interval = False, 0.0
        self.log: list[Action] = []
        self.deleted = False
        self.saved = 0
        self.can_redistribute = True
        """False stands for a script with its own loader."""
        self._aggregator_started = self.now
        self.sections: dict[str, Any] = {}
        """Further sections of the spec."""

    @property
    def job(self) -> BackupSyncJob:
        spec = {"aggregation": self.aggregation, "checkpoint": self.checkpoint}
        spec |= {"stragglers": self.stragglers, "runPolicy": self.policy, **self.sections}
        return _validated(json.dumps(job_document({"annotations": self.annotations}, spec)))

    def observe(self) -> Observed:
        answer = None if self.aggregator is None or self.silent else self.aggregator.status()
        return Observed(
            replicas=tuple(self.replicas.values()),
            removed=self.removed,
            placeholders=tuple(self.placeholders.values()),
            shared_storage=self.shared_storage,
            gathers_files=self.gathers_files,
            aggregator=answer,
            stop_requested=self.stop_requested,
            why_queued=self.held,
            evicted=self.evicted,
            has_queue_quota=self.quota,
            uses_pods=self.pods,
            durable=self.durable,
            rejections=self.rejections,
            awaits_first_try=self.awaits_first_try,
            term=self.term,
            samples=self.samples,
            single_node=self.single_node,
            samples_interval=self.samples_interval,
        )

    def reconcile(self, lose: Collection[int] = ()) -> Plan:
        """Plan, store the status as a backend would, and run the actions, except those whose index is
        lost.
        """
        made = plan(self.job, self.observe(), self.status, self.now)
        stored = flatten_aggregator(msgspec.json.decode(msgspec.json.encode(made.status)))
        self.status = msgspec.convert(upgrade_status(stored), JobStatus)
        assert self.status == made.status
        relocation = self.status.relocation
        numbers = [relocation.placeholder] if relocation is not None and relocation.placeholder else []
        self.placeholders = {n: self.placeholders.get(n, Placeholder(number=n)) for n in numbers}
        for index, action in enumerate(made.actions):
            if index not in lose:
                self.act(action)
        return made

    def act(self, action: Action) -> None:
        self.log.append(action)
        self._check_no_state_is_lost(action)
        match action:
            case Start(replica=id_):
                old = self.replicas.get(id_)
                assert old is None or (old.phase == "Exited" and old.exit_code == 75), f"{id_} already exists"
                starts = 0 if old is None else old.starts + 1
                reason, message = self.stuck.get((id_.role, id_.rank), ("", ""))
                self.replicas[id_] = Replica(
                    id=id_, phase="Pending", starts=starts, reason=reason, message=message
                )
            case Stop(replica=id_, keep_pod=True):
                self.exit(id_, 75)
                self.replicas[id_] = structs.replace(self.replicas[id_], has_running_sidecars=False)
            case Stop(replica=id_, force=force) if id_ in self.replicas:
                assert force == self.replicas[id_].node_lost, "force deletion is only for lost nodes"
                if force:
                    self.vanish(id_)
                elif self.replicas[id_].phase == "Exited":
                    del self.replicas[id_]
                else:
                    self.replicas[id_] = structs.replace(self.replicas[id_], stopping=True)
            case SendDesired(desired=desired) if self.aggregator is not None:
                self.aggregator.apply(desired)
                self._hand_over(self.aggregator)
            case Delete():
                self.deleted = True

    def _hand_over(self, agg: Aggregator) -> None:
        """Stop training if the desired state asks for that and the checkpoint succeeds. `obey` exits."""
        asked = agg.desired.hand_over and not (agg.desired.suspend or agg.desired.stop)
        if asked and agg.phase == "Training" and agg.reason != reasons.CHECKPOINT_FAILED:
            agg.phase = "Suspended"
            agg.reason = TERMINATED

    def _check_no_state_is_lost(self, action: Action) -> None:
        """The planner never takes a shard away from an aggregator that needs it, unless it is silent."""
        agg = self.aggregator
        if agg is None or agg.epoch != self.status.aggregator.attempt:
            return
        needed = {pair for pair in agg.shards if agg.holds(*pair)}.difference(agg.silent_shards)
        if isinstance(action, Stop) and action.replica.role == "shard":
            assert (action.replica.rank, action.replica.attempt) not in needed, action
        if isinstance(action, SendDesired):
            listed = {(shard.index, shard.attempt) for shard in action.desired.shards}
            assert needed <= listed, action

    # ---- events, spontaneous or injected by the test

    def new_aggregator(self, epoch: int, desired: Desired) -> Aggregator:
        return Aggregator(epoch, desired, self.saved if self.checkpoint else 0)

    def run_placeholders(self) -> None:
        for number in sorted(self.placeholders)[: self.room]:
            self.placeholders[number] = structs.replace(self.placeholders[number], node="n3", running=True)

    def boot(self) -> None:
        """Bring up the started replicas; shards connect, and then workers join."""
        self.run_placeholders()
        for id_, replica in list(self.replicas.items()):
            if replica.phase == "Pending" and (id_.role, id_.rank) not in self.stuck and replica.node_ready:
                self.replicas[id_] = structs.replace(replica, phase="Running", reason="", message="")
                if id_.role == "aggregator" and id_.attempt == self.status.aggregator.attempt:
                    assert self.status.desired is not None
                    self.aggregator = self.new_aggregator(id_.attempt, self.status.desired)
                    self.aggregator.asynchronous = self.aggregation.get("mode") == "Async"
                    self._aggregator_started = self.now
        if self.aggregator is None:
            return
        self._apply_quorum_policy(self.aggregator)
        for id_, replica in self.running("shard"):
            if id_ in self.frozen or replica.stopping or self.aggregator.connect(id_.rank, id_.attempt):
                continue
            if (id_.rank, id_.attempt) in self.aggregator.retired:  # any other keeps trying for a while
                self.exit(id_, 76)
        for id_, replica in self.running("worker") if self.aggregator.filled else ():
            pair = (id_.rank, id_.attempt)
            if id_ in self.frozen or self.aggregator.join(*pair, replica.starts):
                continue
            if not replica.stopping:
                self.exit(id_, 76)

    def _apply_quorum_policy(self, agg: Aggregator) -> None:
        """Under Redistribute, let the aggregator train with fewer once it has begun, or has waited for N."""
        aggregation = self.job.spec.aggregation
        if not aggregation.redistributes:
            return
        policy = aggregation.below_quorum
        wait_seconds = policy.deadline_seconds if agg.epoch == 1 else aggregation.wire.timeout_seconds
        has_waited = agg.phase != "Joining" or self.now >= self._aggregator_started + wait_seconds
        agg.fewest_workers = policy.minimum if has_waited and self.can_redistribute else 0

    def train(self, iterations: int = 5) -> None:
        if self.aggregator is not None:
            self.aggregator.train(iterations)
            self._apply_quorum_policy(self.aggregator)
            self.saved = self.aggregator.iteration

    def obey(self) -> None:
        """The aggregator applies its desired state; stopped replicas exit."""
        reported = self.aggregator
        if reported is not None and reported.reason == TERMINATED:
            self.exit(ReplicaId("aggregator", 0, reported.epoch), 75)
        elif reported is not None and (reported.desired.suspend or reported.desired.stop):
            if reported.phase not in ("Succeeded", "Failed"):
                reported.phase = "Suspended"
            self.dismiss()
            if reported.desired.stop:
                self.exit(ReplicaId("aggregator", 0, reported.epoch), 0 if reported.phase != "Failed" else 1)
                self.dismiss("shard")
        self.reap()

    def dismiss(self, role: str = "worker") -> None:
        for id_, _ in self.running(role):
            if id_ not in self.frozen:
                self.exit(id_, 0)

    def reap(self) -> None:
        for id_, replica in list(self.replicas.items()):
            if replica.stopping and replica.node_ready:
                self.exit(id_, 143)
                if self.pods:  # the API server forgets a pod that was deleted and has ended
                    del self.replicas[id_]

    def finish(self, phase: str = "Succeeded", reason: str = "Completed", message: str = "") -> None:
        assert self.aggregator is not None
        self.aggregator.phase, self.aggregator.reason, self.aggregator.message = phase, reason, message

    def exit(self, id_: ReplicaId, code: int, message: str = "") -> None:
        old = self.replicas[id_]
        if old.phase == "Exited":
            return
        kind = ExitKind.DISRUPTED if old.disruption else kind_of(code)
        self.replicas[id_] = Replica(
            id=id_,
            phase="Exited",
            exit=kind,
            exit_code=code,
            message=message,
            starts=old.starts,
            disruption=old.disruption,
            node=old.node,
            final_status=self._last_status(id_, code),
        )
        self._gone(id_)

    def _last_status(self, id_: ReplicaId, code: int) -> AggregatorStatus | None:
        reported = self.aggregator
        if not self.pods or reported is None or id_ != ReplicaId("aggregator", 0, reported.epoch):
            return None
        ended = code in (0, 1) and reported.phase in ("Suspended", "Succeeded", "Failed")
        ended = ended or reported.reason == TERMINATED
        return structs.replace(reported.status(), members=()) if ended else None

    def oom(self, id_: ReplicaId) -> None:
        self.exit(id_, 137, "Killed")
        assert self.replicas[id_].exit is ExitKind.OUT_OF_MEMORY

    def vanish(self, id_: ReplicaId) -> None:
        del self.replicas[id_]
        self._gone(id_)

    def _gone(self, id_: ReplicaId) -> None:
        self.frozen.discard(id_)
        if self.aggregator is None:
            return
        if id_.role == "aggregator" and id_.attempt == self.aggregator.epoch:
            self.aggregator = None
        elif id_.role == "worker":
            self.aggregator.lose(id_.rank, id_.attempt)
        elif id_.role == "shard":
            self.aggregator.lose_shard(id_.rank, id_.attempt)

    def delete(self, id_: ReplicaId, disruption: str = "") -> None:
        """Delete or evict a pod from outside, with its grace period."""
        self.replicas[id_] = structs.replace(self.replicas[id_], stopping=True, disruption=disruption)
        if id_.role == "shard":
            self.terminate(id_)

    def terminate(self, id_: ReplicaId) -> None:
        """Send SIGTERM to a shard. One that holds state keeps serving."""
        if self.aggregator is not None and self.aggregator.holds(id_.rank, id_.attempt):
            self.aggregator.change_shard(id_.rank, id_.attempt, state="Leaving")
        elif not self.pods:
            self.exit(id_, 75)

    def evict(self, id_: ReplicaId) -> None:
        self.delete(id_, "EvictionByEvictionAPI")

    def give_notice(self, *ids: ReplicaId, notice: str = "spot") -> None:
        """Announce the shutdown of the pods' node; an empty `notice` withdraws it."""
        for id_ in ids:
            self.replicas[id_] = structs.replace(self.replicas[id_], node="n2", notice=notice)

    def silence_node(self, id_: ReplicaId, *, lost: bool = False) -> None:
        """Make a pod's node unreachable; with `lost`, for longer than the grace period."""
        self.replicas[id_] = structs.replace(
            self.replicas[id_], node="n1", node_ready=False, node_lost=lost, ready=False
        )
        self.freeze(id_)
        if id_.role == "aggregator":
            self.silent = True

    def freeze(self, id_: ReplicaId) -> None:
        self.frozen.add(id_)
        if self.aggregator is not None:
            lose = self.aggregator.lose_shard if id_.role == "shard" else self.aggregator.lose
            lose(id_.rank, id_.attempt)

    def unfreeze(self, id_: ReplicaId) -> None:
        self.frozen.discard(id_)

    # ---- queries

    def running(self, role: str) -> list[tuple[ReplicaId, Replica]]:
        found = [(i, r) for i, r in self.replicas.items() if i.role == role and r.phase == "Running"]
        return sorted(found)

    def alive(self) -> list[ReplicaId]:
        return sorted(id_ for id_, replica in self.replicas.items() if replica.phase != "Exited")

    def worker(self, rank: int) -> ReplicaId:
        """The replica of the member of `rank`."""
        member = next(m for m in self.status.members if m.rank == rank and not m.candidate)
        return ReplicaId("worker", rank, member.attempt)

    def shard(self, index: int) -> ReplicaId:
        """The replica of the current shard of `index`."""
        return next(shard.id for shard in self.status.shards if shard.index == index and not shard.candidate)

    def history(self, rank: int = 0) -> RankHistory:
        """The history of a rank in the status."""
        return next(h for h in self.status.ranks if h.rank == rank)

    @property
    def epoch(self) -> ReplicaId:
        return ReplicaId("aggregator", 0, self.status.aggregator.attempt)

    def condition(self, kind: str) -> Any:
        return next(c for c in self.status.conditions if c.type == kind)

    def events(self, reason: str) -> list[EmitEvent]:
        return [action for action in self.log if isinstance(action, EmitEvent) and action.reason == reason]

    def announced(self) -> list[str]:
        return [action.reason for action in self.log if isinstance(action, EmitEvent)]

    def up(self) -> "World":
        """Start everything and train a little."""
        self.reconcile()
        self.boot()
        self.train()
        self.reconcile()
        return self

    def settle(self, rounds: int = 60) -> None:
        """Without further failures, reconcile and run the replicas until the plan is empty."""
        self.silent = False
        quiet = 0
        for _ in range(rounds):
            made = self.reconcile()
            self.obey()
            self.boot()
            self.train(1)
            refilling = self.aggregator is not None and self.aggregator.refilling
            quiet = 0 if made.actions or made.requeue_after is not None or refilling else quiet + 1
            if quiet == 2:
                return
            self.now += min(made.requeue_after or 0.2, 100.0)
        raise AssertionError(f"no rest after {rounds} rounds: {made}")
