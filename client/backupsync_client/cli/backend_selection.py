"""Selects a command's backend, local or Kubernetes, from its options and the environment.

`@with_backend` adds the backend options to a command and passes it the backend as its first argument.
"""

import inspect
import os
from collections.abc import Callable, Mapping
from functools import partial, wraps
from typing import Annotated, Any, Concatenate, Final, ParamSpec, TypeAlias

from backupsync.errors import BackupSyncError
from backupsync.runtime.operating_system import require_linux
from backupsync_client.cli.cluster_backend import ClusterBackend
from backupsync_client.cli.local_backend import LocalBackend, job_directories
from backupsync_client.cli.options import StateDir, backend_option, option_group, options_of
from backupsync_client.local.state_directory import state_root

Backend: TypeAlias = "LocalBackend | ClusterBackend"
"""The two have the same methods, which raise BackupSyncError if they fail."""
P = ParamSpec("P")
TARGET_VARIABLE: Final = "BACKUPSYNC_TARGET"
_Local = Annotated[
    bool,
    backend_option(
        "--local",
        help="Look for jobs on this machine (started with `backupsync run`) instead of on a cluster.",
    ),
]


def with_backend(command: Callable[Concatenate[Backend, P], None]) -> Callable[..., None]:
    """Give a command the backend that an option or $BACKUPSYNC_TARGET must choose."""
    return _with_options(command, select_backend)


def with_local_default(command: Callable[Concatenate[Backend, P], None]) -> Callable[..., None]:
    """Like `with_backend`, for a read-only command whose jobs are local by default."""
    return _with_options(command, partial(select_backend, fallback="local"))


def with_cluster_default(command: Callable[Concatenate[Backend, P], None]) -> Callable[..., None]:
    """Like `with_backend`, with the cluster as the default whatever $BACKUPSYNC_TARGET is.

    If the command fails on that default, the error mentions any local job with the same name.
    """
    call = _with_options(command, partial(select_backend, fallback="cluster", environment={}))

    @wraps(call)
    def call_with_hint(**given: Any) -> None:
        try:
            call(**given)
        except BackupSyncError as error:
            defaulted = not any(given[name] for name in options_of(select_backend))
            if defaulted and any(
                directory.name == given["job"] for directory in job_directories(state_root(None))
            ):
                raise BackupSyncError(
                    f"{error}\na local job named {given['job']} exists; pass --local to use it"
                ) from error
            raise

    return call_with_hint


def with_cluster(command: Callable[Concatenate[ClusterBackend, P], None]) -> Callable[..., None]:
    """Like `with_backend`, for a command that works only on a cluster."""
    return _with_options(command, ClusterBackend)


@option_group("remote", ClusterBackend)
def select_backend(
    *,
    local: _Local = False,
    state_dir: StateDir = None,
    remote: ClusterBackend,
    fallback: str = "",
    environment: Mapping[str, str] = os.environ,
) -> Backend:
    """Return the backend that the options choose, or else $BACKUPSYNC_TARGET, or else `fallback`."""
    cluster_flags = ["--cluster"] if remote.cluster else remote.arguments
    if cluster_flags and (local or state_dir is not None):
        local_flag = "--local" if local else "--state-dir"
        raise BackupSyncError(
            f"{local_flag} and {cluster_flags[0]} are mutually exclusive: a job runs either locally or on a "
            "cluster"
        )
    default = environment.get(TARGET_VARIABLE) or fallback
    if fallback and state_dir:
        default = "local"
    if default not in ("", "local", "cluster"):
        raise BackupSyncError(
            f"environment variable ${TARGET_VARIABLE} = {default!r}: must be local or cluster"
        )
    if local or (not cluster_flags and default == "local"):
        if local or not fallback:  # `plan` and `export` can also read a trace file
            require_linux()
        return LocalBackend(state_root(state_dir))
    if cluster_flags or default == "cluster":
        return remote
    raise BackupSyncError(
        "specify where the job runs: --local for this machine, --cluster for the current kubeconfig "
        f"context, or --context CONTEXT for another; to set a default, export {TARGET_VARIABLE}=local or "
        f"{TARGET_VARIABLE}=cluster"
    )


def _with_options(command: Callable[..., None], select: Callable[..., Backend]) -> Callable[..., None]:
    first, *_ = inspect.signature(command).parameters
    return option_group(first, select)(command)
