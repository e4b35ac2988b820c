"""What the operator is told: `BACKUPSYNC_*` environment variables, checked at once, every problem named."""

import json
import os
import socket
from collections.abc import Mapping
from typing import Annotated, Final, Literal, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, ValidationError

from backupsync.errors import BackupSyncError
from backupsync_operator.defaults import PodDefaults
from backupsync_operator.notices import CORDON, WELL_KNOWN

PREFIX = "BACKUPSYNC_"
OURS: Final = frozenset({"query", "time", "timeout", "authorization"})
"""Parameters and headers of a question to Prometheus that the operator sets itself."""


def _comma_list(value: object) -> object:
    return (
        tuple(part.strip() for part in value.split(",") if part.strip()) if isinstance(value, str) else value
    )


def _mapping(value: object) -> object:
    return json.loads(value) if isinstance(value, str) else value


def _none_of_ours(given: dict[str, str]) -> dict[str, str]:
    if taken := sorted(name for name in given if name.lower() in OURS):
        raise ValueError(f"{taken[0]} is set by the operator itself")
    return given


_Further = Annotated[dict[str, str], BeforeValidator(_mapping), AfterValidator(_none_of_ours)]
_Pods = Annotated[PodDefaults, BeforeValidator(_mapping)]


class Settings(BaseModel):
    """Every setting; each is the environment variable `BACKUPSYNC_` + its name in capitals."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    namespaces: Annotated[tuple[str, ...], BeforeValidator(_comma_list)] = ()
    """Namespaces that are watched; empty: the whole cluster."""
    worker_image: str = Field(min_length=1)
    """Image of workers whose template names none."""
    aggregator_image: str = Field(min_length=1)
    """Image of aggregators whose template names none."""
    kueue: bool = False
    """Have Kueue admit jobs that are labelled with a queue."""
    worker_pods: _Pods = PodDefaults()
    """What workers get where neither job nor template says anything, a JSON object."""
    aggregator_pods: _Pods = PodDefaults()
    """The same for aggregators."""
    annotate_nodes: bool = False
    """Annotate suspected nodes for jobs that ask for it; only where the whole cluster is watched."""
    notices: bool = True
    """Start successors of workers whose node announces its end; only where the whole cluster is watched."""
    notice_cordon: bool = True
    """Take a cordon for such a notice."""
    notice_taints: Annotated[tuple[str, ...], BeforeValidator(_comma_list)] = ()
    """Keys of taints that are one, beside the well-known."""
    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] = "IfNotPresent"
    """Pull policy of those two images."""
    lease_name: str = "backupsync-operator"
    """Lease that makes one operator the active one."""
    lease_namespace: str = Field(min_length=1)
    """Namespace of the Lease and of the operator's key: the operator's own."""
    lease_seconds: float = Field(default=15.0, ge=2.0)
    """Seconds without a renewal after which a standby takes over."""
    identity: str = Field(default_factory=socket.gethostname, min_length=1)
    """Name of this operator in the Lease: its pod's name."""
    key_secret: str = "backupsync-operator-key"  # noqa: S105 -- a name, not a secret
    """Secret with the operator's key, created when it is missing."""
    workers: int = Field(default=2, ge=1, le=64)
    """Jobs reconciled at the same time."""
    status_writes_per_second: float = Field(default=5.0, gt=0)
    """Budget of progress writes over all jobs."""
    progress_seconds: float = Field(default=10.0, gt=0)
    """Shortest time between two progress writes of one job."""
    log_format: Literal["text", "json"] = "text"
    """Format of the log on stderr."""
    log_level: Literal["DEBUG", "INFO", "WARNING", "ERROR"] = "INFO"
    """Least severe log lines written."""
    http_port: int = Field(default=8080, ge=0, le=65535)
    """Port of /healthz, /readyz and /metrics; 0 takes a free one."""
    prometheus_url: str = Field(default="", pattern=r"^(https?://[^\s?#@]+)?$")
    """Prometheus that is asked how fast workers are, up to where /api/v1/query begins; empty: nobody is."""
    prometheus_interval_seconds: float = Field(default=15.0, ge=1.0, le=600.0)
    """Time between two questions about one job."""
    prometheus_timeout_seconds: float = Field(default=10.0, gt=0.0, le=120.0)
    """Longest time for one answer, all of it."""
    prometheus_params: _Further = {}
    """Further parameters of every question, a JSON object; Thanos takes some."""
    prometheus_headers: _Further = {}
    """Further headers of every question, a JSON object; Mimir takes some."""
    prometheus_credentials: str = ""
    """Directory with the file `token`, or `username` and `password`; empty: nothing is shown."""
    prometheus_ca: str = ""
    """File with the authority that signed the server's certificate; empty: the system's own are believed."""
    prometheus_skip_verify: bool = False
    """Take any certificate."""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Self:
        """Read the settings. Raises BackupSyncError that names every variable at fault."""
        names = {PREFIX + name.upper(): name for name in cls.model_fields}
        given = {names[variable]: text for variable, text in environment.items() if variable in names}
        try:
            return cls.model_validate({name: text for name, text in given.items() if text != ""})
        except ValidationError as error:
            problems = (f"{_place(e['loc'])}: {e['msg']}" for e in error.errors())
            raise BackupSyncError("; ".join(problems)) from error

    @property
    def cluster_wide(self) -> bool:
        """Whether every namespace is watched; node objects are within reach only then."""
        return not self.namespaces

    @property
    def notes_nodes(self) -> bool:
        """Whether suspected nodes are annotated for jobs that ask for it."""
        return self.annotate_nodes and self.cluster_wide

    @property
    def notice_keys(self) -> tuple[str, ...]:
        """Keys of the taints by which a node announces its end; the cordon, which says least, is the last."""
        cordon = (CORDON,) if self.notice_cordon else ()
        return (*WELL_KNOWN, *self.notice_taints, *cordon) if self.notices else ()


def _place(location: tuple[int | str, ...]) -> str:
    """The variable, and where in it."""
    variable, *inside = map(str, location or ("",))
    return " ".join([PREFIX + variable.upper(), *([".".join(inside)] if inside else [])])
