"""A job gives up shards that it has only by default, rather than wait or fail because of them."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_aggregator import Aggregator
from simulations.simulated_failover import MirroredAggregator
from simulations.simulated_namespace import Job, Namespace
from simulations.simulated_node_pool import NO_ROOM, WithNodes

from backupsync import reasons
from backupsync.analysis.memory_needs import ContainerMemory, MemoryNeeds
from backupsync.planner.lifecycle.types.actions import EmitEvent, Start
from backupsync.planner.lifecycle.types.observed import Rejection
from backupsync.runtime.exit_codes import COUPLES_TENSORS, Exit
from backupsync.spec.defaults import with_defaults
from backupsync.spec.short_forms import with_shards

NEEDS = MemoryNeeds(aggregator_mebibytes=256, shard_mebibytes=2400, shards=3)


class WithDefaultShards(WithNodes):
    """One shard per worker, as the operator resolves an unset field."""

    needs = None
    limit = ""

    @property
    def job(self):
        job = with_defaults(super().job, {"aggregation.shards": "Auto"})
        return with_shards(job, job.spec.aggregation.total)

    def new_aggregator(self, epoch, desired):
        return (MirroredAggregator if desired.shards else Aggregator)(epoch, desired, self.saved)

    def observe(self):
        observed = super().observe()
        if observed.aggregator is None or not self.aggregator.members or not self.aggregator.shard_count:
            return observed
        answer = structs.replace(observed.aggregator, memory_needs=self.needs)
        return structs.replace(observed, aggregator=answer)

    def act(self, action):
        super().act(action)
        if isinstance(action, Start) and action.replica in self.replicas:
            mebibytes = self.status.default_shards.mebibytes if action.replica.role == "shard" else 0
            memory = ContainerMemory(f"{mebibytes or 256}Mi", self.limit)
            self.replicas[action.replica] = structs.replace(self.replicas[action.replica], memory=memory)


class QuotaJob(WithDefaultShards, Job):
    pass


def run(world, seconds):
    for _ in range(seconds // 2):
        world.now += 2
        world.reconcile()
        world.obey()
        world.boot()
        world.train(1)
    return world


def add(namespace, name, seconds=10**6):
    world = QuotaJob(namespace, name, seconds, 2, 1)
    namespace.worlds[world.key] = world
    return world


def warnings(world):
    return [
        action.reason for action in world.log if isinstance(action, EmitEvent) and action.kind == "Warning"
    ]


def assert_trains_without_shards(world, *cause):
    (event,) = world.events("ShardsGivenUp")
    assert mentions(event.message, *cause)
    assert (world.status.phase, world.aggregator.phase) == ("Running", "Training")
    assert not world.status.shards
    assert not world.running("shard")
    assert {member.attempt for member in world.status.members} != {1}, "old workers would expect shards"
    assert not any(rank.crashes_total or rank.losses_total for rank in world.status.ranks)


@pytest.mark.parametrize(("limit", "workers", "shards"), [(3, 2, 0), (4, 3, 0), (6, 3, 0), (7, 3, 3)])
def test_workers_get_the_quota_first(limit, workers, shards):
    namespace = Namespace(limit)
    world = add(namespace, "digits")
    namespace.run(25)
    assert world.status.begun
    assert (len(world.running("worker")), len(world.running("shard"))) == (workers, shards)
    assert len(world.events("ShardsGivenUp")) == (not shards)
    assert set(warnings(world)) == (set() if workers == 3 else {"Forbidden"})


def test_a_running_job_saves_and_gives_up_its_shards_for_a_job_that_waits():
    namespace = Namespace(8)
    first = add(namespace, "first")
    namespace.run(20)
    assert len(first.running("shard")) == 3
    trained = first.aggregator.iteration
    second = add(namespace, "second")
    namespace.run(60)
    assert_trains_without_shards(first, "job second")
    assert first.aggregator.iteration > trained
    assert warnings(first) == []
    assert len(second.running("worker")) == 3
    assert second.status.begun


def test_jobs_that_take_turns_do_not_wait_for_shards():
    namespace = Namespace(4)
    worlds = [add(namespace, name, seconds=30) for name in "abc"]
    namespace.run(200)
    assert [world.status.phase for world in worlds] == ["Succeeded"] * 3


def test_a_job_that_waits_for_gpus_leaves_the_shards_of_another_alone():
    namespace = Namespace(8)
    first = add(namespace, "first")
    namespace.run(20)
    second = add(namespace, "second")
    act = second.act

    def refuse_for_gpus(action):
        act(action)
        second.rejections = tuple(
            structs.replace(rejection, message=rejection.message.replace("pods=", "requests.nvidia.com/gpu="))
            for rejection in second.rejections
        )

    second.act = refuse_for_gpus
    namespace.run(60)
    assert second.status.quota_wait.failed_tries
    assert len(first.running("shard")) == 3


def test_a_worker_that_scaling_adds_gets_the_shards_quota_once_its_refusal_has_lasted():
    namespace = Namespace(7)
    world = add(namespace, "digits")
    namespace.run(20)
    world.aggregation["backupWorkers"] = 2
    namespace.run(80)
    assert len(world.running("shard")) == 3
    namespace.run(20)
    assert_trains_without_shards(world, "worker 3", "quota")
    assert len(world.running("worker")) == 4


@pytest.mark.parametrize(("pending", "seconds"), [(NO_ROOM, 30), (("Pulling", "an image"), 120)])
def test_pending_shards_are_given_up_without_a_warning_or_a_stopped_worker(pending, seconds):
    world = WithDefaultShards()
    world.stuck["shard", 1] = pending
    assert not run(world, seconds).events("ShardsGivenUp")
    assert_trains_without_shards(run(world, 20), "shard 1", pending[0])
    assert warnings(world) == []


def test_shards_do_not_use_up_the_pending_deadline():
    world = WithDefaultShards(pendingDeadlineSeconds=10)
    world.stuck["shard", 1] = NO_ROOM
    assert_trains_without_shards(run(world, 30), "shard 1")


def test_shards_that_an_admission_policy_refuses_are_given_up_at_once():
    world = WithDefaultShards()
    world.reconcile(lose=range(100))
    message = "admission webhook denied the request"
    world.rejections = (Rejection(replica=world.shard(0), reason=reasons.FORBIDDEN, message=message),)
    assert_trains_without_shards(run(world, 8), message)
    assert warnings(world) == []


def test_the_shards_wait_as_long_as_the_workers_do():
    world = WithDefaultShards()
    world.stuck = {("worker", rank): NO_ROOM for rank in range(3)}
    run(world, 700)
    world.stuck = {}
    assert len(run(world, 10).running("shard")) == 3


def test_workers_that_training_needs_get_the_shards_room_in_the_end():
    world = run(WithDefaultShards(), 10)
    world.stuck = {("worker", 0): NO_ROOM, ("worker", 1): NO_ROOM}
    world.vanish(world.worker(0))
    world.vanish(world.worker(1))
    assert len(run(world, 590).running("shard")) == 3
    assert not run(world, 40).running("shard")


def test_a_resume_tries_the_shards_again():
    world = WithDefaultShards()
    world.stuck["shard", 1] = NO_ROOM
    run(world, 50)
    world.stuck = {}
    for suspend in (True, False):
        world.policy["suspend"] = suspend
        run(world, 20)
    assert len(world.running("shard")) == 3


def test_shards_request_the_memory_that_the_model_needs():
    world = WithDefaultShards()
    world.needs = NEEDS
    run(world, 30)
    assert [pod.memory.request for _, pod in world.running("shard")] == ["2400Mi"] * 3
    assert [member.attempt for member in world.status.members] == [1, 1, 1]
    assert (world.aggregator.epoch, world.aggregator.phase) == (2, "Training")
    assert len(world.events("ShardsResized")) == 1
    assert warnings(world) == []


def test_shards_whose_limit_is_too_low_are_given_up_before_they_are_killed():
    world = WithDefaultShards()
    world.needs = NEEDS
    world.limit = "2Gi"
    assert_trains_without_shards(run(world, 30), "2400Mi", "2Gi")
    assert warnings(world) == []


@pytest.mark.parametrize(("code", "backoff_limit"), [(137, 6), (78, 6), (1, 0)])
def test_a_shard_that_runs_out_of_memory_or_would_fail_the_job_costs_no_iteration(code, backoff_limit):
    world = run(WithDefaultShards(backoffLimit=backoff_limit), 10)
    world.exit(world.shard(0), code, "Killed")
    world.reconcile()
    assert world.aggregator.desired.hand_over
    assert len(world.running("shard")) == 2, "they hold the state until it is saved"
    assert_trains_without_shards(run(world, 20), "shard 0")
    assert not world.events("AggregatorReplaced")


def test_a_shard_that_crashes_once_is_replaced():
    world = run(WithDefaultShards(), 10)
    world.exit(world.shard(0), 1)
    assert len(run(world, 60).running("shard")) == 3
    assert world.aggregator.epoch == 1


def lose_all_shards(world):
    for id_, _ in world.running("shard"):
        world.vanish(id_)


def test_lost_shards_that_cannot_return_are_given_up():
    world = run(WithDefaultShards(), 10)
    lose_all_shards(world)
    world.stuck["shard", 0] = NO_ROOM
    assert_trains_without_shards(run(world, 60), "shard 0")


def test_shards_are_given_up_if_losing_them_keeps_the_job_from_getting_further():
    world = run(WithDefaultShards(), 200)
    lose_all_shards(world)
    world.saved = 0
    assert len(run(world, 30).running("shard")) == 3
    lose_all_shards(world)
    assert_trains_without_shards(run(world, 60), "lost again")


def refuse_shards(world):
    """Let the aggregator exit as it does once the first worker has described such an optimizer."""
    for _ in range(10):
        world.now += 2
        world.reconcile()
        world.obey()
        world.boot()
    assert len(world.running("shard")) == 3
    assert not world.status.begun
    world.exit(world.epoch, Exit.BAD_INPUT, f"Lamb cannot be divided, because {COUPLES_TENSORS}")


def test_an_optimizer_that_couples_its_tensors_gets_a_single_process():
    world = WithDefaultShards(backoffLimit=0)
    refuse_shards(world)
    assert_trains_without_shards(run(world, 30), COUPLES_TENSORS)
    assert warnings(world) == []


def test_shards_that_the_manifest_asks_for_fail_a_job_with_such_an_optimizer():
    class WithExplicitShards(WithDefaultShards):
        @property
        def job(self):
            return with_shards(super(WithDefaultShards, self).job, 3)

    world = WithExplicitShards()
    refuse_shards(world)
    world.reconcile()
    assert world.status.phase == "Failed"
    assert not world.events("ShardsGivenUp")
