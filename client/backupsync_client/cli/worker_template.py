"""Adds the variables, Secrets, claims and resources of the command line to the workers' pod template."""

import copy
import os
import posixpath
import re
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.spec.quantities import is_quantity, parse_quantity
from backupsync_client.cluster.project_upload.program_configmap import ensure_field, worker_container

_VARIABLE: Final = r"[A-Za-z_][A-Za-z0-9_.-]*"
_OBJECT_NAME: Final = r"[a-z0-9](?:[a-z0-9.-]*[a-z0-9])?"
_SECRET_KEY: Final = re.compile(rf"(?:({_VARIABLE})=)?({_OBJECT_NAME}):([A-Za-z0-9_.-]+)")
_MOUNT: Final = re.compile(rf"({_OBJECT_NAME}):(/[^:]*)(?::(ro|rw))?")
_RESERVED_PATHS: Final = (
    PurePosixPath(names.PROGRAM_DIRECTORY),
    PurePosixPath(names.SCRATCH_DIRECTORY).parent,
)


def parse_variables(arguments: Sequence[str]) -> dict[str, str]:
    """Parse `--env` arguments. Raises BackupSyncError, which never shows a variable's value."""
    variables: dict[str, str] = {}
    for argument in arguments:
        name, separator, value = argument.partition("=")
        if not re.fullmatch(_VARIABLE, name):
            raise BackupSyncError(f"--env {name!r}: is not the name of a variable; write --env NAME=VALUE")
        if not separator and name not in os.environ:
            raise BackupSyncError(f"--env {name}: is not set in this shell; write --env {name}=VALUE")
        _check_not_reserved("--env", name)
        value = value if separator else os.environ[name]
        if variables.setdefault(name, value) != value:
            raise BackupSyncError(f"--env {name}: is given twice with different values; remove one")
    return variables


def _check_not_reserved(option: str, name: str) -> None:
    if name.startswith("BACKUPSYNC_"):
        raise BackupSyncError(f"{option} {name}: the prefix BACKUPSYNC_ is reserved; choose another name")


class WorkerTemplate:
    """Edits a copy of a well-formed pod template. Each method raises BackupSyncError for a bad argument."""

    def __init__(self, template: dict[str, Any] | None) -> None:
        self.template = copy.deepcopy(template or {})
        self.container = worker_container(self.template)
        self._pod = self.template["spec"]
        self._variables: dict[str, dict[str, Any]] = {}

    def add_variables(self, option: str, variables: Mapping[str, str]) -> None:
        """Set the worker's variables, which came from `option`, so that Kubernetes does not expand them."""
        for name, value in variables.items():
            # The kubelet expands $(NAME) and unescapes $$.
            self._set_variable(option, name, {"value": value.replace("$", "$$")})

    def add_secret(self, argument: str) -> None:
        """Give the worker a Secret's keys as variables: NAME for all, or [VARIABLE=]NAME:KEY for one."""
        if re.fullmatch(_OBJECT_NAME, argument):
            ensure_field(self.container, "envFrom", []).append({"secretRef": {"name": argument}})
        elif match := _SECRET_KEY.fullmatch(argument):
            variable, name, key = match.groups()
            _check_not_reserved("--secret", variable or key)
            self._set_variable(
                "--secret", variable or key, {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}
            )
        else:
            shown = re.sub(r"(?s)=.*", "=...", argument)  # it may be the secret value itself
            raise BackupSyncError(
                f"--secret {shown!r}: does not name a Secret; write --secret NAME or --secret "
                "VARIABLE=NAME:KEY, after `kubectl create secret generic NAME --from-literal KEY=VALUE`"
            )

    def add_mount(self, argument: str) -> None:
        """Mount a PersistentVolumeClaim in the worker container, for `--mount CLAIM:/PATH[:ro]`."""
        if not (match := _MOUNT.fullmatch(argument)):
            raise BackupSyncError(
                f"--mount {argument!r}: must be the name of a PersistentVolumeClaim and an absolute path, "
                "such as datasets:/data:ro, or results:/out to write to it"
            )
        claim = match[1]
        read_only = match[3] == "ro"
        path = PurePosixPath(posixpath.normpath(f"/{match[2].lstrip('/')}"))
        mounts = ensure_field(self.container, "volumeMounts", [])
        is_reserved = any(
            path.is_relative_to(reserved_path) or reserved_path.is_relative_to(path)
            for reserved_path in _RESERVED_PATHS
        )
        if is_reserved or any(PurePosixPath(str(existing.get("mountPath"))) == path for existing in mounts):
            raise BackupSyncError(f"--mount {argument}: the pods already use {path}; choose another path")
        mount = {"name": self._ensure_volume(claim, read_only), "mountPath": str(path)}
        mounts.append(mount | {"readOnly": True} if read_only else mount)

    def set_cpus(self, count: str) -> None:
        """Set the worker's CPU request and any limit. None is added, as throttling slows a worker down."""
        if not is_quantity(count) or parse_quantity(count) <= 0 or not re.fullmatch(r"[\d.]+m?", count):
            raise BackupSyncError(f"--cpus {count!r}: must be a positive number, such as 4, 0.5 or 500m")
        self.resources("requests")["cpu"] = count
        if "cpu" in (self.container["resources"].get("limits") or {}):
            self.resources("limits")["cpu"] = count

    def set_memory(self, size: str) -> None:
        """Set the worker container's memory request and limit to `size`, such as 16Gi, for `--memory`."""
        if not is_quantity(size) or parse_quantity(size) < 2**20:
            raise BackupSyncError(f"--memory {size!r}: must be a size with a unit, such as 16Gi or 512Mi")
        self.resources("requests")["memory"] = size
        self.resources("limits")["memory"] = size

    def resources(self, kind: str) -> Any:
        """Return the worker container's resource "requests" or "limits" (`kind`), to be changed in place."""
        return ensure_field(ensure_field(self.container, "resources", {}), kind, {})

    def _set_variable(self, option: str, name: str, source: dict[str, Any]) -> None:
        if self._variables.setdefault(name, source) != source:
            raise BackupSyncError(f"{option}: sets {name}, which another option sets too; remove one of them")
        variables = {variable.get("name"): variable for variable in self.container.get("env") or ()}
        self.container["env"] = list((variables | {name: {"name": name} | source}).values())

    def _ensure_volume(self, claim: str, read_only: bool) -> str:
        """Return the pod's one volume for a claim, adding it if need be. With two it may never start."""
        volumes = ensure_field(self._pod, "volumes", [])
        for volume in volumes:
            if (source := volume.get("persistentVolumeClaim") or {}).get("claimName") == claim:
                source["readOnly"] = read_only and source.get("readOnly", False)
                return str(volume.get("name"))
        name = f"mounted-claim-{len(volumes)}"
        volumes.append({"name": name, "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}})
        return name
