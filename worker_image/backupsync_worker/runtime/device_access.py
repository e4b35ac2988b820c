"""Explains why this process may not open the files of a GPU or an RDMA device."""

import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from backupsync.runtime.file_status import exists

_GROUP_ACCESS: Final = stat.S_IRGRP | stat.S_IWGRP


class DeviceProblem(NamedTuple):
    """Why a device cannot be used, and what to do about it."""

    cause: str
    remedy: str


def find_access_problem(files: Iterable[Path]) -> DeviceProblem | None:
    """Name the first device file that this process may not use, and the groups that it lacks.

    A container gets a device with the group ID and the mode that it has on the node.
    """
    denied = [file for file in files if exists(file) and not os.access(file, os.R_OK | os.W_OK)]
    if not denied:
        return None
    statuses = [file.stat() for file in denied]
    first = statuses[0]
    cause = (
        f"user {os.getuid()} may not open {denied[0]}, which has group {first.st_gid} and mode "
        f"{stat.S_IMODE(first.st_mode):04o}"
    )
    groups = {status.st_gid for status in statuses if status.st_mode & _GROUP_ACCESS == _GROUP_ACCESS}
    if missing := sorted(groups - {os.getgid(), *os.getgroups()}):
        remedy = (
            f"add {missing} to securityContext.supplementalGroups in the spec of the pod template; outside a "
            "pod, add the user to those groups"
        )
    else:
        remedy = (
            "request the device in the container's resources, and give a group in the pod's "
            "securityContext.supplementalGroups read and write access to it on the node"
        )
    return DeviceProblem(cause, remedy)
