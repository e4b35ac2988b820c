"""Helpers to render a pod from a manifest and inspect it."""

from copy import deepcopy
from itertools import product, starmap
from typing import Any, TypeVar

import pytest
from documents import Object, job_document

pytest.importorskip("kopf", reason="needs the extra `operator`")

from backupsync.planner.kube import names
from backupsync.planner.kube.names import ROLE_LABEL
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.launch_config import AggregatorLaunch, ShardLaunch, WorkerLaunch, from_environment
from backupsync_operator.controller.job_spec import job_of
from backupsync_operator.render import Images, JobContext, pod
from backupsync_operator.render.placeholders import _selects

L = TypeVar("L", WorkerLaunch, AggregatorLaunch, ShardLaunch)


def resource(spec: Object | None = None, metadata: Object | None = None) -> Object:
    """A custom resource as the API server stores it, with `spec` merged into a small valid one."""
    held = {"namespace": "lab", "uid": "u-1", "generation": 4, "resourceVersion": "17"}
    return job_document(held | {"creationTimestamp": "2026-01-01T00:00:00Z"} | (metadata or {}), spec or {})


def context_of(
    spec: Object | None = None, metadata: Object | None = None, status: JobStatus | None = None
) -> JobContext:
    """The render context of that resource."""
    return JobContext(
        job=job_of(resource(spec, metadata)),
        namespace="lab",
        uid="u-1",
        images=Images(worker="worker:frozen", aggregator="aggregator:frozen"),
        status=status or JobStatus(),
    )


def render(replica: ReplicaId, spec: Object | None = None, metadata: Object | None = None) -> Object:
    """The pod of `replica`."""
    return pod(context_of(spec, metadata), replica)


def container(made: Object, name: str) -> Object:
    """A container of a pod by its name."""
    return next(c for c in made["spec"]["containers"] if c["name"] == name)


def environment(made: Object, kind: type[L]) -> L:
    """The launch that the pod's main container reads back."""
    role = made["metadata"]["labels"][ROLE_LABEL]
    plain = {v["name"]: v["value"].replace("$$", "$") for v in container(made, role)["env"] if "value" in v}
    return from_environment(kind, plain)


def without_launch(made: Object) -> Object:
    """A pod without the variable that holds its launch configuration."""
    role = made["metadata"]["labels"][ROLE_LABEL]
    stripped = deepcopy(made)
    main = container(stripped, role)
    main["env"] = [variable for variable in main["env"] if variable["name"] != f"BACKUPSYNC_{role.upper()}"]
    return stripped


def repelled_by(affinity: Any) -> set[ReplicaId]:
    """The job's pods, earlier and later ones too, that cannot share a node with a pod of this affinity."""
    required = "requiredDuringSchedulingIgnoredDuringExecution"
    terms = (affinity or {}).get("podAntiAffinity", {}).get(required, ())
    selectors = [term["labelSelector"] for term in terms if term["topologyKey"] == "kubernetes.io/hostname"]
    replicas = starmap(ReplicaId, product(("worker", "shard", "aggregator"), range(4), range(1, 5)))
    return {
        replica
        for replica, selector in product(replicas, selectors)
        if _selects(selector, names.replica_labels("digits", "u-1", replica))
    }
