"""Imaginary GPUs, with which a test decides how many workers fit on each node."""

import json

from support.namespace import Namespace

GPU = "example.com/gpu"


def set_gpus(ns: Namespace, node: str, count: int | None, resource: str = GPU) -> None:
    """Give a node that many of an extended resource, or remove it."""
    amount = {resource: None if count is None else str(count)}
    patch = json.dumps({"status": {"capacity": amount, "allocatable": amount}})
    ns.api.kubectl("patch", "node", node, "--subresource=status", "--type=merge", "-p", patch)
