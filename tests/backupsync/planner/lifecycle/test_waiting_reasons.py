"""A job that waits for a new pod says why it needs one, what is missing, and until when it backs off."""

from datetime import UTC, datetime

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle import plan
from backupsync.planner.lifecycle.state.descriptions import summarize_cause, truncate_middle

from .test_job_time import start_replicas, training

NO_GPU = "0/2 nodes are available: 2 Insufficient example.com/gpu"


def ready(world):
    return next(condition for condition in world.status.conditions if condition.type == "Ready")


def run_out_of_memory(world):
    world.exit(world.worker(1), 137)
    for _ in range(2):
        world.reconcile()
        world.obey()


@pytest.mark.parametrize("kind", ["program", "ddp"])
def test_a_pod_without_a_node_has_the_missing_resource_and_the_cause(kind):
    world = training(kind)
    run_out_of_memory(world)
    world.reconcile()
    world.obey()
    message = f"{NO_GPU}. no new claims to deallocate, preemption: 0/2 nodes are available: 2 No victims."
    pod = world.replicas[world.worker(1)]
    world.replicas[pod.id] = structs.replace(pod, phase="Pending", reason="Unschedulable", message=message)
    world.reconcile()
    assert ready(world).reason == "Unschedulable"
    assert mentions(ready(world).message, NO_GPU, "out of memory")
    assert "preemption" not in ready(world).message


@pytest.mark.parametrize("kind", ["program", "ddp"])
def test_a_backoff_has_its_end(kind):
    world = training(kind)
    run_out_of_memory(world)
    world.reconcile()
    world.obey()
    run_out_of_memory(world)
    until = max(world.status.group.retry_at, world.status.ranks[1].retry_at if kind == "program" else 0)
    assert until > world.now
    assert f"backs off until {datetime.fromtimestamp(until, UTC):%H:%M:%S} UTC" in ready(world).message


def test_the_cause_is_kept_if_the_aggregator_notices_the_loss_after_the_planner():
    world = training()
    unaware = world.observe().aggregator
    world.exit(world.worker(1), 137)
    observed = structs.replace(world.observe(), aggregator=unaware)
    assert "out of memory" in plan(world.job, observed, world.status, world.now).status.last_failure


def test_the_cause_is_forgotten_once_the_job_trains_again():
    world = training()
    run_out_of_memory(world)
    assert "out of memory" in world.status.last_failure
    start_replicas(world, 10)
    assert not world.status.last_failure
    assert "cause" not in ready(world).message


@pytest.mark.parametrize("longest", range(60, 90))
def test_a_long_message_is_not_cut_inside_a_word(longest):
    words = [f"word{number}" for number in range(100)]
    shortened = truncate_middle(" ".join(words), longest)
    assert len(shortened) <= longest
    assert set(shortened.split()) <= {*words, "…"}
    assert shortened.endswith("word99")


def test_a_long_cause_keeps_its_beginning_and_a_traceback_its_error():
    fact = "worker 0 (attempt 1) on node node1 crashed: exit code 137, which usually means out of memory"
    assert summarize_cause(f"{fact}; {'more words ' * 50}").startswith(fact)
    assert summarize_cause(f"{'more words ' * 50}\n  File train.py\nKeyError: 7").endswith("KeyError: 7")
