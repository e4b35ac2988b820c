"""Manifests of the benchmark jobs: the digits example, and a job for fake nodes."""

from typing import Any, Final

from cluster_setup import ROOT, BenchCluster

from backupsync.planner.kube.names import CHECKPOINT_DIRECTORY
from support.job import Job

PROGRAM: Final = "digits-program"
FAKE_NODE: Final = "bench.backupsync.dev/fake"


def digits(workers: int, backup: int, iterations: int) -> dict[str, Any]:
    """Return the digits example, with its program mounted from a ConfigMap."""
    mount = {"name": "program", "mountPath": "/program", "readOnly": True}
    worker = {
        "containers": [{"name": "worker", "volumeMounts": [mount]}],
        "volumes": [{"name": "program", "configMap": {"name": PROGRAM}}],
    }
    return _manifest("digits", workers, backup, iterations, worker, {})


def fake(name: str, workers: int, backup: int, node: str) -> dict[str, Any]:
    """Return a job whose pods are bound directly to a KWOK node, bypassing the scheduler."""
    pod = {"nodeName": node}
    return _manifest(name, workers, backup, 1_000_000, pod, pod)


def in_namespace(env: BenchCluster, namespace: str, name: str) -> Job:
    """Create a `restricted` namespace with the program's ConfigMap, and return a handle for a job in it."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted", "backupsync.dev/bench": "true"}
    body = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace, "labels": labels}}
    env.api.create("namespace", None, body)
    program = {"digits.py": (ROOT / "examples" / "digits.py").read_text()}
    config = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": PROGRAM}, "data": program}
    env.api.create("configmap", namespace, config)
    return Job(env.api, namespace, name)


def _manifest(
    name: str, workers: int, backup: int, iterations: int, worker: dict[str, Any], aggregator: dict[str, Any]
) -> dict[str, Any]:
    # Without a volume, so that the figures do not depend on a storage driver.
    mount = {"name": "unkept", "mountPath": CHECKPOINT_DIRECTORY}
    aggregator = aggregator | {
        "containers": [{"name": "aggregator", "volumeMounts": [mount]}],
        "volumes": [{"name": "unkept", "emptyDir": {}}],
    }
    return {
        "apiVersion": "backupsync.dev/v1alpha1",
        "kind": "BackupSyncJob",
        "metadata": {"name": name},
        "spec": {
            "program": {"entrypoint": "digits:Digits", "args": {"hidden": 64}},
            "aggregation": {
                "mode": "BackupSync",
                "workers": workers,
                "backupWorkers": backup,
                "shards": 1,
                "belowQuorum": {"policy": "Wait"},
            },
            "stragglers": {"mode": "Observe"},
            "training": {
                "iterations": iterations,
                "batchSize": 32,
                "seed": 1,
                "threads": 1,
                "optimizer": {"name": "SGD", "lr": 0.1, "momentum": 0.9},
            },
            "checkpoint": {"everyIterations": 1_000_000},
            "worker": {"template": {"spec": worker}},
            "aggregator": {"template": {"spec": aggregator}},
        },
    }
