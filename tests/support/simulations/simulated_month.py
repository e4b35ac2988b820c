"""A month of faults on a full simulated cluster, with the checks that must hold throughout.

`PYTHONPATH=tests/support python -m simulations.simulated_month` prints the figures in the manual.
"""

import argparse
import heapq
import math
import random
import statistics
from functools import partial
from itertools import count

from backupsync.planner.lifecycle.roles.recovery.failures import LOST_POD_SECONDS
from backupsync.planner.lifecycle.types.actions import EmitEvent, Stop
from backupsync.planner.moves import MAX_RETRY_SECONDS
from backupsync.runtime.formatting import format_count
from simulations.simulated_cluster import CORDON, LOST_SECONDS, SCRAPE_SECONDS, DdpJob, OnCluster, ProgramJob

MINUTE = 60.0
HOUR = 60 * MINUTE
DAY = 24 * HOUR
MONTH = 30 * DAY
NODES = 12
WORKERS = 8
USUAL_PULL_SECONDS = 30.0
LONG_PULL_SECONDS = 6 * MINUTE
DAYS_BETWEEN = {
    "crash": 1,
    "eviction": 3,
    "maintenance": 3,
    "spot_notice": 6,
    "node_failure": 24 / NODES,  # ten times the rate in InfiniteHBD's public trace
    "slow_node": 2,
    "long_starts": 3,
    "full_quota": 5,
    "outage": 10,
    "operator_restart": 1,
    "competitor": 1 / 40,
    "network_outage": 1,
    "silent_kubelet": 3,
}
"""The mean time between two faults of each kind, which arrive independently."""
PENDING_COMPETITORS = 2
"""More than these wait in a queue outside the cluster, and are left out."""
NOTICED_SECONDS = LOST_SECONDS + SCRAPE_SECONDS
"""By then, the status must explain a standstill."""
DECIDING_SECONDS = 10 * MINUTE
"""Enough to confirm that a worker is slow, and for it to cost twice the price of its replacement."""
LIMITING_GUARDS = ("RankBudget", "JobBudget", "Cooldown", "FollowsRank", "CircuitBreaker", "NoRestart")
"""While one of these applies to a slow worker, its move is not due."""


class Month(OnCluster):
    """The faults depend only on the seed, so that two modes can be compared."""

    pending_deadline_seconds = DAY
    """On a full cluster, a lost GPU can take hours to get back."""

    def run(self, seed, mode="Enforce"):
        self.policy["pendingDeadlineSeconds"] = self.pending_deadline_seconds
        self._due_since = {}
        self._trained_at = self.now
        self._verdicts = {}
        self.start(NODES, pull_seconds=USUAL_PULL_SECONDS, mode=mode)
        self._usual_pods = self.pod_count()
        self._began = self.now
        self._steps_before = self.kept_steps
        self.trained_seconds = 0.0
        self._agenda = []
        self._order = count()
        self._draw_faults(random.Random(seed))
        while self._agenda[0][0] < self._began + MONTH:
            at, _, happen = heapq.heappop(self._agenda)
            self._advance_to(at)
            happen()
            self._last_state = None
        self._advance_to(self._began + MONTH)
        return self

    def _advance_to(self, at):
        self.advance(at - self.now)
        assert self.status.active, self._describe(self.condition("Failed").message)

    @property
    def training_share(self):
        return self.trained_seconds / MONTH

    @property
    def seconds_per_kept_step(self):
        return MONTH / (self.kept_steps - self._steps_before)

    def _describe(self, problem):
        events = [f"{action.reason}: {action.message}" for action in self.log if hasattr(action, "kind")]
        return "\n".join((f"day {(self.now - self._began) / DAY:.3f}: {problem}", *events[-8:]))

    # ---- faults

    def _draw_faults(self, choose):
        for kind, days in DAYS_BETWEEN.items():
            seconds = 0.0
            while seconds < MONTH:
                seconds += choose.expovariate(1 / (days * DAY))
                self._after(seconds, partial(self._inject, kind, choose.random()))

    def _inject(self, kind, seed):
        choose = random.Random(seed)
        getattr(self, f"_{kind}")(choose, choose.choice(list(self.machines)))
        if kind != "competitor":
            self._due_since.clear()  # it may interrupt a move

    def _after(self, seconds, happen):
        heapq.heappush(self._agenda, (self.now + seconds, next(self._order), happen))

    def _crash(self, choose, node):
        self.crash(choose.randrange(WORKERS))

    def _eviction(self, choose, node):
        if self.machines[node].is_up and (pods := self.pods_on(node)):
            self.evict(choose.choice(pods))

    def _remove_node(self, node, notice_seconds, absent_seconds):
        def drain():
            self._due_since.clear()
            for pod in self.pods_on(node):
                self.evict(pod)

        if not self.machines[node].notice:
            self.machines[node].notice = CORDON
            self._after(notice_seconds, drain)
            self._after(notice_seconds + absent_seconds, partial(setattr, self.machines[node], "notice", ""))

    def _maintenance(self, choose, node):
        self._remove_node(node, notice_seconds=4 * HOUR, absent_seconds=HOUR)

    def _spot_notice(self, choose, node):
        self._remove_node(node, notice_seconds=2 * MINUTE, absent_seconds=HOUR)

    def _node_failure(self, choose, node):
        are_down = sum(not machine.is_up for machine in self.machines.values())
        if self.machines[node].is_up and are_down < 3:  # with more, the job may no longer fit the cluster
            self._after(10 * MINUTE + choose.expovariate(1 / (20 * HOUR)), partial(self.repair_node, node))
            self.fail_node(node, deleted_after=choose.choice((math.inf, 55.0)))

    def _network_outage(self, choose, node):
        nodes = [self._or_the_aggregators(choose, node)]
        if choose.random() < 0.25:  # a switch, behind which are both copies of a part
            nodes = [pod.node for _, pod in self.running("shard")[-2:]] or nodes
        is_long = choose.random() < 0.2
        seconds = choose.uniform(1, 5) * MINUTE if is_long else choose.uniform(10, 45)
        for name in nodes:
            if self.machines[name].is_up:
                self.cut_off(name)
                self._after(seconds, partial(self.reconnect, name))

    def _silent_kubelet(self, choose, node):
        node = self._or_the_aggregators(choose, node)
        if self.machines[node].is_up:
            self.silence_kubelet(node)
            self._after(choose.uniform(1, 15) * MINUTE, partial(self.reconnect, node))

    def _or_the_aggregators(self, choose, node):
        """Hit the aggregator's node in half of the cases, since most is at stake there."""
        pod = self.replicas.get(self.epoch)
        return pod.node if choose.random() < 0.5 and pod is not None and pod.node else node

    def _slow_node(self, choose, node):
        self.machines[node].slowdown = choose.uniform(1.2, 2.0)
        self._after(
            choose.expovariate(1 / (6 * HOUR)), partial(setattr, self.machines[node], "slowdown", 1.0)
        )

    def _long_starts(self, choose, node):
        self.pull_seconds = LONG_PULL_SECONDS
        self._after(DAY, partial(setattr, self, "pull_seconds", USUAL_PULL_SECONDS))

    def _full_quota(self, choose, node):
        self.pod_limit = self._usual_pods
        self._after(2 * DAY, partial(setattr, self, "pod_limit", None))

    def _outage(self, choose, node):
        self.outage_until = self.now + choose.uniform(0.5, 2) * MINUTE

    def _operator_restart(self, choose, node):
        self.restart_operator(choose.uniform(10, 60))

    def _competitor(self, choose, node):
        if len(self.competitors) < PENDING_COMPETITORS:
            self.competitors.append((self.now, choose.expovariate(1 / (2 * HOUR))))

    # ---- checks

    def act(self, action):
        if isinstance(action, Stop) and action.replica.role == "worker":
            assert self._may_delete(self.replicas[action.replica]), self._describe(f"deletes first: {action}")
        super().act(action)

    def _may_delete(self, pod):
        """A training pod goes only if the new one has a node, a backup covers it, or staying would fail."""
        if pod.phase != "Running" or pod.stopping or pod.id in self.frozen or self.aggregator is None:
            return True
        if pod.node_lost or self.is_cut_off(pod.id):
            return True
        same_rank = (self.replicas[id_] for id_ in self.alive() if id_.role == "worker")
        if any(other.node and other.id.rank == pod.id.rank and other.id != pod.id for other in same_rank):
            return True
        return self._can_do_without(pod)

    def reconcile(self, lose=()):
        made = super().reconcile(lose)
        if made.assessment is not None:
            self._verdicts = {verdict.rank: verdict for verdict in made.assessment.verdicts}
        return made

    def _reconcile_if_due(self):
        super()._reconcile_if_due()
        if self.status.start_timer.seconds and self.now >= self.operator_down_until:
            self._check_due_moves()
            self._check_reason()

    def _check_due_moves(self):
        """A move that is due completes once there is room, within its start time and one backoff."""
        due = {pod.id: seconds for pod in self.replicas.values() if (seconds := self._time_to_move(pod))}
        self._due_since = {id_: self._due_since.get(id_, self.now) for id_ in due}
        for id_, since in self._due_since.items():
            assert self.now <= since + due[id_], self._describe(
                f"{id_} has not moved in {self.now - since} s"
            )

    def _time_to_move(self, pod):
        """Return the seconds in which a pod must move; 0 if it need not, or has no room."""
        if pod.phase != "Running" or pod.stopping or not self.can_train() or self.pod_limit is not None:
            return 0
        seconds = MAX_RETRY_SECONDS + 2 * LONG_PULL_SECONDS
        if pod.id.role != "worker":
            is_bound_to_disk = pod.id.role == "aggregator" and self.has_disk
            return seconds if pod.notice and not is_bound_to_disk else 0
        if pod.id != self.worker(pod.id.rank):
            return 0
        leaving = [m for m in self.status.members if not m.candidate and self._must_leave(m.rank)]
        new_pods = filter(None, (self.replicas.get(one.id) for one in self.status.workers if one.candidate))
        nodes = [*self.free_nodes(), *(new.node for new in new_pods if new.node)]
        if len(nodes) < len(leaving) or not self._must_leave(pod.id.rank):
            return 0
        if pod.notice:
            return seconds
        verdict = self._verdicts.get(pod.id.rank)
        suspected = {suspicion.node for suspicion in self.status.stragglers.nodes}
        if any(self.machines[node].slowdown > 1 or node in suspected for node in nodes):
            return 0
        if self.stragglers["mode"] != "Enforce" or verdict is None or verdict.guard in LIMITING_GUARDS:
            return 0
        return len(leaving) * (seconds + DECIDING_SECONDS)

    def _must_leave(self, rank):
        node = self.machines.get(self.node_of(rank))
        return node is not None and (bool(node.notice) or node.slowdown > 1)

    def _train_for(self, seconds):
        if self.can_train():
            self._trained_at = self.now + seconds
        super()._train_for(seconds)

    def _check_reason(self):
        """Whenever training stands still, the condition Ready names something that it really waits for."""
        if self.now < self._trained_at + NOTICED_SECONDS or self.can_train():
            return
        ready = self.condition("Ready")
        reasons = self._true_reasons()
        said = f"{ready.reason}: {ready.message}"
        assert any(reason in said for reason in reasons), self._describe(f"{said} instead of {reasons}")

    def _true_reasons(self):
        """Return words for what training waits for. A pod that finds no room comes before the rest."""
        needed = [self.epoch, *(one.id for one in self.status.members if not one.candidate)]
        needed += (shard.id for shard in self.status.shards if not shard.candidate)
        pods = [pod for pod in self._observed.replicas if pod.id in needed]
        if any(pod.reason == "Unschedulable" for pod in pods):
            return ["Unschedulable"]
        if any(rejection.replica in needed for rejection in self._observed.rejections):
            return ["exceeded quota"]
        if any(pod.reason == "FailedAttachVolume" for pod in pods):
            return [f"attached to the lost node {self.disk_node}"]
        if any(pod.phase == "Pending" for pod in pods):
            return ["Initializing", "starting"]
        return self._reasons_without_pending_pods()

    def observe(self):
        self._observed = super().observe()
        return self._observed


class ProgramMonth(Month, ProgramJob):
    def __init__(self):
        super().__init__(WORKERS - 1, 1)
        self._gone_for_real = set()
        """The pods whose process has ended without the operator's doing, or was cut off for too long."""
        self._previous = None
        self._reached = 0
        """The iteration of the last aggregator that has trained, if an operator has seen its end."""
        self.returns = 0

    def _apply_outages(self):
        super()._apply_outages()
        for pod in self.replicas.values():
            node = self.machines.get(pod.node)
            was_away_too_long = node and node.is_cut_off and self.now >= node.silent_since + LOST_POD_SECONDS
            if was_away_too_long or (node and node.failed_at <= self.now):
                self._gone_for_real.add(pod.id)

    def evict(self, id_):
        if id_.role == "shard":  # it ends with its grace period, whether or not it has a successor
            self._gone_for_real.add(id_)
        super().evict(id_)

    def new_aggregator(self, epoch, desired):
        """A job returns to its checkpoint only if a process with the last copy of some state has gone."""
        old = self._previous
        if old is not None and old.iteration > self.saved:
            self.returns += 1
            gone = {(id_.role, id_.rank, id_.attempt) for id_ in self._gone_for_real}
            lost_part = any(all(("shard", *pair) in gone for pair in holders) for holders in old.copies)
            assert lost_part or ("aggregator", 0, old.epoch) in gone, self._describe("discards a model")
        self._previous = super().new_aggregator(epoch, desired)
        self._resumed_at = self.saved
        return self._previous

    def train(self, iterations=5):
        super().train(iterations)
        if self.aggregator.epoch == self.status.time.trained_epoch:
            self._reached = self.aggregator.iteration if self.now >= self.operator_down_until else None

    def act(self, action):
        """The reported loss is true."""
        if isinstance(action, EmitEvent) and action.reason == "TrainingResumed" and self._reached is not None:
            lost = self._reached - self._resumed_at
            # Between two polls, the new aggregator may have saved an iteration of its own.
            counts = [
                f"; {format_count(n, 'iteration')} (" if n > 0 else "no iteration is"
                for n in (lost, lost - 1)
            ]
            assert any(text in action.message for text in counts), self._describe(f"{action.message}: {lost}")
            self._reached = self.aggregator.iteration
        super().act(action)

    def _can_do_without(self, pod):
        others = self.live_ranks() - {pod.id.rank}
        is_new = pod.id.attempt > self.worker(pod.id.rank).attempt
        frees_quota = any(rejection.replica.role != "worker" for rejection in self.rejections)
        return is_new or frees_quota or len(others) >= self.aggregation["workers"]

    def _reasons_without_pending_pods(self):
        if self.aggregator is None or self.silent:
            return ["aggregator"]
        if not self.aggregator.filled or self.aggregator.reason or self.aggregator.silent_shards:
            return ["shard", "aggregator"]
        return [f"an iteration needs {WORKERS - 1}"]


class RedistributingMonth(ProgramMonth):
    """Without a backup worker, with the default pending deadline, and with a disk that attaches."""

    has_disk = True
    pending_deadline_seconds = HOUR

    def __init__(self):
        super().__init__()
        self.aggregation |= {"workers": WORKERS, "backupWorkers": 0}
        self.aggregation["belowQuorum"] = {"policy": "Redistribute"}

    def _reasons_without_pending_pods(self):
        agg = None if self.silent else self.aggregator
        has_workers = agg is not None and agg.filled and not agg.reason and not agg.silent_shards
        return ["an iteration needs"] if has_workers else super()._reasons_without_pending_pods()


class DdpMonth(Month, DdpJob):
    def __init__(self):
        super().__init__(WORKERS, 0)

    def _can_do_without(self, pod):
        has_trained = pod.id in self.supervisors and self.supervisors[pod.id].ran
        return not has_trained or self.status.group.restarts >= self.job.spec.run_policy.backoff_limit - 1

    def _reasons_without_pending_pods(self):
        restarts = self.events("WorkersRestarted")
        cause = restarts[-1].message.partition("; cause: ")[2] if restarts else "no restart was announced"
        return [cause.partition("\n")[0][:100]]


KINDS = {"Program": ProgramMonth, "Redistribute": RedistributingMonth, "DDP": DdpMonth}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", type=int, default=20, help="the number of months (20)")
    parser.add_argument(
        "--kind", choices=list(KINDS), action="append", help="the kind of job (Program and DDP)"
    )
    options = parser.parse_args()
    for kind in options.kind or ("Program", "DDP"):
        shares = []
        ratios = []
        for seed in range(options.seeds):
            enforced = KINDS[kind]().run(seed)
            observed = KINDS[kind]().run(seed, "Observe")
            shares.append(enforced.training_share)
            ratios.append(enforced.seconds_per_kept_step / observed.seconds_per_kept_step)
            print(
                f"{kind}, seed {seed}: trains {shares[-1]:.2%}; Enforce over Observe {ratios[-1]:.4f}",
                flush=True,
            )
        print(
            f"{kind}: trains {statistics.mean(shares):.1%} of the month, at least {min(shares):.1%}; "
            f"Enforce over Observe {statistics.mean(ratios):.3f}, at most {max(ratios):.4f}"
        )


if __name__ == "__main__":
    main()
