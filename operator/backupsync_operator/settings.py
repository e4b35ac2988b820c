"""The operator's settings, read from `BACKUPSYNC_*` environment variables."""

import json
import os
import socket
from collections.abc import Mapping
from typing import Annotated, Any, Final, Literal, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from backupsync import __version__
from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.spec.storage import SIZE_PATTERN
from backupsync_operator.k8s.nodes import CORDON, TERMINATION_TAINTS
from backupsync_operator.render.pod_defaults import PodDefaults

PREFIX = "BACKUPSYNC_"
RESERVED_NAMES: Final = frozenset({"query", "time", "timeout", "authorization"})
"""The parameters and headers of a Prometheus query that the operator sets itself."""
MAX_SUSPICION_SECONDS: Final = 365 * 86_400.0
"""A year, because a suspicion must expire."""


def _comma_list(value: object) -> object:
    if not isinstance(value, str):
        return value
    return tuple(part.strip() for part in value.split(",") if part.strip())


def _mapping(value: object) -> object:
    return json.loads(value) if isinstance(value, str) else value


def _reject_reserved(given: dict[str, str]) -> dict[str, str]:
    if taken := sorted(name for name in given if name.lower() in RESERVED_NAMES):
        raise ValueError(f"{taken[0]} is set by the operator itself and cannot be overridden")
    return given


_ExtraValues = Annotated[dict[str, str], BeforeValidator(_mapping), AfterValidator(_reject_reserved)]
_Pods = Annotated[PodDefaults, BeforeValidator(_mapping)]


class Settings(BaseModel):
    """The operator's settings; each is read from the variable `BACKUPSYNC_` plus its name in upper case."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    namespaces: Annotated[tuple[str, ...], BeforeValidator(_comma_list)] = ()
    """Namespaces to watch; empty for the whole cluster."""
    worker_image: str = Field(min_length=1)
    """Default image for workers whose template specifies none."""
    aggregator_image: str = Field(min_length=1)
    """Default image for aggregators whose template specifies none, and for their shards."""
    installer_image: str = Field(default=f"localhost/backupsync-operator:{__version__}", min_length=1)
    """The operator's own image, which also serves as the init container that brings BackupSync into a pod."""
    kueue: bool = False
    """Let Kueue admit the jobs that have a queue label."""
    openshift: bool = False
    """Leave the user and group IDs of pods to the cluster."""
    network_policies: bool = True
    """Give each DDP job a NetworkPolicy."""
    scrapers: Annotated[tuple[dict[str, Any], ...], BeforeValidator(_mapping)] = ()
    """The peers that such a policy admits to the metrics port, as a JSON list; empty admits everyone."""
    worker_pods: _Pods = PodDefaults()
    """Defaults for worker pods, as a JSON object."""
    aggregator_pods: _Pods = PodDefaults()
    """Defaults for aggregator pods, as a JSON object."""
    shard_pods: _Pods = PodDefaults()
    """Defaults for shard pods, as a JSON object."""
    checkpoint_storage: str = Field(default="", pattern=f"^$|{SIZE_PATTERN}")
    """Size of the volume for a job that has no other place for its results; empty gives it none."""
    annotate_nodes: bool = False
    """Annotate suspected nodes for the jobs that request it; requires watching the whole cluster."""
    suspicion_seconds: float = Field(default=86_400.0, ge=0.0, le=MAX_SUSPICION_SECONDS)
    """How long new pods avoid a node that a job has found slow. A day covers the next run of a nightly job,
    and a working day in which someone can look at the node."""
    notices: bool = True
    """Replace workers early when a taint announces their node's removal; only if cluster-wide."""
    notice_cordon: bool = True
    """Treat a cordoned node as one that is about to be removed, so that its workers are replaced early."""
    notice_taints: Annotated[tuple[str, ...], BeforeValidator(_comma_list)] = ()
    """Taint keys that announce a node's removal, in addition to the well-known ones."""
    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] = "IfNotPresent"
    """Pull policy of the default images, which are used if a job's pod template specifies none."""
    lease_name: str = "backupsync-operator"
    """Name of the Lease for leader election."""
    lease_namespace: str = Field(min_length=1)
    """The operator's own namespace, which holds its Lease and its key."""
    lease_seconds: float = Field(default=15.0, ge=2.0)
    """Seconds without a renewal of the leader's Lease after which another operator replica takes over."""
    identity: str = Field(default_factory=socket.gethostname, min_length=1)
    """This operator's identity in the Lease, normally its pod name."""
    key_secret: str = "backupsync-operator-key"  # noqa: S105 -- a name, not a secret
    """Name of the Secret with the operator's key, which is created if it is missing."""
    workers: int = Field(default=2, ge=1, le=64)
    """Maximum number of concurrent reconciles."""
    status_writes_per_second: float = Field(default=5.0, gt=0)
    """Rate limit for writing the training progress into the jobs' statuses, across all jobs."""
    progress_seconds: float = Field(default=10.0, gt=0)
    """Minimum interval between two writes of a job's training progress into its status."""
    log_format: Literal["text", "json"] = "text"
    """Format of the log on stderr."""
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR"] = "INFO"
    """Minimum level of log messages."""
    http_port: int = Field(default=8080, ge=0, le=65535)
    """Port of /healthz, /readyz and /metrics; 0 picks a free port."""
    prometheus_url: str = Field(default="", pattern=r"^(https?://[^\s?#@]+)?$")
    """Base URL (without /api/v1/query) of the Prometheus that provides step times; empty disables queries."""
    prometheus_interval_seconds: float = Field(default=15.0, ge=1.0, le=600.0)
    """Interval between the Prometheus queries for one job's step times."""
    prometheus_timeout_seconds: float = Field(default=10.0, gt=0.0, le=120.0)
    """Total timeout of one Prometheus query."""
    prometheus_params: _ExtraValues = {}
    """Additional parameters for every Prometheus query, for example for Thanos, as a JSON object."""
    prometheus_headers: _ExtraValues = {}
    """Additional HTTP headers for every Prometheus query, for example for Mimir, as a JSON object."""
    prometheus_credentials: str = ""
    """Directory with the file `token`, or `username` and `password`; empty for no authentication."""
    prometheus_ca: str = ""
    """CA certificate file for verifying the Prometheus server; empty for the system's CAs."""
    prometheus_skip_verify: bool = False
    """Skip the verification of the Prometheus server's certificate."""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Self:
        """Read the settings. Raises a BackupSyncError that lists every invalid variable."""
        names = {PREFIX + name.upper(): name for name in cls.model_fields}
        given = {names[variable]: text for variable, text in environment.items() if variable in names}
        try:
            return cls.model_validate({name: text for name, text in given.items() if text != ""})
        except ValidationError as error:
            problems = (f"{_format_location(e['loc'])}: {e['msg']}" for e in error.errors())
            raise BackupSyncError("; ".join(problems)) from error

    @property
    def cluster_wide(self) -> bool:
        """Whether all namespaces are watched, which is required for reading nodes."""
        return not self.namespaces

    @property
    def pod_defaults(self) -> dict[Role, PodDefaults]:
        """The defaults for the pods of each role."""
        return {"worker": self.worker_pods, "aggregator": self.aggregator_pods, "shard": self.shard_pods}

    @property
    def may_annotate_nodes(self) -> bool:
        """Whether this operator may annotate the nodes that jobs suspect of being slow."""
        return self.annotate_nodes and self.cluster_wide

    @property
    def notice_keys(self) -> tuple[str, ...]:
        """The taints that announce a node's removal. The cordon's is the least specific, and is last."""
        cordon = (CORDON,) if self.notice_cordon else ()
        return (*TERMINATION_TAINTS, *self.notice_taints, *cordon) if self.notices else ()


def _format_location(location: tuple[int | str, ...]) -> str:
    """Format a validation error's location as the variable name and the path within its value."""
    variable, *inside = map(str, location or ("",))
    name = PREFIX + variable.upper()
    return f"{name} {'.'.join(inside)}" if inside else name
