"""Pods that cannot use their GPU are replaced, and a job fails only if it cannot get enough usable ones."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.runtime.exit_codes import GPU_ACCESS_DENIED, UNUSABLE_GPU, Exit

ERROR = f"{UNUSABLE_GPU}: the NVIDIA driver is too old; update the driver"
DENIED = f"{UNUSABLE_GPU}: {GPU_ACCESS_DENIED}; add [109] to securityContext.supplementalGroups"


def start(backups=1, **aggregation):
    world = World(2, backups, backoffLimit=1)
    world.pods = True
    world.aggregation |= aggregation
    world.reconcile()
    return world


def current(world, rank):
    return next(ReplicaId("worker", rank, m.attempt) for m in world.status.members if m.rank == rank)


def lack_gpu(world, *replicas, node="old", error=ERROR):
    """Let the pods exit before they join, and wait until their replacements are created."""
    for replica in replicas:
        world.exit(replica, Exit.NO_GPU, error)
        world.replicas[replica] = structs.replace(world.replicas[replica], node=node, pod="the-pod")
    for _ in range(2):
        world.reconcile()
        world.now += 10


def test_the_pod_is_named_and_replaced_and_its_node_is_remembered():
    world = start()
    lack_gpu(world, current(world, 0))
    (event,) = world.events("GpuUnusable")
    assert mentions(event.message, "worker 0 (attempt 1)", "the-pod", "node old", ERROR)
    assert ReplicaId("worker", 0, 2) in world.replicas
    assert (world.status.nodes_without_gpu, world.status.ranks[0].crashes) == (("old",), 0)
    world.settle()
    assert (world.status.phase, world.status.ranks[0].gpu_failures) == ("Running", 0)


def test_the_job_trains_while_only_a_backup_worker_finds_no_gpu():
    world = start()
    world.stuck["worker", 2] = ("", "")
    for _ in range(5):
        lack_gpu(world, current(world, 2))
        world.boot()
        world.train()
    assert world.status.phase == "Running"
    assert len(world.events("GpuUnusable")) == 1


def test_the_job_fails_once_too_many_ranks_have_used_up_their_retries():
    world = start()
    lack_gpu(world, current(world, 0), current(world, 1))
    lack_gpu(world, current(world, 0))
    assert world.status.active
    lack_gpu(world, current(world, 1))
    failed = world.condition("Failed")
    assert failed.reason == "GpuUnusable"
    assert mentions(failed.message, "needs 2", "2 of its 3", "GPU", "2 attempts")
    assert failed.message.endswith(f"on node old: {ERROR}")


def test_a_rank_whose_replacement_is_running_is_not_given_up():
    world = start()
    world.stuck["worker", 1] = ("", "")
    for _ in range(2):
        lack_gpu(world, current(world, 0))
    world.boot()
    for _ in range(2):
        lack_gpu(world, current(world, 1))
    assert world.status.active


def test_a_job_that_may_shrink_needs_only_its_minimum():
    world = start(backups=0, belowQuorum={"policy": "Shrink", "minimum": 1})
    for rank, phase in enumerate(("Pending", "Failed")):
        for _ in range(2):
            lack_gpu(world, current(world, rank))
        assert world.status.phase == phase


@pytest.mark.parametrize("reason", ["BelowQuorum", "PendingDeadlineExceeded"])
def test_a_deadline_that_passes_first_names_the_gpu_too(reason):
    world = start(backups=0)
    world.stuck["worker", 0] = ("Unschedulable", "Insufficient nvidia.com/gpu")
    world.boot()
    lack_gpu(world, current(world, 0))
    if reason == "BelowQuorum":
        world.finish("Failed", reason, "1 of 2 workers")
    world.now += 3600
    world.reconcile()
    assert world.condition("Failed").reason == reason
    assert world.condition("Failed").message.endswith(ERROR)


@pytest.mark.parametrize("kind", ["program", "ddp"])
def test_a_template_without_the_gpus_group_is_not_blamed_on_one_node_after_another(kind):
    world = World(2, 0, backoffLimit=3)
    world.pods = True
    if kind == "ddp":
        world.sections = {"program": {"script": "train.py", "ddp": True}, "training": {}}
    world.reconcile()
    for attempt in range(4):
        lack_gpu(world, current(world, 0), current(world, 1), node=f"node-{attempt}", error=DENIED)
        world.now += 300  # the backoff
        world.reconcile()
        assert (world.status.nodes_without_gpu, world.status.crash_nodes) == (("node-0",), ())
        assert not any(member.avoid for member in world.status.members)
        assert len(world.events("GpuUnusable")) == 1 or not world.status.active
    assert "supplementalGroups" in world.condition("Failed").message


def test_a_job_that_has_trained_avoids_each_node_that_denies_access_to_its_gpu():
    world = start()
    world.settle()
    world.train()
    world.reconcile()
    lack_gpu(world, current(world, 0), node="one", error=DENIED)
    lack_gpu(world, current(world, 1), node="two", error=DENIED)
    assert world.status.active
    assert world.status.nodes_without_gpu == ("one", "two")


def test_a_script_may_use_the_same_exit_code():
    world = start()
    world.exit(current(world, 0), Exit.NO_GPU, "the program exited with code 72")
    world.reconcile()
    assert (world.history(0).crashes, world.history(0).gpu_failures) == (1, 0)


@pytest.mark.parametrize(("gpus", "processes", "warned"), [(4, None, True), (4, 1, False), (1, None, False)])
def test_a_pod_with_several_gpus_and_one_process_is_named_once(gpus, processes, warned):
    world = start()
    container = {"name": "worker", "resources": {"limits": {"nvidia.com/gpu": gpus}}}
    world.sections["worker"] = {"processes": processes, "template": {"spec": {"containers": [container]}}}
    world.replicas = {i: structs.replace(r, pod=f"{i.role}-{i.rank}") for i, r in world.replicas.items()}
    world.settle()
    assert [e.message.startswith("pod worker-0 has 4 GPUs") for e in world.events("GpusIdle")] == [
        True
    ] * warned
    assert [remark.reason for remark in world.status.remarks] == ["GpusIdle"] * warned
    world.sections["worker"]["processes"] = "Auto"
    world.reconcile()
    assert world.status.remarks == ()


def place_workers(world, *nodes):
    for rank, node in enumerate(nodes):
        worker = current(world, rank)
        world.replicas[worker] = structs.replace(world.replicas[worker], node=node)
    world.reconcile()
    world.reconcile()
    return [remark.reason for remark in world.status.remarks]


def with_gpus(gpus, *, ddp=True):
    world = World(2, 1)
    world.pods = True
    container = {"name": "worker", "resources": {"limits": {"nvidia.com/gpu": gpus}}}
    world.sections = {"worker": {"template": {"spec": {"containers": [container]}}}}
    if ddp:
        world.sections |= {"program": {"script": "train.py", "ddp": True}, "training": {}}
    return world.up()


def test_gpu_workers_of_a_ddp_job_are_warned_once_while_they_share_a_node():
    world = with_gpus(1)
    assert place_workers(world, "small", "large", "large") == ["GpuWorkersShareNode"]
    assert place_workers(world, "small", "large", "") == ["GpuWorkersShareNode"]
    assert place_workers(world, "small", "large", "large") == ["GpuWorkersShareNode"]
    [event] = world.events("GpuWorkersShareNode")
    assert mentions(event.message, "2 workers", "node large", "NVLink", "spec.worker.processes")
    assert place_workers(world, "small", "large", "other") == []


@pytest.mark.parametrize(("gpus", "ddp", "node"), [(0, True, "a"), (1, False, "a"), (1, True, "")])
def test_cpu_workers_parameter_server_jobs_and_local_processes_may_share_a_machine(gpus, ddp, node):
    assert place_workers(with_gpus(gpus, ddp=ddp), node, node, node) == []


def test_only_the_latest_32_nodes_are_remembered():
    world = start()
    known = tuple(f"node-{number}" for number in range(32))
    world.status = structs.replace(world.status, nodes_without_gpu=known)
    lack_gpu(world, current(world, 0), node="latest")
    assert world.status.nodes_without_gpu == (*known[1:], "latest")
