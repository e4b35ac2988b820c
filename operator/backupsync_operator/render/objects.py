"""Renders a job's Services, key Secret, checkpoint claim, PodDisruptionBudgets and NetworkPolicy."""

import base64
from collections.abc import Iterator
from typing import Any

from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import pod_spec_of
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.protocol.launch_config import RENDEZVOUS_PORTS
from backupsync.spec.pods import list_at
from backupsync_operator.render.context import JobContext, unknown_metadata


def services(context: JobContext, epoch: int) -> list[dict[str, Any]]:
    """Return the job's Services."""
    roles: list[Role] = []
    if context.shards:  # they are reached by pod address, so their Service exists only for a service mesh
        roles.append("shard")
    if context.job.spec.is_ddp:  # it gives the pods their DNS names
        roles.append("worker")
    return [service(context, epoch), *(_service(context, role, context.selector(role)) for role in roles)]


def service(context: JobContext, epoch: int) -> dict[str, Any]:
    """Return the headless Service that reaches the aggregator of `epoch`, even before it is ready."""
    # A replacement of the aggregator changes only this selector.
    return _service(context, "aggregator", context.selector("aggregator") | {names.ATTEMPT_LABEL: str(epoch)})


def _service(context: JobContext, role: Role, selector: dict[str, str]) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": context.metadata(names.service_name(context.name, role), {names.COMPONENT_LABEL: role}),
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": selector,
            # With plain TCP, Istio matches connections by pod address and applies mutual TLS. It would match
            # HTTP by the Host header, in which the operator sends an IP address.
            "ports": [
                {"name": name, "port": port, "targetPort": name, "protocol": "TCP", "appProtocol": "tcp"}
                for name, port in ports_of(context, role).items()
            ],
        },
    }


def ports_of(context: JobContext, role: Role) -> dict[str, int]:
    """Return the ports on which a role listens, by name."""
    if role == "worker":
        of_ddp = {"rendezvous": names.RENDEZVOUS_PORT} if context.job.spec.is_ddp else {}
        return {"metrics": names.METRICS_PORT, **of_ddp}
    if role == "shard":
        return {"wire": names.SHARD_WIRE_PORT}
    for_shards = {"shards": names.SHARD_CONTROL_PORT} if context.shards else {}
    return {"wire": wire_port(context), "http": names.HTTP_PORT, **for_shards}


def wire_port(context: JobContext) -> int:
    """Return the aggregator's ZeroMQ port."""
    return context.job.spec.aggregation.wire.port or names.WIRE_PORT


def secret(context: JobContext, key_hex: str) -> dict[str, Any]:
    """Return the Secret with the key (64 hex digits) that authenticates the job's processes."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": context.metadata(context.secret_name),
        "type": "Opaque",
        "immutable": True,
        "data": {"key": base64.b64encode(key_hex.encode("ascii")).decode("ascii")},
    }


def claim(context: JobContext) -> dict[str, Any] | None:
    """Return the claim for the checkpoint volume, or None if the job has none."""
    template = context.job.spec.claim_template
    if template is None or context.place.kind != "Claim":
        return None
    owned = context.job.spec.checkpoint.retention == "Delete"
    given = template.get("metadata") or {}
    metadata = context.metadata(names.claim_name(context.name), owned=owned)
    metadata["labels"] = {**(given.get("labels") or {}), **metadata["labels"]}
    # Without Argo CD's tracking labels too, the model survives the job's deletion.
    if not owned:
        metadata["labels"] = {k: v for k, v in metadata["labels"].items() if k not in names.TRACKING_LABELS}
    spec = {"accessModes": ["ReadWriteOnce"], **(template.get("spec") or {})}
    annotations = dict(given.get("annotations") or {})
    if spec.get("storageClassName"):
        annotations[names.CLASS_ANNOTATION] = spec["storageClassName"]
    if annotations:
        metadata["annotations"] = annotations
    metadata |= unknown_metadata(given)
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec}


def budgets(context: JobContext) -> list[dict[str, Any]]:
    """Return the job's PodDisruptionBudgets."""
    roles: tuple[Role, ...] = ("worker", "aggregator", "shard")
    needed = {role: _min_available(context, role) for role in roles}
    return [_budget(context, role, count) for role, count in needed.items() if count]


def _min_available(context: JobContext, role: Role) -> int:
    spec = context.job.spec
    if role == "shard":
        return _shards_to_keep(context)
    if spec.is_ddp:
        return spec.aggregation.total if role == "worker" and not spec.program.resumes else 0
    if role == "worker":
        return spec.aggregation.workers if spec.aggregation.backup_workers else 0
    # A drain would end a job whose checkpoints are lost with its aggregator.
    return int(context.status.phase == "Running" and not context.place.durable)


def _budget(context: JobContext, role: Role, min_available: int) -> dict[str, Any]:
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": context.metadata(names.budget_name(context.name, role), {names.COMPONENT_LABEL: role}),
        "spec": {
            "minAvailable": min_available,
            "unhealthyPodEvictionPolicy": "AlwaysAllow",
            "selector": {"matchLabels": context.selector(role)},
        },
    }


def _shards_to_keep(context: JobContext) -> int:
    """Return the shards' `minAvailable`: a drain may evict one only while every part has a mirror."""
    status = context.status
    if not (context.job.spec.has_mirrors and status.parts and status.progress):
        return 0  # an evicted shard passes on its state during its grace period
    # A fixed number would not do, because a new pod counts as available before it has received its state.
    mirrored = all(part.mirror is not None for part in status.parts)
    settled = all(shard.state == "Live" for shard in status.progress.shards)
    return context.shards - 1 if mirrored and settled else len(status.shards)


def network_policy(context: JobContext) -> dict[str, Any]:
    """Return a policy that admits only the job's pods to its workers, but for metrics and declared ports."""
    # A DDP job's store and process group have no authentication.
    own_pods = {names.JOB_LABEL: context.name, names.UID_LABEL: context.uid}
    scrapers = {"from": list(context.scrapers)} if context.scrapers else {}
    rules: list[dict[str, Any]] = [
        {"from": [{"podSelector": {"matchLabels": own_pods}}]},
        {"ports": [{"port": names.METRICS_PORT, "protocol": "TCP"}], **scrapers},
    ]
    if declared := list(_declared_ports(context)):  # a rule without ports would open all of them
        rules.append({"ports": declared})
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": context.metadata(names.network_policy_name(context.name, context.uid)),
        "spec": {
            "podSelector": {"matchLabels": context.selector("worker")},
            "policyTypes": ["Ingress"],
            "ingress": rules,
        },
    }


def _declared_ports(context: JobContext) -> Iterator[dict[str, Any]]:
    spec = pod_spec_of(context.job, "worker")
    rendezvous = range(names.RENDEZVOUS_PORT, names.RENDEZVOUS_PORT + RENDEZVOUS_PORTS)
    for container in (*list_at(spec, "containers"), *list_at(spec, "initContainers")):
        for port in list_at(container, "ports"):
            number = port.get("containerPort")
            if isinstance(number, int) and number != names.METRICS_PORT and number not in rendezvous:
                yield {"port": number, "protocol": port.get("protocol") or "TCP"}
