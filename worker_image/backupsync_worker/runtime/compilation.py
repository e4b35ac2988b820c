"""Tells whether the program uses `torch.compile`."""

import sys


def has_compiled() -> bool:
    """Whether `torch.compile` has compiled a graph in this process."""
    dynamo = sys.modules.get("torch._dynamo.utils")
    return dynamo is not None and bool(dynamo.counters["stats"]["unique_graphs"])
