"""Renders the NetworkPolicy of a DDP job's workers, whose store and process group have no authentication."""

from collections.abc import Iterator
from typing import Any

from backupsync.planner.kube import names
from backupsync.planner.kube.template_validation import pod_spec_of
from backupsync.protocol.launch_config import RENDEZVOUS_PORTS
from backupsync.spec.pods import list_at
from backupsync_operator.render.context import JobContext


def network_policy(context: JobContext) -> dict[str, Any]:
    """Return a policy that admits only the job's pods to its workers, but for metrics and declared ports."""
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
    """Yield the ports that the containers of the workers' template declare, except BackupSync's own."""
    spec = pod_spec_of(context.job, "worker")
    rendezvous = range(names.RENDEZVOUS_PORT, names.RENDEZVOUS_PORT + RENDEZVOUS_PORTS)
    for container in (*list_at(spec, "containers"), *list_at(spec, "initContainers")):
        for port in list_at(container, "ports"):
            number = port.get("containerPort")
            if isinstance(number, int) and number != names.METRICS_PORT and number not in rendezvous:
                yield {"port": number, "protocol": port.get("protocol") or "TCP"}
