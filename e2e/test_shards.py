"""Jobs with shards: the example, a lost shard or node, a drained node, and a change of their number."""

from pathlib import Path

import pytest

from backupsync.checkpoints.layout import shard_state_file
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.trace import Iteration, Resumed
from support.api import Object, name_of
from support.fault_injection import FaultInjector
from support.job import Job, alive, attempt_of, rank_of, uids
from support.manifest import LONG, endless, job_manifest, on_node, pod_template, spread, worker_template
from support.namespace import Namespace
from support.trace_invariants import check_rounds
from support.traces import read_traces
from support.waiting import wait
from support.warning_events import LOST_NODE, LOST_SHARD

EXAMPLE = Path(__file__).parents[1] / "examples" / "digits_sharded.yaml"


def sharded_job(ns: Namespace, name: str, mirrors: bool = False, **sections: Object) -> Job:
    """Start a job with two shards, and wait until it trains."""
    wire = {"heartbeatSeconds": 0.5, "timeoutSeconds": 15}
    aggregation = {"shards": 2, "mirrorShards": mirrors, "wire": wire}
    job = ns.start_durable(name, **endless(), aggregation=aggregation, **sections)
    job.wait_for_iteration(12)
    return job


def job_on_both_nodes(
    ns: Namespace, faults: FaultInjector, name: str, every: int, mirrors: bool = False
) -> tuple[Job, Object]:
    """Start a job whose aggregator is on the safe node; return it and a shard on another node."""
    job = sharded_job(
        ns,
        name,
        mirrors,
        checkpoint={"everyIterations": every},
        worker={"template": worker_template(spread(name))},
        aggregator={"template": pod_template("aggregator", on_node(faults.safe_node))},
        runPolicy={"suspendGraceSeconds": 180, "nodeLostGraceSeconds": 3},
    )
    nodes = {pod["spec"]["nodeName"]: pod for pod in job.pods("shard")}
    assert len(nodes) == 2, "shards run beside the workers"
    nodes.pop(faults.safe_node, None)
    return job, next(iter(nodes.values()))


def live_shards(job: Job) -> set[tuple[int, int]]:
    """Return the (index, attempt) of the shards that `status.shards` shows as live."""
    shards = job.status.get("shards", [])
    return {(shard["index"], shard["attempt"]) for shard in shards if shard.get("state") == "Live"}


def resumed_at(job: Job, epoch: int) -> int:
    """Wait until an aggregator's trace has updates, and return the iteration from which it resumed."""
    job.wait(lambda: check_rounds(read_traces(job)[epoch]) > 0)
    (resumed,) = (line for line in read_traces(job)[epoch] if isinstance(line, Resumed))
    return resumed.iteration


def test_the_example_succeeds(ns: Namespace) -> None:
    ns.api.kubectl("--namespace", ns.name, "apply", "-f", str(EXAMPLE))
    job = ns.job("digits-sharded")

    job.wait_until_succeeded()

    assert job.status["progress"]["iteration"] == 300
    assert job.status["progress"]["evaluation"]["accuracy"] > 0.9
    assert [(shard["index"], shard["attempt"]) for shard in job.status["shards"]] == [(0, 1), (1, 1)]
    assert all(shard["parameterBytes"] > 0 for shard in job.status["shards"])
    job.wait(lambda: all(pod["status"]["phase"] != "Running" for pod in job.pods()))


def one_per_node(job: str, role: str, nodes: list[str]) -> Object:
    """Return pod fields that spread a role's pods evenly over those of `nodes` that are healthy."""
    fields = spread(job, role)
    fields["topologySpreadConstraints"][0] |= {
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
    }
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": nodes}]}
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
    return fields | {"affinity": {"nodeAffinity": required}}


def failover_job(ns: Namespace, safe: str, victim: str) -> Job:
    """Start a job without checkpoints that has one of its two workers and two shards on `victim`."""
    name = "mirrored"
    nodes = [safe, victim]
    wire = {"heartbeatSeconds": None, "timeoutSeconds": 15}
    sections: Object = {
        "aggregation": {
            "workers": 1,
            "backupWorkers": 1,
            "shards": 2,
            "mirrorShards": True,
            "adaptiveWait": True,
            "overlapForward": True,
            "wire": wire,
        },
        "worker": {"template": worker_template(one_per_node(name, "worker", nodes))},
        "shard": {"template": pod_template("shard", one_per_node(name, "shard", nodes))},
        "aggregator": {"template": pod_template("aggregator", on_node(safe))},
        "runPolicy": {"nodeLostGraceSeconds": 3, "backoffLimit": 0},
    }
    return ns.start(name, job_manifest(name, **endless(0.2), **sections))


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_NODE)
@pytest.mark.allow_warnings("ForwardNotOverlapped")  # Debian's torch cannot count a parameter's views
def test_a_power_cut_costs_no_iteration_with_mirrors(ns: Namespace, faults: FaultInjector) -> None:
    safe = faults.safe_node
    victim = faults.victim
    job = failover_job(ns, safe, victim)
    job.wait_until_live(2, timeout=300)
    assert {pod["spec"]["nodeName"] for pod in job.pods("shard")} == {safe, victim}
    job.wait(lambda: job.holds("ShardsRedundant") and job.holds("Ready"))
    before = job.wait_for_more(2)

    with faults.tainted(safe, "example.com/full"):  # so that no replacement can start
        faults.crash(victim)
        job.wait(lambda: job.has_event("ShardReplaced"))
        job.wait_for_more(5)
        wait_until_ready_without_redundancy(job, "SingleCopy")

    job.wait(lambda: job.condition("ShardsRedundant")["reason"] == "CopiesOnOneNode")
    assert_never_resumed(job)
    wait_for_takeover_and_restoration(job)
    seconds = [line.seconds for line in read_traces(job)[1] if isinstance(line, Iteration)]
    print(f"the longest iteration after the power cut took {max(seconds[before:]):.1f} s")


@pytest.mark.needs_own_cluster
@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_SHARD)
def test_a_killed_shard_is_replaced_and_the_job_resumes_from_its_checkpoint(
    ns: Namespace, faults: FaultInjector
) -> None:
    job = sharded_job(ns, "lost")
    before = job.wait(lambda: answer.checkpoint_iteration if (answer := job.answer()) else None)
    kept, lost = sorted(job.pods("shard"), key=rank_of)
    others = uids([kept, *job.pods("worker")])

    faults.kill(lost, "shard")

    job.wait(lambda: (answer := job.answer()) and answer.epoch == 2 and answer.phase == "Training")
    job.wait_for_more(10)
    assert resumed_at(job, epoch=2) >= before
    own_file = f"checkpoint-*-epoch-00000002/{shard_state_file(1, 2)}"  # its claim is ReadWriteMany
    job.wait(lambda: any(ns.volumes.directory("lost").rglob(own_file)))
    job.wait(lambda: live_shards(job) == {(0, 1), (1, 2)})
    assert others <= uids(filter(alive, job.pods())), "the workers and the other shard stay"
    assert job.status["aggregator"]["crashes"] == 0


@pytest.mark.needs_own_cluster
@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_NODE, "ShardMoveCancelled")
@pytest.mark.parametrize("mirrors", [False, True])
def test_a_shard_on_a_drained_node_moves_without_losing_an_iteration(
    ns: Namespace, faults: FaultInjector, mirrors: bool
) -> None:
    job, old = job_on_both_nodes(ns, faults, "drained", every=LONG, mirrors=mirrors)
    victim = old["spec"]["nodeName"]

    try:
        ours = f"--pod-selector=backupsync.dev/job={job.name}"
        ns.api.kubectl("drain", victim, ours, "--delete-emptydir-data", "--timeout=180s")
        job.wait(lambda: (rank_of(old), 2) in live_shards(job))
    finally:
        ns.api.kubectl("uncordon", victim)

    assert_never_resumed(job)
    assert victim not in {pod["spec"]["nodeName"] for pod in job.pods("shard")}


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_NODE, *LOST_SHARD)
def test_a_shard_on_a_partitioned_node_is_replaced(ns: Namespace, faults: FaultInjector) -> None:
    job, old = job_on_both_nodes(ns, faults, "cut", every=5)

    faults.cut(old["spec"]["nodeName"])

    job.wait(lambda: live_shards(job) == {(rank_of(old), 2), (1 - rank_of(old), 1)})
    job.wait_for_more(10)
    assert resumed_at(job, job.status["aggregator"]["epoch"]) >= 5


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.allow_warnings("PeerRefused")
def test_a_deleted_shard_moves_during_its_grace_period(ns: Namespace) -> None:
    job = sharded_job(
        ns, "deleted", checkpoint={"everyIterations": LONG}, runPolicy={"suspendGraceSeconds": 180}
    )

    ns.api.delete("pod", ns.name, "deleted-shard-0-1")

    job.wait(lambda: live_shards(job) == {(0, 2), (1, 1)})
    assert_never_resumed(job)


@pytest.mark.full
@pytest.mark.needs_own_cluster
def test_a_mirrored_shard_follows_a_replaced_worker(ns: Namespace, faults: FaultInjector) -> None:
    label = f"e2e.backupsync.dev/{ns.name}"

    def admit_workers(node: str, value: str | None) -> None:
        ns.api.patch("node", None, node, {"metadata": {"labels": {label: value}}})

    def nodes(role: Role) -> list[str]:
        return sorted(pod["spec"]["nodeName"] for pod in job.pods(role) if alive(pod))

    safe = faults.safe_node
    old = faults.victim
    with faults.extra_node() as new:
        try:
            admit_workers(safe, "yes")
            admit_workers(old, "yes")
            pod = one_per_node("follows", "worker", [safe, old, new]) | {"nodeSelector": {label: "yes"}}
            job = sharded_job(
                ns,
                "follows",
                mirrors=True,
                worker={"template": worker_template(pod)},
                aggregator={"template": pod_template("aggregator", on_node(safe))},
            )
            assert nodes("shard") == nodes("worker") == sorted([safe, old])
            (worker,) = (pod for pod in job.pods("worker") if pod["spec"]["nodeName"] == old)
            admit_workers(old, None)
            admit_workers(new, "yes")

            ns.api.delete("pod", ns.name, name_of(worker))

            job.wait(lambda: nodes("shard") == nodes("worker") == sorted([safe, new]), timeout=300)
            job.wait(lambda: job.has_event("ShardMoved") and job.holds("ShardsRedundant"))
            assert_never_resumed(job)
            job.delete()  # before its node is removed, which would cause warnings
            wait(lambda: not job.pods())
        finally:
            admit_workers(safe, None)
            admit_workers(old, None)


def wait_until_ready_without_redundancy(job: Job, reason: str) -> None:
    """Wait for both conditions. They lag behind the aggregator until the operator has polled it."""
    job.wait(lambda: job.holds("Ready") and job.condition("ShardsRedundant")["reason"] == reason)


def wait_for_takeover_and_restoration(job: Job) -> None:
    """Wait for both events. They are written after the status."""
    job.wait(lambda: job.has_event("ShardTakenOver") and job.has_event("ShardRestored"))


def assert_never_resumed(job: Job) -> None:
    """Check that the first aggregator is still training, and that its trace has every iteration."""
    reached = job.wait_for_more(10)
    job.wait(lambda: check_rounds(read_traces(job)[1]) >= reached)
    assert [attempt_of(pod) for pod in job.pods("aggregator")] == [1]
    assert not any(shard["crashesTotal"] for shard in job.status["shards"])


@pytest.mark.full
def test_a_suspended_job_resumes_with_another_number_of_shards(ns: Namespace) -> None:
    job = sharded_job(ns, "resharded", checkpoint={"everyIterations": LONG})
    for epoch, shards in ((2, 1), (3, 2)):
        before = job.wait_for_more(5)
        job.patch(runPolicy={"suspend": True})
        job.wait(lambda: job.state == "Suspended" and not job.pods())

        job.patch(aggregation={"shards": shards, "mirrorShards": shards > 1}, runPolicy={"suspend": False})

        job.wait(lambda: (answer := job.answer()) and answer.phase == "Training")
        assert resumed_at(job, epoch) >= before
        assert len(job.pods("shard")) == (shards if shards > 1 else 0)
