"""Fake nodes and pods: KWOK simulates the kubelets, and one HTTP server simulates all aggregators."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import manifests
from cluster_setup import ROOT, BenchCluster

from cluster import tools
from cluster.shell import run
from support.api import Object

PODS: Final = "10.193.0.0/16"
"""Addresses of the fake pods, all routed to the fake aggregator on the operator's node."""
NODES: Final = 10


@contextmanager
def fake_nodes(env: BenchCluster) -> Iterator[list[str]]:
    """Start KWOK, its nodes, the fake aggregator and its route; yield the node names."""
    settings = env.cluster.settings
    tools.install(settings, ["kwok"])
    node = env.cluster.network.namespace(str(env.operator.wait_until_ready()["spec"]["nodeName"]))
    run(["ip", "-n", node, "route", "replace", "local", PODS, "dev", "lo"])
    kubeconfig, lease = settings.kubeconfig, settings.clocks.lease_seconds
    kwok = [settings.bin / "kwok", f"--kubeconfig={kubeconfig}", "--manage-all-nodes=false", f"--cidr={PODS}"]
    kwok += [f"--config={Path(__file__).with_name('stages.yaml')}"]
    kwok += [
        f"--manage-nodes-with-label-selector={manifests.FAKE_NODE}",
        f"--node-lease-duration-seconds={lease}",
    ]
    server = [
        "nsenter",
        f"--net=/run/netns/{node}",
        sys.executable,
        Path(__file__).with_name("fake_aggregator.py"),
    ]
    server += [settings.bin / "kubectl", kubeconfig]
    environment = {"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root"}
    with _running(kwok, settings.log / "kwok.log"), _running(server, settings.log / "stub.log", environment):
        # Use new names, because the Leases of an earlier run's nodes may still exist.
        names = [f"fake-{int(time.time())}-{i}" for i in range(NODES)]
        body = {"apiVersion": "v1", "kind": "List", "items": [_node(name) for name in names]}
        run(env.kubectl("apply", "-f", "-"), stdin=json.dumps(body))
        try:
            run(
                env.kubectl(
                    "wait", "nodes", "-l", manifests.FAKE_NODE, "--for=condition=Ready", "--timeout=60s"
                ),
                timeout=70,
            )
            yield names
        finally:
            run(env.kubectl("delete", "nodes", "-l", manifests.FAKE_NODE), timeout=120)
            run(["ip", "-n", node, "route", "del", "local", PODS, "dev", "lo"], check=False)


def _node(name: str) -> Object:
    taint = {"key": manifests.FAKE_NODE, "effect": "NoSchedule"}
    capacity = {"cpu": "1000", "memory": "1000Gi", "pods": "1000"}
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name, "labels": {manifests.FAKE_NODE: "", "kubernetes.io/hostname": name}},
        "spec": {"taints": [taint]},
        "status": {"capacity": capacity, "allocatable": capacity},
    }


@contextmanager
def _running(command: list[Any], log: Path, environment: dict[str, str] | None = None) -> Iterator[None]:
    with log.open("w") as out:
        process = subprocess.Popen([str(w) for w in command], stdout=out, stderr=out, env=environment)
        try:
            yield
        finally:
            process.terminate()
            process.wait(10)
