"""A manifest with only a program, N, b and an optimizer keeps its model and replaces a slow pod."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file
from torch import nn

from backupsync import reasons
from backupsync.planner.kube import names
from support.api import Object, name_of
from support.cli import Cli
from support.job import Job
from support.manifest import LONG, PROGRAMS
from support.namespace import Namespace
from support.operator import Operator
from support.stragglers import event_ranks
from support.warning_events import LOST_SHARD, LOST_WORKER

SLOW_POD = Path(__file__).parents[1] / "examples" / "slow-pod.yaml"
WORKERS = 2
BACKUPS = 1
LINEAR: Object = {"entrypoint": "linear:Linear", "configMap": PROGRAMS}


def shortest(name: str, program: Object, iterations: int) -> Object:
    """Return a manifest that leaves everything else to the defaults."""
    return {
        "apiVersion": f"{names.GROUP}/{names.VERSION}",
        "kind": "BackupSyncJob",
        "metadata": {"name": name},
        "spec": {
            "program": program,
            "aggregation": {"workers": WORKERS, "backupWorkers": BACKUPS},
            "training": {"iterations": iterations, "batchSize": 32, "optimizer": {"lr": 0.02}},
        },
    }


def fetch_model(job: Job, cli: Cli, folder: str = "model") -> dict[str, torch.Tensor]:
    """Wait until the job's pods have ended, and download its model from its volume."""
    job.wait(lambda: all(pod["status"]["phase"] in ("Succeeded", "Failed") for pod in job.pods()))
    fetched = cli("get-model", job.name, "--out", folder)
    assert fetched.code == 0, fetched.err
    return load_file(cli.folder / folder / "model.safetensors")


def assert_has_learned(weights: dict[str, torch.Tensor]) -> None:
    """Check the weights of `linear:Linear`."""
    torch.testing.assert_close(weights["weight"], torch.tensor([[1.0, -2.0, 3.0, 0.5]]), atol=0.1, rtol=0)


@pytest.fixture
def without_prometheus(operator: Operator) -> Iterator[None]:
    """An operator that has no Prometheus."""
    try:
        operator.install("prometheus.bundled=false")
        operator.wait_until_ready()
        yield
    finally:
        operator.restore()


@pytest.mark.exclusive
@pytest.mark.full
@pytest.mark.timeout(1500)
@pytest.mark.allow_warnings(*LOST_SHARD)
def test_it_has_its_slow_pod_replaced_survives_its_aggregator_and_keeps_its_model(
    ns: Namespace, cli: Cli
) -> None:
    config_map, _ = yaml.safe_load_all(SLOW_POD.read_text())
    ns.api.kubectl("--namespace", ns.name, "apply", "-f", "-", text=json.dumps(config_map))
    program = {"entrypoint": "slow_pod:Quadrants", "configMap": name_of(config_map)}
    job = ns.start("short", shortest("short", program, LONG))
    job.wait_for_iteration(1, timeout=300)
    assert job.status["defaults"] == {
        "checkpoint.storage": "25Gi",
        "checkpoint.everySeconds": 300,
        "aggregation.droppedBatches": "Requeue",
        "aggregation.shards": "Auto",
        "aggregation.overlapForward": True,
        "aggregation.belowQuorum.policy": "Redistribute",
        "stragglers.mode": "Enforce",
    }
    assert len(job.status["shards"]) == WORKERS + BACKUPS

    job.wait_until_replaced(job.wait(lambda: job.worker(2)), timeout=780)
    job.wait(lambda: 2 in event_ranks(job, reasons.STRAGGLER_REPLACED))

    reached = job.wait_for_more(20)
    ns.api.delete("pod", ns.name, name_of(job.wait(job.aggregator)))
    resumed = job.wait(
        lambda: answer if (answer := job.answer()) and answer.epoch > 1 and answer.is_training else None,
        timeout=300,
    )
    assert resumed.iteration >= reached, "the aggregator has saved before it exited"
    job.wait_for_more(20)

    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.state == "Suspended")
    model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 4))
    model.load_state_dict(fetch_model(job, cli))
    quadrants = torch.tensor([[-1.0, -1.0], [-1.0, 1.0], [1.0, -1.0], [1.0, 1.0]])
    assert model(quadrants).argmax(dim=1).tolist() == [0, 1, 2, 3]


@pytest.mark.full
@pytest.mark.allow_warnings(*LOST_WORKER, reasons.FORBIDDEN, reasons.WAITING_FOR_SHARDS)
def test_it_trains_without_shards_under_a_quota_for_its_workers_and_its_aggregator(
    ns: Namespace, cli: Cli
) -> None:
    ns.set_quota({"pods": str(WORKERS + BACKUPS + 1)})
    job = ns.start("tight", shortest("tight", LINEAR, 300))

    job.wait_until_succeeded(timeout=420)

    job.wait(lambda: job.has_event("ShardsGivenUp"))
    assert "aggregation.shards" not in job.status["defaults"]
    assert not job.status.get("shards")
    assert_has_learned(fetch_model(job, cli))


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("without_prometheus")
@pytest.mark.allow_warnings(*LOST_WORKER)
def test_it_trains_without_prometheus_and_a_second_run_keeps_the_first_model(ns: Namespace, cli: Cli) -> None:
    job = ns.start("plain", shortest("plain", LINEAR, 300))
    job.wait_until_succeeded()
    assert job.status["defaults"]["stragglers.mode"] == "Observe"
    assert_has_learned(fetch_model(job, cli))
    first_uid = job.uid

    job.delete()
    job.wait_until_gone()
    job = ns.start("plain", shortest("plain", LINEAR, 1))
    job.wait_until_succeeded()

    listed = cli("checkpoints", "plain", "-o", "json")
    assert listed.code == 0, listed.err
    assert {run["uid"]: run["model"] for run in listed.json} == {first_uid: True, job.uid: True}
    assert "--overwrite" in cli("get-model", "plain", "--out", "model").err
    assert first_uid in cli("delete", "plain", "--checkpoints").err
    assert cli("delete", "plain", "--checkpoints", "--all-runs", "--wait").code == 0
