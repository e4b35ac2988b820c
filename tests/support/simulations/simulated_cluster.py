"""A simulated cluster for planner tests: nodes that fail, a scheduler, a quota, long starts and other jobs.

Each node has one GPU, which a worker needs. The other pods fit on any node. `ProgramJob` and `DdpJob`
put the simulated jobs of the neighbouring modules on it.

As in a cloud, a node can be cut off, lose only its kubelet, or be deleted, and a disk stays attached to a
lost node. The planner runs only when the real operator would reconcile.
"""

import math
from collections import Counter
from dataclasses import dataclass

from msgspec import structs

from backupsync import reasons
from backupsync.analysis.waiting.slow_workers import SlowWorker
from backupsync.planner.lifecycle.types.actions import Start, Stop
from backupsync.planner.lifecycle.types.observed import Rejection
from backupsync.planner.stragglers.samples import Samples
from backupsync.protocol.control_api import SHARD_LOST, TERMINATED
from backupsync_aggregator.checkpoints.interval import PREEMPTION_WINDOW_SECONDS
from backupsync_operator.controller import aggregator_poller
from backupsync_operator.controller.reconciler import RESYNC_SECONDS
from backupsync_operator.prometheus import poller as prometheus_poller
from simulations.simulated_backend import World
from simulations.simulated_failover import MirroredWorld
from simulations.simulated_supervisors import SupervisedWorld
from simulations.slow_workers import SlowWorkers

CORDON = "node.kubernetes.io/unschedulable"
STEP_SECONDS = 2.0
CHECKPOINT_SECONDS = 1800.0
REACTION_SECONDS = 2.0
"""The time from one change to the next that it causes."""
EXIT_SECONDS = 10.0
"""How long a terminating pod keeps its GPU and its quota."""
NOT_READY_SECONDS = 50.0
LOST_SECONDS = 80.0
"""When Kubernetes marks a failed node as unreachable, and when the operator gives it up."""
EVICTED_SECONDS = NOT_READY_SECONDS + 300.0
"""When Kubernetes evicts the pods of an unreachable node."""
COLLECTED_SECONDS = 50.0
"""How long the pods of a deleted Node remain."""
DETACH_SECONDS = 360.0
SCRAPE_SECONDS = 60.0
CONFIRMED_SECONDS = 120.0
BLOCK_ITERATIONS = 20
NO_ROOM = "0/9 nodes are available: Insufficient nvidia.com/gpu"
READ_ERROR = "OSError: could not read a data file"


@dataclass
class Node:
    notice: str = ""
    failed_at: float = math.inf
    slowdown: float = 1.0
    taken_until: float = 0.0
    """Until when a pod of another job has its GPU."""
    silent_since: float = math.inf
    """Since when its kubelet has been silent, although its pods run."""
    is_cut_off: bool = False
    """Its pods are silent too."""
    deleted_at: float = math.inf

    @property
    def is_up(self):
        """Whether its kubelet starts and stops pods."""
        return self.unheard_since == math.inf

    @property
    def unheard_since(self):
        return min(self.failed_at, self.silent_since)


class OnCluster(World):
    """`advance` runs the operator and the cluster, and skips the time in which nothing happens."""

    has_disk = False
    """Whether the aggregator's volume attaches to one node at a time."""

    def start(self, nodes, *, pull_seconds=0.0, load_seconds=20.0, **stragglers):
        """Create the cluster, and run until the job trains."""
        self.pods = True
        self.durable = True
        self.shared_storage = not self.has_disk
        self.room = 0
        self.stragglers = {"mode": "Enforce", **stragglers}
        self.machines = {f"node{index}": Node() for index in range(nodes)}
        self.pull_seconds = pull_seconds
        """How long a scheduled pod pulls its image and runs its init containers."""
        self.load_seconds = load_seconds
        """How long a worker's process needs until it trains."""
        self.is_full = False
        """While this is set, no pod at all is scheduled."""
        self.pod_limit = None
        """The namespace's ResourceQuota."""
        self.competitors = []
        """The creation time and the duration of each pending pod of another job."""
        self.outage_until = 0.0
        self.operator_down_until = 0.0
        self.trained_seconds = 0.0
        self.repeated_steps = 0
        self._scheduled_at = {}
        self._loaded_at = {}
        self._exits_at = {}
        self._slow = {}
        self._windows = SlowWorkers(self, lambda rank, _: self.slowdown_of(rank))
        self._partial_step = 0.0
        self._refusals = ()
        self._last_state = None
        self._last_answer = None
        self._reconciled_for = None
        self._requeue_at = 0.0
        self.disk_node = ""
        self._disk_free_at = 0.0
        self.advance_until(lambda: self.status.start_timer.seconds)
        return self

    # ---- the operator

    def observe(self):
        follows = bool(self.job.spec.has_mirrors)
        return structs.replace(
            super().observe(), shards_follow_workers=follows, last_answer=self._last_answer
        )

    def _poll(self):
        """Return what makes the operator reconcile when it changes. Progress does not."""
        answer = None if self.aggregator is None or self.silent else self.aggregator.status()
        self._last_answer = answer or self._last_answer
        objects = (self.job, self.term, dict(self.replicas), dict(self.placeholders))
        return (
            objects,
            aggregator_poller.relevant_fields(answer),
            prometheus_poller.relevant_fields(self.samples),
        )

    def _reconcile_if_due(self):
        if self.now < self.operator_down_until:
            return
        seen = self._poll()
        is_due = self.now >= min(self._requeue_at, (self.status.observed_at or 0.0) + RESYNC_SECONDS)
        if seen != self._reconciled_for or is_due:
            self._reconciled_for = seen
            requeue_after = self.reconcile().requeue_after
            longest = (
                SCRAPE_SECONDS if self.rejections else math.inf
            )  # `tick` skips the resyncs of quiet days
            self._requeue_at = self.now + min(longest, math.inf if requeue_after is None else requeue_after)

    def reconcile(self, lose=()):
        self._refusals = ()
        known = set(self.placeholders)
        made = super().reconcile(lose)
        for number in self.placeholders.keys() - known:
            if self.pod_limit is not None and self.pod_count() > self.pod_limit:
                problem = f"was rejected: {self._refusal(self.pod_count() - 1)}"
                self.placeholders[number] = structs.replace(self.placeholders[number], problem=problem)
        self.rejections = self._refusals
        return made

    def act(self, action):
        if (
            isinstance(action, Stop)
            and action.force
            and action.replica.role == "aggregator"
            and self.has_disk
        ):
            self._hold_disk(self.replicas[action.replica])
        if not isinstance(action, Start):
            super().act(action)
        elif self.pod_limit is None or self.pod_count() < self.pod_limit:
            super().act(action)
            self.change(action.replica, created=self.now)
        elif not self._refusals:  # the operator stops at the first
            message = self._refusal(self.pod_count())
            self._refusals = (Rejection(replica=action.replica, reason=reasons.FORBIDDEN, message=message),)

    def _refusal(self, used):
        return f"exceeded quota: team, requested: pods=1, used: pods={used}, limited: pods={self.pod_limit}"

    def pod_count(self):
        return len(self.alive()) + sum(not placeholder.problem for placeholder in self.placeholders.values())

    def restart_operator(self, seconds):
        self.operator_down_until = self.now + seconds
        self.term += 1
        self.rejections = ()
        if self._last_answer is not None and self._last_answer.epoch == self.status.progress.epoch:
            written = structs.replace(self.status.progress, iteration=self._last_answer.iteration)
            self.status = structs.replace(self.status, progress=written)
        self._last_answer = None

    # ---- the scheduler and the kubelets

    def change(self, id_, **changes):
        self.replicas[id_] = structs.replace(self.replicas[id_], **changes)

    def pods_on(self, node):
        return [id_ for id_ in self.alive() if self.replicas[id_].node == node]

    def free_nodes(self, role="worker"):
        """The nodes on which a pod of this role could be scheduled."""
        nodes = [name for name, node in self.machines.items() if node.is_up and not node.notice]
        if self.is_full:
            return []
        if role != "worker":
            return nodes
        used = {self.replicas[id_].node for id_ in self.alive() if id_.role == "worker"}
        return [name for name in nodes if name not in used and self.machines[name].taken_until <= self.now]

    def _choose_node(self, id_):
        """Follow the constraints that the operator renders."""
        intent = next((one for one in (*self.status.workers, *self.status.shards) if one.id == id_), None)
        avoided = set(() if intent is None else intent.avoid)
        if id_.role == "aggregator" and (relocation := self.status.relocation) is not None:
            avoided.update(relocation.nodes)
        nodes = self.free_nodes(id_.role)
        target = ""
        if intent is not None and id_.role == "shard":
            target = intent.target
            nodes = [node for node in nodes if node != intent.leaves or not intent.candidate]
            nodes = [node for node in nodes if node == target or not intent.requires_target]
        elif intent is not None and intent.candidate and not self.single_node:
            replacement = self.status.group.replacement
            left = intent.avoid[:1] if replacement is None else replacement.nodes
            is_drained = any(move.rank == id_.rank for move in self.status.moves)
            nodes = [node for node in nodes if node not in left or is_drained]
        shards = Counter(pod.node for pod in self.replicas.values() if pod.id.role == id_.role)
        return min(nodes, key=lambda node: (node != target, node in avoided, shards[node]), default="")

    def _schedule(self):
        pending = [pod for pod in self.replicas.values() if pod.phase == "Pending" and not pod.node]
        for pod in sorted(pending, key=lambda pod: pod.created):
            self._schedule_competitors(created_before=pod.created)
            if not pod.stopping and (node := self._choose_node(pod.id)):
                self._scheduled_at[pod.id] = self.now
                self.change(pod.id, node=node, reason=reasons.INITIALIZING, message="")
            else:
                self.change(pod.id, reason=reasons.UNSCHEDULABLE, message=NO_ROOM)
        self._schedule_competitors(created_before=math.inf)
        for placeholder in list(self.placeholders.values()):
            self._run_placeholder(placeholder, self.status.relocation)

    def _schedule_competitors(self, created_before):
        while self.competitors and self.competitors[0][0] <= created_before and (free := self.free_nodes()):
            _, seconds = self.competitors.pop(0)
            self.machines[free[0]].taken_until = self.now + seconds

    def _run_placeholder(self, placeholder, relocation):
        node = placeholder.node
        if placeholder.problem:
            return
        if not node:
            node = next((n for n in self.free_nodes("aggregator") if n not in relocation.nodes), "")
            self._scheduled_at[placeholder.number] = self.now
        is_useless = node and (self.machines[node].notice or not self.machines[node].is_up)
        self.placeholders[placeholder.number] = structs.replace(
            placeholder,
            node=node,
            running=bool(node) and self._has_started(placeholder.number),
            message="" if node else NO_ROOM,
            problem=f"is on node {node}, which is being removed" if is_useless else "",
        )

    def _has_started(self, key):
        return self.now >= self._scheduled_at[key] + self.pull_seconds

    def boot(self):
        """Hide the pods that are not ready from the simulated job, which would start them at once."""
        self._schedule()
        nodes = {id_: pod.node for id_, pod in self.replicas.items()}
        hidden = {id_: pod for id_, pod in list(self.replicas.items()) if not self._may_join(pod)}
        hidden = {id_: self.replicas.pop(id_) for id_ in hidden}
        super().boot()
        self.replicas |= hidden
        for id_, pod in self.replicas.items():
            if pod.phase == "Running" and (pod.reason or pod.node != nodes[id_]):
                self.change(id_, node=nodes[id_], reason="")

    def _may_join(self, pod):
        if pod.phase != "Pending":
            return True
        is_scheduled = bool(pod.node) and self.machines[pod.node].is_up
        if is_scheduled and pod.id.role == "aggregator" and not self._attach_disk(pod):
            return False
        return is_scheduled and not pod.stopping and self._has_started(pod.id)

    def _hold_disk(self, pod):
        if pod.phase == "Running":
            self.disk_node = pod.node
            self._disk_free_at = self.now + DETACH_SECONDS

    def _attach_disk(self, pod):
        is_held = self.now < self._disk_free_at and not self.machines[self.disk_node].is_up
        self.change(pod.id, reason="FailedAttachVolume" if is_held else reasons.INITIALIZING)
        return not is_held

    def reap(self):
        for id_, pod in list(self.replicas.items()):
            if not pod.stopping or (pod.node and not self.machines[pod.node].is_up):
                continue
            seconds = EXIT_SECONDS if pod.phase == "Running" else 0.0
            if self.now >= self._exits_at.setdefault(id_, self.now + seconds):
                self.exit(id_, 143)
                del self.replicas[id_]

    def _report_nodes(self):
        for id_, pod in list(self.replicas.items()):
            if (node := self.machines.get(pod.node)) is None:
                continue
            is_deleted = self.now >= node.deleted_at
            state = {
                "notice": node.notice,
                "node_ready": self.now < node.unheard_since + NOT_READY_SECONDS and not is_deleted,
                "node_lost": self.now >= node.unheard_since + LOST_SECONDS or is_deleted,
                "node_deleted": is_deleted,
                "stopping": pod.stopping or self.now >= node.unheard_since + EVICTED_SECONDS,
            }
            if id_.role == "aggregator" and pod.phase == "Running":  # its last probe has passed
                state["ready"] = state["node_ready"]
            if self.now >= node.deleted_at + COLLECTED_SECONDS:
                self.vanish(id_)
            elif any(getattr(pod, name) != value for name, value in state.items()):
                self.change(id_, **state)

    def silence_kubelet(self, name):
        self.machines[name].silent_since = self.now

    def cut_off(self, name):
        self.silence_kubelet(name)
        self.machines[name].is_cut_off = True

    def reconnect(self, name):
        self.machines[name].silent_since = math.inf
        self.machines[name].is_cut_off = False

    def is_cut_off(self, id_):
        pod = self.replicas.get(id_)
        return pod is not None and pod.phase == "Running" and self.machines[pod.node].is_cut_off

    def _apply_outages(self):
        """Let the operator and the job notice the nodes that are cut off."""
        self.silent = self.is_cut_off(self.epoch)

    def fail_node(self, name, *, deleted_after=math.inf):
        self.machines[name].failed_at = self.now
        self.machines[name].deleted_at = self.now + deleted_after
        for id_ in self.pods_on(name):
            if id_.role != "aggregator":
                self.freeze(id_)
            elif id_ == self.epoch:
                self.aggregator = None

    def repair_node(self, name):
        for id_ in self.pods_on(name):
            self.vanish(id_)
        self.machines[name].failed_at = math.inf
        self.machines[name].deleted_at = math.inf

    # ---- training

    def node_of(self, rank):
        pod = self.replicas.get(self.worker(rank))
        return "" if pod is None else pod.node

    def slowdown_of(self, rank):
        node = self.machines.get(self.node_of(rank))
        return 1.0 if node is None else node.slowdown

    def live_ranks(self):
        members = () if self.aggregator is None else self.aggregator.members.values()
        return {member.rank for member in members if member.state == "Live"}

    def can_train(self):
        agg = self.aggregator
        if agg is None or not agg.filled or agg.reason or agg.phase not in ("Joining", "Training"):
            return False
        return len(self.live_ranks()) >= agg.quorum and not agg.silent_shards and not self.silent

    @property
    def kept_steps(self):
        return (self.aggregator or self.status.progress).iteration - self.repeated_steps

    def _train_for(self, seconds):
        if not self.can_train():
            return
        slowdowns = {rank: self.slowdown_of(rank) for rank in self.live_ranks()}
        slowdown = sorted(slowdowns.values() or [1.0])[: self.aggregation["workers"]][-1]
        if self.job.spec.aggregation.redistributes:
            slowdown *= max(1.0, self.aggregation["workers"] / len(slowdowns))
        steps, self._partial_step = divmod(self._partial_step + seconds / STEP_SECONDS / slowdown, 1)
        self.trained_seconds += seconds
        if steps:
            self.train(int(steps))
        current = {(m.rank, m.attempt) for m in self.status.members if slowdowns.get(m.rank, 1.0) > 1}
        self._slow = {key: self._slow.get(key, 0.0) + seconds for key in current}

    def _scrape(self):
        agg = self.aggregator
        if agg is None:
            return
        if self.stragglers.get("rule") == "Threshold":
            if self.samples is None or self.now >= self.samples.at + SCRAPE_SECONDS:
                self.samples = self._windows.samples()
            return
        slow_workers = (
            SlowWorker(
                rank=rank,
                attempt=attempt,
                slowdown=self.slowdown_of(rank),
                seconds=seconds,
                lost_seconds=seconds * (1 - 1 / self.slowdown_of(rank)),
                is_confirmed=seconds >= CONFIRMED_SECONDS,
            )
            for (rank, attempt), seconds in sorted(self._slow.items())
        )
        self.samples = Samples(
            at=self.now,
            epoch=agg.epoch,
            blocks=agg.iteration // BLOCK_ITERATIONS,
            examples=agg.iteration,
            slow_workers=tuple(slow_workers),
        )

    # ---- time

    def _state(self):
        """What the planner or the pods react to."""
        state = [dict(self.replicas), dict(self.placeholders), self.rejections, self.status.desired]
        if (agg := self.aggregator) is not None:
            state += (agg.phase, agg.refilling, agg.supervisors, agg.silence, self.silent)
            state += ((member.state, bool(member.commits)) for member in agg.members.values())
        return state

    def _next_change(self):
        times = [self.outage_until, self.operator_down_until, self._requeue_at, self._disk_free_at]
        times += (*self._loaded_at.values(), *self._exits_at.values())
        times += (at + self.pull_seconds for at in self._scheduled_at.values())
        for node in self.machines.values():
            times += (node.taken_until, node.deleted_at, node.deleted_at + COLLECTED_SECONDS)
            times += (
                node.unheard_since + after for after in (NOT_READY_SECONDS, LOST_SECONDS, EVICTED_SECONDS)
            )
        is_slow = any(self.slowdown_of(rank) > 1 for rank in self.live_ranks())
        if self.rejections or is_slow or not self.can_train():
            times.append(self.now + SCRAPE_SECONDS)
        return min(at for at in times if at > self.now)

    def tick(self, until):
        """Let everything react once, and train until the next change."""
        before = self._last_state
        self._report_nodes()
        self._apply_outages()
        self._scrape()
        self._reconcile_if_due()
        self.obey()
        self.boot()
        self._apply_outages()
        self._last_state = self._state()
        begins_training = (
            self.aggregator is not None and self.aggregator.phase == "Joining" and self.can_train()
        )
        if self._last_state != before or begins_training:
            seconds = REACTION_SECONDS
        else:
            seconds = self._next_change() - self.now
        seconds = min(max(seconds, REACTION_SECONDS), until - self.now)
        self._train_for(seconds)
        self.now += seconds
        if self.now >= self.operator_down_until:
            self._poll()
        if self._state() != self._last_state:
            self._last_state = None

    def advance(self, seconds):
        until = self.now + seconds
        while self.now < until and self.status.active:
            self.tick(until)

    def advance_until(self, is_done, seconds=8 * 3600):
        """Return the seconds until `is_done()`, or None if that takes longer than `seconds`."""
        began = self.now
        while not is_done():
            if self.now >= began + seconds or not self.status.active:
                return None
            self.tick(min(began + seconds, self.now + SCRAPE_SECONDS))
        return self.now - began


class ProgramJob(OnCluster, MirroredWorld):
    """A `Program` with three mirrored shards."""

    _notice = ""
    _saves_until = 0.0
    _unreachable = frozenset()
    """The workers and shards that are silent only because a node is cut off."""

    def new_aggregator(self, epoch, desired):
        aggregator = super().new_aggregator(epoch, desired)
        aggregator.saved = self.saved
        self._notice = ""
        return aggregator

    def _apply_outages(self):
        super()._apply_outages()
        own_node = self.replicas[self.epoch].node if self.silent else None
        pods = (pod for role in ("worker", "shard") for _, pod in self.running(role))
        apart = {pod.id for pod in pods if (pod.node != own_node if self.silent else self.is_cut_off(pod.id))}
        for id_ in self._unreachable - apart:
            if id_ in self.replicas and self.machines[self.replicas[id_].node].failed_at == math.inf:
                self.unfreeze(id_)
        self._unreachable = apart
        self.frozen |= apart
        for id_ in sorted(apart):
            self.freeze(id_)
        self._await_or_lose_silent_shards()

    def freeze(self, id_):
        if id_.role == "shard":
            self.frozen.add(id_)
            self._await_or_lose_silent_shards()
        else:
            super().freeze(id_)

    def _await_or_lose_silent_shards(self):
        agg = self.aggregator
        if agg is None or agg.reason == SHARD_LOST:
            return
        frozen = {(id_.rank, id_.attempt) for id_ in self.frozen if id_.role == "shard"}
        silent = {pair for pair in frozen & agg.shards.keys() if agg.shards[pair].state != "Lost"}
        if agg.serving and any(silent.issuperset(holders) for holders in agg.copies):
            agg.await_shards(silent)
            return
        agg.end_silence()
        for pair in sorted(silent):
            agg.lose_shard(*pair)

    def _may_join(self, pod):
        if not super()._may_join(pod):
            return False
        if pod.id.role != "worker" or pod.phase == "Exited":
            return True
        if pod.phase == "Pending":
            self.change(pod.id, phase="Running")
        if self.now < self._loaded_at.setdefault(pod.id, self.now + self.load_seconds):
            return False
        if self.now < self.outage_until and pod.id not in self.frozen:
            self.exit(pod.id, 1, READ_ERROR)
        return True

    def crash(self, rank, error="ValueError"):
        if any(id_ == self.worker(rank) for id_, _ in self.running("worker")):
            self.exit(self.worker(rank), 1, error)

    def train(self, iterations=5):
        saved = self.saved
        super().train(iterations)
        interval = int(CHECKPOINT_SECONDS / STEP_SECONDS)
        self.saved = max(saved, self.saved - self.saved % interval)
        self.aggregator.saved = self.saved

    def _train_for(self, seconds):
        super()._train_for(seconds)
        if self.now + seconds <= self._saves_until:
            self._save()

    def _save(self):
        agg = self.aggregator
        if agg is not None and agg.reason != SHARD_LOST and not agg.silent_shards:
            self.saved = agg.saved = agg.iteration

    def obey(self):
        agg = self.aggregator
        pod = self.replicas.get(self.epoch)
        has_kubelet = pod is not None and bool(pod.node) and self.machines[pod.node].is_up
        if agg is not None and agg.desired.notice != self._notice:
            self._notice = agg.desired.notice
            self._saves_until = self.now + PREEMPTION_WINDOW_SECONDS if self._notice else 0.0
        is_leaving = agg is not None and (agg.reason == TERMINATED or (has_kubelet and pod.stopping))
        if is_leaving or self.now < self._saves_until:
            self._save()
        if is_leaving and not has_kubelet:  # nobody reports that its process has exited
            self.aggregator = None
        super().obey()


class DdpJob(OnCluster, SupervisedWorld):
    """A DDP job that resumes, and saves on SIGTERM."""

    saved_steps = 0
    unreported_steps = 0
    """The steps that the ranks have trained without an aggregator."""

    def _start_ranks(self, id_, attempt):
        super()._start_ranks(id_, attempt)
        self._loaded_at["ranks"] = self.now + self.load_seconds
        self.saved_steps = self._steps()

    def _steps(self):
        return self.saved + self.unreported_steps - self.repeated_steps

    def has_loaded(self):
        running = [id_ for id_, one in self.supervisors.items() if one.state.phase == "Running"]
        if len(running) < sum(self.aggregation.values()) or not self.frozen.isdisjoint(running):
            return False
        return self.now >= self._loaded_at["ranks"]

    def can_train(self):
        is_split = any(self.is_cut_off(id_) for id_, _ in self.running("worker"))
        return self.has_loaded() and self.now >= self.outage_until and not is_split

    @property
    def kept_steps(self):
        return self._steps()

    def train(self, iterations=5):
        if self.aggregator is None:
            self.unreported_steps += iterations
        else:
            super().train(iterations)
        interval = int(CHECKPOINT_SECONDS / STEP_SECONDS)
        self.saved_steps += (self._steps() - self.saved_steps) // interval * interval

    def boot(self):
        super().boot()
        if self.has_loaded() and self.now < self.outage_until:
            self.crash(0, READ_ERROR)

    def crash(self, rank, error="ValueError"):
        supervisor = self.supervisors.get(self.worker(rank))
        if supervisor is not None and supervisor.state.phase == "Running":
            self.repeated_steps += self._steps() - self.saved_steps
            super().crash(rank, error)

    def fail_node(self, name, **how):
        if self.can_train() and any(self.node_of(m.rank) == name for m in self.status.members):
            self.repeated_steps += self._steps() - self.saved_steps
        super().fail_node(name, **how)
