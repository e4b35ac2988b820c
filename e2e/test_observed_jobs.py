"""The manual's JobSet runs under the real JobSet controller, and the dashboards name its slow node."""

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from backupsync_dashboards.job_overview_panels import OVERVIEW
from backupsync_dashboards.observed_jobs import DOES_NOT_APPLY
from support.api import Object, name_of
from support.jobset import NAME_LABEL, JobSetController
from support.manifest import PROGRAMS
from support.namespace import Namespace
from support.operator import Operator
from support.panels import Panels
from support.prometheus import Prometheus
from support.waiting import wait

# The timeout allows for building the controller.
pytestmark = [
    pytest.mark.exclusive,
    pytest.mark.full,
    pytest.mark.needs_own_cluster,
    pytest.mark.timeout(3600),
]
PAGE = Path(__file__).parents[1] / "docs" / "advanced" / "observe-other-jobs.md"
INDEX = "batch.kubernetes.io/job-completion-index"


@pytest.fixture
def jobset(operator: Operator) -> Iterator[JobSetController]:
    """The JobSet controller, and a Prometheus that scrapes observed jobs."""
    controller = JobSetController(operator.api)
    try:
        controller.install()
        operator.install("metrics.observedJobs.enabled=true")
        yield controller
    finally:
        try:  # first, because its webhooks block pod creation once they stop responding
            controller.remove()
        finally:
            operator.restore()


def manifest_of(kind: str) -> Object:
    """Return one of the page's manifests."""
    blocks = re.findall(r"```yaml\n(apiVersion.*?)```", PAGE.read_text(), re.DOTALL)
    manifests: list[Object] = [yaml.safe_load(block) for block in blocks]
    return next(manifest for manifest in manifests if manifest["kind"] == kind)


def fit_to_test_cluster(pod: Object, image: str) -> None:
    """Give a pod's spec an image and a script, no GPU, a spread over nodes and the `restricted` level."""
    (container,) = pod["containers"]
    container["image"] = image
    container["resources"] = {}
    container["volumeMounts"] = [
        {"name": "programs", "subPath": "plain_ddp.py", "mountPath": "/program/train.py"},
        {"name": "programs", "subPath": "torchrun_without_libuv.py", "mountPath": "/usr/local/bin/torchrun"},
    ]
    container["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    pod["volumes"] = [{"name": "programs", "configMap": {"name": PROGRAMS, "defaultMode": 0o555}}]
    pod["securityContext"] = {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    spread = {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule"}
    selector = {"matchExpressions": [{"key": NAME_LABEL, "operator": "Exists"}]}
    pod["topologySpreadConstraints"] = [spread | {"labelSelector": selector, "nodeTaintsPolicy": "Honor"}]


def test_the_dashboards_name_the_slow_node_of_the_manuals_jobset(
    jobset: JobSetController, ns: Namespace, operator: Operator
) -> None:
    manifest = manifest_of("JobSet")
    (replicated,) = manifest["spec"]["replicatedJobs"]
    fit_to_test_cluster(replicated["template"]["spec"]["template"]["spec"], operator.setting("WORKER_IMAGE"))
    jobset.create(ns.name, manifest)
    prometheus = Prometheus(ns.api)
    job_name = f"JobSet/{name_of(manifest)}"
    panels = Panels(prometheus, ns.name, job_name)

    def logs() -> str:
        return ns.api.kubectl("--namespace", ns.name, "logs", "--selector", NAME_LABEL, check=False)

    wait(lambda: panels.shown("job", "Current iteration time"), timeout=300, explain=logs)
    pods = {pod["metadata"]["annotations"][INDEX]: pod for pod in ns.api.list("pod", ns.name)}
    targets = prometheus.query(f'up{{namespace="{ns.name}"}}')
    assert [target["metric"]["pod"] for target in targets] == [name_of(pods["0"])], "the others do not answer"

    nodes = {index: pod["spec"]["nodeName"] for index, pod in pods.items()}
    slow = next(index for index, node in nodes.items() if node != nodes["0"])
    ns.api.kubectl("--namespace", ns.name, "exec", name_of(pods[slow]), "--", "touch", "/tmp/slow")
    began = time.monotonic()
    (node,) = wait(
        lambda: panels.shown("platform", "Jobs with a slow worker, by node"), timeout=400, explain=logs
    )
    print(f"Prometheus named the node after {time.monotonic() - began:.0f} s")
    assert node.labels == {"rank_node": nodes[slow]}
    (worker,) = wait(lambda: panels.shown("job", "Slowdown of each slow worker"))
    assert (worker.labels["rank"], worker.labels["rank_node"]) == (slow, nodes[slow])
    (row,) = wait(lambda: panels.shown("platform", "Slow nodes of the last 24 hours"))
    assert (row.labels["job_name"], row.labels["rank_node"]) == (job_name, nodes[slow])

    # Most panels about workers are empty until the first window of two minutes has closed.
    wait(lambda: panels.shown("job", "Compute"), timeout=300, explain=logs)
    found = panels.ask("job")
    with_data = {one.panel.title for one in found if one.series and not one.constant}
    with_note = {one.panel.title for one in found if one.panel.empty_text == DOES_NOT_APPLY}
    assert {panel.title for panel in OVERVIEW.panels} <= with_data
    assert {one.panel.title for one in found if one.missing} <= with_data | with_note
    assert not with_data & with_note
    assert not prometheus.query(f'ALERTS{{namespace="{ns.name}"}}')
    assert not ns.api.list("job", ns.name)
    assert {name_of(pod) for pod in ns.api.list("pod", ns.name)} == {name_of(pod) for pod in pods.values()}
