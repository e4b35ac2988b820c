"""Property tests: under any sequence of faults the planner keeps its invariants and converges."""

from collections.abc import Callable
from functools import partial

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from hypothesis_examples import examples
from msgspec import structs
from simulations.simulated_failover import MirroredWorld
from simulations.simulated_node_pool import NO_ROOM, PooledWorld
from simulations.slow_workers import RULE, SECONDS, SlowWorkers

from backupsync.planner.lifecycle import is_idle, must_persist, plan, with_candidate, with_restart
from backupsync.planner.lifecycle.types.actions import EmitEvent, Start
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.stragglers.samples import unusable_samples

CODES = st.sampled_from([0, 1, 1, 1, 69, 75, 76, 134, 137, 139])
PICK = st.integers(0, 50)


class LifecycleMachine(RuleBasedStateMachine):
    make_world: Callable
    pods: bool

    def __init__(self) -> None:
        super().__init__()
        self.world = self.make_world(workers=2, backups=1, backoffLimit=3, suspendGraceSeconds=20)
        self.world.pods = self.pods
        self.written = self.world.status
        self.slow: set[int] = set()
        self.windows = SlowWorkers(self.world, lambda rank, attempt: 3.0 if rank in self.slow else 1.0)
        self.generation = 0
        self.epochs = 0
        self.crashed: dict[int, float] = {}

    def some(self, role: str, pick: int):
        found = self.world.running(role)
        return found[pick % len(found)][0] if found else None

    @rule(lost=st.sets(st.integers(0, 6), max_size=3), seconds=st.sampled_from([0.0, 0.2, 1.0, 15.0]))
    def reconcile(self, lost, seconds):
        world = self.world
        world.now += seconds
        observed, before = world.observe(), world.status
        was_finished = before.phase in ("Succeeded", "Failed")
        result = world.reconcile(lost)
        again = plan(world.job, observed, result.status, world.now)
        assert again.status == result.status, "planning twice changes nothing"
        done = [a for a in result.actions if not isinstance(a, EmitEvent)]
        assert list(again.actions) == done, "lost actions are planned again, events are not"
        if was_finished:
            assert not [a for a in result.actions if isinstance(a, Start)], "a terminal state is final"
            assert world.status.phase == before.phase
        allocated = {(m.rank, m.attempt) for m in before.members}
        for member in result.status.members:
            past = next((h.attempts for h in before.ranks if h.rank == member.rank), 0)
            assert (member.rank, member.attempt) in allocated or member.attempt > past, (
                "attempt allocated twice"
            )
        if result.status.desired != before.desired:
            assert must_persist(before, result.status)
            assert result.status.desired.order > (before.desired.order if before.desired else (0, 0))
        assert result.explanation, "every plan has an explanation"
        self.check_step(result.status)
        self.check_moves(before, result.status)
        self.check_relocations(observed, before, result.status)
        self.check_crashes(before, result.status)
        if must_persist(self.written, result.status):
            self.written = result.status

    @rule()
    def the_backend_restarts(self):
        """Only the persisted status survives."""
        self.world.status = self.written

    def check_step(self, status):
        """A remediation in progress always has a matching restart request or surge replica."""
        step = status.stragglers.under_way
        if status.phase in ("Suspended", "Succeeded", "Failed"):
            assert step is None
        elif step is not None and step.kind == "Surge":
            assert any(m.candidate and m.rank == step.rank for m in status.members)
        elif step is not None:
            assert any((m.rank, m.attempt) == (step.rank, step.attempt) for m in status.members)
        limit = self.world.job.spec.stragglers.budget
        assert len(status.stragglers.steps) <= limit.per_job
        assert all(
            sum(s.rank == one.rank for s in status.stragglers.steps) <= limit.per_rank
            for one in status.stragglers.steps
        )

    def check_moves(self, before, status):
        """A migration refers to a worker and its surge replica, and exceeds a quota by at most one."""
        members = {(m.rank, m.attempt): m.candidate for m in status.members}
        earlier = {(move.rank, move.successor) for move in before.moves}
        for move in status.moves:
            assert members[move.rank, move.attempt] is False
            assert not move.successor or members[move.rank, move.successor]
            if self.world.quota and move.successor and (move.rank, move.successor) not in earlier:
                assert len(members) <= self.world.job.spec.aggregation.total + 1

    @precondition(lambda self: self.pods and self.world.alive())
    @rule(picks=st.sets(PICK, min_size=1, max_size=3), quota=st.booleans())
    def a_node_gives_notice(self, picks, quota):
        alive = self.world.alive()
        self.world.quota = quota
        self.world.give_notice(*(alive[pick % len(alive)] for pick in picks))
        self.reconcile(set(), 0.0)

    def check_relocations(self, observed, before, status):
        """The aggregator is asked to leave only if it has room elsewhere, which is never held in vain."""
        if status.handover is not None and before.handover is None:
            number = status.handover.placeholder
            assert any(p.number == number and p.running and not p.problem for p in observed.placeholders)
            assert observed.shared_storage
        if not status.active or status.halting_since is not None:
            assert self.world.placeholders == {}
        if self.world.epoch not in self.world.replicas:
            return
        if status.relocation is not None and status.relocation.placeholder:
            assert status.relocation.attempt == status.aggregator.attempt

    @precondition(lambda self: self.pods and self.world.epoch in self.world.alive())
    @rule(room=st.sampled_from([0, 1, 1]), steps=st.integers(0, 6))
    def the_aggregators_node_gives_notice(self, room, steps):
        """Advance the move part of the way, so that the next fault interrupts it."""
        self.world.room = room
        self.world.give_notice(self.world.epoch)
        reconcile = partial(self.reconcile, set(), 1.0)
        for step in (reconcile, self.world.boot, reconcile, reconcile, self.world.obey, reconcile)[:steps]:
            step()

    @precondition(lambda self: self.world.placeholders)
    @rule()
    def placeholders_are_preempted(self):
        for number, placeholder in self.world.placeholders.items():
            self.world.placeholders[number] = structs.replace(placeholder, problem="was deleted")

    @precondition(lambda self: self.world.status.moves or self.world.status.relocation)
    @rule()
    def notices_are_withdrawn(self):
        self.world.give_notice(*self.world.alive(), notice="")

    def check_crashes(self, before, status):
        """Crashes are cleared by ten minutes without another, a broken mini-batch or a suspension alone."""
        old = {history.rank: history for history in before.ranks}
        suspended = before.phase == "Suspended" or before.halting_since is not None
        for history in status.ranks:
            was = old.get(history.rank, history)
            if history.crashes_total > was.crashes_total:
                self.crashed[history.rank] = self.world.now
            elif history.crashes < was.crashes and not suspended:
                explained = was.hung_attempt or was.pardoned
                assert explained or self.world.now >= self.crashed[history.rank] + 600

    @rule()
    def boot(self):
        self.world.boot()

    @rule(iterations=st.integers(1, 5))
    def train(self, iterations):
        self.world.train(iterations)

    @rule()
    def obey(self):
        self.world.obey()

    @rule()
    def reap(self):
        self.world.reap()

    @rule(pick=PICK, code=CODES)
    def worker_exits(self, pick, code):
        if (id_ := self.some("worker", pick)) is not None:
            self.world.exit(id_, code, "RuntimeError: boom")

    @rule(pick=PICK)
    def worker_vanishes(self, pick):
        if (id_ := self.some("worker", pick)) is not None:
            self.world.vanish(id_)

    @rule(pick=PICK)
    def worker_freezes(self, pick):
        if (id_ := self.some("worker", pick)) is not None:
            self.world.freeze(id_)

    @rule()
    def workers_unfreeze(self):
        self.world.frozen.clear()

    @rule(code=st.sampled_from([0, 1, 76, 137]))
    def aggregator_exits(self, code):
        if (id_ := self.some("aggregator", 0)) is not None:
            self.world.exit(id_, code)

    @rule(silent=st.booleans())
    def aggregator_stops_responding(self, silent):
        self.world.silent = silent

    @rule(workers=st.integers(1, 3), backups=st.integers(0, 2))
    def scale(self, workers, backups):
        self.world.aggregation |= {"workers": workers, "backupWorkers": backups}
        mode = "Enforce" if workers + backups > RULE["minimumPeers"] else "Observe"
        self.world.stragglers = {**RULE, "mode": mode, "restartFirst": self.restart_first}

    @initialize(
        restart_first=st.booleans(),
        up=st.booleans(),
        limit=st.sampled_from([3, 30]),
        unfreeze=st.booleans(),
        shared=st.sampled_from([True, True, False]),
    )
    def begin(self, restart_first, up, limit=3, unfreeze=True, shared=False):
        self.world.shared_storage = shared
        self.world.policy["backoffLimit"] = limit
        self.unfreeze = unfreeze
        self.restart_first = restart_first
        self.scale(2, 1)
        if up:
            self.world.up()
            self.written = self.world.status

    @rule(slow=st.sets(st.integers(0, 2), min_size=1, max_size=2))
    def a_worker_becomes_slow(self, slow):
        self.slow = slow
        self.windows_pass(5)

    @rule()
    def all_workers_recover(self):
        self.slow = set()

    @precondition(lambda self: self.world.aggregator is not None)
    @rule(windows=st.integers(2, 6))
    def windows_pass(self, windows):
        for _ in range(windows):
            self.world.boot()
            self.world.train(5)
            self.world.now += SECONDS
            if self.world.aggregator is not None:
                self.world.samples = self.windows.samples()
            self.reconcile(set(), 0.0)

    @precondition(lambda self: self.world.aggregator is not None)
    @rule()
    def a_broken_mini_batch_is_left_out(self):
        self.world.aggregator.left_out += 1

    @rule(reason=st.sampled_from(["MetricsStale", "Unreachable"]))
    def metrics_are_gone(self, reason):
        self.world.samples = unusable_samples(reason, "so it is")

    @rule(seconds=st.sampled_from([30.0, 120.0]))
    def time_passes(self, seconds):
        self.world.now += seconds

    @precondition(lambda self: self.world.aggregator is not None)
    @rule()
    def workers_restart_as_asked(self):
        for pair in self.world.aggregator.desired.restart:
            id_ = ReplicaId("worker", *pair)
            replica = self.world.replicas.get(id_)
            if replica is None or replica.phase != "Running" or id_ in self.world.frozen:
                continue
            if self.pods:
                self.world.replicas[id_] = structs.replace(replica, starts=replica.starts + 1)
            else:
                self.world.exit(id_, 75)

    @rule(suspend=st.booleans())
    def suspend(self, suspend):
        self.world.policy = {**self.world.policy, "suspend": suspend}

    @rule(stop=st.sampled_from([False, False, True]))
    def interrupt(self, stop):
        self.world.stop_requested = stop

    @precondition(lambda self: any(not m.candidate for m in self.world.status.members))
    @rule(pick=PICK)
    def surge(self, pick):
        members = [m for m in self.world.status.members if not m.candidate]
        self.world.status = self.written = with_candidate(
            self.world.status, members[pick % len(members)].rank
        )

    @precondition(lambda self: bool(self.world.running("worker")))
    @rule(pick=PICK)
    def restart(self, pick):
        id_, replica = self.world.running("worker")[pick % len(self.world.running("worker"))]
        if any((m.rank, m.attempt) == (id_.rank, id_.attempt) for m in self.world.status.members):
            self.world.status = self.written = with_restart(self.world.status, id_.rank, replica.starts)

    @precondition(
        lambda self: self.world.aggregator is not None and self.world.aggregator.phase == "Training"
    )
    @rule(phase=st.sampled_from(["Succeeded", "Failed"]), often=st.integers(0, 5))
    def training_ends(self, phase, often):
        if often == 0:
            self.world.finish(phase)

    @invariant()
    def counters_are_bounded(self):
        limit = self.world.job.spec.run_policy.backoff_limit
        assert all(h.crashes <= limit + 1 for h in self.world.status.ranks)
        assert self.world.status.aggregator.history.crashes <= limit + 1
        if any(h.crashes > limit for h in self.world.status.ranks):
            assert self.world.status.phase == "Failed"

    @invariant()
    def generation_and_epoch_only_rise(self):
        desired = self.world.status.desired
        generation = desired.generation if desired else 0
        assert generation >= self.generation
        assert self.world.status.aggregator.attempt >= self.epochs
        self.generation, self.epochs = generation, self.world.status.aggregator.attempt

    @invariant()
    def one_member_a_rank(self):
        ranks = [m.rank for m in self.world.status.members if not m.candidate]
        assert len(ranks) == len(set(ranks))
        candidates = [m.rank for m in self.world.status.members if m.candidate]
        assert len(candidates) == len(set(candidates))
        assert set(candidates) <= set(ranks)

    def teardown(self):
        world = self.world
        # An aggregator waits until its deadline for workers that never joined, and there is no deadline here.
        joined = {(m.rank, m.attempt) for m in world.status.members if m.joined}
        # Nor is there one for a surge replica that the rule `surge` made, and no remediation or migration.
        step = world.status.stragglers.under_way
        timed = {move.rank for move in world.status.moves if move.successor} | {step and step.rank}
        joined -= {(m.rank, m.attempt) for m in world.status.members if m.candidate and m.rank not in timed}
        stay = set() if self.unfreeze else {id_ for id_ in world.frozen if (id_.rank, id_.attempt) in joined}
        world.frozen.intersection_update(stay)
        world.room = 1
        world.settle(rounds=120)
        assert (world.status.relocation, world.placeholders) == (None, {})
        assert world.reconcile().actions == (), "a converged job needs no action"
        if world.status.phase in ("Succeeded", "Failed", "Suspended"):
            assert world.alive() == []
            assert is_idle(world.status, world.observe())
            return
        total = world.job.spec.aggregation.total
        assert [id_.rank for id_ in world.alive() if id_.role == "worker"] == list(range(total))
        assert [id_ for id_ in world.alive() if id_.role == "aggregator"] == [world.epoch]
        assert world.condition("Ready").status == "True"
        assert not any(replica.notice for _, replica in world.running("worker")), "all have moved"
        assert world.status.moves == ()
        assert not (world.shared_storage and world.replicas[world.epoch].notice), "the aggregator has moved"


class ShardedMachine(LifecycleMachine):
    """A job with shards. `World` asserts that no action takes a shard from an aggregator that needs it."""

    def __init__(self) -> None:
        super().__init__()
        self.world.aggregation.setdefault("shards", 2)

    def check_moves(self, before, status):
        super().check_moves(before, status)
        known = {shard.id for shard in before.shards}
        past = {history.rank: history.attempts for history in before.shard_histories}
        assert all(s.id in known or s.attempt > past.get(s.index, 0) for s in status.shards)
        current = [shard.index for shard in status.shards if not shard.candidate]
        assert current == list(range(len(current)))
        moving = [shard.index for shard in status.shards if shard.candidate]
        assert sorted({*moving} & {*current}) == moving
        limit = self.world.job.spec.run_policy.backoff_limit
        assert status.phase == "Failed" or all(h.crashes <= limit for h in status.shard_histories)
        assert len(status.slow_shard_moves) <= self.world.job.spec.stragglers.budget.per_job

    @rule(pick=PICK, code=CODES, noticed=st.booleans())
    def shard_exits(self, pick, code, noticed):
        if (id_ := self.some("shard", pick)) is not None:
            self.world.exit(id_, code)
            self.steps(noticed)

    @rule(pick=PICK, fault=st.sampled_from(["vanish", "freeze"]), steps=st.integers(0, 3))
    def shard_is_lost(self, pick, fault, steps):
        if (id_ := self.some("shard", pick)) is not None:
            getattr(self.world, fault)(id_)
            self.steps(steps)

    @rule(pick=PICK, steps=st.integers(0, 5))
    def shard_is_terminated(self, pick, steps):
        if (id_ := self.some("shard", pick)) is not None:
            (self.world.evict if self.pods else self.world.terminate)(id_)
            self.steps(steps)

    @rule(pick=PICK, slow=st.booleans(), steps=st.integers(0, 5))
    def shard_changes_speed(self, pick, slow, steps):
        agg, id_ = self.world.aggregator, self.some("shard", pick)
        if agg is not None and id_ is not None and agg.holds(id_.rank, id_.attempt):
            agg.change_shard(id_.rank, id_.attempt, slow=slow)
            self.steps(steps)

    @rule(count=st.integers(1, 3))
    def the_number_of_shards_changes(self, count):
        self.world.aggregation["shards"] = count

    def steps(self, count):
        """Advance a replacement or a move part of the way, so that the next fault interrupts it."""
        reconcile = partial(self.reconcile, set(), 1.0)
        for step in (reconcile, reconcile, self.world.boot, self.world.train, self.world.boot)[:count]:
            step()

    def teardown(self):
        world = self.world
        for pair, shard in list(world.aggregator.shards.items()) if world.aggregator else ():
            world.aggregator.shards[pair] = structs.replace(shard, slow=False)
        super().teardown()
        if world.status.active:
            shards = world.running("shard")
            assert [id_ for id_, _ in shards] == [shard.id for shard in world.status.shards]
            assert [s.state for s in world.aggregator.shards.values()] == ["Live"] * len(shards)
            assert len(shards) == world.aggregator.shard_count
            assert not any(replica.notice for _, replica in shards), "all have moved"


class FailoverMachine(ShardedMachine):
    """A job whose shards take over from each other."""

    def check_moves(self, before, status):
        super().check_moves(before, status)
        world, agg = self.world, self.world.aggregator
        if agg is not None and agg.serving and agg.epoch == before.aggregator.attempt and not world.silent:
            assert status.aggregator.attempt == agg.epoch or not status.active or before.halt
            assert world.condition("Ready").reason != "WaitingForShards"

    @precondition(lambda self: self.world.aggregator is not None)
    @rule(pick=PICK, steps=st.integers(0, 5))
    def shard_is_suspected(self, pick, steps):
        if (id_ := self.some("shard", pick)) is not None:
            self.world.aggregator.suspect(id_.rank, id_.attempt)
            self.steps(steps)

    @rule(count=st.integers(2, 3))
    def the_number_of_shards_changes(self, count):
        self.world.aggregation["shards"] = count

    def teardown(self):
        super().teardown()
        if self.world.status.active:
            assert self.world.condition("ShardsRedundant").reason in ("Redundant", "CopiesOnOneNode")


class RedistributingMachine(FailoverMachine):
    """A job with mirrored shards that trains on while the pods of some ranks find no node."""

    def __init__(self) -> None:
        super().__init__()
        self.world.aggregation["belowQuorum"] = {"policy": "Redistribute", "deadlineSeconds": 100}

    @precondition(lambda self: self.pods)
    @rule(ranks=st.sets(st.integers(0, 4), min_size=1), steps=st.integers(0, 5))
    def machines_are_lost(self, ranks, steps):
        self.world.stuck = {("worker", rank): NO_ROOM for rank in ranks}
        for id_, _ in self.world.running("worker"):
            if id_.rank in ranks:
                self.world.vanish(id_)
        self.steps(steps)

    @rule()
    def machines_return(self):
        self.world.stuck = {}

    def check_moves(self, before, status):
        super().check_moves(before, status)
        assert not self.world.events("WorkerGaveWay")

    def check_relocations(self, observed, before, status):
        super().check_relocations(observed, before, status)
        agg = observed.aggregator
        if agg is None or agg.epoch != status.aggregator.attempt or not status.active or status.halt:
            return
        live = sum(member.state == "Live" for member in agg.members)
        if agg.phase == "Training" and live:
            assert (status.pending_since, status.desired.waiting) == (None, False), "no deadline runs"
            assert (self.world.condition("Ready").reason == "Redistributed") == (live < agg.required)

    def teardown(self):
        self.machines_return()
        super().teardown()


@pytest.mark.hypothesis
@pytest.mark.parametrize(("kind", "pods"), [(MirroredWorld, False), (PooledWorld, True)])
def test_redistribution_under_any_fault(kind, pods):
    run(kind, pods=pods, machine=RedistributingMachine, count=15)


@pytest.mark.hypothesis
@pytest.mark.parametrize("pods", [False, True])
def test_failover_under_any_fault(pods):
    run(MirroredWorld, pods=pods, machine=FailoverMachine, count=10)


@pytest.mark.hypothesis
@pytest.mark.parametrize("pods", [False, True])
def test_shards_under_any_fault(make_world, pods):
    run(make_world, pods=pods, machine=ShardedMachine, count=25)


def test_an_aggregator_that_falls_silent_while_it_hands_over_has_dismissed_nobody(make_world):
    machine = type("Machine", (ShardedMachine,), {"make_world": staticmethod(make_world), "pods": True})()
    machine.begin(restart_first=False, up=True, limit=3, unfreeze=False, shared=True)
    machine.the_aggregators_node_gives_notice(room=1, steps=4)
    machine.aggregator_stops_responding(silent=True)
    machine.worker_exits(code=0, pick=0)
    machine.reconcile(set(), 0.0)
    assert not any(member.dismissed for member in machine.world.status.members)


@pytest.mark.hypothesis
def test_shards_that_follow_workers_under_any_fault():
    run(PooledWorld, pods=True, machine=FailoverMachine, count=15)


@pytest.mark.hypothesis
def test_processes_under_any_fault(make_world):
    run(make_world, pods=False)


@pytest.mark.hypothesis
def test_pods_under_any_fault(make_world):
    run(make_world, pods=True)


def test_a_shard_follows_its_worker_in_the_plan_that_completes_the_aggregators_move():
    attributes = {"make_world": staticmethod(PooledWorld), "pods": True}
    machine = type("Machine", (FailoverMachine,), attributes)()
    machine.begin(restart_first=True, unfreeze=True, up=True, limit=3, shared=True)
    machine.scale(backups=0, workers=1)
    machine.the_aggregators_node_gives_notice(room=0, steps=4)
    machine.aggregator_exits(code=0)
    assert not machine.world.events("ShardMoving")
    machine.windows_pass(5)  # each checks that planning again changes nothing
    assert machine.world.events("ShardMoving")


def run(make_world: Callable, *, pods: bool, machine: type = LifecycleMachine, count: int = 120) -> None:
    life = type(machine.__name__, (machine,), {"make_world": staticmethod(make_world), "pods": pods})
    chosen = settings(
        max_examples=examples(count),
        stateful_step_count=50,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(life, settings=chosen)
