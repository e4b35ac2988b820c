"""Under the policy Redistribute, a job trains on the machines that it has, and asks for the rest."""

from collections import Counter

import pytest
from message_facts import mentions
from simulations import simulated_namespace
from simulations.simulated_cluster import ProgramJob
from simulations.simulated_node_pool import NO_ROOM, PooledWorld, WithNodes

from backupsync import reasons
from backupsync.analysis.mirrors import choose_mirrors
from backupsync.planner.kube.job_status import job_time
from backupsync.runtime.exit_codes import UNUSABLE_GPU, Exit
from backupsync.spec.defaults import with_defaults

DEADLINE = 600
HOUR = 3600


class SpreadWorld(PooledWorld):
    """Its aggregator keeps each mirror on another node, as the real one does."""

    def new_aggregator(self, epoch, desired):
        aggregator = super().new_aggregator(epoch, desired)
        aggregator.mirror_of = self._mirror_of
        return aggregator

    def _mirror_of(self, part):
        pods = (self.replicas.get(shard.id) for shard in self.status.shards if not shard.candidate)
        return choose_mirrors(tuple("" if pod is None else pod.node for pod in pods))[part]


def make_job(workers=4, minimum=1, **run_policy) -> SpreadWorld:
    """Return a job with a mirrored shard for each worker, and no backup worker."""
    world = SpreadWorld(workers, 0, **run_policy)
    world.aggregation |= {"shards": workers, "belowQuorum": {"policy": "Redistribute", "minimum": minimum}}
    return world


def run(world, seconds=100.0, plans=20) -> None:
    for _ in range(plans):
        world.now += seconds / plans
        world.reconcile()
        world.obey()
        world.boot()
        world.train(1)


def lose_workers(world, *ranks) -> None:
    """Lose these workers, and leave no room for their successors."""
    for rank in ranks:
        world.stuck["worker", rank] = NO_ROOM
        if world.status.members:
            world.vanish(world.worker(rank))


def lose_machines(world, *ranks) -> None:
    nodes = {world.replicas[world.worker(rank)].node for rank in ranks}
    lose_workers(world, *ranks)
    for id_, pod in world.running("shard"):
        if pod.node in nodes:
            world.vanish(id_)


def shards_per_node(world) -> list[int]:
    return sorted(Counter(pod.node for _, pod in world.running("shard")).values())


def ready(world) -> tuple[str, str]:
    return world.condition("Ready").status, world.condition("Ready").reason


def pending_ranks(world) -> list[int]:
    return [id_.rank for id_ in world.alive() if world.replicas[id_].phase == "Pending"]


# ---- while it trains


def test_no_deadline_fails_a_job_that_trains_and_the_missing_pods_stay_pending():
    world = make_job().up()
    lose_workers(world, 1, 2, 3)
    run(world, 24 * HOUR)
    assert ready(world) == ("True", "Redistributed")
    assert mentions(
        world.condition("Ready").message, world.aggregator.status().message, "Insufficient memory"
    )
    assert pending_ranks(world) == [1, 2, 3]
    assert {world.worker(rank).attempt for rank in (1, 2, 3)} == {2}, "they keep their place in the queue"
    assert job_time(world.status).restart_seconds == 0

    world.stuck.clear()
    run(world)
    assert ready(world) == ("True", "Training")


def test_an_evaluation_changes_nothing_in_the_condition_but_a_failed_checkpoint_does():
    world = make_job().up()
    lose_workers(world, 3)
    run(world)
    before = world.condition("Ready")
    world.aggregator.reason = reasons.PAUSED_FOR_EVALUATION
    world.reconcile()
    assert world.condition("Ready") == before
    world.aggregator.reason = reasons.CHECKPOINT_FAILED
    world.reconcile()
    assert ready(world) == ("True", "CheckpointFailed")
    assert mentions(world.condition("Ready").message, "3 live workers")


def test_the_final_evaluation_is_not_called_redistributed():
    world = make_job().up()
    lose_workers(world, 3)
    run(world)
    world.aggregator.phase = "Evaluating"
    world.aggregator.reason = reasons.NONE
    world.reconcile()
    assert ready(world) == ("True", "Evaluating")


def test_below_the_minimum_the_pending_deadline_runs():
    world = make_job(minimum=3).up()
    lose_workers(world, 2, 3)
    run(world, HOUR)
    assert ready(world) == ("False", "Unschedulable")
    assert mentions(world.condition("Ready").message, "needs 3")
    assert world.status.desired.waiting
    run(world, DEADLINE)
    assert world.condition("Failed").reason == "PendingDeadlineExceeded"


def test_a_job_that_waits_for_the_worker_of_a_data_shard_says_so_and_has_the_pending_deadline():
    world = PooledWorld(2, 1).up()
    lose_workers(world, 2)
    world.aggregator.reason = reasons.BELOW_QUORUM
    world.aggregator.message = "the job waits for worker 2, since data shard 2 is unfinished"
    run(world, HOUR / 2)
    assert ready(world) == ("False", "Unschedulable")
    assert mentions(world.condition("Ready").message, "data shard 2", "Insufficient memory")
    assert world.status.desired.waiting


def test_workers_that_cannot_redistribute_are_planned_as_under_wait():
    worlds = [make_job(), make_job()]
    worlds[0].can_redistribute = False
    del worlds[1].aggregation["belowQuorum"]
    for world in worlds:
        lose_workers(world.up(), 2, 3)
        run(world, HOUR + DEADLINE / 2, plans=100)
    assert worlds[0].condition("Failed").reason == "PendingDeadlineExceeded"
    assert worlds[0].log == worlds[1].log


def test_workers_that_cannot_load_the_program_fail_no_job_that_trains():
    world = make_job(backoffLimit=1).up()
    world.vanish(world.worker(3))
    for _ in range(4):
        world.now += 400
        world.reconcile()
        world.reconcile()
        world.exit(world.worker(3), Exit.BROKEN, "ImportError")
        world.reconcile()
    assert ready(world) == ("True", "Redistributed")
    assert len(world.events("WorkerCannotStart")) == 4


def test_a_worker_that_keeps_crashing_fails_the_job_although_the_others_train():
    world = make_job(backoffLimit=2).up()
    for _ in range(3):
        assert world.status.phase == "Running"
        world.exit(world.worker(3), 1, "ValueError")
        run(world)
    assert world.status.phase == "Failed"
    assert world.events("BackoffLimitExceeded")


def test_a_rank_without_a_usable_gpu_fails_no_job_even_while_a_new_aggregator_waits():
    world = make_job(backoffLimit=0).up()
    world.vanish(world.epoch)
    run(world, seconds=2, plans=2)
    assert world.aggregator.epoch == 2
    world.aggregator.phase = "Joining"
    world.aggregator.fewest_workers = 0
    world.exit(world.worker(3), Exit.NO_GPU, UNUSABLE_GPU)
    world.reconcile()
    assert (world.status.phase, len(world.events("GpuUnusable"))) == ("Running", 1)


def test_a_slow_workers_replacement_leaves_a_free_node_to_a_missing_worker():
    world = ProgramJob(4, 0)
    world.aggregation["belowQuorum"] = {"policy": "Redistribute"}
    world.start(4)
    world.machines[world.node_of(0)].slowdown = 2.0
    assert world.advance_until(lambda: any(member.candidate for member in world.status.members))
    node = world.node_of(3)
    world.fail_node(node)
    world.advance_until(lambda: world.worker(3).attempt > 1)
    world.advance(10)
    world.repair_node(node)
    world.advance(60)
    assert world.node_of(3) == node


# ---- the first start


@pytest.mark.parametrize("pending_deadline", [60, HOUR])
def test_the_first_start_waits_for_all_workers_and_then_begins_with_fewer(pending_deadline):
    world = make_job(pendingDeadlineSeconds=pending_deadline)
    lose_workers(world, 2, 3)
    run(world.up(), DEADLINE - 1, plans=60)
    assert (world.status.phase, shards_per_node(world)) == ("Pending", [])
    assert mentions(world.condition("Ready").message, "once 4 workers", "belowQuorum.deadlineSeconds")
    assert world.reconcile().requeue_after == pytest.approx(1)
    assert world.status.desired.waiting, "or the aggregator would fail the job, as no worker can join yet"

    run(world, seconds=10, plans=5)
    assert (ready(world), shards_per_node(world)) == (("True", "Redistributed"), [2, 2])
    assert pending_ranks(world) == [2, 3]


def test_nodes_that_come_one_by_one_before_the_deadline_get_one_shard_each():
    world = make_job()
    lose_workers(world, 1, 2, 3)
    world.up()
    for rank in (1, 2, 3):
        run(world, DEADLINE / 4)
        del world.stuck["worker", rank]
    run(world)
    assert shards_per_node(world) == [1, 1, 1, 1]
    assert not world.events("ShardMoving")


def test_a_job_with_too_few_nodes_for_its_minimum_fails_at_the_pending_deadline():
    world = make_job(minimum=3, pendingDeadlineSeconds=60)
    lose_workers(world, 2, 3)
    run(world.up(), 61)
    assert world.condition("Failed").reason == "PendingDeadlineExceeded"


def test_workers_give_way_to_a_shard_only_after_the_deadline():
    world = make_job(minimum=2)
    world.stuck["shard", 3] = NO_ROOM
    run(world.up(), DEADLINE - 1)
    assert not world.events("WorkerGaveWay")
    run(world)
    assert len(world.running("worker")) == 2
    world.stuck.clear()
    run(world)
    assert ready(world) == ("True", "Training")


class JobWithNodes(WithNodes, simulated_namespace.Job):
    """A job under a quota whose shards wait for its workers."""


@pytest.mark.parametrize(("kind", "workers"), [("plain", 4), ("shards", 2)])
@pytest.mark.parametrize("job_class", [simulated_namespace.Job, JobWithNodes])
def test_a_job_takes_turns_under_a_quota_until_the_deadline(monkeypatch, job_class, kind, workers):
    monkeypatch.setattr(simulated_namespace, "Job", job_class)
    namespace = simulated_namespace.Namespace(limit=5)
    job = namespace.add("job", 6, kind=kind, seconds=HOUR, pendingDeadlineSeconds=50)
    job.aggregation["belowQuorum"] = {"policy": "Redistribute", "deadlineSeconds": 100}
    namespace.run(99)
    assert (job.status.phase, job.alive()) == ("Pending", [])
    namespace.run(45)
    assert (ready(job), len(job.running("worker"))) == (("True", "Redistributed"), workers)


# ---- coming back


def suspend_and_resume(world) -> None:
    for suspend in (True, False):
        world.policy["suspend"] = suspend
        run(world)


@pytest.mark.parametrize("fault", ["both copies", "aggregator", "suspension"])
def test_a_job_comes_back_on_the_machines_that_it_has(fault):
    world = make_job(workers=8, pendingDeadlineSeconds=15).up()
    for rank in range(3, 8):
        lose_machines(world, rank)
        run(world)
    assert (world.epoch.attempt, shards_per_node(world)) == (1, [2, 3, 3])
    iteration = world.aggregator.iteration

    if fault == "both copies":
        lose_machines(world, 1, 2)
    elif fault == "aggregator":
        world.vanish(world.epoch)
    else:
        suspend_and_resume(world)
    run(world)

    assert (world.epoch.attempt, ready(world)) == (2, ("True", "Redistributed"))
    assert world.aggregator.iteration > iteration
    assert not world.events("WorkerGaveWay")


class JobWithDefaultPolicy(simulated_namespace.Job):
    @property
    def job(self):
        return with_defaults(super().job, {"aggregation.belowQuorum.policy": "Redistribute"})


def test_with_the_default_policy_a_job_keeps_waiting_for_its_turn_under_a_quota(monkeypatch):
    monkeypatch.setattr(simulated_namespace, "Job", JobWithDefaultPolicy)
    namespace = simulated_namespace.Namespace(limit=5)
    job = namespace.add("job", 6, seconds=HOUR)
    job.aggregation["belowQuorum"] = {"deadlineSeconds": 20}
    assert job.job.spec.aggregation.redistributes
    namespace.run(99)
    assert (job.status.phase, job.alive()) == ("Pending", [])


def test_workers_give_their_quota_to_a_new_aggregator():
    namespace = simulated_namespace.Namespace(limit=5)
    job = namespace.add("job", 4, seconds=HOUR)
    job.aggregation["belowQuorum"] = {"policy": "Redistribute"}
    namespace.run(5)
    namespace.limit = 3
    job.vanish(job.epoch)
    namespace.run(90)
    assert (ready(job), len(job.running("worker"))) == (("True", "Redistributed"), 2)


def test_shards_spread_over_each_node_that_returns():
    world = make_job(workers=8).up()
    for rank in range(2, 8):
        lose_machines(world, rank)
        run(world)
    assert shards_per_node(world) == [4, 4]
    for ranks, expected in (((2,), [2, 3, 3]), ((3,), [2] * 4), ((4, 5, 6, 7), [1] * 8)):
        for rank in ranks:
            del world.stuck["worker", rank]
        run(world, plans=60)
        assert shards_per_node(world) == expected
        nodes = tuple(pod.node for _, pod in world.running("shard"))
        assert all(nodes[mirror] != nodes[index] for index, mirror in enumerate(choose_mirrors(nodes)))
    assert world.epoch.attempt == 1


def test_a_shard_returns_to_a_node_that_was_down():
    world = ProgramJob(3, 0)
    world.aggregation["belowQuorum"] = {"policy": "Redistribute"}
    world.start(3)
    node = next(node for node in world.machines if world.epoch not in world.pods_on(node))
    world.fail_node(node)
    world.advance(2 * HOUR)
    assert (ready(world), shards_per_node(world)) == (("True", "Redistributed"), [1, 2])
    world.repair_node(node)
    world.advance(300)
    assert (ready(world), shards_per_node(world)) == (("True", "Training"), [1, 1, 1])
