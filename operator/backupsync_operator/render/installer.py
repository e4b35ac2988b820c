"""Renders the init container that brings BackupSync into a user's image, and the command that installs it."""

import json
from typing import Any, Final

from backupsync.planner.kube import names
from backupsync_operator.render.context import JobContext

CONTAINER: Final = "backupsync-installer"
_SOURCE: Final = "/opt/backupsync/installer"
"""Where the operator's image holds the wheels and `bootstrap.py`."""
_COPY: Final = "import shutil, sys; shutil.copytree(*sys.argv[1:], dirs_exist_ok=True)"
_RESOURCES: Final = ("cpu", "memory", "ephemeral-storage")
COMMAND: Final = ("python3", f"{names.INSTALLER_DIRECTORY}/bootstrap.py")


def variables(context: JobContext) -> dict[str, str]:
    """Return the environment variables that tell a pod's installer script which requirements to install."""
    requirements = context.job.spec.program.requirements
    return {"BACKUPSYNC_REQUIREMENTS": json.dumps(requirements)} if requirements else {}


def resources_without_devices(container: dict[str, Any]) -> dict[str, Any]:
    """Return a container's requests and limits of CPU, memory and ephemeral storage."""
    given = container.get("resources") or {}
    return {
        kind: {name: amount for name, amount in given[kind].items() if name in _RESOURCES}
        for kind in ("requests", "limits")
        if given.get(kind)
    }


def init_container(context: JobContext, main: dict[str, Any], security: dict[str, Any]) -> dict[str, Any]:
    """Return the init container that copies BackupSync's wheels and installer script into a pod."""
    return {
        "name": CONTAINER,
        "image": context.images.installer,
        "imagePullPolicy": context.pull_policy,
        "command": ["python3", "-c", _COPY, _SOURCE, names.INSTALLER_DIRECTORY],
        # With these, a ResourceQuota accepts it, and neither the pod's requests nor its QoS class change.
        "resources": resources_without_devices(main),
        "securityContext": security,
        "volumeMounts": [m for m in main["volumeMounts"] if m["mountPath"] == names.SCRATCH_DIRECTORY],
    }
