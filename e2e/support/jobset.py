"""A real JobSet controller, installed from the chart in its Go module."""

import json
from typing import Final

from support.api import Api, Object
from support.controllers import chart_of, load_image
from support.helm import helm
from support.waiting import wait

IMAGE: Final = "localhost/jobset:e2e"
NAMESPACE: Final = "jobset-system"
NAME_LABEL: Final = "jobset.sigs.k8s.io/jobset-name"
_CRD: Final = "jobsets.jobset.x-k8s.io"
_VALUES: Final = {
    "image.repository": IMAGE.rpartition(":")[0],
    "image.tag": IMAGE.rpartition(":")[2],
    "image.pullPolicy": "IfNotPresent",
    "controller.resources.requests.cpu": "10m",
}


class JobSetController:
    """The JobSet controller on the project's own cluster."""

    def __init__(self, api: Api) -> None:
        self._api = api

    def install(self) -> None:
        """Build the controller if necessary, and install it as its documentation describes."""
        load_image("jobset", IMAGE)
        values = [f"--set={key}={value}" for key, value in _VALUES.items()]
        where = ["--namespace", NAMESPACE, "--create-namespace", "--wait", "--timeout=300s"]
        helm(self._api, "upgrade", "--install", "jobset", chart_of("jobset"), *where, *values)

    def create(self, namespace: str, manifest: Object) -> None:
        """Create a JobSet. The controller's webhooks start serving shortly after its pod is ready."""

        def apply() -> str:
            words = ("--namespace", namespace, "apply", "-f", "-")
            return self._api.kubectl(*words, text=json.dumps(manifest), check=False)

        wait(lambda: apply().endswith(" created\n"), explain=apply)

    def remove(self) -> None:
        """Delete all JobSets, and uninstall the controller."""
        self._api.kubectl("delete", "crd", _CRD, "--ignore-not-found", "--timeout=60s", check=False)
        helm(self._api, "uninstall", "jobset", "--namespace", NAMESPACE, "--ignore-not-found", "--wait")
        self._api.delete("namespace", None, NAMESPACE)
