"""Tells whether the program uses `torch.compile`."""

import sys


def has_compiled() -> bool:
    """Whether `torch.compile` has compiled a graph in this process."""
    return count_compiled_graphs() > 0


def count_compiled_graphs() -> int:
    """Return how many graphs it has compiled."""
    counters = getattr(sys.modules.get("torch._dynamo.utils"), "counters", {})
    return int(counters.get("stats", {}).get("unique_graphs", 0))
