"""Where the real scheduler puts shards on a cloud's node pools. The nodes have no kubelets."""

from collections import Counter
from collections.abc import Iterator

import pytest

from backupsync.planner.lifecycle.types.observed import Role
from support.api import Api, Object, name_of, path_of
from support.job import Job, rank_of
from support.manifest import pod_template, worker_template
from support.namespace import Namespace, name_for
from support.node_pools import GPU, add_nodes, control_plane_with_operator, remove_terminating_pods
from support.waiting import wait

pytestmark = [pytest.mark.exclusive, pytest.mark.needs_own_cluster]
with_and_without_selector = pytest.mark.parametrize("selector", [{}, {"pool": "gpu"}], ids=["any", "pool"])
CPU_NODES = ("cpu0", "cpu1")
GPU_NODES = ("gpu0", "gpu1", "gpu2")
WHOLE_NODE = {"cpu": "7950m"}
"""A request that leaves no room for a shard on a GPU node."""


@pytest.fixture(scope="module")
def pool_api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Api]:
    with control_plane_with_operator(tmp_path_factory.mktemp("pools")) as api:
        yield api


@pytest.fixture
def team(pool_api: Api, request: pytest.FixtureRequest) -> Iterator[Namespace]:
    """A namespace on a cluster that has only two small CPU nodes."""
    add_nodes(pool_api, *CPU_NODES)
    namespace = Namespace(pool_api, name_for(request.node.name), None).make()
    yield namespace
    namespace.clean()

    def is_empty() -> bool:
        pods = pool_api.list("pod", namespace.name)
        for pod in pods:
            pool_api.delete("pod", namespace.name, name_of(pod), grace=0)
        return not pods

    wait(is_empty)
    for node in pool_api.list("node"):
        pool_api.delete("node", None, name_of(node))


def add_gpu_nodes(team: Namespace, *nodes: str, gpus: int = 1) -> None:
    add_nodes(team.api, *nodes, gpus=gpus, cpus=8, memory="23Gi")


def start(
    team: Namespace,
    total: int = 3,
    selector: Object | None = None,
    requests: Object | None = None,
    shard: Object | None = None,
    shards: int | str = "Auto",
) -> Job:
    """Start a job with shards and one GPU per worker. One of the workers is a backup."""
    pod = {"nodeSelector": selector or {}, "tolerations": [{"key": GPU, "operator": "Exists"}]}
    container = {"resources": {"limits": {GPU: 1}, "requests": requests}}
    return team.start(
        "job",
        aggregation={"workers": total - 1, "backupWorkers": 1, "shards": shards},
        worker={"template": worker_template(pod, container)},
        shard={"template": shard} if shard else None,
    )


def requesting(memory: str) -> Object:
    return pod_template("shard", container={"resources": {"requests": {"cpu": "100m", "memory": memory}}})


def nodes_of(job: Job, role: Role, count: int) -> list[str]:
    """Wait until exactly `count` pods of a role have nodes, and return those in the order of the ranks."""

    def scheduled() -> list[str]:
        remove_terminating_pods(job.api, job.namespace)
        pods = sorted(job.pods(role), key=rank_of)
        nodes = [pod["spec"]["nodeName"] for pod in pods if "nodeName" in pod["spec"]]
        return nodes if len(nodes) == count else []

    return job.wait(scheduled)


@with_and_without_selector
@pytest.mark.parametrize(
    ("nodes", "gpus", "total"), [(3, 1, 3), (4, 1, 3), (1, 4, 3), (2, 4, 8), (2, 8, 16), (10, 1, 10)]
)
def test_each_worker_has_a_shard_on_its_node(
    team: Namespace, nodes: int, gpus: int, total: int, selector: Object
) -> None:
    add_gpu_nodes(team, *(f"gpu{number}" for number in range(nodes)), gpus=gpus)
    job = start(team, total, selector, {"memory": f"{20 * 1024 // gpus}Mi"})
    assert Counter(nodes_of(job, "shard", total)) == Counter(nodes_of(job, "worker", total))


@with_and_without_selector
def test_shards_wait_for_a_pool_that_scales_from_zero_but_not_for_the_backup_worker(
    team: Namespace, selector: Object
) -> None:
    job = start(team, selector=selector)
    job.wait(lambda: job.condition("Ready")["reason"] == "Unschedulable")
    assert "once 2 workers have nodes" in job.condition("Ready")["message"]
    add_gpu_nodes(team, "gpu0")
    job.wait(lambda: "2 replicas are pending" in job.condition("Ready")["message"])
    assert not job.pods("shard")

    add_gpu_nodes(team, "gpu1")

    assert set(nodes_of(job, "shard", 3)) == {"gpu0", "gpu1"}


@with_and_without_selector
@pytest.mark.parametrize(
    ("requests", "memory"), [(WHOLE_NODE, "256Mi"), ({"memory": "20Gi"}, "4Gi")], ids=["cpu", "memory"]
)
def test_shards_leave_the_pool_to_workers_that_fill_their_nodes(
    team: Namespace, requests: Object, memory: str, selector: Object
) -> None:
    add_nodes(team.api, "cpu2", cpus=32, memory="128Gi")
    add_gpu_nodes(team, *GPU_NODES, "spare")
    job = start(team, 3, selector, requests, requesting(memory))
    shards = set(nodes_of(job, "shard", 3))
    assert shards <= {*CPU_NODES, "cpu2"}
    assert len(shards) > 1, "mirrors need a second node"
    assert len(set(nodes_of(job, "worker", 3))) == 3


@with_and_without_selector
def test_shards_avoid_a_new_node_whose_gpu_is_not_registered_yet(team: Namespace, selector: Object) -> None:
    def register(gpus: int) -> None:
        team.api.patch("node", None, "gpu2", {"status": {"allocatable": {GPU: str(gpus)}}}, "status")

    add_gpu_nodes(team, *GPU_NODES)
    register(0)
    job = start(team, 3, selector, WHOLE_NODE)
    assert set(nodes_of(job, "shard", 3)) == set(CPU_NODES)
    register(1)
    assert set(nodes_of(job, "worker", 3)) == set(GPU_NODES)


def test_a_shard_that_fits_nowhere_else_takes_the_backup_workers_node(team: Namespace) -> None:
    add_gpu_nodes(team, *GPU_NODES)
    job = start(team, requests={"memory": "20Gi"}, shard=requesting("4Gi"))
    assert {*nodes_of(job, "shard", 3), *nodes_of(job, "worker", 2)} == {*CPU_NODES, *GPU_NODES}
    job.wait(lambda: job.has_event("WorkerGaveWay"))


def test_the_worker_that_gives_way_is_one_whose_room_the_shard_can_use(team: Namespace) -> None:
    job = start(team, requests={"memory": "10Gi"}, shard=requesting("12Gi"), shards=2)
    job.wait(lambda: len(job.pods("worker")) == 3)
    for pod in job.pods("worker"):  # the scheduler would pair any two ranks
        node = "gpu1" if rank_of(pod) == 2 else "gpu0"
        binding = {"metadata": {"name": name_of(pod)}, "target": {"name": node}}
        team.api.raw("POST", path_of("pod", team.name, name_of(pod), "binding"), binding)
    add_gpu_nodes(team, "gpu0", "gpu1", gpus=2)
    assert set(nodes_of(job, "shard", 2)) == set(nodes_of(job, "worker", 2)) == {"gpu0", "gpu1"}


@pytest.mark.parametrize("quota", [{"pods": "6"}, {f"requests.{GPU}": "2"}], ids=["pods", "gpus"])
def test_a_quota_without_room_for_the_backup_worker_admits_all_shards(team: Namespace, quota: Object) -> None:
    add_gpu_nodes(team, *GPU_NODES)
    team.set_quota(quota)
    job = start(team)
    assert set(nodes_of(job, "shard", 3)) >= set(nodes_of(job, "worker", 2))
    assert [name_of(pod) for pod in job.pods("aggregator")] == ["job-aggregator-1"], "it kept its pods"


def test_shards_with_a_node_selector_do_not_wait_and_tolerate_the_workers_taint(team: Namespace) -> None:
    job = start(team, shard={"spec": {"nodeSelector": {"pool": "gpu"}}})
    job.wait(lambda: len(job.pods("shard")) == 3)
    add_gpu_nodes(team, *GPU_NODES)
    assert set(nodes_of(job, "shard", 3)) <= set(GPU_NODES)


def test_a_mistake_in_the_shards_template_is_reported_before_any_pod_exists(team: Namespace) -> None:
    job = start(team, shard=requesting("-1Gi"))
    job.wait(lambda: job.condition("Accepted")["reason"] == "TemplateRefused")
    assert not job.pods()
