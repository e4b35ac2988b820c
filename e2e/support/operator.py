"""The installed operator: its Helm release, pods, leader and HTTP endpoints."""

import os
import subprocess
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from backupsync.planner.kube.suspicions import CLEARED_ANNOTATION, SUSPICIONS_ANNOTATION, encode
from support.api import Api, ApiError, Object, name_of
from support.job import alive
from support.waiting import wait

NAMESPACE = "backupsync-system"
RELEASE = "backupsync"
ROOT = Path(__file__).parents[2]
CHART = ROOT / "charts" / "backupsync"
HTTP_PORT = 8080
REQUESTS = "backupsync_operator_api_requests_total"
WRITES = frozenset({"POST", "PUT", "PATCH", "DELETE"})


class Operator:
    """The operator of the cluster, as the chart installs it."""

    def __init__(self, api: Api, values: Sequence[str] = ()) -> None:
        self.api = api
        self._values = list(values)

    def install(self, *values: str, chart: Path = CHART, wait_for_it: bool = True) -> None:
        """Install or upgrade the chart. `values` are extra `--set` values for this call only."""
        command = [
            *(os.environ.get("HELM", "helm"), "--kubeconfig", str(self.api.kubeconfig)),
            *("upgrade", "--install", RELEASE, str(chart), "--namespace", NAMESPACE, "--create-namespace"),
        ]
        for value in (*self._values, *values):
            command += ["--set", value]
        if wait_for_it:
            command += ["--wait", "--timeout", "180s"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ApiError(done.returncode, "helm", f"{' '.join(command)}: {done.stderr.strip()}")

    def restore(self) -> None:
        """Restore the installation without extra values."""
        self.install()
        self.wait_until_ready()

    def deployment(self) -> Object:
        """The operator's Deployment."""
        selector = f"app.kubernetes.io/instance={RELEASE},app.kubernetes.io/component=operator"
        found = self.api.list("deployment", NAMESPACE, selector)
        assert len(found) == 1, f"one Deployment is expected in {NAMESPACE}: {[name_of(d) for d in found]}"
        return found[0]

    def setting(self, name: str) -> str:
        """Return the operator's environment variable BACKUPSYNC_NAME."""
        container = self.deployment()["spec"]["template"]["spec"]["containers"][0]
        return next(str(v["value"]) for v in container["env"] if v["name"] == f"BACKUPSYNC_{name}")

    def pods(self) -> list[Object]:
        """Return the operator's pods that are running and not terminating."""
        chosen = self.deployment()["spec"]["selector"]["matchLabels"]
        selector = ",".join(f"{key}={value}" for key, value in chosen.items())
        return [pod for pod in self.api.list("pod", NAMESPACE, selector) if alive(pod)]

    def holder(self) -> str:
        """Return the name of the pod that holds the Lease; empty if there is none."""
        lease = self.api.find("lease", NAMESPACE, self.setting("LEASE_NAME"))
        return str((lease or {}).get("spec", {}).get("holderIdentity") or "")

    def has_suspicions(self) -> bool:
        """Whether the Lease lists a suspected node."""
        lease = self.api.get("lease", NAMESPACE, self.setting("LEASE_NAME"))
        return SUSPICIONS_ANNOTATION in lease["metadata"].get("annotations", {})

    def clear_suspicions(self) -> None:
        """Clear all nodes if any is suspected, and wait until the leader has noticed."""
        if not self.has_suspicions():
            return
        name = self.setting("LEASE_NAME")

        def clear() -> bool:
            # Repeated, because a job that is being deleted may still find a slow worker.
            cleared = {name_of(node): time.time() for node in self.api.list("node")}
            patch = {"metadata": {"annotations": {CLEARED_ANNOTATION: encode(cleared)}}}
            lease = self.api.patch("lease", NAMESPACE, name, patch)
            return SUSPICIONS_ANNOTATION not in lease["metadata"]["annotations"]

        wait(clear, explain=self.explain)

    def active(self) -> Object | None:
        """Return the leader's pod."""
        holder = self.holder()
        return next((pod for pod in self.pods() if name_of(pod) == holder), None)

    def wait_until_ready(self) -> Object:
        """Wait until a ready pod is the leader, and return it."""

        def ready() -> Object | None:
            pod = self.active()
            return pod if pod is not None and is_ready(pod) else None

        return wait(ready, explain=self.explain)

    def page(self, name: str) -> str:
        """Fetch an endpoint (metrics, healthz, readyz) of the leader."""
        pod = self.wait_until_ready()
        return self.api.pod_page(NAMESPACE, name_of(pod), HTTP_PORT, name).decode()

    def writes(self) -> Counter[tuple[str, str]]:
        """Return the leader's write request counts; see `writes_of`."""
        return writes_of(self.page("metrics"))

    def explain(self) -> str:
        """Describe the pods and the leader."""
        return f"leader: {self.holder()!r}\n" + self.api.kubectl(
            *("--namespace", NAMESPACE, "get", "pods,leases", "-o", "wide"), check=False
        )


def is_ready(pod: Object) -> bool:
    """Whether a pod's Ready condition is True."""
    conditions = pod["status"].get("conditions", [])
    return any(c["type"] == "Ready" and c["status"] == "True" for c in conditions)


def writes_of(page: str) -> Counter[tuple[str, str]]:
    """Count the write requests in the operator's /metrics by (verb, resource), excluding Lease renewals.

    This includes rejected and no-op requests, which leave no other trace.
    """
    samples = (sample for family in text_string_to_metric_families(page) for sample in family.samples)
    counted: Counter[tuple[str, str]] = Counter()
    for sample in samples:
        verb, resource = sample.labels.get("verb", ""), sample.labels.get("resource", "")
        if sample.name == REQUESTS and verb in WRITES and resource != "leases":
            counted[verb, resource] += int(sample.value)
    return counted
