"""A node is drained under a DDP job that saves on SIGTERM."""

import pytest

from backupsync.planner.kube import names
from support.cli import Cli
from support.ddp import ddp_manifest, message_of
from support.fault_injection import FaultInjector
from support.job import alive
from support.manifest import PROGRAMS, pod_template, prefer_node, spread, worker_template
from support.namespace import SOURCES, Namespace
from support.recipes import with_recipe
from support.warning_events import LOST_AGGREGATOR, LOST_NODE
from support.wheels import install_transformers


@pytest.mark.full
@pytest.mark.needs_own_cluster
@pytest.mark.allow_warnings(*LOST_NODE, *LOST_AGGREGATOR, "WorkersRestarted")
def test_a_drain_costs_a_trainer_no_step(ns: Namespace, cli: Cli, faults: FaultInjector) -> None:
    victim = faults.victim
    environment = [
        {"name": "PYTHONPATH", "value": f"{names.CHECKPOINT_DIRECTORY}/packages"},
        {"name": "PYTHONDONTWRITEBYTECODE", "value": ""},
    ]
    script = with_recipe((SOURCES / "stopped_trainer.py").read_text(), "trainer")
    ns.api.patch("configmap", ns.name, PROGRAMS, {"data": {"stopped_trainer.py": script}})
    manifest = ddp_manifest(
        ns,
        "trainer",
        program={"module": "stopped_trainer", "argv": None, "savesOnSigterm": True},
        aggregation={"workers": 2, "backupWorkers": 0},
        worker={"template": worker_template(spread("trainer"), {"env": environment})},
        aggregator={"template": pod_template("aggregator", prefer_node(victim))},
        runPolicy={"backoffLimit": 0},
    )
    volume = ns.volumes.directory("trainer")
    install_transformers(volume / "packages")
    job = ns.start("trainer", manifest)
    job.wait(lambda: job.status.get("progress", {}).get("iteration", 0) > 10, timeout=300)
    assert victim in {pod["spec"]["nodeName"] for pod in job.pods("worker")}
    (first_log,) = volume.glob("**/steps-0")

    def steps(rank: int) -> list[int]:
        return list(map(int, first_log.with_name(f"steps-{rank}").read_text().split()))

    try:
        ours = f"--pod-selector=backupsync.dev/job={job.name}"
        ns.api.kubectl("drain", victim, ours, "--delete-emptydir-data", "--timeout=180s")
        # The eviction may come before the new pod has a node. That pod and its number are then given up.
        job.wait(lambda: job.live() in ({(0, 2), (1, 2)}, {(0, 3), (1, 3)}), timeout=300)
    finally:
        ns.api.kubectl("uncordon", victim)

    (checkpoint,) = first_log.parent.glob("out/checkpoint-*")
    saved_step = int(checkpoint.name.partition("-")[2])
    job.wait(lambda: len(steps(0)) > saved_step + 5, timeout=300)
    for rank in range(2):
        assert steps(rank)[: saved_step + 5] == list(range(1, saved_step + 6))
    assert victim not in {pod["spec"]["nodeName"] for pod in job.pods("worker") if alive(pod)}
    assert "does not count against backoffLimit" in message_of(job, "WorkersRestarted")
    for worker in "01":
        previous = cli("logs", job.name, "--rank", worker, "--previous").out
        assert previous == cli("logs", job.name, "--rank", worker, "--attempt", "1").out != ""
