"""Replacements under the break-even rule, on a cluster with few nodes, a quota and slow starts."""

from collections import Counter

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_cluster import DdpJob
from simulations.simulated_supervisors import SupervisedWorld
from simulations.slow_workers import message

from backupsync import reasons
from backupsync.analysis.waiting.slow_workers import SlowWorker
from backupsync.planner.lifecycle.types.actions import Start
from backupsync.planner.lifecycle.types.observed import Rejection
from backupsync.planner.lifecycle.types.status import StartTimer
from backupsync.planner.stragglers.remediation_history import remaining_budget
from backupsync.planner.stragglers.samples import Samples
from backupsync.planner.stragglers.types import NodeSuspicion, RankRecord
from backupsync.runtime.exit_codes import Exit

TICK_SECONDS = 20


def scrape(world, slow_node, lost_seconds=300):
    """Report the workers on a node as slow. They share the lost time."""
    pods = {member: world.replicas.get(member.id) for member in world.status.members if not member.candidate}
    nodes = {member: pod.node for member, pod in pods.items() if pod is not None}
    share = lost_seconds / max(1, list(nodes.values()).count(slow_node))
    facts = {
        slow_node: SlowWorker(slowdown=1.4, seconds=1000, lost_seconds=share, is_confirmed=True),
        "slowest": SlowWorker(slowdown=4, seconds=1000, lost_seconds=100, is_confirmed=True),
    }
    workers = tuple(
        structs.replace(facts[node], rank=member.rank, attempt=member.attempt)
        for member, node in nodes.items()
        if node in facts
    )
    world.samples = Samples(at=world.now, epoch=1, blocks=int(world.now), slow_workers=workers)


def used_budget(world):
    settings = world.job.spec.stragglers
    return settings.budget.per_job - remaining_budget(settings, world.status.stragglers, world.now)


class Cluster(World):
    """A job with a parameter server, whose workers fill the nodes in order. The node `slow` is slow."""

    def __init__(self, slots, workers=3, backups=0, *, pod_quota=None, **stragglers):
        super().__init__(workers, backups)
        self.pods = True
        self.durable = True
        self.stragglers = {"mode": "Enforce", **stragglers}
        self.slots = dict(slots)
        self.pod_quota = pod_quota
        self.is_pulling = False
        self.is_loading = False
        self.fewest_live = workers + backups
        self.reconcile()
        self.replicas[self.epoch] = structs.replace(self.replicas[self.epoch], phase="Running", node="cpu")
        self.aggregator = self.new_aggregator(1, self.status.desired)
        self.boot()
        self.train()

    def worker_pods(self):
        return [pod for pod in self.replicas.values() if pod.id.role == "worker" and pod.phase != "Exited"]

    def placement(self):
        return Counter(pod.node for pod in self.worker_pods())

    def act(self, action):
        used = len(self.worker_pods())
        if not isinstance(action, Start) or self.pod_quota is None or used < self.pod_quota:
            super().act(action)
        elif not self.refusal:  # the operator stops at the first
            text = f"exceeded quota: gpus, requested: gpu=1, used: gpu={used}, limited: gpu={self.pod_quota}"
            self.refusal = (Rejection(replica=action.replica, reason=reasons.FORBIDDEN, message=text),)

    def reconcile(self, lose=()):
        self.refusal = ()
        made = super().reconcile(lose)
        self.rejections = self.refusal
        return made

    def boot(self):
        for member in self.status.members:
            pod = self.replicas.get(member.id)
            if pod is None or pod.phase == "Exited":
                continue
            node = pod.node or self._free_node(member)
            if not node:
                pod = structs.replace(pod, reason="Unschedulable")
            elif pod.phase == "Pending" and self.is_pulling:
                pod = structs.replace(pod, node=node, reason="Pulling")
            else:
                pod = structs.replace(pod, node=node, phase="Running", reason="")
            self.replicas[member.id] = pod
            if pod.phase == "Running" and not self.is_loading:
                self.aggregator.join(member.rank, member.attempt, 0)

    def _free_node(self, member):
        forbidden = member.avoid[:1] if member.candidate else ()
        used = self.placement()
        free = [node for node, slots in self.slots.items() if used[node] < slots and node not in forbidden]
        return min(free, key=lambda node: node in member.avoid, default="")

    def run(self, seconds):
        for _ in range(seconds // TICK_SECONDS):
            self.now += TICK_SECONDS
            scrape(self, "slow")
            self.reconcile()
            self.reap()
            self.boot()
            self.train(1)
            live = sum(member.state == "Live" for member in self.aggregator.members.values())
            self.fewest_live = min(self.fewest_live, live)
        return self


def run_ddp(world, seconds):
    world.stragglers = {"mode": "Enforce"}
    for _ in range(seconds // TICK_SECONDS):
        scrape(world, "n2")
        world.run_for(TICK_SECONDS, step=TICK_SECONDS)
    return world


def test_a_replacement_without_room_uses_no_budget_and_is_tried_again_with_a_backoff():
    world = Cluster({"fast": 2, "slow": 1}).run(4000)
    messages = [event.message for event in world.events("SurgeCancelled")]
    for text, backoff in zip(messages, [60, 120, 240, 480, 480, 480, 480], strict=True):
        assert mentions(text, "after 300 s", f"again in {backoff} s", "add a node")
    assert (used_budget(world), len(world.events("ReplacementPending"))) == (0, 1)
    assert "room on another node" in world.condition("StragglersPresent").message
    assert world.reconcile().assessment.verdicts[2].guard == "NoRoom"
    assert not any("replaced" in event.message for event in world.log if hasattr(event, "message"))
    world.slots["new"] = 1
    assert world.run(900).placement() == {"fast": 2, "new": 1}
    assert (used_budget(world), len(world.events("StragglerReplaced"))) == (1, 1)


def test_a_ddp_replacement_without_room_uses_no_budget_either():
    world = run_ddp(SupervisedWorld().up(), 1900)
    assert (len(world.events("SurgeCancelled")), used_budget(world)) == (4, 0)
    assert "room on another node" in world.condition("StragglersPresent").message
    world.nodes.append("new")
    assert run_ddp(world, 600).node_of(2) == "new"


def test_a_job_that_no_longer_enforces_waits_for_nothing():
    world = Cluster({"fast": 2, "slow": 1}).run(100)
    world.stragglers["mode"] = "Observe"
    assert "waits" not in world.run(300).condition("StragglersPresent").message


@pytest.mark.parametrize(
    ("stage", "start_seconds", "limit"),
    [("is_pulling", 20, 1800), ("is_pulling", 900, 2100), ("is_loading", 20, 600), ("is_loading", 660, 1320)],
)
def test_a_pod_that_is_starting_gets_at_least_twice_the_measured_start(stage, start_seconds, limit):
    world = Cluster({"fast": 2, "slow": 1, "new": 1})
    world.status = structs.replace(world.status, start_timer=StartTimer(seconds=start_seconds))
    setattr(world, stage, True)
    assert not world.run(limit).events("SurgeCancelled")
    assert world.run(40).events("SurgeCancelled")
    assert used_budget(world) >= 1


def test_a_long_pull_leaves_the_whole_time_for_loading():
    world = Cluster({"fast": 2, "slow": 1, "new": 1})
    world.is_pulling = True
    world.is_loading = True
    world.run(900).is_pulling = False
    world.run(500).is_loading = False
    assert (world.run(60).placement(), world.events("SurgeCancelled")) == ({"fast": 2, "new": 1}, [])


def test_a_ddp_pod_is_not_withdrawn_during_a_long_pull():
    world = SupervisedWorld(nodes=4).up()
    world.loading = True
    run_ddp(world, 900).loading = False
    assert (run_ddp(world, 100).node_of(2), world.events("SurgeCancelled")) == ("n3", [])


@pytest.mark.parametrize("is_announced", [False, True])
def test_a_replacement_yields_its_node_to_a_worker_that_has_to_leave_its_own(is_announced):
    world = Cluster({"spot": 1, "fast": 1, "slow": 1, "new": 1})
    world.is_loading = True
    world.run(40)
    del world.slots["spot"]
    if is_announced:
        world.give_notice(world.worker(0))
    else:
        world.vanish(world.worker(0))
    world.run(80)
    assert [pod.id.rank for pod in world.worker_pods() if pod.node == "new"] == [0]
    assert mentions(message(world, "SurgeCancelled"), "worker 2", "worker 0", "no room")
    assert used_budget(world) == 0


ONE_REMEDIATION = {"perJob": 1, "perRank": 1}


def test_the_workers_of_a_slow_node_share_their_lost_time_and_leave_it_together():
    world = Cluster({"fast": 8, "slow": 8, "new": 8}, 16).run(60)  # each has cost only 38 s
    assert (world.placement(), world.fewest_live, used_budget(world)) == ({"fast": 8, "new": 8}, 16, 1)
    assert mentions(message(world, "StragglerSurged"), "together cost 300 s", "workers 8-15", "avoiding slow")
    assert (len(world.events("StragglerReplaced")), world.events("StragglersJobWide")) == (8, [])


def test_workers_that_find_room_one_by_one_use_one_remediation():
    world = Cluster({"fast": 3, "slow": 3, "new": 0}, 6, budget=ONE_REMEDIATION)
    for room in (1, 2, 3):
        world.slots["new"] = room
        assert world.run(600).placement()["new"] == room
    assert world.placement() == {"fast": 3, "new": 3}


def test_a_queued_job_leaves_a_slow_node_with_one_extra_pod_at_a_time():
    world = Cluster({"fast": 3, "slow": 3, "new": 3}, 6, budget=ONE_REMEDIATION)
    world.quota = True
    for _ in range(10):
        assert sum(member.candidate for member in world.run(20).status.members) <= 1
    assert world.placement() == {"fast": 3, "new": 3}


def test_a_ddp_job_does_not_restart_if_only_some_workers_could_leave_the_slow_node():
    world = SupervisedWorld(4, nodes=4).up()
    world.replicas[world.worker(3)] = structs.replace(world.replicas[world.worker(3)], node="n2")
    run_ddp(world, 340)
    assert (world.events("WorkersRestarted"), len(world.events("SurgeCancelled"))) == ([], 1)


def test_under_a_full_quota_the_slow_pod_goes_first_and_is_replaced_only_once_the_new_one_trains():
    world = Cluster({"fast": 2, "slow": 1, "new": 1}, 2, 1, pod_quota=3)
    world.is_loading = True
    world.run(200)
    assert mentions(message(world, "StragglerDeleted"), "worker 2", "exceeded quota: gpus")
    assert not {"StragglerReplaced", "WorkerReplaced", "Forbidden"} & set(world.announced())
    world.is_loading = False
    assert (world.run(40).placement(), world.fewest_live) == ({"fast": 2, "new": 1}, 2)
    assert (len(world.events("StragglerReplaced")), world.history(2).crashes_total) == (1, 0)


def test_a_pod_that_was_deleted_first_can_come_back():
    world = Cluster({"fast": 2, "slow": 1}, 2, 1, pod_quota=3).run(100)
    assert world.placement() == {"fast": 2, "slow": 1}
    assert "the same node" in message(world, "StragglerReplaced")


@pytest.mark.parametrize(("backups", "pod_quota"), [(1, 6), (2, 6), (0, 7)])
def test_under_a_quota_the_workers_of_a_slow_node_take_turns_however_long_they_start(backups, pod_quota):
    world = Cluster({"fast": 3, "slow": 3, "new": 3}, 6 - backups, backups, pod_quota=pod_quota)
    for _ in range(3):
        world.is_pulling = True
        world.run(500).is_pulling = False
        world.run(20)
    assert (world.run(40).placement(), world.fewest_live) == ({"fast": 3, "new": 3}, 6 - backups)
    assert (used_budget(world), world.events("SurgeCancelled")) == (1, [])


def _lower_quota(world):
    world.pod_quota = 2


def _use_the_backup(world):
    world.aggregation = {"workers": 3, "backupWorkers": 0}


@pytest.mark.parametrize(
    ("change", "obstacle"),
    [(_use_the_backup, "backupWorkers"), (_lower_quota, "more than its quota")],
)
def test_a_slow_pod_that_cannot_go_first_stays_until_the_quota_is_raised(change, obstacle):
    world = Cluster({"fast": 2, "slow": 1, "new": 1}, 2, 1, pod_quota=3)
    change(world)
    assert world.run(340).placement() == {"fast": 2, "slow": 1}
    for text in (message(world, "ReplacementPending"), world.condition("StragglersPresent").message):
        assert mentions(text, "exceeded quota: gpus", "raise the ResourceQuota", obstacle)
    world.pod_quota = 4
    assert (world.run(200).placement(), world.fewest_live) == ({"fast": 2, "new": 1}, 3)


def test_a_ddp_job_above_its_quota_keeps_the_slow_pod_until_one_more_fits():
    world = SupervisedWorld(nodes=4).up()
    world.pod_quota = 2
    run_ddp(world, 60)
    assert (world.node_of(2), world.events("WorkersRestarted"), used_budget(world)) == ("n2", [], 0)
    text = world.condition("StragglersPresent").message
    assert mentions(text, "exceeded quota: q", "raise the ResourceQuota", "more than its quota")
    world.pod_quota = 4
    assert run_ddp(world, 300).node_of(2) == "n3"


def test_no_slow_pod_goes_first_while_new_workers_cannot_load_the_program():
    world = Cluster({"fast": 3, "slow": 1, "new": 1}, 2, 2, pod_quota=4)
    world.reconcile()
    world.is_loading = True
    world.exit(world.worker(0), Exit.BROKEN, "SyntaxError")
    assert not world.run(200).events("StragglerDeleted")
    assert "fail to load the program" in message(world, "ReplacementPending")


def test_a_backup_covers_only_for_the_slowest_worker_so_that_one_goes_first():
    world = Cluster({"fast": 2, "slow": 1, "slowest": 1, "new": 2}, 3, 1, pod_quota=4).run(600)
    first, second = world.events("StragglerDeleted")
    assert ("worker 3" in first.message, "worker 2" in second.message) == (True, True)
    assert world.placement() == {"fast": 2, "new": 2}


def test_a_backup_that_covers_for_a_lost_worker_covers_for_no_slow_one():
    world = Cluster({"spot": 1, "fast": 1, "slow": 1}, 2, 1, pod_quota=3)
    del world.slots["spot"]
    world.vanish(world.worker(0))
    assert (world.run(400).fewest_live, world.events("StragglerDeleted")) == (2, [])


@pytest.mark.parametrize("is_catching_up", [False, True])
def test_a_worker_that_catches_up_with_its_stream_covers_for_no_slow_one(is_catching_up):
    world = Cluster({"fast": 2, "slow": 1, "new": 1}, 2, 1, pod_quota=3)
    members = world.aggregator.members
    members[0, 1] = structs.replace(members[0, 1], is_catching_up=is_catching_up)
    assert bool(world.run(400).events("StragglerDeleted")) != is_catching_up
    assert ("1 is catching up" in world.condition("Ready").message) == is_catching_up


def test_a_ddp_job_under_a_full_quota_trains_on_with_its_slow_pod_beside_a_competitor():
    job = DdpJob(4, 0).start(nodes=4)
    job.pod_limit = job.pod_count()
    job.competitors.append((job.now, 7200))
    job.machines["node2"].slowdown = 3
    trained_before = job.trained_seconds
    job.advance(7200)
    assert (job.trained_seconds - trained_before, len(job.competitors)) == (7200, 1)
    assert mentions(job.condition("StragglersPresent").message, "quota for one more worker", "ResourceQuota")


def test_a_queued_ddp_job_moves_one_slow_worker_at_a_time():
    job = DdpJob(6, 0).start(nodes=8)
    job.quota = True
    job.machines["node1"].slowdown = 2
    job.machines["node2"].slowdown = 2
    pod_counts = set()
    job.advance_until(lambda: pod_counts.add(len(job.worker_pods())), seconds=3600)
    assert ({job.node_of(1), job.node_of(2)}, pod_counts) == ({"node6", "node7"}, {6, 7})
    assert (len(job.events("WorkersRestarted")), job.events("StragglerStillSlow")) == (2, [])


@pytest.mark.parametrize(("limit", "restarts"), [(2, 0), (3, 2)])
def test_a_queued_ddp_job_does_not_spend_its_last_restart_on_moving_several_workers(limit, restarts):
    job = DdpJob(6, 0, program={"resumes": True}, backoffLimit=limit).start(nodes=8, rule="BreakEven")
    job.quota = True
    job.machines["node1"].slowdown = 2
    job.machines["node2"].slowdown = 2
    job.advance(3600)
    assert job.status.group.restarts == restarts


@pytest.mark.parametrize("is_ddp", [False, True])
def test_another_try_does_not_return_to_a_node_on_which_the_rank_was_slow(is_ddp):
    world = SupervisedWorld(nodes=4).up() if is_ddp else Cluster({"fast": 2, "n2": 1, "n3": 1})
    world.stragglers = {"mode": "Enforce"}
    record = RankRecord(rank=2, attempt=1, places=("n3", "n2"), useless_moves=1)
    history = structs.replace(world.status.stragglers, ranks=(record,))
    world.status = structs.replace(world.status, stragglers=history)
    scrape(world, "n2", lost_seconds=500)
    world.reconcile()
    world.boot()
    world.reconcile()
    assert mentions(message(world, "SurgeCancelled"), "n3", "already been slow")
    assert (len(world.status.workers), used_budget(world)) == (3, 0)


def test_no_slow_pod_goes_first_after_another_replacement_has_failed():
    world = Cluster({"fast": 3, "slow": 2, "new": 2}, 4, 1, pod_quota=6)
    world.is_loading = True
    (new,) = [pod for pod in world.run(60).worker_pods() if pod.node == "new"]
    world.exit(new.id, Exit.BROKEN, "NameError")
    assert (world.run(100).events("StragglerDeleted"), world.fewest_live) == ([], 5)


def test_without_a_spare_node_only_one_worker_tries_to_leave_and_keeps_its_budget():
    world = Cluster({"fast": 3, "slow": 3}, 5, 1, pod_quota=6).run(1600)
    assert (len(world.events("StragglerDeleted")), world.events("StragglerBudgetExhausted")) == (1, [])


def test_a_worker_that_recovers_while_it_waits_for_its_turn_is_not_deleted():
    world = Cluster({"fast": 3, "slow": 2, "new": 2}, 4, 1, pod_quota=5)
    world.is_pulling = True
    (waiting,) = [pod for pod in world.run(100).worker_pods() if pod.node == "slow"]
    world.replicas[waiting.id] = structs.replace(waiting, node="recovered")
    world.run(20).is_pulling = False
    assert len(world.run(1200).events("StragglerDeleted")) == 1


@pytest.mark.parametrize("interruption", ["crash", "suspension"])
def test_an_interrupted_replacement_is_not_one_that_did_not_help(interruption):
    world = run_ddp(SupervisedWorld().up(), 100)
    if interruption == "crash":
        world.crash(0)
    else:
        world.policy["suspend"] = True
    world.run_for(40)
    assert (used_budget(world), world.status.stragglers.break_even.follow_ups) == (0, ())


def run_with_slow_nodes(world, slowdowns, seconds):
    world.stragglers = {"mode": "Enforce"}
    facts = SlowWorker(seconds=1000, lost_seconds=300, is_confirmed=True)
    for _ in range(seconds // TICK_SECONDS):
        nodes = {m: world.replicas[m.id].node for m in world.status.members if m.id in world.replicas}
        workers = tuple(
            structs.replace(facts, rank=member.rank, attempt=member.attempt, slowdown=slowdowns[node])
            for member, node in nodes.items()
            if node in slowdowns
        )
        world.samples = Samples(at=world.now, epoch=1, blocks=int(world.now), slow_workers=workers)
        world.run_for(TICK_SECONDS, step=TICK_SECONDS)
    return world


@pytest.mark.parametrize(("slowdown", "node"), [(1.25, "n1"), (1.6, "n4")])
def test_a_ddp_job_with_room_for_one_of_two_restarts_only_for_a_clearly_slower_worker(slowdown, node):
    world = run_with_slow_nodes(SupervisedWorld(4, nodes=5).up(), {"n0": 1.2, "n1": slowdown}, 420)
    assert (world.node_of(0), world.node_of(1)) == ("n0", node)
    assert len(world.events("StragglerReplaced")) == len(world.events("WorkersRestarted")) == (node == "n4")


@pytest.mark.parametrize(
    ("node", "slowdown", "age", "moves"),
    [("spare", 1.25, 0, False), ("spare", 1.15, 0, True), ("spare", 3, 7200, True), ("fast", 3, 0, True)],
)
def test_a_worker_does_not_move_to_a_node_that_is_known_to_be_about_as_slow(node, slowdown, age, moves):
    world = Cluster({"fast": 2, "slow": 1})
    world.slots[node] = 3
    world.is_loading = True
    suspicion = NodeSuspicion(node=node, weight=1, at=world.now - age, slowdown=slowdown)
    history = structs.replace(world.status.stragglers, nodes=(suspicion,))
    world.status = structs.replace(world.status, stragglers=history)
    world.run(40).is_loading = False
    assert ("slow" not in world.run(40).placement()) == moves


def test_the_backoff_does_not_grow_while_a_quota_refuses_the_pod():
    world = Cluster({"fast": 2, "slow": 1, "new": 1}, pod_quota=3).run(800)
    assert ["again in 60 s" in event.message for event in world.events("SurgeCancelled")] == [True, True]
