"""Warnings about pod templates with which a job would not use its GPUs or RDMA devices."""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from backupsync import reasons
from backupsync.reasons import Remark
from backupsync.spec import JobSpec
from backupsync.spec.pods import list_at, value_at

_GPU_PREFIXES: Final = ("nvidia.com/gpu", "nvidia.com/mig-", "amd.com/gpu")
"""The prefixes of the Kubernetes resource names for whole GPUs and for slices of them."""
_LOCKING_CAPABILITIES: Final = ("IPC_LOCK", "CAP_IPC_LOCK", "ALL")


def claimed_gpu_warnings(spec: JobSpec, container: Mapping[str, Any]) -> Iterator[Remark]:
    """Warn if the workers' `container` may get GPUs from a ResourceClaim that it would not all use.

    The number of ranks is fixed before a claim is allocated, so `processes: Auto` cannot count its GPUs.
    """
    resources = container.get("resources") or {}
    claims = ", ".join(f"`{value_at(claim, 'name')}`" for claim in list_at(resources, "claims"))
    has_gpu_limit = any(str(name).startswith(_GPU_PREFIXES) for name in resources.get("limits") or ())
    if not claims or has_gpu_limit or isinstance(spec.worker.processes, int) or spec.training.device == "cpu":
        return
    setting = " = 'Auto': counts only GPU limits" if spec.worker.processes else ": is not set"
    yield Remark(
        reasons.GPUS_IDLE,
        f"spec.worker.processes{setting}, so each worker has one process, however many GPUs it gets from "
        f"resources.claims ({claims})",
        "set it to the number of GPUs of a worker, or to 1 if one process is intended",
    )


def capability_warnings(role: str, container: Mapping[str, Any], user: object) -> Iterator[Remark]:
    """Warn if a container adds IPC_LOCK or is privileged, but its runAsUser `user` is not root."""
    security = container.get("securityContext")
    added = (str(name).upper() for name in list_at(security, "capabilities", "add"))
    if any(name in _LOCKING_CAPABILITIES for name in added):
        request = "adds the capability IPC_LOCK"
    elif value_at(security, "privileged"):
        request = "is privileged"
    else:
        return
    if user != 0:
        yield Remark(
            reasons.CAPABILITY_INEFFECTIVE,
            f"spec.{role}.template: container `{role}` {request}, but Kubernetes gives capabilities only to "
            "root, so the node's limit on locked memory still applies, which is usually too low for RDMA",
            "set runAsUser: 0 in the container's securityContext, or remove the setting if the job does not "
            "need it",
        )
